"""Age a cluster with databases, a disk image, a log and small files, and report what that costs.

Usage: python -m bench scale aging [--scale N] [--seconds S] [--directory DIR]. It needs root, FUSE, fio and PostgreSQL.
The exit code is 1 if a workload fails or a target is missed.

Three masters, three chunk servers and a mount run with short intervals for compaction and garbage, and without a trash.
First, fio alone overwrites each 4 KiB block of an image once, in random order, with an `fsync` after each write. Then
fio, SQLite, pgbench, a log, small files and snapshots run together for twelve minutes, and each checks its own data.

Write amplification is the bytes that one chunk server and one follower pass to write system calls (`wchar`), divided by
those that fio wrote, from the first phase until the cluster has settled. Settled disk use is the allocated size of the
chunk servers' directories, without garbage that a backup pins, divided by the replicated bytes of files and snapshots.
Peaks of disk use and of the masters' largest resident set are sampled every 2 seconds during the mixed load.

Results at scale 1 and 10, run concurrently: an amplification of 6.7 and 10.0, of which the master has 2.2 and 2.3; 409
and 2,123 MiB of live data; peak disk use of 1,287 and 4,883 MiB; peak master memory of 275 and 327 MiB. Scale 1 misses
the target for disk use, because the ballast and the garbage in volumes take 72 MiB per server. Masters add to the
amplification because a 4 KiB write is an inline chunk in the Raft log, whose segments are zero-filled first. Their
memory hardly depends on the scale, because most of it is in bounded buffers.
"""

import argparse
import contextlib
import hashlib
import itertools
import json
import os
import random
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.demo import PRODUCTION
from bench.harness.costs import scrape
from bench.harness.machine import noise_checked
from dfs.client import DfsClient
from dfs.config import MIB
from dfs.testing.cluster import ClusterUnderTest, wait_until

SETTINGS: Final = {  # time runs faster than with the defaults; frequent passes are the worst case for amplification
    **PRODUCTION,
    "compaction_interval": "3 s",
    "garbage_grace": "5 s",
    "trash_keep": "0 s",
    "scrub_period": "0 s",
}
BLOCK: Final = 4096
IMAGE_SIZE: Final = 16 * MIB  # these sizes are multiplied by the scale
ROWS, ROW_SIZE = 4_000, 1_000
SMALL_FILES: Final = 300
SNAPSHOT_EVERY_S, SNAPSHOTS_KEPT = 15.0, 3
SAMPLE_S: Final = 2.0
SAMPLES_SHOWN: Final = 24
SETTLE_S: Final = 300.0
AMPLIFICATION_MAX, SETTLED_MAX = 10.0, 1.5
GROWTH_MAX: Final = 1.1  # of a peak, in the last third of the mixed workload
POSTGRES_USER: Final = "postgres"
MASTERS, SERVERS = ("m1", "m2", "m3"), ("c1", "c2", "c3")


class Failure(Exception):
    """A workload got an error or read back wrong data."""


@dataclass(frozen=True, slots=True)
class Sample:
    """The cluster at one moment. Sizes are in bytes; `live` and `disk` include replicas."""

    at_s: float
    phase: str
    memory: int  # of the largest master
    extents: int
    chunks: int
    live: int  # in files, the trash and snapshots
    disk: int


def run(*command: str | Path, user: str | None = None) -> str:
    done = subprocess.run(
        [str(word) for word in command], capture_output=True, text=True, user=user, cwd="/", check=False
    )
    if done.returncode:
        raise Failure(f"{Path(command[0]).name} exited with {done.returncode}: {(done.stderr or done.stdout)[-600:]}")
    return done.stdout


def postgres_directory() -> Path | None:
    found = [shutil.which("initdb"), *sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), reverse=True)]
    return next((Path(path).resolve().parent for path in found if path), None)


