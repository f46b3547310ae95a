"""Compare the cold start and large puts of a chunk server on emulated hard disks with those of another checkout.

Only the chunk server differs between the two sides: they share its disks, one master of the baseline, and the client.
Replica files are sparse, because a start does not read their data. See bench.harness.hard_disk for the disks.
Usage, as root: python -m bench scale hard_disks BASELINE

A start lasts from an empty page cache until the leader has the report. The file systems are new, so an aged disk needs
more seeks to list its directories.

Results of one run each, on two cores that other programs also used, with three disks and 30,000 replicas of 3 MiB (and,
with `--size 40000`, of 40 KB in volumes): 260.8 s (7.9 s) for the baseline 354a3d2e, which reads every footer; 91.6 s
(2.7 s) without an index; 2.5 s (3.0 s) after a clean stop; and 2.4 s (2.6 s) after `kill -9`. With all large replicas
on one disk, a start takes 5.2 s. By the busy time of the busiest disk, one put of 128 MiB reaches 348 MiB/s on both
sides, and four concurrent puts reach 454 MiB/s against the baseline's 445 (medians of 5 rounds).
"""

import argparse
import contextlib
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from bench.harness.hard_disk import HardDisk, is_available
from bench.harness.machine import noise_checked
from dfs.admin.local.ports import free_ports
from dfs.chunk.storage.layout import encode_footer
from dfs.chunk.storage.store import FileStore
from dfs.client import DfsClient
from dfs.config import GIB, MIB
from dfs.net.security.secret_file import make_secret
from dfs.rules.checksum import block_checksums, crc32c
from dfs.rules.ids import new_chunk_handle
from dfs.rules.small_data import VOLUME_CHUNK_MAX
from dfs.testing.cluster import wait_until
from dfs.testing.replicas import path_of, put

ROOT: Final = Path(__file__).parent.parent.parent
DISK_SIZE: Final = 64 * GIB
WAIT_S: Final = 3600.0
SETTLE_S: Final = 6.0  # ext4 prefetches its block bitmaps at a random time in the first 5 s after a mount
CONFIG: Final = """
[cluster]
name = bench
secret_file = secret
run_dir = run
replication = 1
scrub_period = 0 s
backup_interval = 0 s
compaction = no
[master:m1]
address = 127.0.0.1:{0}
raft_address = 127.0.0.1:{1}
data_dir = m1
[chunk:c1]
address = 127.0.0.1:{2}
data_dirs = {data_dirs}
"""


class Server:
    """The disks and the configuration of a cluster with one chunk server."""

    def __init__(self, directory: Path, disk_count: int) -> None:
        self.directory, self.config = directory, directory / "cluster.ini"
        self.disks = [HardDisk(directory / f"disk{number}", DISK_SIZE) for number in range(disk_count)]
        self.data_dirs = [disk.path / "dfs" for disk in self.disks]
        self.config.write_text(CONFIG.format(*free_ports(3), data_dirs=", ".join(map(str, self.data_dirs))))
        make_secret(directory / "secret")

    @contextlib.contextmanager
    def mounted(self, *, is_slow: bool = True) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for disk in self.disks:
                stack.enter_context(disk.mounted(is_slow=is_slow))
            yield

    @contextlib.contextmanager
    def running(self, checkout: Path, role: str, name: str, event: str = "") -> Iterator[subprocess.Popen[bytes]]:
        """Run a daemon from a checkout, and wait until it has logged `event`."""
        log = self.directory / f"{name}.log"
        command = [sys.executable, "-m", "dfs", role, "--name", name, "--config", str(self.config)]
        with log.open("wb") as output, subprocess.Popen(command, cwd=checkout, stderr=output) as process:
            try:
                wait_until(lambda: event in log.read_text() or process.poll() is not None, WAIT_S, f"{name} starts")
                if process.poll() is not None:
                    raise SystemExit(log.read_text())
                yield process
            finally:
                process.terminate()

    def chunk_server(self, checkout: Path) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
        return self.running(checkout, "chunk", "c1", " reported ")

    @contextlib.contextmanager
    def timed(self, what: str, results: dict[str, float]) -> Iterator[None]:
        began_s, busy_s = time.monotonic(), sum(disk.busy_s for disk in self.disks)
        yield
        results[what], busy_s = time.monotonic() - began_s, sum(disk.busy_s for disk in self.disks) - busy_s
        print(f"{what:40}{results[what]:8.1f} s; all disks together were busy for {busy_s:.1f} s", flush=True)


