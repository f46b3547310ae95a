"""The last known state of a watched tree, and the events that its consumer has yet to get. No I/O.

Events describe states, not operations. Anything but a directory counts as a file, and symbolic links are not followed.
A file has changed if its inode, revision, size or modification time differs; permissions and owners do not count.

Removals come first. When a file replaces a directory, the consumer has therefore removed all files below that path.
"""

from collections.abc import Iterable, Iterator
from typing import Final, Literal

import msgspec

from dfs import paths
from dfs.errors import LimitExceeded
from dfs.net.parts import FileStatus, Kind

ENTRIES_MAX: Final = 1_000_000  # files and directories of one watch, about 500 bytes of memory each


class WatchEvent(msgspec.Struct, frozen=True, gc=False):
    """A file that has changed or was removed. `size` and `mtime_ms` are 0 after a removal."""

    kind: Literal["changed", "removed"]
    path: str
    size: int = 0
    mtime_ms: int = 0


class _Entry(msgspec.Struct, frozen=True, gc=False):
    inode: int
    version: int
    size: int
    mtime_ns: int

    def covers(self, later: _Entry) -> bool:
        """Return whether a later lookup shows nothing new. It shows less of one revision if the tail is unreachable."""
        return later == self or ((later.inode, later.version) == (self.inode, self.version) and later.size < self.size)


class Table:
    """The entries at and below `root`. They always form a tree, even after an update has failed halfway."""

    def __init__(self, root: str, settle_s: float) -> None:
        self.root, self._settle_s = root, settle_s
        self._entries: dict[str, _Entry] = {}
        self._children: dict[str, set[str]] = {}  # the paths in each directory
        self._names: dict[int, tuple[str, ...]] = {}  # the paths of each inode
        self._changed: dict[str, float] = {}  # when each file will have settled, earliest first
        self._unreported: set[str] = set()  # changed files that the consumer does not know
        self._removed: list[str] = []

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def inodes(self) -> Iterable[int]:
        return self._names.keys()

    @property
    def is_settling(self) -> bool:
        return bool(self._changed)

    def is_directory(self, path: str) -> bool:
        return path in self._children

    def paths_of(self, inode: int) -> tuple[str, ...]:
        return self._names.get(inode, ())

    def links_of(self, path: str) -> tuple[str, ...]:
        """Return all paths of the entry at `path`; none if it is unknown."""
        return self._names[self._entries[path].inode] if path in self._entries else ()

    def update(self, top: str, found: Iterable[tuple[str, FileStatus]], now_s: float) -> None:
        """Replace the entries at and below `top` by `found`, in which each directory precedes its contents."""
        missing = set(self._subtree(top))
        for path, status in found:
            missing.discard(path)
            if path == self.root or self.is_directory(paths.parent(path)):  # otherwise its parent is still to be read
                self._put(path, status, now_s)
        for path in sorted(missing):
            self._remove(path)

    def unsettle(self, path: str, now_s: float) -> None:
        """Start the settle time of a changed file again."""
        if self._changed.pop(path, None) is not None:
            self._changed[path] = now_s + self._settle_s

    def take_events(self, now_s: float) -> list[WatchEvent]:
        """Return the removals, and the changes of the files that have settled."""
        events = [WatchEvent("removed", path) for path in self._removed]
        self._removed.clear()
        for path, settled_s in self._changed.items():
            if settled_s > now_s:
                break
            entry = self._entries[path]
            events.append(WatchEvent("changed", path, entry.size, entry.mtime_ns // 1_000_000))
        for event in events:
            if event.kind == "changed":
                del self._changed[event.path]
                self._unreported.discard(event.path)
        return events

    def skip_events(self) -> None:
        """Assume that the consumer knows the current state."""
        self._changed, self._unreported, self._removed = {}, set(), []

    def _put(self, path: str, status: FileStatus, now_s: float) -> None:
        is_directory = status.kind is Kind.DIRECTORY
        if self.is_directory(path) != is_directory:
            self._remove(path)
        old, new = self._entries.get(path), _Entry(status.inode, status.version, status.size, status.mtime_ns)
        if old is not None and old.covers(new):
            return
        if old is None:
            self._add(path, is_directory=is_directory)
        else:
            self._forget_name(old.inode, path)
        self._entries[path] = new
        self._names[new.inode] = (*self.paths_of(new.inode), path)
        if not is_directory:
            self._changed.pop(path, None)
            self._changed[path] = now_s + self._settle_s

    def _add(self, path: str, *, is_directory: bool) -> None:
        if len(self._entries) > ENTRIES_MAX:
            raise LimitExceeded(
                f"{paths.shown(self.root)} has more than {ENTRIES_MAX} entries, the limit of a watch; watch a "
                "subdirectory, or compare snapshots with `dfs snapshot diff`"
            )
        if path != self.root:
            self._children[paths.parent(path)].add(path)
        if is_directory:
            self._children[path] = set()
        else:
            self._unreported.add(path)

    def _remove(self, top: str) -> None:
        for path in sorted(self._subtree(top)):
            self._forget_name(self._entries.pop(path).inode, path)
            if self._children.pop(path, None) is None and path not in self._unreported:
                self._removed.append(path)
            self._changed.pop(path, None)
            self._unreported.discard(path)
        self._children.get(paths.parent(top), set()).discard(top)

    def _forget_name(self, inode: int, path: str) -> None:
        if others := tuple(name for name in self._names.pop(inode) if name != path):
            self._names[inode] = others

    def _subtree(self, top: str) -> Iterator[str]:
        stack = [top] if top in self._entries else []
        while stack:
            yield (path := stack.pop())
            stack.extend(self._children.get(path, ()))
