"""The state of an open file: a committed revision and the uncommitted changes on top of it. No cluster I/O.

What a program reads consists of these layers, from the bottom:

- `base`: a committed revision, which is read from the cluster.
- `frozen`: dirty ranges that a commit is storing, or None.
- `dirty`: ranges written since then.
- `appended`: O_APPEND data.

`new` holds the mtime that is queued behind dirty data, or `ONLY_CTIME`. `is_dirty` decides whether the file needs a
commit. `has_changes` decides what programs see: a file with only a queued ctime behaves like a clean one.
"""

import stat
import threading
import time
from typing import Final, Protocol

from msgspec import structs

from dfs.mount.buffers.append_buffer import AppendBuffer
from dfs.mount.buffers.authors import Author
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.memory import Memory
from dfs.mount.status import with_mtime
from dfs.net.parts import FileStatus, NewAttributes

NOTHING_NEW: Final = NewAttributes()
ONLY_CTIME: Final = NewAttributes(creator=(0, 0))  # can be queued; the masters ignore the creator of an existing file
_NO_APPENDS: Final = AppendBuffer(threading.Lock())  # shared by the files that are only read, and never modified


def merged(old: NewAttributes, new: NewAttributes) -> NewAttributes:
    """Return the effect of setting `new` after `old`."""
    timed = old if new.mtime_us is None else new
    return structs.replace(
        old,
        mode=old.mode if new.mode is None else new.mode,
        uid=old.uid if new.uid is None else new.uid,
        gid=old.gid if new.gid is None else new.gid,
        mtime_us=timed.mtime_us,
        mtime_rest_ns=timed.mtime_rest_ns,
        xattrs=old.xattrs + new.xattrs,
        creator=new.creator,
    )


class Journal(Protocol):
    """Records each change in the handover state. See `dfs.mount.handover.state.FileJournal`."""

    def write(self, offset: int, data: memoryview, changes: DirtyRanges) -> None: ...
    def truncate(self, size: int, *, keeps_base: bool = False) -> None: ...
    def append(self, request: int, data: memoryview) -> None: ...
    def save_state(self) -> None: ...


