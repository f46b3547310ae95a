"""Lets a program clear the listed attributes of an S3 object without erasing the object's metadata.

The list includes `user.dfs.s3`. A program that removes all listed attributes, or those that its backup lacks, must
succeed, find that attribute gone, and leave the metadata. The removal therefore applies only to its view.
"""

import threading
import time
from collections import OrderedDict, deque
from typing import Final

from dfs.mount.fuse.credentials import process_group
from dfs.mount.fuse.protocol import Header

LISTERS_MAX: Final = 1024
HIDDEN_S: Final = 60.0  # limited, so that a later backup by the same process group has the metadata


class ClearedMetadata:
    """Thread-safe. A program is a process group."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._listers: deque[int] = deque(maxlen=LISTERS_MAX)
        self._hidden_until_s: OrderedDict[tuple[int, int], float] = OrderedDict()  # by process group and node ID

    def record_listing(self, request: Header) -> None:
        with self._lock:
            if (group := process_group(request)) not in self._listers:
                self._listers.append(group)

    def hide(self, request: Header) -> bool:
        """Hide a file's attribute from the caller. Return False if the caller has not learned of it from a listing."""
        with self._lock:
            if (group := process_group(request)) not in self._listers:
                return False
            hidden, now_s = self._hidden_until_s, time.monotonic()
            while hidden and next(iter(hidden.values())) <= now_s:
                hidden.popitem(last=False)
            hidden.setdefault((group, request.node), now_s + HIDDEN_S)
            return True

    def show(self, request: Header) -> None:
        with self._lock:
            self._hidden_until_s.pop((process_group(request), request.node), None)

    def is_hidden(self, request: Header) -> bool:
        return time.monotonic() < self._hidden_until_s.get((process_group(request), request.node), 0.0)
