"""Leader-only operations: proposals, read barriers and leadership transfer, and the redirects that followers return."""

from collections.abc import Callable, Sequence
from typing import Protocol

from dfs.config import ClusterConfig, MasterConfig
from dfs.errors import DfsError, InternalError, InvalidArgument, NoQuorum, NotLeader
from dfs.master.cluster_clock import ClusterClock
from dfs.master.state.commands import encode_command
from dfs.net.members import MASTERS_HINT_KEY, with_members
from dfs.net.messages import ErrorReply, MasterMember, MemberList, Message
from dfs.raft.replicated_log import LogStatus, ReplicatedLog, Waiter
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

PROPOSE_TIMEOUT_S = 10.0  # ample for a quorum on slow disks; the client retries after OutcomeUnknown
BARRIER_TIMEOUT_S = 5.0
HAND_OVER_TIMEOUT_S = 5.0
TASK_TIMEOUT_S = 10.0  # for commands that the leader itself issues
CLOCK_JUMP_MAX_MS = (
    3_600_000  # largest forward jump of the state clock before other nodes have confirmed the local clock
)
SLEW_RATE = 0.5  # rate of the state clock while it is ahead of wall-clock time
SLEW_STEP_MAX_S = 10.0  # most elapsed time counted per reading; an active leader reads the clock more often

log = get_logger(__name__)


class StateClock(Protocol):
    """The clock of the replicated state, and how far it is meant to be ahead of wall-clock time."""

    @property
    def clock_ms(self) -> int: ...

    @property
    def clock_offset_ms(self) -> int: ...


