"""An in-memory `ReplicatedLog` for tests, in which several masters in one process share one list of commands.

Tests elect, partition, stop and restart masters explicitly, and can delay or drop commands.

It passes tests/contract/test_replicated_log.py: all masters apply committed commands in the same order, only a leader
with a quorum commits, and every proposal completes.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine, Mapping
from pathlib import Path
from typing import Any

from dfs.errors import DfsError, DiskFailed, InvalidArgument, NoQuorum, NotLeader, OutcomeUnknown
from dfs.raft.change_plan import MemberChange
from dfs.raft.fitness import Fitness
from dfs.raft.replicated_log import CheckpointFile, ChecksumStatus, LogStatus, StateMachine, Waiter
from dfs.raft.storage.checkpoint import CheckpointDirectory, CheckpointHead, write_checkpoint
from dfs.rules.feature_level import LEVEL


class MemoryGroup:
    """The state shared by a cluster's masters: the committed commands and the leader, which the test elects."""

    def __init__(self, names: Collection[str]) -> None:
        self.names = tuple(names)
        self.entries: list[bytes] = []
        self.term = 0
        self.leader: str | None = None
        self.running: dict[str, MemoryLog] = {}
        self._cut_off: set[str] = set()
        self._dozing: set[str] = set()

    def join(
        self, name: str, machine: StateMachine, on_leadership: Callable[[bool], None] = lambda _is_leader: None
    ) -> MemoryLog:
        """Return an unstarted log for a master. Passing a new state machine simulates a restart and replays the log."""
        return MemoryLog(self, name, machine, on_leadership)

    def reachable(self) -> list[str]:
        return [name for name in self.names if name in self.running and name not in self._cut_off]

    @property
    def has_quorum(self) -> bool:
        return len(self.reachable()) > len(self.names) // 2

    def elect(self, name: str) -> None:
        """Make `name` the leader of a new term; the old leader steps down immediately."""
        assert name in self.reachable(), f"{name} cannot lead: it is stopped or partitioned"
        assert self.has_quorum, f"{name} cannot lead: only {self.reachable()} of {self.names} reach each other"
        old, self.leader = self.leader, name
        self.term += 1
        self.deliver()
        if old is not None and old != name and old in self.running:
            self.running[old].step_down()
        self.running[name].lead()

    def cut_off(self, name: str) -> None:
        """Partition one master from the others. A leader without a quorum steps down."""
        self._cut_off.add(name)
        self.settle()

    def heal(self, name: str) -> None:
        self._cut_off.discard(name)
        self.settle()

    def doze(self, name: str) -> None:
        """Stop delivering entries to a master until `wake`, like a stall that the others have not yet noticed."""
        self._dozing.add(name)

    def wake(self, name: str) -> None:
        self._dozing.discard(name)
        self.deliver()

    def settle(self) -> None:
        """Depose a leader that has no quorum, and bring the reachable masters up to date."""
        if self.leader is not None and (self.leader not in self.reachable() or not self.has_quorum):
            old, self.leader = self.leader, None
            if old in self.running:
                self.running[old].step_down()
        self.deliver()

    def commit(self, command: bytes) -> int:
        """Commit a command, apply it on all reachable masters, and return its index."""
        self.entries.append(command)
        self.deliver()
        return len(self.entries) - 1

    def deliver(self) -> None:
        for name in self.reachable():
            if name not in self._dozing:
                self.running[name].catch_up()


