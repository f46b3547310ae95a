"""Benchmark results: samples, their statistics and the JSON format.

Quartiles are linear interpolations between the order statistics (type 7 of Hyndman and Fan, 1996).
"""

import statistics
from pathlib import Path

import msgspec

SCHEMA = 1  # increment on an incompatible change
SPREAD_MAX = 0.35  # interquartile range / median above which a result is marked as unreliable

Option = str | int | float | bool | None


class Key(msgspec.Struct, frozen=True, order=True):
    """Identifies a measurement. `clients` is the number of concurrent client processes."""

    workload: str
    subject: str  # "dfs", or the name of a baseline
    clients: int = 1


class Cost(msgspec.Struct, frozen=True):
    """Raft entries, and master calls by message type, per `unit` of a workload."""

    entries: float
    calls: dict[str, float]


class Figure(msgspec.Struct, frozen=True):
    """The rate of each round, in `unit` per second. `noisy` is the reason why the result is unreliable, or empty."""

    group: str
    key: Key
    unit: str
    samples: tuple[float, ...]
    noisy: str = ""
    cost: Cost | None = None  # of the last round

    @property
    def median(self) -> float:
        return statistics.median(self.samples)

    @property
    def quartiles(self) -> tuple[float, float]:
        return quartiles(self.samples)

    @property
    def spread(self) -> float:
        """The interquartile range divided by the median."""
        low, high = self.quartiles
        return (high - low) / self.median if self.median else 0.0

    @property
    def is_scattered(self) -> bool:
        return self.spread > SPREAD_MAX


class Calibration(msgspec.Struct, frozen=True):
    """A probe of the machine's speed, taken while the benchmark was idle."""

    group: str
    arithmetic_s: float  # duration of a fixed single-threaded computation
    fsync_s: float  # median duration of a 4 KiB write and fdatasync
    others: float  # CPUs used by other processes during the probe
    stolen: float  # CPU steal time since the previous probe, as a fraction
    load: float  # one-minute load average, including the benchmark


class Machine(msgspec.Struct, frozen=True):
    """The hardware and software of the benchmark host."""

    cpus: int
    cpu: str
    memory: int  # bytes
    kernel: str
    file_system: str
    python: str
    is_python_optimized: bool = False  # it reports a build with profile-guided optimization
    openssl: str = ""  # name and version


class Report(msgspec.Struct, frozen=True):
    """The results of one run. Tables and the performance page are rendered from this alone."""

    when: str  # ISO 8601, UTC
    commit: str
    machine: Machine
    options: dict[str, Option]
    figures: tuple[Figure, ...]
    calibrations: tuple[Calibration, ...]
    peer: str = ""  # name of the file system that dfs is compared with
    memory_per_file: float = 0.0  # resident bytes of a master; 0 if not measured
    round_trips_s: dict[str, float] = msgspec.field(default_factory=dict)  # by group, if measured
    schema: int = SCHEMA

    def figure(self, key: Key) -> Figure | None:
        return next((figure for figure in self.figures if figure.key == key), None)

    @property
    def is_noisy(self) -> bool:
        """Whether any group has failed the noise check."""
        return any(figure.noisy for figure in self.figures)

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.format(msgspec.json.encode(self), indent=2) + b"\n")

    @classmethod
    def load(cls, path: Path) -> Report:
        """Load a saved report. Raise `ValueError` if the file is invalid or has another schema."""
        try:
            report = msgspec.json.decode(path.read_bytes(), type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(f"{path} is not a benchmark report: {error}") from None
        if report.schema != SCHEMA:
            raise ValueError(f"{path} has schema {report.schema}; this program reads {SCHEMA}")
        return report


def quartiles(samples: tuple[float, ...]) -> tuple[float, float]:
    """Return the lower and upper quartiles. For a single sample, both equal that sample."""
    if not samples:
        raise ValueError("quartiles of no samples")
    if len(samples) == 1:
        return samples[0], samples[0]
    low, _, high = statistics.quantiles(samples, n=4, method="inclusive")
    return low, high
