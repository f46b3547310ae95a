"""Everyday jobs with unmodified programs on a dfs mount, compared with a peer's mount.

The source tree consists of `*.py` files from the standard library. Within a round, each job runs on dfs and then on the
peer, and later jobs use the files of earlier ones. The group is skipped without root and FUSE.
"""

from __future__ import annotations

import os
import random
import shutil
import sqlite3
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from bench.aims import COLOCATED, DFS, MOUNTED, PEER
from bench.demo import Failure, write_random
from bench.figures import Key
from bench.mount import dfs_mount, is_mountable
from bench.rounds import Measure, Site, Sizes
from bench.targets import DirectoryTarget
from dfs.config import MIB

UNTAR: Final = f"{MOUNTED}tar x"
READ_TREE: Final = f"{MOUNTED}diff -r"
CLONE: Final = f"{MOUNTED}git clone"
REMOVE: Final = f"{MOUNTED}rm -r"
WRITE_LARGE: Final = f"{MOUNTED}write and fsync"
READ_LARGE: Final = f"{MOUNTED}sequential read"
OVERWRITE: Final = f"{MOUNTED}fsynced overwrites"
SQLITE: Final = f"{MOUNTED}SQLite commits"
BLOCK: Final = 4096
ROW_SIZE: Final = 1000
ROWS_PER_COMMIT: Final = 25  # the table has this many rows for each timed commit


class Inputs(NamedTuple):
    """A local directory that holds `tree`, `tree.tar`, `repo` and `large`, and the workload sizes."""

    directory: Path
    sizes: Sizes


class Job(NamedTuple):
    """`run(inputs, working directory)` returns the rate in `unit` per second. `programs` must be installed."""

    workload: str
    unit: str
    run: Callable[[Inputs, Path], float]
    programs: tuple[str, ...] = ()


def untar(inputs: Inputs, work: Path) -> float:
    return inputs.sizes.sources / _run(work, "tar", "xf", inputs.directory / "tree.tar")


def read_tree(inputs: Inputs, work: Path) -> float:
    for path in (work / "tree").rglob("*.py"):
        DirectoryTarget(work).evict(f"/{path.relative_to(work)}")
    return inputs.sizes.sources / _run(work, "diff", "-r", "tree", inputs.directory / "tree")


def remove_tree(inputs: Inputs, work: Path) -> float:
    return inputs.sizes.sources / _run(work, "rm", "-r", "tree")


def clone(inputs: Inputs, work: Path) -> float:
    # A file:// URL uses the pack protocol, like a clone over the network; a plain path would copy the objects.
    return inputs.sizes.sources / _run(work, "git", "clone", "-q", (inputs.directory / "repo").as_uri())


def write_large(inputs: Inputs, work: Path) -> float:
    source = inputs.directory / "large"
    return inputs.sizes.large / MIB / _run(work, "dd", f"if={source}", "of=large", "bs=1M", "conv=fsync")


def read_large(inputs: Inputs, work: Path) -> float:
    DirectoryTarget(work).evict("/large")
    return inputs.sizes.large / MIB / _run(work, "dd", "if=large", f"of={os.devnull}", "bs=1M")


def overwrite(inputs: Inputs, work: Path) -> float:
    blocks = random.Random(1).sample(range(inputs.sizes.large // BLOCK), inputs.sizes.overwrites)
    data = os.urandom(BLOCK)
    with (work / "large").open("r+b", buffering=0) as file:
        began_s = time.perf_counter()
        for block in blocks:
            os.pwrite(file.fileno(), data, block * BLOCK)
            os.fsync(file.fileno())
        return len(blocks) / (time.perf_counter() - began_s)


def sqlite_commits(inputs: Inputs, work: Path) -> float:
    rows = range(inputs.sizes.commits * ROWS_PER_COMMIT)
    with closing(sqlite3.connect(work / "database")) as database:
        database.execute("CREATE TABLE item (id INTEGER PRIMARY KEY, value BLOB)")
        database.executemany("INSERT INTO item VALUES (?, ?)", ((row, bytes(ROW_SIZE)) for row in rows))
        database.commit()
        began_s = time.perf_counter()
        for row in random.Random(1).sample(rows, inputs.sizes.commits):
            database.execute("UPDATE item SET value = ? WHERE id = ?", (os.urandom(ROW_SIZE), row))
            database.commit()
        elapsed_s = time.perf_counter() - began_s
        if database.execute("PRAGMA integrity_check").fetchone() != ("ok",):
            raise Failure(f"the SQLite database in {work} is corrupt")
    return inputs.sizes.commits / elapsed_s


JOBS: Final = (
    Job(UNTAR, "files", untar, ("tar",)),
    Job(READ_TREE, "files", read_tree, ("tar", "diff")),
    Job(REMOVE, "files", remove_tree, ("tar",)),
    Job(CLONE, "files", clone, ("git",)),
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
    inputs, mount_point = _prepare(site.directory / "inputs", site.sizes), site.directory / "mount"
    roots = {DFS if site.network.clients else COLOCATED: mount_point}
    if site.peer is not None:
        roots[PEER] = site.peer

    def measure(job: Job, subject: str) -> Measure:
        def run(round_: int) -> float:
            # Old rounds are kept until the group ends: deleting them would start garbage collection during a job.
            work = roots[subject] / f"round{round_}"
            work.mkdir(exist_ok=True)
            return job.run(inputs, work)

        return Measure(Key(job.workload, subject), job.unit, run)

    with dfs_mount(site, mount_point):
        yield [measure(job, subject) for job in jobs for subject in roots]


def _prepare(directory: Path, sizes: Sizes) -> Inputs:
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
    if shutil.which("git"):
        repo = shutil.copytree(directory / "tree", directory / "repo")
        _run(repo, "git", "init", "-q")
        _run(repo, "git", "add", ".")
        _run(repo, "git", "-c", "user.name=bench", "-c", "user.email=bench@example.org", "commit", "-qm", "Add sources")
        _run(repo, "git", "gc", "-q")
    write_random(directory / "large", sizes.large)
    return Inputs(directory, sizes)


def _run(directory: Path, *command: str | Path) -> float:
    """Run a program, without the user's git configuration, and return its duration in seconds."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    environ |= {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_SYSTEM": os.devnull}
    began_s = time.perf_counter()
    done = subprocess.run(command, cwd=directory, env=environ, capture_output=True, check=False)
    elapsed_s = time.perf_counter() - began_s
    if done.returncode != 0:
        output = (done.stderr or done.stdout).decode(errors="replace")[:1000]
        raise Failure(f"{command[0]} exited with status {done.returncode} in {directory}: {output}")
    return elapsed_s
