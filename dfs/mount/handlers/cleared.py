"""Lets a program clear the listed attributes of an S3 object without erasing the object's metadata.

Release 0.4 did not list `user.dfs.s3`. A program that removes all listed attributes, or those that its backup lacks,
must still succeed, find the attribute gone, and leave the metadata. The removal therefore applies only to its view.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Final

from dfs.mount.fuse.credentials import process_group
from dfs.mount.fuse.protocol import Header

REMEMBERED_MAX: Final = 1024


class ClearedMetadata:
    """Thread-safe, because each method of a deque of plain values is atomic. A program is a process group."""

    def __init__(self) -> None:
        self._listers: deque[int] = deque(maxlen=REMEMBERED_MAX)
        self._cleared: deque[tuple[int, int]] = deque(maxlen=REMEMBERED_MAX)  # process group and node ID

    def record_listing(self, request: Header) -> None:
        if (group := process_group(request)) not in self._listers:
            self._listers.append(group)

    def hide(self, request: Header) -> bool:
        """Hide a file's attribute from the caller. Return False if the caller has not learned of it from a listing."""
        if (group := process_group(request)) not in self._listers:
            return False
        if (group, request.node) not in self._cleared:
            self._cleared.append((group, request.node))
        return True

    def show(self, request: Header) -> None:
        with suppress(ValueError):
            self._cleared.remove((process_group(request), request.node))

    def is_hidden(self, request: Header) -> bool:
        return bool(self._cleared) and (process_group(request), request.node) in self._cleared
