"""Tests for the presence of local entries that tell an absent entry from an unreachable one.

`Path.exists`, `Path.is_dir`, `Path.glob` and their relatives hide every error, so a failing disk, a closed directory or
a dead mount would look like a first start. These functions raise `OSError` instead.
"""

import errno
import fnmatch
import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Final

# EINVAL is the answer of Windows, and of some file systems, for a name that they cannot store.
_ABSENT: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EINVAL})


def exists(path: Path) -> bool:
    """Return whether a path leads to an entry. A dangling symbolic link does not."""
    return _mode(path.stat) is not None


def is_dir(path: Path) -> bool:
    return stat.S_ISDIR(_mode(path.stat) or 0)


def is_file(path: Path) -> bool:
    return stat.S_ISREG(_mode(path.stat) or 0)


def is_symlink(path: Path) -> bool:
    return stat.S_ISLNK(_mode(path.lstat) or 0)


def matching(directory: Path, pattern: str) -> list[Path]:
    """Return the entries of a directory whose names match a wildcard, sorted by name. An absent directory has none."""
    try:
        names = [entry.name for entry in directory.iterdir()]
    except FileNotFoundError, NotADirectoryError:
        return []
    return [directory / name for name in sorted(fnmatch.filter(names, pattern))]


def _mode(read_status: Callable[[], os.stat_result]) -> int | None:
    try:
        return read_status().st_mode
    except ValueError:  # the name has a NUL, or cannot be encoded
        return None
    except OSError as error:
        if error.errno not in _ABSENT:
            raise
        return None
