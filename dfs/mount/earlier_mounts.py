"""What `dfs mount` and `dfs umount` do about the changes that earlier mounts have left unsent.

Each such mount has a directory with its saved state (dfs.mount.handover.saved). A *sender* is the process that retries
the changes in one directory (dfs.mount.unsent). `dfs mount` starts the senders that are missing, and both commands ask
the running ones to retry at once. They wait briefly, and then warn of whatever still needs the user's attention.
"""

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from dfs.errors import DfsError
from dfs.mount.handover.saved import SavedState, copies_directory, has_copies, reports, saved_directories
from dfs.mount.supervisor import REASON_SIZE_MAX, python
from dfs.runtime.log import get_logger
from dfs.system import presence
lazy from dfs.mount.task import Task

WAIT_S: Final = 5.0  # for the changes to be stored
POLL_S: Final = 0.05
_UNREADABLE: Final = (OSError, DfsError, ValueError, KeyError, TypeError)  # from loading or parsing a saved task

log = get_logger(__name__)


class _Status(NamedTuple):
    """What is known about the changes in one directory."""

    text: str  # for the warning, if the changes are still there
    is_awaited: bool = False  # a sender may store them soon


_UNSAVED: Final = _Status(
    "they were not saved on this disk, so they are lost once that mount's process has exited. Read its log, and "
    "remove the directory to give them up",
    is_awaited=True,
)


def resume(task: Task) -> Iterator[str]:
    """Have the saved changes for a new mount's cluster sent, and wait briefly. Yield warnings about the rest."""
    statuses = {}
    for directory in saved_directories():
        if (status := _start_sender(directory, task)) is not None:
            statuses[directory] = status
    return _wait_and_warn(statuses)


def retry() -> Iterator[str]:
    """Have the running senders retry, and wait briefly. Yield warnings about the changes that are not stored."""
    return _wait_and_warn({directory: _wake_sender(directory) for directory in saved_directories()})


def sender_log(task: Task, directory: Path) -> Path:
    """Return the log file of the sender for a saved directory, whose mount had `task`."""
    return task.log_file or directory.parent / "sender.log"


def _wait_and_warn(statuses: dict[Path, _Status]) -> Iterator[str]:
    """Wait for the awaited directories to disappear, which means that their changes are stored. Yield warnings."""
    awaited = {directory for directory, status in statuses.items() if status.is_awaited}
    deadline_s = time.monotonic() + WAIT_S
    while awaited.intersection(saved_directories()) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
    for directory in saved_directories():
        if directory in statuses:
            yield f"{str(directory)!r} has unsent changes of an earlier mount: {statuses[directory].text}"
    for report in reports():
        yield (
            f"some changes of an earlier mount were not applied; {str(report)!r} lists them and the location of their "
            "data. Recover what you need, and then remove that file"
        )
    if has_copies():
        yield (
            f"{str(copies_directory())!r} has data of failed writes that could not be stored in the trash. Recover "
            "what you need, and then remove that directory"
        )


def _task_of(saved: SavedState) -> Task:
    task, _ = Task.from_text(saved.task())
    return task


def _wake_sender(directory: Path) -> _Status:
    """Ask the sender for a directory to retry now, if one is running."""
    try:
        with SavedState(directory) as saved:
            saved.touch()
            if not saved.has_state:
                return _UNSAVED
            earlier = _task_of(saved)
    except _UNREADABLE as error:
        return _Status(str(error))
    text = f"see {str(sender_log(earlier, directory))!r}. If the retries have stopped, `dfs mount` resumes them"
    return _Status(text, is_awaited=True)


def _start_sender(directory: Path, task: Task) -> _Status | None:
    """Have the changes in a directory sent. Return None if their cluster has another name.

    The program that is run here returns as soon as the sender is in the background.
    """
    try:
        with SavedState(directory) as saved:
            if not saved.has_state:  # saving has failed, so only a sender that is still running has the changes
                return _wake_sender(directory)
            earlier = _task_of(saved)
            if earlier.access.cluster != task.access.cluster:
                return None
            if set(earlier.access.masters).isdisjoint(task.access.masters):  # it may be another cluster of that name
                return _Status(f"they are for the masters {', '.join(earlier.access.masters)}")
            saved.touch()  # in case a sender is running; the new one then exits
        command = [*python("dfs.mount.unsent"), str(directory), task.to_text_without_descriptors()]
        sender = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)  # noqa: S603 - this program
    except _UNREADABLE as error:
        return _not_resumed(directory, str(error))
    if sender.returncode:
        return _not_resumed(directory, sender.stderr.decode(errors="replace").strip()[-REASON_SIZE_MAX:])
    text = f"this mount does not show or sync them until they are stored; see {str(sender_log(earlier, directory))!r}"
    return _Status(text, is_awaited=True)


def _not_resumed(directory: Path, reason: str) -> _Status:
    if presence.exists(directory):  # otherwise a running sender has just finished
        log.error("mount_changes_not_resumed", directory=directory, reason=reason)
    return _Status(reason)
