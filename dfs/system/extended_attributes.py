"""The extended attributes of local entries, never through a symbolic link. Python has these calls only on Linux."""

import errno
import os
import sys
from pathlib import Path
from typing import Final

HAS_XATTRS: Final = sys.platform == "linux"


def list_xattrs(path: Path) -> list[str]:
    """Return the names of the attributes; there are none if the system or the file system lacks support."""
    try:
        if sys.platform == "linux":
            return os.listxattr(path, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
    return []


def get_xattr(path: Path, name: str) -> bytes:
    if sys.platform == "linux":
        return os.getxattr(path, name, follow_symlinks=False)
    raise _unsupported(path)


def set_xattr(path: Path, name: str, value: bytes | None) -> None:
    """Set an attribute, or remove it if `value` is None."""
    if sys.platform == "linux":
        if value is None:
            return os.removexattr(path, name, follow_symlinks=False)
        return os.setxattr(path, name, value, follow_symlinks=False)
    raise _unsupported(path)


def _unsupported(path: Path) -> OSError:
    return OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP), str(path))
