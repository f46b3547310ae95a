"""Classifies the attribute changes that decide who may use a file: mode, owner, access ACL and capabilities. Pure.

Such a change is stored before its call returns, because a delayed one could undo a later change by another client. The
file's earlier writes are committed first or with it, so that it grants no access to bytes that they have replaced.
"""

import stat
from typing import Final

from dfs.net.attributes import CAPABILITY, SET_IDS
from dfs.net.parts import FileStatus, NewAttributes
from dfs.rules import acl

_READ_BITS: Final = stat.S_IRUSR | stat.S_IRGRP | stat.S_IROTH
_WRITE_BITS: Final = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH
_READ_TO_EXECUTE_SHIFT: Final = 2  # from each read bit of a mode to the execute bit of the same users


def sets_access(new: NewAttributes) -> bool:
    """Return whether `new` sets the mode, the owner, the access ACL or the capabilities."""
    if new.mode is not None or new.uid is not None or new.gid is not None:
        return True
    if not new.xattrs:
        return False
    return any(name in (acl.ACCESS, CAPABILITY) and value is not None for name, value in new.xattrs)


def is_redundant(status: FileStatus, new: NewAttributes) -> bool:
    """Return whether `new` sets only the owner and the mode that a file already has."""
    return new.mode in (None, stat.S_IMODE(status.mode)) and _changes_only_mode(status, new)


def exposes_nothing(status: FileStatus, new: NewAttributes) -> bool:
    """Return whether `new` gives the stored content of a file no further readers, and no privileges."""
    new_mode = new.mode or 0
    if new_mode & SET_IDS:  # any further permission could give someone the privileges of the file's owner
        harmless_bits = status.mode
    else:  # writing reveals nothing, and neither does executing to those who can already read
        execute_for_readers = (status.mode & _READ_BITS) >> _READ_TO_EXECUTE_SHIFT
        harmless_bits = status.mode | _WRITE_BITS | execute_for_readers
    harmful_bits = new_mode & ~harmless_bits
    return not harmful_bits and _changes_only_mode(status, new)


def _changes_only_mode(status: FileStatus, new: NewAttributes) -> bool:
    is_same_owner = new.uid in (None, status.uid) and new.gid in (None, status.gid)
    return is_same_owner and new.mtime_us is None and not new.xattrs


def may_join_commit(new: NewAttributes) -> bool:
    """Return whether `new` can be sent in the same call as data.

    The masters may refuse any extended attribute except a minimal ACL, which `cp -p` sets instead of the mode.
    """
    if not new.xattrs:
        return True
    return all(name == acl.ACCESS and value and acl.is_plain(value) for name, value in new.xattrs)
