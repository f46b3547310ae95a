"""Describes the benchmark host and detects noise on it.

Four signals indicate noise: variation in the time of a fixed computation, variation in fsync latency, CPU use by other
processes while the benchmark is idle, and CPU steal time. Each threshold is about twice the value on a quiet machine.
"""

import fcntl
import os
import platform
import resource
import ssl
import statistics
import struct
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import dfs
from bench.harness.figures import Calibration, Machine

CHECKOUT = Path(dfs.__file__).resolve().parent.parent  # the code under test
ARITHMETIC = 400_000  # additions
ARITHMETIC_TIMES = 5  # repetitions; the fastest is used
FSYNCS = 15
WATCH_MIN_S = 0.2  # the kernel counts CPU time in ticks of 10 ms
ARITHMETIC_MAX: Final = 1.3  # slowest / median
FSYNC_MAX: Final = 4.0  # slowest / median; disks vary more than CPUs
OTHERS_MAX: Final = 0.25  # CPUs; compared with the median, so that a single spike is ignored
STOLEN_MAX: Final = 0.05
_STEAL = 7  # column of /proc/stat
_IDLE = (3, 4)  # idle, iowait
_GET_FLAGS, _SET_FLAGS, _TOP_DIRECTORY = 0x80086601, 0x40086602, 0x00020000  # FS_IOC_*, FS_TOPDIR_FL of linux/fs.h


@dataclass(frozen=True, slots=True)
class Ticks:
    """CPU time of the machine since boot, and of this process, in seconds."""

    total_s: float
    busy_s: float
    stolen_s: float
    own_s: float

    @classmethod
    def now(cls, stat: str = "") -> Ticks:
        """Parse `stat`, or /proc/stat by default."""
        fields = (stat or Path("/proc/stat").read_text(encoding="ascii")).split("\n", 1)[0].split()[1:9]
        ticks = [int(field) / os.sysconf("SC_CLK_TCK") for field in fields]
        idle_s = sum(ticks[column] for column in _IDLE)
        own = resource.getrusage(resource.RUSAGE_SELF)
        return cls(sum(ticks), sum(ticks) - idle_s - ticks[_STEAL], ticks[_STEAL], own.ru_utime + own.ru_stime)


