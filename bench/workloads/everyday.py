"""Everyday jobs with unmodified programs on a dfs mount, compared with a peer's mount.

The source tree consists of `*.py` files from the standard library. Within a round, each job runs on a default mount, on
a mount with `RELAXED_OPTIONS` and on the peer, and later jobs use the files of earlier ones. The Raft entries and
master calls of each job are counted. The group is skipped without root and FUSE.
"""

import math
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import batched
from pathlib import Path
from typing import Final, NamedTuple

from bench.demo import Failure, write_random
from bench.harness.aims import COLOCATED, DFS, MOUNTED, PEER, RELAXED, RELAXED_OPTIONS
from bench.harness.costs import read_counters
from bench.harness.figures import Cost, Key
from bench.harness.rounds import Measure, Site, Sizes
from bench.harness.targets import DirectoryTarget, sync_file
from bench.workloads.mount import dfs_mount, is_mountable
from dfs.config import MIB
from dfs.testing.cluster import ClusterUnderTest

UNTAR: Final = f"{MOUNTED}tar x"
PARALLEL: Final = 4
UNTAR_PARALLEL: Final = f"{MOUNTED}{PARALLEL} x tar x"
READ_TREE: Final = f"{MOUNTED}diff -r"
READ_AGAIN: Final = f"{MOUNTED}diff -r again"
RSYNC: Final = f"{MOUNTED}rsync -a"
CLONE: Final = f"{MOUNTED}git clone"
STATUS: Final = f"{MOUNTED}git status"
REMOVE: Final = f"{MOUNTED}rm -r"
WRITE_LARGE: Final = f"{MOUNTED}write and fsync"
READ_LARGE: Final = f"{MOUNTED}sequential read"
OVERWRITE: Final = f"{MOUNTED}fsynced overwrites"
SQLITE: Final = f"{MOUNTED}SQLite commits"
BLOCK: Final = 4096
ROW_SIZE: Final = 1000
ROWS_PER_COMMIT: Final = 25  # the table has this many rows for each timed commit


class Inputs(NamedTuple):
    """A local directory that holds `tree`, its archives, `repo` and `large`, and the workload sizes."""

    directory: Path
    sizes: Sizes


class Meter:
    """Measures the timed part of a job in the directory `work`. With a `cluster`, it also counts the requests."""

    def __init__(self, work: Path, cluster: ClusterUnderTest | None) -> None:
        self._work, self._cluster = work, cluster
        self.rate = 0.0
        self.cost: Cost | None = None

    @contextmanager
    def timing(self, operations: float) -> Iterator[None]:
        before = None if self._cluster is None else read_counters(self._cluster)
        began_s = time.perf_counter()
        yield
        sync_file(self._work)  # with close=async, the last changes are not committed yet
        self.rate = operations / (time.perf_counter() - began_s)
        if self._cluster is not None and before is not None:
            self.cost = read_counters(self._cluster).since(before, operations)


class Job(NamedTuple):
    """`run(inputs, working directory, meter)` counts its operations in `unit`. `programs` must be installed."""

    workload: str
    unit: str
    run: Callable[[Inputs, Path, Meter], None]
    programs: tuple[str, ...] = ()


def untar(inputs: Inputs, work: Path, meter: Meter) -> None:
    with meter.timing(inputs.sizes.sources):
        _run(work, "tar", "xf", inputs.directory / "tree.tar")


def untar_parallel(inputs: Inputs, work: Path, meter: Meter) -> None:
    """Extract the source files with several processes, each of which has its own archive and directory."""
    with meter.timing(inputs.sizes.sources), ThreadPoolExecutor(PARALLEL) as pool:
        list(pool.map(lambda part: _run(work, "tar", "xf", inputs.directory / f"part{part}.tar"), range(PARALLEL)))


def read_tree(inputs: Inputs, work: Path, meter: Meter) -> None:
    for path in (work / "tree").rglob("*.py"):
        DirectoryTarget(work).evict(f"/{path.relative_to(work)}")
    read_again(inputs, work, meter)


def read_again(inputs: Inputs, work: Path, meter: Meter) -> None:
    with meter.timing(inputs.sizes.sources):
        _run(work, "diff", "-r", "tree", inputs.directory / "tree")


def remove_tree(inputs: Inputs, work: Path, meter: Meter) -> None:
    with meter.timing(inputs.sizes.sources):
        _run(work, "rm", "-r", "tree")


def rsync(inputs: Inputs, work: Path, meter: Meter) -> None:
    with meter.timing(inputs.sizes.sources):
        _run(work, "rsync", "-a", f"{inputs.directory / 'tree'}/", "copy")


def clone(inputs: Inputs, work: Path, meter: Meter) -> None:
    # A file:// URL uses the pack protocol, like a clone over the network; a plain path would copy the objects.
    with meter.timing(inputs.sizes.sources):
        _run(work, "git", "clone", "-q", (inputs.directory / "repo").as_uri())


def status(inputs: Inputs, work: Path, meter: Meter) -> None:
    with meter.timing(inputs.sizes.sources):
        _run(work / "repo", "git", "status")


def write_large(inputs: Inputs, work: Path, meter: Meter) -> None:
    with meter.timing(inputs.sizes.large / MIB):
        _run(work, "dd", f"if={inputs.directory / 'large'}", "of=large", "bs=1M", "conv=fsync")


def read_large(inputs: Inputs, work: Path, meter: Meter) -> None:
    DirectoryTarget(work).evict("/large")
    read_large_without_eviction(inputs, work, meter)


def read_large_without_eviction(inputs: Inputs, work: Path, meter: Meter) -> None:
    with meter.timing(inputs.sizes.large / MIB):
        _run(work, "dd", "if=large", f"of={os.devnull}", "bs=1M")


