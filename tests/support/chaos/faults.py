"""The process, disk, network and clock faults for test clusters.

These faults are not journaled, so only this process can undo them. dfs.admin.chaos.run schedules them.
"""

import contextlib
import random
import shutil
import signal
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path

from dfs.admin.chaos.journal import RemoveFile
from dfs.admin.chaos.nodes import Injector, Node, empty, fill
from dfs.admin.chaos.scenario import Action, Fault, FaultKind, Target
from dfs.errors import DfsError
from dfs.net.parts import MasterStatus
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos.clocks import Clocks
from tests.support.chaos.namespaces import Namespaces
from tests.support.chaos.small_disks import SmallDisks

JOIN_S = 60.0  # how long a replaced master may take to rejoin on a busy machine
CLOCK_JUMP_S = (10.0, 200_000.0)  # range of clock steps: from a bad NTP server to a wrong date
ASIDE = "lost+found"  # daemons ignore this directory, so files can be set aside on the same file system
OLD_REPLICAS = 8  # corrupt one of a server's oldest replicas; newer ones mostly belong to files already replaced

_BY_MEANS: dict[str, dict[Action, tuple[Target, ...]]] = {
    "processes": {
        Action.KILL: tuple(Target),
        Action.PAUSE: (Target.LEADER, Target.SERVER),
        Action.RESTART: (Target.LEADER,),
        Action.WIPE: (Target.FOLLOWER,),
        Action.RESTORE: (Target.FOLLOWER,),
        Action.REVIVE: (Target.FOLLOWER,),
        Action.DAMAGE: (Target.SERVER,),
    },
    "network": {Action.ISOLATE: (Target.LEADER, Target.SERVER), Action.DEAFEN: (Target.LEADER,)},
    "disks": {
        Action.FILL: (Target.LEADER, Target.SERVER),
        Action.FAIL_DISK: (Target.LEADER, Target.SERVER),
        Action.CUT_POWER: (Target.LEADER, Target.SERVER, Target.EVERYTHING),
    },
    "clocks": {
        Action.JUMP_CLOCK: (Target.LEADER, Target.SERVER),
        Action.WRONG_CLOCK: (Target.FOLLOWER, Target.SERVER),
    },
    "mounts": {},  # tests.support.chaos.mounts kills their daemons on its own schedule
    "delegations": {},  # as does tests.support.chaos.databases
    "erasure": {},  # only a workload
}
MEANS = tuple(_BY_MEANS)


def kinds(means: Collection[str] = MEANS) -> dict[str, FaultKind]:
    """Return the kinds of faults in these categories, by name."""
    found = [
        FaultKind(action, target) for mean in means for action, victims in _BY_MEANS[mean].items() for target in victims
    ]
    return {str(kind): kind for kind in found}


LOSES_QUORUM = frozenset(name for name, kind in kinds().items() if kind.target.loses_quorum)


def sequential_plan(*names: str, lasts_s: float = 1.5, pause_s: float = 1.0) -> tuple[Fault, ...]:
    """Return an explicit plan for one track, with the named faults evenly spaced."""
    step_s = lasts_s + pause_s
    return tuple(
        Fault(pause_s + n * step_s, (n + 1) * step_s, kinds()[name], 0.3 * n % 1) for n, name in enumerate(names)
    )


@dataclass(slots=True)
class Means:
    """The optional fault injectors of a test cluster."""

    network: Namespaces | None = None
    disks: SmallDisks | None = None
    clocks: Clocks | None = None


def nodes_of(cluster: ClusterUnderTest, means: Means, seed: int) -> list[Node]:
    """Return all daemons of a cluster with the faults that they support."""
    rng = random.Random(seed)
    masters = [master.name for master in cluster.config.masters]
    return [
        Node(name, name in masters, "under test", _Daemon(cluster, name, masters, means, rng).injectors())
        for name in cluster.names()
    ]


