"""Handlers for OPENDIR, READDIR, READDIRPLUS and RELEASEDIR. `dfs.mount.handover.positions` defines the offsets.

The kernel caches listings only with `nocto`. It would also answer from that cache after `rewinddir`, without a request.
"""

import contextlib
import errno
import itertools
import stat
import threading
import time
from bisect import bisect_right
from collections.abc import Callable
from operator import attrgetter
from typing import Final, NamedTuple

from dfs import errors, paths
from dfs.mount.cache.nodes import Listing, Node, Nodes
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.invalidation import Notification
from dfs.mount.handlers.names import TRACKED_VALID_S, Handler, Names, os_error
from dfs.mount.handover.formats import HandleNote
from dfs.mount.handover.positions import DOTS, END, HASHED, Positions, offset_of
from dfs.mount.handover.records import Record
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.status import is_growing
from dfs.net.parts import FileStatus
from dfs.runtime.log import get_logger

LISTED_S: Final = TRACKED_VALID_S - 10.0  # how long the kernel caches a listing; its attributes must outlast it
# The kernel may keep a listing only if it is smaller than this. If a cached listing ends at a page boundary and lacks
# the offset that a handle continues from, the kernel reports the end of the directory instead of asking the daemon.
KERNEL_PAGE_SIZE: Final = 4096
_NAME: Final = attrgetter("path")

log = get_logger(__name__)


class _Page(NamedTuple):
    """The entries after the name `after`. `changes` is the directory's count at `asked_s`, when they were requested."""

    after: str
    entries: tuple[FileStatus, ...]
    has_more: bool
    asked_s: float
    changes: int

    def continues(self, after: str) -> bool:
        """Return whether the page tells what follows a name."""
        return self.after <= after and (not self.has_more or after < self.entries[-1].path)

    @property
    def is_small_directory(self) -> bool:
        """Whether this is the whole directory, and it is smaller than a page of the kernel's cache."""
        names = (b".", b"..", *(paths.encode_name(status.path) for status in self.entries))
        is_whole = not self.after and not self.has_more
        return is_whole and sum(k.entry_size(name, is_plus=False) for name in names) < KERNEL_PAGE_SIZE


class _OpenDirectory:
    def __init__(self, node: Node, slot: int) -> None:
        self.node = node
        self.slot = slot  # of its record in the handover state
        self.lock = threading.Lock()
        self.page: _Page | None = None  # the last one that was fetched


