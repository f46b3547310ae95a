"""The adapter around pysyncobj, the Raft implementation. No other module imports the library.

`step` delivers a message, `propose` queues commands, and `tick` runs the library once. Outgoing messages go to an
`Outbox`, and committed entries to the state machine. Everything runs on one thread and never waits for the network.

The library runs elections, appends entries, builds and handles AppendEntries, tracks what each follower holds, advances
the commit index and drives the apply loop. This subclass changes the following, mostly to work around the defects
listed in docs/internals/testing.md and tests/unit/raft/test_library_defects.py:

- The term and vote are stored in the journal. A second vote in a term, or a decreasing term, stops the process.
- The library sees an infinite election timeout until a pre-vote round has succeeded.
- New entries are sent immediately, not with the next heartbeat, and entries in flight are not retransmitted.
- A slow follower appears disconnected until its send queue has drained (backpressure).
- Commands are not pickled. An exception while applying stops the process, where the library would retry forever.
- A checkpoint is fully verified before it replaces anything, and a node never starts without its state.
- Compaction keeps a tail of the log, so that a follower that was briefly absent does not need a checkpoint.
- The voters follow the configuration entries in the log. Learners are the library's read-only nodes.
"""

# ruff: noqa: N802 - the library dictates these names

import _socket
import contextlib
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar, NoReturn, Protocol

import pysyncobj.syncobj as library
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node as LibraryNode
from pysyncobj.transport import Transport

from dfs.errors import ConfigError, DfsError, InternalError, StorageCorrupt, VersionMismatch
from dfs.raft.configuration import CONFIGURATION, Configuration, ConfigurationHistory, Member, encode_configuration
from dfs.raft.entry import Entry
from dfs.raft.library_storage import LibraryCheckpoints, LibraryJournal
from dfs.raft.progress import Progress
from dfs.raft.replicated_log import (
    CHECKSUM,
    NOTHING,
    Loading,
    StateMachine,
    apply_entry,
    check_level,
    encode_commands,
    out_of_memory,
)
from dfs.raft.storage import checkpoint
from dfs.raft.storage.checkpoint import CheckpointDirectory, CheckpointHead, CheckpointPiece, Installation
from dfs.raft.storage.journal import Journal, disk_error
from dfs.raft.storage.records import RECOVERY_ADVICE
from dfs.raft.wire import Append, AppendPiece, AppendReply, RaftMessage, RequestVote, Vote
from dfs.runtime.log import get_logger

LIBRARY_VERSION = "0.3.17"
FOLLOWER, CANDIDATE, LEADER = 0, 1, 2
ROLES = {FOLLOWER: "follower", CANDIDATE: "candidate", LEADER: "leader"}
KEEP_ENTRIES = 5_000  # log entries kept in memory before a checkpoint; etcd keeps the same number for slow followers
KEEP_SIZE = 8 * 1024 * 1024  # limit in bytes on those entries; tens of thousands of typical commands
BACKLOG_HIGH = 8 * 1024 * 1024  # bytes queued for a follower at which replication to it is paused
BACKLOG_LOW = 1024 * 1024  # bytes queued at which replication resumes
CHECKPOINT_BACKLOG = 4 * 1024 * 1024  # bytes of a checkpoint that may be queued for a follower
APPLY_BATCH_SIZE = 1024  # bytes of new entries after which a busy follower applies; about a dozen small commands
SLOW_APPLY_S = 0.0005  # a batch of entries that each take this long would delay the follower's replies
UNBATCHED_ENTRIES = 32  # entries after a slow one that a follower applies without delay
# A master pauses while it forks for a checkpoint or a checksum: 0.35 s was measured for a checkpoint of 2 GiB.
FORK_S_PER_GIB = 0.25
LONG_APPLY_S = 0.1  # an entry that takes longer would shorten the timeouts noticeably
LARGE_ENTRY_SIZE = 256 * 1024  # bytes of an entry that may take that long
APPLY_S_PER_MIB = 2.0  # a generous estimate for such an entry
APPLY_MAX_S = 3.0  # the most that such entries add to a failover
PAUSE_FACTOR = 4  # the next entry, or another master, may take this much longer than the last long one
PAUSE_MEMORY_S = 30.0
_NEVER_S = float("inf")
_ENDLESS = 1 << 60  # disables a limit of the library; dfs enforces its own
_log = get_logger(__name__)
socket.inet_ntop = _socket.inet_ntop  # importing pysyncobj replaces it with a function that fails outside Windows
_PRIVATE = """
    raftCurrentTerm votedForNodeId raftElectionDeadline raftState raftLeader raftCommitIndex raftLastApplied
    raftNextIndex raftMatchIndex lastResponseTime serializer needLoadDumpFile deleteEntriesTo doApplyCommand
    sendAppendEntries onMessageReceived onNodeConnected onNodeDisconnected generateRaftTimeout
    getCurrentLogIndex getEntries connectedNodes newAppendEntriesTime otherNodes readonlyNodes raftLog
    lastSerializedEntry"""
