"""SQLite on real mounts that compete for a lock delegation, or are killed or paused while they hold one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from dfs.net import messages as m
from dfs.net.lock_ranges import LockKey
from tests.support.mount.fuse_mounts import Folders, end_server, python, servers, why_not

pytestmark = [pytest.mark.skipif(bool(why_not()), reason=why_not() or "it can be mounted"), pytest.mark.long]

OPEN = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=50, isolation_level=None)
db.execute("create table if not exists t(n)")
def add():
    db.execute("begin immediate")
    db.execute("insert into t select count(*) from t")
"""
ADD = OPEN + "for _ in range(int(sys.argv[2])): add(); db.execute('commit')"
CHECK = (
    OPEN
    + """
assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
rows = [n for n, in db.execute("select n from t")]
assert rows == list(range(len(rows))), rows
print(len(rows))
"""
)
INTERRUPTED = (
    OPEN
    + """
for _ in range(5): add(); db.execute("commit")
add()
print("ready", flush=True)
input()
try:
    db.execute("commit")
    print("committed")
except sqlite3.OperationalError as error:
    print(error)
"""
)


def is_delegated(folders: Folders, name: str) -> bool:
    state = folders.cluster.master("m1").state
    return state.parts.locks.delegation(LockKey(state.stat(f"/{name}").inode, False)) is not None


@contextmanager
def in_transaction(folders: Folders, place: Path, name: str) -> Iterator[subprocess.Popen[str]]:
    """Stop a mount's daemon while a transaction is open under a delegation. It commits after a line of input."""
    command, daemon = [sys.executable, "-c", INTERRUPTED, name], servers(place)[-1]
    with subprocess.Popen(command, cwd=place, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            os.kill(daemon, signal.SIGSTOP)
            assert is_delegated(folders, name)
            yield process
        finally:
            if Path(f"/proc/{daemon}").exists():
                os.kill(daemon, signal.SIGCONT)
            process.kill()


@pytest.mark.guarantee("Locks are cluster-wide")
def test_sqlite_on_two_mounts_loses_no_update(folders: Folders) -> None:
    python(folders, folders.first, ADD, "shared", "1")
    with ThreadPoolExecutor(4) as threads:
        places = (folders.first, folders.second) * 2
        for done in [threads.submit(python, folders, place, ADD, "shared", "10") for place in places]:
            done.result()
    assert python(folders, folders.second, CHECK, "shared") == "41"


@pytest.mark.guarantee("A lost lock on a mount is fenced")
def test_a_paused_mount_cannot_commit_its_transaction(folders: Folders, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "RECALL_TIMEOUT_MS", 500)
    with in_transaction(folders, folders.first, "paused") as process:
        python(folders, folders.second, ADD, "paused", "2")
        os.kill(servers(folders.first)[-1], signal.SIGCONT)
        assert process.communicate("\n", folders.timeout_s)[0] == "disk I/O error\n"
    monkeypatch.undo()
    python(folders, folders.first, ADD, "paused", "1")
    assert python(folders, folders.second, CHECK, "paused") == "8"


def test_a_transaction_survives_a_daemon_kill(folders: Folders) -> None:
    with in_transaction(folders, folders.first, "restarted") as process, ThreadPoolExecutor(1) as thread:
        end_server(folders.first)
        waiting = thread.submit(python, folders, folders.second, ADD, "restarted", "1")
        assert process.communicate("\n", folders.timeout_s)[0] == "committed\n"
        waiting.result()
    assert python(folders, folders.second, CHECK, "restarted") == "7"


@pytest.mark.guarantee("A lost lock on a mount is fenced")
def test_a_dead_mount_only_delays_others(folders: Folders, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "RECALL_TIMEOUT_MS", 500)
    place = folders.first.parent / "dead"
    folders.mount(place)
    with in_transaction(folders, place, "orphaned"):
        for pid in servers(place):
            os.kill(pid, signal.SIGKILL)
        python(folders, folders.second, ADD.replace("timeout=50", "timeout=0"), "orphaned", "1")
    assert python(folders, folders.second, CHECK, "orphaned") == "6"
