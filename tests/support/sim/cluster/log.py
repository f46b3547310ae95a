"""The replicated log of the simulation. Raft has its own simulation; this one keeps only what a master can observe.

Commands take time to commit, a deposed leader learns of that late, and a lost leader's last commands may or may not be
committed by the next one.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dfs.errors import DfsError, NoQuorum, NotLeader, OutcomeUnknown
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel, SkipIdentifiers, decode_command
from dfs.master.state.parts import StateParts
from dfs.raft.fitness import Fitness
from dfs.raft.replicated_log import CheckpointFile, ChecksumStatus, LogStatus, Waiter
from dfs.raft.storage.checkpoint import CheckpointHead, write_checkpoint
from dfs.rules.checksum import crc32c
from dfs.rules.feature_level import LEVEL_PREVIOUS
from tests.support.sim.cluster.metadata import Image, Lineage
lazy from tests.support.sim.cluster.cluster import SimCluster
lazy from tests.support.sim.cluster.masters import SimMaster

QUORUM = 2
MEETING_S = 0.3  # from the start of a master until it has met the others


class Replication:
    """The masters whose disks began with the same image. Only they can form a quorum."""

    def __init__(self, cluster: SimCluster, image: Image) -> None:
        self._cluster, self.base, self.lineage = cluster, image.pieces, Lineage(image, cluster.now)
        self.entries: list[bytes] = []
        self.logs: dict[str, SimLog] = {}  # of the running masters
        self.leader: SimLog | None = None
        self.term = self.start_count = 0
        self.elected_s = cluster.now
        self.state = image.load()  # that of the last leader, which has applied every entry
        self.uncertain: list[bytes] = []  # proposed by the last leader, and not known to be committed
        self._is_electing = False

    @property
    def parts(self) -> StateParts:
        return self.state.parts

    def image(self) -> Image:
        return self.lineage.image(list(self.state.dump()), self._cluster.now)

    def connected(self) -> list[SimLog]:
        return [log for log in self.logs.values() if not log.is_partitioned]

    def update(self) -> None:
        """React to a master that has started, stopped, or lost or regained its connections to the others."""
        connected, old = self.connected(), self.leader
        if old is not None and (old not in connected or len(connected) < QUORUM):
            self._depose(old)
            old.soon(self._cluster.rng.uniform(0.5, 2.0), old.check_leadership)
        for log in connected if self.leader is not None else ():
            log.soon(0, log.catch_up)
        if self.leader is None and not self._is_electing:
            self._is_electing = True
            self._cluster.soon(self._cluster.rng.uniform(MEETING_S, 1.2), self._time_out)

    def _depose(self, leader: SimLog) -> None:
        commands = [command for command, _ in leader.pending if command is not None]
        self.uncertain, self.leader = commands[: self._cluster.rng.randint(0, len(commands))], None

    def _time_out(self) -> None:
        self._is_electing = False
        if self.leader is None and len(connected := self.connected()) >= QUORUM:
            self.elect(self._cluster.rng.choice(connected))

    def elect(self, log: SimLog) -> None:
        if (old := self.leader) is not None:
            self._depose(old)
            old.node.machine.run(old.step_down)
        self._cluster.trace("ELECTED", log.node)
        self.term, self.elected_s = self.term + 1, self._cluster.now
        log.node.machine.run(log.step_down)
        log.node.machine.run(log.catch_up)
        self.leader, self.state = log, log.state
        self._cluster.oracle.files.check(self, "after an election")
        while self.uncertain:
            log.node.machine.run(self.commit, self.uncertain.pop(0))
        log.node.machine.run(log.lead)

    def commit(self, entry: bytes) -> Any:
        assert self.leader is not None
        command = decode_command(entry)[1]
        is_converted = self.parts.level >= LEVEL_PREVIOUS and self.parts.is_indexed
        if not (is_converted or isinstance(command, RaiseLevel | SkipIdentifiers)):
            self._cluster.oracle.violations.append(f"{type(command).__name__} was proposed before the conversion")
        self._cluster.commands[type(command).__name__] += 1
        self._cluster.trace(command)
        self.entries.append(entry)
        with self._cluster.oracle.command(self, command):
            result = self.leader.catch_up()
        self._cluster.oracle.files.record_commit(self, command, result)
        for log in self.connected():
            if log is not self.leader:
                log.node.machine.run(log.catch_up)
        return result


@dataclass(slots=True)
class _FutureWaiter:
    future: asyncio.Future[Any]
    deadline_s: float

    @property
    def is_done(self) -> bool:
        return self.future.done()

    def on_complete(self, result: Any, error: DfsError | None) -> None:
        self.future.set_result(result) if error is None else self.future.set_exception(error)


class SimLog:
    """The `ReplicatedLog` of one master process."""

    configuration = None
    checksum_status = ChecksumStatus()

    def __init__(self, node: SimMaster, state: MasterState, on_leadership: Callable[[bool], None]) -> None:
        self.node, self.state, self._on_leadership = node, state, on_leadership
        self._cluster, self._group = node.cluster, node.replication
        self.is_leader = self.is_partitioned = False
        self.pending: deque[tuple[bytes | None, Waiter]] = deque()  # commands and read barriers, in order
        self.elected = asyncio.Event()
        self.fitness = Fitness()
        self._applied = self._term = 0
        self._checkpoint: CheckpointFile | None = None

    def soon(self, delay_s: float, callback: Callable[[], object]) -> None:
        self._cluster.loop.call_later(delay_s, callback, context=self.node.machine.context.copy())

    def catch_up(self) -> Any:
        result = None
        while self._applied < len(self._group.entries):
            self._applied += 1
            result = self.state.apply_encoded(self._group.entries[self._applied - 1])
        return result

    def lead(self) -> None:
        self.is_leader, self._term = True, self._group.term
        self._on_leadership(True)
        self.elected.set()

    def check_leadership(self) -> None:
        if self._group.leader is not self:
            self.step_down()

    def step_down(self) -> None:
        if self.is_leader:
            self.is_leader = False
            self.elected.clear()
            while self.pending:
                command, waiter = self.pending.popleft()
                if not waiter.is_done:
                    waiter.on_complete(None, (NoQuorum if command is None else OutcomeUnknown)("leadership was lost"))
            self._on_leadership(False)

    def _enqueue(self, command: bytes | None, waiter: Waiter) -> None:
        if not self.is_leader:
            raise NotLeader(f"master {self.node} is not the leader")
        if command is not None:
            self._cluster.oracle.protection.record_proposal(decode_command(command)[1])
        self.pending.append(item := (command, waiter))
        self.soon(self._cluster.commit_s, lambda: self._complete_through(item))

    def _complete_through(self, item: tuple[bytes | None, Waiter]) -> None:
        while self._group.leader is self and any(it is item for it in self.pending):
            command, waiter = self.pending.popleft()
            is_late = time.monotonic() > waiter.deadline_s or (command is not None and self._cluster.loses_outcome())
            is_lost = is_late and self._cluster.rng.random() < 0.5
            result = None if command is None or is_lost else self._group.commit(command)
            is_late |= command is not None and type(decode_command(command)[1]).__name__ in self._cluster.unanswered
            if not waiter.is_done:
                error = (NoQuorum if command is None else OutcomeUnknown)("no quorum answered in time")
                waiter.on_complete(result, error if is_late else None)

    async def _wait(self, command: bytes | None, timeout_s: float) -> Any:
        waiter = _FutureWaiter(self._cluster.loop.create_future(), time.monotonic() + timeout_s)
        self._enqueue(command, waiter)
        return await waiter.future

    # --- ReplicatedLog

    async def propose(self, command: bytes, timeout_s: float) -> Any:
        return await self._wait(command, timeout_s)

    async def read_barrier(self, timeout_s: float) -> None:
        await self._wait(None, timeout_s)

    def submit(self, command: bytes, waiter: Waiter) -> None:
        self._enqueue(command, waiter)

    def read_index(self, waiter: Waiter) -> None:
        self._enqueue(None, waiter)

    @property
    def _known_leader(self) -> SimLog | None:
        has_met = not self.is_partitioned and self._cluster.now >= self.node.started_s + MEETING_S
        return self if self.is_leader else self._group.leader if has_met else None

    def status(self) -> LogStatus:
        leader, current = self._known_leader, self._cluster.replication
        has_met = self._cluster.now >= self.node.started_s + MEETING_S and len(current.connected()) >= QUORUM
        excluded = "it began with another state" if has_met and self._group is not current else ""
        role = "leader" if self.is_leader else "candidate" if leader is None else "follower"
        term = self._term if self.is_leader else self._group.term
        name = leader and leader.node.name
        return LogStatus(role, term, self._applied, self._applied, name, excluded, self._group.start_count)

    def staleness_s(self) -> float | None:
        return None if self._known_leader is None else 0.0

    @property
    def levels(self) -> dict[str, int]:
        return {log.node.name: self._cluster.level for log in self._group.connected()}

    disk_levels = levels

    async def write_checkpoint(self, timeout_s: float) -> CheckpointFile:
        written = self._checkpoint = self._write_checkpoint()
        await asyncio.sleep(min(1.0, 10 * self._cluster.commit_s))
        return written

    def _write_checkpoint(self) -> CheckpointFile:
        self.catch_up()
        image, index = self._group.image(), self._applied + 1
        path = Path(self.node.config.data_dir, f"checkpoint-{index}")
        path.unlink(missing_ok=True)
        head = CheckpointHead((b"", index - 1, self._group.term), (b"", index, self._group.term))
        write_checkpoint(path, head, image.pieces, fsync=False)
        data = path.read_bytes()
        self._cluster.checkpoints[len(data), crc32c(data)] = image
        return CheckpointFile(index, len(data), 0.0, path)

    def checkpoint_file(self, index: int | None = None) -> CheckpointFile | None:
        return self._checkpoint
