"""Performance targets of the workloads, and their evaluation.

All targets apply to remote clients. A target is either an absolute rate (for 2 CPUs and an SSD) or a ratio to a
baseline from the same run. Only the ratios are meaningful on other hardware.
"""

from dataclasses import dataclass
from typing import Final

from bench.harness.figures import Figure, Key, Report

DFS: Final = "dfs"  # a remote client
COLOCATED: Final = "dfs, same machine"  # a client on the chunk servers' host, which uses short-circuit reads
PEER: Final = "peer"
RELAXED_OPTIONS: Final = "close=async,nocto"
RELAXED: Final = f"dfs -o {RELAXED_OPTIONS}"  # a mount that gives up guarantees for speed
MOUNTED: Final = "mounted: "  # prefix of the workloads that run on a mount


@dataclass(frozen=True, slots=True)
class Aim:
    """A target: `at_least` times the rate of the baseline `against`, or an absolute rate if there is no baseline."""

    workload: str
    at_least: float
    clients: int = 1
    against: str = ""

    @property
    def key(self) -> Key:
        return Key(self.workload, DFS, self.clients)


@dataclass(frozen=True, slots=True)
class Outcome:
    """A target and the measured value, both as rates or both as ratios."""

    aim: Aim
    reached: float
    noisy: str

    @property
    def is_met(self) -> bool:
        return self.reached >= self.aim.at_least

    @property
    def share(self) -> float:
        """The measured value as a fraction of the target."""
        return self.reached / self.aim.at_least


AIMS: Final = (
    Aim("put, unsynced", 1.0, against="3x cp"),
    Aim("put, fsynced", 0.8, against="3x cp + fsync"),
    Aim("put, unsynced", 3.0, against=PEER),
    Aim("get to a file", 0.8, against="cp"),
    Aim("read, verified", 0.85, against="raw socket"),
    Aim("get to a file", 3.0, against=PEER),
    Aim("create 4 KiB", 700, 1),
    Aim("create 4 KiB", 2_000, 8),
    Aim("read 4 KiB", 4_000, 1),
    Aim("read 4 KiB", 12_000, 8),
    Aim("put -r of 4 KiB files", 10_000),
    Aim("get -r of 4 KiB files", 15_000),
    Aim("rm -r of 4 KiB files", 50_000),
    Aim("sync of unchanged 4 KiB files", 0.33, against="find -newer"),
    Aim("mkdir", 1_200, 1),
    Aim("mkdir", 6_000, 8),
    Aim("stat", 6_000, 1),
    Aim("stat", 15_000, 8),
    Aim("rename", 1_200, 1),
    Aim("rename", 5_000, 8),
    Aim("list 1,000 entries", 1_300),
    Aim("4 KiB at random", 8_000, 1),
    Aim("4 KiB at random", 30_000, 8),
    Aim("append 4 KiB", 5_000, 16),
    Aim("put(dir) of 4 KiB files", 20, against="one by one"),
    Aim("parquet, 3 of 40 columns", 0.6, against="local"),
    Aim("read by open, CPU time", 2_000),  # MiB per second of client CPU time
    Aim("append 1 MiB", 0.5, against="3x local"),
    Aim("stat", 0.4, against=PEER),
    Aim("stat", 0.8, 8, against=PEER),
    Aim("read 4 KiB", 1.0, against=PEER),
    Aim("read 4 KiB", 1.2, 8, against=PEER),
    Aim("read 100 KiB", 0.6, against=PEER),
    Aim("read 100 KiB", 0.8, 8, against=PEER),
    Aim("4 KiB at random", 1.5, against=PEER),
    Aim("4 KiB at random", 1.0, 8, against=PEER),
    Aim("create 4 KiB", 0.7, against=PEER),
    Aim("create 4 KiB", 1.5, 8, against=PEER),
    Aim("mkdir", 0.35, against=PEER),
    Aim("mkdir", 0.5, 8, against=PEER),
    Aim(f"{MOUNTED}write a large file", 2.0, against=PEER),
    Aim(f"{MOUNTED}read a large file", 2.0, against=PEER),
    Aim(f"{MOUNTED}list 1,000 entries", 5.0, against=PEER),
    Aim(f"{MOUNTED}stat", 1.0, against=PEER),
    Aim(f"{MOUNTED}stat", 1.0, 8, against=PEER),
    Aim(f"{MOUNTED}create 4 KiB", 0.6, against=PEER),
    Aim(f"{MOUNTED}create 4 KiB", 1.0, 8, against=PEER),
    Aim(f"{MOUNTED}4 KiB at random", 1.0, against=PEER),
    Aim(f"{MOUNTED}mkdir", 0.3, against=PEER),
    Aim(f"{MOUNTED}mkdir", 0.5, 8, against=PEER),
    Aim(f"{MOUNTED}rename", 0.3, against=PEER),
    Aim(f"{MOUNTED}rename", 0.5, 8, against=PEER),
)


def evaluate(aim: Aim, report: Report) -> Outcome | None:
    """Evaluate a target. Return None if the workload or its baseline was not measured."""
    figure = report.figure(aim.key)
    if figure is None:
        return None
    if not aim.against:
        return Outcome(aim, figure.median, figure.noisy)
    other = report.figure(Key(aim.workload, aim.against, aim.clients))
    if other is None:
        return None
    return Outcome(aim, ratio(figure, other), figure.noisy or other.noisy)


def outcomes(report: Report) -> list[Outcome]:
    """Evaluate every target for which the report has results."""
    return [outcome for aim in AIMS if (outcome := evaluate(aim, report)) is not None]


def ratio(figure: Figure, other: Figure) -> float:
    """Return the ratio of the two medians."""
    return figure.median / other.median if other.median else float("inf")
