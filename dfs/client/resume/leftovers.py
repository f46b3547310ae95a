"""Remove the partial downloads that nobody has continued, wherever they are.

Each has a record in the user's state directory, which holds its path. If the user has no home directory or moves the
file, only a later transfer to the same place removes it.
"""

import contextlib
import hashlib
import os
import time
from pathlib import Path
from typing import Final

import platformdirs

from dfs.rules.partial_names import KEPT_S, is_partial_file
from dfs.system import presence
from dfs.system.descriptors import NO_FOLLOW, lock_file, remove
from dfs.system.file_names import LongPath
from dfs.system.files import opened_fd

ABSENT_MAX_S: Final = 365 * 86_400  # how long a record waits for its directory, which may be on a removable disk


def record(partial_file: Path) -> None:
    with contextlib.suppress(OSError, RuntimeError):  # RuntimeError: the user has no home directory
        _directory().mkdir(0o700, parents=True, exist_ok=True)
        _record_of(partial_file).write_bytes(os.fsencode(partial_file.absolute()))


def forget(partial_file: Path) -> None:
    with contextlib.suppress(OSError, RuntimeError):
        _record_of(partial_file).unlink()


def remove_expired() -> None:
    """Remove the recorded files that have not changed for `KEPT_S`."""
    since_s = time.time() - KEPT_S
    with contextlib.suppress(OSError, RuntimeError):
        for entry in _directory().iterdir():
            with contextlib.suppress(OSError, ValueError):  # ValueError: a crash has left zeros in the record
                if (recorded_s := entry.stat().st_mtime) < since_s:
                    path = LongPath(os.fsdecode(entry.read_bytes()))
                    if _remove(path, since_s) or recorded_s < since_s - ABSENT_MAX_S:
                        entry.unlink()


def _remove(path: Path, since_s: float) -> bool:
    """Remove a partial file unless it is in use or recent, and return whether its record is obsolete."""
    if not is_partial_file(path.name) or not os.path.lexists(path):
        return presence.exists(path.parent)
    with opened_fd(path, os.O_RDWR | NO_FOLLOW) as fd:
        lock_file(fd)
        if is_expired := os.fstat(fd).st_mtime < since_s:
            remove(path)
    return is_expired


def _directory() -> Path:
    return Path(platformdirs.user_state_dir("dfs"), "partial-downloads")


def _record_of(partial_file: Path) -> Path:
    return _directory() / hashlib.sha256(os.fsencode(partial_file.absolute())).hexdigest()[:32]
