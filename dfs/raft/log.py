"""`RaftLog`, the master's interface to Raft: proposal batching and linearizable reads (ReadIndex).

Proposals that arrive while an entry is in flight are batched into the next entry, so the cost in messages and fsyncs
per command falls as load rises. All waiting reads share one ReadIndex round. Every operation completes, either with a
result or with an error that says whether the change may have taken effect. Waiters are called outside the engine but in
the same event loop callback, so an operation needs neither an asyncio task nor an extra loop iteration.
"""

import asyncio
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NoReturn

from dfs.errors import DfsError, LimitExceeded, NoQuorum, NotLeader, OutcomeUnknown, Overloaded
from dfs.net.security.auth import ClusterKey
from dfs.raft.batching import BATCH_WAIT_S, BatchDelay
from dfs.raft.change_plan import MemberChange
from dfs.raft.configuration import Configuration
from dfs.raft.engine import LEADER, ROLES
from dfs.raft.node import RaftNode
from dfs.raft.reconfiguration import Reconfiguration
from dfs.raft.replicated_log import CheckpointFile, ChecksumStatus, LogStatus, StateMachine, Waiter
from dfs.raft.rounds import Round, StalenessBound
from dfs.raft.wire import AgeQuery, AgeReply, ReadRound
from dfs.raft.yielding import Yielding
from dfs.rules.feature_level import LEVEL
from dfs.runtime.clock import boot_s
from dfs.runtime.log import get_logger

COMMAND_SIZE_MAX = 8 * 1024 * 1024 + 64 * 1024  # bytes; the largest client message plus its envelope
ENTRY_SIZE_GOAL = 256 * 1024  # bytes of commands after which a new log entry is started
ENTRY_COMMANDS_GOAL = 64  # a batch with this many commands, or ENTRY_SIZE_GOAL bytes, is proposed without waiting
PENDING_COMMANDS_MAX = 20_000  # proposals awaiting a result
PENDING_SIZE_MAX = 128 * 1024 * 1024  # bytes of commands awaiting a result
PENDING_READS_MAX = 100_000  # reads awaiting a ReadIndex round
BROADCAST_EVERY = 256  # every nth ReadIndex round goes to all followers, to find the fastest ones again
CONFIRM_CHANGE_S = 1.0  # timeout for confirming the leadership before a membership change is reported complete
EXIT_STATUS = 70  # exit status after a fatal Raft failure
_NEVER_S = float("inf")

log = get_logger(__name__)


def _exit_process(_error: DfsError) -> NoReturn:
    """Exit immediately. This is safe because nothing is acknowledged before it is on disk."""
    os._exit(EXIT_STATUS)


class _Proposal:
    """A proposed command and the callback object that receives its result."""

    __slots__ = ("command", "waiter")

    def __init__(self, command: bytes, waiter: Waiter) -> None:
        self.command, self.waiter = command, waiter


class _FutureWaiter:
    """A completion callback (`Waiter`) that resolves a future. Cancelling the future cancels the operation."""

    def __init__(self, deadline_s: float) -> None:
        self.deadline_s = deadline_s
        self.future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    @property
    def is_done(self) -> bool:
        return self.future.done()

    def on_complete(self, result: Any, error: DfsError | None) -> None:
        if error is None:
            self.future.set_result(result)
        else:
            self.future.set_exception(error)


class _AgeQueryWaiter:
    """A callback that sends the commit index to a follower once ReadIndex has confirmed the leadership."""

    deadline_s = _NEVER_S
    is_done = False

    def __init__(self, answer: Callable[[], None]) -> None:
        self._answer = answer

    def on_complete(self, _result: Any, error: DfsError | None) -> None:
        if error is None:
            self._answer()


