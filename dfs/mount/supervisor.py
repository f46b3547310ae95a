"""The supervisor of a mount: it keeps /dev/fuse and the handover state open, and restarts the daemon when it dies.

The supervisor does nothing else, so it is unlikely to crash. It has no threads, so it can fork daemons safely. For an
upgrade it executes the installed version of dfs, keeping its PID and its descriptors.
"""

import errno
import mmap
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dfs.mount.fuse import protocol as k
from dfs.mount.handover.records import make_memory
from dfs.runtime.log import get_logger
from dfs.system.syscalls import pidfd_open

CRASHES_MAX: Final = 30  # consecutive crashes; after that the supervisor exits, so that programs do not hang forever
UPTIME_MIN_S: Final = 0.5  # a daemon that is killed after running this long resets the count
BACKOFF_MAX_S: Final = 1.0  # the longest backoff before a restart
THREAD_EXIT_WAIT_S: Final = 1  # how long to wait for all threads of a dead daemon to exit
TRIAL_TIMEOUT_S: Final = 60.0  # for the trial run of the installed version
STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
RESTART_SIGNAL: Final = signal.SIGUSR1  # restart with the installed version
SIGNALS: Final = (*STOP_SIGNALS, RESTART_SIGNAL)
TRIAL: Final = "trial"  # as the last argument: only check that this version could take over
UNSENT_STATUS: Final = os.EX_TEMPFAIL  # of a daemon that has unmounted with changes that it could not store
CAN_RESEND: Final = b"again"  # sent with the device descriptor: whether the kernel can resend requests
CANNOT_RESEND: Final = b"once"

log = get_logger(__name__)


@dataclass(slots=True)
class Held:
    """The state that outlives a daemon. `memory` and `device` are descriptors; `device` is -1 before mounting."""

    memory: int
    device: int = -1
    can_resend: bool = False
    crash_count: int = 0  # consecutive crashes
    is_ending: bool = False  # the next daemon only commits dirty data and unmounts
    is_hosted: bool = False  # other processes hold the descriptors too, so a stop does not unmount (dfs.mount.hosted)
    channel: socket.socket | None = None  # from the first daemon to the supervisor
    abort_request: mmap.mmap = field(default_factory=lambda: mmap.mmap(-1, 8))  # its ID; shared with the daemons

    @property
    def is_first(self) -> bool:
        """Whether this is the first daemon, which has to mount."""
        return self.device < 0

    def defer_abort(self, unique: int) -> None:
        """Leave the reply to the request of `dfs umount --force` to the supervisor."""
        self.abort_request[:] = unique.to_bytes(8)

    def close_device(self, is_saved: bool) -> None:
        """Fail the calls of the programs that still use the mount, and tell `dfs umount --force` the result."""
        if unique := int.from_bytes(self.abort_request):
            with suppress(OSError):  # the command has ended
                os.writev(self.device, k.reply(unique) if is_saved else k.failure(unique, errno.ENOSPC))
        os.close(self.device)

    def hand_over(self, device: int, *, can_resend: bool) -> None:
        """Send the device descriptor of the new mount to the supervisor."""
        assert self.channel is not None, "only the first daemon has the socket"
        socket.send_fds(self.channel, [CAN_RESEND if can_resend else CANNOT_RESEND], [device])
        self.channel.close()


