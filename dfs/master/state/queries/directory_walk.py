"""Paged listing of whole directories in a compact columnar form, with only the fields that `dfs sync` compares.

The order is depth-first, with names in code point order and each directory before its subdirectories.
"""

import stat
from collections.abc import Iterator
from typing import Final

from dfs.master.state.reply_budget import ReplyBudget
from dfs.master.state.tree.copies import visible_part
from dfs.master.state.tree.file_walk import has_history, walk_after, without_history
from dfs.master.state.tree.nodes import Directory, node_below
from dfs.net.parts import ListedDirectory

ENTRIES_MAX: Final = 10_000  # after which a page ends, in about 3 ms; a larger directory is only flagged `is_long`
_DIRECTORY_COST: Final = 4  # entries that take as long as starting a directory
IS_DIRECTORY: Final = -1  # marker in the size column
IS_SPECIAL: Final = -2  # marker in the size column for a symbolic link, FIFO, socket or device


def directories_page(root: Directory, start: str) -> tuple[tuple[ListedDirectory, ...], str]:
    """Return a page of directories from the relative path `start` ("": the top), and the next `start` ("": done)."""
    found: list[ListedDirectory] = []
    budget, work = ReplyBudget(), ENTRIES_MAX
    for path, directory in _directories_from(root, start):
        if work <= 0 or budget.is_spent:
            return tuple(found), path
        listed = budget.spend(_listed(path, directory))
        work -= _DIRECTORY_COST + len(listed.sizes)
        if budget.room <= 0 and listed.sizes:  # a listing cannot be split, and may be larger than a frame
            if found:
                return tuple(found), path
            listed = ListedDirectory(path, is_long=True)
        found.append(listed)
    return tuple(found), ""


def _listed(path: str, directory: Directory) -> ListedDirectory:
    if len(directory.entries) > ENTRIES_MAX:
        return ListedDirectory(path, is_long=True)
    if has_history(directory):
        directory = visible_part(directory, {})
    sizes: list[int] = []
    times_ms: list[int] = []
    undated: list[int] = []
    links: list[bytes] = []
    is_regular = stat.S_ISREG
    for node in directory.entries.nodes():
        size, time_ms = IS_DIRECTORY, 0
        if not isinstance(node, Directory):
            if is_regular(node.attributes.mode):
                size, time_us = node.size, node.mtime_us
                time_ms = time_us // 1000
                if time_us == node.ctime_us and node.version == node.inode:
                    undated.append(len(sizes))
            else:
                size = IS_SPECIAL
                links.append(node.attributes.link)
        sizes.append(size)
        times_ms.append(time_ms)
    return ListedDirectory(
        path, directory.entries.joined_names(), tuple(sizes), tuple(times_ms), tuple(undated), tuple(links)
    )


def _directories_from(root: Directory, start: str) -> Iterator[tuple[str, Directory]]:
    """Yield (relative path, directory) for `root` and its descendants, from the relative path `start` on.

    The tree must not change during iteration.
    """
    first = node_below(root, start.split("/")) if start else root
    if isinstance(first, Directory):
        yield start, first
    yield from walk_after(root, start, lambda it, after: without_history(it, it.directories(after)))