class RaftLog:
    """The Raft implementation of `ReplicatedLog`, which documents the methods.

    `peers` and `addresses` map the masters in cluster.ini to their Raft addresses and client addresses.
    `listen_address` is bound instead of this master's Raft address.
    `on_failure` is called once if the node stops permanently; by default the process exits with `EXIT_STATUS`.
    `node` is public for tests and diagnostics.
    """

    def __init__(
        self,
        *,
        name: str,
        peers: Mapping[str, str],
        data_dir: Path,
        key: ClusterKey,
        machine: StateMachine,
        election_timeout_s: tuple[float, float],
        fsync: bool,
        on_leadership: Callable[[bool], None],
        on_failure: Callable[[DfsError], None] = _exit_process,
        addresses: Mapping[str, str] | None = None,
        listen_address: str = "",
    ) -> None:
        self.node = RaftNode(
            name=name,
            peers=peers,
            data_dir=data_dir,
            key=key,
            machine=machine,
            election_timeout_s=election_timeout_s,
            fsync=fsync,
            user=self,
            on_failure=on_failure,
            listen_address=listen_address,
        )
        self._on_leadership = on_leadership
        self._reconfiguration = Reconfiguration(self.node, addresses or {})
        self._queued: list[_Proposal] = []  # not yet passed to the engine
        self._queued_size = 0  # bytes of their commands
        self._batch_delay = BatchDelay()
        self._batch_timer: asyncio.TimerHandle | None = None
        self._proposals: dict[_Proposal, None] = {}  # passed to the engine; an ordered set
        self._pending_size = 0
        self._ended: list[tuple[Waiter, Any, DfsError | None]] = []  # outcomes to deliver once the engine returns
        self._next_expiry_s = _NEVER_S
        self._reads: list[Waiter] = []  # waiting for the next round, or for the first entry of this leader's term
        self._is_round_due = False
        self._had_single_read = False  # the last round served a single read
        self._reads_in_round: list[Waiter] = []
        self._next_read_expiry_s = _NEVER_S
        self._leader_round = Round(len(peers) - 1)
        self._preferred: tuple[str, ...] = ()  # the quorum of the last round sent to all followers; empty: send to all
        self._round_begun_s = 0.0  # on the `boot_s` clock, like all staleness times
        self._age = StalenessBound()
        self._yielding = Yielding(self.node)
        self.fitness = self._yielding.fitness

    # --- lifecycle ------------------------------------------------------------------------------------------

    async def start(self) -> None:
        await self.node.start()

    async def close(self) -> None:
        await self.node.close()

    def checkpoint(self) -> None:
        """Start a checkpoint, unless one is being written."""
        self.node.engine.checkpoint_soon()
        self.node.wake()

    async def write_checkpoint(self, timeout_s: float) -> CheckpointFile:
        return await self.node.write_checkpoint(timeout_s)

    def checkpoint_file(self, index: int | None = None) -> CheckpointFile | None:
        return self.node.engine.checkpoints.directory.find(index) if self.node.is_open else None

    def transfer_leadership(self) -> bool:
        """Ask the follower with the longest log to take over; return False if no follower is fully caught up."""
        return self.node.request_takeover()

    async def hand_over(self, target: str, timeout_s: float) -> None:
        """Transfer leadership to `target`. New proposals wait meanwhile, since the target needs the whole log."""
        if not self.is_leader:
            raise self._not_leader()
        await self.node.hand_over(target, timeout_s)

    def begin_comparison(self) -> int:
        if not self.is_leader:
            raise self._not_leader()
        if self.node.is_handing_over:
            raise Overloaded(f"master {self.node.name} is transferring leadership; try again in a moment")
        self.node.wake()
        return self.node.filter.checksums.begin_round()

    @property
    def checksum_status(self) -> ChecksumStatus:
        return self.node.filter.checksums.status if self.node.is_open else ChecksumStatus()

    @property
    def configuration(self) -> Configuration | None:
        node = self.node
        if not node.is_running:
            return node.removed_by
        latest = node.engine.configurations.latest
        if not node.engine.is_leader and node.filter.peers.hint.version > latest.version:
            return node.filter.peers.hint  # this master is still catching up
        return latest if latest.version else None

    async def change_members(self, change: MemberChange, wait_s: float) -> str:
        reason = await self._reconfiguration.advance(change, wait_s)
        if not reason:
            await self.read_barrier(CONFIRM_CHANGE_S)  # a deposed leader's configuration may be outdated
        return reason

    # --- callbacks from the node (dfs.raft.node.NodeListener) -----------------------------------------------

    def turn_begins(self) -> None:
        if self._may_submit:
            self._submit_queued()

    @property
    def _may_submit(self) -> bool:
        """Whether to propose the queued commands now as one log entry.

        They are proposed if the batch is full, or if all entries are applied and the batching delay is over.
        """
        count = len(self._queued)
        if not count:
            return False
        is_full = self._queued_size >= ENTRY_SIZE_GOAL or count >= ENTRY_COMMANDS_GOAL
        if not is_full and not (self._batch_delay.is_enough(count) and self.node.engine.is_log_applied):
            return False
        return not self.node.is_handing_over

    def turn_ended(self) -> None:
        if self._ended:
            self._notify_waiters()
        if self.node.engine.is_log_applied and self._batch_delay.all_applied(len(self._queued), time.monotonic()):
            self._batch_timer = self.node.loop.call_later(BATCH_WAIT_S, self._batch_waited)
        if self._may_submit:
            self.node.schedule_turn()  # this turn completed the entry in flight, so the next batch can start
        self._round_soon()

    def _batch_waited(self) -> None:
        self._stop_batch_timer()
        self._batch_delay.waited()
        if self._may_submit:
            self.node.schedule_turn()

    def _stop_batch_timer(self) -> None:
        if self._batch_timer is not None:
            self._batch_timer.cancel()
            self._batch_timer = None

    def timers_due(self, now_s: float) -> float:
        round_due_s = _NEVER_S
        if self._reads_in_round and self.is_leader:
            round_due_s = now_s + self._round_begun_s + self.node.heartbeat_s - boot_s()
            if round_due_s <= now_s:
                self._preferred = ()
                self._begin_leader_round()  # timed out: retry with all followers
                round_due_s = now_s + self.node.heartbeat_s
        if self._next_expiry_s <= now_s:
            self._expire_proposals(now_s)
        if self._next_read_expiry_s <= now_s:
            self._expire_reads(now_s)
        self._yielding.run_timers(now_s)
        if not self.is_leader:
            self._send_age_query()
        return min(round_due_s, self._next_expiry_s, self._next_read_expiry_s)

    def role_changed(self, old: int, new: int) -> None:
        self._leader_round.cancel()
        self._preferred = ()
        if old == LEADER:
            self._fail_waiting("leadership was lost")
        if LEADER in (old, new):
            self.node.loop.call_soon(self._on_leadership, new == LEADER)

    def voters_changed(self) -> None:
        self._leader_round.resize(len(self.node.engine.other_voters))
        self._preferred = ()
        if self._reads_in_round:
            self.node.loop.call_soon(self._begin_leader_round)

    def halted(self, why: str, *, was_leader: bool) -> None:
        self._fail_waiting(why)
        if was_leader:
            self.node.loop.call_soon(self._on_leadership, False)

    def prevote_granted(self, peer: str, number: int) -> None:
        self.node.prevote_granted(peer, number)

    # --- proposals ------------------------------------------------------------------------------------------

    async def propose(self, command: bytes, timeout_s: float) -> Any:
        wait = _FutureWaiter(time.monotonic() + timeout_s)
        self.submit(command, wait)
        return await wait.future

    def submit(self, command: bytes, waiter: Waiter) -> None:
        if not self.is_leader:
            raise self._not_leader()
        size = len(command)
        if size > COMMAND_SIZE_MAX:
            raise LimitExceeded(f"a command of {size} bytes is over the limit of {COMMAND_SIZE_MAX}; split it")
        count = len(self._queued) + len(self._proposals)
        if count >= PENDING_COMMANDS_MAX or self._pending_size + size > PENDING_SIZE_MAX:
            raise Overloaded(f"master {self.node.name} has too many pending changes; try again in a moment")
        self._queued.append(_Proposal(command, waiter))
        self._queued_size += size
        self._pending_size += size
        self._next_expiry_s = min(self._next_expiry_s, waiter.deadline_s)
        if not self.node.is_turn_scheduled and self._may_submit:
            self.node.schedule_turn()

    def _notify_waiters(self) -> None:
        """Run the callbacks of completed operations. They run arbitrary code, so never call this from the engine."""
        ended, self._ended = self._ended, []
        for waiter, result, error in ended:
            try:
                if not waiter.is_done:
                    waiter.on_complete(result, error)
            except Exception:  # a bug in one waiter must not affect the others
                log.exception("waiter_failed")

    def _notify_soon(self) -> None:
        if self._ended:
            self.node.loop.call_soon(self._notify_waiters)

    def _take_queued(self) -> list[_Proposal]:
        queued, self._queued, self._queued_size = self._queued, [], 0
        return queued

    def _submit_queued(self) -> None:
        queued = self._take_queued()
        if not self.node.engine.is_leader:
            for proposal in queued:
                self._finish(proposal, None, self._not_leader())
            self._notify_soon()
            return
        batch: list[_Proposal] = []
        size = 0
        for proposal in queued:
            if proposal.waiter.is_done:  # cancelled or timed out: drop the command
                self._pending_size -= len(proposal.command)
                continue
            if size + len(proposal.command) > ENTRY_SIZE_GOAL and batch:
                self._submit(batch)
                batch, size = [], 0
            batch.append(proposal)
            size += len(proposal.command)
        if batch:
            self._submit(batch)
            self._batch_delay.entry_made(time.monotonic())
            self._stop_batch_timer()

    def _submit(self, batch: list[_Proposal]) -> None:
        self._proposals.update(dict.fromkeys(batch))

        def done(results: list[Any] | None, reason: int) -> None:
            if batch[0] not in self._proposals:
                return  # the batch has already failed, because leadership was lost
            for proposal in batch:
                self._proposals.pop(proposal, None)
            self._batch_delay.decided(len(batch))
            if results is None:
                error = OutcomeUnknown(f"could not confirm that the change was committed (Raft: {reason})")
                for proposal in batch:
                    self._finish(proposal, None, error)
                return
            for proposal, result in zip(batch, results, strict=True):
                self._finish(proposal, result, None)

        self.node.engine.propose([proposal.command for proposal in batch], done)

    def _finish(self, proposal: _Proposal, result: Any, error: DfsError | None) -> None:
        self._pending_size -= len(proposal.command)
        self._ended.append((proposal.waiter, result, error))

    def _expire_proposals(self, now: float) -> None:
        """Fail the proposals that have timed out. Those already in the log may still be committed."""
        self._next_expiry_s = _NEVER_S
        for proposal in (*self._proposals, *self._queued):
            waiter = proposal.waiter
            if waiter.is_done:
                continue
            if waiter.deadline_s <= now:
                error = OutcomeUnknown("no quorum of masters confirmed the change in time; check that they are running")
                self._ended.append((waiter, None, error))
            else:
                self._next_expiry_s = min(self._next_expiry_s, waiter.deadline_s)
        self._notify_waiters()

    def _fail_waiting(self, why: str) -> None:
        """Fail all pending operations. Queued proposals had no effect; those passed to Raft may still be committed."""
        self._stop_batch_timer()
        self._batch_delay = BatchDelay()
        for proposal in self._take_queued():
            self._finish(proposal, None, self._not_leader())
        proposals, self._proposals = self._proposals, {}
        for proposal in proposals:
            self._finish(proposal, None, OutcomeUnknown(f"{why} while the change was being replicated"))
        self._pending_size = 0
        reads = [*self._reads, *self._reads_in_round]
        self._reads, self._reads_in_round = [], []
        self._ended += ((read, None, self._not_leader()) for read in reads)
        self._notify_soon()

    # --- reads ----------------------------------------------------------------------------------------------

    async def read_barrier(self, timeout_s: float) -> None:
        wait = _FutureWaiter(time.monotonic() + timeout_s)
        self.read_index(wait)
        await wait.future

    def read_index(self, waiter: Waiter) -> None:
        if not self.is_leader:
            raise self._not_leader()
        if len(self._reads) + len(self._reads_in_round) >= PENDING_READS_MAX:
            raise Overloaded(f"master {self.node.name} has {PENDING_READS_MAX} pending reads; try again in a moment")
        self._next_read_expiry_s = min(self._next_read_expiry_s, waiter.deadline_s)
        self._queue_read(waiter)

    def _expire_reads(self, now: float) -> None:
        """Fail the reads that have timed out."""
        waiting = [*self._reads, *self._reads_in_round]
        self._next_read_expiry_s = min((read.deadline_s for read in waiting if read.deadline_s > now), default=_NEVER_S)
        count = len(self.node.engine.other_voters) + 1
        why = (
            f"master {self.node.name} could not confirm its leadership in time; check that at least {count // 2 + 1} "
            f"of the {count} masters are running and can reach each other"
        )
        self._ended += ((read, None, NoQuorum(why)) for read in waiting if read.deadline_s <= now)
        for reads in (self._reads, self._reads_in_round):
            reads[:] = [read for read in reads if read.deadline_s > now]
        self._notify_waiters()

    def _queue_read(self, read: Waiter) -> None:
        """Queue a read for the next leadership check (ReadIndex). A check already in progress cannot confirm it."""
        self._reads.append(read)
        self._round_soon()

    def _round_soon(self) -> None:
        """Schedule a leadership check (ReadIndex round) for the queued reads.

        Do nothing if one is in progress, or if no entry of this term has been applied yet.

        The round is deferred to collect the other reads of this loop iteration, unless the last round had only one.
        """
        if self._reads and not (self._is_round_due or self._reads_in_round) and self.node.engine.is_leader_ready:
            if self._had_single_read and not self.node.is_solo:
                self._begin_leader_round()
            else:
                self._is_round_due = True
                self.node.loop.call_soon(self._begin_leader_round)

    def _begin_leader_round(self) -> None:
        """Start a ReadIndex round for all queued reads.

        A quorum is enough, so the request goes only to the followers that replied first when all were asked. After a
        timeout or a disconnect it goes to all of them again.
        """
        self._is_round_due = False
        if not self.node.is_running or not self.node.engine.is_leader:
            return
        self._had_single_read = len(self._reads) == 1
        self._reads_in_round += self._reads
        self._reads = []
        self._round_begun_s = boot_s()
        transport, question = self.node.transport, ReadRound(self.node.journal.term, self._leader_round.begin())
        asked = [peer for peer in self._preferred if transport.send_now(peer, question)]
        if len(asked) < len(self._preferred) or question.round % BROADCAST_EVERY == 0:
            self._preferred = ()
        if not self._preferred:
            for peer in transport.connected:
                if peer not in asked:
                    transport.send_now(peer, question)
        if self.node.is_solo:
            self._finish_leader_round()

    def leadership_confirmed(self, peer: str, number: int) -> None:
        self._leader_round.answer(peer, number)
        self._finish_leader_round()

    def _finish_leader_round(self) -> None:
        if not self._leader_round.take():
            return
        self._preferred = self._preferred or tuple(sorted(self._leader_round.answered))
        reads, self._reads_in_round = self._reads_in_round, []
        if self.node.engine.is_leader_ready:
            self._age.confirmed(self._round_begun_s)
        self._ended += [(read, None, None) for read in reads]
        self._notify_waiters()
        if self._reads:
            self._round_soon()

    def on_age_query(self, peer: str, query: AgeQuery) -> None:
        """Send the commit index to a follower that asked for it, once ReadIndex has confirmed the leadership."""
        is_limping = self._yielding.record_query(peer, query)
        if not self.node.engine.is_leader_ready:
            return

        def answer() -> None:
            if self.node.is_running:
                reply = AgeReply(self.node.journal.term, query.number, self.node.engine.commit_index, is_limping)
                self.node.transport.put(peer, reply, self.node.journal.vote_sequence)
                self.node.schedule_turn()

        self._queue_read(_AgeQueryWaiter(answer))

    def on_age_reply(self, reply: AgeReply) -> None:
        self._age.answered(reply.number, reply.commit_index)
        if reply.is_limping:
            self._yielding.campaign_last()

    def _send_age_query(self) -> None:
        leader = self.node.engine.leader_name
        if leader in self.node.transport.connected and (number := self._age.query_due(boot_s())) is not None:
            self.node.transport.put(leader, self._yielding.query(number), self.node.journal.vote_sequence)

    def staleness_s(self) -> float | None:
        if not self.node.is_running or self.node.filter.origins.exclusion:
            return None
        if self.node.is_solo and self.node.engine.is_leader_ready:
            return 0.0
        return self._age.staleness_s(boot_s(), self.node.engine.applied_index)

    # --- status ---------------------------------------------------------------------------------------------

    @property
    def levels(self) -> Mapping[str, int]:
        if not self.node.is_running:
            return {}
        return {self.node.name: LEVEL, **self.node.filter.levels}

    @property
    def disk_levels(self) -> Mapping[str, int]:
        if not self.node.is_running:
            return {}
        return {self.node.name: self.node.disk_level, **self.node.filter.disk_levels}

    @property
    def is_leader(self) -> bool:
        return self.node.is_leader

    def status(self) -> LogStatus:
        if not self.node.is_running:
            role = "stopped" if self.node.removed_by is None else "removed"
            return LogStatus(role, 0, 0, 0, None, self.node.excluded)
        engine = self.node.engine
        leader = engine.leader_name
        if not engine.is_leader and time.monotonic() - engine.leader_seen_at_s > 2 * self.node.timeouts_s[1]:
            leader = None  # the last known leader is unresponsive
        role = ROLES[engine.role] if engine.is_voter else "learner"
        excluded = self.node.filter.origins.exclusion
        if not self.node.membership.is_member:
            role = "joining"
        elif excluded:
            role = "stopped"
        indexes = engine.commit_index, engine.applied_index
        journal = self.node.journal
        return LogStatus(role, journal.term, *indexes, leader, excluded, engine.connection_count, journal.disk_wait_s)

    def _not_leader(self) -> DfsError:
        if self.node.failure is not None:
            return NotLeader(f"master {self.node.name} has stopped: {self.node.failure}")
        return NotLeader(f"master {self.node.name} is not the leader")