class Aging:
    """The workloads on one mounted cluster. Each checks its own data and returns a line for the report."""

    def __init__(
        self, cluster: ClusterUnderTest, client: DfsClient, directory: Path, scale: int, mixed_s: float
    ) -> None:
        self.cluster, self.client, self.directory, self.scale = cluster, client, directory, scale
        self.root = directory / "mount" / "aging"
        self.mixed_s = mixed_s
        self.phase, self.began_s = "start", time.monotonic()
        self.samples: list[Sample] = []
        self.slowest_fsync_s: dict[str, float] = {}
        self._stop = threading.Event()
        self._empty_size = self.disk_size()

    # --- measurements

    def disk_size(self) -> int:
        """Return the space that the chunk servers' files occupy."""
        size = 0
        for server in self.cluster.config.chunk_servers:
            for path in server.data_dirs[0].rglob("*"):
                with contextlib.suppress(FileNotFoundError):
                    size += path.stat().st_blocks * 512
        return size

    def process_figures(self, names: Sequence[str], file: str, key: str) -> list[int]:
        pids = self.cluster.local.pids()
        texts = [Path(f"/proc/{pids[name]}/{file}").read_text(encoding="ascii") for name in names]
        return [int(re.findall(rf"^{key}:\s+(\d+)", text, re.MULTILINE)[0]) for text in texts]

    def written(self) -> tuple[int, int]:
        """Return the bytes that an average chunk server and a follower have passed to write system calls.

        A chunk server's `wchar` includes the reads that it serves with sendfile, so those are subtracted. The leader's
        would include the replication traffic. `write_bytes` is no alternative: it counts a whole page cache folio,
        which may have hundreds of KiB, for each small write.
        """
        servers, masters = (self.process_figures(names, "io", "wchar") for names in (SERVERS, MASTERS))
        samples = [one for server in self.cluster.config.chunk_servers for one in scrape(server.metrics_address)]
        sent = sum(int(one.value) for one in samples if one.name == "dfs_chunk_sent_bytes_total")
        return (sum(servers) - sent) // len(servers), min(masters)

    def sample(self) -> Sample:
        status = self.client.cluster_status()
        usage, memory = status.compaction.usage, 1024 * max(self.process_figures(MASTERS, "status", "VmRSS"))
        live = 0 if usage is None else usage.live_stored_size + usage.trash_stored_size + usage.snapshot_stored_size
        counts = status.compaction.extent_count, status.space.chunk_count
        at_s, disk = time.monotonic() - self.began_s, self.disk_size() - self._empty_size
        return Sample(at_s, self.phase, memory, *counts, live, disk)

    @contextlib.contextmanager
    def sampling(self) -> Iterator[None]:
        stop = threading.Event()

        def sample() -> None:
            while not stop.wait(SAMPLE_S):
                self.samples.append(self.sample())

        with ThreadPoolExecutor(1) as pool:
            sampler = pool.submit(sample)
            try:
                yield
            finally:
                stop.set()
            sampler.result()

    def settle(self) -> Sample:
        """Wait until the compactor has nothing to do, the garbage is deleted and disk use has stopped falling."""
        self.phase, history = "settling", []

        def is_settled() -> bool:
            status = self.client.cluster_status()
            compaction, space = status.compaction, status.space
            is_busy = compaction.state == "running" or compaction.is_usage_stale or space.unlinked_count
            is_busy = is_busy or space.garbage_stored_size > status.backup.pinned_size
            history.append(None if is_busy else (compaction.copied_size, self.disk_size()))
            return len(history) >= 4 and history[-1] is not None and len(set(history[-4:])) == 1

        wait_until(is_settled, SETTLE_S, "the cluster has settled", interval_s=SAMPLE_S)
        return self.sample()

    # --- workloads

    def fio(self, *options: str) -> int:
        """Write random blocks of the image with an fsync after each; return the bytes written."""
        common = f"--filename={self.root / 'image'}", f"--size={IMAGE_SIZE * self.scale}", f"--bs={BLOCK}"
        fixed = "--name=aging", "--rw=randwrite", "--fsync=1", "--verify=crc32c", "--verify_state_save=0"
        text = run("fio", *common, *fixed, "--verify_fatal=1", "--output-format=json", *options)
        (job,) = json.loads(text[text.index("{") :])["jobs"]
        if "--verify_only" not in options:
            self.slowest_fsync_s[f"fio, {self.phase}"] = job["sync"]["lat_ns"]["max"] / 1e9
        return int(job["write"]["io_bytes"])

    def image(self) -> str:
        written = self.fio(f"--runtime={self.mixed_s:.0f}", "--time_based", "--do_verify=0", "--rate_iops=100")
        return f"{written // BLOCK} writes"

    def sqlite(self) -> str:
        rng, rows, count = random.Random(1), ROWS * self.scale, 0
        with contextlib.closing(sqlite3.connect(self.root / "sqlite.db")) as database:
            expected = {key: rng.randbytes(ROW_SIZE) for key in range(rows)}
            with database:
                database.execute("create table t (key integer primary key, value blob)")
                database.executemany("insert into t values (?, ?)", expected.items())
            while not self._stop.is_set():
                began_s = time.monotonic()
                with database:
                    for key in rng.sample(range(rows), 4):
                        expected[key] = rng.randbytes(ROW_SIZE)
                        database.execute("update t set value = ? where key = ?", (expected[key], key))
                slowest_s = self.slowest_fsync_s.get("SQLite transaction", 0.0)
                self.slowest_fsync_s["SQLite transaction"] = max(slowest_s, time.monotonic() - began_s)
                count += 1
        with contextlib.closing(sqlite3.connect(self.root / "sqlite.db")) as database:
            is_sound = database.execute("pragma integrity_check").fetchall() == [("ok",)]
            if not is_sound or dict(database.execute("select * from t")) != expected:
                raise Failure("the database does not hold what was committed")
        return f"{count} transactions"

    @contextlib.contextmanager
    def postgres(self, programs: Path) -> Iterator[Callable[[], str]]:
        """Run a PostgreSQL server with its data directory on the mount, and yield the pgbench workload."""
        data, sockets = self.root / "postgres", self.directory / "sockets"
        for path in (data, sockets):
            path.mkdir(mode=0o700)
            shutil.chown(path, POSTGRES_USER)

        def call(program: str, *arguments: str | Path) -> str:
            return run(programs / program, *arguments, user=POSTGRES_USER)

        def pgbench() -> str:
            text = call("pgbench", "-h", sockets, "-c", "2", "-T", f"{self.mixed_s:.0f}", "postgres")
            query = "select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)"
            if call("psql", "-h", sockets, "-Atc", query, "postgres").strip() != "t":
                raise Failure("the balances do not add up to the history")
            return "{} transactions".format(*re.findall(r"actually processed: (\d+)", text))

        call("initdb", "--data-checksums", "--no-sync", "--wal-segsize=4", "-D", data)
        options = (
            f"-k {sockets} -c listen_addresses= -c shared_buffers=16MB -c checkpoint_timeout=30 -c max_wal_size=64MB"
        )
        call("pg_ctl", "start", "-w", "-t", "300", "-D", data, "-l", sockets / "log", "-o", options)
        try:
            call("pgbench", "-h", sockets, "-i", "-q", "-s", str(self.scale), "postgres")
            yield pgbench
        finally:
            call("pg_ctl", "stop", "-w", "-t", "300", "-D", data)
        call("pg_checksums", "--check", "-D", data)

    def log(self) -> str:
        """Each line becomes an extent of its own, as in a log that gets a line every few minutes."""
        lines: list[bytes] = []
        while not self._stop.wait(0.05):
            lines.append(b"%8d %s\n" % (len(lines), b"." * 90))
            self.client.append(lines[-1], "/aging/log")
        if self.client.read_file("/aging/log")[1] != b"".join(lines):
            raise Failure("the log does not hold what was appended")
        return f"{len(lines)} lines in {self.client.stat('/aging/log').extent_count} extents"

    def churn(self) -> str:
        """Replace random small files in packed batches, so that most of each shared chunk dies."""
        rng, count = random.Random(2), 0
        names = [f"/aging/small/{number}" for number in range(SMALL_FILES * self.scale)]
        expected: dict[str, bytes] = {}
        while not self._stop.wait(0.5):
            batch = {name: rng.randbytes(rng.randint(1_000, 30_000)) for name in rng.sample(names, 60)}
            self.client.put_many(batch, overwrite=True, parents=True)
            expected |= batch
            count += len(batch)
        if self.client.get_many(expected) != expected:
            raise Failure("a small file does not hold what was stored")
        return f"{count} files stored"

    def snapshots(self) -> str:
        """Keep the last few snapshots, and check that the image in each does not change while it exists."""
        digests: dict[str, bytes] = {}

        def digest(name: str) -> bytes:
            return hashlib.sha256(self.client.read_file(f"/aging/.snapshot/{name}/image")[1]).digest()

        for number in itertools.count():
            if self._stop.wait(SNAPSHOT_EVERY_S):
                break
            self.client.snapshots.create("/aging", name := f"s{number}")
            digests[name] = digest(name)
            if number >= SNAPSHOTS_KEPT:
                if digest(oldest := f"s{number - SNAPSHOTS_KEPT}") != digests[oldest]:
                    raise Failure(f"snapshot {oldest} has changed")
                self.client.snapshots.remove("/aging", oldest)
        return f"{len(digests)} taken"

    # --- the run

    def random_writes(self) -> tuple[float, float]:
        """Overwrite each block of the image once; return the amplification of the chunk servers and of the masters."""
        self.client.put(os.urandom(IMAGE_SIZE * self.scale), "/aging/image", parents=True)
        self.phase, before = "alone", self.written()
        size = self.fio("--do_verify=0")
        self.settle()
        servers, masters = ((now - then) / size for then, now in zip(before, self.written(), strict=True))
        self.fio("--verify_only")
        return servers, masters

    def mixed(self, programs: Path) -> list[str]:
        """Run all workloads at the same time, print their results and return their errors."""
        self.phase, errors = "loading", []
        with self.postgres(programs) as pgbench, ThreadPoolExecutor(6) as pool:
            self.phase = "mixed"
            works = self.image, self.sqlite, pgbench, self.log, self.churn, self.snapshots
            futures = [pool.submit(work) for work in works]
            try:
                time.sleep(self.mixed_s)
            finally:
                self._stop.set()
            for work, future in zip(works, futures, strict=True):
                if (error := future.exception()) is not None:
                    errors.append(f"{work.__name__}: {error}")
                print(f"{work.__name__:<10} {'FAILED' if error else future.result()}", flush=True)
        self.fio("--verify_only")
        return errors


