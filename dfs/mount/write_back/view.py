"""What a mount knows of its delegated subtrees, including the changes that it has not sent. No I/O.

While a mount holds the *delegation* of a subtree, no other client can change it, so its entries stay valid. They are
loaded on demand: a query that needs an unknown entry raises `Unloaded`, and the caller fetches the entry and repeats
the query. A query that the view cannot answer at all raises `Undecided`.

What the masters report never replaces what is known, because it may lack an unsent change. For the same reason, entries
are forgotten only while no change is unsent.

To create an entry, the view must know that its name is free. It learns that in one of three ways:

- A directory whose listing fits in one page is kept whole.
- In a larger one, the view keeps the first page, and asks the masters about each other name. After every
  `MISSES_PER_PAGE` free names it reads another page, and adds its names to a Bloom filter (`NameFilter`).
- Once all pages are read, a name that is not in the filter is free.
"""

import heapq
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.mount.write_back.name_filter import NameFilter
from dfs.net import messages as m
from dfs.net.parts import SYSTEM_XATTRS, FileStatus, Kind

VIEW_ENTRIES_MAX: Final = 50_000  # about 30 MiB
MISSES_PER_PAGE: Final = 8  # lookups of free names that cost as much as listing one more page of their directory

# A changed entry as in the change feed: its directory's inode, its name and its inode.
type FeedEntry = tuple[int, str, int]


class Undecided(Exception):
    """Only the masters can answer the request."""


class Unloaded(Exception):
    """The view first needs the reply to `request`; see `View.load`."""

    def __init__(self, request: m.Stat | m.ListDirectory) -> None:
        self.request = request


def split_request_path(path: str) -> tuple[int, str]:
    """Return the inode at which a request path starts, or 0 for a full path, and the names that follow it.

    For example, `paths.at_inode(7, "a", "b")` gives (7, "a/b"), and `paths.at_inode(7)` gives (7, "").
    """
    if not path.startswith(paths.INODE_MARK):
        return 0, path
    number, _, rest = path[len(paths.INODE_MARK) :].partition("/")
    return int(number), rest


def as_replied(status: FileStatus) -> FileStatus:
    """Return a status with only the extended attributes that the masters send unasked."""
    if not status.xattrs:
        return status
    xattrs = tuple((name, value) for name, value in status.xattrs if name.startswith(SYSTEM_XATTRS))
    return replace(status, xattrs=xattrs)


class _Directory:
    """What is known about the names in one directory.

    An entry that exists is in `names`, or in the view's filter, or in the part of the listing that is still unread.

    | The listing is | `is_listed` | `unread_after` | `is_complete` |
    | --- | --- | --- | --- |
    | Not read | False | "" | False |
    | Partly read | True | The last name read | False |
    | Read, but some names are only in the filter | True | None | False |
    | Wholly in `names`, as for a new directory | True | None | True |
    """

    __slots__ = ("absent_paths", "inode", "is_complete", "is_listed", "miss_count", "names", "root", "unread_after")

    def __init__(self, inode: int, root: int) -> None:
        self.inode = inode
        self.root = root  # the inode of the delegated directory that contains it
        self.names: set[str] = set()  # of all entries that the view knows, and perhaps of some that no longer exist
        self.absent_paths: set[str] = set()  # those in it that the view has recorded as free
        self.is_listed = False
        self.is_complete = False
        self.unread_after: str | None = ""
        self.miss_count = 0  # free names that the masters were asked about since the last page

    @property
    def is_large(self) -> bool:
        """Whether it would take several requests to list it again."""
        return self.is_listed and (not self.is_complete or len(self.names) > m.LIST_LIMIT_MAX)


