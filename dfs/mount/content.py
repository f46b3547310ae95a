"""The content of an open file. All handles of an inode share one `Content`, so each reads what the others wrote.

What a program reads consists of these layers, from the bottom:

- `_base`: a committed version, which is read from the cluster.
- `_frozen`: dirty ranges that a commit is storing, or None.
- `_dirty`: ranges written since then.
- `_appended`: O_APPEND data. The masters choose its offset, so that appends from several mounts do not overlap.

`_new` holds the mode, owner and mtime that are queued behind dirty data. A file is in one of these states:

- *Clean*: only the base exists. It follows newer versions from other clients.
- *Dirty*: a write, truncation or append is waiting. The base version is pinned. A commit starts at close or fsync,
  after `COMMIT_AFTER_S`, or when a chunk or the memory limit is full.
- *Committing*: `_frozen` is set, and programs write on into `_dirty`. On success the result becomes the base.
- *Failed*: after an error the frozen ranges are merged back, and the file is dirty. If the outcome is unknown, they
  stay frozen and the same calls are replayed. The next close or fsync retries, and reports the error.

With close=async, the frozen ranges may belong to a pack (dfs.mount.packs). Every commit first takes the pack's result.

Names do not appear here: a renamed or deleted file is read and committed like any other. The invariants:

1. At most one commit runs, under `_commit_lock`. `_lock` guards the fields and is never held during a call.
2. `_frozen` does not change while it is set.
3. Dirty ranges and appended data do not wait at the same time: a write of one kind first commits the other.
4. Changes take effect in program order. A change that cannot be queued commits the queue first. A truncation that
   removes stored bytes is committed immediately, unless it empties the file and the removed extents are known
   (dfs.mount.truncation).
5. Each change is in the handover state before its request is answered.
"""

from __future__ import annotations

import math
import stat
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from typing import Final

from msgspec import structs

from dfs import acl
from dfs.client.open_file import DfsFile, inline_bytes
from dfs.errors import Conflict, DfsError, NoAttribute
from dfs.log import get_logger
from dfs.mount.appenders import Appenders
from dfs.mount.changes import Changes
from dfs.mount.client import CONFLICTS_MAX, Committed, MountClient, WholeFile, skip_run, status_of
from dfs.mount.dirty_ranges import DirtyRanges, Range
from dfs.mount.fencing import Scope, Sessions, changing
from dfs.mount.handover.state import FileState, HandoverState, Orphan, RecoveredFile
from dfs.mount.nodes import ANSWER_AGE_MAX_S, Node, Nodes
from dfs.mount.packs import Member, Pack
from dfs.mount.protocol import WRITE_SIZE_MAX
from dfs.mount.status import DIRTY_VERSION, GONE, NO_VERSION, GrowingStatus, Version, version_of, with_mtime
from dfs.mount.truncation import Layout
from dfs.net.parts import TIME_NOW, FileStatus, NewAttributes
from dfs.net.stream import BufferPool

COMMIT_AFTER_S: Final = 5.0  # the age of the oldest dirty change at which a background commit starts
TOUCH_INTERVAL_S: Final = 1.0  # between mtime updates of a file that receives records
CAPABILITY: Final = "security.capability"
ACCESS_XATTRS: Final = (acl.ACCESS, CAPABILITY)  # grant access, so they must not overtake queued changes
APPENDED_SIZE_MAX: Final = 1024 * 1024  # bytes of O_APPEND data per commit
PACKED_SIZE_MAX: Final = 256 * 1024  # a larger file gains little from sharing a chunk and a commit
BLOCK_SIZE: Final = 512 * 1024  # readahead for small reads that bypass the page cache
READ_BUFFERS: Final = 8  # reusable reply buffers; the kernel keeps two readahead requests in flight per file
NOTHING_NEW: Final = NewAttributes()

log = get_logger(__name__)


def _merged(old: NewAttributes, new: NewAttributes) -> NewAttributes:
    """Return the effect of setting `new` after `old`."""
    given = {name: value for name in ("mode", "uid", "gid", "mtime_us") if (value := getattr(new, name)) is not None}
    if new.mtime_us is not None:
        given["mtime_rest_ns"] = new.mtime_rest_ns
    return structs.replace(old, **given) if given else old


