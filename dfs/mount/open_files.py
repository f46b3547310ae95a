"""Requests about open files and directories: create, open, read, write, sync, close, cut, list."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import stat
import threading
import time
from bisect import bisect_right
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import structs

from dfs import errors, paths
from dfs.client.open_file import DfsFile
from dfs.mount import protocol as k
from dfs.mount.appenders import Appenders
from dfs.mount.calls import COMMIT
from dfs.mount.cluster import DEVICE_XATTR, MountClient, is_growing, status_of
from dfs.mount.content import Content, Memory
from dfs.mount.credentials import CAP_FSETID, SET_IDS, has_capability, without_privileges
from dfs.mount.moved import MOVED, MovedFiles
from dfs.mount.names import (
    DEVICES,
    FOLLOWED_VALID_S,
    PERMISSIONS,
    Handler,
    Names,
    check_length,
    refusal,
)
from dfs.mount.nodes import NO_MARK, Listing, Mark, Node, Nodes, mark_of
from dfs.mount.notes import FoundFile, HandleNote, Notes
from dfs.mount.truncation import Layout
from dfs.net.parts import FileStatus, NewAttributes

COMMITTERS: Final = 4  # threads that commit while programs write on
LEFT_S: Final = 600.0  # in which a file is tried again whose programs would not hear that it could not be committed
CLOSING_S: Final = 20.0  # after the end of a folder, in which the commits of its open files may begin
TOGETHER_S: Final = 0.05  # between the moments at which files are committed for which nobody waits
READS_MAX: Final = 5  # of the end of a file that becomes longer each time
KEEP_SIZE: Final = 1  # modes of `fallocate`
PUNCH_HOLE: Final = 2
LISTED_S: Final = FOLLOWED_VALID_S - 10.0  # that the kernel keeps the names of a directory
Notify = Callable[[list[bytes | bytearray | memoryview]], None]


class _OpenFile:
    """A handle: one opening of a file, which may have several descriptors."""

    __slots__ = (
        "content",
        "is_appending",
        "is_direct",
        "is_emptied",
        "is_flush_deferred",
        "is_writable",
        "losses_told",
        "mark",
        "node",
        "place",
    )

    def __init__(self, node: Node, content: Content, flags: int, place: int, mark: Mark = NO_MARK) -> None:
        self.node = node
        self.mark = mark  # of the pages that the kernel has from when it hears that the file is open; NO_MARK: it has
        self.place = place  # of what is noted of it
        self.content = content
        self.is_writable = flags & os.O_ACCMODE != os.O_RDONLY
        self.is_appending = bool(flags & os.O_APPEND)
        self.is_direct = bool(flags & os.O_DIRECT)  # the kernel keeps no pages for it
        self.is_emptied = bool(flags & os.O_TRUNC)  # and no descriptor was closed since
        self.is_flush_deferred = False  # the last FLUSH left a truncation uncommitted
        self.losses_told = len(content.losses)

    def commit(self) -> None:
        """Return when the masters know what was written before; raise why something may be lost, through each handle
        once."""
        told = self.losses_told
        try:
            self.content.commit()
        finally:  # an error tells of them, too
            self.losses_told = len(self.content.losses)
        if self.losses_told > told:
            raise self.content.losses[-1].with_traceback(None)


def has_descriptor(pid: int, name: str) -> bool:
    """Return whether a program has a file of this name open; also when that cannot be seen."""
    folder = Path("/proc") / str(pid) / "fd"
    try:
        for descriptor in folder.iterdir():
            with contextlib.suppress(FileNotFoundError):  # it was closed meanwhile
                if descriptor.readlink().name == name:
                    return True
    except OSError:
        return True
    return False


class _OpenDirectory:
    """Lists a directory in pages; a place in it is the number of the entry, which stays while others come and go."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        node: Node,
        note: Callable[[HandleNote, int | None], int],
        found: tuple[int, HandleNote] | None = None,
    ) -> None:
        """`note` notes what is to be known of it; `found`: what an earlier server has, and its place."""
        self._client = client
        self._nodes = nodes
        self._note = note
        self.node = node
        self.lock = threading.Lock()
        self._firsts = [0]  # of each known page: the number of its first entry,
        self._afters = [""]  # and the last name before it
        self._number, self._entries = -1, tuple[FileStatus, ...]()  # the page that is kept,
        self._names: tuple[str, ...] = ()  # and its names, also of one that an earlier server has told
        self.asked_s, self._changes = 0.0, 0  # when it was, and after how many changes of the directory
        self.place = note(HandleNote(node.id), None) if found is None else found[0]
        if found is not None and found[1].pages:
            self._firsts, self._afters = [first for first, _ in found[1].pages], [after for _, after in found[1].pages]
            self._number, self._names = found[1].number, found[1].names

    def entries(self, index: int, *, is_plus: bool) -> tuple[FileStatus, ...]:
        """Return some entries from number `index` on, none at the end; with `is_plus` current ones."""
        if not index:  # from the beginning: entries may have come and gone
            self._firsts, self._afters = [0], [""]
        number = bisect_right(self._firsts, index) - 1
        told = index - self._firsts[number]
        is_left = self._number == number and not self._entries  # by an earlier server: names may have gone since
        is_outdated = is_left or (is_plus and self._number == number and not self.is_current)
        if is_outdated and 0 < told < len(self._names) + is_left:
            number += 1  # go on with a new page behind the last name that was told
            self._firsts[number:], self._afters[number:] = [index], [self._names[told - 1]]
        if self._number != number or is_left or not index:
            self.asked_s, self._changes = time.monotonic(), self.node.changes
            after = self._afters[number]
            reply = self._client.page(self.node.path(), after)
            self._number, self._entries = number, reply.entries
            self._names = tuple(status.path for status in reply.entries)
            if not after and not reply.has_more:
                self._nodes.keep(self.node, Listing(reply.entries, self.asked_s), self._changes)
            if reply.has_more and number + 1 == len(self._firsts):
                self._firsts.append(self._firsts[-1] + len(reply.entries))
                self._afters.append(reply.entries[-1].path)
            self._save()
        return self._entries[index - self._firsts[number] :]

    def _save(self) -> None:
        """Note which pages there are, before anything of the last one is told."""
        pages = tuple(zip(self._firsts, self._afters, strict=True))
        note = HandleNote(self.node.id, pages=pages, number=self._number, names=self._names)
        self.place = self._note(note, self.place)

    @property
    def is_current(self) -> bool:
        """Whether the page still tells what its names stand for."""
        return self.node.changes == self._changes and self._nodes.is_current(self.asked_s)


