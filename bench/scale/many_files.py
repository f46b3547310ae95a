"""Store many small files in a real cluster with three chunk servers, restart it twice, and verify a sample.

Run `python -m bench scale many_files FILES`. The files have distinct content, and are stored with `put_many`, 1,000 per
directory, which packs them into one chunk. A second process changes one file every 50 ms; a stall is the latency of its
slowest change.

The first restart follows a SIGKILL of all nodes, so the masters replay the journal since their last checkpoint. The
second follows a new checkpoint. Each lasts until the cluster is healthy and has answered a read.

At the end, one client calls this cluster and an empty one in turns. Below a ratio of 1, this one is slower.
"""

import argparse
import io
import json
import multiprocessing
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

from bench.harness.machine import noise_checked
from bench.harness.signals import exit_on_signals
from dfs.client import ClusterAccess, DfsClient
from dfs.client.packs import HeldItem
from dfs.config import MIB
from dfs.errors import DfsError
from dfs.testing.cluster import ClusterUnderTest

PER_DIRECTORY: Final = 1_000
FILE_SIZE: Final = 100  # bytes
SAMPLE: Final = 1_000  # files that are read back
PROBE_INTERVAL_S: Final = 0.05
REPORT_EVERY: Final = 250_000  # files
TIMEOUT_S: Final = 600.0
CALL_COUNT: Final = 2_000  # of each kind
CALLS: Final[dict[str, Callable[[DfsClient, str], object]]] = {
    "put": lambda client, path: client.put(content_of(0), path),
    "stat": lambda client, path: client.stat(path),
    "read": lambda client, path: client.read_file(path),
    "rename": lambda client, path: client.rename(path, f"{path}.old"),
    "delete": lambda client, path: client.delete(f"{path}.old"),
    "mkdir": lambda client, path: client.make_directory(path),
}


def path_of(number: int) -> str:
    return f"/files/{number // PER_DIRECTORY:05d}/{number:08d}.dat"


def content_of(number: int) -> bytes:
    return b"%0*d" % (FILE_SIZE, number)


