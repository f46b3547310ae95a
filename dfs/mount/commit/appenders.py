"""A cache of record appenders for files that receive many small appends.

Each ordinary append adds an extent. Once a file has many small ones, as a log does, further appends go to its open tail
(docs/internals/record-append.md). That is a last chunk to which an *appender* of the client library adds *records*
without a request to the masters.

A restore of the masters from a backup can lose acknowledged records, and the writer must learn of that:

- An appender fails if its own records were lost.
- A new appender knows nothing of earlier ones. So the open file remembers the serial number of the tail that has its
  last record. Before a new appender is used, `check_not_lost` asks the masters about that tail.
- A restore can follow that check. So the new appender sends the number (`LogFile.seen`) when it opens the tail, and
  the masters refuse if it is lost.
"""

import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from dfs.client.appender import Appender
from dfs.errors import AppenderUnknown, Conflict, DfsError
from dfs.mount.remote.client import MountClient
from dfs.net.messages import RECORDS_PER_CHUNK_MIN
from dfs.net.parts import FileStatus
from dfs.runtime.log import get_logger

EXTENTS_MIN: Final = 16  # a file with this many small extents is treated as a log
EXTENT_SIZE_MAX: Final = 64 * 1024  # the limit for the average extent of a log, and for one record
APPENDERS_MAX: Final = 64  # beyond this, the least recently used ones are closed
IDLE_S: Final = 10.0  # an unused appender is closed after this time
REFUSED_S: Final = 10.0  # no new appender is used for this long after a limit of the masters has refused one

log = get_logger(__name__)


class LogFile(NamedTuple):
    """The target of a record."""

    path: str
    inode: int
    seen: int  # the writer's base revision or last tail serial number, whichever is later; the two are comparable


class StoredRecord(NamedTuple):
    offset: int | None  # None if an earlier attempt has stored it
    tail_serial: int  # of the tail that has the record; 0 if `offset` is None


@dataclass(slots=True)
class _Cached:
    appender: Appender
    used_s: float = 0.0
    user_count: int = 0  # the appends in progress


class Appenders:
    """Keeps each appender open until it has been idle for `IDLE_S`. Thread-safe."""

    def __init__(self, client: MountClient, chunk_size: int) -> None:
        self._client = client
        self._record_size_max = min(EXTENT_SIZE_MAX, chunk_size // RECORDS_PER_CHUNK_MIN)
        self._lock = threading.Lock()
        self._cache: OrderedDict[tuple[int, str], _Cached] = OrderedDict()  # by inode and path, in LRU order
        self._refused_until_s = 0.0

    def is_log_append(self, status: FileStatus, size: int) -> bool:
        """Return whether an append of `size` bytes should go to the file's open tail."""
        is_log = status.extent_count >= EXTENTS_MIN and status.size < status.extent_count * EXTENT_SIZE_MAX
        # A write under a lock carries a fencing token, so that the masters reject it if the lock is lost. Records
        # bypass the masters, and would escape that check.
        is_fenced = bool(self._client.delegations.fence())
        if not is_log or size > self._record_size_max or is_fenced:
            return False
        return not self._is_refused(status.inode)

    def note_refusal(self) -> None:
        """Record that a limit has refused a new appender. For `REFUSED_S`, only files that have one use records."""
        self._refused_until_s = time.monotonic() + REFUSED_S

    def _is_refused(self, inode: int) -> bool:
        with self._lock:
            if time.monotonic() >= self._refused_until_s:
                return False
            has_appender = any(cached_inode == inode for cached_inode, _ in self._cache)
            return not has_appender

    def append(
        self, file: LogFile, data: bytes, before_send: Callable[[bytes, int], None], check_not_lost: Callable[[], None]
    ) -> StoredRecord:
        """Append one record exactly once. The caller serializes the records of a file.

        `before_send` is called first, with the appender's identity and the record's sequence number.
        `check_not_lost` raises if a restore has lost the file's earlier records or revision.
        """
        if (file.inode, file.path) in self._cache:
            try:
                return self._append(file, data, before_send)
            except (AppenderUnknown, Conflict) as error:  # a restore may have lost the appender's earlier records
                if error.may_have_happened:  # a new appender could store the record a second time
                    raise
        check_not_lost()
        return self._append(file, data, before_send)  # with a new appender, because a failed one has left the cache

    def _append(self, file: LogFile, data: bytes, before_send: Callable[[bytes, int], None]) -> StoredRecord:
        """Append through the cached appender of a file, or a new one. An appender that fails is abandoned."""
        key = (file.inode, file.path)
        with self._lock:
            cached = self._cache.get(key)
            if cached is None:
                cached = _Cached(self._client.appender_to(file.path, file.inode, file.seen))
                self._cache[key] = cached
            cached.user_count += 1
            self._cache.move_to_end(key)
        appender = cached.appender
        try:
            before_send(appender.identity, appender.last_sequence + 1)
            offset = appender.append(data).result()
            return StoredRecord(offset, appender.tail_serial)
        except BaseException:
            with self._lock:
                if self._cache.get(key) is cached:
                    del self._cache[key]
            appender.abandon()
            raise
        finally:
            with self._lock:
                cached.user_count -= 1
                cached.used_s = time.monotonic()

    def append_again(self, file: LogFile, data: bytes, identity: bytes, number: int) -> StoredRecord:
        """Repeat the append of a record with this identity and sequence number, unless it is stored.

        A new appender with that identity *resumes* the earlier one. It seals the tail, which then rejects any request
        that is still in flight, and learns the number of the last stored record.
        """
        with self._client.appender_to(file.path, file.inode, file.seen, identity) as appender:
            if appender.last_sequence >= number:
                return StoredRecord(offset=None, tail_serial=0)
            offset = appender.append(data).result()
            return StoredRecord(offset, appender.tail_serial)

    def has_record(self, file: LogFile, identity: bytes, number: int) -> bool:
        """Return whether the record with this identity and sequence number is stored."""
        appender = self._client.appender_to(file.path, file.inode, file.seen, identity)
        try:
            return appender.last_sequence >= number
        finally:
            appender.abandon()  # the masters would forget a closed identity, which `append_again` needs

    def close_idle(self, idle_s: float = IDLE_S) -> None:
        """Close the appenders that have been idle for `idle_s`, and the oldest ones beyond `APPENDERS_MAX`."""
        now_s = time.monotonic()
        closing: list[Appender] = []
        with self._lock:
            for key, cached in tuple(self._cache.items()):
                is_old = now_s - cached.used_s >= idle_s or len(self._cache) > APPENDERS_MAX
                if is_old and not cached.user_count:
                    del self._cache[key]
                    closing.append(cached.appender)
        for appender in closing:
            try:
                appender.close()
            except DfsError as error:  # all its records are already acknowledged
                log.info("mount_appender_not_closed", path=appender.path, reason=error.message)
