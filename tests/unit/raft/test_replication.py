"""Tests of the commit rule and of quorum-first replication."""

import time
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from pysyncobj.config import SERIALIZER_STATE

from dfs.raft import library_storage
from dfs.raft.engine import APPLY_BATCH_SIZE
from dfs.raft.storage.checkpoint import CheckpointHead, write_checkpoint
from dfs.raft.storage.journal import INLINE_SYNC_S
from dfs.raft.wire import Append, AppendPiece, AppendReply, ReadRound, Vote
from tests.support.sim.raft.single import SingleNode, append, entries, journal_directory


@pytest.fixture
def node() -> Iterator[SingleNode]:
    with journal_directory() as directory:
        node = SingleNode(directory)
        yield node
        node.close()


def sent_entries(node: SingleNode) -> list[str]:
    """Return the peers that were sent entries since the last call."""
    peers = [peer for peer, message in node.transport.sent if isinstance(message, Append) and message.entries]
    node.transport.sent.clear()
    return peers


def change(node: SingleNode) -> list[str]:
    """Propose a change and return the peers that are sent it immediately."""
    node.engine.propose([b"x"], lambda _results, _reason: None)
    node.engine.tick()
    sent_entries(node)
    node.engine.replicate_to_majority()
    return sent_entries(node)


def test_entry_from_an_older_term_commits_only_with_a_current_term_entry(node: SingleNode) -> None:
    """Figure 8 of the Raft paper: a later leader can replace such an entry even though a majority holds it."""
    node.get("b", append(1, entries(2, 3), previous_term=0))
    node.engine.may_campaign = True
    node.engine.tick()
    node.filter.received("c", Vote(node.journal.term))
    node.sync()
    assert (node.engine.is_leader, node.journal.last_index) == (True, 4)
    node.acknowledge("c", 4)
    node.engine.tick()
    assert node.engine.commit_index == 1
    node.acknowledge("c", 5)
    node.engine.tick()
    assert (node.engine.commit_index, node.engine.applied_index) == (4, 4)


def test_change_goes_to_the_fastest_follower_first(node: SingleNode) -> None:
    node.lead()
    node.engine._SyncObj__newAppendEntriesTime = float("inf")  # no heartbeat, however slow the machine is
    (prompt,) = change(node)
    assert change(node) == [prompt]
    (other,) = {"b", "c"} - {prompt}
    node.engine.replicate()
    assert sent_entries(node) == [other]
    node.sync()
    node.acknowledge(other)
    assert change(node) == [other], "it was the first to acknowledge"
    node.engine.replicate()
    node.acknowledge(prompt)
    node.acknowledge(other)
    assert change(node) == [other], "a tie keeps the previous choice"


def test_change_goes_to_a_connected_follower(node: SingleNode) -> None:
    node.lead()
    node.engine._SyncObj__newAppendEntriesTime = float("inf")  # no heartbeat, however slow the machine is
    (prompt,) = change(node)
    (other,) = {"b", "c"} - {prompt}
    node.engine.peer_lost(prompt)
    assert change(node) == [other]


def test_quorum_first_sends_do_not_postpone_the_heartbeat(node: SingleNode) -> None:
    """The library restarts its heartbeat timer on every send, which would starve the other follower."""
    node.lead()
    node.engine._SyncObj__newAppendEntriesTime = heartbeat_at_s = float("inf")
    assert len(change(node)) == 1
    assert node.engine._SyncObj__newAppendEntriesTime == heartbeat_at_s


def test_reconnected_follower_forces_a_full_turn(node: SingleNode) -> None:
    node.lead()
    node.engine.replicate()
    assert not node.engine.needs_full_turn
    node.engine.peer_lost("b")
    node.engine.peer_connected("b")
    assert node.engine.needs_full_turn


def test_reads_lower_the_limit_for_inline_syncs(node: SingleNode) -> None:
    node.get("b", append(1, entries(2, 3), previous_term=0))
    node.journal._sync_latency_s = 10 * INLINE_SYNC_S
    node.journal.inline_sync_s = 20 * INLINE_SYNC_S
    assert node.journal.is_disk_fast
    node.get("b", ReadRound(1, 1))
    assert not node.journal.is_disk_fast


def test_serializer_states_match_the_library() -> None:
    states = SERIALIZER_STATE.NOT_SERIALIZING, SERIALIZER_STATE.SERIALIZING
    states += SERIALIZER_STATE.SUCCESS, SERIALIZER_STATE.FAILED
    assert states == (library_storage.IDLE, library_storage.WRITING, library_storage.WRITTEN, library_storage.FAILED)


@pytest.mark.parametrize("is_slow", [False, True])
def test_busy_follower_applies_small_entries_in_batches_unless_they_are_slow(
    node: SingleNode, monkeypatch: pytest.MonkeyPatch, is_slow: bool
) -> None:
    monkeypatch.setattr("dfs.raft.engine.SLOW_APPLY_S", 0 if is_slow else float("inf"))
    node.get("b", append(1, entries(2, 3), previous_term=0, commit=2))
    assert not node.engine.is_turn_due
    last = 3 + APPLY_BATCH_SIZE // len(node.journal.entries[-1][0])
    node.get("b", append(3, entries(4, last), commit=3))
    assert node.engine.is_turn_due
    node.engine.tick()
    node.get("b", append(last, entries(last + 1, last + 1), commit=last))
    assert node.engine.is_turn_due == is_slow


def test_follower_applies_a_fully_committed_log_immediately(node: SingleNode) -> None:
    node.get("b", append(1, entries(2, 3), previous_term=0, commit=3))
    assert node.engine.is_turn_due


def test_leader_backs_off_before_it_resends_a_rejected_checkpoint(
    node: SingleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.lead()
    head, draft = CheckpointHead(*node.journal.entries[-2:]), node.directory / "draft"
    write_checkpoint(draft, head, [b"state"], fsync=False)
    node.checkpoints.publish(draft, head.index)
    began_s = time.monotonic()

    def is_sent_on_request(second: int) -> bool:
        monkeypatch.setattr(library_storage, "time", SimpleNamespace(monotonic=lambda: began_s + second), raising=False)
        node.get("b", AppendReply(node.journal.term, 10**9 + second, 1, True, False))
        node.propose(b"x")
        kinds = {type(message) for peer, message in node.transport.sent if peer == "b"}
        assert kinds, "the follower keeps hearing from its leader"
        return AppendPiece in kinds

    node.engine.peer_lost("c")
    assert list(filter(is_sent_on_request, range(100))) == [0, 2, 5, 10, 19, 36, 67, 98]
    node.acknowledge("b")
    assert is_sent_on_request(100)
