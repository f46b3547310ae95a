"""Requests about open files: locks, edits, and leases on unlinked files.

`holder` is an ID that a client generates for itself. While it holds locks, the client renews its lease with
`KeepLocks`. The lease expires after a minute without renewal, and other clients can then take the locks.
"""

from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message

HOLDER_LEASE_MS = 60_000  # the lease duration: other clients can take a holder's locks after this long without renewal
RETENTION_MS = 3 * 24 * 3_600_000  # how long the locks and deleted open files of a silent client are kept: a weekend


@message(0x0190)
class LockFile(Mutation, frozen=True, array_like=True):
    """Lock a range of a file, or convert the owner's existing lock on it. Reply: LockReply.

    A refused request changes nothing, except that a failed flock conversion releases the old lock. `is_new` means that
    the client (`holder`) believes it has no locks. Without it, the call fails with `Conflict` if the masters do not
    know the holder, which means that its locks were lost.

    `waits` says whether the owner will wait if the request is refused, and so joins the file's queue. The leader sets
    `behind` to the request of an earlier waiter, which then counts as a conflicting lock.
    """

    holder: bytes
    lock: p.FileLock
    is_new: bool = False
    waits: bool | None = None
    behind: p.FileLock | None = None


@message(0x0191)
class LockReply(Message, frozen=True, array_like=True):
    """`blocker` is a conflicting lock, or None if the lock was granted (for GetLock: could be granted)."""

    blocker: p.FileLock | None = None
    holder: bytes = b""  # of the blocker


@message(0x0192)
class UnlockFile(Mutation, frozen=True, array_like=True):
    """Release a lock owner's locks on a range of a file. Reply: Done, or `Conflict` if the client lost its locks."""

    holder: bytes
    lock: p.FileLock


@message(0x0193)
class GetLock(Message, frozen=True, array_like=True):
    """Test whether a range of a file could be locked. Reply: LockReply.

    With `waits` true, the owner joins the file's queue or stays in it, and earlier waiters count as conflicts. With
    `waits` false, it leaves the queue.
    """

    holder: bytes
    lock: p.FileLock
    waits: bool | None = None


@message(0x019A)
class FollowTurns(Message, frozen=True, array_like=True):
    """Wait up to `wait_ms` until a waiter of the client `holder` can take its lock. Reply: FollowTurnsReply."""

    holder: bytes
    wait_ms: int = 0


@message(0x019B)
class FollowTurnsReply(Message, frozen=True, array_like=True):
    """The requests whose turn has come since the last reply. This is a hint: it only saves a waiter the next poll."""

    ready: tuple[p.FileLock, ...]


@message(0x0194)
class KeepLocks(Mutation, frozen=True, array_like=True):
    """Renew the lease on all locks of the client `holder`, or with `is_last` release them.

    Reply: Done, or `Conflict` if the client has lost a lock. Its ID is then invalid for good. A call with a `successor`
    moves the locks that it has not lost to that new ID.
    """

    holder: bytes
    is_last: bool = False
    successor: bytes = b""


@message(0x0197)
class ListLocks(Message, frozen=True, array_like=True):
    """List the locks of the client `holder`, so that its successor process can take over. Reply: ListLocksReply."""

    holder: bytes


@message(0x0198)
class ListLocksReply(Message, frozen=True, array_like=True):
    locks: tuple[p.FileLock, ...]


@message(0x019C)
class SummarizeEdits(Message, frozen=True, array_like=True):
    """Ask which bytes of a file have changed since it had `version`. Reply: EditSummary."""

    path: str
    version: int
    under: bytes = b""  # as in CallId


@message(0x019D)
class EditSummary(Message, frozen=True, array_like=True):
    """`written` has the start and stop of each written or appended range, in order. `min_size` is the smallest size to
    which the file was shortened, if any. It is 0 if the content was replaced, or the masters no longer know.

    An open tail counts as an append of unlimited size.
    """

    written: tuple[tuple[int, int], ...] = ()
    min_size: int | None = None


OPEN_INODES_MAX = 1000  # in one KeepOpen
KEEP_OPEN_EVERY_MS = 10_000


@message(0x0199)
class KeepOpen(Message, frozen=True, array_like=True):
    """Report the inodes that a mount has open, so that they outlive their names. Reply: Done.

    A mount sends this before it opens its first file, and then every `KEEP_OPEN_EVERY_MS`, even with no file open. A
    file without a name is released `HOLDER_LEASE_MS` after the last report of it.

    A report with an ID of the mount (`holder`) also keeps the listed files that have no name until the next report with
    that ID, for at most `RETENTION_MS`."""

    inodes: tuple[int, ...] = ()
    holder: bytes = b""
