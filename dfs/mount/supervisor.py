"""The supervisor of a mount: it keeps /dev/fuse and the handover state open, and restarts the daemon when it dies.

The supervisor does nothing else, so it is unlikely to crash. It has no threads, so it can fork daemons safely. The
first daemon mounts, and sends the descriptor of /dev/fuse back over a socket. Later daemons inherit it.

A stop signal is passed on to the daemon, which unmounts. `RESTART_SIGNAL` starts an upgrade. The supervisor first makes
a trial run of the installed version of dfs, and then kills the daemon. If the trial run has succeeded, it executes that
version in its own place, keeping its PID and its descriptors. Otherwise it starts a daemon of the running version.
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
from typing import Any, Final

from dfs.mount.fuse import protocol as k
from dfs.mount.handover.records import make_memory
from dfs.runtime.log import get_logger
from dfs.system.syscalls import pidfd_open

CRASHES_MAX: Final = 30  # consecutive crashes; after that the supervisor exits, so that programs do not hang forever
UPTIME_MIN_S: Final = 0.5  # a daemon that is killed after running this long resets the count
BACKOFF_STEP_S: Final = 0.1  # each further crash adds this to the backoff
BACKOFF_MAX_S: Final = 1.0  # the longest backoff before a restart
THREAD_EXIT_WAIT_S: Final = 1  # how long to wait for all threads of a dead daemon to exit
REAP_POLLS_PER_S: Final = 100  # during that wait
TRIAL_TIMEOUT_S: Final = 60.0  # for the trial run of the installed version
REASON_SIZE_MAX: Final = 500  # characters from the end of a failed program's standard error
STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
RESTART_SIGNAL: Final = signal.SIGUSR1  # restart with the installed version
SIGNALS: Final = (*STOP_SIGNALS, RESTART_SIGNAL)
TRIAL: Final = "trial"  # as the last argument: only check that this version could take over
UNSENT_STATUS: Final = os.EX_TEMPFAIL  # of a daemon that has unmounted with changes that it could not store
CAN_RESEND: Final = b"again"  # sent with the device descriptor: whether the kernel can resend requests
CANNOT_RESEND: Final = b"once"
NO_DESCRIPTOR: Final = -1
_MESSAGE_SIZE_MAX: Final = 16  # for `CAN_RESEND` and `CANNOT_RESEND`
_REQUEST_ID_SIZE: Final = 8
_SIGNAL_STATUS_BASE: Final = 128  # a shell reports a death by signal as this plus the signal's number

log = get_logger(__name__)


@dataclass(slots=True)
class Held:
    """What the supervisor holds for its daemons, and so outlives each of them. Each gets a copy when it is forked."""

    memory: int  # the descriptor of the handover state
    device: int = NO_DESCRIPTOR  # that of /dev/fuse, once the first daemon has mounted
    can_resend: bool = False  # the kernel can resend unanswered requests, without which no successor can take over
    crash_count: int = 0  # consecutive crashes
    is_ending: bool = False  # the next daemon only commits dirty data and unmounts
    is_hosted: bool = False  # other processes hold the descriptors too, so a stop does not unmount (dfs.mount.hosted)
    channel: socket.socket | None = None  # from the first daemon to the supervisor
    # The ID of the unanswered request of `dfs umount --force`, or 0. A daemon writes it to this anonymous shared memory
    # and exits. The supervisor replies once it has tried to save the unsent changes (`close_device`).
    abort_request: mmap.mmap = field(default_factory=lambda: mmap.mmap(NO_DESCRIPTOR, _REQUEST_ID_SIZE))

    @property
    def is_first(self) -> bool:
        """In a daemon, whether it is the first, which has to mount. In the supervisor, whether none has mounted."""
        return self.device < 0

    def defer_abort(self, unique: int) -> None:
        """Leave the reply to the request of `dfs umount --force` to the supervisor."""
        self.abort_request[:] = unique.to_bytes(_REQUEST_ID_SIZE)

    def close_device(self, is_saved: bool) -> None:
        """Fail the calls of the programs that still use the mount, and tell `dfs umount --force` the result."""
        if unique := int.from_bytes(self.abort_request):
            reply = k.reply(unique) if is_saved else k.failure(unique, errno.ENOSPC)
            with suppress(OSError):  # the command has ended
                os.writev(self.device, reply)
        os.close(self.device)

    def hand_over(self, device: int, *, can_resend: bool) -> None:
        """Send the device descriptor of the new mount to the supervisor."""
        assert self.channel is not None, "only the first daemon has the socket"
        socket.send_fds(self.channel, [CAN_RESEND if can_resend else CANNOT_RESEND], [device])
        self.channel.close()


class Supervisor:
    """Keeps a daemon running for one mount.

    `serve` is the daemon, and runs in a forked process. `command` returns the arguments that execute the installed
    version.
    """

    def __init__(self, serve: Callable[[Held], None], command: Callable[[Held], list[str]], held: Held) -> None:
        self._serve = serve
        self._command = command
        self._held = held
        self._daemon_pid = 0  # 0 between two daemons
        self._unreaped_pids: list[int] = []  # of dead daemons that still have a thread
        self._is_restarting = False  # `_restart` has killed the daemon, so its death is not a crash
        self._has_passed_trial = False  # the installed version has passed the trial run of the last restart

    def run(self, leave: Callable[[], None] = lambda: None, mounted: Callable[[], None] = lambda: None) -> int:
        """Supervise until the unmount and return the exit status. In a forked daemon, return 0 when it finishes.

        `leave` is called after the first fork: from then on the daemon reports errors. `mounted` is called once the
        first daemon has sent the device.
        """
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard exit statuses
        original_handlers = {number: signal.getsignal(number) for number in SIGNALS}
        receiver, sender = socket.socketpair()
        self._held.channel = sender
        while True:
            started_s = time.monotonic()
            signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # until each process has its own handlers
            self._daemon_pid = os.fork()
            if self._daemon_pid == 0:  # in the new daemon
                receiver.close()
                self._run_daemon(original_handlers)
                return 0
            self._install_signal_handlers(original_handlers)
            if self._held.is_first:
                leave()
                sender.close()
                if self._receive_device(receiver):
                    mounted()

            status = self._wait_for_daemon()
            if status in (0, UNSENT_STATUS) or self._held.is_first:  # it has ended on purpose, or has failed to mount
                return _shell_status(status)
            if self._is_restarting:
                self._is_restarting = False
                if self._has_passed_trial:
                    self._exec_installed()
            elif not self._back_off_after_crash(status, uptime_s=time.monotonic() - started_s):
                return 1

    def _run_daemon(self, original_handlers: dict[signal.Signals, Any]) -> None:
        """Serve in the forked process, without the supervisor's signal handlers."""
        for number, handler in original_handlers.items():
            is_for_supervisor = number in (signal.SIGHUP, RESTART_SIGNAL)
            signal.signal(number, signal.SIG_IGN if is_for_supervisor else handler)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
        self._serve(self._held)

    def _receive_device(self, receiver: socket.socket) -> bool:
        """Receive the device descriptor. Return False if the first daemon exits before it has mounted."""
        message, descriptors, _, _ = socket.recv_fds(receiver, _MESSAGE_SIZE_MAX, maxfds=1)
        if not descriptors:
            return False
        self._held.can_resend = message == CAN_RESEND
        self._held.device = descriptors[0]
        os.set_inheritable(self._held.device, False)
        return True

    def _wait_for_daemon(self) -> int:
        """Return the daemon's exit status, or the negated number of the signal that has killed it.

        The supervisor's signals are blocked afterwards, so that none is forwarded to a PID that may be reused.
        """
        _wait_for_main_thread(self._daemon_pid)
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        status = os.waitstatus_to_exitcode(self._reap())
        self._daemon_pid = 0
        return status

    def _reap(self) -> int:
        """Reap the dead daemon and return its wait(2) status. If one of its threads hangs, reap it later."""
        for pid in tuple(self._unreaped_pids):
            reaped_pid, _ = os.waitpid(pid, os.WNOHANG)
            if reaped_pid:
                self._unreaped_pids.remove(pid)
        for _ in range(THREAD_EXIT_WAIT_S * REAP_POLLS_PER_S):
            reaped_pid, wait_status = os.waitpid(self._daemon_pid, os.WNOHANG)
            if reaped_pid:
                return wait_status
            time.sleep(1 / REAP_POLLS_PER_S)
        self._unreaped_pids.append(self._daemon_pid)
        log.warning("mount_server_hangs", pid=self._daemon_pid)
        *_, exit_code = _stat_fields(self._daemon_pid)  # /proc has it in the form of wait(2)
        return int(exit_code)

    def _back_off_after_crash(self, status: int, uptime_s: float) -> bool:
        """Count a crash and back off. Return False if no further daemon is to be started."""
        held = self._held
        was_killed = status < 0
        if was_killed and uptime_s >= UPTIME_MIN_S:  # as by the OOM killer, which is no sign of a crash loop
            held.crash_count = 0
        held.crash_count += 1
        if not held.can_resend or held.crash_count > CRASHES_MAX:
            log.error("mount_given_up", status=status, deaths=held.crash_count, can_resend=held.can_resend)
            return False
        log.warning("mount_server_died", status=status, deaths=held.crash_count)
        time.sleep(min(BACKOFF_MAX_S, BACKOFF_STEP_S * (held.crash_count - 1)))
        return True

    # --- signals --------------------------------------------------------------------------------------------

    def _install_signal_handlers(self, original_handlers: dict[signal.Signals, Any]) -> None:
        for number, handler in original_handlers.items():
            if handler is not signal.SIG_IGN:  # a shell's background job keeps ignoring SIGINT
                signal.signal(number, self._restart if number == RESTART_SIGNAL else self._stop)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)

    def _stop(self, _number: int, _frame: object) -> None:
        """Tell the daemon to unmount and commit its dirty data."""
        self._held.is_ending = True
        if self._daemon_pid:
            os.kill(self._daemon_pid, signal.SIGTERM)

    def _restart(self, _number: int, _frame: object) -> None:
        """Kill the daemon so that a new one takes over, of the installed version if its trial run succeeds."""
        held = self._held
        is_restartable = held.can_resend and not held.is_first and not held.is_hosted
        if not is_restartable or not self._daemon_pid:
            return
        failure = self._run_trial()
        self._is_restarting = True
        self._has_passed_trial = not failure
        if failure:
            log.error("mount_not_upgraded", reason=failure)
        os.kill(self._daemon_pid, signal.SIGKILL)  # safe, because the handover state is valid at every moment

    def _run_trial(self) -> str:
        """Check that the installed version could take over. Return its error message, or "" if it could."""
        command = [*self._command(self._held), TRIAL]
        try:
            trial = subprocess.run(command, capture_output=True, timeout=TRIAL_TIMEOUT_S, check=False)  # noqa: S603 - this program
        except (OSError, subprocess.TimeoutExpired) as error:
            return str(error)
        if trial.returncode:
            message = trial.stderr.decode(errors="replace").strip()[-REASON_SIZE_MAX:]
            return message or f"its trial run ended with status {trial.returncode}"
        return ""

    def _exec_installed(self) -> None:
        """Execute the installed version. Return only if that fails."""
        command = self._command(self._held)
        for descriptor in (self._held.memory, self._held.device):
            os.set_inheritable(descriptor, True)
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # until the new program has installed its handlers
        try:
            os.execv(command[0], command)  # noqa: S606 - this program
        except OSError as error:
            log.error("mount_not_upgraded", reason=str(error))


