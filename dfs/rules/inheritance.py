"""The mode of a new entry and of a replaced file, and what a new entry inherits from its directory.

A new entry follows the rules of Linux. It requests the permissions of its source, as cp(1) does, or else 0666 or 0777,
and the umask or the directory's default ACL limits them. A replaced file keeps its mode, except that it never becomes
more readable than its source. The masters apply these rules in the cluster. A mount applies them too, for its callers.
"""

import stat
from typing import Final, NamedTuple

from dfs.rules import acl

_READERS: Final = ((stat.S_IRGRP, stat.S_IRWXG), (stat.S_IROTH, stat.S_IRWXO))  # the read bit of each class of users


class Inheritance(NamedTuple):
    """The attributes of a directory that affect its new entries."""

    gid: int | None = None  # set if the directory has the setgid bit
    default_acl: bytes | None = None
    owner: tuple[int, int] | None = None  # UID and GID; set only for an access key without an owner

    def owner_for(self, uid: int, gid: int) -> tuple[int, int]:
        """Return the UID and GID that take the place of those of a new entry's creator, or of a copy's source."""
        return (uid, gid) if self.owner is None or self.owner[0] == uid else self.owner

    def apply(self, mode: int, gid: int, umask: int) -> tuple[int, int, tuple[tuple[str, bytes], ...]]:
        """Return the mode, group and ACLs of an entry that a caller of the group `gid` creates with `mode`.

        `mode` includes the file type. A default ACL takes the place of the umask.
        """
        if self.gid is not None:
            gid, mode = self.gid, mode | (stat.S_ISGID if stat.S_ISDIR(mode) else 0)
        if stat.S_ISLNK(mode):
            return mode, gid, ()
        if self.default_acl is None or not acl.is_valid(self.default_acl):  # earlier releases stored any value
            return mode & ~umask, gid, ()
        access, mode = acl.inherited(self.default_acl, mode)
        xattrs = [] if acl.is_plain(access) else [(acl.ACCESS, access)]
        xattrs += [(acl.DEFAULT, self.default_acl)] if stat.S_ISDIR(mode) else []
        return mode, gid, tuple(xattrs)


def is_private(mode: int) -> bool:
    """Return whether a mode denies reading to the group or to others. For a directory, searching counts too.

    `mode` includes the file type. 0 stands for an unknown mode, which is not private.
    """
    public = 0o055 if stat.S_ISDIR(mode) else 0o044
    return mode != 0 and mode & public != public


def replaced_mode(mode: int, source_mode: int | None = None) -> int:
    """Return the mode of a file after its content has been replaced or extended, possibly from a source.

    A class of users that cannot read the source keeps only the permissions that it has there. cp(1) differs: it keeps
    the whole mode, and so exposes a private source.
    """
    for read_bit, class_bits in _READERS:
        if source_mode is not None and not source_mode & read_bit:
            mode &= source_mode | ~class_bits
    return without_set_ids(mode)


def without_set_ids(mode: int) -> int:
    """Clear the bits that make a program run as its owner or its group."""
    return mode & ~(stat.S_ISUID | stat.S_ISGID if mode & stat.S_IXGRP else stat.S_ISUID)
