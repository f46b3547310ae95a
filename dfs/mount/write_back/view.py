"""What a mount knows of its delegated subtrees, including the changes that it has not sent. No I/O.

No other client can change these entries, so they stay valid for as long as the delegation. They are loaded on demand.
What the masters report never replaces what is known, because it may lack an unsent change. For the same reason, entries
are forgotten only while no change is unsent.

To create an entry, the view must know that its name is free. For a large directory, a `NameFilter` tells that without
the memory for all of its entries.
"""

import heapq
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.mount.write_back.name_filter import NameFilter
from dfs.net import messages as m
from dfs.net.parts import SYSTEM_XATTRS, FileStatus, Kind

MISSES_PER_PAGE: Final = 8  # lookups of free names that cost as much as listing one more page of their directory


class Undecided(Exception):
    """Only the masters can answer the request."""


class Unloaded(Exception):
    """The view first needs the reply to `request`; see `View.load`."""

    def __init__(self, request: m.Stat | m.ListDirectory) -> None:
        self.request = request


def split_request_path(path: str) -> tuple[int, str]:
    """Return the inode at which a request path starts, or 0, and the names that follow it."""
    if not path.startswith(paths.INODE_MARK):
        return 0, path
    number, _, rest = path[len(paths.INODE_MARK) :].partition("/")
    return int(number), rest


def as_replied(status: FileStatus) -> FileStatus:
    """Return a status with only the extended attributes that the masters send unasked."""
    if not status.xattrs:
        return status
    return replace(status, xattrs=tuple(xattr for xattr in status.xattrs if xattr[0].startswith(SYSTEM_XATTRS)))


class _Directory:
    """`names` includes all entries that are known, and with `is_complete` all that exist. `absent` has paths.

    Any other entry is in the view's filter, or follows the name `unread`.
    """

    __slots__ = ("absent", "inode", "is_complete", "is_listed", "miss_count", "names", "root", "unread")

    def __init__(self, inode: int, root: int) -> None:
        self.inode, self.root = inode, root
        self.names: set[str] = set()
        self.absent: set[str] = set()
        self.is_listed = self.is_complete = False
        self.unread: str | None = ""  # None once the listing has reached its end
        self.miss_count = 0  # free names that the masters were asked about since the last page

    @property
    def is_large(self) -> bool:
        """Whether it would take several requests to list it again."""
        return self.is_listed and (not self.is_complete or len(self.names) > m.LIST_LIMIT_MAX)


