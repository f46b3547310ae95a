"""What `dfs mount` and `dfs umount` do about the saved changes of earlier mounts, which dfs.mount.unsent sends."""

import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from dfs.errors import DfsError
from dfs.mount.handover.saved import SavedState, copies_directory, has_copies, reports, saved_directories
from dfs.mount.supervisor import Held, python
from dfs.runtime.log import get_logger
from dfs.system import presence
lazy from dfs.mount.task import Task

WAIT_S: Final = 5.0  # for the changes to be stored
POLL_S: Final = 0.05
_UNREADABLE: Final = (OSError, DfsError, ValueError, KeyError, TypeError)

log = get_logger(__name__)


class _Status(NamedTuple):
    text: str  # for the warning, if the changes are still there
    is_awaited: bool = False


_UNSAVED: Final = _Status(
    "they were not saved on this disk, so they are lost once that mount's process has exited. Read its log, and "
    "remove the directory to give them up",
    is_awaited=True,
)


def resume(task: Task) -> Iterator[str]:
    """Have the saved changes for a new mount's cluster sent, and wait briefly. Yield warnings about the rest."""
    return _wait_for({one: status for one in saved_directories() if (status := _start_sender(one, task))})


def retry() -> Iterator[str]:
    """Have the running senders retry, and wait briefly. Yield warnings about the changes that are not stored."""
    return _wait_for({one: _wake_sender(one) for one in saved_directories()})


def sender_log(task: Task, directory: Path) -> Path:
    return task.log_file or directory.parent / "sender.log"


def _wait_for(statuses: dict[Path, _Status]) -> Iterator[str]:
    awaited, until_s = {one for one, status in statuses.items() if status.is_awaited}, time.monotonic() + WAIT_S
    while awaited.intersection(saved_directories()) and time.monotonic() < until_s:
        time.sleep(POLL_S)
    for directory in filter(statuses.__contains__, saved_directories()):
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
    return Task.from_text(saved.task())[0]


def _wake_sender(directory: Path) -> _Status:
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
    """Have the changes in a directory sent. Return None if their cluster has another name."""
    try:
        with SavedState(directory) as saved:
            if not saved.has_state:
                return _wake_sender(directory)
            access = (earlier := _task_of(saved)).access
            if access.cluster != task.access.cluster:
                return None
            if set(access.masters).isdisjoint(task.access.masters):
                return _Status(f"they are for the masters {', '.join(access.masters)}")
            saved.touch()
        command = [*python("dfs.mount.unsent"), str(directory), task.to_text(Held(-1))]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)  # noqa: S603 - this program
        if not done.returncode:
            text = "this mount does not show or sync them until they are stored"
            return _Status(f"{text}; see {str(sender_log(earlier, directory))!r}", is_awaited=True)
        reason = done.stderr.decode(errors="replace").strip()[-500:]
    except _UNREADABLE as error:
        reason = str(error)
    if presence.exists(directory):
        log.error("mount_changes_not_resumed", directory=directory, reason=reason)
    return _Status(reason)
