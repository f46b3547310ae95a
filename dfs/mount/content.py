"""The content of one file while it is open: one object for all its handles, so that each reads what others wrote.

What is written waits in memory until a descriptor is closed, until `fsync`, for some seconds, or until it fills a
chunk. A commit then stores it and tells the masters; programs may write on meanwhile. What cannot be committed stays,
is tried again, and is an error of the next `close` or `fsync`.

What is appended (O_APPEND) waits apart: where it goes is decided by the masters, so that appenders on many machines
lose nothing. Only one kind waits at a time.

Changes take effect in program order. Mode, owner and mtime are queued behind dirty data (`set_attributes`). A change
that cannot be queued commits the queue first. A truncation that removes stored bytes is committed at once, unless it
empties the file and the removed extents are known (dfs.mount.truncation).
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
from dfs.client.open_file import DfsFile, bytes_at_hand
from dfs.errors import Conflict, DfsError, DiskFull, NoAttribute
from dfs.log import get_logger
from dfs.mount.appenders import Appenders
from dfs.mount.changes import Changes, Range
from dfs.mount.cluster import GrowingStatus, MountClient, status_of
from dfs.mount.moved import MOVED, MovedFiles
from dfs.mount.nodes import ANSWER_AGE_MAX_S, HERE, NO_MARK, Mark, Node, Nodes, mark_of
from dfs.mount.notes import FileState, FoundFile, Notes
from dfs.mount.protocol import WRITE_SIZE_MAX
from dfs.mount.truncation import Layout
from dfs.net.parts import TIME_NOW, FileStatus, NewAttributes
from dfs.net.stream import BufferPool

COMMIT_AFTER_S: Final = 5.0  # since the first change that waits
MTIME_ERROR_MAX_S: Final = 1.0  # a smaller gap between the last write and the stored mtime is not worth another commit
CAPABILITY: Final = "security.capability"
ACCESS_XATTRS: Final = (acl.ACCESS, CAPABILITY)  # grant access, so they must not overtake queued changes
APPENDED_SIZE_MAX: Final = 1024 * 1024  # bytes that wait to be appended
BLOCK_SIZE: Final = 512 * 1024  # of a log of which the kernel keeps no pages, fetched at once for small reads
READS_KEPT: Final = 8  # buffers of answers that are used again: the kernel reads ahead by two for each file

log = get_logger(__name__)


NOTHING_NEW: Final = NewAttributes()


def _joined(old: NewAttributes, new: NewAttributes) -> NewAttributes:
    """Return what is set when `new` is set after `old`."""
    given = {name: value for name in ("mode", "uid", "gid", "mtime_us") if (value := getattr(new, name)) is not None}
    return structs.replace(old, **given) if given else old


class Share:
    """A share of the memory: at most `size_max` bytes and one write."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._size = 0
        self._lock = threading.Lock()

    def change(self, growth: int) -> None:
        with self._lock:
            self._size += growth

    @property
    def is_full(self) -> bool:
        return self._size >= self._size_max


class Memory:
    """Where the written bytes of all open files are."""

    def __init__(self, size_max: int) -> None:
        self.waiting = Share(size_max)  # to be stored; when it is full whoever writes commits first
        self.nameless = Share(size_max)  # of deleted files: until they are closed
        self.buffers = BufferPool(WRITE_SIZE_MAX, READS_KEPT)  # for what is read


