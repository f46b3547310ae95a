"""`make flaky` pauses only its own daemons, always resumes them, and leaves a test's own SIGSTOP in force."""

import signal
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from dfs.admin.local.process import ProcessIdentity
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support import pauses
from tests.support.pauses import Stop, pause

pytestmark = pytest.mark.long

IDLE = [sys.executable, "-c", "import sys; sys.stdin.read()"]
FOREVER_S = 600.0
# Starts a daemon through a parent that exits, and prints the names of its own daemons.
FINDER = """
import subprocess, sys
from tests.support.pauses import adopt_orphans, own_daemons
adopt_orphans()
detach = "import subprocess, sys; subprocess.Popen(sys.argv[1:], start_new_session=True)"
subprocess.run([sys.executable, "-c", detach, *sys.argv[1:], *"-m dfs chunk --name own".split()], check=True)
print(*own_daemons().values(), flush=True)
"""
# Kills its own process group during a pause.
KILLED = """
import os, signal, sys
from tests.support.pauses import ProcessIdentity, Stop, start_pause
daemon = ProcessIdentity.of(int(sys.argv[1]))
child = start_pause(daemon, 0.5)
while not Stop.of(daemon).is_stopped and not os.waitpid(child, os.WNOHANG)[0]:
    pass
os.killpg(0, signal.SIGKILL)
"""


@pytest.fixture
def daemon() -> Iterator[ProcessIdentity]:
    with subprocess.Popen([*IDLE, "-m", "dfs", "chunk", "--name", "other"], stdin=subprocess.PIPE) as child:
        found = ProcessIdentity.of(child.pid)
        assert found is not None
        yield found
        child.kill()


def wait_stopped(daemon: ProcessIdentity) -> None:
    wait_until(lambda: Stop.of(daemon).is_stopped, WAIT_S, "the daemon is stopped", interval_s=0.002)


def test_detached_daemon_is_found_and_that_of_another_process_is_not(daemon: ProcessIdentity) -> None:
    wait_until(lambda: daemon in pauses.own_daemons(), WAIT_S, "this process finds its child")
    command = [sys.executable, "-c", FINDER, *IDLE]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as finder:
        assert finder.stdout is not None
        assert finder.stdout.readline() == "dfs chunk --name own\n"


def test_daemon_is_stopped_and_resumed(daemon: ProcessIdentity, monkeypatch: pytest.MonkeyPatch) -> None:
    class UntilStopped:
        has_passed = property(lambda _: Stop.of(daemon).is_stopped)

    monkeypatch.setattr(pauses.Deadline, "after", lambda _: UntilStopped())
    pause(daemon, FOREVER_S)
    assert Stop.of(daemon) == (False, False)


def test_daemon_that_a_test_stopped_earlier_stays_stopped(daemon: ProcessIdentity) -> None:
    daemon.send(signal.SIGSTOP)
    pause(daemon, 0.0)
    wait_stopped(daemon)


def test_daemon_that_a_test_stops_during_the_pause_stays_stopped(daemon: ProcessIdentity) -> None:
    pausing = threading.Thread(target=pause, args=(daemon, FOREVER_S), daemon=True)
    pausing.start()
    wait_stopped(daemon)
    daemon.send(signal.SIGSTOP)
    pausing.join()
    assert Stop.of(daemon).is_stopped


def test_daemon_is_resumed_if_the_run_is_killed(daemon: ProcessIdentity) -> None:
    killed = subprocess.run([sys.executable, "-c", KILLED, str(daemon.pid)], start_new_session=True, check=False)
    assert killed.returncode == -signal.SIGKILL
    wait_until(lambda: not Stop.of(daemon).is_stopped, WAIT_S, "the daemon is resumed")
