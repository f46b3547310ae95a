"""A simulated run in which administrators add, remove and move masters while the usual faults occur.

Seeds from 1,000,000 on are such runs. Every election and commit is counted against the configuration that
configurations.py derives. At the end, an abandoned change must be completed or cancelled, and all voters must converge
whatever their cluster.ini says.
"""

import asyncio
import random
from collections.abc import Callable

from dfs.raft.change_plan import MemberChange
from dfs.raft.configuration import FIRST_CHANGE, Configuration
from tests.support.doubles.virtual_disk import Files, VirtualDisk
from tests.support.sim.raft.availability import CALM_AFTER_S, CALM_DELAY_S, isolate, stable_leader
from tests.support.sim.raft.clients import Client
from tests.support.sim.raft.invariants import InvariantViolation
from tests.support.sim.raft.plan import Plan
from tests.support.sim.raft.simulation import NO_MACHINE, SETTLE_S, RaftSimulation
from tests.support.sim.raft.world import Incarnation, MasterHost

NAMES = tuple(f"m{number}" for number in range(7))  # m0 sorts first, so the older masters are the ones that dial it
VOTERS_MAX = 5


class MembershipSimulation(RaftSimulation):
    """Two administrators work at once. They abandon changes, reuse names, and rarely update cluster.ini."""

    def __init__(self, plan: Plan, trace_line: Callable[[str], None]) -> None:
        super().__init__(plan, trace_line)
        self._model = self.checker.configurations
        self._choices = random.Random(f"{plan.seed} members")
        self._copies: dict[str, tuple[Files, dict[str, str]]] = {}  # with the cluster.ini of that time
        self._old_disks: dict[str, VirtualDisk] = {}
        self._moving: str | None = None  # a master whose new address may not be in the log yet
        self._after_change: list[str] = []  # faults for the leaders that append the next configurations
        self.checker.on_configuration = self._configuration_appended

    # --- administrators

    def _start_workers(self) -> list[asyncio.Task[None]]:
        admins = [self.world.loop.create_task(self._administer(self._admin(f"c{n}"))) for n in (91, 92)]
        return [*super()._start_workers(), *admins]

    def _admin(self, name: str) -> Client:
        return Client(self.world, name, self.history, self.plan.keys)

    async def _administer(self, admin: Client) -> None:
        rng = self._choices
        while self.world.loop.time() < self.plan.duration_s:
            await asyncio.sleep(rng.expovariate(1.0) * 0.15)
            if not self._is_healing and (change := self._choose()) is not None:
                await self._request(admin, change, rng.choice((0.3, 1.0, 2.0)))

    def _choose(self) -> MemberChange | None:
        rng, current = self._choices, self._model.last_committed
        learners = [member.name for member in current.members if not member.is_voter]
        chance, count = rng.random(), len(current.voters)
        if self._moving is not None and chance < 0.5:
            return self._change("move", self._moving)
        if learners and chance < 0.8:
            return self._change("add" if chance < 0.7 else "remove", rng.choice(learners))
        if rng.random() < (0.0, 1.0, 0.8, 0.55, 0.4)[count] if count < VOTERS_MAX else False:
            name = rng.choice([name for name in NAMES if current.get(name) is None] or [*current.voters])
            return self._change("add", name) if self._prepare(name) else None
        return self._change("remove", rng.choice(current.voters))

    def _change(self, action: str, name: str) -> MemberChange:
        raft_address = "" if action == "remove" else self.world.hosts[name].raft_address
        return MemberChange(action, name, "", raft_address)  # type: ignore[arg-type]

    async def _request(self, admin: Client, change: MemberChange, timeout_s: float) -> bool:
        """Repeat a request until it is complete or the timeout passes; return whether it is complete."""
        self._trace(f"{admin.name} requests {change.action} {change.name}")
        deadline_s = self.world.loop.time() + timeout_s

        async def advance(process: Incarnation) -> str:
            if change.action != "remove" and change.raft_address != self.world.hosts[change.name].raft_address:
                return "the master has moved again"
            return await process.log.change_members(change, 0.15)

        while (left_s := deadline_s - self.world.loop.time()) > 0:
            if await admin.retry(advance, left_s) == "":
                self._trace(f"{change.action} {change.name} is complete")
                self._outcome.faults[change.action] = self._outcome.faults.get(change.action, 0) + 1
                if change == (self._moving and self._change("move", self._moving)):
                    self._moving = None
                return True
        return False

    def _prepare(self, name: str) -> bool:
        """Start a master with an empty disk, as required before `add-master`; return False if that is unsafe now."""
        host = self.world.hosts.get(name)
        if host is None:
            host = self.world.add_host(name)
            self._write_config(host)
            self._restart(host)
        elif host.has_joined:
            if any(one.get(name) for one in self._model.possible) or not self._are_voters_intact():
                return False
            self._trace(f"the name {name} is reused for a machine with an empty disk")
            self._replace_disk(host)
        return True

    def _replace_disk(self, host: MasterHost) -> None:
        host.die(with_power=True)
        if host.has_joined:  # a machine that never joined would count as one more lost disk when it is powered on
            self._old_disks[host.name] = host.disk
        host.use_disk(VirtualDisk(host.rng))
        self._write_config(host)

    def _write_config(self, host: MasterHost) -> None:
        """Give a master without a vote a cluster.ini that lists the current voters."""
        host.has_joined = False
        host.file = {name: self.world.hosts[name].raft_address for name in self._model.last_committed.voters}

    def _are_voters_intact(self) -> bool:
        return all(self.world.hosts[name].has_joined for one in self._model.possible for name in one.voters)

    def _may_lose_state(self) -> bool:
        """Return whether one more master may lose its disk without stopping the cluster for good."""
        has_spare = all(len(one.voters) >= 3 for one in self._model.possible)
        if any(process.log.node.filter.peers.surveys for process in self._processes()):
            return False  # a leader may be about to remove another voter, relying on this one's earlier answer
        return has_spare and self._are_voters_intact() and self._model.last_committed.version >= FIRST_CHANGE

    # --- faults

    def _fault(self, kind: str) -> None:
        hosts = list(self.world.hosts.values())
        getattr(self, f"_do_{kind}")(self._rng.choice(hosts), hosts)

    def _do_wipe(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        if self._may_lose_state():
            self._trace(f"{host.name} is replaced by a machine with an empty disk")
            self._replace_disk(host)

    def _do_copy(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        if host.has_joined and len(host.peers) > 1:  # the copy of a single master cannot know that there are others
            self._copies[host.name] = host.disk.copy_files(), host.peers

    def _do_put_back(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        if host.name in self._copies and self._may_lose_state():
            self._trace(f"an old copy of {host.name}'s data directory is restored")
            host.die(with_power=False)
            files, host.file = self._copies[host.name]
            host.put_back(files)
            host.has_joined = False

    def _do_old_machine(self, _host: MasterHost, _hosts: list[MasterHost]) -> None:
        for name in sorted(self._old_disks):
            if self.world.hosts[name].has_joined and f"old {name}" not in self.world.computers:
                self._trace(f"the old machine of {name} is powered on again")
                old = self.world.switch_on_replaced(name, self._old_disks.pop(name))
                old.file = self.world.hosts[name].peers
                self._restart(old)
                return

    def _do_wrong_file(self, host: MasterHost, hosts: list[MasterHost]) -> None:
        """Restart a master with a cluster.ini that lists arbitrary masters, once its log overrides the file."""
        process = host.process
        if process is None or not process.is_started or not host.has_joined:
            return
        index, configuration = self._model.of(process, process.engine.commit_index + 1)  # others may be truncated
        if configuration.version >= FIRST_CHANGE and index <= process.engine.journal.durable_index:
            host.file = {one.name: one.raft_address for one in hosts if self._rng.random() < 0.4}
            self._trace(f"the cluster.ini of {host.name} lists {', '.join(host.peers)}")
            host.die(with_power=False)

    def _do_move(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        if self._moving is None and self._may_lose_state() and host.name in self._model.last_committed.voters:
            host.die(with_power=False)
            self.world.move(host)
            self._moving = host.name
            self._trace(f"{host.name} moves to {host.address}")

    def _do_long_absence(self, host: MasterHost, _hosts: list[MasterHost]) -> None:
        """Pause a master for long enough to miss several changes."""
        self._pause(host, self._rng.uniform(1.5, 4.0))

    def _do_kill_at_change(self, _host: MasterHost, _hosts: list[MasterHost]) -> None:
        self._after_change.append("kill")

    def _do_isolate_at_change(self, _host: MasterHost, _hosts: list[MasterHost]) -> None:
        self._after_change.append("isolate")

    def _configuration_appended(self, leader: Incarnation, configuration: Configuration) -> None:
        self._trace(f"{leader.host.name} appends configuration {configuration.version}: {configuration.voters}")
        if self._after_change and not self._is_healing:
            fault = getattr(self, f"_do_{self._after_change.pop()}")
            arguments = leader.host, list(self.world.hosts.values())
            delay_s = self._rng.choice((0.0, 0.0, 0.002, 0.02))
            self.world.loop.call_later(delay_s, self._unless_healing, fault, *arguments, context=NO_MACHINE)

    def _unless_healing(self, fault: Callable[..., None], *arguments: object) -> None:
        if not self._is_healing:
            fault(*arguments)

    # --- the end of a run

    def _wanted(self) -> tuple[str, ...]:
        return self._model.last_committed.voters

    async def _complete(self, change: MemberChange) -> None:
        is_complete = await self._request(self._admin("c93"), change, SETTLE_S)
        self._check()
        if not is_complete:
            raise InvariantViolation(f"{change.action} {change.name} is impossible without faults: {self._positions()}")

    async def _recover(self) -> None:
        """Complete the abandoned changes, and grow to an odd number of at least three voters."""
        await asyncio.sleep(CALM_AFTER_S)  # requests that are still running end
        if self._moving is not None and all(one.get(self._moving) for one in self._model.possible):
            await self._complete(self._change("move", self._moving))
        await self._settle()
        for member in self._model.last_committed.members:
            if not member.is_voter:
                await self._complete(self._change("remove", member.name))
        while len(voters := self._wanted()) < 3 or len(voters) % 2 == 0:
            await self._complete(self._change("add", self._prepare_unused()))
        await self._settle()

    async def _finish(self) -> None:
        await self._recover()
        if self.plan.checks_availability:
            while len(voters := self._wanted()) > VOTERS_MAX:  # abandoned additions have completed late
                await self._complete(self._change("remove", voters[-1]))
                await self._settle()
            usual_s, self.world.net.delay_s = self.world.net.delay_s, CALM_DELAY_S
            await asyncio.sleep(CALM_AFTER_S)
            await self._check_refusals()
            await self._check_unknown_leader()
            self.world.net.delay_s = usual_s
        await super()._finish()

    def _prepare_unused(self) -> str:
        """Start an empty master under a name that no voter has, and return the name."""
        name = next(name for name in NAMES if name not in self._wanted())
        if name in self.world.hosts:
            self._replace_disk(self.world.hosts[name])
        else:
            self._prepare(name)
        return name

    async def _check_unknown_leader(self) -> None:
        """Check that a master catches up from a leader that was added in its absence, if it can reach no other."""
        leader, name = await stable_leader(self._processes), self._prepare_unused()
        absent = next(process for process in self._processes() if process is not leader)
        isolate(self.world, absent)
        await self._complete(self._change("add", name))
        self.world.net.blocked -= {(name, absent.host.name), (absent.host.name, name)}
        deadline_s, admin = self.world.loop.time() + SETTLE_S, self._admin("c95")
        while name not in absent.engine.other_voters:
            if self.world.loop.time() > deadline_s:
                raise InvariantViolation(f"{absent.host.name} does not follow {name}, which was added in its absence")
            await admin.retry(lambda process: process.log.hand_over(name, 1.0), 1.0)
            await asyncio.sleep(0.3)
        self.world.net.heal()
        await self._settle()

    async def _check_refusals(self) -> None:
        """Check that a healthy voter cannot be removed while a quorum depends on it or another one is joining."""
        leader, before = await stable_leader(self._processes), self._wanted()
        victim, *others = [process for process in self._processes() if process is not leader]
        isolate(self.world, others[0])
        if len(before) > 3:  # a quorum would remain without `victim`
            self._replace_disk(others[1].host)  # it cannot join, because a master is unreachable
        await asyncio.sleep(2 * CALM_AFTER_S)
        count = len(self._model.entries)
        await self._request(self._admin("c94"), self._change("remove", victim.host.name), CALM_AFTER_S)
        await asyncio.sleep(CALM_AFTER_S)
        if len(self._model.entries) != count:
            raise InvariantViolation(f"{victim.host.name} is removed although {others[0].host.name} is unreachable")
        self.world.net.heal()
        await self._settle()
