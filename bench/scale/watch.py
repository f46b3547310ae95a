"""Measure `dfs watch` on a large tree: its start, its memory and CPU time, and the delay of its events.

The cluster has three masters. The delay runs from the return of a put or a record append until its line is read. In
the busy phase, one client stores batches of empty files in another directory as fast as it can.

Results for 100,000 files, while other processes used a CPU: all are reported after 1.3 s. The idle command has an RSS
of 83 MiB and uses 0.15% of one core, or 1.3% beside 6,750 new files per second elsewhere. The longest delay was 29 ms
for a put, and 430 ms for an append.
"""

import argparse
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from bench.harness.machine import noise_checked
from bench.harness.signals import exit_on_signals
from bench.scale.serve import cpu_s, memory_mib
from dfs.client import DfsClient
from dfs.client.watch.schedule import RESCAN_PAUSE_S, TAIL_REPORT_S
from dfs.testing.cluster import ClusterUnderTest

DIRECTORY_SIZE: Final = 1000  # files
TIMEOUT_S: Final = 60.0


def fill(client: DfsClient, directory: str, count: int) -> None:
    client.make_directory(directory, parents=True)
    client.put_many({f"{directory}/upload-{number:08}.jpg": b"" for number in range(count)})


def show_delays(name: str, change: Callable[[], object], lines: IO[bytes], count: int) -> None:
    delays_s = []
    for _ in range(count):
        time.sleep(random.uniform(0, 0.5))
        change()
        begun_s = time.monotonic()
        lines.readline()
        delays_s.append(time.monotonic() - begun_s)
    print(f"delay of {name}: median {1000 * statistics.median(delays_s):.0f} ms, longest {1000 * max(delays_s):.0f} ms")


def show_load(name: str, pid: int, work: Callable[[int], None], duration_s: float) -> None:
    count, begun_s, begun_cpu_s = 0, time.monotonic(), cpu_s(pid)
    while not count or time.monotonic() - begun_s < duration_s:
        work(count := count + 1)
    share = (cpu_s(pid) - begun_cpu_s) / (time.monotonic() - begun_s)
    print(f"{name}: {share:.2%} of one core, RSS {memory_mib(pid, 'Rss'):.0f} MiB")


def measure(cluster: ClusterUnderTest, client: DfsClient, given: argparse.Namespace) -> None:
    for start in range(0, given.files, DIRECTORY_SIZE):
        fill(client, f"/watched/{start}", min(DIRECTORY_SIZE, given.files - start))
    client.put(b"", "/watched/0/log")
    command = [sys.executable, "-P", "-m", "dfs", "watch", "--initial", "/watched"]
    environ, begun_s = {**os.environ, "DFS_CONFIG": str(cluster.config_path)}, time.monotonic()
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            for _ in range(given.files + 1):
                process.stdout.readline()
            print(f"{given.files} files reported after {time.monotonic() - begun_s:.1f} s")
            time.sleep(TAIL_REPORT_S + 2 * given.files * RESCAN_PAUSE_S)  # until the second listing has ended
            show_load("idle", process.pid, lambda _: time.sleep(0.1), given.seconds)
            show_load("busy", process.pid, lambda it: fill(client, f"/busy/{it}", DIRECTORY_SIZE), given.seconds)
            print(f"busy: {client.stat('/busy').file_count / given.seconds:.0f} files per second elsewhere")
            show_delays("a put", lambda: client.put(b"x", "/watched/new", overwrite=True), process.stdout, given.events)
            show_delays("an append", lambda: client.append_record("/watched/0/log", b"x"), process.stdout, given.events)
        finally:
            process.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale watch", description=__doc__)
    parser.add_argument("--files", type=int, default=100_000, help="files in the watched tree (default: 100000)")
    parser.add_argument("--seconds", type=float, default=20.0, help="of the idle and the busy phase (default: 20)")
    parser.add_argument("--events", type=int, default=30, help="timed events of each kind (default: 30)")
    given = parser.parse_args()
    if min(given.files, given.seconds, given.events) <= 0:
        parser.error("all values must be positive")
    exit_on_signals()
    with (
        tempfile.TemporaryDirectory(prefix="dfs-bench-") as directory,
        ClusterUnderTest(Path(directory), chunk_servers=3) as cluster,
        cluster.client(timeout_s=TIMEOUT_S) as client,
    ):
        cluster.wait_settled()
        measure(cluster, client, given)


if __name__ == "__main__":
    with noise_checked("watch"):
        main()