class Leadership:
    """This master's interface to the replicated log."""

    def __init__(
        self, log: ReplicatedLog, config: ClusterConfig, name: str, clock: ClusterClock, state: StateClock
    ) -> None:
        self._log, self._state = log, state
        self.config, self.name, self.clock = config, name, clock
        self._last_slew = 0.0, 0.0  # monotonic time and value of the last reading while the state clock was ahead
        self.before_proposal: Sequence[Callable[[Message], None]] = ()  # each may propose, or raise `DfsError`

    @property
    def is_leader(self) -> bool:
        return self._log.is_leader

    def status(self) -> LogStatus:
        return self._log.status()

    def member_list(self) -> MemberList:
        """Return the masters according to the log, or to cluster.ini if the membership has never changed."""
        found = self._log.configuration
        if found is None:
            return MemberList(0, tuple(MasterMember(m.name, m.address, m.raft_address) for m in self.config.masters))
        members = (MasterMember(m.name, m.address, m.raft_address, m.is_voter) for m in found.members)
        return MemberList(found.version, tuple(members))

    @property
    def masters(self) -> tuple[MasterConfig, ...]:
        """The voting masters. Use this instead of `config.masters`, which a membership change outdates."""
        found = self._log.configuration
        if found is None:
            return self.config.masters
        return tuple(m for m in with_members(self.config, self.member_list()).masters if m.name in found.voters)

    @property
    def changed_addresses(self) -> tuple[str, ...]:
        """The client addresses of all masters, or none if the membership has never changed."""
        found = self._log.configuration
        return () if found is None else tuple(member.address for member in found.members)

    def require(self) -> None:
        """Raise `NotLeader` or `NoQuorum` unless this master believes it is the leader. Only `barrier` confirms it."""
        if not self._log.is_leader:
            raise self.refusal()

    def refusal(self) -> DfsError:
        """Return the error that redirects a caller to the leader, or that explains why there is no leader."""
        status, config, masters = self._log.status(), self.config, self.masters
        hint = {MASTERS_HINT_KEY: ",".join(addresses)} if (addresses := self.changed_addresses) else {}
        known = None if status.role == "candidate" else status.leader  # a candidate's last known leader is stale
        leader = next((m for m in masters if m.name == known and m.name != self.name), None)
        if leader is not None:
            return NotLeader(
                f"master {self.name} is not the leader; the leader is master {leader.name} at {leader.address}",
                leader=leader.address,
                **hint,
            )
        others = ", ".join(f"{master.name} ({master.address})" for master in masters if master.name != self.name)
        if status.role == "removed":
            return NotLeader(f"master {self.name} was removed from the cluster; the masters are {others}", **hint)
        count, where = len(masters), f"master {self.name} ({status.role}, term {status.term})"
        return NoQuorum(
            f"cluster {config.name} has no leader according to {where}; {count // 2 + 1} of the {count} masters must "
            "be running and able to reach each other; retry, and if the error persists, check the other masters: "
            f"{others or 'none configured'}",
            **hint,
        )

    def is_within(self, age_s: float) -> bool:
        """Return whether the local state is guaranteed to be at most `age_s` seconds stale. Works on any master."""
        staleness_s = self._log.staleness_s()
        return staleness_s is not None and staleness_s <= age_s

    async def hand_over(self, target: str, deadline: Deadline) -> None:
        """Transfer leadership to master `target`; raise the errors of `ReplicatedLog.hand_over`."""
        known = [master.name for master in self.masters]
        if target not in known:
            raise InvalidArgument(f"cluster {self.config.name} has no master {target!r}; it has {', '.join(known)}")
        try:
            await self._log.hand_over(target, min(deadline.check("transferring leadership"), HAND_OVER_TIMEOUT_S))
        except NotLeader:
            raise self.refusal() from None

    async def step_down(self, deadline: Deadline) -> None:
        """Before shutdown, transfer leadership to the first other master that can take it.

        This master keeps redirecting clients to its successor, so no client has to wait for an election.
        """
        for other in self.masters:
            if other.name == self.name or not self._log.is_leader or deadline.has_passed:
                continue
            try:
                await self.hand_over(other.name, deadline)
                return
            except DfsError as error:
                log.info("master_cannot_take_over", other=other.name, code=error.code, reason=error.message)

    async def barrier(self, deadline: Deadline) -> None:
        """Wait until a linearizable read of the local state is safe. The caller must then read without awaiting."""
        try:
            await self._log.read_barrier(min(deadline.check("waiting for the masters"), BARRIER_TIMEOUT_S))
        except NotLeader:
            raise self.refusal() from None

    def now_ms(self) -> int:
        """Return the timestamp for a new command.

        Timestamps advance the clock of the replicated state, which never goes back and determines what expires.
        """
        now_ms, state_ms = self._unslewed_ms(), self._state.clock_ms
        if now_ms < state_ms:
            return self._slewed_ms(state_ms)
        return state_ms if self._is_withheld(now_ms) else now_ms

    @property
    def is_time_withheld(self) -> bool:
        """Whether commands get the state's old time, because no other node has confirmed a much later local clock."""
        return self._is_withheld(self._unslewed_ms())

    def _unslewed_ms(self) -> int:
        return self.clock.wall_ms() + self._state.clock_offset_ms

    def _is_withheld(self, now_ms: int) -> bool:
        state_ms = self._state.clock_ms
        return bool(state_ms) and now_ms - state_ms > CLOCK_JUMP_MAX_MS and not self.clock.is_trusted

    def _slewed_ms(self, state_ms: int) -> int:
        """Return a slowly advancing timestamp while the replicated state's clock is ahead of wall-clock time.

        This happens after a majority of clocks was wrong. If the state clock simply stopped, no garbage, trash or
        session would expire until wall-clock time caught up, which could take years.
        """
        now_s, (last_s, last_ms) = self.clock.monotonic(), self._last_slew
        passed_ms = 1000 * min(now_s - last_s, SLEW_STEP_MAX_S)
        self._last_slew = now_s, max(state_ms, last_ms + SLEW_RATE * passed_ms)
        return int(self._last_slew[1])

    async def propose(self, command: Message, deadline: Deadline) -> Message:
        """Propose a command and return its reply, possibly an `ErrorReply`. Raises like `ReplicatedLog.propose`."""
        self.require()
        budget_s = min(deadline.check("submitting the request to the masters"), PROPOSE_TIMEOUT_S)
        try:
            for step in self.before_proposal:
                step(command)
            reply = await self._log.propose(encode_command(self.now_ms(), command), budget_s)
        except NotLeader:
            raise self.refusal() from None
        if not isinstance(reply, Message):
            raise self.no_reply(command, reply)
        return reply

    def read_index(self, waiter: Waiter) -> None:
        """Notify `waiter` when a linearizable read is safe (ReadIndex), or of the error (see `failure`)."""
        try:
            self._log.read_index(waiter)
        except NotLeader:
            raise self.refusal() from None

    def submit(self, command: Message, waiter: Waiter) -> None:
        """Propose a command, and notify `waiter` of the state machine's reply or of the error (see `failure`)."""
        try:
            for step in self.before_proposal:
                step(command)
            self._log.submit(encode_command(self.now_ms(), command), waiter)
        except NotLeader:
            raise self.refusal() from None

    def failure(self, error: DfsError) -> DfsError:
        """Translate an error from the replicated log into the error for the client."""
        return self.refusal() if isinstance(error, NotLeader) else error

    @staticmethod
    def no_reply(command: Message, result: object) -> InternalError:
        """Return the error for a state machine result that is not a message."""
        return InternalError(f"the state machine answered {type(command).__name__} with {type(result).__name__}")

    async def propose_or_raise(self, command: Message) -> Message:
        """Propose one of the leader's own commands; raise the error if the reply is an `ErrorReply`."""
        reply = await self.propose(command, Deadline.after(TASK_TIMEOUT_S))
        if isinstance(reply, ErrorReply):
            raise reply.error()
        return reply
