"""A cache of record appenders for files that receive many small appends.

Each ordinary append adds an extent. Once a file has many small ones, as a log does, further appends go to its open tail
(docs/internals/record-append.md), which needs no request to the masters.

After a restore of the masters, an appender fails if its records were lost. The mount replaces its appenders, so an open
file also remembers the serial number of the tail of its last record, and asks the masters whether that is lost. A
restore can follow that check, so a new appender passes the number to `OpenTail` as a precondition.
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
APPENDERS_MAX: Final = 64
IDLE_S: Final = 10.0
REFUSED_S: Final = 10.0  # no new appender is used for this long after a limit of the masters has refused one

log = get_logger(__name__)


class LogFile(NamedTuple):
    """The target of a record. `seen` is the latest revision or tail serial number that its writer has used."""

    path: str
    inode: int
    seen: int


class StoredRecord(NamedTuple):
    offset: int | None  # None if an earlier attempt has stored it
    tail_serial: int


@dataclass(slots=True)
class _Cached:
    appender: Appender
    used_s: float = 0.0
    user_count: int = 0


class Appenders:
    """Keeps each appender open until it has been idle for `IDLE_S`. Thread-safe."""

    def __init__(self, client: MountClient, chunk_size: int) -> None:
        self._client = client
        self._record_size_max = min(EXTENT_SIZE_MAX, chunk_size // RECORDS_PER_CHUNK_MIN)
        self._lock = threading.Lock()
        self._kept: OrderedDict[tuple[int, str], _Cached] = OrderedDict()  # by inode and path, in LRU order
        self._refused_until_s = 0.0

    def is_log_append(self, status: FileStatus, size: int) -> bool:
        """Return whether an append of `size` bytes should go to the file's open tail."""
        is_log = status.extent_count >= EXTENTS_MIN and status.size < status.extent_count * EXTENT_SIZE_MAX
        is_fenced = bool(self._client.delegations.fence())  # records bypass the masters, which check the token
        return is_log and size <= self._record_size_max and not is_fenced and not self._is_refused(status.inode)

    def note_refusal(self) -> None:
        """Send the appends of files without an appender as ordinary ones for a while."""
        self._refused_until_s = time.monotonic() + REFUSED_S

    def _is_refused(self, inode: int) -> bool:
        with self._lock:
            return time.monotonic() < self._refused_until_s and all(kept != inode for kept, _ in self._kept)

    def append(
        self, file: LogFile, data: bytes, before_send: Callable[[bytes, int], None], require_kept: Callable[[], None]
    ) -> StoredRecord:
        """Append one record exactly once. The caller serializes the records of a file.

        `before_send` is called first, with the appender's identity and the record's sequence number. `require_kept` is
        called before a new appender is used, to detect the losses that `file.seen` does not reveal.
        """
        if (file.inode, file.path) in self._kept:
            try:
                return self._append(file, data, before_send)
            except (AppenderUnknown, Conflict) as error:  # a restore may have lost the appender's earlier records
                if error.may_have_happened:
                    raise
        require_kept()
        return self._append(file, data, before_send)

    def _append(self, file: LogFile, data: bytes, before_send: Callable[[bytes, int], None]) -> StoredRecord:
        key = file.inode, file.path
        with self._lock:
            kept = self._kept.get(key)
            if kept is None:
                kept = self._kept[key] = _Cached(self._client.appender_to(*file))
            kept.user_count += 1
            self._kept.move_to_end(key)
        try:
            before_send(kept.appender.identity, kept.appender.last_sequence + 1)
            offset = kept.appender.append(data).result()
            return StoredRecord(offset, kept.appender.tail_serial)
        except BaseException:
            with self._lock:
                if self._kept.get(key) is kept:
                    del self._kept[key]
            kept.appender.abandon()
            raise
        finally:
            with self._lock:
                kept.user_count -= 1
                kept.used_s = time.monotonic()

    def append_again(self, file: LogFile, data: bytes, identity: bytes, number: int) -> StoredRecord:
        """Repeat the append of a record with this identity and sequence number, through a new appender."""
        with self._client.appender_to(*file, identity) as appender:
            if appender.last_sequence >= number:
                return StoredRecord(None, 0)  # resuming has sealed its tail
            offset = appender.append(data).result()
            return StoredRecord(offset, appender.tail_serial)

    def has_record(self, file: LogFile, identity: bytes, number: int) -> bool:
        """Return whether the record with this identity and sequence number is stored."""
        appender = self._client.appender_to(*file, identity)
        try:
            return appender.last_sequence >= number
        finally:
            appender.abandon()  # the masters would forget a closed identity, which `append_again` needs

    def close_idle(self, idle_s: float = IDLE_S) -> None:
        """Close the appenders that have been idle for `idle_s`, and the oldest ones beyond `APPENDERS_MAX`."""
        now_s, closing = time.monotonic(), []
        with self._lock:
            for key, kept in tuple(self._kept.items()):
                is_old = now_s - kept.used_s >= idle_s or len(self._kept) > APPENDERS_MAX
                if is_old and not kept.user_count:
                    closing.append(self._kept.pop(key).appender)
        for appender in closing:
            try:
                appender.close()
            except DfsError as error:  # all its records are already acknowledged
                log.info("mount_appender_not_closed", path=appender.path, reason=error.message)
