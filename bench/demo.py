"""Demo: store files in a new cluster, kill the leader during an upload, then read everything back and verify it."""

import argparse
import hashlib
import os
import random
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from dfs.config import GIB, MIB
from dfs.errors import DfsError
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import ClusterUnderTest, wait_until

TREE_FILES_MIN = 2000
COPIES = 3
SPACE_FACTOR = 5.5  # the large file's source, three replicas and downloaded copy, plus the tree
BLOCK = 4 * MIB
COMMAND_TIMEOUT_S = 170.0
PRODUCTION = {  # the defaults of cluster.ini instead of the short test timeouts
    "heartbeat_interval": "1 s",
    "dead_after": "10 s",
    "repair_after": "60 s",
    "client_timeout": "30 s",
    "disk_reserve": "256 MiB",
}


class Failure(Exception):
    """The demo or a benchmark failed."""


class Terminated(BaseException):
    """Raised by a termination signal. Like KeyboardInterrupt, it is not caught by `except Exception`."""


class Demo:
    """One run of the demo in a temporary directory."""

    def __init__(self, directory: Path, size: int) -> None:
        self._size = size
        self._directory = directory
        self._tree = directory / "tree"
        self._big = directory / "big.bin"
        self._back = directory / "back"
        self._commands: list[subprocess.Popen[bytes]] = []
        self._started = time.monotonic()
        self._cluster = ClusterUnderTest(directory, chunk_size=64 * MIB, settings=PRODUCTION)

    def run(self) -> None:
        cluster = self._cluster
        with step("starting 3 masters and 4 chunk servers on free ports"):
            cluster.up()
        self._show_status()
        with step("preparing the Python standard library and one large random file") as note:
            count, tree_size = collect_standard_library(self._tree)
            digest = write_random(self._big, self._size)
            note(f"{count} files, {tree_size / MIB:.0f} MiB in total; large file {self._size / GIB:.2f} GiB")
        with step(f"dfs put -r tree /python   ({COPIES} replicas)") as note:
            seconds = self._dfs("put", "-r", str(self._tree), "/python")
            note(f"{count / seconds:.0f} files/s")
        self._put_while_the_leader_dies()
        self._show("ls", "-l", "-h", "/")
        with step("dfs get -r /python, comparing SHA-256 of every file"):
            self._back.mkdir()
            self._dfs("get", "-r", "/python", str(self._back / "tree"))
            compare_trees(self._tree, self._back / "tree", count)
        with step("dfs get /big.bin, comparing SHA-256") as note:
            seconds = self._dfs("get", "/big.bin", str(self._back / "big.bin"))
            note(f"{self._size / MIB / seconds:.0f} MiB/s")
            if sha256_of(self._back / "big.bin") != digest:
                raise Failure("/big.bin differs from the original")
        self._show_status()
        seconds = time.monotonic() - self._started
        print(
            f"\nSUCCESS: stored {count} files and {self._size / GIB:.2f} GiB with {COPIES} replicas, killed the leader"
        )
        print(f"during the upload, and verified every file by SHA-256, in {seconds:.0f} s")

    def _put_while_the_leader_dies(self) -> None:
        cluster = self._cluster
        leader = cluster.leader()
        before = stored_size(cluster)
        with step(f"dfs put big.bin /big.bin, with kill -9 of the leader ({leader}) during the upload") as note:
            start = time.monotonic()
            put = self._begin("put", str(self._big), "/big.bin")
            wait_until(
                lambda: stored_size(cluster) - before > self._size or put.poll() is not None,
                COMMAND_TIMEOUT_S,
                "the upload is in progress",
            )
            if put.poll() is not None:
                raise Failure("the put ended before the leader could be killed: make the file larger with --size")
            cluster.kill(leader)
            killed = time.monotonic()
            with cluster.client() as client:
                client.stat("/")
            pause = time.monotonic() - killed
            self._end(put)
            rate = self._size / MIB / (time.monotonic() - start)
            note(f"{rate:.0f} MiB/s; failover to {cluster.leader()} took {pause:.2f} s")
        with step(f"restarting {leader}"):
            cluster.local.start(leader)
            cluster.local.wait_healthy(Deadline.after(60))

    def close(self) -> None:
        for command in self._commands:
            if command.poll() is None:
                command.kill()
                command.wait()
        self._cluster.close()
        if self._cluster.local.pids():
            raise Failure(f"processes were left behind: {self._cluster.local.pids()}")

    def show_logs(self) -> None:
        self._cluster.show_logs()

    def _begin(self, *arguments: str) -> subprocess.Popen[bytes]:
        environ = {
            **os.environ,
            "DFS_CONFIG": str(self._cluster.config_path),
            "DFS_SETTINGS": str(self._directory / "metadata.json"),
        }
        command = subprocess.Popen(
            [sys.executable, "-P", "-m", "dfs", *arguments], stdin=subprocess.DEVNULL, env=environ
        )
        self._commands.append(command)
        return command

    def _end(self, command: subprocess.Popen[bytes]) -> None:
        if command.wait(COMMAND_TIMEOUT_S) != 0:
            raise Failure(f"{command.args!r} exited with status {command.returncode}")

    def _dfs(self, *arguments: str) -> float:
        """Run a `dfs` command and return its duration in seconds."""
        start = time.monotonic()
        self._end(self._begin(*arguments))
        return time.monotonic() - start

    def _show(self, *arguments: str) -> None:
        print(f"\n$ dfs {' '.join(arguments)}", flush=True)
        self._dfs(*arguments)
        print(flush=True)

    def _show_status(self) -> None:
        """Wait until `dfs status` reports a healthy cluster, and print that report."""

        def is_shown() -> bool:
            done = self._cluster.run_cli("status")
            if done.returncode == 0:
                print(f"\n$ dfs status\n{done.stdout.decode()}", flush=True)
            return done.returncode == 0

        wait_until(is_shown, COMMAND_TIMEOUT_S, "the cluster is healthy")


