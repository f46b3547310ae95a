"""The names under which `put`, `get` and `sync` keep an unfinished transfer next to its target. Pure.

The data accumulates in a hidden partial file. That of an upload has a directory of its own, because `ComposeFile` can
publish a file and remove a directory in one step. A name depends only on that of the target, so the transfer of a
changed source replaces the leftover of the earlier one.

`is_unfinished` also covers the multipart uploads of S3 (dfs.rules.upload_names). All such entries are private to their
owner, and are omitted from copies of a tree and from watches.
"""

import hashlib
import re
from typing import Final

from dfs.paths import encode_name
from dfs.rules.upload_names import UPLOADS

KEPT_S: Final = 7 * 86_400  # a leftover expires when no transfer has added to it for this long
PART_SUFFIX: Final = ".dfs-part"
_UPLOAD_SUFFIX: Final = ".upload" + PART_SUFFIX

_STEM: Final = r"\..{1,50}\.[0-9a-f]{12}"
_FILE: Final = re.compile(rf"{_STEM}(?:-[0-9a-f]{{12}})?\.dfs-part", re.DOTALL)  # up to 0.6, two digests for a download
_UPLOAD: Final = re.compile(_STEM + re.escape(_UPLOAD_SUFFIX), re.DOTALL)


def partial_file_name(name: str) -> str:
    """Return the name of the file in which a transfer of the file `name` accumulates."""
    return _stem(name) + PART_SUFFIX


def upload_name(name: str) -> str:
    """Return the name of the directory that holds the partial file of an upload."""
    return _stem(name) + _UPLOAD_SUFFIX


def _stem(name: str) -> str:
    return f".{name[:50]}.{hashlib.sha256(encode_name(name)).hexdigest()[:12]}"


def is_partial_file(name: str) -> bool:
    """Return whether a regular file of this name belongs to an unfinished transfer."""
    return _FILE.fullmatch(name) is not None


def is_saved_upload(name: str) -> bool:
    return _UPLOAD.fullmatch(name) is not None


def is_in_saved_upload(path: str) -> bool:
    """Return whether a path names the directory of an unfinished upload, or lies in one."""
    return PART_SUFFIX in path and any(map(is_saved_upload, path.split("/")))


def is_unfinished(name: str, *, is_directory: bool) -> bool:
    """Return whether an entry belongs to an unfinished transfer, which other transfers and watches ignore."""
    if not name.endswith((PART_SUFFIX, UPLOADS)):  # fast path
        return False
    return (name == UPLOADS or is_saved_upload(name)) if is_directory else is_partial_file(name)


def is_in_unfinished(path: str, *, is_directory: bool) -> bool:
    """Return whether a relative path, or a directory above it, belongs to an unfinished transfer."""
    *directories, name = path.split("/")
    is_inside = any(is_unfinished(directory, is_directory=True) for directory in directories)
    return is_inside or is_unfinished(name, is_directory=is_directory)
