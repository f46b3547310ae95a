"""The rule for which directories of an object tree are keys (dfs.net.messages.objects)."""

from collections.abc import Sequence
from typing import Final

from dfs.net.parts import CONTENT_XATTRS

IMPLICIT: Final = ("system.dfs.implicit", b"")  # marks a directory that exists only as the parent of its entries
EMPTIED: Final = ("system.dfs.emptied", b"")  # marks a directory that was kept when its last object was deleted
USED: Final = (
    "system.dfs.used",
    b"",
)  # marks a directory that has been watched or mounted, and so outlives its objects


def is_stored(xattrs: Sequence[tuple[str, bytes]]) -> bool:
    """Whether a directory with these extended attributes was stored as an object."""
    return any(name.startswith(CONTENT_XATTRS) for name, _ in xattrs)


def is_directory_key(xattrs: Sequence[tuple[str, bytes]], *, is_empty: bool) -> bool:
    """Whether a directory is a key: it was stored as an object, or it is empty and not left over from its objects."""
    return (is_empty and IMPLICIT not in xattrs and EMPTIED not in xattrs) or (bool(xattrs) and is_stored(xattrs))
