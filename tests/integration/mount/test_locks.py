"""Locks exclude processes on all mounts, and end with their process."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.mount.fuse_mounts import TIMEOUT_S, Folders, end_server, python, why_not

pytestmark = pytest.mark.skipif(bool(why_not()), reason=why_not() or "it can be mounted")

COUNT = """
import fcntl, os
file = os.open("count", os.O_RDWR | os.O_CREAT)
for turn in range(12):
    ways = (fcntl.flock, file, fcntl.LOCK_EX), (fcntl.lockf, file, fcntl.LOCK_EX, 8, 8)
    way, *arguments = ways[turn % 2]
    way(*arguments)
    place = 8 * (turn % 2)
    number = int(os.pread(file, 8, place) or 0) + 1
    os.pwrite(file, b"%8d" % number, place)
    way(arguments[0], fcntl.LOCK_UN, *arguments[2:])
"""
HOLD = """
import fcntl, sys
file = open(sys.argv[1], "w")
getattr(fcntl, sys.argv[2])(file, fcntl.LOCK_EX)
print("locked", flush=True)
sys.stdin.read()
"""
TRY = """
import errno, fcntl, os, sys
try:
    getattr(fcntl, sys.argv[2])(open(sys.argv[1], "r+"), fcntl.LOCK_EX | fcntl.LOCK_NB)
    print("free")
except OSError as error:
    print(errno.errorcode[error.errno])
"""
WAIT = TRY.replace(" | fcntl.LOCK_NB", "")
ALARM = """
import fcntl, signal, sys
class Late(Exception): pass
def late(*_): raise Late
signal.signal(signal.SIGALRM, late)
signal.setitimer(signal.ITIMER_REAL, 0.2)
try:
    getattr(fcntl, sys.argv[2])(open(sys.argv[1], "r+"), fcntl.LOCK_EX)
except Late:
    print("late")
"""
CROSS = """
import errno, fcntl, os
file = os.open("cross", os.O_RDWR | os.O_CREAT)
ready, tell = os.pipe()
child = os.fork()
mine = 1 if child else 0
fcntl.lockf(file, fcntl.LOCK_EX, 1, mine)
if child:
    os.read(ready, 1)
else:
    os.write(tell, b"x")
try:
    fcntl.lockf(file, fcntl.LOCK_EX, 1, 1 - mine)
    outcome = 0
except OSError as error:
    assert error.errno == errno.EDEADLK, error
    outcome = 1
fcntl.lockf(file, fcntl.LOCK_UN)
if not child:
    os._exit(outcome)