class Layers:
    """`lock` guards all fields, and is never held during a call to the cluster. The caller of a method holds it."""

    journal: Journal  # from `prepare_changes` on

    def __init__(self, status: FileStatus, memory: Memory) -> None:
        self.lock = threading.Lock()
        self.base = status
        self.ahead: FileStatus | None = None  # the latest revision that could not become the base
        self.frozen: DirtyRanges | None = None
        self.dirty = DirtyRanges(status.size)
        self.appended = _NO_APPENDS
        self.new = NOTHING_NEW
        self.mtime_ns = 0  # of the last uncommitted write
        self.hides_mtime = False  # the queued one, with which rsync would take failed data for a stored copy
        self.dirty_since_s = 0.0
        self.author = Author()
        self.change_count = 0  # changes by programs, and discards
        self._changed_us = 0  # the time of the last change by a program
        self._ctimes = 0, 0  # a ctime that a commit has stored, and the one that is shown instead
        self._memory = memory
        self._accounted = 0  # bytes counted in `_memory`

    def prepare_changes(self, journal: Journal) -> None:
        """Call this once, before the first change."""
        self.journal, self.appended = journal, AppendBuffer(self.lock)

    @property
    def size(self) -> int:
        return self.dirty.size + len(self.appended.data)

    @property
    def written(self) -> int:
        """The number of uncommitted bytes."""
        return self.dirty.written + len(self.appended.data) + (0 if self.frozen is None else self.frozen.written)

    @property
    def has_ranges(self) -> bool:
        """Whether a write at an offset or a truncation is uncommitted."""
        return self.dirty.is_dirty or self.frozen is not None

    @property
    def has_writes(self) -> bool:
        return self.has_ranges or bool(self.appended.data)

    @property
    def is_dirty(self) -> bool:
        return self.dirty.is_dirty or self.frozen is not None or self.new != NOTHING_NEW or bool(self.appended.data)

    @property
    def has_changes(self) -> bool:
        """Whether more than the ctime is uncommitted."""
        is_queued = self.new not in (NOTHING_NEW, ONLY_CTIME)
        return is_queued or self.dirty.is_dirty or self.frozen is not None or bool(self.appended.data)

    def dirty_status(self) -> FileStatus:
        """Return the status with the uncommitted changes applied."""
        size, new, base = self.size, self.new, self.base
        if self.hides_mtime and new.mtime_us is not None:
            is_same_second = self.mtime_ns // 10**9 == new.mtime_us // 10**6  # rsync compares only that
            new = with_mtime(new, self.mtime_ns - 10**9 if is_same_second else None)
        mtime_ns = (self.mtime_ns or base.mtime_ns) if new.mtime_us is None else new.mtime_us * 1000
        kept = min(self.dirty.kept, (self.frozen or self.dirty).kept, base.size - base.hole_size)
        return structs.replace(
            base,
            size=size,
            hole_size=max(0, size - kept - self.written),  # a lower bound: overwritten bytes count twice
            mtime_us=mtime_ns // 1000,
            mtime_rest_ns=mtime_ns % 1000 + new.mtime_rest_ns,
            ctime_us=self._dirty_ctime_us(),
            mode=base.mode if new.mode is None else stat.S_IFMT(base.mode) | new.mode,
            uid=base.uid if new.uid is None else new.uid,
            gid=base.gid if new.gid is None else new.gid,
        )

    # --- the change time ------------------------------------------------------------------------------------

    def _dirty_ctime_us(self) -> int:
        return max(self._changed_us or self.mtime_ns // 1000, self.shown_ctime_us(self.base))

    def shown_ctime_us(self, status: FileStatus) -> int:
        """Return the ctime that programs see for a committed status. Needs no lock."""
        stored_us, shown_us = self._ctimes
        return shown_us if status.ctime_us == stored_us else status.ctime_us

    def keep_ctime(self, committed: FileStatus) -> None:
        """Go on showing the time of the last change after its commit, which a program would take for another one."""
        self._ctimes = committed.ctime_us, self._dirty_ctime_us()

    def show_stored_ctime(self) -> None:
        self._ctimes = 0, 0

    # --- changes --------------------------------------------------------------------------------------------

    def write(self, offset: int, data: memoryview, draft: bytes) -> None:
        self.author.record_change(is_first=not self.has_changes)
        self.dirty.attribute_to(draft)
        self.dirty.write(offset, data)
        self.journal.write(offset, data, self.dirty)
        self._mark_written()

    def truncate(self, size: int, draft: bytes) -> None:
        if size == self.dirty.size:
            self.queue(with_mtime(NOTHING_NEW, time.time_ns()))
        else:
            keeps_base = size >= self.dirty.kept
            self.author.record_change(is_first=not self.has_changes)
            self.dirty.attribute_to(draft)
            self.dirty.truncate(size)
            self.journal.truncate(size, keeps_base=keeps_base)
            self._mark_written()

    def append(self, data: memoryview, request: int, thread: int) -> None:
        self.author.record_change(is_first=not self.has_changes)
        self.appended.add(data, thread)
        self.journal.append(request, data)
        self._mark_written()

    def queue(self, new: NewAttributes) -> None:
        """Queue attributes for the next commit."""
        self.author.record_change(is_first=not self.has_changes)
        self.new, self._changed_us = merged(self.new, new), time.time_ns() // 1000
        self.change_count += 1
        self.hides_mtime &= new.mtime_us is None
        self.journal.save_state()
        self.dirty_since_s = self.dirty_since_s or time.monotonic()

    def queue_ctime(self) -> None:
        """Queue a change of only the ctime, and show that time with the base."""
        self.queue(ONLY_CTIME)
        self.keep_ctime(self.base)

    def _mark_written(self) -> None:
        """Update the times and the memory use after a change of the data."""
        if not self.dirty_since_s and self.is_dirty:
            self.dirty_since_s = time.monotonic()
        self.mtime_ns = time.time_ns()
        self._changed_us = self.mtime_ns // 1000
        self.change_count += 1
        if self.new.mtime_us is not None:
            self.new = with_mtime(self.new, None)
            self.journal.save_state()
        self.account()

    def follow_access(self, status: FileStatus) -> None:
        """Give the base the mode, owner and ACL of the latest known revision, while its content must stay as it is."""
        if self.ahead is None or _recency(status) > _recency(self.ahead):
            self.ahead = status
        ahead, base = self.ahead, self.base
        if (ahead.version, ahead.ctime_us) > (base.version, base.ctime_us):
            self.base = structs.replace(base, mode=ahead.mode, uid=ahead.uid, gid=ahead.gid, xattrs=ahead.xattrs)

    def set_base(self, status: FileStatus) -> None:
        """Continue from another revision, with the dirty ranges on top. Nothing is frozen."""
        self.base, self.ahead = status, None
        if self.dirty.is_dirty:
            self.dirty.rebase(status.size)
        else:
            self.dirty = DirtyRanges(status.size)
        if not self.is_dirty:
            self.mtime_ns = 0
        self.account()

    def clear(self) -> None:
        """Drop all uncommitted changes."""
        self.frozen, self.dirty, self.new = None, DirtyRanges(self.base.size), NOTHING_NEW
        self.appended.clear()
        self.change_count += 1
        self.mtime_ns, self.dirty_since_s = 0, 0.0
        self.account()

    def account(self) -> None:
        """Update the mount's total of dirty data."""
        used = (
            self.dirty.memory_size + len(self.appended.data) + (0 if self.frozen is None else self.frozen.memory_size)
        )
        if used != self._accounted:
            self._memory.add(used - self._accounted)
            self._accounted = used


def _recency(status: FileStatus) -> tuple[int, int, int]:
    """Order the statuses of a file. A record append changes only the size."""
    return status.version, status.ctime_us, status.size
