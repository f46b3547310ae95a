"""The rules for the byte-range locks of one file, shared by the masters and by a mount that has a delegation."""

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Final, NamedTuple

from dfs.paths import SNAPSHOTS_MARK

SNAPSHOT_INODES: Final = 1 << 63  # the numbers under which files in snapshots are locked start here


class LockKey(NamedTuple):
    """The key of a lock list: an inode and a lock type, `flock` or `fcntl`."""

    inode: int
    is_flock: bool


class Lock(NamedTuple):
    """A lock on bytes [start, end) of a file. `pid` is informational: it helps users find the locking process."""

    start: int
    end: int
    holder: bytes
    owner: int
    is_exclusive: bool
    pid: int

    def is_of(self, other: Lock) -> bool:
        """Whether both locks have the same owner."""
        return self.owner == other.owner and self.holder == other.holder

    def overlaps(self, other: Lock) -> bool:
        return self.start < other.end and other.start < self.end


def lock_inode(path: str, inode: int) -> int:
    """Return the number under which a file is locked. A file in a snapshot has the inode of the live file, so its
    number also depends on the snapshot's name and on its path in the snapshot."""
    _, mark, inner = path.partition(f"{SNAPSHOTS_MARK}/")
    return SNAPSHOT_INODES | _hash(f"{inode}/{inner}") if mark else inode


def inode_for_key(inode: int, root: str) -> int:
    """Convert a locked inode between the view of an access key for the directory `root` and that of the masters.

    The masters cannot tell where a file in a snapshot is, so each such directory has numbers of its own for them.
    """
    return inode ^ _hash(root) if inode >= SNAPSHOT_INODES and root != "/" else inode


def _hash(text: str) -> int:
    return int.from_bytes(blake2b(text.encode("utf-8", "surrogateescape"), digest_size=8).digest(), "little") >> 1


def first_conflict(locks: Iterable[Lock], wanted: Lock) -> Lock | None:
    """Return the first lock of another owner that conflicts with `wanted`, if any."""
    for lock in locks:
        if lock.overlaps(wanted) and (lock.is_exclusive or wanted.is_exclusive) and not lock.is_of(wanted):
            return lock
    return None


def with_lock(locks: Iterable[Lock], new: Lock) -> list[Lock]:
    """Return the sorted locks after adding one, which replaces and merges with those of its owner."""
    found, start, end = [], new.start, new.end
    for lock in _without(locks, new):
        is_alike = lock.is_of(new) and lock.is_exclusive == new.is_exclusive
        if is_alike and lock.end == new.start:
            start = lock.start
        elif is_alike and lock.start == new.end:
            end = lock.end
        else:
            found.append(lock)
    return sorted([*found, new._replace(start=start, end=end)])


def without_range(locks: Iterable[Lock], given: Lock) -> list[Lock]:
    """Return the sorted locks after the owner of `given` has unlocked its range."""
    return sorted(_without(locks, given))


def _without(locks: Iterable[Lock], given: Lock) -> Iterator[Lock]:
    for lock in locks:
        if not lock.is_of(given) or not lock.overlaps(given):
            yield lock
            continue
        if lock.start < given.start:
            yield lock._replace(end=given.start)
        if given.end < lock.end:
            yield lock._replace(start=given.end)
