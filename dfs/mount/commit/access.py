"""Classifies the attribute changes that decide who may use a file: mode, owner, access ACL and capabilities. Pure.

Such a change is stored before its call returns, because a delayed one could undo a later change by another client. The
file's earlier writes are committed first or with it, so that it grants no access to bytes that they have replaced.
"""

import stat

from dfs.net.attributes import CAPABILITY, SET_IDS
from dfs.net.parts import FileStatus, NewAttributes
from dfs.rules import acl


def sets_access(new: NewAttributes) -> bool:
    if (new.mode, new.uid, new.gid) != (None, None, None):
        return True
    return bool(new.xattrs) and any(
        name in (acl.ACCESS, CAPABILITY) and value is not None for name, value in new.xattrs
    )


def is_redundant(status: FileStatus, new: NewAttributes) -> bool:
    """Return whether `new` sets only the owner and the mode that a file has."""
    return new.mode in (None, stat.S_IMODE(status.mode)) and _sets_only_mode(status, new)


def exposes_nothing(status: FileStatus, new: NewAttributes) -> bool:
    """Return whether `new` gives the stored content of a file no further readers, and no privileges."""
    harmless = status.mode | 0o222 | (status.mode & 0o444) >> 2  # add write, and execute where read is set
    if (new.mode or 0) & SET_IDS:
        harmless = status.mode
    return not (new.mode or 0) & ~harmless and _sets_only_mode(status, new)


def _sets_only_mode(status: FileStatus, new: NewAttributes) -> bool:
    is_same_owner = new.uid in (None, status.uid) and new.gid in (None, status.gid)
    return is_same_owner and new.mtime_us is None and not new.xattrs


def may_join_commit(new: NewAttributes) -> bool:
    """Return whether `new` can be sent with data. The masters may refuse other extended attributes than a minimal ACL,
    which `cp -p` sets instead of the mode."""
    return not new.xattrs or all(name == acl.ACCESS and value and acl.is_plain(value) for name, value in new.xattrs)
