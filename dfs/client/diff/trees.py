"""Compare two trees by path, or with rename detection. Pure.

A `Differ` compares single directories. It is called with all pairs of one level, so the number of requests follows the
depth of the changes. Paths are relative, and "" is the root.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple, TypeGuard

from dfs.net.messages import DiffEntry, Difference, DirectoryPair
from dfs.net.parts import FileStatus, Kind
from dfs.net.stamps import STAMP_XATTR

SEARCHED_MAX = 250_000  # created and deleted entries in memory, beyond which no directory is searched for renames
SMALL_TREE: Final = 100  # entries; listing such a tree needlessly costs less than another round trip

Differ = Callable[[Sequence[DirectoryPair]], Iterator[Difference]]  # yields what `DiffDirectories` lists


class Located(NamedTuple):
    path: str
    entry: DiffEntry


class Match(NamedTuple):
    """An entry that was created, was deleted, or is in both trees and may have changed."""

    old: Located | None
    new: Located | None
    is_renamed: bool = False  # itself, not with a directory above it


def child(directory: str | None, name: str) -> str:
    return f"{directory}/{name}" if directory else name


def is_directory(entry: DiffEntry | None) -> TypeGuard[DiffEntry]:
    return entry is not None and entry.status.kind is Kind.DIRECTORY


def is_modified(old: DiffEntry, new: DiffEntry) -> bool:
    """Whether the content or an attribute differs, other than the mtime of a directory and a version stamp."""
    left, right = old.status, new.status
    if _attributes(left) != _attributes(right):
        return True
    # Unlike the inode number, the content ID survives a restore.
    has_other_content = old.content_id != new.content_id or new.is_open or left.replication != right.replication
    return has_other_content or (right.kind is Kind.FILE and left.mtime_ns != right.mtime_ns)


def _attributes(status: FileStatus) -> object:
    return status.mode, status.uid, status.gid, [it for it in status.xattrs if it[0] != STAMP_XATTR]


def by_path(differ: Differ, top: DirectoryPair = ("", "")) -> Iterator[tuple[str, DiffEntry | None, DiffEntry | None]]:
    """Yield (path, old, new) for each entry that may differ, breadth first, also in created and deleted directories."""
    level = [top]
    while level:
        pairs, level = level, []
        for found in differ(pairs):
            old, new = pairs[found.pair]
            path = child(old or new, found.name)
            yield path, found.old, found.new
            if is_directory(found.old) or is_directory(found.new):
                level.append((path if is_directory(found.old) else None, path if is_directory(found.new) else None))


def entries_below(differ: Differ, path: str = "") -> Iterator[Located]:
    """Yield all entries below a directory of the new tree, breadth first."""
    return (Located(found, entry) for found, _, entry in by_path(differ, (None, path)) if entry is not None)


def with_renames(differ: Differ, *, prefers_names: bool) -> Iterator[Match]:
    """Yield the matches in no particular order. A created or deleted directory stands for its unmatched contents.

    Entries match by inode. With `prefers_names`, two entries of one name and kind always match.
    """
    return _Matcher(differ, prefers_names).run()


class _Side:
    """The entries of one tree that have no match at their own name."""

    def __init__(self) -> None:
        self.entries: dict[str, DiffEntry] = {}
        self.inodes: set[int] = set()
        self.unlisted: dict[str, FileStatus] = {}  # the directories among them whose entries are unknown

    def add(self, path: str, entry: DiffEntry | None) -> None:
        if entry is not None:
            self.entries[path] = entry
            self.inodes.add(entry.status.inode)
            if is_directory(entry):
                self.unlisted[path] = entry.status

    def to_list(self, other: _Side) -> list[str]:
        """Choose the directories to search for the other side's entries.

        The largest go first: one that contains a moved directory is larger than it, and a match saves listing that.
        """
        matched = [path for path, status in self.unlisted.items() if status.inode in other.inodes]
        is_full = len(self.entries) + len(other.entries) > SEARCHED_MAX
        if matched or is_full or not (other.unlisted or other.inodes - self.inodes):
            return matched
        largest = max(map(_tree_size, other.unlisted.values()), default=0)
        return [path for path, status in self.unlisted.items() if largest <= max(SMALL_TREE, _tree_size(status))]


def _tree_size(status: FileStatus) -> int:
    return status.file_count + status.directory_count


class _Matcher:
    def __init__(self, differ: Differ, prefers_names: bool) -> None:
        self._differ, self._prefers_names = differ, prefers_names
        self._old, self._new = _Side(), _Side()
        self._directories = {"": ""}  # matched directories: new path -> old path

    def run(self) -> Iterator[Match]:
        pairs: list[DirectoryPair] = [("", "")]
        while pairs:
            below: list[DirectoryPair] = []
            for found in self._differ(pairs):
                old_path, new_path = (child(directory, found.name) for directory in pairs[found.pair])
                if found.old is None or found.new is None or not self._match_by_name(found.old, found.new):
                    self._old.add(old_path, found.old)
                    self._new.add(new_path, found.new)
                    continue
                yield Match(Located(old_path, found.old), Located(new_path, found.new))
                if is_directory(found.new):
                    self._directories[new_path] = old_path
                    below.append((old_path, new_path))
            pairs = below or self._moved_directories() or self._searched_directories()
        yield from self._remaining()

    def _match_by_name(self, old: DiffEntry, new: DiffEntry) -> bool:
        return old.status.kind is new.status.kind and (self._prefers_names or old.status.inode == new.status.inode)

    def _moved_directories(self) -> list[DirectoryPair]:
        old_paths = {status.inode: path for path, status in self._old.unlisted.items()}
        pairs: list[DirectoryPair] = []
        for new_path, status in list(self._new.unlisted.items()):
            if (old_path := old_paths.pop(status.inode, None)) is not None:
                del self._old.unlisted[old_path], self._new.unlisted[new_path]
                self._directories[new_path] = old_path
                pairs.append((old_path, new_path))
        return pairs

    def _searched_directories(self) -> list[DirectoryPair]:
        deleted, created = self._old.to_list(self._new), self._new.to_list(self._old)
        for side, chosen in ((self._old, deleted), (self._new, created)):
            for path in chosen:
                del side.unlisted[path]
        return [*((path, None) for path in deleted), *((None, path) for path in created)]

    def _remaining(self) -> Iterator[Match]:
        """Match the entries of both sides, each directory before its contents."""
        old = self._old.entries
        free = old.keys() - self._directories.values() - self._old.unlisted.keys()
        by_inode: defaultdict[int, list[str]] = defaultdict(list)
        for path in sorted(free):
            by_inode[old[path].status.inode].append(path)
        for path, entry in sorted(self._new.entries.items()):
            parent, _, name = path.rpartition("/")
            in_place = child(self._directories[parent], name) if parent in self._directories else None
            source = self._directories.get(path)
            if source is None and path not in self._new.unlisted:
                options = (it for it in (in_place, *by_inode.get(entry.status.inode, ())) if it in free)
                source = next((it for it in options if self._match_by_name(old[it], entry)), None)
            if source is not None:
                free.discard(source)
                if is_directory(entry):
                    self._directories[path] = source
                yield Match(Located(source, old.pop(source)), Located(path, entry), source != in_place)
            elif in_place is not None:
                yield Match(None, Located(path, entry))
        kept = set(self._directories.values())
        yield from (Match(Located(path, entry), None) for path, entry in old.items() if path.rpartition("/")[0] in kept)
