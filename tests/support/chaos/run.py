"""Run chaos without mercy against clusters of its own: `python -m tests.support.chaos.run --seed 1 --minutes 4`.

Their links, disks and clocks can be broken, too, and the bounds for users' clusters do not hold. dfs.chaos performs and
judges the runs.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from dfs import __version__
from dfs.chaos.clients import Clients, Load
from dfs.chaos.guard import ClusterView, troubles
from dfs.chaos.journal import Head, Journal
from dfs.chaos.report import About, Report, lines, write
from dfs.chaos.run import ChaosRun, Watch
from dfs.chaos.scenario import Fault, plan_faults
from dfs.chaos.session import conclude
from dfs.clock import SYSTEM_CLOCK
from dfs.testing.cluster import ClusterUnderTest
from tests.support.chaos import clocks, faults, namespaces, sabotage, small_disks
from tests.support.chaos.clocks import Clocks
from tests.support.chaos.faults import Means
from tests.support.chaos.namespaces import Namespaces
from tests.support.chaos.sabotage import SMALL_PAGES, launcher
from tests.support.chaos.small_disks import SmallDisks

NODES = ("m1", "m2", "m3", "c1", "c2", "c3", "c4")
CHUNK_SIZE = 128 * 1024  # bytes: the larger files of a run have three chunks
SETTINGS = {"replicas_min": "2"}  # one replica alone may be where the next fault strikes: no read could be promised
CALL_TIMEOUT_S = 8.0  # a client's patience with one call
LOAD = Load(think_s=0.01, copy_s=0.1, record_size=1000)
LASTS_S, CALM_S = (0.5, 4.0), (0.5, 3.0)  # of random faults: most of the time something is broken
KEPT = Path("build")  # where the logs of broken runs go


class Merciless(ChaosRun):
    """A run that nothing stops; a fault only waits while those whom it would hit are away already."""

    recovery_s = 60.0

    def alarm(self, view: ClusterView) -> str:
        return ""

    def objection(self, view: ClusterView, fault: Fault, targets: Sequence[str]) -> str:
        return "others are away" if self.away & set(targets) else ""

    def troubles(self, view: ClusterView, away: Collection[str] = ()) -> list[str]:
        return troubles(replace(view, under_replicated=0), away)  # repair may take longer than a run


def run_chaos(
    seed: int,
    duration_s: float,
    *,
    folder: Path | None = None,
    plan: Sequence[Fault] | None = None,
    means: Collection[str] = (),
    without: str = "",
    late_s: float = 0.0,
    load: Load = LOAD,
    keep: Path | None = None,
) -> Report:
    """Run one seed against a cluster that is made for it; `means` as in `faults.MEANS`.

    Faults of `plan` for which there is no time within `duration_s` are left out; a busy machine may take `late_s` more.
    `without` takes a safety out of all daemons or clients (tests.support.chaos.sabotage), to see that it is missed.
    `keep`: where the report and the logs of the daemons go when the run is not clean.
    """
    if plan is None:
        kinds = faults.kinds(("processes", *means))
        plan = plan_faults(seed, duration_s, kinds.values(), LASTS_S, calm_s=CALM_S)
    with contextlib.ExitStack() as stack:
        folder = folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dfs-chaos-")))
        cluster, things = _set_up(stack, folder, means, without)
        config, begun_ms = cluster.config, SYSTEM_CLOCK.wall_ms()
        head = Head(f"seed-{seed}", config.name, (), str(config.source), begun_ms)
        journal = Journal.begin(folder / "undo", head)  # stays empty: the cluster ends with this process
        stack.callback(journal.close)
        nodes = faults.nodes_of(cluster, things, seed)
        run = Merciless(
            nodes, plan, duration_s, len(nodes), journal=journal, say=lambda _at_s, _words: None, late_s=late_s
        )
        about = About(head.run_id, config.name, True, seed, begun_ms, __version__, f"make chaos SEED={seed} MINUTES=1")
        clients = Clients(lambda: cluster.client(timeout_s=CALL_TIMEOUT_S), "/chaos", seed, duration_s, load)
        with Watch(config) as watch, clients:
            story = run.perform(clients, watch)
            report = conclude(about, clients, story, faults.TAKES_THE_QUORUM)
        if keep is not None and report.outcome != "clean":
            write(keep, report, story, clients.history.timed)
            for name in NODES:
                (keep / f"{name}.log").write_text(cluster.log_of(name), encoding="utf-8")
        return report


def _set_up(
    stack: contextlib.ExitStack, folder: Path, means: Collection[str], without: str
) -> tuple[ClusterUnderTest, Means]:
    """Start a cluster that can be broken by these means; `stack` ends all of it."""
    things = Means()
    if "network" in means:
        things.network = stack.enter_context(Namespaces(NODES))
    if "disks" in means:
        things.disks = stack.enter_context(SmallDisks([folder / "cluster" / name for name in NODES]))
    if "clocks" in means:
        (folder / "clocks").mkdir()
        things.clocks = Clocks(folder / "clocks", NODES)
    if without in sabotage.OF_CLIENTS:
        stack.enter_context(sabotage.without(without))
    launchers = {}
    for name in NODES:
        deeds = [SMALL_PAGES] if name.startswith("m") else []
        deeds += [without] if without and without not in sabotage.OF_CLIENTS else []
        words = things.network.launcher(name) if things.network else ()
        launchers[name] = (*words, *(things.clocks.launcher(name) if things.clocks else ()), *launcher(*deeds))
    hosts = {name: things.network.address(name) for name in NODES} if things.network else None
    cluster = ClusterUnderTest(folder, chunk_size=CHUNK_SIZE, settings=SETTINGS, hosts=hosts, launchers=launchers)
    return stack.enter_context(cluster), things


def possible_means() -> tuple[str, ...]:
    """Return what can be broken on this machine beside processes, and say what cannot."""
    needs: dict[str, tuple[Callable[[], bool], str]] = {
        "network": (namespaces.is_permitted, "root, iproute2 and network namespaces"),
        "disks": (small_disks.is_permitted, "root, loop devices and ext4"),
        "clocks": (clocks.is_possible, "a C compiler and the GNU C library"),
    }
    found = tuple(mean for mean, (is_possible, _) in needs.items() if is_possible())
    for mean in needs.keys() - set(found):
        print(f"no faults of {mean} in this run: that needs {needs[mean][1]}")
    return found


def main(arguments: Sequence[str] | None = None) -> int:
    """Run seeds until the time is over, print each report; the exit code is 1 when one is not clean."""
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.run", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed; the others follow it")
    parser.add_argument("--seconds", type=float, default=30.0, help="of one run")
    parser.add_argument("--minutes", type=float, default=0.0, help="go on with further seeds for so long")
    parser.add_argument("--processes-only", action="store_true", help="leave links, disks and clocks alone")
    parser.add_argument("--json", type=Path, help="write all reports into this file, a line each")
    given = parser.parse_args(arguments)
    means = () if given.processes_only else possible_means()
    end_s, seed, is_clean = time.monotonic() + 60 * given.minutes, given.seed, True
    while True:
        kept = KEPT / f"chaos-{seed}"
        report = run_chaos(seed, given.seconds, means=means, keep=kept)
        print("\n".join(lines(report)), flush=True)
        if report.outcome != "clean":
            print(f"the report and the logs of all daemons are in {kept}", flush=True)
        if given.json is not None:
            with given.json.open("ab") as file:
                file.write(msgspec.json.encode(report) + b"\n")
        is_clean = is_clean and report.outcome == "clean"
        seed += 1
        if time.monotonic() >= end_s:
            return 0 if is_clean else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # by way of what takes its clusters away
    sys.exit(main())
