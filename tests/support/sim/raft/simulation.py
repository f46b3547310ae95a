"""One deterministic run of simulated masters under faults, generated from a seed and checked after every step.

`run(seed)` returns an `Outcome`; the same seed gives the same digest.
Trace one with `python -m tests.support.sim.raft`.
"""

import asyncio
import contextlib
import gc
import hashlib
import itertools
import logging
import random
from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass, field

from dfs.admin.chaos.linearizability import check, split
from dfs.errors import DfsError, DiskFailed, DiskFull
from tests.support.doubles.virtual_loop import Machine
from tests.support.sim.raft.availability import check_availability, check_disk_availability
from tests.support.sim.raft.clients import MODEL, Client, History
from tests.support.sim.raft.invariants import InvariantChecker, InvariantViolation
from tests.support.sim.raft.mistakes import MISTAKES, OperatorErrors
from tests.support.sim.raft.partial_failures import PARTIAL_FAILURES, PartialFailures
from tests.support.sim.raft.plan import Plan
from tests.support.sim.raft.world import Incarnation, MasterHost, RaftWorld

NO_MACHINE = Context()  # for callbacks that belong to no machine
RUNS_PER_COLLECTION = 16  # runs between garbage collections
RESTORED_S = 4.0  # virtual; long enough for an election that must not happen
SETTLE_S = 30.0  # virtual; the masters must recover within this time after all faults end


@dataclass(slots=True)
class Outcome:
    """The result of a run. `failure` is None if all invariants held. `digest` covers all traffic and all calls."""

    seed: int
    digest: str = ""
    failure: str | None = None
    done: int = 0
    unknown: int = 0
    steps: int = 0
    virtual_s: float = 0.0
    faults: dict[str, int] = field(default_factory=dict)


def run(seed: int, *, trace_line: Callable[[str], None] | None = None, plan: Plan | None = None) -> Outcome:
    """Simulate one seed, passing each line of the trace to `trace_line`."""
    from tests.support.sim.raft.members import MembershipSimulation  # it extends this module

    plan = plan or Plan.of(seed)
    kind = MembershipSimulation if plan.changes_members else RaftSimulation
    simulation = kind(plan, trace_line or (lambda _line: None))
    with _quiet(), simulation.world.installed():
        return simulation.run()


