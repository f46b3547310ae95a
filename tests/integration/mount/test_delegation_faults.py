"""SQLite on real mounts that compete for a lock delegation, or are killed or paused while they hold one."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.net.lock_ranges import LockKey
from tests.support.mount.fuse_mounts import MountPair, end_server, python, servers, why_not_mountable

pytestmark = [
    pytest.mark.skipif(bool(why_not_mountable()), reason=why_not_mountable() or "it can be mounted"),
    pytest.mark.long,
]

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


def is_delegated(pair: MountPair, name: str) -> bool:
    state = pair.cluster.master("m1").state
    return state.parts.locks.delegation(LockKey(stat_path(state.parts, f"/{name}").inode, False)) is not None


@contextmanager
def in_transaction(pair: MountPair, place: Path, name: str) -> Iterator[subprocess.Popen[str]]:
    """Stop a mount's daemon while a transaction is open under a delegation. It commits after a line of input."""
    command, daemon = [sys.executable, "-c", INTERRUPTED, name], servers(place)[-1]
    with subprocess.Popen(command, cwd=place, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            os.kill(daemon, signal.SIGSTOP)
            assert is_delegated(pair, name)
            yield process
        finally:
            if Path(f"/proc/{daemon}").exists():
                os.kill(daemon, signal.SIGCONT)
            process.kill()


@pytest.mark.guarantee("Locks are cluster-wide")
def test_sqlite_on_two_mounts_loses_no_update(pair: MountPair) -> None:
    python(pair, pair.first, ADD, "shared", "1")
    with ThreadPoolExecutor(4) as threads:
        places = (pair.first, pair.second) * 2
        for done in [threads.submit(python, pair, place, ADD, "shared", "10") for place in places]:
            done.result()
    assert python(pair, pair.second, CHECK, "shared") == "41"


@pytest.mark.guarantee("A lost lock on a mount is fenced")
def test_a_paused_mount_cannot_commit_its_transaction(pair: MountPair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "RECALL_TIMEOUT_MS", 500)
    with in_transaction(pair, pair.first, "paused") as process:
        python(pair, pair.second, ADD, "paused", "2")
        os.kill(servers(pair.first)[-1], signal.SIGCONT)
        assert process.communicate("\n", pair.timeout_s)[0] == "disk I/O error\n"
    monkeypatch.undo()
    python(pair, pair.first, ADD, "paused", "1")
    assert python(pair, pair.second, CHECK, "paused") == "8"


def test_a_transaction_survives_a_daemon_kill(pair: MountPair) -> None:
    with in_transaction(pair, pair.first, "restarted") as process, ThreadPoolExecutor(1) as thread:
        end_server(pair.first)
        waiting = thread.submit(python, pair, pair.second, ADD, "restarted", "1")
        assert process.communicate("\n", pair.timeout_s)[0] == "committed\n"
        waiting.result()
    assert python(pair, pair.second, CHECK, "restarted") == "7"


@pytest.mark.guarantee("A lost lock on a mount is fenced")
def test_a_dead_mount_only_delays_others(pair: MountPair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "RECALL_TIMEOUT_MS", 500)
    place = pair.first.parent / "dead"
    pair.mount(place)
    with in_transaction(pair, place, "orphaned"):
        for pid in servers(place):
            os.kill(pid, signal.SIGKILL)
        python(pair, pair.second, ADD.replace("timeout=50", "timeout=0"), "orphaned", "1")
    assert python(pair, pair.second, CHECK, "orphaned") == "6"
