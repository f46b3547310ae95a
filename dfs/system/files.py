"""Durable changes to local files: fsync of directories, and atomic replacement of small files.

Every function raises `OSError`. The Raft simulation runs `replace_file` and the functions for directories on a virtual
disk, which implements only the calls that they make.
"""

import contextlib
import enum
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from dfs.system import descriptors, presence

PRIVATE_MODE: Final = 0o600
PUBLIC_MODE: Final = 0o666  # subject to the umask
_DRAFT_NAME_MAX: Final = 50  # characters of a file's name that its draft repeats, so that the draft's name is valid


class Sync(enum.Enum):
    """What a replaced file contains after a power failure. After a process crash it is always the old or new file."""

    NONE = "none"  # anything
    CONTENT = "content"  # the old or the new content: the file is fsynced before the rename
    FULL = "full"  # the new content: the directory is also fsynced after the rename

    @staticmethod
    def full_if(fsync: bool) -> Sync:
        """Return the durability that the `fsync` setting selects."""
        return Sync.FULL if fsync else Sync.NONE


@contextlib.contextmanager
def opened_fd(path: Path, flags: int, mode: int = PRIVATE_MODE) -> Iterator[int]:
    """Open a file descriptor for the duration of a `with` block. A new file gets `mode`."""
    fd = (descriptors.open_file if sys.platform == "win32" else os.open)(path, flags, mode)
    try:
        yield fd
    finally:
        os.close(fd)


def sync_directory(directory: Path) -> None:
    """Make the entries of a directory durable. Windows cannot open a directory; NTFS journals its entries."""
    if sys.platform != "win32":
        with opened_fd(directory, os.O_RDONLY | os.O_DIRECTORY) as fd:
            os.fsync(fd)


def sync_files(directory: Path) -> None:
    """Fsync a directory and its files, which may exist only in the page cache if they were just copied there."""
    for path in presence.matching(directory, "*"):
        with opened_fd(path, os.O_RDONLY) as fd:
            os.fsync(fd)
    sync_directory(directory)


def make_directory(directory: Path, *, syncs_existing: bool = False) -> None:
    """Create a directory with mode 0700 and any missing parents, and fsync the new directory entries.

    With `syncs_existing`, the entry of `directory` is fsynced even if it exists: its creator may not have done that.
    """
    entries = [directory] if syncs_existing or not presence.exists(directory) else []
    entries += [parent for parent in directory.parents if not presence.exists(parent)]
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    for path in entries:
        sync_directory(path.parent)


def replace_file(path: Path, data: bytes, sync: Sync, *, mode: int = PUBLIC_MODE, draft: Path | None = None) -> None:
    """Atomically replace a file that only one process writes.

    The data is written to `draft` (default: NAME.tmp) first. A failure leaves the draft, and the next call reuses it.
    """
    draft = draft or path.parent / f"{path.name}.tmp"
    with opened_fd(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode) as fd:
        descriptors.write_at(fd, data, 0)
        if sync is not Sync.NONE:
            os.fsync(fd)
    (draft.replace if sys.platform == "win32" else draft.rename)(path)
    if sync is Sync.FULL:
        sync_directory(path.parent)


def publish_file(
    path: Path,
    data: bytes,
    sync: Sync,
    *,
    mode: int = PRIVATE_MODE,
    set_rights: Callable[[int], None] | None = None,
    overwrite: bool = True,
    draft: Path | None = None,
) -> None:
    """Atomically create or replace a file in a directory that other processes or users may write.

    The data is written to `draft` (default: a unique name) first. The draft is created exclusively, so no symbolic link
    is followed, and is removed after a failure. `set_rights` can set its owner and mode, given its descriptor. Without
    `overwrite`, raise `FileExistsError` if `path` exists; of several concurrent callers, exactly one succeeds.
    """
    draft = draft or path.parent / f".{path.name[:_DRAFT_NAME_MAX]}.{os.urandom(8).hex()}.tmp"
    try:
        with opened_fd(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode) as fd:
            descriptors.write_at(fd, data, 0)
            if set_rights is not None:
                set_rights(fd)
            if sync is not Sync.NONE:
                os.fsync(fd)
        (os.replace if overwrite else os.link)(draft, path)
        if sync is Sync.FULL:
            sync_directory(path.parent)
    finally:
        with contextlib.suppress(OSError):
            draft.unlink()