_PRIVATE_NAMES = frozenset(f"_SyncObj__{name}" for name in _PRIVATE.split())


def check_library() -> None:
    """Raise `ConfigError` unless the installed library is the exact version that the overrides were written for."""
    names = set(vars(SyncObj))
    for member in vars(SyncObj).values():
        names.update(getattr(getattr(member, "__code__", None), "co_names", ()))
    missing = sorted(_PRIVATE_NAMES - names)
    if library.VERSION != LIBRARY_VERSION or missing:
        raise ConfigError(
            f"pysyncobj {library.VERSION} is installed, but {LIBRARY_VERSION} is required (missing names: {missing}): "
            f"pip install pysyncobj=={LIBRARY_VERSION}"
        )


library.monotonicTime = time.monotonic  # the same clock, without the library's wrapper function


class EngineStopped(Exception):
    """The engine has stopped, after a shutdown or after a fatal error that was already reported."""


class Outbox(Protocol):
    """The queue for messages to other masters."""

    def put(self, peer: str, message: RaftMessage, needed: int) -> bool:
        """Queue a message, to be sent once the local journal is fsynced up to record number `needed`.

        Return False if the peer is disconnected.
        """

    def backlog(self, peer: str) -> int:
        """Return the number of bytes queued for a peer."""


class MasterHandle(LibraryNode):  # type: ignore[misc]  # the library has no types
    """pysyncobj's handle for a master, interned so that dictionary lookups use fast identity hashing."""

    id = ""  # a plain attribute instead of the library's property
    _known: ClassVar[dict[str, MasterHandle]] = {}
    __eq__ = object.__eq__
    __ne__ = object.__ne__
    __hash__ = object.__hash__

    def __new__(cls, name: str) -> MasterHandle:
        return cls._known.get(name) or cls._known.setdefault(name, super().__new__(cls))

    def __init__(self, name: str) -> None:
        self.__dict__.update(_id=name, id=name)


class _Transport(Transport):  # type: ignore[misc]  # the library has no types
    """pysyncobj's Transport interface, which passes outgoing messages to a callback."""

    ready = True

    def __init__(self, send: Callable[[str, dict[str, Any]], bool]) -> None:
        super().__init__(None, None, [])
        self._send = send

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        return self._send(node.id, message)