class Memory:
    """Accounts for the dirty data of all files. It may exceed `size_max` by one write per thread."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._size = 0
        self._lock = threading.Lock()
        self.read_buffers = BufferPool(WRITE_SIZE_MAX, READ_BUFFERS)

    def add(self, growth: int) -> None:
        with self._lock:
            self._size += growth

    @property
    def is_full(self) -> bool:
        """Whether a writer must commit before it continues."""
        return self._size >= self._size_max


class Content:
    """An open file. Thread-safe. `status` is the version at which it was created or opened."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        node: Node,
        status: FileStatus,
        *,
        chunk_size: int,
        memory: Memory,
        appenders: Appenders,
        background: Executor,
        handover: HandoverState,
        reader: DfsFile | None = None,
    ) -> None:
        self.node = node
        self._client = client
        self._nodes = nodes
        self._chunk_size = chunk_size
        self._memory = memory
        self._appenders = appenders
        self._background = background
        self._calls = handover.calls
        self._journal = handover.file(node.id, self._state)
        self._commit_lock = threading.RLock()
        self._lock = threading.Lock()
        # The layers
        self._base = status
        self._frozen: DirtyRanges | None = None
        self._dirty = DirtyRanges(status.size)
        self._appended = bytearray()
        self._new = NOTHING_NEW
        self._mtime_ns = 0  # of the last uncommitted write
        self._dirty_since_s = 0.0
        self._accounted = 0  # bytes counted in `_memory`
        # Reading
        self._reader = reader  # of the base version or a later one
        self._newest_version = 0  # the highest version that the masters have reported
        self._opened_s = time.monotonic()  # when the reader was requested
        self._block: tuple[DfsFile | None, int, bytes] = None, 0, b""  # readahead: its reader, offset and data
        self.cached_version = NO_VERSION  # of the kernel's page cache
        # Commits and failures
        self._tried_size = 0  # this and the next two: see `MountClient.apply`
        self._emptied: Layout | None = None
        self._is_cut_refused = False
        self._record: tuple[bytes, int] | None = None  # appender identity and sequence of the record in flight
        self._member: Member | None = None  # of the pack that commits `_frozen`
        self._replayed_size = 0  # appended bytes whose call has an unknown outcome and must be replayed
        self.commit_count = 0  # successful commits of all earlier changes
        self.has_failed = False  # the last commit failed
        self.is_failure_reported = False  # a program got that error, and nothing was changed since
        self.losses: tuple[DfsError, ...] = ()  # discarded changes and uncertain appends; reported once per handle
        # Maintained by `OpenFiles`
        self.user_count = 0
        self.writers = Sessions()  # of the processes that have changed it or opened it for writing
        self.is_writable = False  # it was opened for writing; a mapping can write after the close
        self.is_new = False  # this mount has created it for writing, and no commit has started since
        self.is_appended = False  # it was opened with O_APPEND
        self.may_have_capability = True  # False once checked; an open for writing or a setxattr resets it

    def _state(self) -> FileState:
        mtime_us, rest_ns = divmod(self._mtime_ns, 1000)
        retry = self._record, self._tried_size, self._emptied, self._is_cut_refused
        pack = None if self._member is None else (self._member.pack.key, self._member.position)
        return FileState(self._base, self._new, mtime_us, False, b"", *retry, rest_ns, pack)

    def resume(self, found: RecoveredFile, packs: dict[int, Pack]) -> None:
        """Continue from the state of the previous daemon. Call this before any other method.

        `packs` collects the packs of all recovered files by key.
        """
        state = found.state
        if state.pack is not None:
            key, index = state.pack
            self._member = packs.setdefault(key, Pack(self._client, self._calls, key)).join(index)
        self._base, self._new, self._record = state.status, state.new, state.record
        self._mtime_ns = state.mtime_us * 1000 + state.mtime_rest_ns
        self._tried_size, self._emptied, self._is_cut_refused = state.tried_size, state.emptied, state.is_cut_refused
        self._frozen, self._dirty = found.frozen, found.dirty
        self._appended, self._replayed_size = bytearray(found.appended), found.replayed_size
        self._dirty_since_s = time.monotonic() if self._is_dirty else 0.0
        if self._dirty.is_dirty or self._frozen is not None or self._appended:
            self._mtime_ns = self._mtime_ns or time.time_ns()  # the time of a write is not always recorded
        self._journal.resume(found.records)
        if state.is_deleted and not self.node.copy_inode:
            self._nodes.set_orphan(self.node, Orphan(state.status, state.located))
            self._journal.replace(self._dirty)  # its appends have become writes
        self._account()

    @property
    def scope(self) -> Scope:
        """What decides on which locks the commits depend."""
        return Scope(self.node.inode, self.writers)

    @property
    def commit_key(self) -> int:
        """The key under which the calls of the current commit are journaled."""
        return self._journal.commit_key

    # --- status ---------------------------------------------------------------------------------------------

    @property
    def status(self) -> FileStatus:
        """The committed version on which the changes are based."""
        return self._base

    @property
    def size(self) -> int:
        """The size, including uncommitted changes."""
        with self._lock:
            return self._dirty.size + len(self._appended)

    @property
    def is_growing(self) -> bool:
        """Whether the file looks like a log: some client appends to it, or it is empty."""
        reader = self._reader
        return (
            self.is_appended or not self.size or (reader is not None and isinstance(status_of(reader), GrowingStatus))
        )

    @property
    def is_dirty(self) -> bool:
        """Whether there are uncommitted changes of the data or the attributes."""
        with self._lock:
            return self._is_dirty

    @property
    def _is_dirty(self) -> bool:
        return self._dirty.is_dirty or self._frozen is not None or self._new != NOTHING_NEW or bool(self._appended)

    @property
    def has_dirty_data(self) -> bool:
        """Whether there are uncommitted changes other than a truncation to size 0."""
        with self._lock:
            return self._is_dirty and (self._dirty.size > 0 or self._frozen is not None or bool(self._appended))

    def dirty_status(self) -> FileStatus | None:
        """Return the status with the uncommitted changes applied, or None if the file is clean."""
        with self._lock:
            if not self._is_dirty:
                return None
            size, new, base = self._dirty.size + len(self._appended), self._new, self._base
            mtime_ns = (self._mtime_ns or base.mtime_ns) if new.mtime_us is None else new.mtime_us * 1000
            kept = min(self._dirty.kept, (self._frozen or self._dirty).kept, base.size - base.hole_size)
            return structs.replace(
                base,
                size=size,
                hole_size=max(0, size - kept - self._accounted),  # a lower bound: overwritten bytes count twice
                mtime_us=mtime_ns // 1000,
                mtime_rest_ns=mtime_ns % 1000 + new.mtime_rest_ns,
                ctime_us=max(self._mtime_ns // 1000, base.ctime_us),
                mode=base.mode if new.mode is None else stat.S_IFMT(base.mode) | new.mode,
                uid=base.uid if new.uid is None else new.uid,
                gid=base.gid if new.gid is None else new.gid,
            )

    def update(self, status: FileStatus, before: FileStatus | None = None) -> Version:
        """Take in a status from the masters. Return its content version, or `NO_VERSION` if the file is dirty.

        `before` is the base at the time of the request. An even older status means that the file was restored in place,
        which happens before feature level 3. Raise `Conflict` if the status is of another file.
        """
        if status.inode != self._base.inode:
            raise Conflict(f"{status.path!r} has been replaced by another file")
        version = version_of(status)
        with self._lock:
            base, self._newest_version = self._base, max(self._newest_version, status.version)
            if version == version_of(base) and status.ctime_us > base.ctime_us:
                self._base = status  # only the attributes have changed
                self._journal.save_state()
            elif status.link_count != base.link_count and status.ctime_us >= base.ctime_us:
                self._base = structs.replace(base, link_count=status.link_count)
            if self._is_dirty:
                return NO_VERSION
            if version > version_of(base) or (before is base and version < version_of(base)):
                self._base, self._dirty, self._reader = status, DirtyRanges(status.size), None
                self._journal.refresh_state()
            return version

    # --- reading --------------------------------------------------------------------------------------------

    def refresh(self) -> FileStatus:
        """Locate the current version for reading, and return its status."""
        return self._open().status

    def revalidate(self) -> Version:
        """Make reads return the current version, and return that version as `update` does.

        A file that has changed is located even if it has become dirty, because `update` then keeps the old reader.
        """
        asked_s, status = time.monotonic(), self._client.lookup(self.node.path)
        if version_of(status) != version_of(self._base) or isinstance(status, GrowingStatus):
            return self.update(self.refresh())
        version = self.update(status)
        self._nodes.cache(self.node, status, asked_s)
        return version

    @property
    def is_located(self) -> bool:
        """Whether a read can start without asking the masters."""
        return self._reader is not None

    def set_reader(self, reader: DfsFile | None) -> None:
        """Use a prefetched reader if it has the base version, and no later one is known."""
        with self._lock:
            is_wanted = self._reader is None and self._newest_version <= self._base.version
            if is_wanted and reader is not None and version_of(reader.status) == version_of(self._base):
                self._reader = reader

    def inline_data(self, version: Version) -> memoryview | None:
        """Return the whole content if it came with the status, has this version, and only one handle is open."""
        with self._lock:
            if self.user_count != 1 or self._is_dirty or self._reader is None or version != version_of(self._base):
                return None
            return inline_bytes(self._reader)

    def _open(self, offset: int = 0, size: int = 0, *, retain: bool = False) -> DfsFile:
        """Locate a range of the current version. Return its reader, and keep it unless a later version is known."""
        asked_s, before = time.monotonic(), self._base
        self._opened_s = asked_s
        reader = self._client.open_range(self.node.path, range(offset, offset + size), retain=retain)
        self.update(reader.status, before)
        self._nodes.cache(self.node, status_of(reader), asked_s)
        with self._lock:
            known = self._base if self._reader is None else self._reader.status
            if version_of(reader.status) >= max(version_of(self._base), version_of(known)):
                self._reader = reader
        return reader

    def read(self, offset: int, size: int, *, is_direct: bool = False) -> memoryview:
        """Return `size` bytes, or fewer at end of file. With `is_direct` the kernel has not checked the size."""
        if offset + size > self._dirty.size:  # appended data has no offset until it is committed
            self._commit_appended()
        with self._lock:
            is_old = is_direct and time.monotonic() - self._opened_s > ANSWER_AGE_MAX_S
            is_located = self._reader is not None and not (is_old and offset + size > self._dirty.size)
            is_size_known = is_located or self._is_dirty
        if not is_size_known:
            with suppress(*GONE):  # reported below, if stored bytes are needed
                self._open(offset, size)
        with self._lock:
            size = max(0, min(size, self._dirty.size - offset))
            wanted = [(offset, size)] if size else []
            is_stored = not self._dirty.is_dirty and self._frozen is None  # then the buffer needs no zeroing
            view = self._memory.read_buffers.take(size) if is_stored else memoryview(bytearray(size))
            if self._dirty.is_dirty:
                wanted = self._dirty.copy_into(view, offset, wanted)
            if self._frozen is not None:
                wanted = self._frozen.copy_into(view, offset, wanted)
            reader = self._reader
        if wanted:
            self._read_stored(reader or self._open(offset, size), view, offset, wanted, is_direct=is_direct)
        return view

    def _read_stored(
        self, reader: DfsFile, view: memoryview, offset: int, wanted: list[Range], *, is_direct: bool
    ) -> None:
        for start, length in wanted:
            part = view[start - offset : start - offset + length]
            is_small = is_direct and length < BLOCK_SIZE
            for attempt in range(1, CONFLICTS_MAX + 1):
                try:
                    got = self._read_block(reader, start, part) if is_small else reader.readinto_at(start, part)
                    break
                except Conflict:  # the reader had to locate an extent, and its version has been replaced
                    if attempt == CONFLICTS_MAX:
                        raise
                    # A range that takes several replies must not lose every race against a busy writer.
                    reader = self._open(start, BLOCK_SIZE if is_small else length, retain=attempt > 1)
            part[got:] = bytes(length - got)  # another client has truncated the file

    def _read_block(self, reader: DfsFile, start: int, part: memoryview) -> int:
        """Read like `readinto_at`, through the readahead block. A reader's version is immutable."""
        known, first, block = self._block
        if known is not reader or not first <= start <= start + len(part) <= first + len(block):
            first, block = start, reader.read_at(start, BLOCK_SIZE)
            self._block = reader, first, block
        found = memoryview(block)[start - first :][: len(part)]
        part[: len(found)] = found
        return len(found)

    def seek(self, offset: int, *, to_hole: bool) -> int:
        """Return the first offset from `offset` on that is in a hole, or in data; at most the size of the file.

        Dirty data is committed first. If that fails, the whole file counts as data.
        """
        if self.is_dirty and not self.commit_quietly():
            return self.size if to_hole else offset
        reader = self._reader or self._open(offset, 1)
        for _ in range(CONFLICTS_MAX):
            with suppress(Conflict):  # the reader's version has been replaced
                return skip_run(reader, offset, of_holes=not to_hole)
            reader = self._open(offset, 1, retain=True)
        raise Conflict(f"{self._shown_path!r} changes too often to be searched for holes")

    # --- writing --------------------------------------------------------------------------------------------

    def write(self, offset: int, data: memoryview) -> None:
        """Buffer a write. If the memory is full, commit, and raise the commit's error."""
        self._commit_appended()
        with self._lock:
            self._dirty.write(offset, data)
            self._journal.write(offset, data, self._dirty)
            self._mark_written()
            is_full = self._dirty.written >= self._chunk_size
        if self._memory.is_full or (is_full and self.has_failed):
            self.commit()
        elif is_full:
            self._commit_in_background()

    def _commit_in_background(self) -> None:
        """Start committing a full chunk while the program writes on. Wait for the previous chunk first."""
        with self._commit_lock:
            self._commit_frozen()
            with self._lock:
                if self._dirty.written < self._chunk_size:
                    return  # another thread was faster
                self._freeze()
        self._background.submit(self._quietly, self._commit_frozen)

    def truncate(self, size: int, layout: Layout | None = None) -> None:
        """Shorten the file, or extend it with zeros. The mtime changes even if the size does not.

        `layout`: the current version, fetched for this call. It allows a truncation to size 0 to be delayed.
        """
        self._commit_appended()
        with self._lock:
            is_delayed = not size and layout is not None and self._rebase(layout)
            first = self._frozen or self._dirty
            is_retry = self._emptied is None and size <= first.kept < self._base.size
            is_due = (size < self._dirty.kept or is_retry) and not is_delayed
            if is_due and self._is_cut_refused:
                self._is_cut_refused = False
                self._journal.save_state()
            if size == self._dirty.size:
                self._queue(with_mtime(NOTHING_NEW, time.time_ns()))
            else:
                self._dirty.truncate(size)
                self._journal.truncate(size)
                self._mark_written()
        if is_due:
            self._commit_truncation()

    def _rebase(self, layout: Layout) -> bool:
        """Discard dirty data and continue from the version that is about to be emptied. Return False if a commit may be
        in flight, or `layout` is outdated. The caller holds the lock."""
        if self._frozen is not None or self._tried_size or self._appended:
            return False
        status = layout.status
        if version_of(status) < version_of(self._base):
            return False
        was_dirty = self._dirty.is_dirty
        if version_of(status) > version_of(self._base) or status.ctime_us > self._base.ctime_us:
            self._base = status
        self._dirty, self._reader = DirtyRanges(status.size), None
        self._emptied, self._is_cut_refused = layout if status.size else None, False
        self._journal.refresh_state()
        if was_dirty:
            self._journal.replace(self._dirty)
            self._account()
        return True

    def _commit_truncation(self) -> None:
        """Commit a truncation. If that fails, a retry must not erase what other clients have written meanwhile."""
        try:
            self.commit()
        except DfsError:
            with self._lock:
                self._is_cut_refused = self._dirty.is_dirty or self._frozen is not None
                self._journal.save_state()
            raise

    def append(self, data: memoryview, request: int = 0) -> None:
        """Buffer an O_APPEND write, which is never split. After an error nothing of it is buffered."""
        while True:
            with self._lock:
                is_full = len(self._appended) + len(data) > APPENDED_SIZE_MAX or self._memory.is_full
                if not self._dirty.is_dirty and self._frozen is None and not (is_full and self._appended):
                    self._appended += data
                    self._journal.append(request, data)
                    self._mark_written()
                    return
            self.commit()

    def set_attributes(self, new: NewAttributes) -> None:
        """Change attributes, ordered after all earlier changes. `NOTHING_NEW` changes only the ctime."""
        with self._lock:
            if (self._is_dirty or self._is_redundant(new)) and not new.xattrs and new != NOTHING_NEW:
                self._queue(new)
                return
        with self._commit_lock:
            if any(name in ACCESS_XATTRS and value is not None for name, value in new.xattrs):
                self.commit()
            self.update(self._send_attributes(new))
            self.may_have_capability |= any(name == CAPABILITY for name, _ in new.xattrs)

    def _is_redundant(self, new: NewAttributes) -> bool:
        """Whether `new` gives a new file the owner that it has, as SQLite does. Only the ctime waits for the commit."""
        is_same_owner = new.uid in (None, self._base.uid) and new.gid in (None, self._base.gid)
        return self.is_new and is_same_owner and new.mode is None and new.mtime_us is None

    def _send_attributes(self, new: NewAttributes) -> FileStatus:
        return send_attributes(self._client, self._nodes, self.node, new)

    def drop_capability(self, xattrs: Callable[[Node], dict[str, bytes]]) -> None:
        """Remove the file capabilities, if there are any. `xattrs` returns the extended attributes of a node."""
        if self.may_have_capability:
            with suppress(NoAttribute, *GONE):
                if CAPABILITY in xattrs(self.node):
                    self.set_attributes(NewAttributes(xattrs=((CAPABILITY, None),)))
            self.may_have_capability = False

    def _queue(self, new: NewAttributes) -> None:
        """Queue attributes for the next commit. The caller holds the lock."""
        self._new = _merged(self._new, new)
        self._journal.save_state()
        self._dirty_since_s = self._dirty_since_s or time.monotonic()

    def _mark_written(self) -> None:
        """Update the times and the memory use after a change of the data. The caller holds the lock."""
        if self._is_dirty and not self._dirty_since_s:
            self._dirty_since_s = time.monotonic()
        self._mtime_ns, self.is_failure_reported = time.time_ns(), False
        if self._new.mtime_us is not None:
            self._new = with_mtime(self._new, None)
            self._journal.save_state()
        self._account()

    def _account(self) -> None:
        used = self._dirty.written + len(self._appended) + (self._frozen.written if self._frozen is not None else 0)
        self._memory.add(used - self._accounted)
        self._accounted = used

    # --- committing -----------------------------------------------------------------------------------------

    def is_due(self, now_s: float) -> bool:
        """Return whether a background commit should start."""
        return bool(self._dirty_since_s) and now_s - self._dirty_since_s >= COMMIT_AFTER_S and self.is_dirty

    def commit(self) -> None:
        """Commit all earlier changes. The caller must report an error to the program."""
        try:
            with self._commit_lock:
                self._commit_all()
        except BaseException:
            self.is_failure_reported = True
            raise

    def commit_quietly(self) -> bool:
        """Commit, and return whether that succeeded. After a failure the file stays dirty."""
        return self._quietly(self._commit_all)

    def _quietly(self, work: Callable[[], None]) -> bool:
        try:
            with self._commit_lock:
                work()
            return True
        except DfsError as error:
            log.warning("mount_commit_failed", path=self._shown_path, code=error.code, reason=error.message)
        except Exception:  # the executor would swallow it
            log.exception("mount_commit_crashed", path=self._shown_path)
        return False

    @property
    def _shown_path(self) -> str:
        return self.node.cached_path() or self.node.name

    def _commit_appended(self) -> None:
        if self._appended:
            self.commit()

    def commit_appends_quietly(self) -> None:
        """Try to commit the appended data, so that it gets its offset."""
        if self._appended:
            self.commit_quietly()

    def _commit_all(self) -> None:
        self.is_new = False
        self._commit_frozen()
        with self._lock:
            if self._dirty.is_dirty:
                self._freeze()
        self._commit_frozen()
        if self._replayed_size:
            self._send_appended()
        self._send_appended()
        new = self._new
        if new != NOTHING_NEW:  # queued during the commit of the data
            with self._calls.unrecorded(), changing(self.scope):
                status = self._send_attributes(new)
            with self._lock:
                self._new = NOTHING_NEW if self._new is new else self._new
                if not self._is_dirty:
                    self._mtime_ns, self._dirty_since_s = 0, 0.0
                self._journal.end_commit()
            self.update(status)
        self.commit_count += 1

    def _freeze(self) -> None:
        """Hand the dirty ranges to the next commit, and start a new layer on top. The caller holds the lock."""
        assert self._frozen is None, "one commit at a time"
        self._journal.begin_commit()
        self._frozen, self._dirty = self._dirty, DirtyRanges(self._dirty.size)
        self._dirty_since_s = 0.0

    def _commit_frozen(self) -> None:
        """Commit the frozen ranges, if any. The caller holds `_commit_lock`."""
        self.finish_pack()
        if self._frozen is not None:
            with self._calls.recording(self._journal.commit_key), changing(self.scope):
                self._send_frozen(self._frozen)

    def _send_frozen(self, frozen: DirtyRanges) -> None:
        new, asked_s = self._new, time.monotonic()
        is_replay = bool(self._calls.pending)  # the recorded calls may predate some of the queued attributes
        try:
            retry = self._tried_size, self._emptied, self._is_cut_refused
            changes = Changes(self._base, frozen, new, self._mtime_ns, *retry)
            done = self._client.apply(self.node.path, changes, self._chunk_size)
        except BaseException:
            with self._lock:
                self._mark_failed()
                if not self._calls.is_unanswered:  # otherwise the next commit replays the same calls
                    self._thaw(frozen)
            raise
        self._end_commit(frozen, done, new, asked_s, is_replay=is_replay)

    def _mark_failed(self) -> None:
        self.has_failed, self.cached_version, self._dirty_since_s = True, NO_VERSION, time.monotonic()

    def _end_commit(
        self, frozen: DirtyRanges, done: Committed, new: NewAttributes, asked_s: float, *, is_replay: bool
    ) -> None:
        """Continue from the result of committing `frozen` and `new`. After a replay, `new` stays queued."""
        with self._lock:
            reader = self._reader_after(frozen, done)
            self._frozen, self._member, self.has_failed = None, None, False
            self._tried_size, self._emptied, self._is_cut_refused = 0, None, False
            has_more = self._dirty.is_dirty or self._appended  # their commit would overwrite the mtime
            left = NewAttributes(mtime_us=new.mtime_us, mtime_rest_ns=new.mtime_rest_ns) if has_more else NOTHING_NEW
            self._new = left if self._new is new and not is_replay else self._new
            if self._new != NOTHING_NEW:
                self._dirty_since_s = self._dirty_since_s or time.monotonic()
            before, after = version_of(self._base), version_of(done.status) if done.is_alone else NO_VERSION
            self.cached_version = after if self.cached_version == before else NO_VERSION
            # The kernel tracks the size through its own writes.
            self.node.kernel_version = after if self.node.kernel_version in (before, DIRTY_VERSION) else NO_VERSION
            self._set_base(done.status, reader)
            self._journal.end_commit()
        self._nodes.cache_change(self.node, done.status, asked_s)

    @contextmanager
    def packing(self, pack: Pack, index: int) -> Iterator[WholeFile | None]:
        """Freeze the content as file `index` of a pack, and block other commits until the block ends.

        Yield None if the file needs its own commit. Never waits, so a thread can hold several files.
        """
        if not self._commit_lock.acquire(blocking=False):
            yield None
            return
        try:
            with self._lock:
                file = self._join(pack, index) if self._is_packable() else None
            yield file
        finally:
            self._commit_lock.release()

    def _is_packable(self) -> bool:
        """Whether the file is small, closed, fully written and needs no fencing token. The caller holds the lock."""
        dirty = self._dirty
        if dirty.kept or not 0 < dirty.written == dirty.size <= min(PACKED_SIZE_MAX, self._chunk_size):
            return False
        if self._frozen is not None or self.has_failed or self._tried_size or self.user_count > 1:
            return False
        if not (self._client.adapter.has_inodes and self._nodes.is_regular):  # inodes imply `LEVEL_BATCHES`
            return False
        with changing(self.scope):  # a deleted file would fail the whole call, which has room for one fencing token
            return self.node not in self._nodes.unlinked and not self._client.delegations.fence()

    def _join(self, pack: Pack, index: int) -> WholeFile:
        new, dirty_since_s = self._new, self._dirty_since_s
        data = b"".join(run for _, run in self._dirty.runs())
        self._freeze()
        self._member, self.is_new = pack.join(index, new), False
        self._dirty_since_s = dirty_since_s  # the pack may not commit it
        self._journal.save_state()
        attributes = with_mtime(new, self._mtime_ns) if new.mtime_us is None else new
        return WholeFile(self.node.path, self._base, data, attributes)

    def finish_pack(self) -> None:
        """Take the result of the file's pack, if any. The ranges stay frozen unless the pack has committed them."""
        with self._commit_lock:
            if (member := self._member) is None:
                return
            assert self._frozen is not None, "a pack commits frozen ranges"
            try:
                status = member.pack.status(member.position)
            except BaseException:
                with self._lock:
                    self._mark_failed()
                raise
            if status is None:
                with self._lock:
                    self._member = None
                    self._journal.save_state()
            else:
                done, new = Committed(status, is_alone=True), self._new if member.new is None else member.new
                self._end_commit(self._frozen, done, new, member.pack.asked_s, is_replay=member.new is None)
            member.pack.leave(member.position)

    def _drop_journal(self) -> None:
        """Drop the records of all uncommitted changes and of their calls. The caller holds the lock."""
        self._calls.forget([self._journal.commit_key])
        self._journal.close()
        if (member := self._member) is not None:
            self._member = None
            member.pack.leave(member.position)

    def _reader_after(self, frozen: DirtyRanges, done: Committed) -> DfsFile | None:
        """Return a reader of a new commit with the extents that are still valid, if any. The caller holds the lock."""
        reader, base = self._reader, self._base
        if (
            reader is None
            or version_of(status_of(reader)) != version_of(base)
            or isinstance(status_of(reader), GrowingStatus)
        ):
            return None
        is_overwrite = 0 < base.size == frozen.kept and not self._tried_size
        if not is_overwrite or not done.is_alone or self._newest_version > done.status.version:
            return None
        return self._client.reader_after(reader, self.node.path, frozen, done.status)

    def _thaw(self, frozen: DirtyRanges) -> None:
        """Merge the ranges of a failed commit with the later ones. The caller holds the lock."""
        if not self._tried_size:
            frozen.min_size = math.inf  # only a truncation after the first attempt matters
        self._tried_size = max(self._tried_size, frozen.size)
        self._journal.save_state()
        frozen.add(self._dirty)
        self._dirty, self._frozen = frozen, None
        self._journal.abort_commit(frozen)

    def _send_appended(self) -> None:
        """Commit the appended data exactly once. If the outcome cannot be determined, add it to `losses`."""
        with self._lock:
            data = bytes(self._appended[: self._replayed_size or None])
            if not data:
                return
            if not self._replayed_size:
                self._journal.begin_commit()
            self._replayed_size = 0
        with self._calls.recording(self._journal.commit_key), changing(self.scope):
            self._append_once(data)

    def _append_once(self, data: bytes) -> None:
        asked_s = time.monotonic()
        is_record = self._record is not None or self._appenders.is_log_append(self._base, len(data))
        try:
            if is_record:
                status = self._append_record(data)
            else:
                status = self._client.append_to(self.node.path, self._base, data, self._mtime_ns)
        except DfsError as error:
            with self._lock:
                if self._calls.is_unanswered:
                    self._replayed_size = len(data)
                elif error.may_have_happened:
                    del self._appended[: len(data)]
                    self._journal.end_commit(keeps_appends=True)
                    self._account()
                    self.losses = (*self.losses, error)
                else:
                    self._journal.abort_commit()
            raise
        with self._lock:
            del self._appended[: len(data)]
            if is_record:
                self.node.appended_ns = self._mtime_ns
            self._dirty_since_s = time.monotonic() if self._is_dirty else 0.0
            self.node.kernel_version = NO_VERSION  # other clients may have appended too
            self._set_base(status)
            self._journal.end_commit(keeps_appends=True)
        if is_record:
            self._touch()
        else:
            self._nodes.cache_change(self.node, status, asked_s)

    def _touch(self) -> None:
        """Update the mtime of a file with an open tail, whose records the masters do not see. Rate-limited.

        An explicit time would seal the tail, so the masters use their own clock.
        """
        now_s = time.monotonic()
        if now_s - self.node.touched_s >= TOUCH_INTERVAL_S and self._new.mtime_us is None:
            self.node.touched_s = now_s
            with suppress(DfsError), self._calls.unrecorded():  # the record is stored; sealing sets the mtime, too
                new = NewAttributes(mtime_us=TIME_NOW)
                self._client.set_attributes(self.node.path, new, follow_symlinks=False, inode=self._base.inode)

    def _append_record(self, data: bytes) -> FileStatus:
        """Append a record to the open tail, unless the previous daemon has done so."""

        def save(identity: bytes, sequence: int) -> None:
            with self._lock:
                self._record = identity, sequence
                self._journal.save_state()

        inode, path = self._base.inode, self.node.path
        try:
            if self._record is None:
                offset: int | None = self._appenders.append(inode, path, data, save)
            else:
                offset = self._appenders.append_again(inode, path, data, *self._record)
        finally:
            self._record = None
        return self._client.lookup(path) if offset is None else structs.replace(self._base, size=offset + len(data))

    def _set_base(self, status: FileStatus, reader: DfsFile | None = None) -> None:
        """Continue from a version that this mount has committed. The caller holds the lock."""
        self._base, self._reader = status, reader
        self.node.committed_version = version_of(status)  # before any thread can see the file as clean
        if self._dirty.is_dirty:
            self._dirty.rebase(status.size)
        else:
            self._dirty = DirtyRanges(status.size)
        if not self._is_dirty:
            self._mtime_ns = 0
        self._account()

    def discard(self, error: DfsError) -> None:
        """Drop all uncommitted changes. Each open handle reports `error` once."""
        with self._commit_lock, self._lock:
            if not self._is_dirty:
                return
            log.error("mount_changes_discarded", path=self._shown_path, reason=error.message)
            self._drop_journal()
            self._frozen, self._dirty, self._new = None, DirtyRanges(self._base.size), NOTHING_NEW
            self._appended, self._replayed_size, self._record = bytearray(), 0, None
            self._tried_size, self._emptied, self._is_cut_refused = 0, None, False
            self._reader, self._mtime_ns, self._dirty_since_s, self.has_failed = None, 0, 0.0, False
            self.cached_version = self.node.kernel_version = NO_VERSION
            self.losses = (*self.losses, error)
            self._account()

    def close(self) -> None:
        """Release the memory after the last handle is closed. Changes that are still dirty are lost."""
        with self._lock:
            self._memory.add(-self._accounted)
            self._accounted = 0
            self._drop_journal()
            if self._is_dirty:
                log.error("mount_bytes_lost", path=self._shown_path, size=self._dirty.written + len(self._appended))


def send_attributes(client: MountClient, nodes: Nodes, node: Node, new: NewAttributes) -> FileStatus:
    """Change the attributes of a node on the masters, and cache the result."""
    asked_s = time.monotonic()
    status = client.set_attributes(node.path, new, follow_symlinks=False, inode=node.inode)
    node.acls = dict(status.xattrs)
    nodes.cache_change(node, status, asked_s)
    return status