_runs = itertools.count(1)


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Suppress the log output of masters that are meant to fail, and garbage collection, which breaks determinism."""
    loggers = [logging.getLogger(name) for name in ("dfs", "pysyncobj")]
    levels = [logger.level for logger in loggers]
    was_collecting = gc.isenabled()
    gc.disable()
    for logger, level in zip(loggers, levels, strict=True):
        if level == logging.NOTSET:
            logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        for logger, level in zip(loggers, levels, strict=True):
            logger.setLevel(level)
        if was_collecting:
            gc.enable()
            if next(_runs) % RUNS_PER_COLLECTION == 0:
                gc.collect()  # each run leaves about 0.5 MiB in reference cycles


class RaftSimulation:
    """The driver of one run: it starts masters and clients, injects faults and checks the result."""

    def __init__(self, plan: Plan, trace_line: Callable[[str], None]) -> None:
        self.plan = plan
        self.world = RaftWorld(
            plan.seed, plan.size, plan.limits, net_delay_s=plan.net_delay_s, duplicate_rate=plan.duplicate_rate
        )
        self.checker = InvariantChecker(self.world)
        self.history = History()
        self._write_trace = trace_line
        self._outcome = Outcome(plan.seed)
        self._rng = random.Random(f"{plan.seed} faults")
        self._clients = [Client(self.world, f"c{n}", self.history, plan.keys) for n in range(1, plan.clients + 1)]
        self._mistakes = OperatorErrors(self.world, self._rng, self._trace, self._restart)
        self._partial_failures = PartialFailures(self.world, self._trace, self._processes)
        self._broken: InvariantViolation | None = None
        self._is_healing = False
        self._is_over = False
        self._traps: dict[str, int] = {"vote": 0, "commit": 0}  # pending power losses, by triggering event
        self._is_trapped = False
        self.checker.on_vote = lambda process: self._trigger("vote", process)
        self.checker.on_commit = lambda process: self._trigger("commit", process)
        self.world.on_failure = self._master_failed
        self.world.on_death = self._master_died
        self.world.loop.on_step = self._after_step

    def run(self) -> Outcome:
        outcome, loop = self._outcome, self.world.loop
        try:
            loop.run(self._main())
            self._is_over = True
            loop.close()
            self._check()
            self._check_history()
        except InvariantViolation as error:
            outcome.failure = str(error)
            self._is_over = True
            loop.close()
        outcome.done = sum(client.done for client in self._clients)
        outcome.unknown = sum(client.unknown for client in self._clients)
        outcome.steps, outcome.virtual_s = loop.steps, loop.time()
        digest = hashlib.blake2b(self.world.net.digest.digest(), digest_size=8)
        digest.update(f"{loop.steps} {loop.time():.9f} {[str(call) for call in self.history.calls]}".encode())
        outcome.digest = digest.hexdigest()
        return outcome

    def _trace(self, line: str) -> None:
        self._write_trace(f"{self.world.loop.time():9.4f} {line}")

    # --- checks

    def _after_step(self, machine: Machine) -> None:
        process = self.world.process_of(machine)
        if process is None or self._broken is not None:
            return
        try:
            self.checker.check_step(process)
        except InvariantViolation as error:
            self._broken = error

    def _check(self) -> None:
        if self._broken is not None:
            raise self._broken
        if self.world.loop.errors:
            error = self.world.loop.errors[0]
            raise InvariantViolation(f"a callback raised {error!r}") from error

    def _check_history(self) -> None:
        for calls in split(self.history.calls).values():
            verdict = check(calls, MODEL)
            if not verdict.is_linearizable:
                raise InvariantViolation(f"the history is not linearizable: {verdict.explanation}")

    # --- phases of a run

    async def _main(self) -> None:
        for host in self.world.hosts.values():
            self._restart(host)
        await self._inject_faults()
        await self._finish()
        if (plan := self.plan.second_round(self.world.loop.time())) is not None:
            await self._run_second_round(plan)

    async def _run_second_round(self, plan: Plan) -> None:
        self._trace("the masters restart for a round of partial failures")
        self.plan, self.world.limits = plan, plan.limits
        for host in self.world.hosts.values():
            host.die(with_power=False)
        await self._settle()
        self._is_healing, self.world.duplicate_rate = False, plan.duplicate_rate
        await self._inject_faults()
        await self._recover()
        if plan.checks_availability:
            await check_disk_availability(self.world, Client(self.world, "c98", self.history, 1), self._processes)
            await self._settle()
        self._check()

    async def _inject_faults(self) -> None:
        loop, plan = self.world.loop, self.plan
        workers = self._start_workers()
        while loop.time() < plan.duration_s:
            await asyncio.sleep(self._rng.expovariate(1.0) * plan.fault_gap_s)
            self._check()
            kind = self._rng.choice(plan.faults)
            self._outcome.faults[kind] = self._outcome.faults.get(kind, 0) + 1
            getattr(self._partial_failures, kind)() if kind in PARTIAL_FAILURES else self._fault(kind)
        await self._heal_all()
        for worker in workers:
            await worker

    def _start_workers(self) -> list[asyncio.Task[None]]:
        loop, plan = self.world.loop, self.plan
        return [loop.create_task(client.work_until(plan.duration_s, plan.think_s)) for client in self._clients]

    async def _recover(self) -> None:
        await self._settle()

    async def _finish(self) -> None:
        plan = self.plan
        await self._settle()
        if plan.checks_availability:
            await check_availability(self.world, self.plan.limits.election_timeout_s, self._processes)
            await self._settle()
            if plan.profile == "mistakes":
                await self._set_back()
                await self._restore_all()
        self._check()

    async def _set_back(self) -> None:
        """Roll a follower's disk back to a snapshot, and check that the other masters detect it."""
        host = next(process.host for process in self._processes() if not process.log.is_leader)
        files = host.disk.copy_files()
        client = Client(self.world, "c99", self.history, self.plan.keys)
        for value in range(3):
            await client.call("/k0", "touch", value, timeout_s=SETTLE_S)
        await self._settle()
        await asyncio.sleep(RESTORED_S)  # wait for the acknowledgements: only losing acknowledged data is detectable
        self._mistakes.set_back(host, files)
        await asyncio.sleep(RESTORED_S)
        await self._settle()
        if self._mistakes.unnoticed:
            raise InvariantViolation(f"the rollback of {host.name}'s disk was not detected")

    async def _restore_all(self) -> None:
        """Restore copies on all masters, and check that they wait for an operator."""
        self._mistakes.restore_all()
        await asyncio.sleep(RESTORED_S)
        members = [process.host.name for process in self._processes() if process.log.node.membership.is_member]
        if members or len(self._processes()) < self.plan.size:
            raise InvariantViolation(
                f"all data directories were copies, but {', '.join(members) or 'a master'} did not wait"
            )

    async def _start(self, host: MasterHost) -> None:
        """Start a master. If its disk is full or failing, the fault is cleared and the start is retried."""
        if self._is_over or host.process is not None:
            return
        try:
            is_alive = await host.start()
            self._trace(f"{host.computer} started" if is_alive else f"{host.computer} died while it started")
        except (DiskFull, DiskFailed) as error:
            self._trace(f"{host.computer} cannot start: {error}")
        except DfsError as error:
            self._trace(f"{host.computer} refuses to start: {error}")
            if not self._mistakes.is_refusal(host, error):
                self._broken = self._broken or InvariantViolation(f"{host.name} does not start: {error}")

    def _master_failed(self, host: MasterHost, error: DfsError) -> None:
        self._trace(f"{host.computer} stopped: {error}")
        if not (isinstance(error, DiskFull | DiskFailed) or self._mistakes.is_refusal(host, error)):
            self._broken = self._broken or InvariantViolation(f"{host.name} stopped unexpectedly: {error}")

    def _master_died(self, host: MasterHost, with_power: bool) -> None:
        self._trace(f"{host.computer} is dead ({'power' if with_power else 'killed'})")
        if host.is_replaced:
            return
        host.disk.capacity, host.disk.fails_next_sync = 1 << 60, False
        # After a triggered power loss, restart while earlier messages are still in transit.
        longest_s = 0.1 if self._is_trapped else 1.0
        delay_s = 0.1 if self._is_healing else self._rng.uniform(0.02, longest_s)
        self.world.loop.call_later(delay_s, self._restart, host, context=NO_MACHINE)

    def _restart(self, host: MasterHost) -> None:
        self.world.loop.create_task(self._start(host))

    async def _heal_all(self) -> None:
        self._is_healing = True
        self._traps.clear()
        self.world.duplicate_rate = 0.0
        self._trace("all faults end")
        for host in self.world.hosts.values():
            self._mistakes.restore_config(host)
            host.disk.operations_left, host.disk.capacity = 1 << 60, 1 << 60
            host.disk.fails_next_sync = False
            host.slow_until_s = host.hangs_until_s = 0.0
            if host.process is not None:
                host.process.machine.resume()
        self.world.net.heal()

    async def _settle(self) -> None:
        """Check liveness: every path can be read, and all masters converge."""
        deadline_s = self.world.loop.time() + SETTLE_S
        reader = Client(self.world, "c0", self.history, self.plan.keys)
        for number in range(self.plan.keys):
            await reader.call(f"/k{number}", "read", None, timeout_s=SETTLE_S)
            self._check()
        if reader.unknown:
            raise InvariantViolation(f"no master answered within {SETTLE_S} s after all faults ended")
        while not self._have_all_caught_up():
            self._check()
            if self.world.loop.time() > deadline_s:
                raise InvariantViolation(f"the masters did not converge within {SETTLE_S} s: {self._positions()}")
            await asyncio.sleep(0.1)
        self.checker.check_end(self._processes())

    def _wanted(self) -> tuple[str, ...]:
        """Return the masters that must converge."""
        return tuple(self.world.hosts)

    def _processes(self) -> list[Incarnation]:
        hosts = (self.world.hosts[name] for name in self._wanted())
        return [host.process for host in hosts if host.process is not None and host.process.is_started]

    def _have_all_caught_up(self) -> bool:
        processes = self._processes()
        ends = {(process.engine.applied_index, process.engine.journal.last_index) for process in processes}
        if self.plan.changes_members and not all(process.host.has_joined for process in processes):
            return False
        return len(processes) == len(self._wanted()) and len(ends) == 1 and len(set(next(iter(ends)))) == 1

    def _positions(self) -> str:
        logs = [(process, process.engine.journal) for process in self._processes()]
        return ", ".join(
            f"{process.host.name} {process.log.status()} log {journal.first_index}..{journal.last_index}"
            for process, journal in logs
        )

    # --- faults

    def _fault(self, kind: str) -> None:
        hosts = list(self.world.hosts.values())
        host = self._rng.choice(hosts)
        if kind in MISTAKES:
            getattr(self._mistakes, kind)(host)
        else:
            getattr(self, f"_do_{kind}")(host, hosts)

    def _do_kill(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        host.die(with_power=False)

    def _do_power(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        host.die(with_power=True)

    def _do_power_in_write(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        host.disk.operations_left = self._rng.randint(0, 12)
        self._trace(f"{host.name} will lose power in {host.disk.operations_left} disk operations")

    def _do_power_all(self, _host: MasterHost, hosts: list[MasterHost]) -> None:
        for host in hosts:
            host.die(with_power=True)

    def _do_power_at_vote(self, _host: MasterHost, _hosts: list[MasterHost]) -> None:
        """Cut the power of the next master that votes, at about the time its vote is sent."""
        self._traps["vote"] = 1

    def _do_power_at_commit(self, _host: MasterHost, _hosts: list[MasterHost]) -> None:
        """Cut the leader's power right after each of the next one to three commits."""
        self._traps["commit"] = self._rng.randint(1, 3)

    def _trigger(self, event: str, process: Incarnation) -> None:
        if self._traps.get(event, 0) > 0:
            self._traps[event] -= 1
            delay_s = self._rng.choice((0.0, 0.001, 0.01))
            self.world.loop.call_later(delay_s, self._die_trapped, process, context=NO_MACHINE)

    def _die_trapped(self, process: Incarnation) -> None:
        if process.host.process is process and not self._is_healing:
            self._is_trapped = True
            process.host.die(with_power=True)
            self._is_trapped = False

    def _do_isolate(self, host: MasterHost, hosts: list[MasterHost]) -> None:
        self._trace(f"{host.name} is isolated")
        self._partition([host], hosts)
        self._heal_later()

    def _partition(self, some: list[MasterHost], hosts: list[MasterHost]) -> None:
        """Partition some masters from the rest, in both directions."""
        for one in some:
            for other in hosts:
                if other not in some:
                    self.world.net.block(one.name, other.name)
                    self.world.net.block(other.name, one.name)

    def _do_depose(self, _host: MasterHost, hosts: list[MasterHost]) -> None:
        """Partition the leader (with one follower, if there are five) until the others have made progress."""
        for process in self._processes():
            if process.log.is_leader:
                followers = [host for host in hosts if host is not process.host]
                lonely = [process.host, *self._rng.sample(followers, max(0, len(hosts) - 3) // 2)]
                self._trace(f"{', '.join(host.name for host in lonely)} (leader first) are partitioned")
                self._partition(lonely, hosts)
                goal = process.engine.commit_index + self._rng.choice((3, 12, 20))
                self._heal_once_at(goal, self.world.loop.time() + 2.0, lonely)
                return

    def _heal_once_at(self, goal: int, deadline_s: float, lonely: list[MasterHost]) -> None:
        if self._is_healing:
            return
        others = [process.engine.commit_index for process in self._processes() if process.host not in lonely]
        if max(others, default=0) >= goal or self.world.loop.time() >= deadline_s:
            self._heal()
        else:
            self.world.loop.call_later(0.05, self._heal_once_at, goal, deadline_s, lonely)

    def _do_isolate_leader(self, _host: MasterHost, hosts: list[MasterHost]) -> None:
        for process in self._processes():
            if process.log.is_leader:
                self._do_isolate(process.host, hosts)

    def _do_one_way(self, host: MasterHost, hosts: list[MasterHost]) -> None:
        """Block some of a host's traffic in one direction."""
        is_out = self._rng.random() < 0.5
        others = [one.name for one in hosts if one is not host and self._rng.random() < 0.7]
        others += [client.name for client in self._clients if self._rng.random() < 0.3]
        self._trace(f"traffic of {host.name} {'to' if is_out else 'from'} {', '.join(others)} is blocked")
        for other in others:
            self.world.net.block(*((host.name, other) if is_out else (other, host.name)))
        self._heal_later()

    def _do_split(self, _host: MasterHost, hosts: list[MasterHost]) -> None:
        names = [host.name for host in hosts] + [client.name for client in self._clients]
        left = [name for name in names if self._rng.random() < 0.5]
        self._trace(f"{', '.join(left)} are partitioned from the rest")
        for one in left:
            for other in names:
                if other not in left:
                    self.world.net.block(one, other)
                    self.world.net.block(other, one)
        self._heal_later()

    def _heal_later(self) -> None:
        """Heal all partitions after a random delay, including any added meanwhile."""
        self.world.loop.call_later(self._rng.choice((0.05, 0.5, 1.5)) * self._rng.random() * 2, self._heal)

    def _heal(self) -> None:
        if not self._is_healing:
            self._trace("the network is healed")
            self.world.net.heal()

    def _do_pause(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        self._pause(host, self._rng.choice((0.05, 0.3, 1.0, 2.0)) * self._rng.random())

    def _do_pause_leader(self, _host: MasterHost, _hosts: list[MasterHost]) -> None:
        """Pause the leader long enough for a new leader to commit changes."""
        for process in self._processes():
            if process.log.is_leader:
                self._pause(process.host, self._rng.uniform(0.3, 0.9))

    def _pause(self, host: MasterHost, seconds: float) -> None:
        if host.process is not None:
            self._trace(f"{host.name} pauses for {seconds:.2f} s")
            host.process.machine.pause()
            self.world.loop.call_later(seconds, host.process.machine.resume)

    def _do_sleep(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        """Suspend a machine while the others keep running."""
        if host.process is not None and not host.process.machine.is_paused:
            seconds = self._rng.uniform(0.3, 3.0)
            self._trace(f"{host.name} is suspended for {seconds:.2f} s")
            host.process.machine.suspend()
            self.world.loop.call_later(seconds, host.process.machine.resume)

    def _do_clock(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        if host.process is not None:
            host.process.machine.jump_clock(self._rng.choice((0.05, 0.3, 5.0, 1000.0)) * self._rng.random())

    def _do_wall_clock(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        host.wall_ahead_ms = self._rng.randint(-10_000_000, 10_000_000)

    def _do_disk_full(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        host.disk.capacity = host.disk.used + self._rng.randint(0, 10_000)
        self._trace(f"{host.name} has a full disk")

    def _do_disk_error(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        host.disk.fails_next_sync = True

    def _do_checkpoint(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        if host.process is not None and host.process.is_started:
            host.process.machine.run(host.process.log.checkpoint)

    def _do_transfer(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        if host.process is not None and host.process.is_started:
            host.process.machine.run(host.process.log.transfer_leadership)

    def _do_cut(self, host: MasterHost, hosts: list[MasterHost]) -> None:
        self.world.net.cut(host.name, self._rng.choice(hosts).name)
