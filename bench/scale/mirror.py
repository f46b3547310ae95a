"""Compare `dfs snapshot pull` with `rsync -a --delete` between mounts, on two real clusters on this machine.

The files have 100 bytes, 1,000 per directory. Each round replaces (70%), creates, deletes and renames random files,
and runs both commands, in alternating order. A time covers the whole command, but not taking the source's snapshot.
The mounts stay up between rounds, so rsync has warm caches. A first rsync is slow, so the first runs are compared on a
smaller tree, and rsync's full-size target is seeded with `put_many`. Memory is the growth of a leader's resident set
while it receives the full-size tree. Needs root, FUSE and rsync.

Results with `--first-files 2000 --rounds 2`: a first run of 2,000 files takes 0.9 s, against 28 s for rsync. The leader
of the mirror grows by 510 bytes per file and that of the source by 370, because a mirrored file records its original.
"""

import argparse
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from bench.demo import Failure
from bench.harness.machine import noise_checked
from bench.harness.rounds import SETTINGS
from bench.harness.signals import exit_on_signals
from bench.scale.many_files import PER_DIRECTORY, SAMPLE, TIMEOUT_S, content_of, note
from bench.workloads.mount import cluster_mount, is_mountable
from dfs.client.packs import HeldItem
from dfs.config import MIB
from dfs.errors import DfsError, NotFound
from dfs.net.parts import NewAttributes
from dfs.testing.cluster import ClusterUnderTest, wait_until

FULL, SMALL = "full", "small"  # the trees: /TREE at the source, and /pull/TREE and /rsync/TREE at the target
INITIAL: Final = NewAttributes(mtime_us=1_600_000_000_000_000)  # so that rsync skips seeded files, and no replaced one
PULL_TIMEOUT_S: Final = 6 * 3600.0

Files = Mapping[str, bytes]  # contents by relative path


def generated(count: int) -> dict[str, bytes]:
    return {f"{number // PER_DIRECTORY:05d}/{number:08d}.dat": content_of(number) for number in range(count)}


def sample_of(files: Files) -> list[str]:
    return random.Random(0).sample(list(files), min(SAMPLE, len(files)))


class Side:
    """One of the two clusters, with a client."""

    def __init__(self, stack: ExitStack, directory: Path, node_count: int) -> None:
        directory.mkdir()
        settings = {**SETTINGS, "replication": str(min(3, node_count)), "local_reads": "no"}
        self.cluster = stack.enter_context(
            ClusterUnderTest(
                directory, masters=node_count, chunk_servers=node_count, chunk_size=64 * MIB, settings=settings
            )
        )
        self.cluster.wait_settled()
        self.client = stack.enter_context(self.cluster.client(timeout_s=TIMEOUT_S))
        self.mount_point = directory / "mount"

    def fill(self, root: str, files: Files) -> None:
        label = Path("generated")
        items = (HeldItem(label, f"{root}/{path}", content, attributes=INITIAL) for path, content in files.items())
        self.client.put_many(items, parents=True)

    def memory(self) -> dict[str, int]:
        """Return the resident memory of each node, in bytes."""
        return {
            name: int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
            for name, pid in self.cluster.local.pids().items()
        }

    def check(self, root: str, files: Files, paths: Iterable[str]) -> None:
        """Check the number of files in a copy, and the content or absence of `paths`."""
        if (count := self.client.stat(root).file_count) != len(files):
            raise Failure(f"{root} has {count} files instead of {len(files)}")
        for path, found in self.client.read_many(f"{root}/{path}" for path in paths):
            if (None if isinstance(found, NotFound) else found) != files.get(path.removeprefix(f"{root}/")):
                raise Failure(f"{path} differs from the source: {found!r}")


