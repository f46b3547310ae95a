"""A paged, recursive directory walk that tolerates changes between pages.

The order is depth-first, with names in code point order and each directory before its entries. The cursor is the path
of the last entry returned. If that entry has been removed, the walk resumes with its successor, so an entry that exists
throughout is returned exactly once. A page costs O(page size), even in a directory with millions of entries.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from dfs.master.state.content import extents
from dfs.master.state.content.extent_pages import PageTable
from dfs.master.state.content.extent_tree import window
from dfs.master.state.reply_budget import ReplyBudget
from dfs.master.state.tree.nodes import Directory, File, Node, node_below
from dfs.master.state.views import Extent
from dfs.net.stamps import HISTORY, HISTORY_MARK

_PEEK, _PEEK_MAX = 16, 256  # initial and maximum number of entries fetched from a directory per batch


class FoundFile(NamedTuple):
    """A file in a page, with its extents from index `first_extent` on."""

    path: str  # relative to the root of the walk; "" if the root is this file
    file: File
    extent_count: int  # of the whole file
    first_extent: int
    extents: tuple[Extent, ...]


@dataclass(slots=True)
class WalkPage:
    """A page of the walk. `after` and `extents_told` are the cursor for the next page."""

    files: list[FoundFile] = field(default_factory=list)
    directory_count: int = 0
    after: str = ""
    extents_told: int = 0
    has_more: bool = False


def walk_page(root: Node, after: str, extents_told: int, limit: int, pages: PageTable) -> WalkPage:
    """Return the page that follows the path `after`, with up to `limit` entries and extents but at least one of each.

    If `extents_told` is positive, the page starts by continuing the file `after` from that extent index.
    """
    page = WalkPage(after=after)
    room, budget = limit, ReplyBudget()

    def add_entry(path: str, node: Node, first_extent: int = 0) -> None:
        """Add an entry with as many extents as fit, and set `has_more` if some do not."""
        nonlocal room
        page.after, page.extents_told = path, 0
        room -= 1
        budget.spend(path)  # the rest of an entry, and each extent, has a fixed size
        if isinstance(node, Directory):
            page.directory_count += 1
            return
        total = extents.count(node.extents)
        count = min(total - first_extent, max(1, room))
        found = window(pages.root(node.extents, node.size), first_extent, count)[1] if count > 0 else ()
        page.files.append(FoundFile(path, node, total, first_extent, found))
        room -= len(found)
        if first_extent + len(found) < total:
            page.extents_told, page.has_more = first_extent + len(found), True

    if isinstance(root, File):
        add_entry("", root, extents_told)
        return page
    unfinished = node_below(root, after.split("/"))
    if isinstance(unfinished, File) and 0 < extents_told < extents.count(unfinished.extents):
        add_entry(after, unfinished, extents_told)
    entries = entries_after(root, after)
    while not page.has_more and (entry := next(entries, None)) is not None:
        if room <= 0 or budget.is_spent:
            page.has_more = True
        else:
            add_entry(*entry)
    return page


def entries_after(root: Directory, after: str) -> Iterator[tuple[str, Node]]:
    """Yield (relative path, node) for each descendant of `root` that follows the path `after` ("": all of them).

    The tree must not change during iteration.
    """
    return walk_after(root, after, entries_in)


def visible_after(root: Directory, after: str) -> Iterator[tuple[str, Node]]:
    """Like `entries_after`, without the histories of versioned directories."""
    return walk_after(root, after, visible_in)


def visible_in(directory: Directory, name: str) -> Iterator[tuple[str, Node]]:
    return without_history(directory, entries_in(directory, name))


def without_history[FoundT: Node](
    directory: Directory, entries: Iterator[tuple[str, FoundT]]
) -> Iterator[tuple[str, FoundT]]:
    """Filter entries of a directory. One that is not versioned costs nothing per entry."""
    return (it for it in entries if it[0] != HISTORY) if has_history(directory) else entries


def has_history(directory: Directory) -> bool:
    return bool(directory.directory_count) and directory.entries.get(HISTORY) is not None


def has_old_versions(directory: Directory) -> bool:
    """Whether a directory is the place of a name in a history. The names of versions sort before `HISTORY`."""
    return any(name < HISTORY for name, _ in directory.entries.page(HISTORY_MARK, 1)[0])


def walk_after[FoundT: Node](
    root: Directory, after: str, children: Callable[[Directory, str], Iterator[tuple[str, FoundT]]]
) -> Iterator[tuple[str, FoundT]]:
    """Like `entries_after`, but visit only what `children(directory, after_name)` yields for each directory."""
    levels: list[tuple[str, Iterator[tuple[str, FoundT]]]] = []  # stack of the remaining entries at each depth
    directory, prefix = root, ""
    for name in after.split("/") if after else ():
        levels.append((prefix, children(directory, name)))
        child = directory.entries.get(name)
        if not isinstance(child, Directory):
            break  # the cursor is a file or was removed: resume with its successor
        directory, prefix = child, f"{prefix}{name}/"
    else:
        levels.append((prefix, children(directory, "")))  # the cursor is a directory: resume with its entries
    while levels:
        prefix, entries = levels[-1]
        entry = next(entries, None)
        if entry is None:
            levels.pop()
            continue
        name, node = entry
        yield prefix + name, node
        if isinstance(node, Directory):
            levels.append((f"{prefix}{name}/", children(node, "")))


def entries_in(directory: Directory, name: str) -> Iterator[tuple[str, Node]]:
    """Yield the entries of a directory whose names sort after `name`."""
    size, has_more = _PEEK, True
    while has_more:
        entries, has_more = directory.entries.page(name, size)
        yield from entries
        if entries:
            name = entries[-1][0]
        size = min(2 * size, _PEEK_MAX)
