"""The directories from which the trash entries were deleted, from `LEVEL_TRASHED_DIRECTORIES` on.

`rm -r` on a mount and S3 clients delete a tree one entry at a time, so its directories never reach the trash. Each
entry therefore refers to the inodes of its ancestors, whose attributes are kept for as long as it does. An undelete
recreates a missing ancestor from them, as a *stand-in* with a new inode. The inodes also tell a directory from an
earlier one with the same path, whose trash its access keys must not get.
"""

import stat
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import msgspec

from dfs.master.state.table import require
from dfs.master.state.tree.nodes import Directory
from dfs.net.attributes import Attributes, changed, make_attributes
from dfs.net.parts import NewAttributes
from dfs.rules import acl

_OPEN: Final = stat.S_IRGRP | stat.S_IXGRP | stat.S_IROTH | stat.S_IXOTH


def without_access_of_others(attributes: Attributes) -> Attributes:
    """Return attributes as after `chmod go=`, which also masks the entries of an ACL."""
    return changed(attributes, NewAttributes(mode=attributes.mode & ~(stat.S_IRWXG | stat.S_IRWXO)))


def _may_admit_more(old: Attributes, new: Attributes) -> bool:
    """Whether a change of a directory may let a user list or search it who could not before."""
    old_acl, new_acl = (dict(attributes.xattrs).get(acl.ACCESS) for attributes in (old, new))
    if old.mode & _OPEN == _OPEN and old_acl is None:
        return False
    return (old.uid, old.gid, old_acl) != (new.uid, new.gid, new_acl) or bool(new.mode & ~old.mode & _OPEN)


@dataclass(slots=True)
class FormerDirectory:
    """The last known state of a directory."""

    attributes: Attributes
    stand_in: int = 0  # the inode of the directory that an undelete has last created in its place
    mtime_us: int = 0
    last_id: int = 0  # of the last entry that was deleted at or below it
    opened_id: int = 0  # the entries before this ID were deleted while it admitted fewer users
    reference_count: int = 0

    def update(self, directory: Directory) -> None:
        if self.attributes is not directory.attributes and _may_admit_more(self.attributes, directory.attributes):
            self.opened_id = self.last_id + 1
        self.attributes, self.mtime_us = directory.attributes, directory.mtime_us


class FormerDirectoryRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A directory to which trash entries refer."""

    inode: int
    stand_in: int
    mode: int
    uid: int
    gid: int
    xattrs: tuple[tuple[str, bytes], ...]
    mtime_us: int = 0
    last_id: int = 0
    opened_id: int = 0


class FormerDirectories:
    """The directories to which trash entries refer, by inode. They may still exist."""

    def __init__(self) -> None:
        self._directories: dict[int, FormerDirectory] = {}

    def __getitem__(self, inode: int) -> FormerDirectory:
        return self._directories[inode]

    def first_shown_id(self, directory: Directory) -> int:
        """Return the ID from which on the entries were deleted while a live directory admitted its present users."""
        if (former := self._directories.get(directory.inode)) is None:
            return 0
        return former.last_id + 1 if _may_admit_more(former.attributes, directory.attributes) else former.opened_id

    def attributes_of(self, inode: int) -> Attributes | None:
        former = self._directories.get(inode)
        return None if former is None else former.attributes

    def is_same(self, inode: int, directory: Directory) -> bool:
        """Whether a directory is the one to which an entry refers, or its stand-in."""
        return directory.inode in (inode, self._directories[inode].stand_in)

    def record(self, directories: Iterable[Directory]) -> tuple[int, ...]:
        """Store the current attributes of directories, and return their inodes. The caller must `reference` them."""
        inodes = []
        for directory in directories:
            if (former := self._directories.get(directory.inode)) is None:
                former = self._directories[directory.inode] = FormerDirectory(directory.attributes)
            former.update(directory)
            inodes.append(directory.inode)
        return tuple(inodes)

    def refresh(self, directory: Directory) -> None:
        """Store the last attributes of a directory that loses its name, if entries refer to it."""
        if directory.inode in self._directories:
            self._directories[directory.inode].update(directory)

    def set_stand_in(self, inode: int, directory: Directory) -> None:
        if inode in self._directories:
            self._directories[inode].stand_in = directory.inode

    def reference(self, inodes: Iterable[int], trash_id: int) -> None:
        for inode in inodes:
            former = self._directories[inode]
            former.reference_count += 1
            former.last_id = max(former.last_id, trash_id)

    def dereference(self, inodes: Iterable[int]) -> None:
        for inode in inodes:
            former = self._directories[inode]
            former.reference_count -= 1
            if not former.reference_count:
                del self._directories[inode]

    def rows(self) -> Iterator[FormerDirectoryRow]:
        for inode, former in self._directories.items():
            kept, history = former.attributes, (former.mtime_us, former.last_id, former.opened_id)
            yield FormerDirectoryRow(inode, former.stand_in, kept.mode, kept.uid, kept.gid, kept.xattrs, *history)

    def restore(self, row: FormerDirectoryRow) -> None:
        require(row.inode not in self._directories, "a directory of the trash is listed twice")
        attributes = make_attributes(row.mode, row.uid, row.gid, 0, b"", row.xattrs)
        self._directories[row.inode] = FormerDirectory(
            attributes, row.stand_in, row.mtime_us, row.last_id, row.opened_id
        )

    def check_invariants(self, references: Counter[int]) -> None:
        counted = {inode: former.reference_count for inode, former in self._directories.items()}
        assert counted == dict(references), "the reference counts of the directories of the trash are wrong"
