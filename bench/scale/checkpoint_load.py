"""Compare the CPU time in which this checkout and another one load the same checkpoints.

Usage: python -m bench scale checkpoint_load BASELINE [--files 200000] [--rounds 3]

Each load runs in a new process, and includes reading and verifying the file once. The sides take turns.
The checkpoints have the highest feature level that both know.

Results against e75988ad, as ratios of the CPU time: 0.27 for files that share chunks, 0.34 for objects with attributes,
and 0.46 with one chunk per file and 20 files per directory. For the last kind, most of the time goes to the chunk map:
each chunk is inserted into two large tables and found in both again, in random order, and then changes its replica set.
"""

import argparse
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from bench.harness.checkouts import ROOT
from bench.harness.machine import noise_checked
from bench.scale.state_scale import HEAD, Load
from dfs.net.messages import CommitFile, CommitMany, MakeDirectory
from dfs.net.parts import NewAttributes, NewExtent, PackedFile
from dfs.raft.storage.checkpoint import write_checkpoint
from dfs.rules.feature_level import LEVEL

PER_PACK: Final = 1_000
SMALL_SIZE: Final = 100  # bytes
# These programs also run in the baseline, so they use only names that the previous release has too.
PRINT_LEVEL: Final = """
from dfs.rules.feature_level import LEVEL
print(LEVEL)
"""
LOAD: Final = """
import pathlib, sys, time
from dfs.master.raft_state import MasterState
from dfs.raft.storage.checkpoint import read_pieces

def resident():
    return int(pathlib.Path("/proc/self/statm").read_text().split()[1]) * 4096

path, state = pathlib.Path(sys.argv[1]), MasterState()
before, begun_s = resident(), time.process_time()
state.load(read_pieces(path))
print(time.process_time() - begun_s, resident() - before)
"""


def fill_packed(load: Load, files: int) -> None:
    """Store small files that share chunks, as `dfs put -r` does."""
    for first in range(0, files, PER_PACK):
        directory, count = f"/{first:08d}", min(PER_PACK, files - first)
        packed = tuple(
            PackedFile(f"{directory}/{number:08d}.dat", (NewExtent(0, number * SMALL_SIZE, SMALL_SIZE),))
            for number in range(count)
        )
        load.apply(partial(MakeDirectory, path=directory))
        load.apply(partial(CommitMany, chunks=(load.chunk(count * SMALL_SIZE),), files=packed, replication=3))


def fill_objects(load: Load, files: int) -> None:
    """Store files with one chunk and an extended attribute of their own, such as the ETag of an S3 object."""
    for number in range(files):
        chunk = load.chunk(SMALL_SIZE)
        attributes = NewAttributes(xattrs=(("user.etag", load.rng.randbytes(32)),))
        path, extents = f"/bucket/{number // 100:06d}/{number:08d}.jpg", (NewExtent(0, 0, SMALL_SIZE),)
        commit = partial(CommitFile, path=path, chunks=(chunk,), extents=extents, replication=3, parents=True)
        load.apply(partial(commit, attributes=attributes))


KINDS: Final[dict[str, Callable[[Load, int], object]]] = {
    "one chunk per file, 20 per directory": partial(Load.fill, per_directory=20),
    "shared chunks, 1,000 per directory": fill_packed,
    "objects with attributes, 100 per directory": fill_objects,
}


def run_in(checkout: Path, program: str, *arguments: Path) -> list[float]:
    """Run a program with the `dfs` package of a checkout, and return the numbers that it prints."""
    output = subprocess.check_output([sys.executable, "-c", program, *arguments], cwd=checkout, text=True)
    return [float(word) for word in output.split()]


def compare(path: Path, baseline: Path, files: int, rounds: int) -> str:
    ours, theirs = zip(*((run_in(ROOT, LOAD, path), run_in(baseline, LOAD, path)) for _ in range(rounds)), strict=True)
    ratios = [our[0] / their[0] for our, their in zip(ours, theirs, strict=True)]

    def per_file(runs: tuple[list[float], ...]) -> str:
        spent_s, size = (statistics.median(column) / files for column in zip(*runs, strict=True))
        return f"{spent_s * 1e6:.1f} us and {size:.0f} B"

    ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"
    return f"{ratio} of the CPU time; per file {per_file(ours)}, against {per_file(theirs)}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale checkpoint_load", description=__doc__)
    parser.add_argument("baseline", type=Path, help="the other checkout")
    parser.add_argument("--files", type=int, default=200_000, help="files per checkpoint (default: 200,000)")
    parser.add_argument("--rounds", type=int, default=3, help="loads per side (default: 3)")
    given = parser.parse_args()
    if not (given.baseline / "dfs" / "master").is_dir():
        parser.error(f"{given.baseline} is not a checkout of dfs")
    if given.files < 1 or given.rounds < 1:
        parser.error("--files and --rounds must be at least 1")
    level = min(LEVEL, int(run_in(given.baseline, PRINT_LEVEL)[0]))
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as directory, noise_checked("checkpoint_load"):
        path = Path(directory, "checkpoint")
        for name, fill in KINDS.items():
            fill(load := Load(level=level), given.files)
            write_checkpoint(path, HEAD, load.state.dump(), fsync=False)
            print(f"{name}: {compare(path, given.baseline, given.files, given.rounds)}", flush=True)


if __name__ == "__main__":
    main()
