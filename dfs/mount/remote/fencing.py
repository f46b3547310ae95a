"""Decides which changes depend on a file lock, and must therefore fail once that lock is lost.

If a mount stops responding, the masters give its locks to other clients, while its processes still believe that they
hold them. *Fencing* keeps those processes from doing damage. A change that depends on a lock carries the ID under which
the masters hold the lock as a *fencing token*, and the masters reject the change if that ID is no longer valid.

A lock can protect any file, and any process that its owner starts. The mount assumes that it protects the locked file,
and all changes by processes in the session (see setsid(2)) of the process that acquired it. Fencing only the locked
file would leave SQLite's journal unprotected, and fencing the whole mount would discard the data of programs that hold
no lock.

- A process outside the daemon's PID namespace belongs to every session.
- A lock on a file that the mount's access key cannot write does not protect the files that it can. If the key loses
  its access to /a, a session with a lock in /a can therefore still write in /b.
- A lost lock is not taken again silently, even if its file is unchanged, because a lock file protects other files.
- The changes of the client library are not fenced, because it cannot tell which calls a lock protects.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, Protocol

import msgspec

from dfs.errors import DfsError
from dfs.mount.buffers.authors import Author, current_uid
from dfs.net.messages import ANY_SESSION

UNKNOWN: Final = ANY_SESSION  # the session of a process that the daemon cannot see; it matches every session
SESSIONS_MAX: Final = 64  # in one `Sessions`; further ones count as unknown


def session_of(pid: int) -> int:
    """Return the session ID of a process or thread. It is 0 if the session leader is outside the PID namespace."""
    try:
        return os.getsid(pid) if pid else UNKNOWN
    except OSError:
        return UNKNOWN


class Sessions:
    """A set of session IDs that only grows. Thread-safe."""

    __slots__ = ("_ids",)

    def __init__(self, *ids: int) -> None:
        self._ids = set(ids)

    @property
    def ids(self) -> tuple[int, ...]:
        return tuple(self._ids)

    def __contains__(self, session: int) -> bool:
        return session in self._ids

    def add(self, session: int) -> None:
        if session in self._ids:
            return
        if len(self._ids) < SESSIONS_MAX:
            self._ids.add(session)
        else:
            self._ids.add(UNKNOWN)

    def update(self, other: Sessions) -> None:
        for session in tuple(other._ids):
            self.add(session)

    def overlaps(self, other: Sessions) -> bool:
        if UNKNOWN in self._ids or UNKNOWN in other._ids:
            return True
        return not self._ids.isdisjoint(other._ids)


class Scope(msgspec.Struct, frozen=True):
    """What a lock or a change covers: its file, and the sessions that have taken or made it."""

    inode: int | None  # None for a change that is attributed only to its sessions
    sessions: Sessions
    author: Author | None = None  # of the file's uncommitted changes; the mutations carry its user ID

    def overlaps(self, other: Scope) -> bool:
        return self.inode == other.inode or self.sessions.overlaps(other.sessions)


type Protects = Callable[[Scope, Scope], bool]  # `protects`, with `may_write` bound


def protects(may_write: Callable[[int], bool], lock: Scope, change: Scope) -> bool:
    """Return whether a change depends on a lock. `may_write` says whether the access key can now write an inode."""
    if not lock.overlaps(change):
        return False
    if lock.inode is None or may_write(lock.inode):
        return True
    # A lock on a file that the key cannot write protects only other such files.
    return change.inode is not None and not may_write(change.inode)


class DirtyFiles(Protocol):
    """What the locks need from the open files of the mount, whose uncommitted data may depend on a lock."""

    def is_dirty_or_failed(self, scope: Scope) -> bool:
        """Return whether the file of a lock is dirty, or the last commit of a file that depends on it has failed."""

    def commit_inode(self, inode: int) -> None:
        """Try to commit a file."""

    def discard_dirty(self, lost: list[Scope], is_protected: Protects, error: DfsError) -> None:
        """Discard the dirty data that depends on lost locks."""


# What this thread is changing. The mount derives the fencing token of each mutation from it.
current_change: ContextVar[Scope | None] = ContextVar("current_change", default=None)


@contextmanager
def changing(scope: Scope | None) -> Iterator[None]:
    """Attribute this thread's mutations to `scope`.

    Mutations outside such a block, like lease renewals, change no user data and are never fenced.
    """
    previous_change = current_change.set(scope)
    author = None if scope is None else scope.author
    previous_uid = current_uid.set(None if author is None else author.uid)
    try:
        yield
    finally:
        current_uid.reset(previous_uid)
        current_change.reset(previous_change)
