"""The last history mark that a leader sent to this chunk server, stored so that it survives a restart.

The server presents the mark in every heartbeat. Masters whose history lacks it have gone back in time
(dfs.master.deletion.rollback).

The file is the JSON array `[epoch, count, time_ms]`, padded with spaces.
"""

import os
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from dfs.net.messages import HistoryMark
from dfs.runtime.log import get_logger
from dfs.system.descriptors import write_at
from dfs.system.files import opened_fd
from dfs.system.waits import Event

MARK_FILE = "mark.json"
FILE_SIZE = 128  # bytes, padded with spaces: overwriting one sector is atomic and works on a full disk
SAVE_EVERY_S = 1.0

log = get_logger(__name__)


class MarkFiles:
    """Holds `mark`, and saves it in each data directory from its own thread, so that no heartbeat waits for a disk."""

    def __init__(self, directories: Callable[[], Iterable[Path]] = tuple, *, fsync: bool = True) -> None:
        """Load the newest mark from `directories`."""
        self._directories, self._fsync = directories, fsync
        # By directory: a new or idle disk needs the mark too, because the others may be drained and removed.
        self._saved = {directory: _load(directory / MARK_FILE) for directory in directories()}
        marks = filter(None, self._saved.values())
        self.mark: HistoryMark | None = max(marks, key=lambda mark: mark.time_ms, default=None)

    def save(self) -> None:
        """Write the mark to the directories that lack it. Never raises."""
        mark = self.mark
        for directory in self._directories():
            if self._saved.get(directory) == mark:
                continue
            try:
                with opened_fd(directory / MARK_FILE, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW) as fd:
                    write_at(fd, msgspec.json.encode(mark).ljust(FILE_SIZE), 0)
                    if self._fsync:
                        os.fdatasync(fd)
                self._saved[directory] = mark
            except OSError as error:  # other code detects a full or broken disk
                log.debug("mark_not_saved", folder=directory, reason=error)

    def run(self, stop: Event) -> None:
        """Save the mark periodically, and once more when `stop` is set."""
        while not stop.wait(SAVE_EVERY_S):
            self.save()
        self.save()


def _load(path: Path) -> HistoryMark | None:
    try:
        with path.open("rb") as file:
            return msgspec.json.decode(file.read(FILE_SIZE), type=HistoryMark)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError, ValueError) as error:
        log.warning("mark_unreadable", path=path, reason=error)
        return None
