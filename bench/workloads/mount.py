"""Single system calls on a dfs mount, compared with a peer's mount.

The workloads do not call fsync. `close` on dfs still waits until the data is on three disks; a peer may return earlier.
The group is skipped without root and FUSE.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

from bench.demo import write_random
from bench.harness.aims import COLOCATED, DFS, MOUNTED, PEER
from bench.harness.clients import Step
from bench.harness.rounds import Measure, Site
from bench.harness.signals import signals_blocked
from bench.harness.targets import Endpoint, Target
from bench.workloads.calls import LARGE_SHARE, CallBenchmarks, Work, names, random_reads, small_files
from dfs.mount.device import DEVICE
from dfs.runtime.log import FILE_VARIABLE
from dfs.testing.cluster import ClusterUnderTest, wait_until

MOUNT_WAIT_S: Final = 30.0
WRITTEN_SHARE: Final = 16  # the repeatedly written and read file is this many times smaller than the large file


def is_mountable() -> bool:
    """Whether this process can mount a FUSE file system."""
    return os.geteuid() == 0 and DEVICE.exists()


def large_files(source: Path) -> list[Work]:
    """Return workloads that write a file with `cp` and read it with a cold page cache."""

    def write(target: Target, own: str, _: int) -> Step:
        return lambda n: target.put_file(source, f"{own}/l{n}")

    def read(target: Target, own: str, _: int) -> Step:
        target.put_file(source, f"{own}/read")

        def step(_: int) -> None:
            target.evict(f"{own}/read")
            target.get(f"{own}/read")

        return step

    return [Work("write a large file", write), Work("read a large file", read)]


@contextmanager
def mounted(site: Site) -> Iterator[list[Measure]]:
    if not is_mountable():
        print("mount: skipped, requires root and /dev/fuse", file=sys.stderr, flush=True)
        yield []
        return
    large, part, directory = site.directory / "random.bin", site.directory / "part.bin", site.directory / "mount"
    size = site.sizes.large // LARGE_SHARE
    write_random(large, size)
    write_random(part, site.sizes.large // WRITTEN_SHARE)
    with dfs_mount(site, directory):
        targets = [Endpoint(DFS if site.network.clients else COLOCATED, root=directory, is_synced=False)]
        if site.peer is not None:
            targets.append(Endpoint(PEER, root=site.peer, is_synced=False))
        benchmarks = CallBenchmarks(targets, site)
        benchmarks.prepare(large)
        works = [*small_files(), *names(site.sizes.listed), *random_reads(size), *large_files(part)]
        yield list(benchmarks.measures([replace(work, workload=f"{MOUNTED}{work.workload}") for work in works]))


@contextmanager
def dfs_mount(site: Site, mount_point: Path, options: str = "defaults", path: str = "") -> Iterator[None]:
    """Mount `path` or a new directory of the cluster, with the daemon in the clients' network namespace."""
    path = path or f"/{site.directory.name}-{mount_point.name}"
    with cluster_mount(site.cluster, path, mount_point, options, site.network.clients):
        yield


@contextmanager
def cluster_mount(
    cluster: ClusterUnderTest,
    path: str,
    mount_point: Path,
    options: str = "defaults",
    network: str = "",
    *,
    log: Path | None = None,
) -> Iterator[None]:
    """Create and mount a directory of a cluster. `network` is the daemon's network namespace, `log` its log file."""
    launcher = ["nsenter", f"--net=/run/netns/{network}"] if network else []
    command = [*launcher, sys.executable, "-P", "-m", "dfs", "mount", "--foreground", "--path", path, str(mount_point)]
    command += ["-o", options]
    environ = {**os.environ, "DFS_CONFIG": str(cluster.config_path), **({FILE_VARIABLE: str(log)} if log else {})}
    with cluster.client() as client:
        client.make_directory(path, parents=True)
    process = subprocess.Popen(command, env=environ, stdout=subprocess.DEVNULL)
    try:
        wait_until(mount_point.is_mount, MOUNT_WAIT_S, "the file system is mounted")
        yield
    finally:
        with signals_blocked():
            process.terminate()  # the daemon flushes dirty data and unmounts
            process.wait()