class Supervisor:
    """Keeps a daemon running for one mount. `command` returns the arguments that execute the installed version."""

    def __init__(self, serve: Callable[[Held], None], command: Callable[[Held], list[str]], held: Held) -> None:
        self._serve = serve
        self._command = command
        self._held = held
        self._daemon_pid = 0
        self._hanging: list[int] = []  # PIDs of dead daemons that still have a thread
        self._is_restarting = False
        self._can_exec = False  # the trial run succeeded, so the restart executes the installed version

    def run(self, leave: Callable[[], None] = lambda: None, mounted: Callable[[], None] = lambda: None) -> int:
        """Supervise until the unmount and return the exit status. In a forked daemon, return 0 when it finishes.

        `leave` is called after the first fork: from then on the daemon reports errors. `mounted` is called once the
        first daemon has sent the device.
        """
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard exit statuses
        before = {number: signal.getsignal(number) for number in SIGNALS}
        ours, self._held.channel = socket.socketpair()
        while True:
            started_s = time.monotonic()
            signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
            self._daemon_pid = os.fork()
            if not self._daemon_pid:
                ours.close()
                for number, handler in before.items():
                    signal.signal(number, signal.SIG_IGN if number in (signal.SIGHUP, RESTART_SIGNAL) else handler)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
                self._serve(self._held)
                return 0
            for number, handler in before.items():
                if handler is not signal.SIG_IGN:  # a shell's background job keeps ignoring SIGINT
                    signal.signal(number, self._restart if number == RESTART_SIGNAL else self._stop)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
            if self._held.is_first:
                leave()
                self._held.channel.close()
                if self._receive(ours):
                    mounted()
            self._wait()
            signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # never forward a signal to a PID that may be reused
            status = os.waitstatus_to_exitcode(self._reap())
            self._daemon_pid = 0
            if status in (0, UNSENT_STATUS) or self._held.is_first:
                return status if status >= 0 else 128 - status  # the shell's convention for a signal
            if self._is_restarting:
                self._exec_installed()
            elif not self._should_restart(status, time.monotonic() - started_s):
                return 1

    def _wait(self) -> None:
        """Wait until the main thread of the daemon has exited.

        After SIGKILL another thread can stay blocked in a directory invalidation, until the next daemon replies to the
        request that holds the directory's lock.
        """
        try:
            ended = pidfd_open(self._daemon_pid)
        except OSError:  # some containers filter this system call
            os.waitid(os.P_PID, self._daemon_pid, os.WEXITED | os.WNOWAIT)
            return
        try:
            poll = select.poll()
            poll.register(ended, select.POLLIN)
            while not poll.poll(THREAD_EXIT_WAIT_S * 1000) and self._stat()[0] != "Z":
                pass
        finally:
            os.close(ended)

    def _stat(self) -> list[str]:
        """Return the fields of the daemon's /proc/PID/stat, starting with the state."""
        text = Path(f"/proc/{self._daemon_pid}/stat").read_text(encoding="utf-8", errors="replace")
        return text.rpartition(")")[2].split()

    def _reap(self) -> int:
        """Reap the dead daemon and return its wait(2) status."""
        for number in tuple(self._hanging):
            if os.waitpid(number, os.WNOHANG)[0]:
                self._hanging.remove(number)
        for _ in range(THREAD_EXIT_WAIT_S * 100):
            number, status = os.waitpid(self._daemon_pid, os.WNOHANG)
            if number:
                return status
            time.sleep(0.01)
        self._hanging.append(self._daemon_pid)
        log.warning("mount_server_hangs", pid=self._daemon_pid)
        return int(self._stat()[-1])

    def _receive(self, channel: socket.socket) -> bool:
        """Receive the device descriptor. Return False if the first daemon exits before it has mounted."""
        word, descriptors, _, _ = socket.recv_fds(channel, 16, 1)
        if descriptors:
            self._held.device, self._held.can_resend = descriptors[0], word == CAN_RESEND
            os.set_inheritable(descriptors[0], False)
        return bool(descriptors)

    def _should_restart(self, status: int, uptime_s: float) -> bool:
        """Decide whether to restart a daemon that died, and back off after repeated crashes."""
        held = self._held
        held.crash_count = held.crash_count + 1 if status > 0 or uptime_s < UPTIME_MIN_S else 1
        if not held.can_resend or held.crash_count > CRASHES_MAX:
            log.error("mount_given_up", status=status, deaths=held.crash_count, can_resend=held.can_resend)
            return False
        log.warning("mount_server_died", status=status, deaths=held.crash_count)
        time.sleep(min(BACKOFF_MAX_S, 0.1 * (held.crash_count - 1)))
        return True

    # --- signals --------------------------------------------------------------------------------------------

    def _stop(self, _number: int, _frame: object) -> None:
        """Tell the daemon to unmount and commit its dirty data."""
        self._held.is_ending = True
        if self._daemon_pid:
            os.kill(self._daemon_pid, signal.SIGTERM)

    def _restart(self, _number: int, _frame: object) -> None:
        """Kill the daemon so that a new one takes over, of the installed version if its trial run succeeds."""
        if self._held.is_first or not self._held.can_resend or self._held.is_hosted or not self._daemon_pid:
            return
        load = [*self._command(self._held), TRIAL]
        try:
            done = subprocess.run(load, capture_output=True, timeout=TRIAL_TIMEOUT_S, check=False)  # noqa: S603 - this program
            reason = done.stderr.decode(errors="replace").strip()[-500:] if done.returncode else ""
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = str(error)
        self._is_restarting, self._can_exec = True, not reason
        if reason:
            log.error("mount_not_upgraded", reason=reason)
        os.kill(self._daemon_pid, signal.SIGKILL)  # the handover state is valid at every moment

    def _exec_installed(self) -> None:
        """Execute the installed version. Return if the running version has to continue."""
        self._is_restarting = False
        if not self._can_exec:
            return
        command = self._command(self._held)
        for descriptor in (self._held.memory, self._held.device):
            os.set_inheritable(descriptor, True)
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # until the new program has installed its handlers
        try:
            os.execv(command[0], command)  # noqa: S606 - this program
        except OSError as error:
            log.error("mount_not_upgraded", reason=str(error))


def new_held() -> Held:
    """Return the initial state, for the first daemon."""
    return Held(make_memory())


def python(module: str) -> list[str]:
    """Return the command that runs a module of the installed version."""
    return [sys.executable, "-X", "utf8", "-P", "-m", module]  # as the CLI: names keep their bytes under any locale