class View:
    """The known entries of the delegated subtrees. Not thread-safe.

    Paths are full cluster paths. The totals in the status of a directory are not maintained.
    """

    def __init__(self) -> None:
        self.roots: dict[int, str] = {}  # the paths of the delegated directories, by inode
        self.generation = 0  # advances when entries are forgotten; a reply that was requested earlier is stale
        self.clear()  # creates the other fields

    def __contains__(self, inode: int) -> bool:
        return inode in self._paths

    @property
    def is_full(self) -> bool:
        return len(self._statuses) >= VIEW_ENTRIES_MAX

    def clear(self) -> None:
        """Forget everything except the roots. No change may be unsent."""
        self.generation += 1
        self._statuses: dict[str, FileStatus | None] = {}  # by path; None: there is no such entry
        self._paths = dict(self.roots)  # by inode
        self._directories = {path: _Directory(inode, root=inode) for inode, path in self.roots.items()}
        self._filter = NameFilter()

    def shrink(self, changed: str | None = None) -> None:
        """Forget all entries to free memory, or because the subtree at the path `changed` may have changed.

        The large directories outside that subtree keep their names in the filter, so they need not be listed again.
        No change may be unsent.
        """
        old_directories = self._directories
        old_filter = self._filter
        self.clear()
        for path, old in old_directories.items():
            if not old.is_large:
                continue
            if changed is not None and paths.is_below(path, changed):
                continue
            # The old filter has the names of this directory's later pages. Its obsolete names are harmless, because a
            # match only makes the view ask the masters.
            self._filter = old_filter
            self._filter.add(old.inode, old.names)
            restored = self._restore_directory(path, old_directories)
            restored.is_listed = True
            restored.unread_after = old.unread_after

    def _restore_directory(self, path: str, old_directories: dict[str, _Directory]) -> _Directory:
        """Add a directory without its entries. Add its ancestors too, so that `forget` notices their changes."""
        if path not in self._directories:
            parent_path, name = _split(path)
            parent = self._restore_directory(parent_path, old_directories)
            parent.names.add(name)
            old = old_directories[path]
            self._directories[path] = _Directory(old.inode, old.root)
            self._paths[old.inode] = path
        return self._directories[path]

    def set_roots(self, roots: dict[int, str]) -> None:
        self.roots = roots
        self.clear()

    # --- reading --------------------------------------------------------------------------------------------

    def resolve(self, inode: int, name: str = "") -> str:
        """Return the path of an inode, or of an entry in it."""
        path = self._paths.get(inode)
        if path is None:
            raise Undecided
        if not name:
            return path
        if path not in self._directories or "/" in name or name == paths.SNAPSHOTS:
            raise Undecided
        return paths.join(path, name)

    def get(self, path: str) -> FileStatus | None:
        """Return the status at a resolved path, with all extended attributes, or None if there is no such entry."""
        if path in self._statuses:
            status = self._statuses[path]
            if status is not None and status.link_count != 1:  # other clients can change it through another name
                raise Undecided
            return status
        parent_path, name = _split(path)
        parent = self._directories.get(parent_path)
        if name and parent is not None:  # try to tell from the listing, before asking for this one name
            if not parent.is_listed:
                raise Unloaded(_page_request(parent_path))
            if parent.unread_after is not None:  # the name may be on an unread page
                if parent.miss_count >= MISSES_PER_PAGE:
                    raise Unloaded(_page_request(parent_path, parent.unread_after))
            elif name not in parent.names:  # the whole listing was read, so only the filter can still have the name
                is_free = parent.is_complete or not self._filter.may_have(parent.inode, name)
                if is_free:
                    return None
        raise Unloaded(m.Stat(path, is_itself=True, with_xattrs=True))

    def existing(self, path: str) -> FileStatus:
        """Like `get`, but leave the error for a missing entry to the masters."""
        if (status := self.get(path)) is None:
            raise Undecided
        return status

    def require_listed(self, path: str) -> _Directory:
        """Return a directory that is new or was listed.

        Changes may be deferred only there. The leader records which directories this mount lists. If the mount stops
        responding, it reserves only those, and lets other clients into the other directories of the subtree.
        """
        if (directory := self._directories.get(path)) is None:
            raise Undecided
        if not directory.is_listed:
            raise Unloaded(_page_request(path))
        return directory

    def names(self, path: str) -> set[str]:
        """Return the names of all entries of a directory, and perhaps some that no longer exist."""
        directory = self.require_listed(path)
        if not directory.is_complete:
            raise Undecided
        return directory.names

    def page(self, path: str, after: str, limit: int) -> m.ListDirectoryReply:
        """Return the first `limit` entries of a directory that follow the name `after`."""
        later_names = (name for name in self.names(path) if name > after)
        entries = []
        for name in heapq.nsmallest(limit + 1, later_names):
            status = self.existing(paths.join(path, name))
            entries.append(replace(as_replied(status), path=name))
        return m.ListDirectoryReply(tuple(entries[:limit]), has_more=len(entries) > limit)

    def entry(self, path: str, inode: int) -> FeedEntry:
        """Describe a change at a path as the change feed does. Its directory is 0 if that is outside the view."""
        parent_path, name = _split(path)
        parent = self._directories.get(parent_path)
        if not name or parent is None:
            return 0, "", inode
        return parent.inode, name, inode

    def root_of(self, directory: str) -> int:
        return self._directories[directory].root

    # --- changing -------------------------------------------------------------------------------------------

    def load(self, request: m.Stat | m.ListDirectory, reply: m.Message | None) -> None:
        """Take in the reply to the request of `Unloaded`; None if the path does not exist."""
        if isinstance(request, m.Stat):
            self._load_status(request.path, reply)
        elif isinstance(reply, m.ListDirectoryReply):
            self._load_page(request, reply)

    def _load_status(self, path: str, reply: m.Message | None) -> None:
        if path in self._statuses:
            return
        self.put(path, reply.status if isinstance(reply, m.StatReply) else None)
        if reply is None:
            parent_path, _name = _split(path)
            if (parent := self._directories.get(parent_path)) is not None:
                parent.miss_count += 1

    def _load_page(self, request: m.ListDirectory, page: m.ListDirectoryReply) -> None:
        """Keep the entries of a directory's first page. Of a later page, only add the names to the filter."""
        directory = self._directories.get(request.path)
        if directory is None or directory.unread_after != request.after:  # removed, or the page is no longer next
            return
        directory.unread_after = page.entries[-1].path if page.has_more else None
        directory.miss_count = 0
        if request.after:
            self._filter.add(directory.inode, (status.path for status in page.entries))
            return
        directory.is_listed = True
        directory.is_complete = not page.has_more
        for status in page.entries:
            path = paths.join(request.path, status.path)  # a listing has only the names
            if path not in self._statuses:
                self.put(path, replace(status, path=path))

    def put(self, path: str, status: FileStatus | None, *, is_new: bool = False) -> None:
        """Record an entry, or that there is none. A directory that `is_new` is empty."""
        old = self._statuses.get(path)
        self._statuses[path] = status
        if old is not None:
            if status is not None and status.inode == old.inode:  # the same entry, so the indexes stay as they are
                return
            self._paths.pop(old.inode, None)
            if path in self._directories:
                self._remove_directory(path)
        parent_path, name = _split(path)
        parent = self._directories.get(parent_path)
        if not name or parent is None:  # a delegated directory itself, whose parent is outside the view
            return
        if status is None:
            parent.names.discard(name)
            parent.absent_paths.add(path)
            return
        parent.names.add(name)
        self._paths[status.inode] = path
        if status.kind is Kind.DIRECTORY and path not in self._directories:
            directory = _Directory(status.inode, parent.root)
            self._directories[path] = directory
            if is_new:
                directory.is_listed = True
                directory.is_complete = True
                directory.unread_after = None

    def _remove_directory(self, path: str) -> None:
        """Forget which names were free in a directory, because another directory may get its path."""
        removed = self._directories.pop(path)
        self.generation += 1
        for absent_path in removed.absent_paths:
            self._statuses.pop(absent_path, None)

    def forget(self, request_paths: Iterable[str]) -> None:
        """Forget what a mutation with these paths may have changed on the masters. No change may be unsent."""
        for inode, name in map(split_request_path, request_paths):
            self.generation += 1
            if not inode:  # a full path can lead anywhere
                self.clear()
                return
            path = self._paths.get(inode)
            if path is None:
                continue
            if not name:
                self._forget_status(path)
            elif path in self._directories and "/" not in name:
                self._forget_entry(path, name)
            else:  # the view cannot tell where the path leads
                self.clear()
                return

    def _forget_entry(self, directory: str, name: str) -> None:
        path = paths.join(directory, name)
        if path in self._directories:  # all paths below it may have changed
            self.shrink(changed=path)
            return
        self._forget_status(directory)
        if name != paths.SNAPSHOTS:
            self._forget_status(path)
            self._directories[directory].names.add(name)  # it may exist now

    def _forget_status(self, path: str) -> None:
        old = self._statuses.pop(path, None)
        # A file may have lost this path. A directory keeps it: if its name changes, `_forget_entry` calls `shrink`.
        if old is not None and old.kind is Kind.FILE:
            self._paths.pop(old.inode, None)


def _split(path: str) -> tuple[str, str]:
    """Return the parent of a path and its last name, which is empty for the root."""
    parent_path, _, name = path.rpartition("/")
    return parent_path or paths.ROOT, name


def _page_request(path: str, after: str = "") -> m.ListDirectory:
    return m.ListDirectory(path, after, m.LIST_LIMIT_MAX, with_xattrs=True)
