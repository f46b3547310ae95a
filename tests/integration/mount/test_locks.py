"""Locks exclude processes on all mounts, and end with their process."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.mount.fuse_mounts import TIMEOUT_S, MountPair, end_server, python, why_not_mountable

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(bool(why_not_mountable()), reason=why_not_mountable() or "it can be mounted"),
]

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
def test_a_counter_under_a_lock_is_correct_across_mounts(pair: MountPair) -> None:
    with ThreadPoolExecutor(4) as threads:
        work = [threads.submit(python, pair, place, COUNT) for place in (pair.first, pair.second) * 2]
        for done in work:
            done.result()
    assert (pair.second / "count").read_bytes().split() == [b"24", b"24"]


def test_a_lock_holder_reads_all_remote_growth(pair: MountPair) -> None:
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
    assert python(pair, pair.second, script, str(pair.first)) == "[]"


def test_a_lock_holder_reads_the_remote_size_during_local_writes(pair: MountPair) -> None:
    script = """
import fcntl, os, sys, threading
other, here, busy = (os.open(f"{place}/resized", os.O_RDWR | os.O_CREAT) for place in (sys.argv[1], ".", "."))
os.pwrite(busy, b"x", 0)
os.fsync(busy)
done, wrong = threading.Event(), []
def write():
    while not done.is_set():
        os.pwrite(busy, b"x", 0)
writer = threading.Thread(target=write, daemon=True)
writer.start()
for turn, size in enumerate((3, 9, 2, 9000, 5, 7, 4, 8)):
    lock = fcntl.flock if turn % 4 < 2 else fcntl.lockf
    data = b"%d" % turn * size
    lock(other, fcntl.LOCK_EX)
    os.pwrite(other, data, 8192)
    os.ftruncate(other, 8192 + size)
    if turn == 4:
        os.rename(f"{sys.argv[1]}/resized", f"{sys.argv[1]}/moved-{os.getpid()}")
    lock(other, fcntl.LOCK_UN)
    lock(here, fcntl.LOCK_SH)
    found = os.pread(here, 10000, 8192)
    wrong += [(size, len(found))] * (found != data)
    lock(here, fcntl.LOCK_UN)
done.set()
writer.join()
print(wrong)
"""
    assert python(pair, pair.second, script, str(pair.first)) == "[]"


def test_a_lock_holder_reads_a_file_that_was_shortened_and_deleted(pair: MountPair) -> None:
    script = """
import fcntl, os, sys
here, other = (os.open(f"{place}/shortened", os.O_RDWR | os.O_CREAT) for place in (".", sys.argv[1]))
os.pwrite(here, b"eight by", 0)
os.fsync(here)
fcntl.flock(other, fcntl.LOCK_EX)
os.ftruncate(other, 5)
os.unlink(f"{sys.argv[1]}/shortened")
os.close(other)
fcntl.flock(here, fcntl.LOCK_EX)
print(os.pread(here, 8, 0))
"""
    assert python(pair, pair.second, script, str(pair.first)) == "b'eight'"


@pytest.mark.guarantee("Locks are cluster-wide")
@pytest.mark.parametrize("kind", ["flock", "lockf"])
def test_a_lock_excludes_other_mounts_until_its_process_is_killed(pair: MountPair, kind: str) -> None:
    name = f"held-{kind}"
    with hold(pair.first, name, kind) as holder, ThreadPoolExecutor(1) as thread:
        try:
            for place in (pair.first, pair.second):
                assert python(pair, place, TRY, name, kind) == "EAGAIN"
            assert python(pair, pair.second, ALARM, name, kind) == "late", "who waits can give up"
            waiting = thread.submit(python, pair, pair.second, WAIT, name, kind)
        finally:
            holder.kill()
        assert waiting.result(TIMEOUT_S) == "free"


@pytest.mark.parametrize("kind", ["flock", "lockf"])
def test_locks_survive_a_daemon_kill(pair: MountPair, kind: str) -> None:
    place, name = pair.first.parent / f"locked-{kind}", f"kept-{kind}"
    pair.mount(place)
    with hold(place, name, kind) as holder, ThreadPoolExecutor(1) as thread:
        try:
            waiting = thread.submit(python, pair, place, WAIT, name, kind)
            for _ in range(2):
                end_server(place)
                assert python(pair, pair.second, TRY, name, kind) == "EAGAIN"
            assert not waiting.done()
        finally:
            holder.kill()
        assert waiting.result(TIMEOUT_S) == "free"
    assert python(pair, pair.second, TRY, name, kind) == "free"
    pair.dfs("umount", str(place))


def test_a_local_deadlock_is_reported(pair: MountPair) -> None:
    assert python(pair, pair.first, CROSS) == "1"


def test_sqlite_works_across_mounts(pair: MountPair) -> None:
    script = """
import sqlite3
for turn in range(5):
    with sqlite3.connect("both.db", timeout=50) as database:
        database.execute("begin immediate")
        database.execute("create table if not exists t(a)")
        database.execute("insert into t values (?)", (turn,))
"""
    with ThreadPoolExecutor(2) as threads:
        for done in [threads.submit(python, pair, place, script) for place in (pair.first, pair.second)]:
            done.result()
    count = "import sqlite3; print(*sqlite3.connect('both.db').execute('select count(*), sum(a) from t').fetchone())"
    assert python(pair, pair.first, count) == "10 20"


@pytest.mark.parametrize("change", ["mv job/file job/other", "mv job done", "rm job/file", "rm -r job"])
def test_a_process_continues_after_a_remote_rename_or_delete(pair: MountPair, change: str) -> None:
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
    python(pair, pair.first, script, change, str(pair.second))
    found = pair.shell("cat */file */other 2>/dev/null || true; rm -rf job done", cwd=pair.second)
    assert found == ("" if change.startswith("rm") else "one\ntwo\n")


def test_appends_do_not_reach_the_file_that_took_the_name(pair: MountPair) -> None:
    script = """
import subprocess, sys
with open("log", "a") as log:
    print("one", file=log, flush=True)
    change = "until cat log; do sleep 0.05; done; mv log log.1; echo new > log"
    subprocess.run(change, shell=True, check=True, cwd=sys.argv[1])
    print("two", file=log)
"""
    python(pair, pair.first, script, str(pair.second))
    assert pair.shell("cat log log.1", cwd=pair.second) == "new\none\ntwo\n"
