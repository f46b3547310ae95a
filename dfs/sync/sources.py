"""Local files whose size is unreliable: those that grow while they are read, and those of sysfs."""

import contextlib
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final, cast

from dfs.errors import Conflict, DfsError
from dfs.system.descriptors import allocated_size

SYSFS_SIZE_MAX: Final = 64 * 1024  # sysfs reports one page as the size of a file, whatever its content


def has_true_size(status: os.stat_result) -> bool:
    """Return False for a file with no disk blocks whose reported size may be too large, as in sysfs."""
    return allocated_size(status) > 0 or status.st_size == 0 or status.st_size > SYSFS_SIZE_MAX


@contextlib.contextmanager
def opened_source(path: Path, status: os.stat_result, *, is_growing: bool) -> Iterator[Path | BinaryIO]:
    """Yield the upload source: the path itself, or a stream if the file may grow or its size is unreliable."""
    if not is_growing and has_true_size(status):
        yield path
        return
    with path.open("rb", buffering=0) as stream:
        yield cast(BinaryIO, _FilePrefix(stream, os.fstat(stream.fileno()).st_size)) if status.st_size else stream


class _FilePrefix(io.RawIOBase):
    """A stream over a growing file, limited to the size that it had when opened."""

    def __init__(self, file: io.FileIO, size: int) -> None:
        super().__init__()
        self._file = file
        self._left = size
        self.name = file.name

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        """Read up to the remaining size; a file that has shrunk ends early."""
        got = self._file.readinto(memoryview(buffer)[: self._left])
        self._left -= got
        return got


def with_growing_hint(error: DfsError, path: Path, since_s: float) -> DfsError:
    """Add a --growing hint to the error of a file that changed while being read; return other errors unchanged."""
    if not isinstance(error, Conflict):
        return error
    try:
        has_changed = path.stat().st_mtime >= since_s
    except OSError:
        has_changed = False
    return Conflict(f"{error.message}, or add --growing to upload its current content") if has_changed else error
