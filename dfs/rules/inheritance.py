"""What a new entry inherits from its directory, by the rules of Linux: the group, the setgid bit and the default ACL.

The masters apply this rule to every new entry. A mount applies it too, because only the mount knows the caller's umask.
"""

import stat
from typing import NamedTuple

from dfs.rules import acl


class Inheritance(NamedTuple):
    """The attributes of a directory that affect its new entries."""

    gid: int | None = None  # set if the directory has the setgid bit
    default_acl: bytes | None = None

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