class OpenFiles:
    """Thread-safe. Each handler returns the body of its answer, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        names: Names,
        *,
        chunk_size: int,
        memory: Memory,
        notify: Notify,
        notes: Notes,
        is_async: bool,
        has_direct_writes: bool,
    ) -> None:
        """`notify` sends a notice to the kernel. `is_async`: who closes a file does not wait for its commit.
        `has_direct_writes`: the kernel invalidates cached pages on a direct write."""
        self._client = client
        self._nodes = nodes
        self._names = names
        self._notify = notify
        self._is_async = is_async
        self._has_direct_writes = has_direct_writes
        self._background = ThreadPoolExecutor(COMMITTERS, "dfs-mount-commit")
        self._appenders = Appenders(client)
        self._moved = MovedFiles(client, nodes)
        self._new_content = partial(
            Content,
            client,
            nodes,
            chunk_size=chunk_size,
            memory=memory,
            appenders=self._appenders,
            background=self._background,
            notes=notes,
            moved=self._moved,
        )
        self._notes = notes
        self._numbers = itertools.count(notes.records.mark())  # no earlier server has given these
        self._lock = threading.Lock()  # of the handles, and of which content belongs to a node
        self._files: dict[int, _OpenFile] = {}
        self._directories: dict[int, _OpenDirectory] = {}
        self._contents: set[Content] = set()
        self._left: dict[Content, tuple[Node, float]] = {}  # that nobody uses and that wait to be stored, until when
        self._is_closed = False
        self._due: set[Callable[[], object]] = set()  # what is to be done in the background and has not begun
        self.handlers: dict[type[k.Body], Handler] = {
            k.Create: self._create,
            k.MakeNode: self._make_node,
            k.Open: self._open,
            k.GetAttributes: self._get_attributes,
            k.Read: self._read,
            k.Write: self._write,
            k.Flush: self._flush,
            k.Fsync: self._fsync,
            k.Release: self._release,
            k.Allocate: self._allocate,
            k.CopyRange: self._copy,
            k.OpenDirectory: self._open_directory,
            k.ReadDirectory: self._read_directory,
            k.ReleaseDirectory: self._release_directory,
            k.FsyncDirectory: self._fsync_directory,
        }
        self._opened_by: dict[int, int] = {}  # by request that an earlier server may not have answered: its handle
        self._take_over()

    def _take_over(self) -> None:
        """Go on with the open files and directories of an earlier server."""
        changed = self._notes.files()
        for record, note in self._notes.handles():
            node = self._nodes.get(note.node)
            if node is None:
                self._notes.records.drop([record.place])
                continue
            self._opened_by[record.extra] = record.key
            if note.status is None:
                found = record.place, note
                self._directories[record.key] = _OpenDirectory(
                    self._client, self._nodes, node, self._noting(record.key), found
                )
                continue
            content = node.content or self._resumed(node, note.status, changed)
            content.see(note.status)
            content.user_count += 1
            content.is_writable |= note.flags & os.O_ACCMODE != os.O_RDONLY
            content.is_appended |= bool(note.flags & os.O_APPEND)
            self._files[record.key] = _OpenFile(node, content, note.flags, record.place)
        for number in tuple(changed):  # it was being cut, or closed
            node = self._nodes.get(number)
            if node is not None:
                content = self._resumed(node, changed[number].state.status, changed)
                content.user_count = 1
                self._background.submit(self._leave, node, content)
        under_way = {content.commit_key for content in self._contents}
        self._notes.calls.forget(key for key in self._notes.calls.works - under_way if key & COMMIT)

    def _resumed(self, node: Node, status: FileStatus, changed: dict[int, FoundFile]) -> Content:
        """Return the content of a file that was open already."""
        content = self._new_content(node, status)
        self._nodes.use(node, content)
        self._contents.add(content)
        if (found := changed.pop(node.id, None)) is not None:
            content.resume(found)
        return content

    def _noting(self, number: int, request: int = 0) -> Callable[[HandleNote, int | None], int]:
        """Return what notes a handle in the place of an earlier record."""
        return lambda note, before: self._notes.note_handle(number, request, note, before)

    def begin_again(self, header: k.Header) -> None:
        """Close what an earlier server opened for a request that it did not answer: it is done again."""
        number = self._opened_by.pop(header.unique & ~k.REPEATED, None)
        if number in self._files:
            self._release(header, k.Release(number))
        elif number in self._directories:
            self._release_directory(header, k.ReleaseDirectory(number))

    # --- opening and closing --------------------------------------------------------------------------------

    def _create(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, name, flags = self._names.node(header), body[0], body[1]
        try:
            entry, node, status = self._make_file(header, parent, name, *body[2:])
        except errors.AlreadyExists:
            parent.listing = None  # somebody else made the file after it was fetched
            if flags & os.O_EXCL:
                raise
            found, asked_s = self._names.find(parent, name)
            if found is None or not stat.S_ISREG(found.mode) or header.uid not in (0, found.uid):
                # The kernel looks again, and judges whether this user may open what is there.
                raise errors.Conflict(f"{name!r} was made or deleted by somebody while it was made here") from None
            entry = self._names.entry(parent, name, found, asked_s)
            opened = self._nodes.child(parent, name)
            if opened is None:
                raise errors.Conflict(f"{name!r} was renamed while it was opened") from None
            return entry, *self._open(header._replace(node=opened.id), k.Open(flags))
        node.made_s, node.cached_mark = time.monotonic(), mark_of(status)
        return entry, self._opened(header, node, flags & ~os.O_TRUNC, status)

    def _make_node(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, (name, mode, device, umask) = self._names.node(header), body
        number = f"{os.major(device)}:{os.minor(device)}" if stat.S_IFMT(mode) in DEVICES else ""
        return (self._make_file(header, parent, name, mode, umask, number)[0],)

    def _make_file(
        self, header: k.Header, parent: Node, name: str, mode: int, umask: int, device: str = ""
    ) -> tuple[bytes, Node, FileStatus]:
        """Make a file; return the body that names it, its node and its status."""
        check_length(name)
        new, asked_s = self._names.new(header, parent, mode, umask), time.monotonic()
        if device:  # it is kept, and opens nothing: the folder is mounted so
            new = structs.replace(new, xattrs=(*new.xattrs, (DEVICE_XATTR, device.encode())))
        status = self._client.make(paths.join(parent.path(), name), new)
        return *self._names.made(parent, name, status, asked_s), status

    def _open(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        node = self._nodes[header.node]
        try:
            return (self._opened(header, node, body[0], open_flags=body[1]),)
        except (
            errors.Conflict,
            errors.NotFound,
        ):  # the kernel looks again, and makes the file if the program wants that
            self._nodes.doubt(node)
            raise errors.Conflict(f"{node.name!r} is another file by now, or none") from None

    def _opened(
        self, header: k.Header, node: Node, flags: int, status: FileStatus | None = None, open_flags: int = 0
    ) -> bytes:
        """Return the body that gives a new handle; `status` is that of a file that was made just now."""
        is_written = flags & os.O_ACCMODE == os.O_WRONLY
        if node.salt and flags & os.O_ACCMODE != os.O_RDONLY:
            raise refusal(errno.EROFS)  # it is in a snapshot; `close` would be a late moment to hear of that
        is_created, layout = status is not None, None
        if flags & os.O_TRUNC and flags & os.O_ACCMODE != os.O_RDONLY:  # else no data follows, so there is no delay
            layout = self._layout(node)
            status = None if layout is None else layout.status
        elif is_written and flags & os.O_APPEND:
            status = status or node.last_status  # the masters know where the end is
        content, mark = self._use(node, status, is_read=not is_written)
        try:
            if node.place or (content.is_deleted and node.parent is not None):
                raise errors.Conflict(f"others have moved or deleted {node.name!r}, of which the kernel has not heard")
            content.is_writable |= flags & os.O_ACCMODE != os.O_RDONLY
            content.is_appended |= bool(flags & os.O_APPEND)
            if mark not in (NO_MARK, node.told_mark):  # the kernel must ask for the size before it reads
                self._ask(node)
            content.may_have_capability = not is_created
            if open_flags & k.OPEN_KILL_SUIDGID:
                self.drop_privileges(header, node)
            if flags & os.O_TRUNC:
                content.truncate(0, layout)
        except BaseException:
            self._leave(node, content)
            raise
        # Who follows a log would be given zeros where the kernel hears of its new end while it fetches the last page,
        # and who appends would wait for that page.
        is_followed = flags & os.O_ACCMODE == os.O_RDONLY and content.is_growing
        is_direct = self._has_direct_writes and bool(is_written or flags & os.O_APPEND or is_followed)
        flags |= os.O_DIRECT if is_direct else 0
        # What is written here is in the kernel's pages, too, if they were current before.
        is_cached = content.cached_mark != NO_MARK and mark in (NO_MARK, content.cached_mark)
        is_cached |= not node.is_paged and not is_written and self._begin_pages(node, content, mark)
        node.is_paged |= is_written and not is_direct
        if not is_cached:
            content.cached_mark = NO_MARK  # until the kernel is known to have heard the answer, and dropped its pages
        number = next(self._numbers)
        place = self._notes.note_handle(number, header.unique, HandleNote(node.id, flags, content.status))
        self._files[number] = _OpenFile(node, content, flags, place, NO_MARK if is_cached else mark)
        return k.opened(number, (k.OPEN_DIRECT_IO if is_direct else 0) | (k.OPEN_KEEP_CACHE if is_cached else 0))

    def _layout(self, node: Node) -> Layout | None:
        """Return the extents of a file that is about to be emptied, or None if one request cannot provide them."""
        with contextlib.suppress(*MOVED):
            asked_s, layout = time.monotonic(), self._client.layout(node.path())
            if layout is not None and layout.status.inode == node.inode:
                self._nodes.hear(node, layout.status, asked_s)
                return layout
        return None

    def lock(self, number: int, node: Node) -> None:
        """Hear that a program is about to lock a file through a handle, and then to read what others wrote."""
        self._used(number)
        self._ask(node)

    def _ask(self, node: Node) -> None:
        """Let the kernel ask for the attributes of an open file each time. If a notice came while it asks, it would
        throw the answer away, and read only to where the file ended before."""
        if not node.is_asked:
            node.is_asked = True
            self._notify(k.invalidate_inode(node.id, with_pages=False))

    def _begin_pages(self, node: Node, content: Content, mark: Mark) -> bool:
        """Hear that the kernel is about to keep pages of a file, and give it those of a very small one; return whether
        all that it has is of `mark`."""
        with self._lock:  # nobody else opens the file meanwhile, who could write, and then read what is given here
            is_first, node.is_paged = not node.is_paged, True
            if not is_first or mark == NO_MARK or mark != mark_of(content.status):
                return False
            content.cached_mark = mark
            if (data := content.at_hand(mark)) is not None:
                with contextlib.suppress(OSError):  # the kernel has no memory for them, and will ask
                    self._notify(k.store(node.id, data))
            return True

    def _use(self, node: Node, status: FileStatus | None = None, *, is_read: bool = False) -> tuple[Content, Mark]:
        """Return the content of a node for one more user, and the mark of what is in it, as `Content.see` does."""
        while True:
            content, reader = node.content, None
            if content is None and status is None:
                reader = self._open_reader(node) if is_read else None
                status = self._names.status(node) if reader is None else reader.status
            with self._lock:
                if node.content is not content:  # others came, or went
                    status = None
                    continue
                if content is None:
                    assert status is not None, "it was asked for"
                    content = self._new_content(node, status, reader=reader)
                    content.cached_mark = node.cached_mark
                    self._nodes.use(node, content)
                    self._contents.add(content)
                    content.user_count = 1
                    return content, mark_of(status)
                content.user_count += 1
            try:
                return content, content.refresh() if is_read else content.see(self._names.status(node))
            except BaseException:
                self._leave(node, content)
                raise

    def _open_reader(self, node: Node) -> DfsFile:
        """Open the file of a node for reading; raise `Conflict` when another one is in its place."""
        path, asked_s = node.path(), time.monotonic()
        reader = self._client.open(path)
        if reader.status.inode != node.inode:
            raise errors.Conflict(f"{path!r} is another file than before")
        self._nodes.hear(node, status_of(reader), asked_s)
        return reader

    def _leave(self, node: Node, content: Content, *, is_last: bool = False) -> None:
        """Give the content of a node back; the last user commits what waits, and leaves it to `commit_due` where that
        fails unheard, unless this is the last try."""
        is_committed = not self._is_closed  # else that was tried
        while True:
            with self._lock:
                if content.user_count > 1:
                    content.user_count -= 1
                    return
                is_unheard = not content.is_heard and not is_last  # with `async`, or written through a mapping
                if not is_committed and is_unheard and content.needs_commit and not self._is_closed:
                    self._nodes.hold(node)
                    self._left[content] = node, time.monotonic() + LEFT_S
                    return
                if not content.needs_commit or not is_committed:
                    content.user_count = 0
                    node.cached_mark, node.last_status = content.cached_mark, content.status
                    self._nodes.use(node, None)
                    self._contents.discard(content)
                    break
            is_committed = content.commit_quietly()  # others may come and go meanwhile
        content.close()

    def _release(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        file = self._files.pop(body[0], None)
        if file is not None:
            if self._is_async and file.content.needs_commit:  # files that are closed together share a log entry
                time.sleep(TOGETHER_S - time.monotonic() % TOGETHER_S)
            if file.is_flush_deferred and file.content.user_count > 1:  # the remaining descriptor was another handle's
                file.content.commit_quietly()
            self._leave(file.node, file.content)
            self._notes.records.drop([file.place])
        return ()

    def _file(self, number: int) -> _OpenFile:
        file = self._files.get(number)
        if file is None:
            raise refusal(errno.EBADF)
        if file.mark != NO_MARK:
            self._used(number)
        return file

    def _used(self, number: int) -> None:
        """Hear that the kernel knows a handle, so that all its pages of the file are of that opening or later."""
        file = self._files.get(number)
        if file is not None and file.mark != NO_MARK:
            mark, file.mark = file.mark, NO_MARK
            if mark == mark_of(file.content.status):
                file.content.cached_mark = mark

    def _present(self, number: int) -> _OpenFile:
        """Return an open file whose size is that of now, as far as nothing waits here: others may have changed it."""
        file = self._file(number)
        while file.content.present() is None:
            try:
                file.content.see(self._names.status(file.node))
                break
            except (errors.Conflict, errors.NotFound):
                if not self._moved.find((file.content,)):
                    raise
        return file

    # --- content --------------------------------------------------------------------------------------------

    def _get_attributes(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Tell what a file is by now. Who asks through a handle for reading is about to read: appended lines get their
        place before, since the kernel lets nobody append while it waits for the last page."""
        file = self._files.get(body[1]) if body[0] & k.GET_HANDLE else None
        if file is not None and not file.is_writable and not file.is_direct:
            file.content.place_lines()
        return (self._names.told(self._nodes[header.node]),)

    def _read(self, _header: k.Header, body: k.Body) -> tuple[memoryview]:
        number, offset, size = body[:3]
        file = self._file(number)
        if file.is_direct:
            return (file.content.read(offset, size, is_direct=True),)
        found, tries = file.content.read(offset, size), READS_MAX
        # The kernel fills a page up with zeros, which programs would read if it has heard of a later end meanwhile.
        while len(found) < size and offset + len(found) < file.content.size and (tries := tries - 1):
            found = file.content.read(offset, size)
        return (found,)

    def _write(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        number, offset, data, write_flags, flags = body  # `flags` of now: programs may change them
        file, request = self._file(number), header.unique & ~k.REPEATED
        if write_flags & k.WRITE_KILL_SUIDGID:
            self.drop_privileges(header, file.node)
        if file.is_direct and not write_flags & k.WRITE_FROM_CACHE:  # the kernel does this for buffered writes only
            file.content.drop_capability(self._names.xattrs)
        if not file.is_appending or not flags & os.O_APPEND or write_flags & k.WRITE_FROM_CACHE:
            file.content.write(offset, data)
        elif request == header.unique or request not in self._notes.appended:  # else an earlier server took it
            file.content.append(data, request)
        if flags & os.O_DSYNC:  # the kernel asks for no `fsync` where it keeps no pages
            file.commit()
        return (k.written(len(data)),)

    def set_attributes(self, node: Node, new: NewAttributes) -> bool:
        """Change the attributes of any node, in order with its other changes; return as `Content.set_attributes`."""
        if (content := node.content) is not None:
            return content.set_attributes(new)
        asked_s = time.monotonic()
        status = self._client.set_attributes(node.path(), new, follow_symlinks=False, inode=node.inode)
        self._nodes.change(node, status, asked_s)
        return True

    def drop_privileges(self, caller: k.Header, node: Node, *, unless_capable: bool = False) -> None:
        """Clear the set-id bits of a file before `caller` changes its data.

        `unless_capable`: the kernel has not checked for CAP_FSETID, which preserves them.
        """
        content = node.content
        status = self._names.status(node) if content is None else content.present() or content.status
        if not status.mode & SET_IDS or (unless_capable and has_capability(caller, CAP_FSETID)):
            return
        if (mode := without_privileges(caller, status)) != status.mode:
            with self._notes.calls.unrecorded():
                self.set_attributes(node, NewAttributes(mode=mode & PERMISSIONS))
            self._notify(k.invalidate_inode(node.id, with_pages=False))
            if content is not None:
                content.commit()  # the new data must never be stored under the old mode

    def _flush(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Commit what waits. `echo x > f` closes a descriptor before it writes: an emptied file waits for that."""
        file = self._file(body[0])
        if not file.is_writable:  # what others wrote is theirs, and so are their errors
            return ()
        is_first, file.is_emptied = file.is_emptied, False
        file.is_flush_deferred = is_first and not file.content.has_bytes and has_descriptor(header.pid, file.node.name)
        if file.is_flush_deferred:
            return ()
        if not self._is_async or file.content.has_failed:  # else the release commits, for which nobody waits
            file.commit()
        return ()

    def _fsync(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        self._file(body[0]).commit()
        return ()

    def _fsync_directory(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        """Commit what was closed and still waits; all else that was answered is on the masters' disks."""
        for content in tuple(self._contents) if self._is_async else ():
            try:
                content.commit()
            except errors.QuotaExceeded:
                if content.node.is_below(self._nodes[header.node]):  # else it is no matter of who asks
                    raise
        return ()

    def store_all(self) -> None:
        """Return when nothing waits any more; raise why something cannot be stored."""
        for content in tuple(self._contents):
            content.commit()

    def _allocate(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Make a file longer, or give the space of a range back."""
        number, offset, length, mode = body
        file = self._present(number)
        size = file.content.size
        if mode and (mode != PUNCH_HOLE | KEEP_SIZE or file.content.is_deleted):
            raise refusal(errno.EOPNOTSUPP)
        self.drop_privileges(header, file.node, unless_capable=True)
        if mode:
            file.content.commit()
            if offset < size:
                hole, asked_s = min(length, size - offset), time.monotonic()
                status = self._client.free_range(file.node.path(), file.content.status, offset, hole)
                self._nodes.change(file.node, status, asked_s)
        elif offset + length > size:
            file.content.truncate(offset + length)
        else:
            self.set_attributes(file.node, NewAttributes(mtime_us=time.time_ns() // 1000))
        return ()

    def _copy(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Add a whole file at the end of another one, as `cp` does, which moves no byte; the kernel copies all else."""
        number, offset, _, target_number, target_offset, length, _ = body
        for handle in number, target_number:
            self._file(handle).commit()
        source, target, asked_s = self._present(number), self._present(target_number), time.monotonic()
        size, mark = source.content.size, mark_of(source.content.status)
        if not self._notes.calls.again and (  # else an earlier server may have done it
            offset
            or not 0 < size <= min(length, k.COPY_SIZE_MAX)
            or target_offset != target.content.size
            or source.node is target.node
            or source.content.is_deleted  # its path may lead to another file
            or target.content.is_deleted
        ):
            raise refusal(errno.EOPNOTSUPP)
        self.drop_privileges(header, target.node, unless_capable=True)
        try:
            status = self._client.concat(target.node.path(), [source.node.path()], keep_sources=True)
        except errors.DfsError as error:
            if error.may_have_happened:  # or may still happen, behind what the kernel would write
                raise
            raise refusal(errno.EOPNOTSUPP) from None  # as for a file in a snapshot; the kernel copies the bytes
        try:  # Concat takes paths and no conditions, so check afterwards that it joined the right files
            is_same_source = mark_of(self._names.status(source.node)) == mark
            is_wrong, size_before = is_same_source and status.size != target_offset + size, status.size - size
        except errors.Conflict:
            is_wrong, size_before = True, target_offset
        if status.inode != target.node.inode:
            is_wrong, size_before = True, max(0, status.size - size)
        if is_wrong:  # another client has replaced one of the files, or moved the end of the target
            with contextlib.suppress(errors.Conflict):
                self._client.cut(status.path, status, min(size_before, status.size))
            raise refusal(errno.EOPNOTSUPP)
        self._nodes.change(target.node, status, asked_s)
        if status.size <= target_offset:
            raise refusal(errno.EOPNOTSUPP)
        return (k.written(min(status.size - target_offset, size)),)

    # --- sizes ----------------------------------------------------------------------------------------------

    def cut(self, node: Node, size: int, number: int | None) -> None:
        """Change the size of a file. Without a handle nobody will close it, so it is committed at once."""
        if number is not None:
            layout = None if size else self._layout(node)
            (self._present(number) if layout is None else self._file(number)).content.truncate(size, layout)
            return
        content, _ = self._use(node)
        try:
            content.truncate(size)
            content.commit()
        finally:
            self._leave(node, content)

    # --- directories ----------------------------------------------------------------------------------------

    def _open_directory(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        number, node, now_s = next(self._numbers), self._names.directory(header.node), time.monotonic()
        noting = self._noting(number, header.unique)
        self._directories[number] = _OpenDirectory(self._client, self._nodes, node, noting)
        if not self._nodes.is_followed(now_s):
            return (k.opened(number, 0),)
        # Attributes that come with the names are kept for as long; without them each one would be asked for.
        is_kept = self._nodes.is_followed(node.listed_s, node) and now_s - node.listed_s < LISTED_S
        node.listed_s = node.listed_s if is_kept else now_s
        return (k.opened(number, k.OPEN_CACHE_DIRECTORY | (k.OPEN_KEEP_CACHE if is_kept else 0)),)

    def _release_directory(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        directory = self._directories.pop(body[0], None)
        if directory is not None:
            self._notes.records.drop([directory.place])
        return ()

    def _read_directory(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        number, offset, size, is_plus = body
        directory = self._directories.get(number)
        if directory is None:
            raise refusal(errno.EBADF)
        node, found, room = directory.node, [], min(size, k.ENTRIES_SIZE_MAX)
        with directory.lock:
            for index, name in enumerate((b".", b"..")):
                if offset <= index:
                    plus = k.entry(0, None, 0) if is_plus else b""
                    found.append(k.directory_entry(name, node.shown_inode(node.inode), index + 1, 0o040000, plus))
                    room -= len(found[-1])
            index = max(0, offset - 2)
            entries = directory.entries(index, is_plus=is_plus)
            is_current = directory.is_current
            for status in entries:
                index += 1
                name = status.path.encode("utf-8", "surrogateescape")
                if room < k.entry_size(name, is_plus=is_plus):
                    break
                plus = k.entry(0, None, 0) if is_plus else b""  # the kernel asks for the name when somebody wants it
                if is_plus and is_current and not is_growing(status):
                    with contextlib.suppress(errors.Conflict):  # others have just deleted or replaced it
                        plus = self._names.entry(node, status.path, status, directory.asked_s)
                found.append(k.directory_entry(name, node.shown_inode(status.inode), index + 2, status.mode, plus))
                room -= len(found[-1])
        return tuple(found)

    # --- all the time ---------------------------------------------------------------------------------------

    def commit_due(self) -> None:
        """Begin to commit what has waited for long."""
        now_s = time.monotonic()
        works: list[Callable[[], object]] = [self._appenders.close_idle]
        works += [content.commit_quietly for content in tuple(self._contents) if content.is_due(now_s)]
        for content, (node, until_s) in tuple(self._left.items()):
            if now_s > until_s or not content.needs_commit:
                del self._left[content]
                self._background.submit(self._give_up, node, content)
        if self._contents and self._moved.is_due:
            works.append(self._look_for_moved)
        for work in works:
            if work not in self._due:  # else it waits for a thread since an earlier time
                self._due.add(work)
                self._background.submit(self._do_due, work)

    def _give_up(self, node: Node, content: Content) -> None:
        """Drop the content of a file that nobody uses, after one more try."""
        self._leave(node, content, is_last=True)
        self._nodes.forget(node.id, 1)

    def _look_for_moved(self) -> None:
        self._moved.look(tuple(self._contents))

    def _do_due(self, work: Callable[[], object]) -> None:
        self._due.discard(work)
        work()

    def close(self) -> None:
        """Commit all that waits: the folder is gone. Where the cluster does not answer, each file is tried once, and
        none any more after `CLOSING_S`."""
        until_s = time.monotonic() + CLOSING_S

        def commit(content: Content) -> None:
            if content.needs_commit and time.monotonic() < until_s:
                content.commit_quietly()

        wait([self._background.submit(commit, content) for content in tuple(self._contents)])
        self._is_closed = True
        for number in tuple(self._files):
            file = self._files.pop(number, None)
            if file is not None:
                self._leave(file.node, file.content)
        for content, (node, _) in self._left.items():
            self._leave(node, content)
        self._background.shutdown(cancel_futures=True)  # all is committed, or cannot be
        self._appenders.close_idle(0.0)