class MemoryLog:
    """One master's `ReplicatedLog`. Each fault injection flag applies to the next proposal only."""

    def __init__(
        self, group: MemoryGroup, name: str, machine: StateMachine, on_leadership: Callable[[bool], None]
    ) -> None:
        self.name = name
        self.machine = machine
        self.fitness = Fitness()
        self._group = group
        self._on_leadership = on_leadership
        self._applied = 0
        self._results: dict[int, Any] = {}  # results of local proposals that have not been collected
        self._awaited: set[int] = set()
        self._is_leader = False
        self._in_flight: set[asyncio.Event] = set()  # one per pending proposal, set when leadership is lost
        self._tasks: set[asyncio.Task[None]] = set()  # one per pending waiter
        self._gate = asyncio.Event()
        self._gate.set()
        self.lose_next_reply = False  # commit the command, but raise OutcomeUnknown
        self.lose_next_command = False  # drop the command, and raise OutcomeUnknown
        self.proposals = 0
        self.age_s: float | None = None  # the result of `staleness_s` on a follower
        self.disk: Path | None = None  # checkpoint directory; without one, writing a checkpoint fails
        self.level = LEVEL  # the feature level that this master supports
        self.failure: Exception | None = None  # the state machine's exception that stopped this master

    # --- test controls -----------------------------------------------------------------------------

    def hold(self) -> None:
        """Keep proposals in flight until `release`."""
        self._gate.clear()

    def release(self) -> None:
        self._gate.set()

    def lead(self) -> None:
        if not self._is_leader:
            self._is_leader = True
            self._on_leadership(True)

    def step_down(self) -> None:
        if self._is_leader:
            self._is_leader = False
            for lost in self._in_flight:
                lost.set()
            self._on_leadership(False)

    def catch_up(self) -> None:
        while self._applied < len(self._group.entries):
            index = self._applied
            self._applied += 1
            try:
                result = self.machine.apply_encoded(self._group.entries[index])
            except Exception as error:  # noqa: BLE001 - continuing after any error would make the masters diverge
                self._fail(error)
                return
            if index in self._awaited:
                self._results[index] = result

    def _fail(self, error: Exception) -> None:
        self.failure = error
        del self._group.running[self.name]
        if self._group.leader == self.name:
            self._group.leader = None
        self.step_down()

    # --- ReplicatedLog ---------------------------------------------------------------------------------

    async def start(self) -> None:
        self._group.running[self.name] = self
        self._group.settle()
        await asyncio.sleep(0)

    async def propose(self, command: bytes, timeout_s: float) -> Any:
        if not self._is_leader:
            raise NotLeader(f"master {self.name} is not the leader")
        self.proposals += 1
        lose_command, self.lose_next_command = self.lose_next_command, False
        lose_reply, self.lose_next_reply = self.lose_next_reply, False
        await self._travel(timeout_s)
        if lose_command:
            raise OutcomeUnknown("the command was lost in transit")
        index = len(self._group.entries)
        self._awaited.add(index)
        try:
            self._group.commit(command)
            if self.failure is not None:
                raise OutcomeUnknown(f"master {self.name} stopped while applying the command") from self.failure
            result = self._results.pop(index)
        finally:
            self._awaited.discard(index)
        if lose_reply:
            raise OutcomeUnknown("the answer to the command was lost")
        return result

    async def _travel(self, timeout_s: float) -> None:
        """Simulate replication: yield, wait for `release`, and raise `OutcomeUnknown` on timeout or lost leadership."""
        lost = asyncio.Event()
        self._in_flight.add(lost)
        waits = [asyncio.ensure_future(lost.wait()), asyncio.ensure_future(self._gate.wait())]
        try:
            await asyncio.sleep(0)
            await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._in_flight.discard(lost)
            for wait in waits:
                wait.cancel()
        if lost.is_set():
            raise OutcomeUnknown("leadership was lost while the command was being replicated")
        if not self._gate.is_set():
            raise OutcomeUnknown(f"no majority of the masters confirmed the command within {timeout_s:.1f} s")

    async def read_barrier(self, timeout_s: float) -> None:
        if not self._is_leader:
            raise NotLeader(f"master {self.name} is not the leader")
        try:
            await self._travel(timeout_s)
        except OutcomeUnknown:
            raise NoQuorum(f"master {self.name} could not confirm its leadership within {timeout_s:.1f} s") from None

    def submit(self, command: bytes, waiter: Waiter) -> None:
        if not self._is_leader:
            raise NotLeader(f"master {self.name} is not the leader")
        self._tell_later(waiter, self.propose(command, waiter.deadline_s - time.monotonic()))

    def read_index(self, waiter: Waiter) -> None:
        if not self._is_leader:
            raise NotLeader(f"master {self.name} is not the leader")
        self._tell_later(waiter, self.read_barrier(waiter.deadline_s - time.monotonic()))

    def _tell_later(self, waiter: Waiter, work: Coroutine[Any, Any, Any]) -> None:
        async def tell() -> None:
            result, failure = None, None
            try:
                result = await work
            except DfsError as error:
                failure = error
            if not waiter.is_done:
                waiter.on_complete(result, failure)

        task = asyncio.get_running_loop().create_task(tell())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    @property
    def is_leader(self) -> bool:
        return self._is_leader

    def status(self) -> LogStatus:
        if self.name not in self._group.running:
            return LogStatus("stopped", 0, 0, 0, None)
        is_reachable = self.name in self._group.reachable()
        role = "leader" if self._is_leader else "follower" if is_reachable and self._group.leader else "candidate"
        commit = len(self._group.entries) if is_reachable else self._applied
        return LogStatus(role, self._group.term, commit, self._applied, self._group.leader if is_reachable else None)

    @property
    def levels(self) -> Mapping[str, int]:
        return {name: self._group.running[name].level for name in self._group.reachable()}

    @property
    def disk_levels(self) -> Mapping[str, int]:
        return {name: self._group.running[name].machine.level for name in self._group.reachable()}

    @property
    def configuration(self) -> None:
        return None

    async def change_members(self, change: MemberChange, wait_s: float) -> str:
        raise NotImplementedError(f"the in-memory log has fixed masters, so it cannot do {change} in {wait_s} s")

    checksum_status = ChecksumStatus()

    def begin_comparison(self) -> int:
        raise NotImplementedError("the in-memory log does not compare states")

    def staleness_s(self) -> float | None:
        return 0.0 if self._is_leader else self.age_s

    async def hand_over(self, target: str, timeout_s: float) -> None:
        if not self._is_leader:
            raise NotLeader(f"master {self.name} is not the leader")
        if target not in self._group.names:
            raise InvalidArgument(f"there is no master {target!r}")
        await asyncio.sleep(0)
        if target not in self._group.reachable():
            raise NoQuorum(f"master {target} did not take over within {timeout_s:.1f} s")
        self._group.elect(target)

    async def write_checkpoint(self, timeout_s: float) -> CheckpointFile:
        if self.disk is None:
            raise DiskFailed(f"master {self.name} has no disk to write a checkpoint to ({timeout_s:.1f} s)")
        directory = CheckpointDirectory(self.disk, fsync=False)
        index = self._applied + 1
        draft = directory.path(index).with_suffix(".tmp")
        head = CheckpointHead((b"", index - 1, self._group.term), (b"", index, self._group.term))
        write_checkpoint(draft, head, self.machine.dump(), fsync=False)
        directory.publish(draft, index)
        await asyncio.sleep(0)
        return CheckpointFile(index, directory.path(index).stat().st_size, 0.0, directory.path(index))

    def checkpoint_file(self, index: int | None = None) -> CheckpointFile | None:
        found = None if self.disk is None else CheckpointDirectory(self.disk, fsync=False).find(index)
        return None if found is None else CheckpointFile(found.index, found.size, 0.0, found.path)

    async def close(self) -> None:
        if self._group.running.get(self.name) is self:
            del self._group.running[self.name]
            self.step_down()
            self._group.settle()
        await asyncio.sleep(0)
