"""Confines a SQLite database in WAL mode to one mount at a time.

Its connections share an index through a memory mapping, which is not coherent between mounts. FUSE does not report
mappings, so the rule uses SQLite's locking protocol: each connection holds a shared lock on a fixed range of the
database file, from before it opens the log until after it has closed it. That lock is refused while another mount holds
it, unless the database has a rollback journal. SQLite then reports "database is locked", and honors its busy timeout.

A mount takes the lock first and then looks for other holders, so of two simultaneous requests at least one is refused.
A connection is *admitted* once it has passed this check.

`wal_files` and `is_spent_journal` recognize the files that accompany a database, for the handlers of close and UNLINK.
"""

import threading
from collections.abc import Callable, Iterator
from typing import Final
from weakref import WeakValueDictionary

from msgspec.structs import replace

from dfs.mount.cache.nodes import Node
from dfs.mount.remote.delegations import DelegatingHolder
from dfs.net import messages as m
from dfs.net.parts import FileLock

SHARED_RANGE: Final = (0x4000_0002, 0x4000_0200)  # from SHARED_FIRST, with SHARED_SIZE bytes
MAGIC: Final = b"SQLite format 3\0"
ROLLBACK_VERSIONS: Final = b"\1\1"  # the write and read versions, which end at `HEADER_SIZE`; they are 2 in WAL mode
HEADER_SIZE: Final = 20
WAL_SUFFIXES: Final = ("-wal", "-shm")
JOURNAL_SUFFIXES: Final = ("-journal", *WAL_SUFFIXES)


def is_connection_lock(lock: FileLock) -> bool:
    """Return whether a lock is the one that SQLite calls SHARED."""
    return (lock.start, lock.end) == SHARED_RANGE and not lock.is_exclusive


def may_use_wal(header: bytes) -> bool:
    """Return whether a database that starts with these bytes may be in WAL mode. An encrypted one does not tell."""
    if not header:
        return False
    has_rollback_journal = header.startswith(MAGIC) and header.endswith(ROLLBACK_VERSIONS)
    return not has_rollback_journal


def wal_files(database: Node) -> Iterator[Node]:
    """Yield the nodes of the log and the index of a database, if it has any."""
    for parent, name in database.names():
        for suffix in WAL_SUFFIXES:
            if (node := parent.children.get(name + suffix)) is not None:
                yield node


def is_spent_journal(holder: DelegatingHolder, parent: Node, name: str) -> bool:
    """Return whether SQLite itself is deleting a journal, which it does under its EXCLUSIVE lock of the database.

    Such a file must skip the trash: if it returned with its directory, SQLite would roll the database back.
    """
    if not name.endswith(JOURNAL_SUFFIXES):
        return False
    database_name, _, _ = name.rpartition("-")
    database = parent.children.get(database_name)
    if database is None:
        return False
    start, end = SHARED_RANGE
    # Only the file and the range matter for this query. EXCLUSIVE is a write lock on the range of SHARED.
    wanted = FileLock(inode=database.inode, owner=0, is_flock=False, is_exclusive=False, start=start, end=end)
    return any(granted.is_exclusive for granted in holder.locks_in_range(wanted))


class ConnectionLocks:
    """Grants SQLite's SHARED locks. Thread-safe."""

    def __init__(
        self, holder: DelegatingHolder, take: Callable[[FileLock], m.LockReply], read_start: Callable[[str, int], bytes]
    ) -> None:
        """`take` tries to take a lock. `read_start` returns the first committed bytes of a file."""
        self._holder = holder
        self._take = take
        self._read_start = read_start
        self._lock = threading.Lock()  # guards `_mutexes`
        # By inode. They serialize the requests, because a lock that may yet be refused must not admit other processes.
        self._mutexes: WeakValueDictionary[int, threading.Lock] = WeakValueDictionary()

    def take(self, node: Node, lock: FileLock) -> m.LockReply:
        """Try to take a lock. If the rule refuses it, the reply's `blocker` is the lock of the other mount."""
        with self._lock:
            mutex = self._mutexes.setdefault(lock.inode, threading.Lock())
        with mutex:
            is_admitted = lock.owner in self._holder.owners_in_range(lock)  # it is downgrading its lock
            reply = self._take(lock)
            if reply.blocker is not None or is_admitted:
                return reply
            if self._holder.owners_in_range(lock) - {lock.owner}:  # another connection on this mount has been admitted
                return reply
            try:
                # Find other holders by asking what would block an exclusive lock.
                probe = self._holder.blocker(replace(lock, is_exclusive=True))
                is_used_elsewhere = probe.blocker is not None and probe.holder != self._holder.id
                if not is_used_elsewhere or not may_use_wal(self._read_start(node.path, HEADER_SIZE)):
                    return reply
            except BaseException:
                self._holder.give_up(lock)
                raise
            self._holder.give_up(lock)
            return probe
