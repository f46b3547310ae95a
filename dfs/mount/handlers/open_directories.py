"""Handlers for OPENDIR, READDIR, READDIRPLUS and RELEASEDIR. `dfs.mount.handover.positions` defines the offsets.

Each handle keeps the last page of entries that it has fetched from the masters, and serves requests from that page
while it is *current*: the directory has not changed since, and the change feed would have reported a change, or the
page is very recent (`_is_current`). That covers the names. The attributes of a file change without its directory, so
those of each entry need a further test (`is_listed_current`).

The offset of an entry is a hash of its name, and means "continue after this name". Hashes start at `HASHED`. The
offsets up to `DOTS` belong to "." and "..", and the last entry has `END`.

The kernel may cache a listing only with the mount option `nocto` (`Names.is_nocto`), because it answers from that
cache even after `rewinddir`, without a request.
"""

import contextlib
import errno
import itertools
import stat
import threading
import time
from bisect import bisect_right
from operator import attrgetter
from typing import Final, NamedTuple

from dfs import errors, paths
from dfs.mount.cache.nodes import Listing, Node, Nodes
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.handler import Handler, Notify, os_error
from dfs.mount.handlers.names import NO_NODE, Names
from dfs.mount.handlers.statuses import TRACKED_VALID_S, Statuses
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
# A smaller listing cannot end at a boundary.
KERNEL_PAGE_SIZE: Final = 4096
_NAME: Final = attrgetter("path")  # the status in a listing has only the name as its path
_NO_ATTRIBUTES: Final = k.entry(NO_NODE, None, valid_s=0.0)  # in READDIRPLUS: the kernel looks the name up on use

log = get_logger(__name__)


