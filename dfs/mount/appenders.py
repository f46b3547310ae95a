"""The appenders of files that many small records are added to, kept for a while after their last use.

A file that is appended to now and then gets an extent each time. Where these become many, as in a log, records go to
its open tail instead (docs/internals/record-append.md), which costs the masters nothing.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from dfs.client.appender import Appender
from dfs.errors import DfsError
from dfs.log import get_logger
from dfs.mount.client import MountClient
from dfs.net.parts import FileStatus

EXTENTS_MIN: Final = 16  # of a file, all small, from which on its records go to a tail
EXTENT_SIZE_MAX: Final = 64 * 1024  # bytes of an extent on average, and of one record
APPENDERS_MAX: Final = 64
IDLE_S: Final = 10.0

log = get_logger(__name__)


@dataclass(slots=True)
class _Kept:
    appender: Appender
    used_s: float = 0.0
    user_count: int = 0


class Appenders:
    """Thread-safe."""

    def __init__(self, client: MountClient) -> None:
        self._client = client
        self._lock = threading.Lock()
        self._kept: OrderedDict[tuple[int, str], _Kept] = OrderedDict()  # by inode and path, the last used one last

    @staticmethod
    def is_for(status: FileStatus, size: int) -> bool:
        """Return whether a record of so many bytes is to go to the tail of a file."""
        is_log = status.extent_count >= EXTENTS_MIN and status.size < status.extent_count * EXTENT_SIZE_MAX
        return is_log and size <= EXTENT_SIZE_MAX

    def append(self, inode: int, path: str, data: bytes, note: Callable[[bytes, int], None]) -> int:
        """Append one record, exactly once; return its offset. `note` is told before under which name and number.

        One record of a file is appended at a time.
        """
        key = inode, path
        with self._lock:
            kept = self._kept.get(key)
            if kept is None:
                kept = self._kept[key] = _Kept(self._client.appender_to(path, inode))
            kept.user_count += 1
            self._kept.move_to_end(key)
        try:
            note(kept.appender.identity, kept.appender.last_sequence + 1)
            return kept.appender.append(data).result()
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

    def append_again(self, inode: int, path: str, data: bytes, identity: bytes, number: int) -> int | None:
        """Append one record that may be there, under the name and number that were noted; return its offset, None when
        it was there."""
        with self._client.appender_to(path, inode, identity) as appender:
            return None if appender.last_sequence >= number else appender.append(data).result()

    def close_idle(self, idle_s: float = IDLE_S) -> None:
        """Close those that were not used for so long, and the oldest of too many."""
        now_s, closing = time.monotonic(), []
        with self._lock:
            for key, kept in tuple(self._kept.items()):
                is_old = now_s - kept.used_s >= idle_s or len(self._kept) > APPENDERS_MAX
                if is_old and not kept.user_count:
                    closing.append(self._kept.pop(key).appender)
        for appender in closing:
            try:
                appender.close()
            except DfsError as error:  # all its records have their outcome already
                log.info("mount_appender_not_closed", path=appender.path, reason=error.message)
