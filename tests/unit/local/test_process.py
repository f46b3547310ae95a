"""A daemon is found even without its pid file, and is never confused with another process."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.local import process
from dfs.local.process import ProcessIdentity, spawn
from dfs.log import FILE_VARIABLE
from dfs.testing.cluster import wait_until

TIMEOUT_S = 20.0


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[ProcessIdentity]:
    """A process started the way `dfs up` starts m1."""
    log = tmp_path / "m1.log"
    identity = spawn([sys.executable, "-c", "import time; time.sleep(60)"], {FILE_VARIABLE: str(log)}, log)
    wait_until(
        lambda: os.getsid(identity.pid) == identity.pid, TIMEOUT_S, "it leads a session"
    )  # setsid may follow spawn
    process._spawned.cache_clear()
    yield identity
    identity.send(signal.SIGKILL)
    assert identity.wait_exited(TIMEOUT_S)


def test_pid_file_holds_only_the_pid_and_round_trips(daemon: ProcessIdentity, tmp_path: Path) -> None:
    daemon.save(tmp_path / "m1.pid")
    assert (tmp_path / "m1.pid").read_text() == f"{daemon.pid}\n"
    assert ProcessIdentity.load(tmp_path / "m1.pid") == daemon


def test_missing_pid_file_is_recreated(daemon: ProcessIdentity, tmp_path: Path) -> None:
    assert ProcessIdentity.load(tmp_path / "m1.pid") == daemon
    assert (tmp_path / "m1.pid").exists()
    assert ProcessIdentity.load(tmp_path / "m2.pid") is None
    assert not (tmp_path / "m2.pid").exists()


def test_daemon_is_found_without_its_directory(daemon: ProcessIdentity, tmp_path: Path) -> None:
    kept = tmp_path.with_name(f"{tmp_path.name}-kept")
    tmp_path.rename(kept)
    try:
        assert ProcessIdentity.load(tmp_path / "m1.pid") == daemon
        assert not tmp_path.exists()
    finally:
        kept.rename(tmp_path)


def test_unrelated_pid_in_a_pid_file_is_ignored(daemon: ProcessIdentity, tmp_path: Path) -> None:
    daemon.save(tmp_path / "c1.pid")
    (tmp_path / "c1.pid").write_text(f"{os.getpid()}\n")
    assert ProcessIdentity.load(tmp_path / "c1.pid") is None
    (tmp_path / "c1.pid").write_text(f"{os.getpid()} 12345 {daemon.boot_id}\n")
    unrelated = ProcessIdentity.load(tmp_path / "c1.pid")
    assert unrelated is not None
    assert not unrelated.is_running
