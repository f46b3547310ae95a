"""Faults that only a cluster under test can be given: what can be done to its daemons, disks, links and clocks.

Each is done and undone in this process alone; dfs.chaos.run decides when.
"""

from __future__ import annotations

import contextlib
import random
import shutil
import signal
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path

from dfs.chaos.journal import RemoveFile
from dfs.chaos.nodes import Node, Way, empty, fill
from dfs.chaos.scenario import Action, Fault, FaultKind, Victim
from dfs.errors import DfsError
from dfs.net.parts import MasterStatus
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos.clocks import Clocks
from tests.support.chaos.namespaces import Namespaces
from tests.support.chaos.small_disks import SmallDisks

JOIN_S = 60.0  # patience with a replaced master on a busy machine
CLOCK_JUMP_S = (10.0, 200_000.0)  # the shortest and the longest: from a bad NTP server to a wrong day
ASIDE = "lost+found"  # a disk's own folder, which no node minds: files are kept there without leaving the disk
OLD_REPLICAS = 8  # of a chunk server, to damage one of: most younger ones belong to files that were replaced since

_BY_MEANS: dict[str, dict[Action, tuple[Victim, ...]]] = {
    "processes": {
        Action.KILL: tuple(Victim),
        Action.PAUSE: (Victim.LEADER, Victim.SERVER),
        Action.RESTART: (Victim.LEADER,),
        Action.WIPE: (Victim.FOLLOWER,),
        Action.RESTORE: (Victim.FOLLOWER,),
        Action.REVIVE: (Victim.FOLLOWER,),
        Action.DAMAGE: (Victim.SERVER,),
    },
    "network": {Action.ISOLATE: (Victim.LEADER, Victim.SERVER), Action.DEAFEN: (Victim.LEADER,)},
    "disks": {
        Action.FILL: (Victim.LEADER, Victim.SERVER),
        Action.FAIL_DISK: (Victim.LEADER, Victim.SERVER),
        Action.CUT_POWER: (Victim.LEADER, Victim.SERVER, Victim.EVERYTHING),
    },
    "clocks": {
        Action.JUMP_CLOCK: (Victim.LEADER, Victim.SERVER),
        Action.WRONG_CLOCK: (Victim.FOLLOWER, Victim.SERVER),
    },
}
MEANS = tuple(_BY_MEANS)


def kinds(means: Collection[str] = MEANS) -> dict[str, FaultKind]:
    """Return all kinds of faults that can be done by these means, by their names."""
    found = [
        FaultKind(action, victim) for mean in means for action, victims in _BY_MEANS[mean].items() for victim in victims
    ]
    return {str(kind): kind for kind in found}


TAKES_THE_QUORUM = frozenset(name for name, kind in kinds().items() if kind.victim.takes_quorum)


def one_after_another(*names: str, lasts_s: float = 1.5, calm_s: float = 1.0) -> tuple[Fault, ...]:
    """Return the faults of one side for a plan that is written by hand, evenly spread."""
    step_s = lasts_s + calm_s
    return tuple(
        Fault(calm_s + n * step_s, (n + 1) * step_s, kinds()[name], 0.3 * n % 1) for n, name in enumerate(names)
    )


@dataclass(slots=True)
class Means:
    """What a cluster under test has beside processes that can be broken."""

    network: Namespaces | None = None
    disks: SmallDisks | None = None
    clocks: Clocks | None = None


def nodes_of(cluster: ClusterUnderTest, means: Means, seed: int) -> list[Node]:
    """Return all daemons of a cluster with the faults that can be done to them."""
    rng = random.Random(seed)
    masters = [master.name for master in cluster.config.masters]
    return [
        Node(name, name in masters, "under test", _Daemon(cluster, name, masters, means, rng).ways())
        for name in cluster.names()
    ]