class Content:
    """Thread-safe. `status` is what the file was when it was made or opened.

    `cached_mark` is that of the pages which the kernel may have; NO_MARK: of none that anybody else knows.
    """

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
        notes: Notes,
        moved: MovedFiles,
        reader: DfsFile | None = None,
    ) -> None:
        self._client = client
        self._nodes = nodes
        self._node = node
        self._chunk_size = chunk_size
        self._memory = memory
        self._appenders = appenders
        self._background = background
        self._moved = moved
        self._sending = threading.RLock()  # held by the one commit that is under way, and while the name changes
        self._lock = threading.Lock()  # of all below; held for no call
        self._older = status  # of the version that the changes are made upon
        self._reader = reader  # of that version or a later one
        self._opened_s = time.monotonic()  # when the masters were asked for it
        self._block: tuple[DfsFile | None, int, bytes] = None, 0, b""  # bytes that a reader gave, and from where on
        self._frozen: Changes | None = None  # what is being committed: it does not change
        self._changes = Changes(status.size)
        self._appended = bytearray()
        self._share = memory.waiting  # of the memory, that knows of
        self._counted = 0  # so many bytes
        self._changed_s = 0.0  # when the first change came that waits
        self._mtime_us = 0  # of the last change
        self._new = NOTHING_NEW  # attributes that were set since
        self.has_failed = False  # the last commit did
        self.is_heard = False  # and a program was told, which has changed nothing since
        self._tried_size = 0  # as for `MountClient.apply`
        self._emptied: Layout | None = None  # likewise
        self._is_cut_refused = False  # likewise
        self.may_have_capability = True  # False once checked; an open for writing or a setxattr resets it
        self.losses: tuple[DfsError, ...] = ()  # why it is not known whether something was appended; each handle tells
        self.name_changes = 0  # so often the file may have got another name
        self._is_deleted = False
        self._located = b""  # where the bytes are of a file that is deleted, or about to be
        self._calls = notes.calls
        self._noted = notes.file(node.id, self._tell)
        self._record: tuple[bytes, int] | None = None  # as in `FileState`
        self._appended_first = 0  # so many appended bytes were being sent by an earlier server
        self.cached_mark = NO_MARK
        self.user_count = 0  # open handles; whoever opens and closes keeps it
        self.is_writable = False  # whether somebody may change it here, be it through a mapping after closing it
        self.is_appended = False  # whether somebody has opened it here to append

    def _tell(self) -> FileState:
        return FileState(
            self._older,
            self._new,
            self._mtime_us,
            self._is_deleted,
            self._located,
            self._record,
            self._tried_size,
            self._emptied,
            self._is_cut_refused,
        )

    def resume(self, found: FoundFile) -> None:
        """Go on where an earlier server ended, before anybody else uses this."""
        state = found.state
        self._older, self._new, self._mtime_us = state.status, state.new, state.mtime_us
        self._is_deleted, self._located, self._record = state.is_deleted, state.located, state.record
        self._tried_size, self._emptied, self._is_cut_refused = state.tried_size, state.emptied, state.is_cut_refused
        if state.located:
            self._reader = self._client.reopen(state.located)
        self._frozen, self._changes = found.sending, found.changes
        self._appended, self._appended_first = bytearray(found.appended), found.appended_first
        self._changed_s = time.monotonic() if self._is_waiting else 0.0
        if self._changes.is_changed or self._frozen is not None or self._appended:
            self._mtime_us = self._mtime_us or time.time_ns() // 1000  # of a change after the last commit
        self._noted.take_over(found.records)
        self._count()

    @property
    def commit_key(self) -> int:
        """The key of the calls of the commit that is under way."""
        return self._noted.commit_key

    # --- looking --------------------------------------------------------------------------------------------

    @property
    def node(self) -> Node:
        return self._node

    @property
    def status(self) -> FileStatus:
        """What the masters know of the file, as far as it was heard."""
        return self._older

    @property
    def size(self) -> int:
        """The present size."""
        with self._lock:
            return self._changes.size + len(self._appended)

    @property
    def is_growing(self) -> bool:
        """Whether programs append to it, here or elsewhere, or may begin: it is empty."""
        reader = self._reader
        return (
            self.is_appended or not self.size or (reader is not None and isinstance(status_of(reader), GrowingStatus))
        )

    @property
    def is_deleted(self) -> bool:
        """Whether the file lives on here only."""
        return self._is_deleted

    def present(self) -> FileStatus | None:
        """Return the file's status with what the masters do not know yet, None when they know all."""
        with self._lock:
            if not self._is_waiting and not self._is_deleted:
                return None
            size, new, old = self._changes.size + len(self._appended), self._new, self._older
            return structs.replace(
                old,
                size=size,
                mtime_us=(self._mtime_us or old.mtime_us) if new.mtime_us is None else new.mtime_us,
                ctime_us=self._mtime_us or old.ctime_us,
                mode=old.mode if new.mode is None else stat.S_IFMT(old.mode) | new.mode,
                uid=old.uid if new.uid is None else new.uid,
                gid=old.gid if new.gid is None else new.gid,
            )

    @property
    def needs_commit(self) -> bool:
        """Whether the masters are to hear of changes."""
        with self._lock:
            return self._is_waiting and not self._is_deleted

    @property
    def _is_waiting(self) -> bool:
        is_changed = self._changes.is_changed or self._frozen is not None or self._new != NOTHING_NEW
        return is_changed or bool(self._appended)

    def refresh(self) -> Mark:
        """Open the file anew for reading; return as `see` does."""
        if self._is_deleted:
            return NO_MARK
        return self.see(self._open().status)

    def see(self, status: FileStatus, before: FileStatus | None = None) -> Mark:
        """Hear what the masters say of the file; return the mark of what is in it, NO_MARK while only this mount knows.

        `before`: what was known when they were asked; what is older than that was restored from a snapshot. Raise
        `Conflict` when it is about another file: one that has taken the name.
        """
        if status.inode != self._older.inode:
            raise Conflict(f"{status.path!r} is another file than the one that was opened here")
        with self._lock:
            if mark_of(status) == mark_of(self._older) and status.ctime_us > self._older.ctime_us:
                self._older = status  # its attributes were changed
                self._noted.note()
            if self._is_waiting:
                return NO_MARK
            if mark_of(status) > mark_of(self._older) or (before is self._older and mark_of(status) < mark_of(before)):
                self._older, self._changes, self._reader = status, Changes(status.size), None
                self._noted.note_again()
            return mark_of(status)

    def at_hand(self, mark: Mark) -> memoryview | None:
        """Return all bytes of a very small file, if they came when it was opened, are still those of `mark`, and nobody
        else has it open."""
        with self._lock:
            if self.user_count != 1 or self._is_waiting or self._reader is None or mark != mark_of(self._older):
                return None
            return bytes_at_hand(self._reader)

    def _open(self) -> DfsFile:
        """Open the present version, and keep it unless something newer was committed since."""
        asked_s, before, name_changes = time.monotonic(), self._older, self.name_changes
        self._opened_s = asked_s
        try:
            reader = self._client.open(self._node.path())
            self.see(reader.status, before)
        except MOVED:
            with self._sending:  # a program here may be renaming or deleting it
                located = self._reader if self._is_deleted else None
            if located is not None:
                return located
            if self._is_deleted or (name_changes == self.name_changes and not self._moved.find((self,))):
                raise
            return self._open()
        self._nodes.hear(self._node, status_of(reader), asked_s)
        with self._lock:
            if mark_of(reader.status) >= mark_of(self._older):
                self._reader = reader
        return reader

    def read(self, offset: int, size: int, *, is_direct: bool = False) -> memoryview:
        """Return up to `size` bytes, fewer only at the end. `is_direct`: the kernel has not asked where that is."""
        if offset + size > self._changes.size:  # what was appended comes behind all that is there
            self._commit_appended()
        with self._lock:
            is_old = is_direct and time.monotonic() - self._opened_s > ANSWER_AGE_MAX_S
            is_found = self._reader is not None and not (is_old and offset + size > self._changes.size)
            is_known = is_found or self._is_waiting or self._is_deleted
        if not is_known:  # others may have made the file longer or shorter
            with suppress(*MOVED):  # whoever wants its bytes hears of that below
                self._open()
        with self._lock:
            size = max(0, min(size, self._changes.size - offset))
            wanted = [(offset, size)] if size else []
            is_older = not self._changes.is_changed and self._frozen is None  # then all of it is filled below
            view = self._memory.buffers.take(size) if is_older else memoryview(bytearray(size))
            if self._changes.is_changed:
                wanted = self._changes.copy_into(view, offset, wanted)
            if self._frozen is not None:
                wanted = self._frozen.copy_into(view, offset, wanted)
            reader = self._reader
        if wanted:
            self._read_older(reader or self._open(), view, offset, wanted, is_direct=is_direct)
        return view

    def _read_older(
        self, reader: DfsFile, view: memoryview, offset: int, wanted: list[Range], *, is_direct: bool
    ) -> None:
        for start, length in wanted:
            part = view[start - offset : start - offset + length]
            try:
                if is_direct and length < BLOCK_SIZE:
                    got = self._read_block(reader, start, part)
                else:
                    got = reader.readinto_at(start, part)
            except MOVED:  # it looked for the places of the bytes under a name that the file had before
                reader = self._open()
                got = reader.readinto_at(start, part)
            part[got:] = bytes(length - got)  # others have made the file shorter

    def _read_block(self, reader: DfsFile, start: int, part: memoryview) -> int:
        """Do as `readinto_at`, with what the reader gave before: it keeps to one version."""
        known, first, block = self._block
        if known is not reader or not first <= start <= start + len(part) <= first + len(block):
            first, block = start, reader.read_at(start, BLOCK_SIZE)
            self._block = reader, first, block
        found = memoryview(block)[start - first :][: len(part)]
        part[: len(found)] = found
        return len(found)

    # --- changing -------------------------------------------------------------------------------------------

    def write(self, offset: int, data: memoryview) -> None:
        """Take bytes; raise what a commit raises when there is no room for more."""
        self._commit_appended()
        self._check_room()
        with self._lock:
            self._changes.write(offset, data)
            self._noted.write(offset, data, self._changes)
            self._note_change()
            is_full = self._changes.written >= self._chunk_size
        if self._is_deleted:
            return
        if self._memory.waiting.is_full or (is_full and self.has_failed):
            self.commit()
        elif is_full:
            self._hand_over()

    def _check_room(self) -> None:
        """Raise `DiskFull` when a deleted file may not grow: nobody but this mount knows it any more."""
        if self._is_deleted and self._memory.nameless.is_full:
            raise DiskFull("deleted files that are still open have no more room in memory")

    def _hand_over(self) -> None:
        """Let what fills a chunk be stored while the program writes on; wait for the chunk before."""
        with self._sending:
            self._at_its_path(self._send)
            with self._lock:
                if self._changes.written < self._chunk_size or self._is_deleted:
                    return  # another thread did it
                self._freeze()
        self._background.submit(self._quietly, self._send)

    def truncate(self, size: int, layout: Layout | None = None) -> None:
        """Cut the file, or make it longer with zeros. It was changed now, also if it has that size already.

        `layout`: the current version, fetched for this call. It allows a truncation to size 0 to be delayed.
        """
        self._commit_appended()
        with self._lock:
            is_delayed = not size and layout is not None and self._rebase(layout)
            first = self._frozen or self._changes
            is_retry = self._emptied is None and size <= first.kept < self._older.size
            is_due = (size < self._changes.kept or is_retry) and not is_delayed and not self._is_deleted
            if is_due and self._is_cut_refused:
                self._is_cut_refused = False
                self._noted.note()
            if size == self._changes.size:
                self._keep(NewAttributes(mtime_us=time.time_ns() // 1000))
            else:
                self._changes.truncate(size)
                self._noted.cut(size)
                self._note_change()
        if is_due:
            self._commit_cut()

    def _rebase(self, layout: Layout) -> bool:
        """Discard dirty data and continue from the version that is about to be emptied. Return False if a commit may be
        in flight, or `layout` is outdated. The lock is held."""
        if self._frozen is not None or self._tried_size or self._appended or self._is_deleted:
            return False
        status = layout.status
        if mark_of(status) < mark_of(self._older):
            return False
        was_dirty = self._changes.is_changed
        if mark_of(status) > mark_of(self._older) or status.ctime_us > self._older.ctime_us:
            self._older = status
        self._changes, self._reader = Changes(status.size), None
        self._emptied, self._is_cut_refused = layout if status.size else None, False
        self._noted.note_again()
        if was_dirty:
            self._noted.replace(self._changes)
            self._count()
        return True

    def _commit_cut(self) -> None:
        """Commit a truncation. If that fails, a retry must not erase what other clients have written meanwhile."""
        try:
            self.commit()
        except DfsError:
            with self._lock:
                self._is_cut_refused = self._changes.is_changed or self._frozen is not None
                self._noted.note()
            raise

    def append(self, data: memoryview, request: int = 0) -> None:
        """Take bytes that go to the end of the file, wherever that is when they get there; never torn apart.

        What is refused is not taken: the program may write it again.
        """
        while True:
            self._check_room()
            with self._lock:
                if self._is_deleted:
                    self._changes.write(self._changes.size, data)
                    self._noted.append(request, data)
                    self._note_change()
                    return
                is_full = len(self._appended) + len(data) > APPENDED_SIZE_MAX or self._memory.waiting.is_full
                if not self._changes.is_changed and self._frozen is None and not (is_full and self._appended):
                    self._appended += data
                    self._noted.append(request, data)
                    self._note_change()
                    return
            self.commit()

    def set_attributes(self, new: NewAttributes) -> bool:
        """Change attributes, ordered after all earlier changes. Return False if the file is deleted and `new` has
        extended attributes, which such a file cannot keep."""
        if not new.xattrs and self.keep(new):
            return True
        with self._sending:
            if any(name in ACCESS_XATTRS and value is not None for name, value in new.xattrs):
                self.commit()
            self._at_its_path(lambda: self._send_attributes(new))
            self.may_have_capability |= any(name == CAPABILITY for name, _ in new.xattrs)
            return not self._is_deleted or (not new.xattrs and self.keep(new))

    def _send_attributes(self, new: NewAttributes) -> None:
        path, asked_s = self._node.path(), time.monotonic()
        status = self._client.set_attributes(path, new, follow_symlinks=False, inode=self._older.inode)
        self._nodes.change(self._node, status, asked_s)

    def drop_capability(self, xattrs: Callable[[Node], dict[str, bytes]]) -> None:
        """Remove the file capabilities, if there are any. `xattrs` returns the extended attributes of a node."""
        if self.may_have_capability:
            with suppress(NoAttribute, *MOVED):
                if CAPABILITY in xattrs(self._node):
                    self.set_attributes(NewAttributes(xattrs=((CAPABILITY, None),)))
            self.may_have_capability = False

    def keep(self, new: NewAttributes) -> bool:
        """Take attributes that go with the next commit; return False when none is to come. A deleted file has them."""
        with self._lock:
            if not self._is_waiting and not self._is_deleted:
                return False
            self._keep(new)
            return True

    def _keep(self, new: NewAttributes) -> None:
        """Let attributes go with the next commit; the lock is held."""
        self._new = _joined(self._new, new)
        self._noted.note()
        self._changed_s = self._changed_s or time.monotonic()

    def _note_change(self) -> None:
        """Hear of a change; the lock is held."""
        if self._is_waiting and not self._changed_s:
            self._changed_s = time.monotonic()
        self._mtime_us, self.is_heard = time.time_ns() // 1000, False
        if self._new.mtime_us is not None:
            self._new = structs.replace(self._new, mtime_us=None)
            self._noted.note()
        self._count()

    def _count(self) -> None:
        """Tell how much memory is used; the lock is held."""
        used = self._changes.written + len(self._appended) + (self._frozen.written if self._frozen is not None else 0)
        self._share.change(-self._counted)
        self._share = self._memory.nameless if self._is_deleted else self._memory.waiting
        self._share.change(used)
        self._counted = used

    # --- committing -----------------------------------------------------------------------------------------

    def is_due(self, now_s: float) -> bool:
        """Whether changes have waited for long."""
        is_old = bool(self._changed_s) and now_s - self._changed_s >= COMMIT_AFTER_S
        return is_old and self.needs_commit

    @property
    def has_bytes(self) -> bool:
        """Whether anything but an emptying waits."""
        with self._lock:
            return self._is_waiting and (self._changes.size > 0 or self._frozen is not None or bool(self._appended))

    def commit(self) -> None:
        """Return when the masters know all changes that were made before; raise what prevents it, for a program to
        hear."""
        try:
            with self._sending:
                self._commit()
        except BaseException:
            self.is_heard = True
            raise

    def _commit(self) -> None:
        self._at_its_path(self._commit_all)

    def _at_its_path(self, work: Callable[[], None]) -> None:
        """Do work again when others have moved the file meanwhile."""
        while not self._is_deleted:
            name_changes = self.name_changes
            try:
                return work()
            except MOVED:
                if name_changes == self.name_changes and not self._moved.find((self,)):
                    raise
        return None

    def _commit_all(self) -> None:
        self._send()
        with self._lock:
            if self._changes.is_changed:
                self._freeze()
        self._send()
        if self._appended_first:
            self._send_appended()
        self._send_appended()
        new = self._new
        if new != NOTHING_NEW:  # they came while the rest was sent
            path, inode, asked_s = self._node.path(), self._older.inode, time.monotonic()
            with self._calls.unrecorded():
                status = self._client.set_attributes(path, new, follow_symlinks=False, inode=inode)
            self._nodes.change(self._node, status, asked_s)
            with self._lock:
                self._new = NOTHING_NEW if self._new is new else self._new
                if not self._is_waiting:
                    self._mtime_us, self._changed_s = 0, 0.0
                self._noted.settle()
            self.see(status)

    def commit_quietly(self) -> bool:
        """Commit, return whether that succeeded; what fails is tried again, and told to whoever closes the file."""
        return self._quietly(self._commit)

    def _quietly(self, work: Callable[[], None]) -> bool:
        """The root of what is done in the background."""
        try:
            with self._sending:
                work()
            return True
        except DfsError as error:
            log.warning("mount_commit_failed", path=self._older.path, code=error.code, reason=error.message)
        except Exception:  # nobody looks at what the thread returns
            log.exception("mount_commit_crashed", path=self._older.path)
        return False

    def _commit_appended(self) -> None:
        if self._appended:
            self.commit()

    def place_lines(self) -> None:
        """Commit what was appended, if that succeeds: nobody waits for it yet."""
        if self._appended:
            self.commit_quietly()

    def _freeze(self) -> None:
        """Give the changes to the next commit, and begin new ones upon them; the lock is held."""
        assert self._frozen is None, "one commit at a time"
        self._noted.begin_sending()
        self._frozen, self._changes = self._changes, Changes(self._changes.size)
        self._changed_s = 0.0

    def _send(self) -> None:
        """Commit what is frozen; `_sending` is held."""
        if self._frozen is not None:
            with self._calls.of(self._noted.commit_key):
                self._send_frozen(self._frozen)

    def _send_frozen(self, frozen: Changes) -> None:
        new, asked_s = self._new, time.monotonic()
        is_repeated = bool(self._calls.again)  # then calls that were made before some of the attributes came are it
        try:
            done = self._client.apply(
                self._node.path(),
                self._older,
                frozen,
                new,
                mtime_us=self._mtime_us,
                chunk_size=self._chunk_size,
                tried_size=self._tried_size,
                emptied=self._emptied,
                is_cut_refused=self._is_cut_refused,
            )
        except BaseException:
            with self._lock:
                self.has_failed, self.cached_mark, self._changed_s = True, NO_MARK, time.monotonic()
                if not self._calls.is_unanswered:  # else the same is asked for again
                    self._give_up_sending(frozen)
            raise
        with self._lock:
            self._frozen, self.has_failed = None, False
            self._tried_size, self._emptied, self._is_cut_refused = 0, None, False
            has_more = self._changes.is_changed or self._appended  # their commit would overwrite the mtime
            left = NewAttributes(mtime_us=new.mtime_us) if has_more else NOTHING_NEW
            self._new = left if self._new is new and not is_repeated else self._new  # later ones still wait
            if done.is_alone and new.mtime_us is None:
                self._keep_write_time(done.status, asked_s)
            if self._new != NOTHING_NEW:
                self._changed_s = self._changed_s or time.monotonic()
            before, after = mark_of(self._older), mark_of(done.status) if done.is_alone else NO_MARK
            self.cached_mark = after if self.cached_mark == before else NO_MARK
            # Of what was written through it the kernel knows the size, or it asks.
            self._node.told_mark = after if self._node.told_mark in (before, HERE) else NO_MARK
            self._see(done.status)
            self._noted.settle()
        self._nodes.hear(self._node, done.status, asked_s, is_change=True)

    def _keep_write_time(self, committed: FileStatus, asked_s: float) -> None:
        """Queue the time of the last write if a commit that began much later stamped the file; the lock is held."""
        is_late = time.time() - (time.monotonic() - asked_s) - self._mtime_us / 1e6 > MTIME_ERROR_MAX_S
        is_last = not self._changes.is_changed and not self._appended and self._new.mtime_us is None
        if is_late and is_last and 0 < self._mtime_us < committed.mtime_us:
            self._keep(NewAttributes(mtime_us=self._mtime_us))

    def _give_up_sending(self, frozen: Changes) -> None:
        """Let what could not be committed wait with what came later; the lock is held."""
        if not self._tried_size:
            frozen.cut_to = math.inf  # what counts is whether the program cuts it after the first try
        self._tried_size = max(self._tried_size, frozen.size)
        self._noted.note()
        frozen.add(self._changes)
        self._changes, self._frozen = frozen, None
        self._noted.give_up_sending(frozen)

    def _send_appended(self) -> None:
        """Append what waits for it, exactly once; where nobody can tell whether it got there, it is told as lost."""
        with self._lock:
            data = bytes(self._appended[: self._appended_first or None])
            if not data:
                return
            if not self._appended_first:
                self._noted.begin_sending()
            self._appended_first = 0
        with self._calls.of(self._noted.commit_key):
            self._append_once(data)

    def _append_once(self, data: bytes) -> None:
        asked_s = time.monotonic()
        is_record = self._record is not None or self._appenders.is_for(self._older, len(data))
        try:
            path = self._node.path()
            if is_record:
                status = self._append_record(path, data)
            else:
                status = self._client.append_to(path, self._older.inode, data)
        except DfsError as error:
            with self._lock:
                if self._calls.is_unanswered:
                    self._appended_first = len(data)  # the same is asked for again
                elif error.may_have_happened:
                    del self._appended[: len(data)]
                    self._noted.settle(keeps_lines=True)
                    self._count()
                    self.losses = (*self.losses, error)
                else:
                    self._noted.give_up_sending()
            raise
        with self._lock:
            del self._appended[: len(data)]
            if is_record:
                self._node.appended_us = self._mtime_us
            elif status.size == self._older.size + len(data):
                self._keep_write_time(status, asked_s)
            self._changed_s = time.monotonic() if self._is_waiting else 0.0
            self._node.told_mark = NO_MARK  # others may have appended, too
            self._see(status)
            self._noted.settle(keeps_lines=True)
        if is_record:
            self._touch(path)

    def _touch(self, path: str) -> None:
        """Update the mtime of a file with an open tail, whose records the masters do not see. Rate-limited.

        An explicit time would seal the tail, so the masters use their own clock.
        """
        now_s = time.monotonic()
        if now_s - self._node.touched_s >= MTIME_ERROR_MAX_S and self._new.mtime_us is None:
            self._node.touched_s = now_s
            with suppress(DfsError), self._calls.unrecorded():  # the record is stored; sealing sets the mtime, too
                new = NewAttributes(mtime_us=TIME_NOW)
                self._client.set_attributes(path, new, follow_symlinks=False, inode=self._older.inode)

    def _append_record(self, path: str, data: bytes) -> FileStatus:
        """Append to the tail of a file; an earlier server may have done it."""

        def note(identity: bytes, number: int) -> None:
            with self._lock:
                self._record = identity, number
                self._noted.note()

        try:
            if self._record is None:
                offset: int | None = self._appenders.append(self._older.inode, path, data, note)
            else:
                offset = self._append_again(data, *self._record)
        finally:
            self._record = None  # what comes next is another one
        if offset is None:
            return self._client.look(self._node.path())
        return structs.replace(self._older, size=offset + len(data))

    def _append_again(self, data: bytes, identity: bytes, number: int) -> int | None:
        """Append what an earlier server may have appended, wherever the file is by now."""
        while True:
            name_changes = self.name_changes
            try:
                return self._appenders.append_again(self._older.inode, self._node.path(), data, identity, number)
            except MOVED:
                if self._is_deleted or (name_changes == self.name_changes and not self._moved.find((self,))):
                    raise

    def _see(self, status: FileStatus) -> None:
        """Go on from a version that was committed here; the lock is held."""
        self._older, self._reader = status, None
        self._node.mark = mark_of(status)  # before anybody is told that nothing waits
        if self._changes.is_changed:
            self._changes.go_on_upon(status.size)
        else:
            self._changes = Changes(status.size)
        if not self._is_waiting:
            self._mtime_us = 0  # a program may set another time, which counts then
        self._count()

    # --- names ----------------------------------------------------------------------------------------------

    @contextmanager
    def resting(self) -> Iterator[None]:
        """Keep commits away while the file's name changes."""
        with self._sending:
            yield
            with self._lock:
                self.name_changes += 1
                if not self._is_deleted:
                    self._reader = None  # it knows the old name

    @contextmanager
    def being_deleted(self) -> Iterator[None]:
        """Let the file live on here, without a name, when the block deletes it: its bytes can be read for a while."""
        with self._sending:
            if self._older.size and not self._is_deleted and not self._located:
                path = self._node.path()
                self._client.rename(path, path)  # ends an open tail, which could not be read without a name
                located = self._client.locate(path)
                reader = self._client.reopen(located)
                self.see(reader.status)
                with self._lock:
                    self._located, self._reader = located, reader
                    self._noted.note()
            try:
                yield
            except BaseException:
                with self._lock:
                    self._located = b""
                    self._noted.note()
                raise
            self.lose_name()

    def lose_name(self) -> None:
        """Live on here only: the file was deleted, and the masters know it no more."""
        with self._lock:
            self._is_deleted = True
            self._noted.note()
            if self._appended:  # the masters place it no more
                self._changes.write(self._changes.size, self._appended)
                self._appended = bytearray()
            self._count()

    def close(self) -> None:
        """Give the memory back when the last handle is gone; what could not be committed by then is lost."""
        with self._lock:
            self._share.change(-self._counted)
            self._counted = 0
            self._calls.forget([self._noted.commit_key])
            self._noted.close()
            if self._is_waiting and not self._is_deleted:
                log.error("mount_bytes_lost", path=self._older.path, size=self._changes.written + len(self._appended))
