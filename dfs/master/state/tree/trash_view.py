"""`DIRECTORY/.snapshot/.snapshot/trash`: what was deleted from a directory, as a read-only tree built on demand.

The kernel of a mount checks permissions along the present path, so the view must not show more than the former path
did. An entry is shown only if the present ancestors are those from which it was deleted, at the same paths, and none of
them admits more users since. That also keeps the view within the trash of any access key that can name the directory.

A directory that was deleted one entry at a time is put together from those entries, with its last attributes. It lists
only the last deletion of each name, so that a copy is the tree as it was, and has a trash of its own for the others.
"""

import heapq
import zlib
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import count, islice
from operator import itemgetter
from typing import Final

from msgspec import structs

from dfs.errors import LimitExceeded
from dfs.master.state.tree.file_walk import visible_in
from dfs.master.state.tree.former_directories import without_access_of_others
from dfs.master.state.tree.namespace import Namespace, descend
from dfs.master.state.tree.nodes import Directory, EntryTable, File, Node
from dfs.master.state.tree.trash import Trash
from dfs.master.state.tree.trash_index import Item, Place
from dfs.net.stamps import HISTORY
from dfs.paths import SNAPSHOTS, TRASH_NAMES, split

SKIPPED_MAX: Final = 30_000  # names that one request examines without listing them, which takes about 0.1 s
_COMPARED_MAX: Final = 8  # the newest former directories of a name, among which the last deleted one is sought
_PAGE: Final = 64
_MADE_UP: Final = 1 << 59  # above all allocated inodes


def find_in_trash(namespace: Namespace, directory: str, inner: Sequence[str], path: str) -> Node | None:
    """Return the node at the components `inner` below `.snapshot` of a live directory, or None if the view has none.

    The directories in the result support only `get` and `page` of their entries, and may lack usage totals.
    """
    if tuple(inner[:2]) != TRASH_NAMES[1 : 1 + len(inner)]:
        return None
    trash, live = namespace.trash, namespace.root
    place, first_id = trash.index, trash.directories.first_shown_id(live)
    for name in split(directory):
        child = live.entries.get(name)
        assert isinstance(child, Directory), "checked by the caller"
        live, place = child, place.below.get((name, child.inode)) or Place()
        first_id = max(first_id, trash.directories.first_shown_id(live))
    if not (inner or place.items):
        return None
    entries = _Deleted(trash, place, first_id, live.inode, live.entries, count())
    top = Directory(live.inode, live.mtime_us, live.ctime_us, live.attributes, entries)
    return descend(_snapshot_directory(top), inner, path)


def _snapshot_directory(trash: Directory) -> Directory:
    """Return a `.snapshot` that leads to a trash. It lists nothing, so that no walk descends into it."""
    node = trash
    for name in reversed(TRASH_NAMES[1:]):
        node = Directory(_made_up(trash.inode, name), trash.mtime_us, trash.ctime_us, entries=_Unlisted(name, node))
    return node


def _made_up(inode: int, name: str) -> int:
    """Return a number for a directory of the view. `cp` refuses to copy two directories that have the same one."""
    return _MADE_UP | (zlib.crc32(name.encode()) << 24 ^ inode)


class _Computed(EntryTable[Node]):
    def after(self, _name: str) -> Iterator[tuple[str, Node]]:
        return iter(())

    def page(self, after: str, limit: int) -> tuple[list[tuple[str, Node]], bool]:
        found = list(islice(self.after(after), limit + 1))
        return found[:limit], len(found) > limit


@dataclass(eq=False)
class _Unlisted(_Computed):
    name: str
    node: Node

    def get(self, name: str) -> Node | None:
        return self.node if name == self.name else None