class Run:
    """One run of the benchmark. `figures` collects the results by name."""

    def __init__(self, source: Side, target: Side, key_file: Path, count: int) -> None:
        self.source, self.target, self.key_file, self.files = source, target, key_file, generated(count)
        self.figures: dict[str, float] = {"files": count}
        self._snapshot_count = 0
        source.client.keys.key_file(source.client.keys.create("mirror", "/", "read,list")).write(key_file)
        target.client.make_directory("/rsync")

    def record(self, name: str, value: float) -> None:
        self.figures[name] = round(value, 2)
        note(f"{name}: {self.figures[name]}")

    def pull(self, tree: str, files: Files, checked: Iterable[str]) -> float:
        """Pull a new snapshot, check the copy, and return the seconds that the command took."""
        self._snapshot_count += 1
        name = self.source.client.snapshots.create(f"/{tree}", f"s{self._snapshot_count}").name
        arguments = "snapshot", "pull", "--from", str(self.key_file), f"/{tree}", f"/pull/{tree}"
        begun_s = time.monotonic()
        done = self.target.cluster.run_cli(*arguments, timeout_s=PULL_TIMEOUT_S)
        took_s = time.monotonic() - begun_s
        if done.returncode:
            raise Failure(f"dfs snapshot pull: {done.stderr.decode()}")
        self.target.check(self.target.client.snapshots.path(f"/pull/{tree}", name), files, checked)
        return took_s

    def rsync(self, tree: str, files: Files, checked: Iterable[str], transfer_count: int) -> float:
        """Run rsync, check the copy, and return the seconds that the command took."""
        self._await_source_mount()
        directories = f"{self.source.mount_point}/{tree}/", f"{self.target.mount_point}/rsync/{tree}"
        begun_s = time.monotonic()
        output = subprocess.check_output(["rsync", "-a", "--delete", "--itemize-changes", *directories], text=True)
        took_s = time.monotonic() - begun_s
        if (count := output.count(">f")) != transfer_count:
            raise Failure(f"rsync transferred {count} files instead of {transfer_count}")
        self.target.check(f"/rsync/{tree}", files, checked)
        return took_s

    def _await_source_mount(self) -> None:
        """The change feed is ordered, so a mount that drops a cached name has received all earlier changes."""
        marker = self.source.mount_point / "marker"
        marker.mkdir()
        self.source.client.delete("/marker", recursive=True, skip_trash=True)
        wait_until(lambda: not marker.exists(), TIMEOUT_S, "the source's mount is up to date")

    @contextmanager
    def _recording_memory(self, name: str, side: Side) -> Iterator[None]:
        before = side.memory()
        yield
        leader = side.cluster.leader()
        self.record(f"{name}_leader_bytes_per_file", (side.memory()[leader] - before[leader]) / len(self.files))

    def first_pull(self) -> None:
        with self._recording_memory("source", self.source):
            self.source.fill(f"/{FULL}", self.files)
        with self._recording_memory("target", self.target):
            self.record("first_pull_s", self.pull(FULL, self.files, sample_of(self.files)))

    def compare_first_runs(self, count: int) -> None:
        files = generated(count)
        self.source.fill(f"/{SMALL}", files)
        self.record("small_files", count)
        self.record("small_first_pull_s", pull_s := self.pull(SMALL, files, sample_of(files)))
        self.record("small_first_rsync_s", rsync_s := self.rsync(SMALL, files, sample_of(files), count))
        self.record("small_first_speedup", rsync_s / pull_s)

    def compare_rounds(self, round_count: int, change_count: int) -> None:
        self.target.fill(f"/rsync/{FULL}", self.files)
        self.record("unchanged_pull_s", self.pull(FULL, self.files, ()))
        self.record("unchanged_cold_rsync_s", self.rsync(FULL, self.files, (), 0))
        self.record("changes", change_count)
        chosen = random.Random(1).sample(list(self.files), round_count * change_count)
        times: dict[str, list[float]] = {"pull": [], "rsync": []}
        for number in range(round_count):
            changed = self._change(chosen[number::round_count])
            for tool in sorted(times, reverse=number % 2 == 1):
                if tool == "pull":
                    times[tool].append(self.pull(FULL, self.files, changed))
                else:
                    times[tool].append(self.rsync(FULL, self.files, changed, len(changed & self.files.keys())))
                self.record(f"round_{number + 1}_{tool}_s", times[tool][-1])
        self.record("median_pull_s", pull_s := statistics.median(times["pull"]))
        self.record("median_rsync_s", rsync_s := statistics.median(times["rsync"]))
        self.record("median_speedup", rsync_s / pull_s)

    def _change(self, paths: list[str]) -> set[str]:
        """Make one change at or next to each path, and return the affected paths."""
        client, files, changed = self.source.client, self.files, set()
        for index, path in enumerate(paths):
            new_path = f"{path}.new"
            match index % 10:
                case 0:
                    client.rename(f"/{FULL}/{path}", f"/{FULL}/{new_path}")
                    files[new_path] = files.pop(path)
                    changed |= {path, new_path}
                case 1:
                    client.delete(f"/{FULL}/{path}")
                    del files[path]
                    changed.add(path)
                case kind:
                    written = new_path if kind == 2 else path
                    files[written] = os.urandom(len(files[path]))
                    client.put(files[written], f"/{FULL}/{written}", overwrite=True)
                    changed.add(written)
        return changed


def measure(directory: Path, given: argparse.Namespace) -> dict[str, float]:
    with ExitStack() as stack:
        source, target = (Side(stack, directory / name, given.nodes) for name in ("source", "target"))
        run = Run(source, target, directory / "mirror.key", given.files)
        run.first_pull()  # while the masters have no freed memory to reuse
        for side in source, target:
            stack.enter_context(cluster_mount(side.cluster, "/", side.mount_point))
        run.compare_first_runs(min(given.first_files, given.files))
        run.compare_rounds(given.rounds, given.changes)
        return run.figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale mirror", description=__doc__)
    for name, default, text in (
        ("--files", 200_000, "files in the full-size tree"),
        ("--first-files", 20_000, "files in the comparison of first runs, at most --files"),
        ("--rounds", 3, "incremental runs of each command"),
        ("--changes", 100, "changes per round"),
        ("--nodes", 3, "masters, and chunk servers, in each cluster"),
    ):
        parser.add_argument(name, type=int, default=default, metavar="N", help=f"{text} (default: {default})")
    parser.add_argument("--directory", type=Path, help="where to create the clusters (default: a temporary directory)")
    given = parser.parse_args()
    if min(given.files, given.first_files, given.rounds, given.changes, given.nodes) < 1:
        parser.error("all numbers must be at least 1")
    if given.files < given.rounds * given.changes:
        parser.error("--files must be at least --rounds times --changes")
    if not is_mountable() or not shutil.which("rsync"):
        sys.exit("FAILED: this benchmark requires root, /dev/fuse and rsync")
    exit_on_signals()
    try:
        with tempfile.TemporaryDirectory(prefix="dfs-bench-", dir=given.directory) as directory:
            figures = measure(Path(directory).resolve(), given)
    except (Failure, DfsError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"FAILED: {error}")
    print(json.dumps(figures, indent=2))


if __name__ == "__main__":
    with noise_checked("mirror"):
        main()