print(outcome + os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def hold(folder: Path, *arguments: str) -> subprocess.Popen[bytes]:
    """Start a process that holds a lock until its input ends."""
    process = subprocess.Popen(
        [sys.executable, "-c", HOLD, *arguments], cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    assert process.stdout.readline() == b"locked\n"
    return process


@pytest.mark.guarantee("Locks are cluster-wide")
def test_a_counter_under_a_lock_is_correct_across_mounts(folders: Folders) -> None:
    with ThreadPoolExecutor(4) as threads:
        work = [threads.submit(python, folders, place, COUNT) for place in (folders.first, folders.second) * 2]
        for done in work:
            done.result()
    assert (folders.second / "count").read_bytes().split() == [b"24", b"24"]


def test_a_lock_holder_reads_all_remote_growth(folders: Folders) -> None:
    script = """
import fcntl, os, sys
short = []
for turn in range(30):
    name = f"grown-{turn}"
    other, here = (os.open(f"{place}/{name}", os.O_RDWR | os.O_CREAT) for place in (sys.argv[1], "."))
    for size in range(1, 4):
        fcntl.flock(other, fcntl.LOCK_EX)
        os.pwrite(other, b"x", size - 1)
        fcntl.flock(other, fcntl.LOCK_UN)
        fcntl.flock(here, fcntl.LOCK_SH)
        short += [(turn, size)] * (len(os.pread(here, 9, 0)) != size)
        fcntl.flock(here, fcntl.LOCK_UN)
print(short)
"""
    assert python(folders, folders.second, script, str(folders.first)) == "[]"


@pytest.mark.guarantee("Locks are cluster-wide")
@pytest.mark.parametrize("kind", ["flock", "lockf"])
def test_a_lock_excludes_other_mounts_until_its_process_is_killed(folders: Folders, kind: str) -> None:
    name = f"held-{kind}"
    with hold(folders.first, name, kind) as holder, ThreadPoolExecutor(1) as thread:
        try:
            for place in (folders.first, folders.second):
                assert python(folders, place, TRY, name, kind) == "EAGAIN"
            assert python(folders, folders.second, ALARM, name, kind) == "late", "who waits can give up"
            waiting = thread.submit(python, folders, folders.second, WAIT, name, kind)
        finally:
            holder.kill()
        assert waiting.result(TIMEOUT_S) == "free"


@pytest.mark.parametrize("kind", ["flock", "lockf"])
def test_locks_survive_a_daemon_kill(folders: Folders, kind: str) -> None:
    place, name = folders.first.parent / f"locked-{kind}", f"kept-{kind}"
    folders.mount(place)
    with hold(place, name, kind) as holder, ThreadPoolExecutor(1) as thread:
        try:
            waiting = thread.submit(python, folders, place, WAIT, name, kind)
            for _ in range(2):
                end_server(place)
                assert python(folders, folders.second, TRY, name, kind) == "EAGAIN"
            assert not waiting.done()
        finally:
            holder.kill()
        assert waiting.result(TIMEOUT_S) == "free"
    assert python(folders, folders.second, TRY, name, kind) == "free"
    folders.dfs("umount", str(place))


def test_a_local_deadlock_is_reported(folders: Folders) -> None:
    assert python(folders, folders.first, CROSS) == "1"


def test_sqlite_works_across_mounts(folders: Folders) -> None:
    script = """
import sqlite3
for turn in range(5):
    with sqlite3.connect("both.db", timeout=50) as database:
        database.execute("begin immediate")
        database.execute("create table if not exists t(a)")
        database.execute("insert into t values (?)", (turn,))
"""
    with ThreadPoolExecutor(2) as threads:
        for done in [threads.submit(python, folders, place, script) for place in (folders.first, folders.second)]:
            done.result()
    count = "import sqlite3; print(*sqlite3.connect('both.db').execute('select count(*), sum(a) from t').fetchone())"
    assert python(folders, folders.first, count) == "10 20"


@pytest.mark.parametrize("change", ["mv job/file job/other", "mv job done", "rm job/file", "rm -r job"])
def test_a_process_continues_after_a_remote_rename_or_delete(folders: Folders, change: str) -> None:
    script = """
import os, subprocess, sys
os.makedirs("job", exist_ok=True)
with open("job/file", "w") as file, open("job/log", "a") as log:
    print("one", file=file, flush=True)
    print("one", file=log, flush=True)
    os.fsync(file.fileno())
    seen = "until test -e job/file; do sleep 0.05; done; "  # a new name appears within a second
    subprocess.run(seen + sys.argv[1], shell=True, check=True, cwd=sys.argv[2])
    print("two", file=file)
    print("two", file=log)
"""
    python(folders, folders.first, script, change, str(folders.second))
    found = folders.shell("cat */file */other 2>/dev/null || true; rm -rf job done", folder=folders.second)
    assert found == ("" if change.startswith("rm") else "one\ntwo\n")


def test_appends_do_not_reach_the_file_that_took_the_name(folders: Folders) -> None:
    script = """
import subprocess, sys
with open("log", "a") as log:
    print("one", file=log, flush=True)
    change = "until cat log; do sleep 0.05; done; mv log log.1; echo new > log"
    subprocess.run(change, shell=True, check=True, cwd=sys.argv[1])
    print("two", file=log)
"""
    python(folders, folders.first, script, str(folders.second))
    assert folders.shell("cat log log.1", folder=folders.second) == "new\none\ntwo\n"