class View:
    """Not thread-safe. Paths are full cluster paths. The totals in the status of a directory are not maintained."""

    def __init__(self) -> None:
        self.roots: dict[int, str] = {}  # the delegated directories, by inode
        self.generation = 0  # advances when entries are forgotten; a reply that was requested earlier is stale
        self.clear()

    def __len__(self) -> int:
        return len(self._statuses)

    def __contains__(self, inode: int) -> bool:
        return inode in self._paths

    def clear(self) -> None:
        self.generation += 1
        self._statuses: dict[str, FileStatus | None] = {}  # None: there is no such entry
        self._paths = dict(self.roots)  # by inode
        self._directories = {path: _Directory(inode, inode) for inode, path in self.roots.items()}
        self._filter = NameFilter()

    def shrink(self, changed: str | None = None) -> None:
        """Forget all entries, but not which names are free in the large directories outside the subtree `changed`."""
        directories, name_filter = self._directories, self._filter
        self.clear()
        for path, old in directories.items():
            if old.is_large and (changed is None or not paths.is_below(path, changed)):
                self._filter = name_filter
                name_filter.add(old.inode, old.names)
                new = self._restore(path, directories)
                new.is_listed, new.unread = True, old.unread

    def _restore(self, path: str, old: dict[str, _Directory]) -> _Directory:
        """Add a directory without its entries. Add its ancestors too, so that `forget` notices their changes."""
        if path not in self._directories:
            above, name = _split(path)
            self._restore(above, old).names.add(name)
            self._directories[path], self._paths[old[path].inode] = _Directory(old[path].inode, old[path].root), path
        return self._directories[path]

    def set_roots(self, roots: dict[int, str]) -> None:
        self.roots = roots
        self.clear()

    # --- reading --------------------------------------------------------------------------------------------

    def resolve(self, inode: int, name: str = "") -> str:
        """Return the path of an inode, or of an entry in it."""
        path = self._paths.get(inode)
        if path is None or (name and (path not in self._directories or "/" in name or name == paths.SNAPSHOTS)):
            raise Undecided
        return paths.join(path, name) if name else path

    def get(self, path: str) -> FileStatus | None:
        """Return the status at a resolved path, with all extended attributes, or None if there is no such entry."""
        if path in self._statuses:
            status = self._statuses[path]
            if status is not None and status.link_count != 1:  # other clients can change it through another name
                raise Undecided
            return status
        above, name = _split(path)
        if name and (directory := self._directories.get(above)) is not None:
            if not directory.is_listed:
                raise Unloaded(_page(above))
            if directory.unread is not None and directory.miss_count >= MISSES_PER_PAGE:
                raise Unloaded(_page(above, directory.unread))
            is_covered = directory.unread is None and name not in directory.names
            if is_covered and (directory.is_complete or not self._filter.may_have(directory.inode, name)):
                return None
        raise Unloaded(m.Stat(path, is_itself=True, with_xattrs=True))

    def existing(self, path: str) -> FileStatus:
        if (status := self.get(path)) is None:
            raise Undecided
        return status

    def require_listed(self, path: str) -> _Directory:
        """Return a directory that is new or was listed. The leader expects unsent changes only in those."""
        if (directory := self._directories.get(path)) is None:
            raise Undecided
        if not directory.is_listed:
            raise Unloaded(_page(path))
        return directory

    def names(self, path: str) -> set[str]:
        """Return names that include all entries of a directory."""
        if not (directory := self.require_listed(path)).is_complete:
            raise Undecided
        return directory.names

    def page(self, path: str, after: str, limit: int) -> m.ListDirectoryReply:
        names = heapq.nsmallest(limit + 1, (name for name in self.names(path) if name > after))
        entries = [replace(as_replied(self.existing(paths.join(path, name))), path=name) for name in names]
        return m.ListDirectoryReply(tuple(entries[:limit]), len(entries) > limit)

    def entry(self, path: str, inode: int) -> tuple[int, str, int]:
        """Describe a change at a path as the change feed does."""
        above, name = _split(path)
        directory = self._directories.get(above) if name else None
        return (0, "", inode) if directory is None else (directory.inode, name, inode)

    def root_of(self, directory: str) -> int:
        return self._directories[directory].root

    # --- changing -------------------------------------------------------------------------------------------

    def load(self, request: m.Stat | m.ListDirectory, found: m.Message | None) -> None:
        """Take in the reply to the request of `Unloaded`; None if the path does not exist."""
        if isinstance(request, m.Stat):
            if request.path not in self._statuses:
                self.put(request.path, found.status if isinstance(found, m.StatReply) else None)
                if found is None and (parent := self._directories.get(_split(request.path)[0])) is not None:
                    parent.miss_count += 1
            return
        directory = self._directories.get(request.path)
        if directory is None or directory.unread != request.after or not isinstance(found, m.ListDirectoryReply):
            return
        directory.unread, directory.miss_count = found.entries[-1].path if found.has_more else None, 0
        if request.after:
            self._filter.add(directory.inode, (status.path for status in found.entries))
            return
        directory.is_listed, directory.is_complete = True, not found.has_more
        for status in found.entries:
            if (path := paths.join(request.path, status.path)) not in self._statuses:
                self.put(path, replace(status, path=path))

    def put(self, path: str, status: FileStatus | None, *, is_new: bool = False) -> None:
        """Record an entry, or that there is none. A directory that `is_new` is empty."""
        old, self._statuses[path] = self._statuses.get(path), status
        if old is not None:
            if status is not None and status.inode == old.inode:
                return
            self._paths.pop(old.inode, None)
            if (removed := self._directories.pop(path, None)) is not None:  # another directory may get its path
                self.generation += 1
                for inner in removed.absent:
                    self._statuses.pop(inner, None)
        above, name = _split(path)
        if not name or (parent := self._directories.get(above)) is None:
            return
        if status is None:
            parent.names.discard(name)
            parent.absent.add(path)
            return
        parent.names.add(name)
        self._paths[status.inode] = path
        if status.kind is Kind.DIRECTORY and path not in self._directories:
            directory = self._directories[path] = _Directory(status.inode, parent.root)
            if is_new:
                directory.is_listed, directory.is_complete, directory.unread = True, True, None

    def forget(self, request_paths: Iterable[str]) -> None:
        """Forget what a mutation with these paths may have changed on the masters."""
        for inode, name in map(split_request_path, request_paths):
            self.generation += 1
            if inode and inode not in self._paths:
                continue
            path = self._paths.get(inode, "")
            if not inode or (name and (path not in self._directories or "/" in name)):
                self.clear()
                return
            if name and (entry := paths.join(path, name)) in self._directories:
                self.shrink(entry)
                continue
            self._forget(path)
            if name and name != paths.SNAPSHOTS:
                self._forget(paths.join(path, name))
                self._directories[path].names.add(name)

    def _forget(self, path: str) -> None:
        if (old := self._statuses.pop(path, None)) is not None and old.kind is Kind.FILE:
            self._paths.pop(old.inode, None)


def _split(path: str) -> tuple[str, str]:
    above, _, name = path.rpartition("/")
    return above or paths.ROOT, name


def _page(path: str, after: str = "") -> m.ListDirectory:
    return m.ListDirectory(path, after, m.LIST_LIMIT_MAX, with_xattrs=True)
