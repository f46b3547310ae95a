"""The state of an open file: a committed revision and the uncommitted changes on top of it. No cluster I/O.

What a program reads consists of these layers, from the bottom:

- `base`: a committed revision, which is read from the cluster.
- `frozen`: dirty ranges that a commit is storing, or None.
- `dirty`: ranges written since then.
- `appended`: O_APPEND data.

`queued_attributes` wait for the next commit. That is an mtime which a program has set after its writes, and which their
commit would otherwise overwrite, or else `ONLY_CTIME`.

Four properties say what is uncommitted. Each includes the one before it:

- `has_ranges`: a write at an offset, or a truncation.
- `has_writes`: also appended data.
- `has_changes`: also queued attributes other than `ONLY_CTIME`. Without any of these, programs see the file as clean.
- `is_dirty`: also `ONLY_CTIME`. The file needs a commit.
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
from dfs.mount.status import revision_of, with_mtime
from dfs.net.parts import FileStatus, NewAttributes

NOTHING_NEW: Final = NewAttributes()
# Differs from `NOTHING_NEW`, and so gets committed, but changes only the ctime: an existing file keeps its creator.
ONLY_CTIME: Final = NewAttributes(creator=(0, 0))
_SECOND_NS: Final = 1_000_000_000
_NO_APPENDS: Final = AppendBuffer(threading.Lock())  # shared by the files that are only read, and never modified


def merged(old: NewAttributes, new: NewAttributes) -> NewAttributes:
    """Return the effect of setting `new` after `old`."""
    mtime_source = old if new.mtime_us is None else new
    return structs.replace(
        old,
        mode=old.mode if new.mode is None else new.mode,
        uid=old.uid if new.uid is None else new.uid,
        gid=old.gid if new.gid is None else new.gid,
        mtime_us=mtime_source.mtime_us,
        mtime_rest_ns=mtime_source.mtime_rest_ns,
        xattrs=old.xattrs + new.xattrs,
        creator=new.creator,
    )


class Journal(Protocol):
    """Records each change in the handover state. See `dfs.mount.handover.file_journal.FileJournal`."""

    def write(self, offset: int, data: memoryview, changes: DirtyRanges) -> None: ...
    def truncate(self, size: int, *, keeps_base: bool = False) -> None: ...
    def append(self, request: int, data: memoryview) -> None: ...
    def save_state(self) -> None: ...


class Layers:
    """The layers of one open file. `lock` guards all fields, and is never held during a call to the cluster."""

    journal: Journal  # from `prepare_changes` on

    def __init__(self, status: FileStatus, memory: Memory) -> None:
        self.lock = threading.Lock()
        self.base = status
        self.ahead: FileStatus | None = None  # a later revision that cannot become the base yet
        self.frozen: DirtyRanges | None = None
        self.dirty = DirtyRanges(status.size)
        self.appended = _NO_APPENDS
        self.queued_attributes = NOTHING_NEW
        self.mtime_ns = 0  # of the last uncommitted write
        self.hides_mtime = False  # set while a commit has failed; see `_shown_attributes`
        self.dirty_since_s = 0.0  # when the timer of the background commit started, or 0
        self.author = Author()
        self.change_count = 0  # changes by programs, and discards
        self._changed_us = 0  # the time of the last change by a program
        self._ctime_override = 0, 0  # a stored ctime, and the one that is shown instead; see `keep_ctime`
        self._memory = memory
        self._accounted = 0  # bytes counted in `_memory`

    def prepare_changes(self, journal: Journal) -> None:
        """Call this once, before the first change."""
        self.journal = journal
        self.appended = AppendBuffer(self.lock)

    @property
    def size(self) -> int:
        return self.dirty.size + len(self.appended.data)

    @property
    def written(self) -> int:
        """The number of uncommitted bytes."""
        frozen_size = 0 if self.frozen is None else self.frozen.written
        return frozen_size + self.dirty.written + len(self.appended.data)

    @property
    def oldest_ranges(self) -> DirtyRanges:
        """The layer that lies directly on the base."""
        return self.dirty if self.frozen is None else self.frozen

    @property
    def is_in_flight(self) -> bool:
        """Whether a commit is running, or has an unknown outcome."""
        return self.frozen is not None or bool(self.appended.sending_size)

    @property
    def has_ranges(self) -> bool:
        return self.dirty.is_dirty or self.frozen is not None

    @property
    def has_writes(self) -> bool:
        return self.has_ranges or bool(self.appended.data)

    @property
    def is_dirty(self) -> bool:
        return (
            self.dirty.is_dirty
            or self.frozen is not None
            or self.queued_attributes != NOTHING_NEW
            or bool(self.appended.data)
        )

    @property
    def has_changes(self) -> bool:
        is_queued = self.queued_attributes not in (NOTHING_NEW, ONLY_CTIME)
        return is_queued or self.dirty.is_dirty or self.frozen is not None or bool(self.appended.data)

    def dirty_status(self) -> FileStatus:
        """Return the status with the uncommitted changes applied.

        Its mtime is the queued one, or else that of the last write, or else that of the base. Its ctime is the time of
        the last change.
        """
        size = self.size
        base = self.base
        new = self._shown_attributes() if self.hides_mtime else self.queued_attributes
        mtime_ns = self.mtime_ns or base.mtime_ns
        if new.mtime_us is not None:
            mtime_ns = new.mtime_us * 1000
        # At most this much stored data remains: what no truncation has removed, and what is not a hole.
        stored_size = min(self.dirty.kept, self.oldest_ranges.kept, base.size - base.hole_size)
        return structs.replace(
            base,
            size=size,
            hole_size=max(0, size - stored_size - self.written),  # a lower bound: overwritten bytes count twice
            mtime_us=mtime_ns // 1000,
            mtime_rest_ns=mtime_ns % 1000 + new.mtime_rest_ns,
            ctime_us=self._dirty_ctime_us(),
            mode=base.mode if new.mode is None else stat.S_IFMT(base.mode) | new.mode,
            uid=base.uid if new.uid is None else new.uid,
            gid=base.gid if new.gid is None else new.gid,
        )

    def _shown_attributes(self) -> NewAttributes:
        """Return the queued attributes without their mtime, so that the file shows the time of its last write.

        rsync gives a copy the mtime of its source, and skips the file next time if they match. That must not happen
        while the data is not stored. It compares whole seconds, so a write in that same second is shown a second early.
        """
        if self.queued_attributes.mtime_us is None:
            return self.queued_attributes
        is_same_second = self.mtime_ns // _SECOND_NS == self.queued_attributes.mtime_us * 1000 // _SECOND_NS
        return with_mtime(self.queued_attributes, self.mtime_ns - _SECOND_NS if is_same_second else None)

    # --- the change time ------------------------------------------------------------------------------------

    def _dirty_ctime_us(self) -> int:
        return max(self._changed_us or self.mtime_ns // 1000, self.shown_ctime_us(self.base))

    def shown_ctime_us(self, status: FileStatus) -> int:
        """Return the ctime that programs see for a committed status. Needs no lock."""
        stored_us, shown_us = self._ctime_override
        return shown_us if status.ctime_us == stored_us else status.ctime_us

    def keep_ctime(self, committed: FileStatus) -> None:
        """Go on showing the time of the program's last change, although its commit has stored a later ctime.

        A program that saw the ctime move at the commit would conclude that the file has changed again.
        """
        self._ctime_override = committed.ctime_us, self._dirty_ctime_us()

    def show_stored_ctime(self) -> None:
        self._ctime_override = 0, 0

    # --- changes by programs; for `draft`, see `DirtyRanges.attribute_to` -----------------------------------

    def write(self, offset: int, data: memoryview, draft: bytes) -> None:
        assert self.lock.locked()
        self.author.record_change(is_first=not self.has_changes)
        self.dirty.attribute_to(draft)
        self.dirty.write(offset, data)
        self.journal.write(offset, data, self.dirty)
        self._mark_written()

    def truncate(self, size: int, draft: bytes) -> None:
        assert self.lock.locked()
        if size == self.dirty.size:  # only the mtime changes
            self.queue(with_mtime(NOTHING_NEW, time.time_ns()))
            return
        keeps_base = size >= self.dirty.kept
        self.author.record_change(is_first=not self.has_changes)
        self.dirty.attribute_to(draft)
        self.dirty.truncate(size)
        self.journal.truncate(size, keeps_base=keeps_base)
        self._mark_written()

    def append(self, data: memoryview, request: int, thread: int) -> None:
        assert self.lock.locked()
        self.author.record_change(is_first=not self.has_changes)
        self.appended.add(data, thread)
        self.journal.append(request, data)
        self._mark_written()

    def queue(self, new: NewAttributes) -> None:
        """Queue attributes for the next commit."""
        assert self.lock.locked()
        self.author.record_change(is_first=not self.has_changes)
        self.queued_attributes = merged(self.queued_attributes, new)
        self._changed_us = time.time_ns() // 1000
        self.change_count += 1
        if new.mtime_us is not None:
            self.hides_mtime = False
        self.journal.save_state()
        if not self.dirty_since_s:
            self.dirty_since_s = time.monotonic()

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
        if self.queued_attributes.mtime_us is not None:  # the time of this write replaces the queued one
            self.queued_attributes = with_mtime(self.queued_attributes, None)
            self.journal.save_state()
        self.account()

    # --- changes by commits ---------------------------------------------------------------------------------

    def freeze(self) -> None:
        """Keep the dirty ranges as they are for a commit, and start a new layer on top."""
        assert self.lock.locked()
        self.frozen = self.dirty
        self.dirty = DirtyRanges(self.frozen.size)
        self.dirty_since_s = 0.0

    def thaw(self) -> None:
        """Undo `freeze`, and keep the changes that were made since."""
        assert self.lock.locked()
        assert self.frozen is not None
        self.frozen.add(self.dirty)
        self.dirty = self.frozen
        self.frozen = None

    def release_frozen(self, sent: NewAttributes | None) -> None:
        """Drop the committed ranges, and the queued attributes if they are still those that were `sent` with them."""
        assert self.lock.locked()
        self.frozen = None
        if self.queued_attributes is sent:  # by identity: nothing was queued since
            self.queued_attributes = NOTHING_NEW
            if self.has_writes:  # the commit of the remaining writes would overwrite the mtime, so it stays queued
                self.queued_attributes = NewAttributes(mtime_us=sent.mtime_us, mtime_rest_ns=sent.mtime_rest_ns)
        if self.queued_attributes != NOTHING_NEW and not self.dirty_since_s:
            self.dirty_since_s = time.monotonic()

    def release_attributes(self, sent: NewAttributes, result: FileStatus) -> None:
        """Drop the queued attributes if they are still those that were `sent` without data."""
        assert self.lock.locked()
        if revision_of(result) == revision_of(self.base):
            self.keep_ctime(result)
        if self.queued_attributes is sent:
            self.queued_attributes = NOTHING_NEW
        if not self.is_dirty:
            self.mtime_ns = 0
            self.dirty_since_s = 0.0

    def clear(self) -> None:
        """Drop all uncommitted changes."""
        assert self.lock.locked()
        self.frozen = None
        self.dirty = DirtyRanges(self.base.size)
        self.queued_attributes = NOTHING_NEW
        self.appended.clear()
        self.change_count += 1
        self.mtime_ns = 0
        self.dirty_since_s = 0.0
        self.account()

    def account(self) -> None:
        """Update the mount's total of dirty data."""
        used = self.dirty.memory_size + len(self.appended.data)
        if self.frozen is not None:
            used += self.frozen.memory_size
        if used != self._accounted:
            self._memory.add(used - self._accounted)
            self._accounted = used

    # --- changes of the base --------------------------------------------------------------------------------

    def set_base(self, status: FileStatus) -> None:
        """Continue from another revision, with the dirty ranges on top. Nothing is frozen."""
        assert self.lock.locked()
        self.base = status
        self.ahead = None
        if self.dirty.is_dirty:
            self.dirty.rebase(status.size)
        else:
            self.dirty = DirtyRanges(status.size)
        if not self.is_dirty:
            self.mtime_ns = 0
        self.account()

    def restart_from(self, status: FileStatus) -> None:
        """Drop the dirty ranges, and continue from a status that is no older than the base."""
        assert self.lock.locked()
        if revision_of(status) > revision_of(self.base) or status.ctime_us > self.base.ctime_us:
            self.base = status
        self.dirty = DirtyRanges(status.size)

    def follow_access(self, status: FileStatus) -> None:
        """Give the base the mode, owner and ACL of the latest known status, `ahead`. The base keeps its content."""
        assert self.lock.locked()
        if self.ahead is None or _recency(status) > _recency(self.ahead):
            self.ahead = status
        ahead = self.ahead
        if (ahead.version, ahead.ctime_us) > (self.base.version, self.base.ctime_us):
            self.base = structs.replace(self.base, mode=ahead.mode, uid=ahead.uid, gid=ahead.gid, xattrs=ahead.xattrs)


def _recency(status: FileStatus) -> tuple[int, int, int]:
    """Order the statuses of a file. A record append changes only the size."""
    return status.version, status.ctime_us, status.size
