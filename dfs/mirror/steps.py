"""The steps of which the plan of a pull consists, and the functions that build the simple ones. Pure.

A `Write` stores a file, and may need data from the source. An `Edit` is any other change. Paths are relative to the
mirror's directory. A *donor* is a file in a snapshot of the target whose bytes a new file shares, so that they need not
be sent. Its path is relative to the mirror's `.snapshot`.
"""

from collections.abc import Container, Iterator
from typing import NamedTuple

from dfs.client.diff.trees import Differ, Located, entries_below
from dfs.mirror.entries import attributes_of
from dfs.net import messages as m
from dfs.net.parts import KEPT_NUMBER, FileStatus, NewExtent
from dfs.net.stamps import HISTORY

# The files with hard links that a step changes, each as (inode, number of names). The masters must update every name,
# so these limit the size of a batch. The inodes of the source are negated, to keep them apart from the target's.
Links = tuple[tuple[int, int], ...]


class Write(NamedTuple):
    """Store the source's file `entry` at `path`."""

    path: str
    entry: m.DiffEntry
    links: Links
    donor: str = ""  # has the content of `earlier` if that is set, and otherwise that of `entry`
    earlier: Located | None = None  # another version of the file at the source; only the difference from it is sent
    present: m.DiffEntry | None = None  # an intact file at `path` that may have some of the bytes that `donor` lacks
    is_in_base: bool = True  # `earlier` is in the base; otherwise it is in the snapshot that is being pulled

    @property
    def has_complete_donor(self) -> bool:
        return bool(self.donor) and self.earlier is None

    @property
    def needs_data(self) -> bool:
        return self.entry.status.extent_count > 0 and not self.has_complete_donor


class Edit(NamedTuple):
    """A change that needs no data."""

    change: m.PulledChange
    links: Links = ()


Step = Write | Edit


def links_of(status: FileStatus) -> Links:
    """Return the `Links` of a step that removes or replaces this entry of the target."""
    if status.link_count > 1:
        return ((status.inode, status.link_count),)
    return ()


def put_directory(path: str, status: FileStatus | None = None) -> Edit:
    """Return the step that creates a directory or sets its attributes. Without a status, only root can enter it."""
    attributes = None if status is None else attributes_of(status)
    return Edit(m.PulledChange(m.PullAction.DIRECTORY, path, attributes=attributes))


def removal(path: str, links: Links = ()) -> Edit:
    return Edit(m.PulledChange(m.PullAction.REMOVE, path), links)


def remove_tree(target: Differ, path: str, status: FileStatus) -> Iterator[Step]:
    """Yield the steps that remove an entry of the target, with everything below it.

    Hard links are removed one by one. In a removed tree they would count until the tree is freed, and the other names
    of their files would change at that later time.
    """
    if status.file_count and HISTORY not in path:
        hard_links = [
            (links_of(entry.status), link_path)
            for link_path, entry in entries_below(target, path)
            if entry.status.link_count > 1
        ]
        for links, link_path in sorted(hard_links):  # the names of one file stay together
            yield removal(link_path, links)
    yield removal(path, links_of(status))


def mark_damaged(target: Differ, damaged: Container[str]) -> Iterator[Step]:
    """Yield the steps that give damaged files a content ID of their own, so that every pull tries to replace them."""
    for path, entry in entries_below(target):
        status = entry.status
        if path in damaged and status.extent_count:
            change = m.PulledChange(
                action=m.PullAction.FILE,
                path=path,
                attributes=attributes_of(status),
                content_id=0,  # the masters assign a new one
                extents=(NewExtent(chunk=KEPT_NUMBER, offset=0, length=status.size),),
                donor=f"{m.PULL_PROGRESS}/{path}",
                donor_content_id=entry.content_id,
            )
            yield Edit(change, links_of(status))
