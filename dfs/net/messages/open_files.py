"""What is said about files that programs have open: locks on them, and where they went.

`holder` is an id that a client draws for itself. It renews itself by `KeepLocks` while it has locks; after a minute of
silence they are free.
"""

from __future__ import annotations

from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message

FOUND_FILES_MAX = 1000  # in one FindFiles
HOLDER_SILENCE_MS = 60_000  # after which the locks of a holder are free


@message(0x0190)
class LockFile(Mutation, frozen=True, array_like=True):
    """Lock a range of a file, or change the mode of what the owner has there. Reply: LockReply.

    Where it is refused nothing changes, but that a flock which was to change its mode is gone. `is_new`: the holder
    knows of no lock of its own. Otherwise `Conflict` when the masters do not, either: those it had are lost."""

    holder: bytes
    lock: p.FileLock
    is_new: bool = False


@message(0x0191)
class LockReply(Message, frozen=True, array_like=True):
    """`blocker`: a lock that excludes the wanted one; none: it is locked, or could be."""

    blocker: p.FileLock | None = None
    holder: bytes = b""  # of the blocker


@message(0x0192)
class UnlockFile(Mutation, frozen=True, array_like=True):
    """Unlock a range of a file, whatever the owner has there. Reply: Done, or `Conflict`: all its locks are lost."""

    holder: bytes
    lock: p.FileLock


@message(0x0193)
class GetLock(Message, frozen=True, array_like=True):
    """Ask whether a range of a file could be locked. Reply: LockReply."""

    holder: bytes
    lock: p.FileLock


@message(0x0194)
class KeepLocks(Mutation, frozen=True, array_like=True):
    """The holder lives. Reply: Done, or `Conflict`: its locks are lost. `is_last`: it ends, and gives them all up."""

    holder: bytes
    is_last: bool = False


@message(0x0197)
class ListLocks(Message, frozen=True, array_like=True):
    """Ask for the locks of a holder that another process was before. Reply: ListLocksReply."""

    holder: bytes


@message(0x0198)
class ListLocksReply(Message, frozen=True, array_like=True):
    locks: tuple[p.FileLock, ...]


class SeenFile(p.Part, frozen=True, array_like=True):
    """Where a file was seen last. `inodes`: its own, then those of the directories above, the innermost first."""

    path: str
    inodes: tuple[int, ...]


@message(0x0195)
class FindFiles(Message, frozen=True, array_like=True):
    """Ask where files are that others may have renamed or deleted lately. Reply: FindFilesReply.

    `as_of_us`: that of an answer since which none of them was in another place than the one it was seen in."""

    files: tuple[SeenFile, ...]
    as_of_us: int = 0


@message(0x0196)
class FindFilesReply(Message, frozen=True, array_like=True):
    """`paths`: of each file; "": it was deleted, None: nothing is known of it (any more). `as_of_us`: the time of this
    on the clock of the state."""

    paths: tuple[str | None, ...]
    as_of_us: int = 0


OPEN_INODES_MAX = 1000  # in one KeepOpen
KEEP_OPEN_EVERY_MS = 10_000


@message(0x0199)
class KeepOpen(Message, frozen=True, array_like=True):
    """Report the inodes that a mount has open, so that they outlive their names. Reply: Done.

    A mount sends this before it opens its first file, and then every `KEEP_OPEN_EVERY_MS`, even with no file open. A
    file without a name is released `HOLDER_SILENCE_MS` after the last report of it. `Unsupported` means that the
    cluster does not accept inode paths yet (`dfs.paths.at_inode`); after one success it always does."""

    inodes: tuple[int, ...] = ()