class Watch:
    """Probes the machine repeatedly. Steal time is counted from the previous probe."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._last = Ticks.now()

    def calibrate(self, group: str) -> Calibration:
        """Run one probe, which takes about a third of a second."""
        before, began_s = Ticks.now(), time.perf_counter()
        arithmetic_s = min(arithmetic() for _ in range(ARITHMETIC_TIMES))
        while time.perf_counter() - began_s < WATCH_MIN_S:
            arithmetic()
        after, took_s = Ticks.now(), time.perf_counter() - began_s
        others = max(0.0, (after.busy_s - before.busy_s) - (after.own_s - before.own_s)) / took_s
        elapsed_s = after.total_s - self._last.total_s
        stolen = (after.stolen_s - self._last.stolen_s) / elapsed_s if elapsed_s else 0.0
        self._last = after
        return Calibration(group, arithmetic_s, fsync(self._directory), others, stolen, os.getloadavg()[0])


def verdict(calibrations: Sequence[Calibration]) -> str:
    """Return the reasons why results are unreliable, or an empty string if the machine was quiet."""
    if not calibrations:
        return "the machine was not probed"
    reasons = []
    for what, times, limit in (
        ("arithmetic", [each.arithmetic_s for each in calibrations], ARITHMETIC_MAX),
        ("a small fsync", [each.fsync_s for each in calibrations], FSYNC_MAX),
    ):
        factor = max(times) / statistics.median(times)
        if factor > limit:
            reasons.append(f"{what} once took {factor:.1f} times its median")
    others = statistics.median(each.others for each in calibrations)
    if others > OTHERS_MAX:
        reasons.append(f"other processes used {others:.1f} CPUs")
    stolen = max(each.stolen for each in calibrations)
    if stolen > STOLEN_MAX:
        reasons.append(f"the hypervisor took {stolen:.0%} of the time")
    return "; ".join(reasons)


def noise_warning(name: str, reasons: str) -> str:
    return f"{name}: TOO NOISY to conclude anything: {reasons}"


@contextmanager
def noise_checked(name: str) -> Iterator[None]:
    """Probe the machine before and after a benchmark that has no probes of its own, and print the verdict."""
    with tempfile.TemporaryDirectory(prefix="dfs-probe-") as directory:
        watch = Watch(Path(directory))

        def probes() -> list[Calibration]:
            settle(Path(directory))
            return [watch.calibrate(name), watch.calibrate(name)]

        before = probes()
        yield
        after = probes()
    reasons = verdict(before + after) or verdict([*before, after[-1]])  # a lasting slowdown raises the median of four
    print(
        noise_warning(name, reasons) if reasons else "The machine was quiet before and after the run.", file=sys.stderr
    )


def arithmetic() -> float:
    """Return the duration of a fixed single-threaded computation, in seconds."""
    start_s = time.perf_counter()
    total = 0
    for number in range(ARITHMETIC):
        total += number
    return time.perf_counter() - start_s


def fsync(directory: Path) -> float:
    """Return the median duration of a 4 KiB write and fdatasync, in seconds."""
    path, taken = directory / "calibration", []
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        for _ in range(FSYNCS):
            start_s = time.perf_counter()
            os.write(fd, bytes(4096))
            os.fdatasync(fd)
            taken.append(time.perf_counter() - start_s)
    finally:
        os.close(fd)
        path.unlink()
    return statistics.median(taken)


def spread(directory: Path) -> None:
    """Make ext4 place the subdirectories of `directory` in different block groups (`chattr +T`).

    ext4 avoids reusing an inode for a minute after its deletion, and skips over each such inode whenever it allocates
    one in that block group. After `rm -r` of 2,000 files, file creation there is 20 times slower, for cp as well. Each
    measurement should therefore start in a fresh group. The group depends on the name, so use a new name each time.
    """
    fd = os.open(directory, os.O_RDONLY)
    try:
        held = bytearray(struct.calcsize("@l"))
        fcntl.ioctl(fd, _GET_FLAGS, held)
        (flags,) = struct.unpack_from("@i", held)
        fcntl.ioctl(fd, _SET_FLAGS, struct.pack("@l", flags | _TOP_DIRECTORY))
    except OSError:
        pass  # the file system does not support the flag
    finally:
        os.close(fd)


def settle(directory: Path) -> None:
    """Flush dirty pages, so that earlier writes do not slow down the next measurement."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.sync()
        os.fsync(fd)
    finally:
        os.close(fd)


def describe(directory: Path) -> Machine:
    """Describe this host and the file system that holds `directory`."""
    fields = _fields(Path("/proc/cpuinfo"))
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return Machine(
        cpus=len(os.sched_getaffinity(0)),
        cpu=fields.get("model name", platform.machine()),
        memory=memory,
        kernel=platform.release(),
        file_system=file_system(directory),
        python=platform.python_version(),
        is_python_optimized="--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""),
        openssl=" ".join(ssl.OPENSSL_VERSION.split()[:2]),
    )


def file_system(directory: Path, mounts: str = "") -> str:
    """Return the type of the file system that holds `directory`, from the longest matching mount point."""
    place = directory.resolve()
    found, depth = "unknown", -1
    for line in (mounts or Path("/proc/mounts").read_text(encoding="utf-8")).splitlines():
        _, point, kind = line.split()[:3]
        root = Path(point.replace("\\040", " "))
        if (root == place or root in place.parents) and len(root.parts) >= depth:
            found, depth = kind, len(root.parts)
    return found


def commit(checkout: Path = CHECKOUT) -> str:
    """Return the commit under test, with "-dirty" for uncommitted changes, or "unknown" outside a repository."""
    done = subprocess.run(
        ["git", "describe", "--always", "--dirty", "--exclude=*"],
        cwd=checkout,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout.strip() or "unknown"


def _fields(path: Path) -> dict[str, str]:
    found: dict[str, str] = {}
    for line in path.read_text(encoding="utf-8", errors="replace").splitlines():
        name, colon, value = line.partition(":")
        if colon:
            found.setdefault(name.strip(), value.strip())
    return found