class OpenDirectories:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        names: Names,
        handover: HandoverState,
        notify: Callable[[Notification], None],
    ) -> None:
        self._client, self._nodes, self._names, self._handover, self._notify = client, nodes, names, handover, notify
        self._positions = Positions(handover)
        self._directories: dict[int, _OpenDirectory] = {}
        self.handlers: dict[type[k.Body], Handler] = {
            k.OpenDirectory: self._open,
            k.ReadDirectory: self._read,
            k.ReleaseDirectory: self._release,
        }

    def restore(self, node: Node, record: Record) -> None:
        """Continue with a handle of the previous daemon."""
        self._directories[record.key] = _OpenDirectory(node, record.slot)

    def nodes(self) -> list[Node]:
        """Return the open directories."""
        return [directory.node for directory in tuple(self._directories.values())]

    def _open(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        node, now_s = self._nodes[header.node], time.monotonic()
        if not self._names.caches_absence:
            self._names.stale_paths.check(header, node, now_s)
        handle, note = self._handover.new_handle(), HandleNote(node.id)
        self._directories[handle] = _OpenDirectory(node, self._handover.save_handle(handle, header.unique, note))
        if node.is_in_trash or not (self._names.caches_absence and self._nodes.freshness.is_tracked(now_s)):
            return (k.opened(handle, 0),)
        is_kept = self._nodes.freshness.is_tracked(node.listed_s, node) and now_s - node.listed_s < LISTED_S
        node.listed_s = node.listed_s if is_kept else now_s
        return (k.opened(handle, k.OPEN_CACHE_DIRECTORY | (k.OPEN_KEEP_CACHE if is_kept else 0)),)

    def _release(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        if (directory := self._directories.pop(body[0], None)) is not None:
            self._positions.release(body[0])
            self._handover.records.drop([directory.slot])
        return ()

    def _read(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        handle, offset, size, is_plus = body
        directory = self._directories.get(handle)
        if directory is None:
            raise os_error(errno.EBADF)
        with directory.lock:
            found = () if offset == END else self._entries(handle, directory, offset, size, is_plus=is_plus)
            if not found:
                self._end(directory)
            return found

    def _end(self, directory: _OpenDirectory) -> None:
        """Prepare the empty reply, on which the kernel starts to use what it has cached. Discard that if it is unsafe.

        The cache is shared by all handles, so after a change it may combine several states of the directory.
        """
        node, page = directory.node, directory.page
        is_empty_root = node.id == k.ROOT and not (page and page.entries)  # the feed omits the deletion of its parent
        if is_empty_root or not (page and self._is_current(node, page) and page.is_small_directory):
            self._notify(k.invalidate_inode(node.id, with_pages=True))  # no request holds the pages of a directory

    def _entries(
        self, handle: int, directory: _OpenDirectory, offset: int, size: int, *, is_plus: bool
    ) -> tuple[bytes, ...]:
        """Return the encoded entries that follow an offset, up to `size` bytes."""
        node, found, room = directory.node, [], min(size, k.ENTRIES_SIZE_MAX)
        after = "" if offset <= DOTS else self._name_at(handle, directory, offset)
        page = directory.page
        if not offset or page is None or not page.continues(after) or not self._is_current(node, page):
            page = directory.page = self._fetch(node, after)
        no_entry = k.entry(0, None, 0) if is_plus else b""  # the kernel looks the name up when it is used
        for index, (name, owner) in enumerate(((b".", node), (b"..", node.parent or node))[offset:], offset + 1):
            found.append(k.directory_entry(name, owner.shown_inode(owner.inode), index, stat.S_IFDIR, no_entry))
            room -= len(found[-1])
        # The kernel repeats the offset of this request if it gets no reply, or has no room for the first entry.
        offsets, names = ([offset], [paths.encode_name(after)]) if offset >= HASHED else ([], [])
        is_listed_current = self._nodes.freshness.is_listed_current
        has_attributes = is_plus and self._is_current(node, page)
        last = None if page.has_more or not page.entries else page.entries[-1]
        for status in itertools.islice(page.entries, bisect_right(page.entries, after, key=_NAME), None):
            name = paths.encode_name(status.path)
            if room < k.entry_size(name, is_plus=is_plus):
                break
            plus = no_entry
            if has_attributes and not is_growing(status) and is_listed_current(page.asked_s, status.inode):
                with contextlib.suppress(errors.Conflict):  # it has just been released
                    plus = self._names.entry(node, status.path, status, page.asked_s)
            offsets.append(END if status is last else offset_of(name))
            names.append(name)
            found.append(k.directory_entry(name, node.shown_inode(status.inode), offsets[-1], status.mode, plus))
            room -= len(found[-1])
        if names:
            self._positions.record(handle, offsets, names)
        return tuple(found)

    def _name_at(self, handle: int, directory: _OpenDirectory, offset: int) -> str:
        """Return the name that has an offset. Raise EIO if it is unknown: to guess would omit or repeat entries."""
        name = self._positions.name_at(handle, offset) or self._search(directory.node, offset)
        if name is None:
            log.debug("mount_directory_offset_unknown", directory=directory.node.name, offset=offset)
            raise os_error(errno.EIO)
        return name

    def _search(self, node: Node, offset: int) -> str | None:
        """Search a directory for the name that has an offset, such as one from an earlier mount."""
        after = ""
        while True:
            reply = self._client.list_page(node.path, after)
            for status in reply.entries:
                if offset_of(paths.encode_name(status.path)) == offset:
                    return status.path
            if not reply.has_more:
                return None
            after = reply.entries[-1].path

    def _fetch(self, node: Node, after: str) -> _Page:
        asked_s, changes = time.monotonic(), node.changes
        try:
            reply = self._client.list_page(node.path, after)
        except errors.NotFound:  # readdir(3) takes ENOENT for the end of a directory
            if node.id == k.ROOT:
                raise self._names.root_deleted() from None
            raise
        if node.is_in_trash:  # a directory that was deleted later, with other permissions, may have taken its name
            self._names.status(node)
        self._nodes.watch_listed(reply.entries, asked_s)
        if not after and not reply.has_more:
            self._nodes.cache_listing(node, Listing(reply.entries, asked_s), changes)
        return _Page(after, reply.entries, reply.has_more, asked_s, changes)

    def _is_current(self, node: Node, page: _Page) -> bool:
        return node.changes == page.changes and self._nodes.freshness.is_current(page.asked_s)
