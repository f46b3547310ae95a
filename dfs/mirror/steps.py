"""The steps of which the plan of a pull consists, and the functions that build the simple ones. Pure.

A pull makes a directory of the target cluster equal to a snapshot of the source. A `Write` stores a file, and may need
data from the source. An `Edit` is any other change. Paths are relative to the mirror's directory.

A *donor* is a file in a snapshot of the target whose bytes a new file shares, so that they need not be sent. Its path
is `SNAPSHOT/PATH`. The snapshot is either the *base*, the newest one that both clusters have, or `PULL_PROGRESS`, which
shows the mirror's current state during a pull.
"""

from collections.abc import Container, Iterator
from typing import NamedTuple

from dfs.client.diff.trees import Differ, Located, entries_below
from dfs.mirror.entries import attributes_of
from dfs.net import messages as m
from dfs.net.parts import KEPT_NUMBER, FileStatus, NewExtent
from dfs.net.stamps import HISTORY

# The files with hard links that a step changes, each as (key, number of names). The masters must update every name, so
# dfs.mirror.transfer puts fewer such steps in a batch. See `links_of` and `links_of_source` for the keys.
Links = tuple[tuple[int, int], ...]


class Write(NamedTuple):
    """Store the source's file `entry` at `path`. `donor` and `earlier` determine which bytes are sent:

    - Neither is set: the whole file.
    - Only `donor` is set: none, because the donor has the content of `entry`.
    - Both are set: those that differ from `earlier`, because the donor has the content of `earlier`.

    dfs.mirror.donors chooses among these, and dfs.mirror.versions may improve the choice.
    """

    path: str
    entry: m.DiffEntry
    links: Links  # of the target's file that the write replaces
    donor: str = ""
    earlier: Located | None = None  # another version of the file, in a snapshot of the source
    present: m.DiffEntry | None = None  # the target's file at `path`; blocks that are equal in it are not sent either
    is_in_base: bool = True  # which snapshot has `earlier`, if that is set: the base, or else the one being pulled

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


def links_of_source(status: FileStatus) -> Links:
    """Return the `Links` of a step that adds a name to the copy of this file of the source.

    The copy may have no inode yet. Its key is the source's inode, negated so that it differs from all of the target's.
    """
    return ((-status.inode, status.link_count),)


def put_directory(path: str, status: FileStatus | None = None) -> Edit:
    """Return the step that creates a directory or sets its attributes. Without a status, only root can enter it."""
    attributes = None if status is None else attributes_of(status)
    return Edit(m.PulledChange(m.PullAction.DIRECTORY, path, attributes=attributes))


def removal(path: str, links: Links = ()) -> Edit:
    return Edit(m.PulledChange(m.PullAction.REMOVE, path), links)


def remove_tree(target: Differ, path: str, status: FileStatus) -> Iterator[Step]:
    """Yield the steps that remove an entry of the target, with everything below it.

    Hard links in the tree are removed first, one by one. The masters free a removed tree in the background, so the link
    counts of the names outside it would otherwise change at some later time.
    """
    has_only_old_versions = HISTORY in path  # the hidden subtree of a versioned directory, which has no hard links
    if status.file_count and not has_only_old_versions:
        hard_links = [
            (links_of(entry.status), link_path)
            for link_path, entry in entries_below(target, path)
            if entry.status.link_count > 1
        ]
        for links, link_path in sorted(hard_links):  # the names of one file stay together
            yield removal(link_path, links)
    yield removal(path, links_of(status))


def mark_damaged(target: Differ, damaged: Container[str]) -> Iterator[Step]:
    """Yield the steps that make each later pull replace the `damaged` files, even if this one is interrupted.

    A pull skips a file that has the content ID of its original. Each step therefore stores a damaged file again, with
    itself as the donor, so that it keeps its bytes but gets a new ID.
    """
    for path, entry in entries_below(target):
        status = entry.status
        if path in damaged and status.extent_count:
            change = m.PulledChange(
                action=m.PullAction.FILE,
                path=path,
                attributes=attributes_of(status),
                content_id=0,  # the masters assign a new one
                extents=(NewExtent(chunk=KEPT_NUMBER, offset=0, length=status.size),),  # all bytes of the donor
                donor=f"{m.PULL_PROGRESS}/{path}",
                donor_content_id=entry.content_id,
            )
            yield Edit(change, links_of(status))
