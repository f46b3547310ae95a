"""Reproductions of the defects of stock pysyncobj that dfs works around; compare test_message_filter.py.

Each test asserts correct Raft behaviour and is expected to fail on the unmodified library. If one passes, the library
has been fixed and the workaround can be removed. The tests use the library's own messages, without a network.
"""

import contextlib
import gc
import pickle
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pysyncobj import SyncObj, SyncObjConf, replicated
from pysyncobj.node import Node
from pysyncobj.transport import Transport

REGULAR, NO_OP = b"\x00", b"\x01"
pytestmark = [  # the library leaves files open
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
]
fails_on_stock = pytest.mark.xfail(strict=False, reason="a defect of the stock library", raises=AssertionError)


def established(fact: bool) -> None:
    """Check a precondition, raising an error that the expected failure does not hide."""
    if not fact:
        raise RuntimeError("the setup of this test no longer works")


class Recorder(Transport):  # type: ignore[misc]  # the library has no types
    """A transport that records messages instead of sending them. All peers are connected."""

    def __init__(self) -> None:
        super().__init__(None, None, [])
        self.sent: list[tuple[str, dict[str, Any]]] = []

    @property
    def ready(self) -> bool:
        return True

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        self.sent.append((str(node.id), message))
        return True

    def destroy(self) -> None: ...


class Counter(SyncObj):  # type: ignore[misc]  # likewise
    """A replicated counter with one command that raises."""

    def __init__(self, directory: Path, peers: str = "bc", **options: Any) -> None:
        self.count = self.attempts = 0
        self.recorder = Recorder()
        self.peers = {name: Node(name) for name in peers}
        conf = SyncObjConf(autoTick=False, dynamicMembershipChange=False, connectionTimeout=1e9, **options)
        super().__init__(Node("a"), list(self.peers.values()), conf, nodeClass=Node, transport=self.recorder)
        del directory
        for node in self.peers.values():
            self.recorder._onNodeConnected(node)

    @replicated  # type: ignore[untyped-decorator]
    def add(self) -> int:
        self.count += 1
        return self.count

    @replicated  # type: ignore[untyped-decorator]
    def poison(self) -> None:
        self.attempts += 1
        raise ValueError

    def get(self, peer: str, message: dict[str, Any]) -> list[dict[str, Any]]:
        """Deliver a message and return the replies."""
        self.recorder.sent.clear()
        self.recorder._onMessageReceived(self.peers[peer], message)
        return [sent for to, sent in self.recorder.sent if to == peer]

    def lead(self) -> None:
        self._SyncObj__raftElectionDeadline = 0
        self._onTick(0)
        for peer in self.peers:
            self.get(peer, {"type": "response_vote", "term": self.term})
        self.acknowledge_all()
        self._onTick(0)
        established(self._isLeader() and self.commit_index == self.last_index)

    def acknowledge_all(self) -> None:
        for peer in self.peers:
            self.get(peer, reply(self.last_index + 1))

    @property
    def term(self) -> int:
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def last_index(self) -> int:
        return int(self._SyncObj__raftLog[-1][1])

    @property
    def commit_index(self) -> int:
        return int(self._SyncObj__raftCommitIndex)


def reply(next_index: int) -> dict[str, Any]:
    return {"type": "next_node_idx", "next_node_idx": next_index, "reset": False, "success": True}


def append(previous: int, count: int, *, term: int = 1, previous_term: int = 1, commit: int = 1) -> dict[str, Any]:
    entries = [(NO_OP, index, term) for index in range(previous + 1, previous + 1 + count)]
    return {
        "type": "append_entries",
        "term": term,
        "commit_index": commit,
        "entries": entries,
        "prevLogIdx": previous,
        "prevLogTerm": previous_term,
    }


def ask_vote(term: int) -> dict[str, Any]:
    return {"type": "request_vote", "term": term, "last_log_index": 100, "last_log_term": term - 1}


@pytest.fixture(autouse=True)
def _collect() -> Iterator[None]:
    yield
    gc.collect()  # close the leaked files here, not during another test


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Counter]:
    node = Counter(tmp_path)
    yield node
    node._doDestroy()


@fails_on_stock
def test_no_second_vote_after_a_power_cut_emptied_the_unsynced_file(tmp_path: Path) -> None:
    journal = str(tmp_path / "journal")
    node = Counter(tmp_path, journalFile=journal)
    established(len(node.get("b", ask_vote(5))) == 1)
    node._doDestroy()
    (tmp_path / "journal.meta").write_bytes(b"")  # the result of a rename without fsync after a power loss
    again = Counter(tmp_path, journalFile=journal)
    try:
        assert again.get("c", ask_vote(5)) == []
    finally:
        again._doDestroy()


