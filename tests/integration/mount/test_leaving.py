"""A user can leave a hard mount whose cluster is down: by Ctrl-C, by closing the terminal, or by `dfs umount -f`."""

import fcntl
import os
import select
import shutil
import signal
import subprocess
import sys
import termios
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from dfs.errors import LocalFileError
from dfs.mount.control import force_unmount
from dfs.mount.device import is_mounted
from dfs.testing.cluster import wait_until
from tests.support.mount.fuse_mounts import servers, why_not_mountable
from tests.support.mount.hard_mounts import WRITE, logged, running_site, start

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(why_not_mountable()), reason="needs FUSE")]
CATCH = "import os, signal, sys; signal.signal(signal.{}, lambda *_: None); {}(sys.argv[1])"
SAVE = """
import pathlib, sys
try:
    open(sys.argv[1])
except KeyboardInterrupt:
    print("interrupted")
    pathlib.Path(sys.argv[2]).write_text("new")
"""
_numbers = count()


@pytest.fixture
def site(tmp_path, monkeypatch):
    with running_site(tmp_path, monkeypatch) as running:
        yield running


@pytest.fixture(scope="module")
def dead(tmp_path_factory):
    """The mount point of a cluster that is gone."""
    with pytest.MonkeyPatch.context() as patch, running_site(tmp_path_factory.mktemp("dead"), patch) as site:
        point = site.mount("dead", "hard")
        site.stop()
        yield point


def await_call(pid):
    wchan = Path(f"/proc/{pid}/wchan")
    wait_until(lambda: "request_wait_answer" in wchan.read_text(), 60, "the process waits for the mount")


def restore_signals():
    """A test that runs in the background inherits ignored signals."""
    for number in signal.SIGINT, signal.SIGHUP, signal.SIGQUIT:
        signal.signal(number, signal.SIG_DFL)


@contextmanager
def waiting(*command, **options):
    """Yield a process that waits for a mount."""
    options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
    with subprocess.Popen(command, text=True, preexec_fn=restore_signals, **options) as process:  # noqa: PLW1509
        try:
            await_call(process.pid)
            yield process
        finally:
            process.kill()


def python_ends_by_ctrl_c(point):
    with waiting(sys.executable, "-c", "import sys; print(open(sys.argv[1]))", point / "ctrl-c") as one:
        one.send_signal(signal.SIGINT)
        output, errors = one.communicate(timeout=60)
    return not output and "KeyboardInterrupt" in errors


class Terminal:
    """An interactive shell."""

    def __init__(self, stack, home):
        self.fd, theirs = os.openpty()

        def control():
            restore_signals()
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)

        streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
        environ = {"HOME": str(home), "PATH": os.environ["PATH"], "TERM": "xterm"}
        command = ["bash", "--norc", "-i"]
        self.shell = subprocess.Popen(command, env=environ, start_new_session=True, preexec_fn=control, **streams)  # noqa: PLW1509
        os.close(theirs)
        stack.enter_context(self.shell)
        stack.callback(self.shell.kill)
        self.output = b""

    def type(self, text):
        os.write(self.fd, text.encode())

    def shows(self, text):
        if select.select([self.fd], [], [], 0)[0]:
            self.output += os.read(self.fd, 65536)
        return text.encode() in self.output


@pytest.mark.parametrize("line", ["ls {}/\t", "cd {}\n", "echo {}/*\n", "[ -e {} ] || echo $((6 * 7))absent\n"])
def test_ctrl_c_frees_an_interactive_shell(dead, tmp_path, line):
    with ExitStack() as stack:
        terminal = Terminal(stack, tmp_path)
        stack.callback(os.close, terminal.fd)
        terminal.type(line.format(dead / f"name-{next(_numbers)}"))
        await_call(terminal.shell.pid)
        terminal.type("\x03")

        def has_prompt():
            terminal.type("\x15echo $((6 * 7))free\n")
            return terminal.shows("42free")

        wait_until(has_prompt, 60, "the shell runs commands again")
        assert not terminal.shows("42absent")


def test_closing_the_terminal_ends_its_shell(dead, tmp_path):
    with ExitStack() as stack:
        terminal = Terminal(stack, tmp_path)
        terminal.type(f"ls {dead}/closed/\t")
        await_call(terminal.shell.pid)
        os.close(terminal.fd)
        assert terminal.shell.wait(60) != 0


@pytest.mark.guarantee("An outage never looks like missing data")
def test_programs_that_would_go_on_keep_waiting(dead):
    programs = [
        (signal.SIGALRM, sys.executable, "-c", CATCH.format("SIGALRM", "os.path.exists")),
        (
            signal.SIGHUP,
            sys.executable,
            "-c",
            CATCH.format("SIGHUP", "os.path.exists"),
        ),  # a daemon reloads its settings
        (signal.SIGINT, sys.executable, "-c", CATCH.format("SIGINT", "os.path.exists")),  # as under `asyncio.run`
        (signal.SIGINT, sys.executable, "-c", CATCH.format("SIGINT", "os.listdir")),
        (signal.SIGINT, sys.executable, "-c", CATCH.format("SIGINT", "open")),
        (signal.SIGINT, "bash", "-c", 'trap : INT; [ -e "$0" ] || echo absent'),
        (signal.SIGINT, "sh", "-c", 'trap : INT; [ -e "$0" ] || echo absent'),
    ]
    with ExitStack() as stack:
        processes = []
        for number, *command in programs:
            processes.append(stack.enter_context(waiting(*command, dead / f"name-{next(_numbers)}")))
            processes[-1].send_signal(number)
        assert python_ends_by_ctrl_c(dead), "by now, the daemon has examined the earlier signals"
        assert [process.poll() for process in processes] == [None] * len(programs)