class Engine(SyncObj):  # type: ignore[misc]  # the library has no types
    """One Raft node.

    `peers` are the other masters in cluster.ini. `on_role(old, new)`, `on_failure(error)` and `on_configuration()` are
    called from inside the engine and must not call back into it.
    After a failure, `tick` and `step` raise `EngineStopped`.
    """

    _is_live = False  # the library's constructor must not write its defaults into the journal
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftLastApplied: int
    _SyncObj__newAppendEntriesTime: float
    _SyncObj__lastSerializedEntry: int | None

    def __init__(
        self,
        *,
        name: str,
        peers: list[str],
        journal: Journal,
        directory: CheckpointDirectory,
        machine: StateMachine,
        outbox: Outbox,
        election_timeout_s: tuple[float, float],
        heartbeat_s: float,
        on_role: Callable[[int, int], None],
        on_failure: Callable[[DfsError], None],
    ) -> None:
        check_library()
        self.name, self.journal = name, journal
        self.configurations = ConfigurationHistory(Configuration(0, tuple(map(Member, (name, *peers)))))
        self.on_configuration: Callable[[], None] = lambda: None  # a configuration took effect or was committed
        self.on_checksum_entry: Callable[[int], None] = lambda _index: None  # the state is that of this log index
        # Log entries or the state are about to be discarded; the argument is True if changes are known to be lost.
        self.before_discard: Callable[[bool], None] = lambda _is_loss: None
        self.before_install: Callable[[int], None] = lambda _index: None  # of a leader's checkpoint; may raise OSError
        self._in_use = self.configurations.latest
        self.is_voter = True
        self.other_voters: tuple[str, ...] = tuple(peers)
        self.learners: tuple[str, ...] = ()  # the other masters that receive the log without a vote
        self.machine = machine
        self.election_deadline_s = 0.0
        self.campaign_delay_s = 0.0  # added to each election timeout, while this master limps
        self._allowance_s = self._allowance_ends_s = 0.0  # of `allow_for_pause`
        self.leader_seen_at_s = time.monotonic()  # last message from a leader; at startup, assume that one is active
        self.may_campaign = False
        self.is_forced = False  # the next election is a leadership transfer
        self.voters: set[str] = set()
        self._own_entry_term = -1  # the last term in which this leader applied an entry of that term
        self.sent_index = 0  # last log index sent to at least a quorum; 0 forces a send to all followers
        self._has_deferred_entries = False  # followers outside the quorum have unsent entries
        self._preferred: list[str] = []  # the followers that get new entries first
        self._is_preferred_current = False
        self.serials: dict[str, int] = defaultdict(int)  # serial of the last AppendEntries sent to each peer
        self.answered_serial = 0  # serial of the message being handled, which the reply echoes
        self.matched = (0, 0)  # (term, log index) up to which the log matches the leader of that term
        self.connection_count = 0
        self.checkpoint_index = 0
        self.checkpoint_size = 0  # journal.appended_size at the last checkpoint
        self.state_size = 0  # bytes of the last checkpoint that was written or loaded
        self.checkpoint_failed_at_s: float | None = None
        self._outbox, self._role_changed, self._report_failure = outbox, on_role, on_failure
        self._paused: set[str] = set()  # slow followers, which the library sees as disconnected
        self._is_stopped = False
        self._has_new_acks = False  # an acknowledgement arrived since the last tick, so the commit index may advance
        self._size_at_tick = 0  # journal.appended_size at the last tick
        self._batch_from_index = 0  # the applied index from which a follower applies in batches again
        self._installation: Installation | None = None  # a received checkpoint that is being loaded
        self._leftover: Loading | None = None  # an installed checkpoint whose previous state is being freed
        self._nodes: dict[str, Any] = {peer: MasterHandle(peer) for peer in peers}  # other voters and learners
        self.timeout_min_s, self.timeout_max_s = election_timeout_s
        if not journal.entries:
            journal.append(NOTHING, 1, 0)
        create, library.createJournal = library.createJournal, lambda _file=None: LibraryJournal(journal, self)
        try:
            conf, transport = self._configuration(heartbeat_s, directory), _Transport(self._send)
            super().__init__(
                MasterHandle(name), list(self._nodes.values()), conf, nodeClass=MasterHandle, transport=transport
            )
        finally:
            library.createJournal = create
        self._is_live = True
        self._poller = SimpleNamespace(poll=lambda _timeout_s: None)  # the event loop polls
        self.checkpoints = self._SyncObj__serializer = LibraryCheckpoints(self, directory)
        self._SyncObj__needLoadDumpFile = False
        self._load_at_start()
        self._replay_from = self.applied_index
        self._replay = Progress("log", journal.last_index - self.applied_index)

    def _configuration(self, heartbeat_s: float, directory: CheckpointDirectory) -> Any:
        return SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,
            appendEntriesPeriod=heartbeat_s * 0.75,  # shorter than the timer, so that every timer tick finds it due
            appendEntriesBatchSizeBytes=_ENDLESS,  # journal slices are bounded; the library would pickle and split
            commandsQueueSize=0,
            commandsWaitLeader=False,
            raftMinTimeout=self.timeout_min_s,
            raftMaxTimeout=self.timeout_max_s,
            leaderFallbackTimeout=self.timeout_max_s,
            connectionTimeout=1e9,
            dynamicMembershipChange=False,
            logCompactionMinEntries=_ENDLESS,
            logCompactionMinTime=_ENDLESS,
            fullDumpFile=str(directory.root),
            serializer=lambda *_: None,
            deserializer=lambda *_: None,
            onStateChanged=self._change_role,
        )

    # --- state -----------------------------------------------------------------------------------------------

    @property
    def role(self) -> int:
        return self._SyncObj__raftState  # type: ignore[no-any-return]

    @property
    def is_leader(self) -> bool:
        return self._SyncObj__raftState == LEADER and not self._is_stopped

    @property
    def leader_name(self) -> str | None:
        leader = self._SyncObj__raftLeader
        return None if leader is None else str(leader.id)

    @property
    def commit_index(self) -> int:
        return self._SyncObj__raftCommitIndex

    @property
    def applied_index(self) -> int:
        return self._SyncObj__raftLastApplied

    @property
    def is_leader_ready(self) -> bool:
        """Whether this leader has applied an entry of its own term; only then is its commit index up to date."""
        if not self.is_leader:
            return False
        term = self.journal.term
        if self._own_entry_term != term and self.journal.term_at(self.applied_index) == term:
            self._own_entry_term = term  # cached: all later entries have this term too
        return self._own_entry_term == term

    def match_index(self, peer: str) -> int:
        return int(self._SyncObj__raftMatchIndex.get(MasterHandle(peer), 0))

    # --- configuration ---------------------------------------------------------------------------------------

    @property
    def committed_configuration(self) -> Configuration:
        return self.configurations.at(self.commit_index)

    def is_replica(self, peer: str) -> bool:
        """Return whether a leader replicates its log to `peer`."""
        return peer in self._nodes

    def append_configuration(self, configuration: Configuration) -> None:
        self.append(encode_configuration(configuration))

    def append(self, entry: bytes) -> int:
        """Append an entry on the leader and return its index. It bypasses the command queue, so it is there at once."""
        self._check_running()
        assert self.is_leader, "only the leader appends entries"
        self._SyncObj__raftLog.add(entry, self.journal.last_index + 1, self.journal.term)
        return self.journal.last_index

    def use_configuration(self) -> None:
        """Give the library the voters and learners of the latest configuration in the log."""
        before, latest = self._in_use, self.configurations.latest
        if latest is before:
            return
        self._in_use, voters, known = latest, latest.voters, self._nodes
        self._nodes = {peer: MasterHandle(peer) for peer in latest.replicas if peer != self.name}
        self.is_voter = self.name in voters
        self.other_voters = tuple(peer for peer in self._nodes if peer in voters)
        self.learners = tuple(peer for peer in self._nodes if peer not in voters)
        self._SyncObj__otherNodes = {self._nodes[peer] for peer in self.other_voters}
        self._SyncObj__readonlyNodes = {self._nodes[peer] for peer in self.learners}
        for peer, node in self._nodes.items():
            if peer not in known or (peer in self.learners and before.get(peer) != latest.get(peer)):
                self._SyncObj__raftNextIndex[node] = self.journal.last_index + 1
                self._SyncObj__raftMatchIndex[node] = 0
                self.record_response(peer)
        for peer in known.keys() - self._nodes.keys():
            self.checkpoints.cancel(peer)
        self._preferred, self._is_preferred_current, self.sent_index = [], False, 0
        self.on_configuration()

    # --- ticks -----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Run one pysyncobj tick: elect, commit, apply and append. Call again while `has_more_work` is true."""
        self._check_running()
        self._has_new_acks, self._size_at_tick = False, self.journal.appended_size
        self._onTick(0)
        if self._installation is not None:
            self._install_step(self._installation)
        elif self._leftover is not None and self._leftover.step():
            self._leftover = None

    @property
    def needs_full_turn(self) -> bool:
        """Whether the node must run its whole main loop: an election, checkpoint load or retransmission is pending."""
        if self.may_campaign or self._installation is not None or self._leftover is not None:
            return True
        return self.sent_index == 0 and self._SyncObj__raftState == LEADER

    @property
    def has_more_work(self) -> bool:
        return self.commit_index > self.applied_index or self.is_installing or self._leftover is not None

    @property
    def is_turn_due(self) -> bool:
        """Whether `tick` has work to do now. Timers do not count, since they run every heartbeat interval anyway."""
        if self.needs_full_turn:
            return True
        last, committed, applied = self.journal.last_index, self.commit_index, self.applied_index
        if self.is_leader:
            return applied < committed or self.sent_index < last or (self._has_new_acks and committed < last)
        # While entries keep arriving, a follower applies several at once, because most of the cost is CPU cache misses.
        return applied < committed and (
            committed == last
            or applied < self._batch_from_index
            or self.journal.appended_size - self._size_at_tick >= APPLY_BATCH_SIZE
        )

    @property
    def is_log_applied(self) -> bool:
        """Whether every log entry has been applied, so that none is in flight."""
        return self._SyncObj__raftLastApplied >= self.journal.last_index

    @property
    def is_installing(self) -> bool:
        """Whether a received checkpoint is being loaded. Incoming entries are ignored meanwhile."""
        return self._installation is not None

    # --- incoming messages -----------------------------------------------------------------------------------

    def step(self, peer: str, message: RaftMessage) -> None:
        """Deliver a Raft message that `MessageFilter` has validated to pysyncobj."""
        if isinstance(message, Append):
            previous = {"prevLogIdx": message.previous_index, "prevLogTerm": message.previous_term}
            self.follow(peer, message.term, message.commit_index, **previous, entries=message.entries)
        elif isinstance(message, AppendPiece):
            piece = CheckpointPiece(message.index, message.offset, message.data, message.is_last)
            self.follow(peer, message.term, message.commit_index, serialized=piece)
        elif isinstance(message, AppendReply):
            self._deliver_reply(peer, message)
        elif isinstance(message, RequestVote):
            last = {"last_log_index": message.last_index, "last_log_term": message.last_term}
            self._deliver(peer, "request_vote", term=message.term, **last)
        elif isinstance(message, Vote):
            self._deliver(peer, "response_vote", term=message.term)

    def _deliver_reply(self, peer: str, message: AppendReply) -> None:
        """Pass a follower's AppendEntries reply to pysyncobj.

        After an acknowledgement the library rewinds the follower's next index to the acknowledged entry, and would
        retransmit everything in flight. Connections are ordered and reliable, so the next index is put back.
        """
        node, next_indexes = self._nodes[peer], self._SyncObj__raftNextIndex
        unsent = next_indexes.get(node, 0)
        reply = {"next_node_idx": message.next_index, "reset": message.is_reset, "success": message.is_success}
        self._deliver(peer, "next_node_idx", **reply)
        if message.is_success and self.is_leader:
            next_indexes[node] = max(next_indexes[node], unsent)
            self._has_new_acks = True

    def follow(self, peer: str, term: int, commit_index: int, **entries: Any) -> None:
        """Deliver an AppendEntries to pysyncobj. Without `entries`, it only sets the leader and the commit index."""
        self._deliver(peer, "append_entries", term=term, commit_index=commit_index, **entries)

    def _deliver(self, peer: str, kind: str, **fields: Any) -> None:
        self._check_running()
        try:
            self._SyncObj__onMessageReceived(self._nodes.get(peer) or MasterHandle(peer), {"type": kind, **fields})
        except MemoryError:
            self.fail(out_of_memory("handling a Raft message"))

    # --- outgoing messages -----------------------------------------------------------------------------------

    def _send(self, peer: str, message: dict[str, Any]) -> bool:
        """Translate an outgoing pysyncobj message to the dfs wire format and queue it."""
        journal, kind = self.journal, message["type"]
        if kind == "append_entries":
            if message.get("serialized", message) is None:  # no checkpoint piece available: stop the library polling
                self._pause(peer)
                return False
            if "serialized" in message:
                return self._send_piece(peer, message["serialized"][0])
            return self._send_entries(peer, message["prevLogIdx"], message["prevLogTerm"], message["entries"])
        if kind == "next_node_idx":
            return self.reply(peer, message["next_node_idx"], is_reset=message["reset"])
        if kind == "request_vote":
            request = RequestVote(message["term"], message["last_log_index"], message["last_log_term"], self.is_forced)
            return self._outbox.put(peer, request, journal.sequence)
        if kind == "response_vote":
            return self._outbox.put(peer, Vote(message["term"]), journal.sequence)
        return False  # the library wants to forward a command; dfs fails such proposals instead

    def _next_serial(self, peer: str) -> int:
        if self._outbox.backlog(peer) > BACKLOG_HIGH:
            self._pause(peer)
        self.serials[peer] += 1
        return self.serials[peer]

    def _send_entries(self, peer: str, previous: int, previous_term: int, entries: list[Entry]) -> bool:
        """Send entries to a follower without waiting for the leader's own fsync.

        This is safe because `MessageFilter` holds back the follower's acknowledgement until that fsync is done.
        """
        journal, serial = self.journal, self._next_serial(peer)
        total = journal.sums.at(previous)
        start, total = (0, 0) if total is None else (journal.sums.start, total)
        message = Append(journal.term, serial, self.commit_index, previous, previous_term, entries, start, total)
        return self._outbox.put(peer, message, journal.vote_sequence)

    def _send_piece(self, peer: str, piece: CheckpointPiece) -> bool:
        journal, serial = self.journal, self._next_serial(peer)
        of_file = piece.index, piece.offset, piece.data, piece.is_last
        return self._outbox.put(
            peer, AppendPiece(journal.term, serial, self.commit_index, *of_file), journal.vote_sequence
        )

    def reply(self, peer: str, next_index: int, *, is_reset: bool) -> bool:
        """Queue an `AppendReply`, to be sent once all current journal records are on disk."""
        journal = self.journal
        if not is_reset:
            self.matched = (journal.term, next_index - 1)
        reply = AppendReply(journal.term, self.answered_serial, next_index, is_reset, not is_reset)
        return self._outbox.put(peer, reply, journal.sequence)

    # --- connections and slow followers ----------------------------------------------------------------------

    def peer_connected(self, peer: str) -> None:
        """Resume replication from the follower's match index, since messages on the old connection may be lost."""
        if self.is_leader and peer in self._nodes:
            match = self.match_index(peer)
            self._SyncObj__raftNextIndex[self._nodes[peer]] = (match or self.journal.last_index) + 1
            self.sent_index = 0
        self._paused.discard(peer)
        self.connection_count += 1
        self._SyncObj__onNodeConnected(MasterHandle(peer))

    def peer_lost(self, peer: str) -> None:
        self._is_preferred_current = False
        self._paused.discard(peer)
        self._SyncObj__onNodeDisconnected(MasterHandle(peer))
        self.checkpoints.cancel(peer)

    def _pause(self, peer: str) -> None:
        """Stop sending to a slow follower until its backlog has drained."""
        self._paused.add(peer)
        self._SyncObj__onNodeDisconnected(MasterHandle(peer))

    def resume_followers(self) -> None:
        """Resume sending to paused followers whose backlog has drained."""
        for peer in sorted(self._paused):
            if self._outbox.backlog(peer) < BACKLOG_LOW:
                self._paused.discard(peer)
                self._SyncObj__onNodeConnected(MasterHandle(peer))

    def is_congested(self, peer: str) -> bool:
        return peer in self._paused or self._outbox.backlog(peer) > CHECKPOINT_BACKLOG

    # --- actions ---------------------------------------------------------------------------------------------

    def propose(self, commands: list[bytes], done: Callable[[list[Any] | None, int], None]) -> None:
        """Queue commands as one log entry. `done` receives their results, or None and pysyncobj's error code."""
        self._applyCommand(encode_commands(commands), done)

    def replicate(self) -> None:
        """Send unsent entries to all followers now, instead of with the next heartbeat."""
        if not self.is_leader or (self.sent_index >= self.journal.last_index and not self._has_deferred_entries):
            return
        self.sent_index = self.journal.last_index
        self._has_deferred_entries = self._is_preferred_current = False
        self._send_new_entries(self._nodes)

    def replicate_to_majority(self) -> None:
        """Send new entries to just enough followers for a quorum; the rest get them with the next `replicate`."""
        if self.is_leader and self.sent_index < self.journal.last_index:
            self.sent_index, self._has_deferred_entries = self.journal.last_index, True
            if not self._is_preferred_current:
                self._choose_preferred()
            self._send_new_entries(self._preferred)

    def _choose_preferred(self) -> None:
        """Choose the followers that get new entries first: just enough for a quorum, by highest match index.

        Only connected followers qualify. On a tie, the previous choice is kept.
        """
        held, connected = self._SyncObj__raftMatchIndex, self._SyncObj__connectedNodes
        peers = [peer for peer in self.other_voters if self._nodes[peer] in connected]
        peers.sort(key=lambda peer: (held[self._nodes[peer]], peer in self._preferred), reverse=True)
        self._preferred, self._is_preferred_current = peers[: (len(self.other_voters) + 1) // 2], True

    def _send_new_entries(self, peers: Iterable[str]) -> None:
        """Have pysyncobj send AppendEntries to those of `peers` that have unsent entries.

        The library can only send to all connected followers, and restarts its heartbeat timer when it does. So the
        other followers appear disconnected during the call, and the timer is restored so that their heartbeats are not
        delayed.
        """
        connected, next_indexes = self._SyncObj__connectedNodes, self._SyncObj__raftNextIndex
        last, heartbeat_at_s = self.journal.last_index, self._SyncObj__newAppendEntriesTime
        skipped = connected - {node for peer in peers if next_indexes[node := self._nodes[peer]] <= last}
        connected -= skipped
        try:
            self._SyncObj__sendAppendEntries()
        finally:
            connected |= skipped
            self._SyncObj__newAppendEntriesTime = heartbeat_at_s

    def record_leader_contact(self) -> None:
        """Record a message from the current leader, and restart the election timeout."""
        self.leader_seen_at_s = time.monotonic()
        if not self.is_leader:
            self._SyncObj__raftElectionDeadline = self.leader_seen_at_s + self.random_timeout_s()

    def random_timeout_s(self) -> float:
        return float(self._SyncObj__generateRaftTimeout())

    def record_response(self, peer: str) -> None:
        self._SyncObj__lastResponseTime[MasterHandle(peer)] = time.monotonic()

    def adopt_term(self, term: int) -> None:
        """Step down to follower in a higher term, without casting a vote."""
        if term > self.journal.term:
            self.step(self.name, RequestVote(term, 0, -1, False))

    def fail(self, error: DfsError) -> NoReturn:
        """Stop permanently and report the error, because continuing could lose or corrupt data."""
        if not self._is_stopped:
            self._is_stopped = True
            self._report_failure(error)
        raise EngineStopped(str(error))

    def stop(self) -> None:
        self._is_stopped = True
        if self._installation is not None:
            self._installation.close()
            self._installation = None
        self.checkpoints.close()

    def _check_running(self) -> None:
        if self._is_stopped:
            raise EngineStopped("the Raft engine is stopped")

    def _change_role(self, old: int, new: int) -> None:
        self.sent_index = 0
        if new != CANDIDATE:
            self.is_forced = False
        self._role_changed(old, new)

    # --- term, vote and election deadline --------------------------------------------------------------------

    @property
    def _SyncObj__raftCurrentTerm(self) -> int:
        return self.journal.term

    @_SyncObj__raftCurrentTerm.setter
    def _SyncObj__raftCurrentTerm(self, term: int) -> None:
        if self._is_live and term != self.journal.term:
            if term < self.journal.term:
                self.fail(InternalError(f"Raft term decreased from {self.journal.term} to {term}; report this bug"))
            self.journal.set_vote(term, None)
            self.voters.clear()

    @property
    def _SyncObj__votedForNodeId(self) -> str | None:
        return self.journal.vote

    @_SyncObj__votedForNodeId.setter
    def _SyncObj__votedForNodeId(self, vote: str | None) -> None:
        if self._is_live and vote is not None and vote != self.journal.vote:
            if self.journal.vote is not None:
                self.fail(InternalError(f"attempted a second vote in Raft term {self.journal.term}; report this bug"))
            self.journal.set_vote(self.journal.term, vote)

    @property
    def _SyncObj__raftElectionDeadline(self) -> float:
        return 0.0 if self.may_campaign and self.is_voter else _NEVER_S

    @_SyncObj__raftElectionDeadline.setter
    def _SyncObj__raftElectionDeadline(self, deadline_s: float) -> None:
        self.election_deadline_s = deadline_s + self.campaign_delay_s
        self.may_campaign = False

    # --- log access, directly on the journal -----------------------------------------------------------------

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self.journal.entries[-1][1]

    def _SyncObj__getEntries(self, first: int | None, count: int | None = None, size: int | None = None) -> list[Any]:
        if count is None and size is None:
            # A follower truncates its log only if this call returns more than one entry. A longer slice can be cut to
            # one entry by its size limit.
            count = 2
        position = -1 if first is None else first - self.journal.first_index
        if position < 0:
            return []
        return self.journal.slice(position, None if count is None else position + count)

    # --- applying --------------------------------------------------------------------------------------------

    def _SyncObj__doApplyCommand(self, command: bytes) -> list[Any] | None:
        self._check_running()
        self._replay.reach(self.applied_index - self._replay_from)
        if command.startswith(CONFIGURATION):
            self.on_configuration()
        elif command == CHECKSUM:
            self.on_checksum_entry(self.applied_index + 1)
        began_s = time.monotonic()
        try:
            return apply_entry(self.machine, command, self.applied_index + 1)
        except DfsError as error:  # continuing would make the masters diverge
            if error.__cause__ is not None:
                _log.exception("apply_failed", index=self.applied_index + 1)
            self.fail(error)
        finally:
            if (took_s := time.monotonic() - began_s) >= SLOW_APPLY_S:
                self._batch_from_index = self.applied_index + 1 + UNBATCHED_ENTRIES
                if took_s >= LONG_APPLY_S:
                    self.allow_for_pause(took_s)

    def allow_for_pause(self, pause_s: float) -> None:
        """Extend the timeouts for a while after a long entry. All masters apply it, and similar ones tend to follow."""
        allowance_s = max(self._allowance_s, min(APPLY_MAX_S, PAUSE_FACTOR * pause_s))
        self.election_deadline_s += pause_s + allowance_s - self._allowance_s  # this master heard nothing meanwhile
        self._allowance_s, self._allowance_ends_s = allowance_s, time.monotonic() + PAUSE_MEMORY_S
        self._set_timeouts()

    def end_allowance(self, now_s: float) -> None:
        if self._allowance_s and now_s >= self._allowance_ends_s:
            self._allowance_s = 0.0
            self._set_timeouts()

    def _set_timeouts(self) -> None:
        """Add the time to fork the state, and the allowance for long entries, to the configured timeouts."""
        pause_s = FORK_S_PER_GIB * self.state_size / 2**30 + self._allowance_s
        self.conf.raftMinTimeout = self.timeout_min_s + pause_s
        self.conf.raftMaxTimeout = self.conf.leaderFallbackTimeout = self.timeout_max_s + pause_s

    def may_leader_be_applying(self, now_s: float) -> bool:
        """Return whether a large entry, which this follower has yet to apply, can explain the leader's silence."""
        position = max(0, self.applied_index + 1 - self.journal.first_index)
        size = max((len(command) for command, _, _ in self.journal.entries[position:]), default=0)
        allowed_s = self.timeout_min_s + min(APPLY_MAX_S, APPLY_S_PER_MIB * size / 2**20)
        return size >= LARGE_ENTRY_SIZE and now_s < self.leader_seen_at_s + allowed_s

    # --- checkpoints -----------------------------------------------------------------------------------------

    def checkpoint_soon(self) -> None:
        if not self.checkpoints.writer.is_writing:
            self.forceLogCompaction()

    def checkpoint_begun(self, index: int) -> None:
        self.checkpoint_index = index
        self.checkpoint_size = self.journal.appended_size

    def checkpoint_done(self, index: int, *, is_good: bool) -> None:
        if is_good:
            self.checkpoint_failed_at_s = None
            self._measure_state(index)
            _log.info("checkpoint_written", index=index)
        else:
            self.checkpoint_failed_at_s = time.monotonic()
            self._SyncObj__lastSerializedEntry = None  # the library would skip an index that it has already written

    def _measure_state(self, index: int) -> None:
        """Record the size of a checkpoint, on which the election timeouts depend."""
        with contextlib.suppress(OSError):  # the previous size is a good enough estimate
            self.state_size = self.checkpoints.directory.path(index).stat().st_size
        self._set_timeouts()

    def accept_checkpoint(self, draft: Path) -> None:
        """Start loading a received checkpoint alongside the current state, if it is newer."""
        try:
            installation = Installation(draft, self.machine)
        except StorageCorrupt as error:
            _log.error("checkpoint_received_damaged", why=str(error))
            return
        if self._is_new(installation.head):
            self._installation = installation
            _log.info("checkpoint_installing", index=installation.head.index)
        else:
            installation.close()

    def _is_new(self, head: CheckpointHead) -> bool:
        return head.index > self.applied_index and self.journal.term_at(head.index) != head.last[2]

    def _install_step(self, installation: Installation) -> None:
        """Load the next part of a checkpoint received from the leader.

        After the last part, rename the file into place, replace the journal and the state, and acknowledge.
        """
        try:
            if not installation.loading.step():
                return
        except StorageCorrupt as error:
            self._installation = None
            _log.error("checkpoint_received_damaged", why=str(error))
            return
        self._installation = None
        if self.is_leader or not self._is_new(installation.head):
            return
        self.checkpoints.writer.stop()
        self.before_discard(installation.loses_changes)
        directory = self.checkpoints.directory
        try:
            self.before_install(installation.head.index)
            directory.publish(installation.draft, installation.head.index)
        except OSError as error:
            self.fail(disk_error(error, directory.root, "storing a checkpoint"))
        try:
            self._begin_log(directory.path(installation.head.index), installation.head)
        except StorageCorrupt as error:
            self.fail(error)
        installation.loading.install()
        self._leftover = installation.loading
        self._loaded(installation.head.index)
        if self.leader_name is not None:
            self.reply(self.leader_name, self.journal.last_index + 1, is_reset=False)

    def _load_at_start(self) -> None:
        """Load the newest checkpoint; raise `StorageCorrupt` with recovery advice if it is missing or damaged."""
        path = self.checkpoints.directory.newest()
        first = self.journal.first_index
        if path is None:
            if first != 1:
                raise StorageCorrupt(
                    f"the Raft journal starts at index {first} and the checkpoint before it is missing in "
                    f"{self.checkpoints.directory.root}; put the checkpoint back, or {RECOVERY_ADVICE}"
                )
            self.configurations.load(0, None, self.journal.entries)
            self.use_configuration()
            return
        try:
            self._load_checkpoint(path)
        except StorageCorrupt as error:
            raise StorageCorrupt(f"{error}. {self._recovery_advice(path)}") from error

    def _recovery_advice(self, damaged: Path) -> str:
        older = self.checkpoints.directory.indexes()[:-1]
        reach = older[-1] if older else 1
        if self.journal.first_index <= reach <= self.journal.last_index:
            before = (
                f"the previous checkpoint ({self.checkpoints.directory.path(reach)})" if older else "the first entry"
            )
            return f"The journal reaches back to {before}: move {damaged.name} out of the directory and restart"
        return f"The journal does not reach back far enough to recover without it: {RECOVERY_ADVICE}"

    def _load_checkpoint(self, path: Path) -> None:
        head, pieces = checkpoint.open_checkpoint(path)
        with contextlib.closing(pieces):
            self.machine.load(Progress("checkpoint", path.stat().st_size).through(pieces))
        self._begin_log(path, head)  # the journal changes only after the load has verified the whole file
        self._loaded(head.index)

    def _begin_log(self, path: Path, head: CheckpointHead) -> None:
        """Reset the journal to the last two entries of a checkpoint, unless it already contains them."""
        journal, index = self.journal, head.index
        if journal.term_at(index) != head.last[2]:
            if journal.first_index > index and journal.first_index != 1:
                raise StorageCorrupt(f"checkpoint {path} ends at {index}, the journal starts at {journal.first_index}")
            if head.last[2] > journal.term:  # a power loss came after the checkpoint was saved but before its term was
                journal.set_vote(head.last[2], None)
            journal.reset()
            journal.append(*head.previous)
            journal.append(*head.last)
        self.configurations.load(index, head.configuration, journal.entries)
        self.use_configuration()

    def _loaded(self, index: int) -> None:
        """Update the applied and commit indexes after the state machine has loaded the checkpoint at `index`."""
        try:
            check_level(self.machine)
        except VersionMismatch as error:
            self.fail(error)
        journal = self.journal
        self._SyncObj__raftLastApplied = index
        self._SyncObj__raftCommitIndex = journal.committed = max(self.commit_index, index)
        self._compact_before(index - 1)
        behind = index - journal.first_index + 1
        self.checkpoint_index = index
        self._measure_state(index)
        self.checkpoint_size = journal.appended_size - sum(len(entry[0]) for entry in journal.entries[behind:])
        _log.info("checkpoint_loaded", index=index, log_end=journal.last_index)

    def _SyncObj__deleteEntriesTo(self, index: int) -> None:
        """Compact the log; a checkpoint that includes `index` and the following entry is on disk."""
        self._compact_before(index)
        kept = self.checkpoints.directory.indexes()
        if len(kept) > 1:  # the journal must reach back to the previous checkpoint
            self.journal.release(kept[-2] - 1)

    def _compact_before(self, index: int) -> None:
        """Drop old log entries from memory, but keep some before `index` for followers that lag slightly."""
        journal = self.journal
        position = index - journal.first_index
        oldest = max(0, position - KEEP_ENTRIES)
        size = 0
        while position > oldest and size < KEEP_SIZE:
            position -= 1
            size += len(journal.entries[position][0])
        journal.forget(position)
        self.configurations.forget_before(index)
