"""Choose the cheapest way to store a file, from the versions of it that the target already has. Pure.

The target may have a version at the file's own path, or in the *base*, the snapshot that both clusters have. If either
has the wanted content, no data is sent. Otherwise only the difference from the version in the base is sent. The version
whose bytes the new file shares is its *donor* (see `Write`). The mirror's current files serve as donors through the
snapshot `PULL_PROGRESS`.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from dfs.client.diff.trees import Located
from dfs.mirror.entries import has_same_content, is_equal
from dfs.mirror.steps import Links, Write, links_of
from dfs.net import messages as m


@dataclass(frozen=True, slots=True, kw_only=True)
class FileName:
    """One path at which the mirror must have a file. A file with hard links has several."""

    path: str
    wanted: m.DiffEntry  # in the snapshot that is being pulled
    present: m.DiffEntry | None  # at the target now
    earlier: Located | None  # in the base: the file that was renamed to this path, or else the one at this path
    is_damaged: bool  # the content of `present` must not be used
    has_base_inode: bool  # at the source, the path leads to the same inode as in the base
    is_changed_at_target: bool  # since the base

    @property
    def intact(self) -> m.DiffEntry | None:
        """The present file, unless it is damaged."""
        return None if self.is_damaged else self.present

    @property
    def is_current(self) -> bool:
        """Whether the target has the wanted content and attributes at this path."""
        return self.intact is not None and is_equal(self.intact, self.wanted)

    @property
    def is_untouched(self) -> bool:
        """Whether the path still leads to the file of the base, in both clusters."""
        return self.has_base_inode and not self.is_changed_at_target

    @property
    def present_links(self) -> Links:
        """The hard links that change if the present file is replaced."""
        return () if self.present is None else links_of(self.present.status)


def cheapest_write(names: Sequence[FileName], base_name: str) -> Write:
    """Return the step that stores a file under the first of its names. `base_name` names the base at the target."""
    first = names[0]
    write = Write(first.path, first.wanted, first.present_links)

    # The mirror already has the content under one of the names.
    for name in names:
        if _is_copy(name.intact, first.wanted):
            return write._replace(donor=f"{m.PULL_PROGRESS}/{name.path}")

    # The base has the content.
    in_base = [name.earlier for name in names if name.earlier is not None]
    for earlier in in_base:
        if has_same_content(earlier.entry, first.wanted):
            return write._replace(donor=f"{base_name}/{earlier.path}")

    # The base has another version, from which only the difference is sent.
    present = first.intact
    for earlier in in_base:
        if earlier.entry.status.extent_count:
            if present is not None and has_same_content(present, earlier.entry):
                present = None  # it has no bytes that the donor lacks
            return write._replace(donor=f"{base_name}/{earlier.path}", earlier=earlier, present=present)

    return write._replace(present=present)


def _is_copy(present: m.DiffEntry | None, wanted: m.DiffEntry) -> bool:
    if present is None:
        return False
    return has_same_content(present, wanted) and present.status.mtime_ns == wanted.status.mtime_ns
