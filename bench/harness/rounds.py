"""Runs measurements in interleaved rounds, so that a slow period of the machine affects all subjects alike."""

import sys
from collections.abc import Callable, Container, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from bench.demo import PRODUCTION
from bench.harness.aims import COLOCATED, DFS
from bench.harness.figures import Calibration, Cost, Figure, Key
from bench.harness.machine import Watch, settle, verdict
from bench.harness.network import Network
from dfs.config import GIB
from dfs.testing.cluster import ClusterUnderTest

SETTINGS = {
    **PRODUCTION,
    "garbage_grace": "1 s",  # so that one round's garbage is collected before the next round
    "scrub_period": "0 s",  # so that the scrubber does not disturb a measurement
}


@dataclass(frozen=True, slots=True)
class Sizes:
    """Workload sizes."""

    rounds: int = 3
    warm_ups: int = 1  # discarded rounds before the measured ones; they have negative numbers
    seconds: float = 1.0  # duration of a single-call workload
    concurrency: int = 8  # concurrent clients
    large: int = GIB  # size of the large file in bytes
    tree: int = 10_000  # files in the tree of small files
    listed: int = 1_000  # entries in the listed directory
    records: int = 10_000  # small records to append
    appenders: int = 16
    sources: int = 500  # files in the source tree for tar and git
    overwrites: int = 1_200  # fsynced 4 KiB overwrites
    commits: int = 200  # SQLite transactions
    master_files: int = 1_000_000  # files in the master whose memory is measured
    is_settled: bool = True  # whether dirty pages are flushed before each measurement

    @property
    def all_rounds(self) -> range:
        return range(-self.warm_ups, self.rounds)


FULL = Sizes()
PAGE = Sizes(large=GIB // 4, tree=5_000, commits=100)
QUICK = Sizes(
    rounds=1, seconds=0.3, large=GIB // 4, tree=2_000, records=4_000, overwrites=300, commits=50, master_files=100_000
)
TINY = Sizes(
    rounds=1,
    warm_ups=0,
    seconds=0.05,
    concurrency=2,
    large=4 << 20,
    tree=40,
    listed=20,
    records=64,
    appenders=2,
    sources=10,
    overwrites=5,
    commits=3,
    master_files=5_000,
    is_settled=False,
)


@dataclass(frozen=True, slots=True)
class Measure:
    """One measurement. `run(round)` sets up, runs and cleans up, and returns the rate in `unit` per second.

    `cost` returns the cost of the last run, if it was counted.
    """

    key: Key
    unit: str
    run: Callable[[int], float]
    cost: Callable[[], Cost | None] = lambda: None


@dataclass(frozen=True, slots=True)
class Site:
    """The environment of a group: a cluster, a private local directory and, optionally, an empty one on the peer.

    The cluster may hold files of earlier groups. `take_turn` blocks while the other run of a pair measures.
    """

    cluster: ClusterUnderTest
    directory: Path
    peer: Path | None
    sizes: Sizes
    network: Network
    take_turn: Callable[[], None] | None = None
    counts_requests: bool = True  # this adds seconds to each workload

    def is_paired(self, key: Key) -> bool:
        """Whether a paired run includes this measurement. It skips baselines and prefers remote clients."""
        return key.subject.startswith(DFS) and not (key.subject == COLOCATED and self.network.clients)


Group = Callable[[Site], AbstractContextManager[Sequence[Measure]]]


def run_group(
    name: str, group: Group, site: Site, keys: Container[Key] | None = None
) -> tuple[list[Figure], list[Calibration]]:
    """Run a group's measurements, or only those in `keys`. Return the results and the probes of the machine."""
    with group(site) as measures:
        chosen = [measure for measure in measures if keys is None or measure.key in keys]
        if site.take_turn is not None:
            chosen = [measure for measure in chosen if site.is_paired(measure.key)]
        return run_rounds(name, chosen, site.sizes, site.directory, site.take_turn)


def run_rounds(
    name: str,
    measures: Sequence[Measure],
    sizes: Sizes,
    directory: Path,
    take_turn: Callable[[], None] | None = None,
) -> tuple[list[Figure], list[Calibration]]:
    """Run all rounds of the measurements. `directory` is on the disk that they use."""
    samples: dict[Key, list[float]] = {measure.key: [] for measure in measures}
    watch, calibrations = Watch(directory), []

    def flush() -> None:
        if sizes.is_settled:
            settle(directory)

    for round_ in sizes.all_rounds:
        flush()
        calibrations.append(watch.calibrate(name))
        for measure in measures:
            if take_turn is not None:
                take_turn()
            flush()
            rate = measure.run(round_)
            print_result(name, round_, sizes.rounds, measure, rate)
            if round_ >= 0:
                samples[measure.key].append(rate)
    flush()
    calibrations.append(watch.calibrate(name))
    noisy = verdict(calibrations)
    figures = [Figure(name, one.key, one.unit, tuple(samples[one.key]), noisy, one.cost()) for one in measures]
    return figures, calibrations


def print_result(group: str, round_: int, rounds: int, measure: Measure, rate: float) -> None:
    count = "warm-up" if round_ < 0 else f"{round_ + 1}/{rounds}"
    key = measure.key
    line = f"{group:8} {count:>7}  {key.workload:26} {key.clients:2} x {key.subject:22} {rate:12,.0f} {measure.unit}/s"
    print(line, file=sys.stderr, flush=True)
