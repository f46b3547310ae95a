"""The process that outlives the servers of a mounted folder: it keeps what they need, and starts the next one.

It does nothing else, so that there is nothing it could die of. Servers are its forks, made while it has no threads.
When another version is installed, it becomes that program itself, with the same number and the same open files.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dfs.log import get_logger
from dfs.mount.records import make_memory
from dfs.system.syscalls import pidfd_open

DEATHS_MAX: Final = 30  # in a row; then the folder is given up, so that no program waits for ever
LIFE_MIN_S: Final = 0.5  # of a server that was killed, for its death not to be one in a row
PAUSE_MAX_S: Final = 1.0  # before the next server begins
HANGING_S: Final = 1  # that all threads of a server have to end, before the next one begins nevertheless
LOAD_TIMEOUT_S: Final = 60.0  # for the installed program
ENDING: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
RESTARTING: Final = signal.SIGUSR1  # lets the installed version take over
SIGNALS: Final = (*ENDING, RESTARTING)
TRIAL: Final = "trial"  # the last argument of the installed program, when it is only to say whether it could go on
CAN_RESEND: Final = b"again"  # what a server says with the device of its folder: the kernel can send requests again,
CANNOT_RESEND: Final = b"once"  # or not

log = get_logger(__name__)


@dataclass(slots=True)
class Held:
    """What the servers of one folder need. `device` is -1 until the folder is mounted."""

    memory: int
    device: int = -1
    can_resend: bool = False
    death_count: int = 0  # in a row
    is_ending: bool = False  # a server is only to commit what waits
    door: socket.socket | None = None  # of the first server, to the holder

    @property
    def is_first(self) -> bool:
        """Whether no server was there before."""
        return self.device < 0

    def hand_over(self, device: int, *, can_resend: bool) -> None:
        """Give the holder the device of a folder that was mounted just now."""
        assert self.door is not None, "the first server does it"
        socket.send_fds(self.door, [CAN_RESEND if can_resend else CANNOT_RESEND], [device])
        self.door.close()


class Holder:
    """Keeps servers of one folder running. `command` starts the installed program as `hold` did this one."""

    def __init__(self, serve: Callable[[Held], None], command: Callable[[Held], list[str]], held: Held) -> None:
        self._serve = serve
        self._command = command
        self._held = held
        self._server = 0
        self._hanging: list[int] = []  # servers of which a thread has not ended yet
        self._is_restarting = False
        self._is_replaced = False  # by the program that is installed

    def hold(self, leave: Callable[[], None] = lambda: None) -> int:
        """Return the exit status when the folder is gone; in the servers return 0 when they are done.

        `leave` is called when the first server runs: it says what there is to say.
        """
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # who started this may ignore it; then no death could be seen
        before = {number: signal.getsignal(number) for number in SIGNALS}
        ours, self._held.door = socket.socketpair()
        while True:
            began_s = time.monotonic()
            signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
            self._server = os.fork()
            if not self._server:
                ours.close()
                for number, handler in before.items():
                    signal.signal(number, signal.SIG_IGN if number in (signal.SIGHUP, RESTARTING) else handler)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
                self._serve(self._held)
                return 0
            for number, handler in before.items():
                if handler is not signal.SIG_IGN:  # as Ctrl-C for what a shell runs in the background
                    signal.signal(number, self._restart if number == RESTARTING else self._end)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
            if self._held.is_first:
                leave()
                self._held.door.close()
                self._receive(ours)
            self._wait()
            signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # none may be passed on to a number that is free again
            status = os.waitstatus_to_exitcode(self._bury())
            self._server = 0
            if not status or self._held.is_first:
                return status if status >= 0 else 128 - status  # as a shell tells of a signal
            if self._is_restarting:
                self._begin_anew()
            elif not self._goes_on(status, time.monotonic() - began_s):
                return 1

    def _wait(self) -> None:
        """Return when the server has ended, or its first thread: after a `kill -9` another one may hang in the kernel
        with a notice about a directory, until the next server answers who is busy there."""
        try:
            ended = pidfd_open(self._server)
        except OSError:  # where system calls are filtered, as in some containers
            os.waitid(os.P_PID, self._server, os.WEXITED | os.WNOWAIT)
            return
        try:
            poll = select.poll()
            poll.register(ended, select.POLLIN)
            while not poll.poll(HANGING_S * 1000) and self._stat()[0] != "Z":
                pass
        finally:
            os.close(ended)

    def _stat(self) -> list[str]:
        """Return what /proc tells of the server, from its state on."""
        text = Path(f"/proc/{self._server}/stat").read_text(encoding="utf-8", errors="replace")
        return text.rpartition(")")[2].split()

    def _bury(self) -> int:
        """Return the status of the server that has ended, as wait(2) gives it."""
        for number in tuple(self._hanging):
            if os.waitpid(number, os.WNOHANG)[0]:
                self._hanging.remove(number)
        for _ in range(HANGING_S * 100):
            number, status = os.waitpid(self._server, os.WNOHANG)
            if number:
                return status
            time.sleep(0.01)
        self._hanging.append(self._server)
        log.warning("mount_server_hangs", pid=self._server)
        return int(self._stat()[-1])

    def _receive(self, door: socket.socket) -> None:
        """Get the device when the folder is mounted; without it the first server has ended."""
        word, descriptors, _, _ = socket.recv_fds(door, 16, 1)
        if descriptors:
            self._held.device, self._held.can_resend = descriptors[0], word == CAN_RESEND
            os.set_inheritable(descriptors[0], False)

    def _goes_on(self, status: int, life_s: float) -> bool:
        """Return whether there is to be another server after one died; wait when that happens often."""
        held = self._held
        held.death_count = held.death_count + 1 if status > 0 or life_s < LIFE_MIN_S else 1
        if not held.can_resend or held.death_count > DEATHS_MAX:
            log.error("mount_given_up", status=status, deaths=held.death_count, can_resend=held.can_resend)
            return False
        log.warning("mount_server_died", status=status, deaths=held.death_count)
        time.sleep(min(PAUSE_MAX_S, 0.1 * (held.death_count - 1)))
        return True

    # --- signals --------------------------------------------------------------------------------------------

    def _end(self, _number: int, _frame: object) -> None:
        """Let the server take the folder away; what was written is committed first."""
        self._held.is_ending = True
        if self._server:
            os.kill(self._server, signal.SIGTERM)

    def _restart(self, _number: int, _frame: object) -> None:
        """Let another server take over, of the installed version if that can be loaded."""
        if self._held.is_first or not self._held.can_resend or not self._server:
            return
        load = [*self._command(self._held), TRIAL]
        try:
            done = subprocess.run(load, capture_output=True, timeout=LOAD_TIMEOUT_S, check=False)  # noqa: S603 - this program
            reason = done.stderr.decode(errors="replace").strip()[-500:] if done.returncode else ""
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = str(error)
        self._is_restarting, self._is_replaced = True, not reason
        if reason:
            log.error("mount_not_upgraded", reason=reason)
        os.kill(self._server, signal.SIGKILL)  # it may die at any moment, so also now

    def _begin_anew(self) -> None:
        """Become the installed program; return when this one is to go on."""
        self._is_restarting = False
        if not self._is_replaced:
            return
        command = self._command(self._held)
        for descriptor in (self._held.memory, self._held.device):
            os.set_inheritable(descriptor, True)
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # until they mean there what they mean here
        try:
            os.execv(command[0], command)  # noqa: S606 - this program
        except OSError as error:
            log.error("mount_not_upgraded", reason=str(error))


def new_held() -> Held:
    """Return what the first server begins with."""
    return Held(make_memory())


def python(module: str) -> list[str]:
    """Return the command that runs a module of the installed version."""
    return [sys.executable, "-X", "utf8", "-P", "-m", module]  # as the CLI: names keep their bytes under any locale