class _Daemon:
    """The faults of one daemon. Every undo action is idempotent and also works after a partial injection."""

    def __init__(
        self, cluster: ClusterUnderTest, name: str, masters: list[str], means: Means, rng: random.Random
    ) -> None:
        self._cluster, self._name, self._masters, self._means, self._rng = cluster, name, masters, means, rng
        self._directory = cluster.folder / name  # never removed, as it may be a mount point
        self._filler = self._directory / "filler"

    def injectors(self) -> dict[Action, Injector]:
        """Return the faults that this daemon supports."""
        is_master, means = self._name in self._masters, self._means
        actions: dict[Action, tuple[Callable[[], None], Callable[[], None]]] = {
            Action.KILL: (self._kill, self._start),
            Action.PAUSE: (lambda: self._signal(signal.SIGSTOP), lambda: self._signal(signal.SIGCONT)),
            Action.RESTART: (lambda: self._cluster.stop(self._name), self._start),
        }
        if is_master:
            actions[Action.WIPE] = (self._wipe, self._start)
            actions[Action.RESTORE] = (self._copy, lambda: self._restore("copy"))
            actions[Action.REVIVE] = (self._revive, lambda: self._restore("new"))
        elif self._name == self._cluster.names()[-1]:
            # Always the same server: two corrupt replicas of a chunk plus a dead server would exceed the fault model.
            actions[Action.DAMAGE] = (self._damage, lambda: None)
        if means.network is not None:
            actions[Action.ISOLATE] = (lambda: self._cut(both_ways=True), means.network.heal)
            actions[Action.DEAFEN] = (lambda: self._cut(both_ways=False), means.network.heal)
        if means.disks is not None:
            actions[Action.FILL] = (lambda: fill(self._filler), self._remove_filler)
            actions[Action.FAIL_DISK] = (self._fail_disk, self._restore_power)
            actions[Action.CUT_POWER] = (self._cut_power, self._restore_power)
        if means.clocks is not None:
            actions[Action.JUMP_CLOCK] = (self._jump, lambda: self._set_clock(0.0))
            actions[Action.WRONG_CLOCK] = (self._start_wrong, lambda: self._set_clock(0.0))
        return {
            action: Injector(f"{action.value} {self._name}", lambda: (), inject, undo)
            for action, (inject, undo) in actions.items()
        }

    # --- processes

    def _signal(self, number: signal.Signals) -> None:
        with contextlib.suppress(DfsError):  # the daemon may have exited because of a full or failed disk
            self._cluster.kill(self._name, number)

    def _kill(self) -> None:
        self._signal(signal.SIGKILL)

    def _start(self) -> None:
        self._cluster.start(self._name)  # a no-op if it is running

    def _join(self) -> None:
        self._start()
        wait_until(self._has_vote, JOIN_S, f"{self._name} has joined again")

    def _has_vote(self) -> bool:
        with self._cluster.client(timeout_s=3) as client:
            statuses = [one for one in client.master_statuses() if isinstance(one, MasterStatus)]
        return any(one.name == self._name and one.role in ("follower", "leader") for one in statuses)

    # --- master state

    def _wipe(self) -> None:
        self._kill()
        empty(self._directory, ASIDE)

    def _copy(self) -> None:
        """Back up the data directory and restart the master. Undoing the fault restores the stale backup."""
        self._kill()
        shutil.copytree(self._directory, self._aside("copy"), ignore=shutil.ignore_patterns(ASIDE))
        self._start()

    def _revive(self) -> None:
        """Replace the master with an empty one, then run it on its old data until the fault is undone."""
        self._kill()
        _move(self._directory, self._aside("old"))
        self._join()
        self._kill()
        _move(self._directory, self._aside("new"))
        _move(self._aside("old"), self._directory)
        self._start()

    def _restore(self, name: str) -> None:
        self._kill()
        if self._aside(name).exists():
            empty(self._directory, ASIDE)
            _move(self._aside(name), self._directory)
            self._aside(name).rmdir()
        self._start()

    def _aside(self, name: str) -> Path:
        return self._directory / ASIDE / name

    # --- disks

    def _damage(self) -> None:
        """Flip one bit of a replica. This is not undone: dfs must detect and replace the replica."""
        if replicas := self._cluster.replicas(self._name)[:OLD_REPLICAS]:
            with contextlib.suppress(FileNotFoundError):  # deleted concurrently
                self._rng.choice(replicas).damage(self._rng.random())

    def _remove_filler(self) -> None:
        RemoveFile(str(self._filler)).undo()
        self._start()  # the daemon may have exited because its disk was full

    def _fail_disk(self) -> None:
        assert self._means.disks is not None
        self._means.disks.cut_power(self._directory)

    def _cut_power(self) -> None:
        """Fail the disk before killing the process, so that no write lands in between."""
        self._fail_disk()
        self._kill()

    def _restore_power(self) -> None:
        assert self._means.disks is not None
        self._kill()
        self._means.disks.restore_power(self._directory)
        self._start()

    # --- clocks and network

    def _set_clock(self, offset_s: float) -> None:
        assert self._means.clocks is not None
        self._means.clocks.set(self._name, offset_s)

    def _jump(self) -> None:
        shortest_s, longest_s = CLOCK_JUMP_S
        size_s = shortest_s * (longest_s / shortest_s) ** self._rng.random()
        self._set_clock(self._rng.choice((size_s, -size_s)))

    def _start_wrong(self) -> None:
        self._kill()
        self._jump()
        self._start()

    def _cut(self, *, both_ways: bool) -> None:
        assert self._means.network is not None
        for other in self._masters:
            if other != self._name:
                self._means.network.cut(other, self._name)
                if both_ways:
                    self._means.network.cut(self._name, other)


def _move(source: Path, target: Path) -> None:
    """Move a directory's entries into another directory on the same file system, preserving their inodes."""
    target.mkdir(parents=True, exist_ok=True)
    for path in list(source.iterdir()):
        if path.name != ASIDE:
            path.rename(target / path.name)
