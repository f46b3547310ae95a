"""Read the history of a versioned directory.

The history repeats the directory's tree, with a directory for each name that has old versions. Those are its entries
with `HISTORY_MARK`. The current version is the live file. Lookups use only the tree, so they also work in snapshots.
"""

from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import Final, NamedTuple

from dfs.master.state.tree.file_walk import entries_in
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.master.state.versions.roots import history_of
from dfs.net.stamps import HISTORY_MARK, NULL_ID, NULL_NAME, Stamp, entry_name, null_stamp, stored_stamp

_PAST_MARKED: Final = HISTORY_MARK + "~"  # sorts after the names of all versions, and after that of the history


def stamp_in(file: File) -> Stamp:
    return stored_stamp(file.attributes.xattrs) or null_stamp(file.mtime_us, file.ctime_us)


def as_regular(node: Node | None) -> File | None:
    return node if isinstance(node, File) and node.attributes.is_regular else None


class Name(NamedTuple):
    """What a path has in the live tree, and in the history."""

    live: Node | None
    past: Directory | None = None

    def entered(self) -> Name:
        """Return this name with the history of its entries, which is its own if it is a versioned directory."""
        history = history_of(self.live)
        return self if history is None else Name(self.live, history)

    def below(self, names: Iterable[str]) -> Name:
        live, past = self
        for name in names:
            past = history_of(live) or past
            found = None if past is None else past.entries.get(name)
            past = found if isinstance(found, Directory) else None
            live = live.entries.get(name) if isinstance(live, Directory) else None
        return Name(live, past)

    def find(self, version_id: str) -> File | None:
        """Return a version or a delete marker."""
        current = as_regular(self.live)
        return current if current and stamp_in(current).version_id == version_id else self.find_old(version_id)

    def find_old(self, version_id: str) -> File | None:
        return None if self.past is None else as_regular(self.past.entries.get(entry_name(version_id)))

    def old_versions(self, before_us: int | None = None) -> Iterator[File]:
        """Yield the versions and markers in the history, newest first. Starting anywhere takes O(log versions)."""
        if self.past is None:
            return
        null = self.find_old(NULL_ID)
        null_us = 0 if null is None else stamp_in(null).time_us
        if before_us is not None and null_us >= before_us:
            null = None
        start = HISTORY_MARK if before_us is None else entry_name(Stamp(before_us).version_id)
        for name, node in entries_in(self.past, start):
            if name >= NULL_NAME:
                break
            if isinstance(node, File):
                if null is not None and stamp_in(node).time_us < null_us:
                    yield null
                    null = None
                yield node
        if null is not None:
            yield null

    def versions(self) -> Iterator[File]:
        """Yield all versions and markers, newest first."""
        if (current := as_regular(self.live)) is not None:
            yield current
        yield from self.old_versions()

    def replaced_us(self, time_us: int) -> int | None:
        """Return the time of the first version or marker after `time_us`, in O(log versions)."""
        newer = self.past and self.past.entries.before(entry_name(Stamp(time_us).version_id))
        files = as_regular(newer[1]) if newer else None, self.find_old(NULL_ID), as_regular(self.live)
        times = (stamp_in(file).time_us for file in files if file is not None)
        return min((it for it in times if it > time_us), default=None)

    def newest_old(self) -> Stamp | None:
        if self.past is None or (first := self.past.entries.first()) is None:
            return None
        is_first = not self.past.directory_count and self.past.entries.last_name() != NULL_NAME  # a fast path
        newest = as_regular(first[1]) if is_first else next(self.old_versions(), None)
        return None if newest is None else stamp_in(newest)


def unmarked_entries(directory: Directory, after: str) -> Iterator[tuple[str, Node]]:
    """Yield the entries after a name, skipping any number of versions in O(log entries)."""
    yield from takewhile(lambda entry: entry[0] < HISTORY_MARK, entries_in(directory, after))
    if directory.entries.last_name() > _PAST_MARKED:
        yield from entries_in(directory, max(after, _PAST_MARKED))
