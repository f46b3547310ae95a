"""Measure one user of a mount, in turns alone and beside another user who copies many files into a full quota.

The first user unpacks an archive and copies a large file. The other user's `cp -r` runs during the whole turn. The
figures are medians of the rounds, and the target is a speed ratio of 0.8. This needs root and FUSE.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from statistics import median
from typing import Final

from bench.demo import write_random
from bench.harness.machine import noise_checked
from bench.harness.signals import exit_on_signals
from bench.workloads.mount import cluster_mount, is_mountable
from dfs.config import MIB
from dfs.testing.cluster import ClusterUnderTest, wait_until

REFUSED_USER: Final = 2001
MEASURED_USER: Final = 2002
QUOTA_SIZE: Final = 6 * MIB
QUOTA_NAMES: Final = 5
PHOTO_SIZE: Final = MIB
SOURCE_SIZE: Final = 4096
DIRECTORY_FILES: Final = 100
TIMEOUT_S: Final = 60.0


def make_tree(root: Path, count: int, size: int, directory_files: int) -> None:
    """Create files in directories. Only their first bytes take space on the local disk."""
    for number in range(count):
        path = root / f"d{number // directory_files}" / f"f{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(SOURCE_SIZE))
        os.truncate(path, size)


def make_home(path: Path, user: int) -> Path:
    path.mkdir()
    os.chown(path, user, user)
    return path


@contextmanager
def refused_copy(photos: Path, home: Path, log: Path) -> Iterator[None]:
    """Run `cp -r` from its first error until the end of the block, and print its rate of errors."""
    command = ["cp", "-r", "--sparse=never", str(photos), str(home)]
    with log.open("wb") as output, subprocess.Popen(command, user=REFUSED_USER, stderr=output) as copy:
        try:
            wait_until(lambda: log.stat().st_size > 0, TIMEOUT_S, "the quota is full")
            began_s = time.monotonic()
            yield
            if copy.poll() is not None:
                print("the refused copy has ended before the turn; raise --refused", file=sys.stderr)
            print(f"refused files per second: {len(log.read_bytes().splitlines()) / (time.monotonic() - began_s):.0f}")
        finally:
            copy.kill()
    shutil.rmtree(home / photos.name)


def timed_s(*command: str | Path) -> float:
    began_s = time.monotonic()
    subprocess.run(command, user=MEASURED_USER, check=True)
    return time.monotonic() - began_s


def measure(scratch: Path, mount: Path, rounds: int) -> None:
    times: dict[str, dict[bool, list[float]]] = {name: {False: [], True: []} for name in ("untar", "large copy")}
    for number in range(2 * rounds):
        is_beside = number % 4 in (1, 2)  # each case comes first in half of the rounds
        home = make_home(mount / f"turn{number}", MEASURED_USER)
        with refused_copy(scratch / "photos", mount / "full", scratch / "errors") if is_beside else nullcontext():
            times["untar"][is_beside].append(timed_s("tar", "xf", scratch / "tree.tar", "-C", home))
            times["large copy"][is_beside].append(timed_s("cp", scratch / "large", home))
    for name, found in times.items():
        alone_s, beside_s = median(found[False]), median(found[True])
        print(f"{name}: {alone_s:.2f} s alone, {beside_s:.2f} s beside; speed ratio {alone_s / beside_s:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale full_quota", description=__doc__)
    parser.add_argument("--refused", type=int, default=10_000, help="files for the full quota (default: 10000)")
    parser.add_argument("--files", type=int, default=1000, help="files in the archive (default: 1000)")
    parser.add_argument("--large", type=int, default=256, metavar="MIB", help="of the large file (default: 256)")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--names", action="store_true", help="limit the number of entries instead of their size")
    parser.add_argument("--options", default="defaults", help="of the mount, such as close=async")
    given = parser.parse_args()
    if min(given.refused, given.files, given.large, given.rounds) <= 0:
        parser.error("all values must be positive")
    if not is_mountable():
        parser.error("this benchmark requires root and /dev/fuse")
    exit_on_signals()
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="dfs-quota-") as name:
        scratch, mount = Path(name), Path(name, "mount")
        scratch.chmod(0o755)
        make_tree(scratch / "photos", given.refused, PHOTO_SIZE, given.refused)
        make_tree(scratch / "tree", given.files, SOURCE_SIZE, DIRECTORY_FILES)
        subprocess.run(["tar", "cf", "tree.tar", "tree"], cwd=scratch, check=True)
        write_random(scratch / "large", given.large * MIB)
        with (
            ClusterUnderTest(scratch, chunk_servers=3, chunk_size=64 * MIB) as cluster,
            cluster_mount(cluster, "/homes", mount, given.options, log=scratch / "mount.log"),
            cluster.client() as client,
        ):
            make_home(mount / "full", REFUSED_USER)
            if given.names:
                client.quotas.set("/homes/full", names=QUOTA_NAMES)
            else:
                client.quotas.set("/homes/full", stored_size=QUOTA_SIZE)
            measure(scratch, mount, given.rounds)


if __name__ == "__main__":
    with noise_checked("full_quota"):
        main()
