"""Pure functions on POSIX ACLs in the Linux extended attribute format, and their relation to the file mode.

An ACL is a version number followed by 8-byte entries: tag, permissions, and UID or GID. If the ACL has a mask entry,
the group bits of the mode correspond to the mask.
"""

import struct
from typing import Final

from dfs.errors import InvalidArgument

ACCESS: Final = "system.posix_acl_access"  # the ACL of a file or directory
DEFAULT: Final = "system.posix_acl_default"  # the ACL that new entries of a directory inherit
VERSION: Final = struct.pack("<I", 2)
OWNER, USER, OWNING_GROUP, GROUP, MASK, OTHERS = 1, 2, 4, 8, 16, 32  # entry tags
_ENTRY: Final = struct.Struct("<HHI")


def _entries(value: bytes) -> list[tuple[int, int, int]]:
    """Return (tag, permissions, ID) for each entry; raise `InvalidArgument` if the ACL is malformed."""
    if not value.startswith(VERSION) or (len(value) - len(VERSION)) % _ENTRY.size:
        raise InvalidArgument("the access control list is not in the Linux format")
    found = list(_ENTRY.iter_unpack(value[len(VERSION) :]))
    kinds = [kind for kind, _, _ in found]
    if any(kinds.count(kind) != 1 for kind in (OWNER, OWNING_GROUP, OTHERS)):
        raise InvalidArgument("an access control list needs exactly one entry each for owner, group and other")
    return found


def _shifts(entries: list[tuple[int, int, int]]) -> dict[int, int]:
    """Map the ACL entry tags that correspond to permission bits of the file mode to the offsets of those bits."""
    has_mask = any(kind == MASK for kind, _, _ in entries)
    return {OWNER: 6, MASK if has_mask else OWNING_GROUP: 3, OTHERS: 0}


def mode_of(value: bytes, mode: int) -> int:
    """Return `mode` with its permission bits taken from an ACL."""
    entries = _entries(value)
    shifts = _shifts(entries)
    return mode & ~0o777 | sum((rights & 7) << shifts[kind] for kind, rights, _ in entries if kind in shifts)


def is_valid(value: bytes) -> bool:
    """Return whether an ACL has the Linux format, the three required entries and at most one mask."""
    try:
        return sum(kind == MASK for kind, _, _ in _entries(value)) <= 1
    except InvalidArgument:
        return False


def is_plain(value: bytes) -> bool:
    """Return whether an ACL is minimal, that is, equivalent to a mode."""
    return len(value) == len(VERSION) + 3 * _ENTRY.size


def with_mode(value: bytes, mode: int) -> bytes:
    """Return the ACL as `chmod` to `mode` would change it."""
    entries = _entries(value)
    shifts = _shifts(entries)
    return VERSION + b"".join(
        _ENTRY.pack(kind, mode >> shifts[kind] & 7 if kind in shifts else rights, number)
        for kind, rights, number in entries
    )


def inherited(default: bytes, mode: int) -> tuple[bytes, int]:
    """Return the access ACL and mode of an entry created with `mode` under a default ACL.

    Both get the intersection of the permissions in `mode` and in `default`.
    """
    mode &= mode_of(default, ~0)
    return with_mode(default, mode), mode