def fill(server: Server, count: int, size: int) -> None:
    data, now_ms = bytes(size), time.time_ns() // 1_000_000
    handles = [new_chunk_handle(now_ms) for _ in range(count)]  # the master keeps recent chunks that it does not know
    checksums, crc = block_checksums(data), crc32c(data)
    with contextlib.closing(FileStore(server.data_dirs, "bench", disk_reserve=0, fsync=False)) as store:
        if size <= VOLUME_CHUNK_MAX:
            for handle in handles:
                put(store, data, handle)
            return
    paths = {it: path_of(server.data_dirs[number % len(server.disks)], it) for number, it in enumerate(handles)}
    for path in paths.values():  # like the server, so that the inodes are allocated in the same way
        draft = path.parents[2] / "tmp" / path.name
        draft.touch()
        draft.rename(path)
    for handle in random.sample(handles, count):  # without data between them, consecutive footers would be adjacent
        with paths[handle].open("r+b") as file:
            os.pwrite(file.fileno(), encode_footer(handle, size, crc, checksums), size)


def put_files(server: Server, count: int, size: int) -> tuple[float, float]:
    """Put files concurrently. Return the MiB per second, and per second of work of the busiest disk.

    The second figure is the limit that the disks set, and hardly depends on other load on the machine.
    """
    data = os.urandom(size)
    with DfsClient.connect(server.config) as client, ThreadPoolExecutor(count) as pool:
        client.put(data[:MIB], f"/{os.urandom(8).hex()}")  # waits until the server takes writes
        began_s, before_s = time.monotonic(), [disk.busy_s for disk in server.disks]
        list(pool.map(lambda _: client.put(data, f"/{os.urandom(8).hex()}"), range(count)))
        lasted_s = time.monotonic() - began_s
    busy_s = max(disk.busy_s - was_s for disk, was_s in zip(server.disks, before_s, strict=True))
    return count * size / MIB / lasted_s, count * size / MIB / (busy_s or lasted_s)


def measure_starts(server: Server, baseline: Path) -> None:
    times: dict[str, float] = {}
    with server.mounted(), server.timed("listing the directories", times), ThreadPoolExecutor(64) as pool:
        list(pool.map(lambda path: list(os.walk(path)), server.data_dirs))
    starts = (
        ("start of the baseline", baseline),
        ("start without an index", ROOT),
        ("start after a clean stop", ROOT),
        ("start after kill -9", ROOT),
    )
    for what, checkout in starts:
        with server.mounted(), contextlib.ExitStack() as stack:
            with server.timed(what, times):
                process = stack.enter_context(server.chunk_server(checkout))
            if what == starts[2][0]:
                put_files(server, 30, 3 * MIB)
                process.kill()
    for what, _ in starts[2:]:
        print(f"{what}: {times[starts[0][0]] / times[what]:.1f} times as fast as the baseline")


def measure_puts(server: Server, baseline: Path, rounds: int, size: int) -> None:
    rates: dict[tuple[int, str], list[tuple[float, float]]] = {}
    for number in range(rounds):
        for side, checkout in (("baseline", baseline), ("this checkout", ROOT))[:: 1 if number % 2 else -1]:
            with server.mounted(), server.chunk_server(checkout):
                time.sleep(SETTLE_S)
                for count in (1, 4):
                    rates.setdefault((count, side), []).append(put_files(server, count, size))
    for (count, side), found in sorted(rates.items()):
        columns = zip(*found, strict=True)
        real, limit = (f"{statistics.median(it):.0f} ({min(it):.0f} to {max(it):.0f})" for it in columns)
        print(f"{count} concurrent puts, {side:14} MiB/s: {real}; by the busiest disk: {limit}")


@contextlib.contextmanager
def new_server(baseline: Path, disk_count: int) -> Iterator[Server]:
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as directory:
        server = Server(Path(directory), disk_count)
        with server.running(baseline, "master", "m1"):
            yield server


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale hard_disks", description=__doc__)
    parser.add_argument("baseline", type=Path, help="the checkout to compare with")
    parser.add_argument("--disks", type=int, default=3)
    parser.add_argument("--replicas", type=int, default=30_000, help="on all disks together; 0 skips the starts")
    parser.add_argument("--size", type=int, default=3 * MIB, help="bytes per replica")
    parser.add_argument("--rounds", type=int, default=5, help="of puts on each side")
    parser.add_argument("--put-size", type=int, default=128 * MIB, help="bytes per file")
    given = parser.parse_args()
    if not is_available():
        raise SystemExit("emulated disks need root, FUSE and loop devices")
    if given.replicas:
        with new_server(given.baseline, given.disks) as server:
            with server.mounted(is_slow=False):
                with server.chunk_server(given.baseline):
                    put_files(server, 1, MIB)  # empty masters beside existing replicas would be read-only
                fill(server, given.replicas, given.size)
            measure_starts(server, given.baseline)
    if given.rounds:
        with new_server(given.baseline, given.disks) as server:
            measure_puts(server, given.baseline, given.rounds, given.put_size)


if __name__ == "__main__":
    with noise_checked("hard_disks"):
        main()
