"""Repeats the attempts to send the changes of an unmounted mount, and decides when to stop.

Before each attempt the handover state is saved to disk, which is safe because no daemon is changing it then. The pause
after a failed attempt doubles each time. The retries end in one of these ways:

    Event                                              Changes                      Exit status
    an attempt succeeds                                stored                       0
    a stop signal, and the state is saved              left for the next mount      0
    `STOP_S` after a stop signal, and it is not saved  lost                         1
    the user removes the saved directory               lost                         1
"""

import math
import os
import signal
import time
from collections.abc import Callable
from typing import Final

from dfs.mount.handover.saved import SavedState
from dfs.mount.supervisor import SIGNALS, STOP_SIGNALS, Held
from dfs.mount.task import Task
from dfs.mount.unsent.attempt import attempt_and_exit
from dfs.runtime.log import get_logger

STOP_S: Final = 20.0  # how long attempts may continue after a signal
PAUSE_MIN_S: Final = 1.0  # between attempts
PAUSE_MAX_S: Final = 30.0
POLL_S: Final = 0.05

log = get_logger(__name__)


def keep_sending(
    task: Task, held: Held, saved: SavedState | None = None, *, on_saved: Callable[[bool], None] = lambda _: None
) -> int:
    """Retry until all changes are stored, a signal arrives, or their directory is removed. Return the exit status.

    `held.memory` has the handover state. Without `saved`, a new directory is created for its copy.
    `on_saved` is called after the first try to save the changes, with whether it has succeeded.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # `_Shutdown` polls for them
    return _Retries(task, held, saved).run(on_saved)


class _Shutdown:
    """The request of a stop signal, which leaves this process `STOP_S` to finish."""

    def __init__(self) -> None:
        self._deadline_s = math.inf

    @property
    def is_requested(self) -> bool:
        return self._deadline_s < math.inf

    @property
    def is_overdue(self) -> bool:
        return time.monotonic() >= self._deadline_s

    def request(self) -> None:
        if not self.is_requested:
            self._deadline_s = time.monotonic() + STOP_S

    def poll(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a stop signal, and request the shutdown if one arrives."""
        if signal.sigtimedwait(STOP_SIGNALS, timeout_s) is not None:
            self.request()


class _DiskCopy:
    """The copy of the handover state on disk. `saved` is None until its directory has been created.

    Each attempt marks the copy as *outdated* before it sends anything: the cluster may then have some of its changes
    already. `write` removes the mark, because the state in memory knows what the attempt has stored.
    """

    def __init__(self, saved: SavedState | None) -> None:
        self.saved = saved
        self._is_written = saved is not None and saved.has_state
        # If the mark is already there, an earlier process has died during an attempt. The state in memory was loaded
        # from this copy, and does not know what that attempt has stored either. `write` then keeps the mark.
        self.was_loaded_outdated = saved is not None and saved.is_outdated

    def write(self, task: Task, memory: int) -> None:
        """Save the handover state in the shared memory `memory`; raise `OSError`."""
        if self.saved is None:
            self.saved = SavedState.create()
        self.saved.write(task.to_text_without_descriptors(), memory)
        self._is_written = True
        self.saved.set_mounted(is_mounted=False)  # tells other holders of a hosted mount's descriptors to close them
        self.saved.set_outdated(is_outdated=self.was_loaded_outdated)

    @property
    def is_current(self) -> bool:
        """Whether a copy was written completely, and nothing has been sent since."""
        return self.saved is not None and self._is_written and not self.saved.is_outdated

    def is_removed(self) -> bool:
        """Return whether the user has given up the changes by removing the directory."""
        return self.saved is not None and self.saved.is_removed

    @property
    def touched_ns(self) -> int | None:
        """A time that changes when another process asks for an attempt."""
        return None if self.saved is None else self.saved.touched_ns


class _Retries:
    """The loop that alternates between saving the handover state and an attempt to send its changes."""

    def __init__(self, task: Task, held: Held, saved: SavedState | None) -> None:
        self._task = task
        self._held = held
        self._shutdown = _Shutdown()
        if held.is_ending:  # the supervisor was already told to stop
            self._shutdown.request()
        self._copy = _DiskCopy(saved)

    def run(self, on_saved: Callable[[bool], None] = lambda _: None) -> int:
        """Make attempts until the retries end, and return the exit status."""
        is_saved = self._save()
        on_saved(is_saved)
        if is_saved and self._copy.saved is not None:
            directory = self._copy.saved.directory
            log.warning("mount_changes_saved", directory=directory, action="retrying until they are stored")

        pause_s = PAUSE_MIN_S
        while self._attempt() != 0:
            if self._copy.is_removed():
                return self._end_lost()
            is_saved = self._save()
            self._pause(pause_s, is_saved=is_saved)
            if self._copy.is_removed():
                return self._end_lost()
            if is_saved and self._shutdown.is_requested:
                return self._end_saved()
            if not is_saved and self._shutdown.is_overdue:
                return self._end_lost()
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
        return self._end_stored()

    def _save(self) -> bool:
        """Try to save the handover state. Return whether the changes would now outlive this process."""
        try:
            self._copy.write(self._task, self._held.memory)
        except OSError as error:
            if self._copy.is_current:  # the previous copy is as good as a new one
                return True
            log.error("mount_changes_not_saved", reason=str(error), effect="they are lost if this process is stopped")
            return False
        return True

    def _attempt(self) -> int:
        """Run one attempt in a child process, and return its exit status."""
        pid = os.fork()
        if pid == 0:
            attempt_and_exit(self._task, self._held, self._copy.saved, is_outdated=self._copy.was_loaded_outdated)

        def has_exited() -> bool:
            return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

        if not self._wait_until(has_exited):
            os.kill(pid, signal.SIGKILL)  # safe, because the handover state is valid at every moment
        _, wait_status = os.waitpid(pid, 0)
        return os.waitstatus_to_exitcode(wait_status)

    def _pause(self, pause_s: float, *, is_saved: bool) -> None:
        """Wait until the next attempt, which another process can request by touching the directory.

        A stop signal ends the pause if the changes are saved. Otherwise they would be lost with this process, so the
        attempts continue, `PAUSE_MIN_S` apart.
        """
        began_s = time.monotonic()
        touched_ns = self._copy.touched_ns
        shutdown_pause_s = 0.0 if is_saved else PAUSE_MIN_S

        def is_over() -> bool:
            duration_s = shutdown_pause_s if self._shutdown.is_requested else pause_s
            return time.monotonic() - began_s >= duration_s or self._copy.touched_ns != touched_ns

        self._wait_until(is_over)

    def _wait_until(self, is_done: Callable[[], bool]) -> bool:
        """Wait for a condition. Return False if a shutdown becomes overdue first, or the directory is removed."""
        while not is_done():
            if self._shutdown.is_overdue or self._copy.is_removed():
                return False
            self._shutdown.poll(POLL_S)
        return True

    # --- the endings, each of which returns the exit status -------------------------------------------------

    def _end_stored(self) -> int:
        if self._copy.saved is not None:
            self._copy.saved.remove()
        log.info("unmounted", folder=self._task.mount_point)
        return 0

    def _end_saved(self) -> int:
        sender = "mount service" if self._held.is_hosted else "mount of this cluster by this user"
        log.warning("mount_changes_unsent", action=f"the next {sender} sends them")
        return 0

    def _end_lost(self) -> int:
        log.error("mount_bytes_lost", reason="the unsent changes were removed, or could not be saved")
        return 1