def overwrite(inputs: Inputs, work: Path, meter: Meter) -> None:
    blocks = random.Random(1).sample(range(inputs.sizes.large // BLOCK), inputs.sizes.overwrites)
    data = os.urandom(BLOCK)
    with (work / "large").open("r+b", buffering=0) as file, meter.timing(len(blocks)):
        for block in blocks:
            os.pwrite(file.fileno(), data, block * BLOCK)
            os.fsync(file.fileno())


def sqlite_commits(inputs: Inputs, work: Path, meter: Meter) -> None:
    rows = range(inputs.sizes.commits * ROWS_PER_COMMIT)
    with closing(sqlite3.connect(work / "database")) as database:
        database.execute("CREATE TABLE item (id INTEGER PRIMARY KEY, value BLOB)")
        database.executemany("INSERT INTO item VALUES (?, ?)", ((row, bytes(ROW_SIZE)) for row in rows))
        database.commit()
        with meter.timing(inputs.sizes.commits):
            for row in random.Random(1).sample(rows, inputs.sizes.commits):
                database.execute("UPDATE item SET value = ? WHERE id = ?", (os.urandom(ROW_SIZE), row))
                database.commit()
        if database.execute("PRAGMA integrity_check").fetchone() != ("ok",):
            raise Failure(f"the SQLite database in {work} is corrupt")


JOBS: Final = (
    Job(UNTAR, "files", untar, ("tar",)),
    Job(UNTAR_PARALLEL, "files", untar_parallel, ("tar",)),
    Job(READ_TREE, "files", read_tree, ("tar", "diff")),
    Job(READ_AGAIN, "files", read_again, ("tar", "diff")),
    Job(REMOVE, "files", remove_tree, ("tar",)),
    Job(RSYNC, "files", rsync, ("rsync",)),
    Job(CLONE, "files", clone, ("git",)),
    Job(STATUS, "files", status, ("git",)),
    Job(WRITE_LARGE, "MiB", write_large),
    Job(READ_LARGE, "MiB", read_large),
    Job(OVERWRITE, "writes", overwrite),
    Job(SQLITE, "commits", sqlite_commits),
)


def runnable_jobs() -> list[Job]:
    """Return the jobs whose programs are installed."""
    return [job for job in JOBS if all(map(shutil.which, job.programs))]


@contextmanager
def everyday(site: Site) -> Iterator[list[Measure]]:
    if not is_mountable():
        print("everyday: skipped, requires root and /dev/fuse", file=sys.stderr, flush=True)
        yield []
        return
    jobs = runnable_jobs()
    for job in JOBS:
        if job not in jobs:
            print(f"{job.workload}: skipped, requires {' and '.join(job.programs)}", file=sys.stderr, flush=True)
    inputs = prepare(site.directory / "inputs", site.sizes)
    default, relaxed = site.directory / "mount", site.directory / "relaxed"
    roots = {DFS if site.network.clients else COLOCATED: default, RELAXED: relaxed}
    if site.peer is not None:
        roots[PEER] = site.peer
    costs: dict[Key, Cost | None] = {}

    def measure(job: Job, subject: str) -> Measure:
        key = Key(job.workload, subject)

        def run(round_: int) -> float:
            # Old rounds are kept until the group ends: deleting them would start garbage collection during a job.
            work = roots[subject] / f"round{round_}"
            work.mkdir(exist_ok=True)
            is_counted = site.counts_requests and subject != PEER and round_ == site.sizes.rounds - 1
            meter = Meter(work, site.cluster if is_counted else None)
            job.run(inputs, work, meter)
            costs[key] = meter.cost
            return meter.rate

        return Measure(key, job.unit, run, lambda: costs[key])

    with dfs_mount(site, default), dfs_mount(site, relaxed, RELAXED_OPTIONS):
        yield [measure(job, subject) for job in jobs for subject in roots]


def prepare(directory: Path, sizes: Sizes) -> Inputs:
    library = Path(sysconfig.get_path("stdlib"))
    names = sorted(path.relative_to(library) for path in library.rglob("*.py"))
    names = [name for name in names if name.parts[0] not in ("site-packages", "dist-packages", "test")]
    if len(names) < sizes.sources:
        raise Failure(f"{library} has only {len(names)} source files; {sizes.sources} are required")
    for name in names[: sizes.sources]:
        (directory / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library / name, directory / "tree" / name)
    if shutil.which("tar"):
        _run(directory, "tar", "cf", "tree.tar", "tree")
        for part, members in enumerate(
            batched(names[: sizes.sources], math.ceil(sizes.sources / PARALLEL), strict=False)
        ):
            _run(directory, "tar", "cf", f"part{part}.tar", "-C", "tree", f"--transform=s,^,part{part}/,", *members)
    if shutil.which("git"):
        repo = shutil.copytree(directory / "tree", directory / "repo")
        _run(repo, "git", "init", "-q")
        _run(repo, "git", "add", ".")
        _run(repo, "git", "-c", "user.name=bench", "-c", "user.email=bench@example.org", "commit", "-qm", "Add sources")
        _run(repo, "git", "gc", "-q")
    write_random(directory / "large", sizes.large)
    return Inputs(directory, sizes)


def _run(directory: Path, *command: str | Path) -> None:
    """Run a program, without the user's git configuration."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    environ |= {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_SYSTEM": os.devnull}
    done = subprocess.run(command, cwd=directory, env=environ, capture_output=True, check=False)
    if done.returncode != 0:
        output = (done.stderr or done.stdout).decode(errors="replace")[:1000]
        raise Failure(f"{command[0]} exited with status {done.returncode} in {directory}: {output}")
