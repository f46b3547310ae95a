"""The supervisor survives its daemons, also when signals race with their exit."""

import json
import platform
import re
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.admin.local.ports import free_ports
from dfs.client import ClusterAccess
from dfs.mount.daemon import Task
from dfs.mount.options import MountOptions
from dfs.mount.supervisor import TRIAL, Held, python

pytestmark = pytest.mark.long

KERNEL = [int(number) for number in re.findall(r"\d+", platform.release())[:2]]
HOLDER = """
import os, signal, sys
from dfs.mount.supervisor import Supervisor, new_held

wait = os.waitpid

def waitpid(number, options):
    os.waitpid, found = wait, wait(number, options)
    os.kill(os.getpid(), signal.SIGTERM)
    return found

def serve(held):
    if not held.is_ending:
        os.kill(os.getpid(), signal.SIGKILL)

os.waitpid = waitpid
signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # as inherited from some parents
held = new_held()
held.device, held.can_resend = os.open(os.devnull, os.O_RDONLY), True
sys.exit(Supervisor(serve, lambda _held: [], held).run())
"""


def test_signal_between_two_daemons_reaches_the_second() -> None:
    done = subprocess.run([sys.executable, "-c", HOLDER], capture_output=True, text=True, check=False, timeout=30)
    assert done.returncode == 0, done.stderr


HANGING = """
import ctypes, os, signal, sys, threading, time
from dfs.mount.supervisor import Supervisor, new_held

def serve(held):
    if held.crash_count:
        print(open(f"/proc/{os.getppid()}/task/{os.getppid()}/children").read().split()[0] == open(sys.argv[1]).read())
        sys.stdout.flush()
        os.kill(int(open(sys.argv[1]).read()), signal.SIGKILL)
        return
    with open(sys.argv[1], "w") as file:
        file.write(str(os.getpid()))
    threading.Thread(target=time.sleep, args=(20,)).start()
    ctypes.CDLL(None).syscall(60, 9)  # exit(2) of this thread alone

held = new_held()
held.device, held.can_resend = os.open(os.devnull, os.O_RDONLY), True
sys.exit(Supervisor(serve, lambda _held: [], held).run())
"""


@pytest.mark.skipif(platform.machine() != "x86_64", reason="the system call number is specific to x86-64")
@pytest.mark.skipif(KERNEL < [6, 9], reason="resending requests requires Linux 6.9")
def test_daemon_restarts_while_an_old_thread_hangs(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", HANGING, tmp_path / "pid"],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert (done.returncode, done.stdout) == (0, "True\n"), done.stderr


RESTARTED = """
import os, signal, sys, time
from dfs.mount.supervisor import Supervisor, new_held

def serve(held):
    os.write(1, b"served\\n")
    if os.path.exists(sys.argv[1]):
        return
    open(sys.argv[1], "w").close()
    os.kill(os.getppid(), signal.SIGUSR1)
    time.sleep(30)

held = new_held()
held.device, held.can_resend = os.open(os.devnull, os.O_RDONLY), True
sys.exit(Supervisor(serve, lambda _held: [*sys.argv[2:]], held).run())
"""


def test_handover_omits_default_options_which_an_older_release_may_not_know(tmp_path: Path) -> None:
    access, options = ClusterAccess("none", ("127.0.0.1:1",), tmp_path / "secret"), MountOptions(is_async=True)
    text = Task(access, "/", tmp_path, options, None).to_text(Held(3, 4))
    assert json.loads(text)["options"] == {"is_async": True}
    assert Task.from_text(text)[0].options == options


def test_upgrade_requires_a_successful_trial_run(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("x" * 64)
    secret.chmod(0o600)
    access = ClusterAccess("none", (f"127.0.0.1:{free_ports(1)[0]}",), secret)
    known = json.loads(Task(access, "/", tmp_path, MountOptions(), tmp_path / "log").to_text(Held(3, 4)))
    later = known | {"options": known["options"] | {"is_of_tomorrow": True}}
    tries = (
        known,
        later,
        known | {"log": str(secret / "log")},
        known | {"access": known["access"] | {"secret_file": "/"}},
    )
    command = python("dfs.mount.daemon")
    done = [subprocess.run([*command, json.dumps(one), TRIAL], capture_output=True, check=False) for one in tries]
    assert [one.returncode > 0 for one in done] == [False, True, True, True], done
    restarted = subprocess.run(
        [sys.executable, "-c", RESTARTED, tmp_path / "begun", *command, json.dumps(later)],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert (restarted.returncode, restarted.stdout) == (0, "served\n" * 2), restarted.stderr


def test_a_version_that_crashes_without_a_message_is_not_executed(tmp_path: Path) -> None:
    crashing = [sys.executable, "-c", "import os; os.kill(os.getpid(), 9)"]
    restarted = subprocess.run(
        [sys.executable, "-c", RESTARTED, tmp_path / "begun", *crashing],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert (restarted.returncode, restarted.stdout) == (0, "served\n" * 2), restarted.stderr
