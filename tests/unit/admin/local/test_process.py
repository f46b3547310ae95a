"""A daemon is found even without its pid file, and is never confused with another process."""

import os
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.admin.local import process
from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.process import ProcessIdentity, spawn
from dfs.config import DEFAULT_CONFIG, parse_config
from dfs.errors import DfsError, Overloaded
from dfs.runtime.log import FILE_VARIABLE
from dfs.testing.cluster import wait_until

TIMEOUT_S = 60.0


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


def test_down_fails_while_a_thread_outlives_the_main_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread that is blocked on a frozen disk leaves a killed process in this state."""
    monkeypatch.setattr("dfs.admin.local.cluster.KILL_WAIT_S", 0.1)
    local = LocalCluster(parse_config(DEFAULT_CONFIG.read_text("utf-8"), tmp_path / "cluster.ini"))
    local.config.run_dir.mkdir(parents=True)
    os.mkfifo(started := tmp_path / "started")  # `spawn` fails if the main thread has already exited
    code = "import ctypes, sys, threading; open(sys.argv[1]); threading.Timer(60, print).start()"
    command = [sys.executable, "-c", f"{code}; ctypes.CDLL(None).pthread_exit(0)", str(started)]
    stuck = spawn(command, {}, local.log_path("c1"))
    started.write_bytes(b"")
    try:
        stuck.save(local.pid_path("c1"))
        ProcessIdentity(stuck.pid, 0, "an earlier boot").save(local.pid_path("m1"))
        wait_until(lambda: not stuck.is_running, TIMEOUT_S, "the main thread has exited")
        for names in (["c1"], []):
            with pytest.raises(Overloaded, match=r"c1 .* did not exit"):
                local.down(0, names)
        assert not local.pid_path("m1").exists(), "the other nodes are still stopped"
        monkeypatch.setattr(local, "_check_addresses", lambda _: None)
        monkeypatch.setattr(local, "_start", lambda _: pytest.fail("this would replace the pid file"))
        with pytest.raises(DfsError, match="cannot start c1"):
            local.start_all(["c1"])
    finally:
        os.kill(stuck.pid, signal.SIGKILL)
    assert stuck.wait_exited(TIMEOUT_S)


def test_a_pid_that_a_thread_has_reused_counts_as_exited() -> None:
    done = threading.Event()
    thread = threading.Thread(target=done.wait)
    thread.start()
    try:
        stale = ProcessIdentity(thread.native_id, 5, "an earlier boot")
        assert stale.wait_exited(0)
        assert not stale.send(signal.SIGCONT)
    finally:
        done.set()
        thread.join()