@contextlib.contextmanager
def mounted(cluster: ClusterUnderTest, point: Path) -> Iterator[None]:
    point.mkdir()
    command = [sys.executable, "-P", "-m", "dfs", "mount", "--foreground", "-o", "allow_other", str(point)]
    process = subprocess.Popen(
        command, env={**os.environ, "DFS_CONFIG": str(cluster.config_path)}, stdout=subprocess.DEVNULL
    )
    try:
        wait_until(point.is_mount, 30, "the file system is mounted")
        yield
    finally:
        process.terminate()
        process.wait()


def print_samples(samples: Sequence[Sample]) -> None:
    print(
        f"\n{'seconds':>8} {'phase':<9} {'master MiB':>10} {'extents':>8} {'chunks':>7} {'live MiB':>9} {'disk MiB':>9}"
    )
    for one in samples[:: -max(1, len(samples) // SAMPLES_SHOWN)][::-1]:
        sizes = f"{one.live / MIB:>9.0f} {one.disk / MIB:>9.0f}"
        print(f"{one.at_s:>8.0f} {one.phase:<9} {one.memory / MIB:>10.0f} {one.extents:>8} {one.chunks:>7} {sizes}")


def check_growth(samples: Sequence[Sample]) -> list[str]:
    """Print the peaks in each third of the mixed workload, and return an error for each figure that still grows."""
    mixed, errors = [one for one in samples if one.phase == "mixed"], []
    thirds = [mixed[len(mixed) * part // 3 : len(mixed) * (part + 1) // 3] for part in range(3)]
    for name, field in ("master memory", "memory"), ("disk use", "disk"):
        peaks = [max((getattr(one, field) for one in third), default=0) for third in thirds]
        print(f"peak {name} in each third of the mixed workload:", *(f"{peak / MIB:.0f}" for peak in peaks), "MiB")
        if peaks[2] > GROWTH_MAX * max(peaks[:2]):
            errors.append(f"{name} has not leveled off")
    return errors


def measure(aging: Aging, programs: Path) -> list[str]:
    """Run the benchmark, print its report, and return the errors and missed targets."""
    with aging.sampling():
        servers, masters = aging.random_writes()
        print(f"write amplification per replica: {servers + masters:.1f}", end=" ")
        print(f"({servers:.1f} on chunk servers, {masters:.1f} on masters)", flush=True)
        errors = aging.mixed(programs)
        settled = aging.settle()
    print_samples([*aging.samples, settled])
    print()
    errors += check_growth(aging.samples)
    status = aging.client.cluster_status()
    ratio = (settled.disk - status.backup.pinned_size) / settled.live
    print(f"settled disk use: {ratio:.2f} times the {settled.live / MIB:.0f} MiB of live replicated bytes", end=", ")
    print(f"plus {status.backup.pinned_size / MIB:.0f} MiB that the metadata backup pins")
    dead = 0 if status.compaction.usage is None else status.compaction.usage.dead_stored_size
    rest = settled.disk - status.backup.pinned_size - settled.live - dead
    print(f"  the excess: {dead / MIB:.0f} MiB of dead bytes, {rest / MIB:.0f} MiB of ballast and garbage in volumes")
    print(
        f"compaction copied {status.compaction.copied_size / MIB:.0f} MiB into {status.compaction.copied_count} chunks"
    )
    for name, seconds in aging.slowest_fsync_s.items():
        print(f"slowest fsync ({name}): {1000 * seconds:.0f} ms")
    if servers + masters > AMPLIFICATION_MAX:
        errors.append(f"write amplification is above {AMPLIFICATION_MAX:g}")
    if ratio > SETTLED_MAX:
        errors.append(f"settled disk use is above {SETTLED_MAX:g}")
    return errors


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench scale aging", description=__doc__)
    parser.add_argument("--scale", type=int, default=1, help="multiplies the size of every data set")
    parser.add_argument("--seconds", type=int, default=720, help="duration of the mixed workload")
    parser.add_argument("--directory", type=Path, help="where to put the cluster; it must be on a disk, not in memory")
    given, programs = parser.parse_args(), postgres_directory()
    if min(given.scale, given.seconds) < 1:
        parser.error("--scale and --seconds must be at least 1")
    if os.geteuid() or not Path("/dev/fuse").exists() or not shutil.which("fio") or programs is None:
        parser.error("this benchmark needs root, /dev/fuse, fio and PostgreSQL")
    with tempfile.TemporaryDirectory(prefix="dfs-aging-", dir=given.directory) as name:
        directory = Path(name)
        directory.chmod(0o755)  # PostgreSQL does not run as root
        cluster = ClusterUnderTest(
            directory, chunk_servers=len(SERVERS), chunk_size=64 * MIB, settings=SETTINGS, has_metrics=True
        )
        with cluster, cluster.client() as client, mounted(cluster, directory / "mount"):
            try:
                errors = measure(Aging(cluster, client, directory, given.scale, given.seconds), programs)
            except Failure as error:
                errors = [str(error)]
    print(f"errors: {len(errors)}", *errors, sep="\n  ")
    return 1 if errors else 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # unwind the stack, so that the cluster is stopped
    with noise_checked("aging"):
        exit_code = main()
    sys.exit(exit_code)
