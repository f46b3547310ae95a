"""Unit test fixtures: fsync is disabled, and `run` executes a CLI command against the in-memory `client`."""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import cast

import pytest
from click.testing import CliRunner, Result

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import DfsClient
from dfs.testing.memory_client import MemoryClient

# Tests whose `tmp_path` is a tmpfs. Each chunk store has 256 directories, and on a disk it takes longer to create and
# remove them than to run a typical test.
IN_MEMORY = ("tests/unit/chunk/", "tests/unit/client/", "tests/unit/master/", "tests/unit/mirror/", "tests/unit/s3/")
# Exceptions, whose subject is the local file system. For example, a tmpfs does not reuse inode numbers.
ON_DISK = (
    "tests/unit/chunk/storage/test_identity.py",
    "tests/unit/chunk/storage/test_replica_index.py",
    "tests/unit/client/test_local_targets.py",
    "tests/unit/master/state/handlers/test_inheritance.py",
)
MEMORY = Path("/dev/shm")
MEMORY_FREE_MIN = 2 << 30  # bytes; containers often have only 64 MiB


@cache
def can_use_memory() -> bool:
    if not os.access(MEMORY, os.W_OK):
        return False
    status = os.statvfs(MEMORY)
    return not status.f_flag & os.ST_NOEXEC and status.f_bavail * status.f_frsize >= MEMORY_FREE_MIN


@pytest.fixture(scope="module")
def memory_directory() -> Iterator[Path]:
    """Hold the directories of a module's tests. A test that patches `os` can prevent the removal of its own."""
    with tempfile.TemporaryDirectory(prefix="dfs-unit-", dir=MEMORY, ignore_cleanup_errors=True) as directory:
        yield Path(directory).resolve()


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest) -> Iterator[Path]:
    """Return a directory on a tmpfs for the tests of `IN_MEMORY`. It is removed even if the test fails."""
    name = request.node.nodeid
    if not name.startswith(IN_MEMORY) or name.startswith(ON_DISK) or not can_use_memory():
        yield request.getfixturevalue("tmp_path")  # pytest's own
        return
    directory = Path(tempfile.mkdtemp(dir=request.getfixturevalue("memory_directory")))
    yield directory
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(autouse=True)
def quick_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make fsync and fdatasync no-ops. Tests of durability install their own replacements."""
    monkeypatch.setattr(os, "fsync", lambda _fd: None)
    monkeypatch.setattr(os, "fdatasync", lambda _fd: None)


@pytest.fixture
def client() -> MemoryClient:
    return MemoryClient()


@pytest.fixture
def run(client: MemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Result]:
    """Return a function that runs one command. Only the settings file persists between commands."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dfs.config.SYSTEM_CONFIG", tmp_path / "etc" / "cluster.ini")  # ignore the host's configuration
    runner = CliRunner(env={"DFS_SETTINGS": str(tmp_path / "metadata.json")})

    def run_command(*arguments: str | Path, stdin: bytes = b"", connected: bool = True) -> Result:
        context = Cli(client=cast(DfsClient, client) if connected else None)
        result = runner.invoke(cli, [str(argument) for argument in arguments], input=stdin, obj=context)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return result

    return run_command