@fails_on_stock
def test_flipped_byte_of_the_journal_is_refused(tmp_path: Path) -> None:
    journal = tmp_path / "journal"
    node = Counter(tmp_path, journalFile=str(journal))
    entry = (REGULAR + pickle.dumps(("a mark that can be found",)), 2, 1)
    node.get("b", {**append(1, 0, previous_term=0), "entries": [entry]})
    node._doDestroy()
    data = journal.read_bytes()
    journal.write_bytes(data.replace(b"a mark that", b"a mask that"))
    again = Counter(tmp_path, journalFile=str(journal))
    try:
        assert all(b"a mask that" not in held[0] for held in again._SyncObj__raftLog[:])
    finally:
        again._doDestroy()


@fails_on_stock
def test_resent_or_older_message_truncates_nothing(node: Counter) -> None:
    node.get("b", append(1, 9, previous_term=0))
    established(node.last_index == 10)
    node.get("b", append(1, 4, previous_term=0))
    assert node.last_index == 10


@fails_on_stock
def test_heartbeat_truncates_nothing(node: Counter) -> None:
    node.get("b", append(1, 9, previous_term=0))
    established(node.last_index == 10)
    node.get("b", append(3, 0))
    assert node.last_index == 10


@fails_on_stock
def test_reply_beyond_the_leaders_log_is_ignored(node: Counter) -> None:
    node.lead()
    node.get("b", reply(999))
    node.add()
    node._onTick(0)
    node._onTick(0)
    assert node.commit_index < node.last_index


@fails_on_stock
def test_one_voter_counts_once(tmp_path: Path) -> None:
    node = Counter(tmp_path, peers="bcde")
    node._SyncObj__raftElectionDeadline = 0
    node._onTick(0)
    node.get("b", {"type": "response_vote", "term": 1})
    node.get("b", {"type": "response_vote", "term": 1})
    try:
        assert not node._isLeader()
    finally:
        node._doDestroy()


@fails_on_stock
def test_exception_in_apply_is_not_retried_forever(node: Counter) -> None:
    node.lead()
    node.poison()
    node._onTick(0)
    node.acknowledge_all()
    for _ in range(5):
        with contextlib.suppress(ValueError):
            node._onTick(0)
    assert node.attempts == 1


@fails_on_stock
def test_exception_in_a_callback_applies_nothing_twice(node: Counter) -> None:
    node.lead()
    node.add(callback=lambda _result, _reason: 1 // 0)
    node._onTick(0)
    node.acknowledge_all()
    with contextlib.suppress(ZeroDivisionError):
        node._onTick(0)
    node._onTick(0)
    assert node.count == 1


@fails_on_stock
def test_live_leader_is_not_deposed_by_a_vote_request(node: Counter) -> None:
    node.lead()
    node.get("c", ask_vote(10**6))
    assert node._isLeader()


@fails_on_stock
def test_stale_sender_gets_the_current_term(node: Counter) -> None:
    node.get("b", ask_vote(5))
    assert node.get("c", append(1, 0, term=3, previous_term=0)) != []


@fails_on_stock
def test_damaged_dump_does_not_start_empty(tmp_path: Path) -> None:
    dump = tmp_path / "dump"
    dump.write_bytes(b"not a dump at all")
    refused = False
    try:
        node = Counter(tmp_path, fullDumpFile=str(dump), journalFile=str(tmp_path / "journal"))
        node._onTick(0)
        node._doDestroy()
    except Exception:  # noqa: BLE001 - any exception counts as a refusal
        refused = True
    assert refused


@fails_on_stock
def test_snapshot_piece_commits_nothing(tmp_path: Path) -> None:
    node = Counter(tmp_path, fullDumpFile=str(tmp_path / "dump"))
    node.lead()
    outcomes: list[Any] = []
    node.add(callback=lambda result, reason: outcomes.append((result, reason)))
    node._onTick(0)
    committed = node.commit_index
    piece = {"type": "append_entries", "term": 2, "commit_index": 600, "serialized": (b"first part", True, False)}
    node.get("b", piece)
    node._onTick(0)
    node.get("b", {**piece, "serialized": (b"last part", False, True)})  # closes the file
    node._doDestroy()
    assert (node.commit_index, outcomes) == (committed, [])
