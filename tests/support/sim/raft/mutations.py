"""Mutations that each disable one safety mechanism, to show that the simulation detects its absence.

tests/sim/test_raft_mutations.py lists a detecting seed for each, and `python -m tests.support.sim.raft --mutation NAME`
searches for one. Many reintroduce a defect of pysyncobj (docs/internals/testing.md).

No seed tests these guards in isolation:

- The term check on replies is redundant with the rejection of replies beyond the log.
- The epoch of a journal batch is redundant, because a new leader's vote and all earlier records are on disk.
- Links preserve order, so replies to an earlier ReadIndex round are left to tests/unit/raft/test_rounds.py.
- `test_commit_index_stops_at_the_last_compared_entry` tests the commit limit for entries that a follower already has.
- The running log checksum triggers only if all other protections fail (tests/unit/raft/test_history.py).
"""

import contextlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dfs.errors import NotLeader
from dfs.master.raft_state import MasterState
from dfs.raft import change_plan, fitness, library_storage, membership
from dfs.raft import engine as raft_engine
from dfs.raft import node as raft_node
from dfs.raft.change_plan import PeerReport
from dfs.raft.configuration import ConfigurationHistory
from dfs.raft.engine import Engine
from dfs.raft.library_storage import LibraryCheckpoints
from dfs.raft.log import RaftLog
from dfs.raft.membership import Membership
from dfs.raft.message_filter import MessageFilter
from dfs.raft.node import RaftNode
from dfs.raft.peers import Peers
from dfs.raft.reconfiguration import Reconfiguration
from dfs.raft.rounds import Round
from dfs.raft.storage import checkpoint, records
from dfs.raft.storage import journal as raft_journal
from dfs.raft.storage.checkpoint import CheckpointDirectory, CheckpointHead
from dfs.raft.storage.identity import Identity
from dfs.raft.storage.journal import Journal
from dfs.raft.storage.records import Kind
from dfs.raft.transport import RaftTransport
from dfs.raft.wire import Append, AppendPiece, AppendReply, Vote
from dfs.system import files
from tests.support.doubles.virtual_disk import VirtualOs
from tests.support.doubles.virtual_loop import Machine
from tests.support.sim.raft import world
from tests.support.sim.raft.simulation import Outcome, run

Change = tuple[Any, str, Any]  # owner, attribute name, replacement
MUTATIONS: dict[str, Mutation] = {}