@dataclass(eq=False)
class _Tree(_Computed):
    """The entries of a directory that was deleted with them."""

    directory: Directory
    deleted_us: int

    def get(self, name: str) -> Node | None:
        node = None if name == HISTORY else self.directory.entries.get(name)
        return None if node is None else _shown(node, self.deleted_us)

    def after(self, name: str) -> Iterator[tuple[str, Node]]:
        return ((found, _shown(node, self.deleted_us)) for found, node in visible_in(self.directory, name))


def _shown(node: Node, deleted_us: int) -> Node:
    """A file that has changed since, through a hard link or a descriptor, is shown only to its owner."""
    if not isinstance(node, File):
        return replace(node, entries=_Tree(node, deleted_us))
    if node.ctime_us <= deleted_us or node.attributes.link:
        return node
    return structs.replace(node, attributes=without_access_of_others(node.attributes))


@dataclass(eq=False)
class _Deleted(_Computed):
    """The entries from `first_id` on of a place, without the subdirectories that are still among the `live` ones."""

    trash: Trash
    place: Place
    first_id: int
    inode: int  # of their directory in the view
    live: EntryTable[Node] | None
    skipped: Iterator[int]  # counts for the whole request
    owner: Directory | None = None  # a former directory, which lists only the last deletion of each name
    _last: dict[str, Item | None] = field(init=False, default_factory=dict)

    def get(self, name: str) -> Node | None:
        if name == SNAPSHOTS and self.owner is not None:
            return _snapshot_directory(replace(self.owner, entries=replace(self, owner=None)))
        if (item := self._last_of(name)) is None:
            name, item = self.place.numbered.get(name) or (name, None)
        return self._node(name, item) if item is not None and self._is_shown(name, item) else None

    def after(self, name: str) -> Iterator[tuple[str, Node]]:
        tables = (self.place.items,) if self.owner else (self.place.items, self.place.numbered)
        for shown, value in heapq.merge(*(_entries(table, name) for table in tables), key=itemgetter(0)):
            if isinstance(value, list):
                name, item = shown, self._last_of(shown)
            else:  # a name that was really deleted takes precedence over a numbered one
                name, item = value
                item = None if item == self._last_of(name) or self._last_of(shown) else item
            if item is not None and self._is_shown(name, item):
                yield shown, self._node(name, item)
            elif next(self.skipped) >= SKIPPED_MAX:
                raise LimitExceeded("this trash has too many hidden entries to be listed; use `dfs trash ls`")

    def _last_of(self, name: str) -> Item | None:
        """Return what was last deleted under a name, among the items that are shown."""
        if name not in self._last:
            items = self.place.items.get(name) or []
            directories = items[: min(bisect_left(items, 0), _COMPARED_MAX)]
            shown = (it for it in (*items[-1:], *directories) if self._is_shown(name, it))
            self._last[name] = max(shown, key=self._last_id, default=None)
        return self._last[name]

    def _last_id(self, item: Item) -> int:
        return item if item > 0 else self.trash.directories[-item].last_id

    def _is_shown(self, name: str, item: Item) -> bool:
        if item > 0:
            return item >= self.first_id
        live = None if self.live is None else self.live.get(name)
        return (live is None or live.inode != -item) and self._last_id(item) >= self._first_id_in(item)

    def _first_id_in(self, item: Item) -> int:
        return max(self.first_id, self.trash.directories[-item].opened_id)

    def _node(self, name: str, item: Item) -> Node:
        if (entry := self.trash.get(item)) is not None:
            return _shown(entry.node, entry.deleted_us)
        former, inode = self.trash.directories[-item], _made_up(-item, f"{self.inode}/{name}")
        owner, place = (
            Directory(inode, former.mtime_us, former.mtime_us, former.attributes),
            self.place.below[name, -item],
        )
        entries = _Deleted(self.trash, place, self._first_id_in(item), inode, None, self.skipped, owner)
        return replace(owner, entries=entries)


def _entries[T](table: EntryTable[T], after: str) -> Iterator[tuple[str, T]]:
    while page := table.page(after, _PAGE)[0]:
        yield from page
        after = page[-1][0]