class Note:
    """Extra text for the "done" line of a step."""

    def __init__(self) -> None:
        self.text = ""

    def __call__(self, text: str) -> None:
        self.text = f"  ({text})"


@contextmanager
def step(what: str) -> Iterator[Note]:
    print(f"• {what} …", flush=True)
    note = Note()
    start = time.monotonic()
    yield note
    print(f"  done in {time.monotonic() - start:.1f} s{note.text}", flush=True)


def collect_standard_library(target: Path) -> tuple[int, int]:
    """Copy the standard library to `target`. Return the number of files and their total size.

    If a distribution ships too few source files, add the compiled files and then the installed packages.
    """
    directories = sysconfig.get_paths()
    library, packages = Path(directories["stdlib"]), Path(directories["purelib"])
    for source, ignored in (
        (library, ("site-packages", "dist-packages", "__pycache__")),
        (library, ("site-packages", "dist-packages")),
        (packages, ()),
    ):
        into = target if source == library else target / packages.name
        ignore = shutil.ignore_patterns(*ignored)
        shutil.copytree(source, into, ignore=ignore, ignore_dangling_symlinks=True, dirs_exist_ok=True)
        files = [path for path in target.rglob("*") if path.is_file()]
        if len(files) >= TREE_FILES_MIN:
            return len(files), sum(path.stat().st_size for path in files)
    raise Failure(f"{library} and {packages} have only {len(files)} files, {TREE_FILES_MIN} are needed")


def write_random(path: Path, size: int) -> str:
    """Write `size` random bytes and return their SHA-256."""
    digest = hashlib.sha256()
    stream = random.Random(os.urandom(16))  # faster than os.urandom
    with path.open("wb") as file:
        for start in range(0, size, BLOCK):
            block = stream.randbytes(min(BLOCK, size - start))
            digest.update(block)
            file.write(block)
    return digest.hexdigest()


def sha256_of(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def compare_trees(expected: Path, actual: Path, count: int) -> None:
    """Raise `Failure` unless both trees hold the same files with the same bytes."""
    names = sorted(path.relative_to(expected) for path in expected.rglob("*") if path.is_file())
    found = sorted(path.relative_to(actual) for path in actual.rglob("*") if path.is_file())
    if names != found or len(names) != count:
        raise Failure(f"stored {len(names)} files but read back {len(found)}: {set(names) ^ set(found)}")
    for name in names:
        if sha256_of(expected / name) != sha256_of(actual / name):
            raise Failure(f"{name} differs from the original")


def stored_size(cluster: ClusterUnderTest) -> int:
    """Return the total size of the files in the chunk servers' data directories, including incomplete ones."""
    total = 0
    for server in cluster.config.chunk_servers:
        for directory in server.data_dirs:
            for path in directory.rglob("*"):
                try:
                    total += path.stat().st_size if path.is_file() else 0
                except FileNotFoundError:  # renamed concurrently
                    continue
    return total


def directory_with_space(needed: int) -> Path:
    """Return the first of the temporary directory, /var/tmp and the current directory that has enough free space."""
    candidates = [Path(tempfile.gettempdir()), Path("/var/tmp"), Path.cwd()]  # noqa: S108 - mkdtemp comes next
    for directory in candidates:
        if directory.is_dir() and os.access(directory, os.W_OK) and shutil.disk_usage(directory).free >= needed:
            return directory
    listed = ", ".join(str(directory) for directory in candidates)
    raise Failure(f"none of {listed} has {needed / GIB:.1f} GiB free; set TMPDIR to another directory")


def _terminate(number: int, _: FrameType | None) -> None:
    raise Terminated(signal.Signals(number).name)


def run(size: int) -> int:
    """Run the demo and return the exit code. Always stop its processes and remove its files."""
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, _terminate)
    directory: Path | None = None
    demo: Demo | None = None
    try:
        parent = directory_with_space(int(size * SPACE_FACTOR) + GIB)
        directory = Path(tempfile.mkdtemp(prefix="dfs-demo-", dir=parent))
        demo = Demo(directory, size)
        demo.run()
        code = 0
    except (Failure, DfsError, OSError, subprocess.TimeoutExpired) as error:
        print(f"\nFAILED: {error}", file=sys.stderr)
        if demo is not None:
            demo.show_logs()
        code = 1
    except Terminated as error:
        print(f"\ninterrupted by {error}; cleaning up", file=sys.stderr)
        code = 130
    finally:
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
            signal.signal(number, signal.SIG_IGN)
        if demo is not None:
            demo.close()
        if directory is not None:
            shutil.rmtree(directory, ignore_errors=True)
    return code


def main() -> None:
    parser = argparse.ArgumentParser(description="Store files, kill the leader during an upload and verify the data.")
    parser.add_argument("--size", type=int, default=1024, metavar="MIB", help="size of the large file (default 1024)")
    sys.exit(run(parser.parse_args().size * MIB))


if __name__ == "__main__":
    main()