class _Page(NamedTuple):
    """The entries of a directory that one request to the masters has returned."""

    after: str  # the name that they follow, or "" at the start
    entries: tuple[FileStatus, ...]
    has_more: bool
    asked_s: float
    changes: int  # `Node.changes` of the directory at `asked_s`

    def continues(self, after: str) -> bool:
        """Return whether the page tells what follows a name."""
        return self.after <= after and (not self.has_more or after < self.entries[-1].path)

    @property
    def is_small_directory(self) -> bool:
        """Whether this is the whole directory, and it is smaller than a page of the kernel's cache."""
        if self.after or self.has_more:
            return False
        names = (b".", b"..", *(paths.encode_name(status.path) for status in self.entries))
        return sum(k.entry_size(name, is_plus=False) for name in names) < KERNEL_PAGE_SIZE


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
        statuses: Statuses,
        *,
        names: Names,
        handover: HandoverState,
        notify: Notify,
    ) -> None:
        self._client = client
        self._nodes = nodes
        self._statuses = statuses
        self._names = names
        self._handover = handover
        self._notify = notify
        self._positions = Positions(handover)
        self._directories: dict[int, _OpenDirectory] = {}  # by handle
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
        self._nodes.record_root_used()
        node = self._nodes[header.node]
        now_s = time.monotonic()
        if not self._names.is_nocto:
            # Raise ESTALE if an outdated dentry has led here, and another directory has the path now.
            self._names.retries.check_path(header, node, now_s)
        handle = self._handover.new_handle()
        slot = self._handover.save_handle(handle, header.unique, HandleNote(node.id))
        self._directories[handle] = _OpenDirectory(node, slot)

        # The kernel may cache the listing while the change feed is running (`is_tracked` without a node). It may also
        # keep what it has cached since `listed_s`, if that is recent and the feed has not reported this node since.
        freshness = self._nodes.freshness
        reply_flags = 0
        if not node.is_in_trash and self._names.is_nocto and freshness.is_tracked(now_s):
            reply_flags = k.OPEN_CACHE_DIRECTORY
            if freshness.is_tracked(node.listed_s, node) and now_s - node.listed_s < LISTED_S:
                reply_flags |= k.OPEN_KEEP_CACHE
            else:
                node.listed_s = now_s
        return (k.opened(handle, reply_flags),)

    def _release(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        (handle,) = body
        if (directory := self._directories.pop(handle, None)) is not None:
            self._positions.release(handle)
            self._handover.records.drop([directory.slot])
        return ()

    def _read(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        handle, offset, size, is_plus = body
        directory = self._directories.get(handle)
        if directory is None:
            raise os_error(errno.EBADF)
        with directory.lock:
            entries = () if offset == END else self._entries(handle, directory, offset, size, is_plus=is_plus)
            if not entries:
                self._invalidate_unless_reusable(directory)
            return entries

    def _invalidate_unless_reusable(self, directory: _OpenDirectory) -> None:
        """Make the kernel drop the entries that it has cached, unless they are safe to reuse.

        This precedes the empty reply that ends a listing, after which the kernel takes its cache to be complete. All
        handles fill the same cache, so after a change it may combine several states of the directory.
        """
        node = directory.node
        page = directory.page
        if page is not None:
            # An empty root may be deleted together with its parent, which the change feed would not report.
            is_empty_root = node.id == k.ROOT and not page.entries
            if not is_empty_root and self._is_current(node, page) and page.is_small_directory:
                return
        # Unlike for a file, this cannot block the request thread: no request holds the pages of a directory.
        self._notify(k.invalidate_inode(node.id, with_pages=True))

    def _entries(
        self, handle: int, directory: _OpenDirectory, offset: int, size: int, *, is_plus: bool
    ) -> tuple[bytes, ...]:
        """Return the encoded entries that follow an offset, up to `size` bytes, and record their offsets."""
        # Find the page.
        node = directory.node
        after = "" if offset <= DOTS else self._name_at(handle, directory, offset)
        page = directory.page
        # Offset 0 is a new listing or a `rewinddir`, which must show the current state.
        if not offset or page is None or not page.continues(after) or not self._is_current(node, page):
            page = self._fetch(node, after)
            directory.page = page

        # Begin with "." and "..". `offsets` and `names` collect the positions from which a later request may continue.
        no_attributes = _NO_ATTRIBUTES if is_plus else b""
        encoded = _dot_entries(node, no_attributes)[offset:] if offset < DOTS else []
        room = min(size, k.ENTRIES_SIZE_MAX) - sum(map(len, encoded))
        offsets: list[int] = []
        names: list[bytes] = []
        if offset >= HASHED:
            # Keep this request's own offset on record. The kernel sends it again if it gets no reply, or has no room
            # for the first entry.
            offsets.append(offset)
            names.append(paths.encode_name(after))

        # Add the entries that fit. A page that was just fetched is outdated if the directory has changed meanwhile.
        is_listed_current = self._nodes.freshness.is_listed_current
        has_attributes = is_plus and self._is_current(node, page)
        last = None if page.has_more or not page.entries else page.entries[-1]
        start = bisect_right(page.entries, after, key=_NAME)
        for status in itertools.islice(page.entries, start, None):
            name = paths.encode_name(status.path)
            if room < k.entry_size(name, is_plus=is_plus):
                break
            attributes = no_attributes
            # Send no attributes that may be outdated. A file that takes appends grows without a report in the feed.
            if has_attributes and not is_growing(status) and is_listed_current(page.asked_s, status.inode):
                with contextlib.suppress(errors.Conflict):  # the file has just been deleted
                    attributes = self._statuses.entry_reply(node, status.path, status, page.asked_s)
            entry_offset = END if status is last else offset_of(name)
            entry = k.directory_entry(name, node.shown_inode(status.inode), entry_offset, status.mode, attributes)
            offsets.append(entry_offset)
            names.append(name)
            encoded.append(entry)
            room -= len(entry)
        if names:
            self._positions.record(handle, offsets, names)
        return tuple(encoded)

    def _name_at(self, handle: int, directory: _OpenDirectory, offset: int) -> str:
        """Return the name that has an offset. Raise EIO if it is unknown: to guess would omit or repeat entries."""
        name = self._positions.name_at(handle, offset) or self._search_name(directory.node, offset)
        if name is None:
            log.debug("mount_directory_offset_unknown", directory=directory.node.name, offset=offset)
            raise os_error(errno.EIO)
        return name

    def _search_name(self, node: Node, offset: int) -> str | None:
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
        """Fetch the page that follows a name. If it is the whole directory, also cache it for lookups."""
        asked_s = time.monotonic()
        changes = node.changes
        try:
            reply = self._client.list_page(node.path, after)
        except errors.NotFound:  # readdir(3) takes ENOENT for the end of a directory
            if node.id == k.ROOT:
                raise self._statuses.deleted_root_error() from None
            raise
        self._statuses.require_same_in_trash(node)
        self._nodes.watch_listed(reply.entries, asked_s)  # makes the feed report them, as `is_listed_current` requires
        if not after and not reply.has_more:
            self._nodes.cache_listing(node, Listing(reply.entries, asked_s), changes)
        return _Page(after=after, entries=reply.entries, has_more=reply.has_more, asked_s=asked_s, changes=changes)

    def _is_current(self, node: Node, page: _Page) -> bool:
        return node.changes == page.changes and self._nodes.freshness.is_current(page.asked_s)


def _dot_entries(directory: Node, attributes: bytes) -> list[bytes]:
    """Return the encoded entries "." and "..", whose offsets are 1 and `DOTS`."""
    parent = directory.parent or directory
    return [
        k.directory_entry(b".", directory.shown_inode(directory.inode), 1, stat.S_IFDIR, attributes),
        k.directory_entry(b"..", parent.shown_inode(parent.inode), DOTS, stat.S_IFDIR, attributes),
    ]
