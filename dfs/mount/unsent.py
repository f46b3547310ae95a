"""Keeps sending the changes that a mount still had when it was unmounted, also after a shutdown.

The supervisor saves the handover state to disk. Each attempt then runs in a new daemon without a FUSE device, which
takes over as after a crash. Between attempts no daemon changes the state, so it can be saved again. If the supervisor
is stopped, the next mount of the cluster starts this module as a program to continue.

Nothing is sent while the saved directory is read-only, because the attempt could not be recorded. The saved changes of
several mounts are sent in no particular order. They stay saved if their key is revoked or their cluster is gone.
"""

import logging
import math
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NoReturn

from dfs.errors import DfsError
from dfs.mount.access_key import pinned
from dfs.mount.commit.services import NO_PODS
from dfs.mount.earlier_mounts import sender_log
from dfs.mount.filesystem import Filesystem
from dfs.mount.handover.saved import SavedState
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.succession import delaying_pods
from dfs.mount.supervisor import SIGNALS, STOP_SIGNALS, UNSENT_STATUS, Held
from dfs.mount.task import Task
from dfs.runtime.log import LineFormatter, configure, get_logger

STOP_S: Final = 20.0  # how long attempts may continue after a signal
PAUSE_MIN_S: Final = 1.0  # between attempts; it doubles each time
PAUSE_MAX_S: Final = 30.0
POLL_S: Final = 0.05
PATHS_LOGGED: Final = 5
_REPORTED: Final = frozenset(  # the log events for a change that is not applied
    f"mount_{name}"
    for name in (
        "append_uncertain",
        "change_rejected",
        "changes_copied",
        "changes_discarded",
        "changes_superseded",
        "version_lost",
    )
)

log = get_logger(__name__)


