"""Run child processes, restart those that exit, and stop them. Usable as PID 1, because it reaps orphans too."""

import contextlib
import os
import select
import signal
import subprocess
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from dfs.errors import ConfigError, DfsError
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger
from dfs.system.parent_death import die_with

RESTART_DELAY_MIN_S: Final = 0.25
RESTART_DELAY_MAX_S: Final = 30.0
STABLE_AFTER_S: Final = 10.0  # a child that has run this long is restarted with the shortest delay again
POLL_EVERY_S: Final = 0.25
_STOP_POLL_S: Final = 0.02
_KILL_WAIT_S: Final = 5.0

log = get_logger(__name__)


def restart_delay_s(previous_s: float, uptime_s: float) -> float:
    """Return the exponential back-off for a child that has exited. `previous_s` is 0 after its first run."""
    if uptime_s >= STABLE_AFTER_S:
        return RESTART_DELAY_MIN_S
    return min(RESTART_DELAY_MAX_S, max(RESTART_DELAY_MIN_S, 2 * previous_s))


def exit_text(code: int) -> str:
    """Describe a return code of `subprocess`."""
    return f"exited with status {code}" if code >= 0 else f"was killed by signal {-code}"


@dataclass(slots=True)
class _Child:
    command: Sequence[str]
    process: subprocess.Popen[bytes] | None = None
    changed_s: float = 0.0  # when it last started or exited
    delay_s: float = 0.0


class Supervisor:
    """Children by name. They share this process's stderr, and report that they are ready by writing to stdout.

    Until `restarts` is set, the exit of a child is an error. Use it from the main thread only: the kernel kills a child
    when the thread that started it ends.
    """

    def __init__(self) -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it was inherited as ignored, no exit would be reported
        self._children: dict[str, _Child] = {}
        self._ready: set[str] = set()
        self.restarts = False

    def start(self, name: str, command: Sequence[str]) -> None:
        child = self._children[name] = _Child(command)
        try:
            self._spawn(name, child)
        except OSError as error:
            raise ConfigError(f"cannot start {name}: {error.strerror or error}") from None

    def wait_ready(self, names: Collection[str]) -> None:
        while not self._ready.issuperset(names):
            self.poll(POLL_EVERY_S)

    def poll(self, timeout_s: float = 0.0) -> None:
        """Wait up to `timeout_s` for output, and then handle the children that have exited or are due to restart."""
        self._read_output(timeout_s)
        for name, code in self._reap().items():
            if not self.restarts:
                raise DfsError(f"{name} {exit_text(code)} during startup; see its messages above")
            self._postpone(name, exit_text(code))
        for name, child in self._children.items():
            if child.process is None and time.monotonic() >= child.changed_s + child.delay_s:
                try:
                    self._spawn(name, child)
                except OSError as error:  # out of memory or processes, which may pass
                    child.changed_s = time.monotonic()
                    self._postpone(name, f"cannot start: {error.strerror or error}")

    def stop(self, names: Collection[str], grace_s: float) -> None:
        """Send SIGTERM to these children, and SIGKILL to the process groups of those that outlast `grace_s`."""
        running = {name: it.process for name, it in self._children.items() if name in names and it.process is not None}
        for process in running.values():
            process.terminate()
            process.send_signal(signal.SIGCONT)  # a paused process does not handle SIGTERM
        deadline = Deadline.after(grace_s)
        while not deadline.has_passed and any(process.poll() is None for process in running.values()):
            self._read_output(_STOP_POLL_S)
        for name, process in running.items():
            if process.poll() is None:
                log.warning("child_killed", child=name, why=f"still running {grace_s:g} s after SIGTERM")
                os.killpg(process.pid, signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):  # a process in a hanging disk cannot exit
                process.wait(_KILL_WAIT_S)
            if process.stdout:
                process.stdout.close()
            del self._children[name]

    def _spawn(self, name: str, child: _Child) -> None:
        child.process = subprocess.Popen(  # noqa: S603 - runs dfs itself
            child.command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,  # Ctrl-C must reach only this process, which stops the children in order
            preexec_fn=partial(die_with, os.getpid()),  # noqa: PLW1509 - it takes no lock
        )
        child.changed_s = time.monotonic()
        log.info("child_started", child=name, pid=child.process.pid)

    def _postpone(self, name: str, why: str) -> None:
        child, now_s = self._children[name], time.monotonic()
        child.delay_s, child.changed_s = restart_delay_s(child.delay_s, now_s - child.changed_s), now_s
        log.error("child_exited", child=name, why=why, restart_in_s=child.delay_s)

    def _read_output(self, timeout_s: float) -> None:
        pipes = {it.process.stdout: name for name, it in self._children.items() if it.process and it.process.stdout}
        for pipe in select.select([pipe for pipe in pipes if not pipe.closed], [], [], timeout_s)[0]:
            if pipe.read(select.PIPE_BUF):
                self._ready.add(pipes[pipe])
            else:
                pipe.close()

    def _reap(self) -> dict[str, int]:
        """Reap all processes that have exited, and return the return codes of the children among them."""
        codes = {}
        with contextlib.suppress(ChildProcessError):
            while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                for name, child in self._children.items():
                    if child.process is not None and child.process.pid == exited.si_pid:
                        with child.process as process:
                            child.process, codes[name] = None, process.wait()
                        break
                else:
                    os.waitpid(exited.si_pid, 0)
        return codes