def _wait_for_main_thread(pid: int) -> None:
    """Wait until the main thread of a daemon has exited, and do not reap it.

    After SIGKILL another thread can stay blocked in a directory invalidation, until the next daemon replies to the
    request that holds the directory's lock.
    """
    try:
        pidfd = pidfd_open(pid)
    except OSError:  # some containers filter this system call
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        return
    try:
        poll = select.poll()
        poll.register(pidfd, select.POLLIN)  # readable once all threads have exited
        while not poll.poll(THREAD_EXIT_WAIT_S * 1000):
            state, *_ = _stat_fields(pid)
            if state == "Z":  # a zombie: the main thread has exited
                return
    finally:
        os.close(pidfd)


def _stat_fields(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the name, from the state to the exit code."""
    text = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    _, _, fields = text.rpartition(")")
    return fields.split()


def _shell_status(status: int) -> int:
    """Convert a result of `os.waitstatus_to_exitcode`, which is negative for a signal, as a shell does."""
    return status if status >= 0 else _SIGNAL_STATUS_BASE - status


def new_held() -> Held:
    """Return the initial state, for the first daemon."""
    return Held(make_memory())


def python(module: str) -> list[str]:
    """Return the command that runs a module of the installed version."""
    return [sys.executable, "-X", "utf8", "-P", "-m", module]  # as the CLI: names keep their bytes under any locale
