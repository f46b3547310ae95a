"""The uncommitted O_APPEND data of one file. The masters choose its offset, so that mounts do not overlap.

The kernel splits a large write into several requests, and does not mark the last one. A request that has the largest
possible size therefore counts as *unfinished*, and commits wait for the rest, which keeps the write in one piece. The
write ends with a shorter request, with any other request of its thread, or after `PART_WAIT_S`.

A request has at most 256 pages, so a `writev` stays in one piece only if its buffers span no more than that.
"""

import mmap
import threading
import time
from typing import Final

from dfs.mount.fuse.protocol import WRITE_SIZE_MAX
from dfs.rules.checksum import Buffer
from dfs.system.waits import Condition

APPENDED_SIZE_MAX: Final = 1024 * 1024  # bytes per commit, unless one write is larger
WHOLE_SIZE_MAX: Final = 16 * 1024 * 1024  # a write of up to this size is not split between commits
PART_WAIT_S: Final = 2.0  # for the next request of an unfinished write
ANY_THREAD: Final = -1  # stands for the unknown thread of a write that began before the daemon restarted


class AppendBuffer:
    """The appended bytes of a file, and the write that is unfinished, if any. `lock` guards all fields."""

    def __init__(self, lock: threading.Lock) -> None:
        self.data = bytearray()
        self.sending_size = 0  # leading bytes whose call is in flight, or has an unknown outcome and must be replayed
        # If those bytes are sent as a record (dfs.mount.commit.append_sender): its appender's ID and its number.
        self.record: tuple[bytes, int] | None = None
        self._write_ended = Condition(lock)
        self.thread: int | None = None  # the program's thread that is in an unfinished write, if any
        self._write_size = 0  # its bytes so far
        self._until_s = 0.0  # when it ends without another request

    def is_continued_by(self, thread: int) -> bool:
        """Return whether a request of this thread must be committed together with the buffered data."""
        return self.thread in (thread, ANY_THREAD) and self._write_size < WHOLE_SIZE_MAX

    def has_room(self, size: int) -> bool:
        return len(self.data) + size <= APPENDED_SIZE_MAX

    def add(self, data: Buffer, thread: int) -> None:
        """Add one request's data."""
        self.data += data
        self.expect_rest(len(data), thread)

    def expect_rest(self, size: int, thread: int) -> None:
        """Begin or continue an unfinished write if a request of `size` bytes is a full one. Otherwise end the write.

        A full request can lack almost a page, because the program's buffer need not start at a page boundary.
        """
        assert self._write_ended.locked()
        if size > WRITE_SIZE_MAX - mmap.PAGESIZE:
            earlier_size = self._write_size if self.is_continued_by(thread) else 0
            self.thread = thread
            self._write_size = earlier_size + size
            self._until_s = time.monotonic() + PART_WAIT_S
        elif self.thread is not None:
            self._clear_unfinished_write()

    def end_write(self, thread: int) -> None:
        """Record that a thread is no longer in the write that it may have begun."""
        if self.thread == thread:
            self._clear_unfinished_write()

    def _clear_unfinished_write(self) -> None:
        self.thread = None
        self._write_size = 0
        self._write_ended.notify_all()

    def await_whole(self) -> None:
        """Wait until the data ends with a complete write. The lock is released meanwhile."""
        while self.thread is not None:
            left_s = self._until_s - time.monotonic()
            if left_s > 0:
                self._write_ended.wait(left_s)
            else:
                self._clear_unfinished_write()

    def drop_sent(self) -> None:
        del self.data[: self.sending_size]
        self.sending_size = 0

    def clear(self) -> None:
        self.data = bytearray()
        self.sending_size = 0
        self.record = None
        if self.thread is not None:
            self._clear_unfinished_write()
