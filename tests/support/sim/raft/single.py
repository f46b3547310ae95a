"""One Raft engine with its message filter, driven synchronously by a test, without a network or timers."""

import contextlib
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from dfs.errors import DfsError
from dfs.net.security.auth import ClusterKey
from dfs.raft.engine import Engine
from dfs.raft.membership import Membership, write_marker
from dfs.raft.message_filter import MessageFilter
from dfs.raft.storage.checkpoint import CheckpointDirectory
from dfs.raft.storage.identity import Identity
from dfs.raft.storage.journal import SPARE_THREAD, Journal
from dfs.raft.transport import RaftTransport
from dfs.raft.wire import (
    AgeQuery,
    AgeReply,
    Append,
    AppendReply,
    RaftMessage,
    Vote,
    decode_body,
    encode_raft,
    join_bodies,
)
from tests.support.sim.raft.group import CommandList

NOTHING = b"\x01"
HEARTBEAT_S = 0.1
ELECTION_TIMEOUT_S = (20.0, 40.0)  # long enough never to expire, even on a busy machine


@contextlib.contextmanager
def journal_directory(parent: str = "/tmp") -> Iterator[Path]:
    """Yield a temporary directory for unclosed journals, and wait for their preallocation threads before removal."""
    with tempfile.TemporaryDirectory(dir=parent) as name:
        try:
            yield Path(name)
        finally:
            for thread in threading.enumerate():
                if thread.name == SPARE_THREAD:
                    thread.join()


def entry(index: int, term: int, text: bytes = b"x") -> tuple[bytes, int, int]:
    return b"\x00" + b"\x91\xc4" + bytes([len(text)]) + text, index, term  # a msgpack list of one bin


class Recorder(RaftTransport):
    """A transport that records messages instead of sending them."""

    def __init__(self, name: str, peers: list[str]) -> None:
        addresses = dict.fromkeys([name, *peers], "127.0.0.1:1")
        super().__init__(name=name, peers=addresses, key=ClusterKey.from_secret(b"k" * 32, "demo"), dead_after_s=9)
        self.sent: list[tuple[str, RaftMessage]] = []
        self.needed: list[int] = []  # the journal record that each message depends on
        self.waiting: dict[str, int] = {}  # bytes, by peer

    def backlog(self, peer: str) -> int:
        return self.waiting.get(peer, 0)

    def put(self, peer: str, message: RaftMessage, needed: int) -> bool:
        (decoded,) = decode_body(join_bodies([encode_raft(message)]))
        self.sent.append((peer, decoded))
        self.needed.append(needed)
        return True

    def send_now(self, peer: str, message: RaftMessage) -> bool:
        return self.put(peer, message, 0)


class SingleNode:
    """One engine with its journal and message filter."""

    def __init__(
        self,
        directory: Path,
        *,
        peers: tuple[str, ...] = ("b", "c"),
        own: str = "a",
        membership: Membership | None = None,
    ) -> None:
        self.directory = directory
        self.failures: list[DfsError] = []
        self._is_closed = False
        self.prevotes: list[tuple[str, int]] = []
        self.confirmed: list[tuple[str, int]] = []
        self.machine = CommandList()
        self.journal = Journal(directory / "log", name=own, fsync=False, segment_size=16 * 1024)
        self.transport = Recorder(own, list(peers))
        self.checkpoints = CheckpointDirectory(directory / "checkpoints", fsync=False)
        self.engine = Engine(
            name=own,
            peers=list(peers),
            journal=self.journal,
            directory=self.checkpoints,
            machine=self.machine,
            outbox=self.transport,
            election_timeout_s=ELECTION_TIMEOUT_S,
            heartbeat_s=HEARTBEAT_S,
            on_role=lambda _old, _new: None,
            on_failure=self.failures.append,
        )
        self.engine.leader_seen_at_s = time.monotonic() - 100
        if membership is None:
            write_marker(directory, own, fsync=False)
            membership = Membership(directory, own, peers, fsync=False)
        self.membership = membership
        self.identity = Identity(directory, own, (own, *peers), is_member=membership.is_member, fsync=False)
        self.filter = MessageFilter(self.engine, self.transport, self, membership, self.identity)
        for peer in peers:
            self.engine.peer_connected(peer)
        self.sync()

    def prevote_granted(self, peer: str, number: int) -> None:
        self.prevotes.append((peer, number))

    def leadership_confirmed(self, peer: str, number: int) -> None:
        self.confirmed.append((peer, number))

    def on_age_query(self, peer: str, query: AgeQuery) -> None:
        self.prevotes.append((peer, query.number))

    def on_age_reply(self, reply: AgeReply) -> None:
        self.confirmed.append((str(reply.number), reply.commit_index))

    def sync(self) -> None:
        """Pretend that all journal records have been fsynced."""
        self.journal.durable = self.journal.sequence
        self.journal.durable_index = self.journal.last_index
        self.filter.release_held()

    def get(self, peer: str, message: RaftMessage) -> list[RaftMessage]:
        """Deliver a message and return the replies to that peer."""
        self.transport.sent.clear()
        self.filter.received(peer, message)
        return [sent for to, sent in self.transport.sent if to == peer]

    def lead(self) -> None:
        """Win an election and get the first entry of the term committed."""
        self.engine.may_campaign = True
        self.engine.tick()
        for peer in self.transport.peers:
            self.filter.received(peer, Vote(self.journal.term))
        self.engine.replicate()
        self.sync()
        for peer in self.transport.peers:
            self.acknowledge(peer)
        self.engine.tick()
        assert self.engine.is_leader_ready

    def acknowledge(self, peer: str, next_index: int | None = None, serial: int = 10**9) -> None:
        upto = self.journal.last_index + 1 if next_index is None else next_index
        self.filter.received(peer, AppendReply(self.journal.term, serial, upto, False, True))

    def propose(self, *commands: bytes) -> list[Any]:
        """Propose one log entry; return the list that will hold (results, reason)."""
        outcome: list[Any] = []
        self.engine.propose(list(commands), lambda results, reason: outcome.append((results, reason)))
        self.engine.tick()
        self.engine.replicate()
        return outcome

    def close(self) -> None:
        """Shut down cleanly, writing any buffered records."""
        if not self._is_closed:
            self._is_closed = True
            self.engine.stop()
            self.journal.attach(lambda *_: None, lambda: None, self.failures.append)
            self.journal.close()

    def restart(self) -> SingleNode:
        self.close()
        return SingleNode(self.directory)


def entries(first: int, last: int, term: int = 1) -> list[tuple[bytes, int, int]]:
    return [entry(index, term) for index in range(first, last + 1)]


def append(
    previous: int, new: list[tuple[bytes, int, int]], *, term: int = 1, previous_term: int = 1, commit: int = 1
) -> Append:
    return Append(term, 1, commit, previous, previous_term, new)