class _Daemon:
    """One daemon and what can be done to it. Each undoing may come after half a deed, and again."""

    def __init__(
        self, cluster: ClusterUnderTest, name: str, masters: list[str], means: Means, rng: random.Random
    ) -> None:
        self._cluster, self._name, self._masters, self._means, self._rng = cluster, name, masters, means, rng
        self._folder = cluster.folder / name  # a disk may be mounted there: it stays
        self._filler = self._folder / "filler"

    def ways(self) -> dict[Action, Way]:
        """Return what can be done to this one."""
        is_master, means = self._name in self._masters, self._means
        deeds: dict[Action, tuple[Callable[[], None], Callable[[], None]]] = {
            Action.KILL: (self._kill, self._start),
            Action.PAUSE: (lambda: self._signal(signal.SIGSTOP), lambda: self._signal(signal.SIGCONT)),
            Action.RESTART: (lambda: self._cluster.stop(self._name), self._start),
        }
        if is_master:
            deeds[Action.WIPE] = (self._wipe, self._start)
            deeds[Action.RESTORE] = (self._copy, lambda: self._put_back("copy"))
            deeds[Action.REVIVE] = (self._revive, lambda: self._put_back("new"))
        elif self._name == self._cluster.names()[-1]:
            # Always on one server: a second damaged replica of one chunk and a dead server would be one fault too many.
            deeds[Action.DAMAGE] = (self._damage, lambda: None)
        if means.network is not None:
            deeds[Action.ISOLATE] = (lambda: self._cut(both_ways=True), means.network.heal)
            deeds[Action.DEAFEN] = (lambda: self._cut(both_ways=False), means.network.heal)
        if means.disks is not None:
            deeds[Action.FILL] = (lambda: fill(self._filler), self._make_room)
            deeds[Action.FAIL_DISK] = (self._fail_disk, self._restore_power)
            deeds[Action.CUT_POWER] = (self._cut_power, self._restore_power)
        if means.clocks is not None:
            deeds[Action.JUMP_CLOCK] = (self._jump, lambda: self._set_clock(0.0))
            deeds[Action.WRONG_CLOCK] = (self._start_wrong, lambda: self._set_clock(0.0))
        return {
            action: Way(f"{action.value} {self._name}", lambda: (), strike, undo)
            for action, (strike, undo) in deeds.items()
        }

    # --- processes

    def _signal(self, number: signal.Signals) -> None:
        with contextlib.suppress(DfsError):  # it has ended by itself: its disk may be full, or away
            self._cluster.kill(self._name, number)

    def _kill(self) -> None:
        self._signal(signal.SIGKILL)

    def _start(self) -> None:
        self._cluster.start(self._name)  # one that runs is left alone

    def _join(self) -> None:
        self._start()
        wait_until(self._has_vote, JOIN_S, f"{self._name} has joined again")

    def _has_vote(self) -> bool:
        with self._cluster.client(timeout_s=3) as client:
            statuses = [one for one in client.master_statuses() if isinstance(one, MasterStatus)]
        return any(one.name == self._name and one.role in ("follower", "leader") for one in statuses)

    # --- what masters store

    def _wipe(self) -> None:
        self._kill()
        empty(self._folder, ASIDE)

    def _copy(self) -> None:
        """Keep a copy of the folder, and go on; in the end it comes into its place."""
        self._kill()
        shutil.copytree(self._folder, self._aside("copy"), ignore=shutil.ignore_patterns(ASIDE))
        self._start()

    def _revive(self) -> None:
        """Replace the master; then let its old disk run in its place, until the end."""
        self._kill()
        _move(self._folder, self._aside("old"))
        self._join()
        self._kill()
        _move(self._folder, self._aside("new"))
        _move(self._aside("old"), self._folder)
        self._start()

    def _put_back(self, name: str) -> None:
        self._kill()
        if self._aside(name).exists():
            empty(self._folder, ASIDE)
            _move(self._aside(name), self._folder)
            self._aside(name).rmdir()
        self._start()

    def _aside(self, name: str) -> Path:
        return self._folder / ASIDE / name

    # --- disks

    def _damage(self) -> None:
        """Flip a bit of one replica. It stays so: finding and replacing it is the system's work."""
        if replicas := self._cluster.replicas(self._name)[:OLD_REPLICAS]:
            with contextlib.suppress(FileNotFoundError):  # deleted this very moment
                self._rng.choice(replicas).damage(self._rng.random())

    def _make_room(self) -> None:
        RemoveFile(str(self._filler)).undo()
        self._start()  # it may have stopped for lack of room

    def _fail_disk(self) -> None:
        assert self._means.disks is not None
        self._means.disks.cut_power(self._folder)

    def _cut_power(self) -> None:
        """First the disk, so that nothing comes there any more from a process that runs for a moment longer."""
        self._fail_disk()
        self._kill()

    def _restore_power(self) -> None:
        assert self._means.disks is not None
        self._kill()
        self._means.disks.restore_power(self._folder)
        self._start()

    # --- clocks and links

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
    """Move what a folder holds into another one on the same disk: they stay the same files."""
    target.mkdir(parents=True, exist_ok=True)
    for path in list(source.iterdir()):
        if path.name != ASIDE:
            path.rename(target / path.name)