@pytest.mark.parametrize("number", [signal.SIGQUIT, signal.SIGTERM])
def test_a_fatal_signal_ends_a_program_that_waits_despite_ctrl_c(dead, tmp_path, number):
    script, path = CATCH.format("SIGINT", "os.path.exists"), dead / f"name-{next(_numbers)}"
    with waiting(sys.executable, "-c", script, path, cwd=tmp_path) as program:
        program.send_signal(signal.SIGINT)
        program.send_signal(number)
        assert program.wait(60) == -number


@pytest.mark.skipif(shutil.which("rsync") is None, reason="rsync is not installed")
def test_ctrl_c_ends_rsync(dead, tmp_path):
    with waiting("rsync", "-a", f"{dead}/rsync/", tmp_path) as program:
        program.send_signal(signal.SIGINT)
        assert program.wait(60) != 0


def test_a_program_can_save_its_work_after_ctrl_c(site):
    point = site.mount("hard", "hard")
    with site.cluster.client() as client:
        client.put(b"old", "/checkpoint")
    site.stop()
    with waiting(sys.executable, "-u", "-c", SAVE, point / "input", point / "checkpoint") as program:
        program.send_signal(signal.SIGINT)
        assert program.stdout.readline() == "interrupted\n"
        site.cluster.up()
        assert program.wait(60) == 0
    with site.cluster.client() as client:
        assert client.read_file("/checkpoint")[1] == b"new"


@pytest.mark.parametrize("options", ["close=sync", "close=async"])
def test_a_forced_unmount_saves_the_changes_and_fails_the_calls(site, options):
    point = site.mount("hard", f"hard,{options}")
    with start(point, sys.executable, "-c", WRITE) as writer:
        writer.stdout.readline()
        site.stop()
        with waiting("cat", point / "other") as reader:
            done = site.cluster.run_cli("umount", "--force", str(point))
            assert (done.returncode, b"has unsent changes" in done.stderr) == (0, True), done.stderr
            assert list((site.base / "state").glob("dfs/unsent/*/state"))
            assert (reader.wait(60), is_mounted(point)) == (1, False)
        print(file=writer.stdin, flush=True)
        assert writer.wait(60) == 1, "close fails"
    site.cluster.up()
    wait_until(lambda: logged(point, "unmounted"), 90, "the data is sent")
    with site.cluster.client() as client:
        assert client.read_file("/unsent")[1] == b"data"


def test_a_forced_unmount_fails_if_the_changes_cannot_be_saved(site):
    point = site.mount("hard", "hard")
    (site.base / "state").write_text("not a directory")
    with start(point, sys.executable, "-c", WRITE) as writer:
        writer.stdout.readline()
        site.stop()
        done = site.cluster.run_cli("umount", "--force", str(point))
        assert (done.returncode, b"only in memory" in done.stderr, is_mounted(point)) == (1, True, False), done.stderr
    site.cluster.up()
    wait_until(lambda: logged(point, "unmounted"), 90, "the data is sent")
    with site.cluster.client() as client:
        assert client.read_file("/unsent")[1] == b"data"


def test_a_forced_unmount_without_changes_leaves_nothing_behind(site):
    point = site.mount("hard", "hard")
    site.stop()
    with waiting("cat", point / "other") as reader:
        done = site.cluster.run_cli("umount", "-f", str(point))
        assert (done.returncode, done.stderr, reader.wait(60), is_mounted(point)) == (0, b"", 1, False)
    wait_until(lambda: logged(point, "unmounted"), 90, "the daemon has ended")
    assert not logged(point, "mount_changes_saved")


def test_a_script_that_is_released_does_not_use_the_bare_mount_point(site, monkeypatch):
    point = site.mount("hard", "hard")
    site.stop()
    with waiting("bash", "-c", '[ -d "$0" ] || mkdir "$0"', point / "data") as script:
        monkeypatch.setattr("dfs.mount.control.time", SimpleNamespace(sleep=lambda _: script.wait(60)))
        force_unmount(point)
        assert script.poll() == 1
    assert not list(point.iterdir())


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can abort a mount without its daemon")
def test_a_forced_unmount_of_a_hanging_daemon_does_not_claim_success(site, monkeypatch):
    point = site.mount("hard", "hard")
    monkeypatch.setattr("dfs.mount.control.ABORT_WAIT_S", 0.1)
    os.kill(servers(point)[-1], signal.SIGSTOP)
    with pytest.raises(LocalFileError, match="is unmounted, but the daemon has not responded"):
        force_unmount(point)
    assert not is_mounted(point)


def test_a_forced_unmount_removes_a_mount_whose_processes_were_killed(site):
    point = site.mount("hard", "hard")
    for pid in servers(point):
        os.kill(pid, signal.SIGKILL)
    done = site.cluster.run_cli("umount", "--force", str(point))
    assert (done.returncode, is_mounted(point)) == (0, False), done.stderr