def keep_sending(
    task: Task, held: Held, saved: SavedState | None = None, *, on_saved: Callable[[bool], None] = lambda _: None
) -> int:
    """Retry until all changes are stored, a signal arrives, or their directory is removed. Return the exit status.

    `on_saved` is called after the first attempt to save the changes, with whether it has succeeded.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    return _Retries(task, held, saved).run(on_saved)


class _Retries:
    def __init__(self, task: Task, held: Held, saved: SavedState | None) -> None:
        self._task, self._held, self._saved = task, held, saved
        self._stop_s = time.monotonic() + STOP_S if held.is_ending else math.inf  # when the last attempt is killed
        self._was_saved = saved is not None and saved.has_state
        self._is_outdated = saved is not None and saved.is_outdated  # an earlier process was killed during an attempt

    def run(self, on_saved: Callable[[bool], None] = lambda _: None) -> int:
        is_saved, pause_s = self._save(), PAUSE_MIN_S
        on_saved(is_saved)
        if self._saved is not None and is_saved:
            log.warning("mount_changes_saved", directory=self._saved.directory, action="retrying until they are stored")
        while self._attempt() != 0:
            if not self._is_given_up():
                is_saved = self._save()
                self._pause(pause_s, is_saved=is_saved)
            if self._is_given_up() or (time.monotonic() >= self._stop_s and not is_saved):
                log.error("mount_bytes_lost", reason="the unsent changes were removed, or could not be saved")
                return 1
            if self._is_stopped() and is_saved:
                sender = "mount service" if self._held.is_hosted else "mount of this cluster by this user"
                log.warning("mount_changes_unsent", action=f"the next {sender} sends them")
                return 0
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
        if self._saved is not None:
            self._saved.remove()
        log.info("unmounted", folder=self._task.mount_point)
        return 0

    def _is_stopped(self) -> bool:
        return self._stop_s < math.inf

    def _is_given_up(self) -> bool:
        return self._saved is not None and self._saved.is_removed

    def _save(self) -> bool:
        try:
            self._saved = self._saved or SavedState.create()
            self._saved.write(self._task.to_text(Held(-1)), self._held.memory)
            self._was_saved = True
            self._saved.set_mounted(is_mounted=False)  # the changes no longer depend on any process
            self._saved.set_outdated(is_outdated=self._is_outdated)
        except OSError as error:
            if self._saved is not None and self._was_saved and not self._saved.is_outdated:
                return True  # nothing has been sent since it was written
            log.error("mount_changes_not_saved", reason=str(error), effect="they are lost if this process is stopped")
            return False
        return True

    def _attempt(self) -> int:
        """Run one daemon, and return its exit status."""
        if not (pid := os.fork()):
            _send_once(self._task, self._held, self._saved, is_outdated=self._is_outdated)
        if not self._wait(lambda: bool(os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT))):
            os.kill(pid, signal.SIGKILL)  # the handover state is valid at every moment
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    def _pause(self, pause_s: float, *, is_saved: bool) -> None:
        """Wait until the next attempt, which another process can request by touching the directory.

        A signal ends the pause, or shortens it if the changes would be lost with this process.
        """
        saved, began_s = self._saved, time.monotonic()
        touched_ns, stopped_pause_s = saved and saved.touched_ns, 0.0 if is_saved else PAUSE_MIN_S
        self._wait(
            lambda: (
                time.monotonic() - began_s >= (stopped_pause_s if self._is_stopped() else pause_s)
                or touched_ns != (saved and saved.touched_ns)
            )
        )

    def _wait(self, is_done: Callable[[], bool]) -> bool:
        """Wait for a condition. Return False if the time after a signal has passed first, or the user has given up."""
        while not is_done():
            if time.monotonic() >= self._stop_s or self._is_given_up():
                return False
            if signal.sigtimedwait(STOP_SIGNALS, POLL_S) is not None:
                self._stop_s = min(self._stop_s, time.monotonic() + STOP_S)
        return True


class _Report(logging.Handler):
    """Copies some log events to the saved directory, because no program is left that could get an error."""

    def __init__(self, saved: SavedState, task: Task) -> None:
        super().__init__()
        self._saved = saved
        self.setFormatter(LineFormatter("mount", str(task.mount_point)))

    def emit(self, record: logging.LogRecord) -> None:
        if record.msg in _REPORTED:
            self._saved.report(self.format(record))


def start_report(saved: SavedState, task: Task) -> None:
    """List the changes that this process does not apply from now on in the saved directory."""
    logger = logging.getLogger("dfs")
    if not any(isinstance(handler, _Report) for handler in logger.handlers):
        logger.addHandler(_Report(saved, task))


def _send_once(task: Task, held: Held, saved: SavedState | None, *, is_outdated: bool) -> NoReturn:
    """Take over the handover state, try to store its changes, and exit."""
    status, options, stack = UNSENT_STATUS, task.options, ExitStack()
    try:
        handover = HandoverState(held.memory, is_outdated=is_outdated, is_unmounted=True)
        identity = handover.cluster_identity()
        client = MountClient(task.access, timeout_s=options.timeout_s, journal=handover.calls, identity=identity)
        client.cluster_status()  # if the masters cannot be used, the saved state remains current
        pods = stack.enter_context(delaying_pods(task, saved)) if held.is_hosted and saved is not None else NO_PODS
        if saved is not None and saved.has_state:
            saved.set_outdated(is_outdated=True)
            start_report(saved, task)
        filesystem = Filesystem(
            client,
            task.path,
            memory_size=options.memory_size,
            notify=lambda _parts: None,
            is_async=options.is_async,
            handover=handover,
            pods=pods,
        )
        if pods.last_start_ns():
            filesystem.commit_quietly()  # before the release of a lost lock discards what was written under it
        filesystem.close()
        if paths := filesystem.unsent_paths():
            log.warning("mount_changes_waiting", count=len(paths), paths=paths[:PATHS_LOGGED])
        else:
            if saved is not None:
                saved.clear()  # at once, because the parent may have been killed
            status = 0
            client.close()
    except DfsError as error:
        log.warning("mount_changes_waiting", code=error.code, reason=error.message)
    except OSError as error:  # a saved state that cannot be marked as outdated could be applied twice
        log.warning("mount_changes_waiting", directory=saved and saved.directory, reason=str(error))
    except Exception:
        log.exception("mount_server_failed")
    finally:
        with suppress(Exception):  # the lock also expires
            stack.close()
        os._exit(status)


def main() -> int:
    """Load the state in a directory unless another process has it, and send its changes in the background.

    The second argument is the task of a new mount. If that has the same credential, its settings are the current ones.
    """
    try:
        saved = SavedState(Path(sys.argv[1]))
        if not saved.lock():
            return 0
        (task, _), (new, _) = Task.from_text(saved.task()), Task.from_text(sys.argv[2])
        task = task._replace(access=new.access) if new.key_id == task.key_id else task
        task, held = task._replace(access=pinned(task.access, task.key_id)), Held(saved.memory())
    except (OSError, DfsError) as error:
        sys.exit(str(error))
    if os.fork():
        return 0
    os.setsid()
    os.chdir("/")
    with open(os.devnull, "r+b") as nothing:  # noqa: PTH123
        for number in range(3):
            os.dup2(nothing.fileno(), number)
    with suppress(OSError):
        configure("mount", str(task.mount_point), "info", sender_log(task, saved.directory))
    return keep_sending(task, held, saved)


if __name__ == "__main__":
    sys.exit(main())