def note(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def items(count: int) -> Iterator[HeldItem]:
    label, begun_s = Path("generated"), time.monotonic()
    for number in range(count):
        if number and number % REPORT_EVERY == 0:
            note(f"{number:,} files after {time.monotonic() - begun_s:.0f} s")
        yield HeldItem(label, path_of(number), content_of(number))


def probe(access: ClusterAccess, parent: Connection) -> None:
    """Change a file repeatedly. Answer each message with the slowest change since the last one."""
    with DfsClient(access, timeout_s=TIMEOUT_S) as client:
        slowest_s = 0.0
        while True:
            begun_s = time.monotonic()
            client.touch("/probe")
            slowest_s = max(slowest_s, time.monotonic() - begun_s)
            if parent.poll(PROBE_INTERVAL_S):
                parent.send(slowest_s)
                slowest_s = 0.0
                parent.recv()


class Run:
    """One run of the benchmark. `figures` collects the results by name."""

    def __init__(self, cluster: ClusterUnderTest, count: int) -> None:
        self.cluster, self.count = cluster, count
        self.figures: dict[str, float] = {"files": count}

    def masters(self) -> list[Path]:
        pids = self.cluster.local.pids()
        return [Path("/proc") / str(pids[master.name]) for master in self.cluster.config.masters]

    def memory(self) -> int:
        """Return the resident memory of the largest master, in bytes."""
        pages = max(int((master / "statm").read_text().split()[1]) for master in self.masters())
        return pages * os.sysconf("SC_PAGE_SIZE")

    def cpu_s(self) -> float:
        """Return the CPU time of the busiest master, excluding its child processes."""
        fields = ((master / "stat").read_text().rpartition(")")[2].split() for master in self.masters())
        return max(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")

    @contextmanager
    def phase(self, name: str, prober: Connection) -> Iterator[None]:
        """Record the duration of a block, and the longest stall during it."""
        note(f"{name} ...")
        prober.send(None)
        prober.recv()
        begun_s = time.monotonic()
        yield
        self.figures[f"{name}_s"] = time.monotonic() - begun_s
        prober.send(None)
        self.figures[f"{name}_stall_s"] = prober.recv()

    def fill(self, client: DfsClient, prober: Connection) -> None:
        empty, figures, idle_s, own_s = self.memory(), self.figures, self.cpu_s(), time.process_time()
        with self.phase("fill", prober):
            client.put_many(items(self.count), parents=True)
        figures["fill_files_per_s"] = self.count / figures["fill_s"]
        figures["fill_master_cpu_s"], figures["fill_client_cpu_s"] = self.cpu_s() - idle_s, time.process_time() - own_s
        figures["master_memory_mib"] = self.memory() / MIB
        figures["master_bytes_per_file"] = (self.memory() - empty) / self.count

    def checkpoint(self, client: DfsClient, prober: Connection) -> None:
        with self.phase("snapshot_and_change", prober):
            client.snapshots.create("/files", "before-restart")
            client.touch(path_of(0))
        with self.phase("checkpoints", prober):
            for master in self.cluster.config.masters:
                self.figures["checkpoint_mib"] = client.admin.write_checkpoint(master.address).size / MIB

    def restart(self, name: str) -> None:
        note(f"{name} ...")
        for node in self.cluster.names():
            self.cluster.kill(node)
        begun_s = time.monotonic()
        self.cluster.local.up(TIMEOUT_S, report=note)
        with self.cluster.client(timeout_s=TIMEOUT_S) as client:
            found = client.stat("/files").file_count
            self.figures[f"{name}_s"], self.figures[f"{name}_master_cpu_s"] = time.monotonic() - begun_s, self.cpu_s()
            self.figures[f"{name}_master_memory_mib"] = self.memory() / MIB
            if found != self.count:
                sys.exit(f"FAILED: {found} of {self.count} files exist after the restart")
            sample = {0, self.count - 1, *random.Random().sample(range(self.count), min(SAMPLE, self.count))}
            for number in sample:
                client.get(path_of(number), content := io.BytesIO())
                if content.getvalue() != content_of(number):
                    sys.exit(f"FAILED: {path_of(number)} has the wrong content")
            self.figures["files_verified"] = len(sample)

    def compare_calls(self, empty: ClusterUnderTest) -> None:
        """Measure each kind of call in directories throughout the full cluster, and in one of the empty cluster."""
        numbers = random.Random(1).choices(range(self.count), k=min(CALL_COUNT, self.count))
        with self.cluster.client() as full_client, empty.client() as empty_client:
            for name, call in CALLS.items():
                full_s, empty_s = [], []
                for index, number in enumerate(numbers):
                    full_s.append(duration_s(call, full_client, f"{path_of(number)}.{index}"))
                    empty_s.append(duration_s(call, empty_client, f"/{index}"))
                self.figures[f"{name}_speed_ratio"] = statistics.median(empty_s) / statistics.median(full_s)

    @contextmanager
    def probed(self) -> Iterator[tuple[DfsClient, Connection]]:
        """Yield a client, and the connection to a process that runs `probe`."""
        prober, other_end = multiprocessing.Pipe()
        process = multiprocessing.get_context("spawn").Process(target=probe, args=(self.cluster.access, other_end))
        process.start()
        other_end.close()
        try:
            with self.cluster.client(timeout_s=TIMEOUT_S) as client:
                yield client, prober
        finally:
            process.kill()
            process.join()
            note(f"measured so far: {json.dumps(self.figures)}")


def duration_s(call: Callable[[DfsClient, str], object], client: DfsClient, path: str) -> float:
    begun_s = time.perf_counter()
    call(client, path)
    return time.perf_counter() - begun_s


def measure(directory: Path, count: int, masters: int) -> dict[str, float]:
    def new_cluster(name: str) -> ClusterUnderTest:
        (directory / name).mkdir()
        return ClusterUnderTest(directory / name, masters=masters, chunk_servers=3, chunk_size=64 * MIB)

    with new_cluster("full") as cluster:
        run = Run(cluster, count)
        with run.probed() as (client, prober):
            run.fill(client, prober)
        run.restart("restart_with_journal")
        with run.probed() as (client, prober):
            run.checkpoint(client, prober)
        run.restart("restart")
        with new_cluster("empty") as empty:
            run.compare_calls(empty)
        return run.figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale many_files", description=__doc__)
    parser.add_argument("files", type=int, help="number of files")
    parser.add_argument("--directory", type=Path, help="where to create the cluster (default: a temporary directory)")
    parser.add_argument("--masters", type=int, default=3, help="number of masters (default: 3)")
    given = parser.parse_args()
    if given.files < 1 or given.masters < 1:
        parser.error("the numbers of files and masters must be at least 1")
    exit_on_signals()
    try:
        with tempfile.TemporaryDirectory(prefix="dfs-bench-", dir=given.directory) as directory:
            figures = measure(Path(directory), given.files, given.masters)
    except (DfsError, OSError, EOFError) as error:
        sys.exit(f"FAILED: {error!r}")
    print(json.dumps({name: round(value, 2) for name, value in figures.items()}, indent=2))


if __name__ == "__main__":
    with noise_checked("many_files"):
        main()