@dataclass(frozen=True, slots=True)
class Mutation:
    """A set of patches. `disables` describes the disabled mechanism; `changes` builds the patches for each use."""

    name: str
    disables: str
    changes: Callable[[], list[Change]]

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Apply the patches for the duration of a run."""
        changes = self.changes()
        before = [(owner, name, vars(owner).get(name)) for owner, name, _ in changes]
        try:
            for owner, name, value in changes:
                setattr(owner, name, value)
            yield
        finally:
            for owner, name, value in before:
                if value is None:
                    delattr(owner, name)  # it was inherited
                else:
                    setattr(owner, name, value)


def _mutation(disables: str) -> Callable[[Callable[[], list[Change]]], Callable[[], list[Change]]]:
    def register(changes: Callable[[], list[Change]]) -> Callable[[], list[Change]]:
        name = changes.__name__.strip("_")
        MUTATIONS[name] = Mutation(name, disables, changes)
        return changes

    return register


def _ignore(*_arguments: Any, **_named: Any) -> None: ...


# --- the disk ---------------------------------------------------------------------------------------------------


@_mutation("fdatasync of the journal")
def _journal_not_synced() -> list[Change]:
    return [(VirtualOs, "fdatasync", _ignore)]


@_mutation("fsync of directories after a rename")
def _directories_not_synced() -> list[Change]:
    return [(module, "sync_directory", _ignore) for module in (files, raft_journal, membership, checkpoint)]


@_mutation("fsync of checkpoint files before their rename")
def _checkpoint_not_synced() -> list[Change]:
    def make(directory: Path, *, fsync: bool) -> CheckpointDirectory:
        del fsync
        return CheckpointDirectory(directory, fsync=False)

    return [(raft_node, "CheckpointDirectory", make)]


@_mutation("rewriting and fsyncing the journal tail that a killed process left in the page cache")
def _adopted_tail_not_synced() -> list[Change]:
    return [(Journal, "_adopt_tail", _ignore)]


@_mutation("the CRC of journal records")
def _records_without_crc() -> list[Change]:
    # Torn records are most likely with the writer thread, so the disks are never fast enough for inline writes.
    return [(records, "crc32c", lambda _data, _seed=0: 0), (world, "FAST_DISK_SHARE", 0.0)]


@_mutation("the TRUNCATE record")
def _truncation_not_recorded() -> list[Change]:
    def truncate_from(journal: Journal, position: int) -> None:
        if position < len(journal.entries):
            index = journal.entries[position][1]
            del journal.entries[position:]
            journal.durable_index = min(journal.durable_index, index - 1)
            journal._epoch += 1

    return [(Journal, "truncate_from", truncate_from)]


@_mutation("holding messages until the records they depend on are on disk")
def _messages_before_disk() -> list[Change]:
    return [(RaftTransport, "durable", property(lambda transport: transport._journal.sequence))]


@_mutation("waiting for the leader's own fsync before committing")
def _own_disk_not_awaited() -> list[Change]:
    return [(Journal, "durable_index", property(lambda journal: journal.last_index, _ignore))]


# --- terms and votes ----------------------------------------------------------------------------------------------


@_mutation("persisting the term and the vote")
def _term_and_vote_in_memory() -> list[Change]:
    def set_vote(journal: Journal, term: int, vote: str | None) -> None:
        journal.term, journal.vote = term, vote

    return [(Journal, "set_vote", set_vote)]


@_mutation("persisting the vote (the term is still persisted)")
def _vote_in_memory() -> list[Change]:
    encode = records.encode_record

    def encode_record(kind: Kind, a: int, b: int, payload: bytes = b"", *, salt: int) -> bytes:
        return encode(kind, a, b, b"" if kind == Kind.VOTE else payload, salt=salt)

    return [(raft_journal, "encode_record", encode_record)]


@_mutation("counting each voter once")
def _votes_counted_per_message() -> list[Change]:
    def vote(filter_: MessageFilter, peer: str, message: Vote) -> None:
        if message.term == filter_._journal.term:
            filter_._engine.step(peer, message)

    return [(MessageFilter, "_vote", vote)]


@_mutation("the pre-vote before an election")
def _election_without_prevote() -> list[Change]:
    def begin(node: RaftNode, _now: float) -> None:
        node.engine.may_campaign = True
        node.wake()

    return [(RaftNode, "_begin_prevote", begin)]


@_mutation("refusing votes while a leader is active")
def _votes_despite_live_leader() -> list[Change]:
    return [(MessageFilter, "_has_active_leader", lambda _filter: False)]


@_mutation("sending the current term to a sender with an older one")
def _stale_senders_not_answered() -> list[Change]:
    return [(MessageFilter, "_send_stale", _ignore)]


# --- entries and replies -----------------------------------------------------------------------------------------


@_mutation("dropping entries that already match from an AppendEntries")
def _resent_entries_truncate() -> list[Change]:
    def take(filter_: MessageFilter, peer: str, message: Append) -> None:
        filter_._engine.step(peer, message)

    return [(MessageFilter, "_accept_entries", take)]


@_mutation("checking a reply's term and index")
def _replies_without_term() -> list[Change]:
    def take(filter_: MessageFilter, peer: str, message: AppendReply) -> None:
        if filter_._engine.is_leader:
            filter_._engine.step(peer, message)

    return [(MessageFilter, "_append_reply", take)]


@_mutation("ignoring the commit index in a checkpoint piece")
def _checkpoint_piece_commits() -> list[Change]:
    def take(filter_: MessageFilter, peer: str, message: AppendPiece) -> None:
        if filter_._is_stale(peer, message.term):
            return
        filter_._engine.answered_serial = message.serial
        filter_._engine.step(peer, message)

    return [(MessageFilter, "_append_piece", take)]


@_mutation("ignoring the commit index in an AppendEntries that does not match the log")
def _mismatch_commits_the_tail() -> list[Change]:
    disagree = MessageFilter._reject_mismatch

    def accept_all(filter_: MessageFilter, peer: str, message: Append, previous: int) -> None:
        filter_._engine.follow(peer, message.term, message.commit_index)
        disagree(filter_, peer, message, previous)

    return [(MessageFilter, "_reject_mismatch", accept_all)]


# --- leadership and reads ------------------------------------------------------------------------------------------


@_mutation("stepping down without a quorum")
def _leader_stays_without_quorum() -> list[Change]:
    make: Any = vars(raft_engine)["SyncObjConf"]

    def conf(**options: Any) -> Any:
        return make(**{**options, "leaderFallbackTimeout": 30.0})

    return [(raft_engine, "SyncObjConf", conf)]


@_mutation("the ReadIndex round")
def _read_without_round() -> list[Change]:
    async def read_barrier(log: RaftLog, timeout_s: float) -> None:
        del timeout_s
        if not log.is_leader:
            raise NotLeader("not the leader")

    return [(RaftLog, "read_barrier", read_barrier)]


@_mutation("delaying reads until the leader has applied an entry of its own term")
def _read_before_own_entry() -> list[Change]:
    return [(Engine, "is_leader_ready", property(lambda engine: engine.is_leader))]


@_mutation("failing pending operations when leadership is lost")
def _waiters_not_failed() -> list[Change]:
    return [(RaftLog, "_fail_waiting", _ignore)]


@_mutation("the sessions that deduplicate retried calls")
def _resent_calls_run_again() -> list[Change]:
    return [(MasterState, "_apply_once", MasterState._run)]


# --- checkpoints and empty disks ----------------------------------------------------------------------------------


@_mutation("keeping the journal's entries after a checkpoint")
def _entries_after_checkpoint_dropped() -> list[Change]:
    load = Engine._load_checkpoint

    def load_only(engine: Engine, path: Path) -> None:
        head = checkpoint.verify_checkpoint(path)
        engine.journal.reset()
        engine.journal.append(*head.previous)
        engine.journal.append(*head.last)
        engine._SyncObj__raftCommitIndex = engine.journal.committed = head.index
        load(engine, path)

    return [(Engine, "_load_checkpoint", load_only)]


@_mutation("rejecting a checkpoint that is older than the local state")
def _older_checkpoint_installed() -> list[Change]:
    return [(Engine, "_is_new", lambda _engine, _head: True)]


@_mutation("the join protocol for a master with an empty disk")
def _empty_master_votes() -> list[Change]:
    return [(Membership, "_load", lambda _membership: True), (Membership, "check", _ignore)]


# --- operator errors ----------------------------------------------------------------------------------------------


@_mutation("rejecting the old disk of a replaced master")
def _old_disk_accepted() -> list[Change]:
    return [(Identity, "refusal", lambda _identity, _peer, _incarnation: None)]


@_mutation("recording a joining master's disk ID before answering it")
def _joining_disk_not_recorded() -> list[Change]:
    record = MessageFilter._record_disk

    def record_members(filter_: MessageFilter, peer: str) -> None:
        if peer in filter_._introductions and filter_._introductions[peer].is_member:
            record(filter_, peer)

    return [(MessageFilter, "_record_disk", record_members)]


@_mutation("detecting a copied data directory")
def _copy_keeps_its_vote() -> list[Change]:
    return [(raft_node, "is_copy", lambda _directory, **_options: False)]


@_mutation("rejecting a cluster.ini that omits a master")
def _file_may_lack_a_master() -> list[Change]:
    return [(Identity, "check_listed", _ignore)]


@_mutation("limiting the stored commit index to committed entries")
def _commit_mark_ahead() -> list[Change]:
    def mark(journal: Journal) -> bytes:
        end = journal.durable_index
        return records.encode_record(Kind.MARK, journal._synced_offset, end, salt=journal._salt)

    return [(Journal, "_mark", mark)]


@_mutation("counting suspended time in the staleness bound")
def _sleep_not_counted() -> list[Change]:
    return [(Machine, "boot_s", Machine.monotonic)]


@_mutation("tracking the log positions of other masters")
def _set_back_disk_accepted() -> list[Change]:
    return [(MessageFilter, "_record_position", _ignore)]


# --- membership changes -------------------------------------------------------------------------------------------


@_mutation("delaying a change until the leader has committed an entry of its own term")
def _members_before_own_entry() -> list[Change]:
    return [(Reconfiguration, "_is_own_term_committed", lambda _self: True)]


@_mutation("delaying a change until the previous one is committed")
def _two_changes_at_once() -> list[Change]:
    return [(Reconfiguration, "_is_latest_committed", lambda _self: True)]


@_mutation("checking that no other change was appended while the masters were queried")
def _change_of_old_members() -> list[Change]:
    survey, current = Reconfiguration._survey, Reconfiguration._current

    async def remember(self: Any) -> Any:
        before = current(self)
        reports = await survey(self)
        self.before = before
        return reports

    return [
        (Reconfiguration, "_survey", remember),
        (Reconfiguration, "_current", lambda self: self.before),
        (Reconfiguration, "_is_unchanged", lambda self, _term, _before: self._may_append()),
    ]


@_mutation("using a configuration as soon as it is in the log")
def _members_when_applied() -> list[Change]:
    use, apply = Engine.use_configuration, Engine._SyncObj__doApplyCommand

    def use_if_committed(engine: Engine) -> None:
        if engine.configurations.latest_index <= engine.commit_index:
            use(engine)

    def apply_and_use(engine: Engine, command: bytes) -> Any:
        use_if_committed(engine)
        return apply(engine, command)

    return [(Engine, "use_configuration", use_if_committed), (Engine, "_SyncObj__doApplyCommand", apply_and_use)]


@_mutation("reverting a configuration whose entry is truncated")
def _members_kept_after_truncation() -> list[Change]:
    return [(ConfigurationHistory, "truncate", _ignore)]


@_mutation("the configuration in checkpoints")
def _members_not_in_checkpoint() -> list[Change]:
    return [(library_storage, "CheckpointHead", lambda previous, last, _members: CheckpointHead(previous, last))]


@_mutation("storing the configuration as of a checkpoint's last entry, rather than the latest")
def _members_of_now_in_checkpoint() -> list[Change]:
    def serialize(self: LibraryCheckpoints, data: Any, _index: int) -> None:
        _, last, previous, _ = data
        latest = self._engine.configurations.latest
        self._engine.checkpoint_begun(last[1])
        self.writer.start(CheckpointHead(previous, last, latest if latest.version else None), self._engine.machine.dump)

    return [(LibraryCheckpoints, "serialize", serialize)]


@_mutation("preferring the log to cluster.ini after a restart")
def _file_beats_log() -> list[Change]:
    load = ConfigurationHistory.load

    def load_checkpoint_only(history: ConfigurationHistory, index: int, stored: Any, _entries: Any) -> None:
        load(history, index, stored, ())

    return [(ConfigurationHistory, "load", load_checkpoint_only), (Identity, "check_listed", _ignore)]


@_mutation("excluding learners from the commit quorum")
def _learner_counts() -> list[Change]:
    use = Engine.use_configuration

    def count_all(engine: Any) -> None:
        use(engine)
        engine._SyncObj__otherNodes = engine._SyncObj__otherNodes | engine._SyncObj__readonlyNodes

    return [(Engine, "use_configuration", count_all)]


@_mutation("keeping learners from campaigning")
def _learner_campaigns() -> list[Change]:
    return [(Engine, "is_voter", property(lambda _engine: True, _ignore))]


@_mutation("ignoring the votes and ReadIndex replies of masters that are not voters")
def _strangers_votes_count() -> list[Change]:
    return [(MessageFilter, "_is_voter", lambda _filter, _peer: True)]


@_mutation("resizing the ReadIndex and pre-vote quorums")
def _round_of_old_members() -> list[Change]:
    return [(Round, "resize", _ignore)]


@_mutation("catching up before a learner gets its vote")
def _vote_before_catching_up() -> list[Change]:
    add = change_plan._add

    def add_at_once(current: Any, change: Any, member: Any, peers: Any) -> Any:
        report = peers.get(change.name)
        is_bound = member is not None and report is not None and report.disk == member.disk
        return add(current, change, member, peers | {change.name: PeerReport(report.disk)} if is_bound else peers)

    return [(change_plan, "_add", add_at_once)]


@_mutation("refusing a change that would lose the quorum")
def _change_without_quorum() -> list[Change]:
    check = change_plan.check_quorum

    def assume_running(wanted: Any, peers: Any, doing: str) -> Any:
        return check(wanted, dict.fromkeys(wanted.voters, PeerReport("")) | peers, doing)

    return [(change_plan, "check_quorum", assume_running)]


@_mutation("delaying a change while a voter is joining")
def _change_while_joining() -> list[Change]:
    check = change_plan.check_quorum

    def check_connected(wanted: Any, peers: Any, doing: str) -> Any:
        return check(wanted, {name: PeerReport(one.disk) for name, one in peers.items()}, doing)

    return [(change_plan, "check_quorum", check_connected)]


@_mutation("transferring leadership before the leader is removed")
def _leader_removes_itself() -> list[Change]:
    remove = change_plan._remove
    return [(change_plan, "_remove", lambda current, member, _leader, peers: remove(current, member, "", peers))]


@_mutation("accepting and dialing the masters of a peer's newer configuration")
def _stranger_refused() -> list[Change]:
    def is_stranger(peers: Peers, peer: str, _introduction: Any) -> bool:
        return peer not in peers._transport.peers

    return [(Peers, "_is_stranger", is_stranger), (Peers, "take_hint", _ignore)]


@_mutation("joining by the other masters' configuration instead of cluster.ini")
def _join_by_own_file() -> list[Change]:
    use = Membership._use_configurations

    def keep_listed(self: Membership, answer: Any) -> None:
        use(self, answer)
        self._peers = self._peers | self._listed

    return [(Membership, "_use_configurations", keep_listed)]


@_mutation("adopting the disk of a master whose name is reused")
def _reused_name_refused() -> list[Change]:
    return [(Identity, "adopt_disks", lambda _identity, _members: set())]


# --- partial failures -------------------------------------------------------------------------------------------


@_mutation("the handover of a leader whose disk hangs")
def _hanging_leader_stays() -> list[Change]:
    return [(fitness, "HANGING_S", math.inf)]


@_mutation("comparing a slow leader with its followers")
def _slow_leader_always_yields() -> list[Change]:
    return [(fitness.FollowerReport, "worst_s", 0.0)]


def run_mutated(mutation: str, seed: int) -> Outcome:
    """Run a seed with a mutation installed."""
    with MUTATIONS[mutation].installed():
        return run(seed)
