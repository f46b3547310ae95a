"""The faults of masters that keep running but make little progress: slow and hanging disks, and one-way links."""

import random
from collections.abc import Callable

from tests.support.sim.raft.world import Incarnation, MasterHost, RaftWorld

PARTIAL_FAILURES = ("slow_disk", "slow_disks", "hanging_disk", "hanging_disks", "one_way_link")


class PartialFailures:
    """Injects `PARTIAL_FAILURES`, each of which ends by itself. Half of them hit the leader."""

    def __init__(self, world: RaftWorld, trace: Callable[[str], None], processes: Callable[[], list[Incarnation]]):
        self._world, self._trace, self._processes = world, trace, processes
        self._rng = random.Random(f"{world.seed} partial failures")

    def slow_disk(self) -> None:
        self._slow_down([self._victim()])

    def slow_disks(self) -> None:
        self._slow_down(list(self._world.hosts.values()))

    def hanging_disk(self) -> None:
        self._hang([self._victim()])

    def hanging_disks(self) -> None:
        """Hang about half of the disks, which may leave no working quorum."""
        self._hang([host for host in self._world.hosts.values() if self._rng.random() < 0.5])

    def one_way_link(self) -> None:
        """Block one direction between two masters, for several election timeouts."""
        net, one = self._world.net, self._victim().name
        for other in self._rng.sample(
            [it for it in self._world.hosts if it != one], min(1, len(self._world.hosts) - 1)
        ):
            link, seconds = self._rng.choice(((one, other), (other, one))), self._rng.uniform(2.0, 8.0)
            self._trace(f"traffic of {link[0]} to {link[1]} is blocked for {seconds:.2f} s")
            net.block(*link)
            self._world.loop.call_later(seconds, net.unblock, *link)

    def _victim(self) -> MasterHost:
        leaders = [process.host for process in self._processes() if process.log.is_leader]
        return self._rng.choice(leaders if leaders and self._rng.random() < 0.5 else list(self._world.hosts.values()))

    def _slow_down(self, hosts: list[MasterHost]) -> None:
        seconds = self._rng.uniform(2.0, 15.0)
        for host in hosts:
            self._trace(f"the disk of {host.name} is slow for {seconds:.2f} s")
            host.slow_until_s = self._world.loop.time() + seconds

    def _hang(self, hosts: list[MasterHost]) -> None:
        seconds = self._rng.uniform(1.0, 10.0)
        for host in hosts:
            self._trace(f"the disk of {host.name} hangs for {seconds:.2f} s")
            host.hangs_until_s = self._world.loop.time() + seconds
