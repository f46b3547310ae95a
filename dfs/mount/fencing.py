"""Which changes depend on a lock, and the fencing of locks that are not delegated.

A lock can protect any file, and any process that its owner starts. The mount assumes that it protects the locked file,
and all changes by processes in the session (see setsid(2)) of the process that acquired it. Those changes carry the ID
under which the masters hold the lock as a fencing token, so the masters reject them once the lock is lost.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, NamedTuple

from dfs.client.locks import LockHolder
from dfs.net.lock_ranges import Lock, LockKey, with_lock, without_range

UNKNOWN: Final = -1  # the session of a process that the daemon cannot see; it matches every session
SESSIONS_MAX: Final = 64  # per file; further ones count as unknown


def session_of(pid: int) -> int:
    """Return the session ID of a process or thread. It is 0 if the session leader is outside the PID namespace."""
    with suppress(OSError):
        return os.getsid(pid) if pid else UNKNOWN
    return UNKNOWN


class Sessions:
    """A set of session IDs that only grows. Thread-safe."""

    __slots__ = ("_ids",)

    def __init__(self, *ids: int) -> None:
        self._ids = set(ids)

    def add(self, session: int) -> None:
        if session not in self._ids:
            self._ids.add(session if len(self._ids) < SESSIONS_MAX else UNKNOWN)

    def update(self, other: Sessions) -> None:
        for session in tuple(other._ids):
            self.add(session)

    def overlaps(self, other: Sessions) -> bool:
        return UNKNOWN in self._ids or UNKNOWN in other._ids or not self._ids.isdisjoint(other._ids)


class Scope(NamedTuple):
    """A file, if any, and the sessions that have locked or changed it."""

    inode: int | None
    sessions: Sessions

    def overlaps(self, other: Scope) -> bool:
        return self.inode == other.inode or self.sessions.overlaps(other.sessions)


current_change: ContextVar[Scope | None] = ContextVar("current_change", default=None)


@contextmanager
def changing(scope: Scope) -> Iterator[None]:
    """Attribute this thread's mutations to `scope`. Mutations outside such a block, like lease renewals, change no
    user data and are never fenced."""
    token = current_change.set(scope)
    try:
        yield
    finally:
        current_change.reset(token)


@dataclass(slots=True)
class _Locked:
    holder: bytes
    scope: Scope
    locks: tuple[Lock, ...] = ()


class OrdinaryLocks:
    """The locks that the masters have granted to this daemon. Thread-safe.

    A lock is lost once `holder` has a new ID. It stays here, and keeps fencing, until its process releases it.
    """

    def __init__(self, holder: LockHolder, discard: Callable[[list[Scope]], None]) -> None:
        """`discard` drops the dirty data that may have been written under lost locks."""
        self._holder, self._discard = holder, discard
        self._lock = threading.Lock()
        self._files: dict[LockKey, _Locked] = {}

    def has(self, key: LockKey, owner: int) -> bool:
        return (found := self._files.get(key)) is not None and any(lock.owner == owner for lock in found.locks)

    def is_lost(self, key: LockKey) -> bool:
        return (found := self._files.get(key)) is not None and found.holder != self._holder.id

    def tokens(self, change: Scope) -> set[bytes]:
        """Return the holder IDs of the locks on which a change depends."""
        return {found.holder for found in tuple(self._files.values()) if found.scope.overlaps(change)}

    def add(self, key: LockKey, locks: Iterable[Lock], sessions: Sessions) -> None:
        with self._lock:
            for lock in locks:
                found = self._files.setdefault(key, _Locked(self._holder.id, Scope(key.inode, Sessions())))
                found.scope.sessions.update(sessions)
                found.locks = tuple(with_lock(found.locks, lock))

    def remove(self, key: LockKey, lock: Lock) -> None:
        """Record an unlock. After the last one of a file whose locks are lost, discard the dependent dirty data."""
        with self._lock:
            if (found := self._files.get(key)) is None:
                return
            found.locks = tuple(without_range(found.locks, lock))
            if found.locks:
                return
            if not self.is_lost(key):
                del self._files[key]
                return
        self._discard([found.scope])  # while the token still stops background commits
        with self._lock:
            if self._files.get(key) is found and not found.locks:
                del self._files[key]
