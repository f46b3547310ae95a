"""Lets a program clear the listed attributes of an S3 object without erasing the object's metadata.

The result of listxattr(2) includes `user.dfs.s3`, which holds that metadata. Some programs remove all listed
attributes, or those that their backup lacks. Such a program must succeed and find the attribute gone, but the metadata
must stay. The removal therefore only hides the attribute from that program, for `HIDDEN_S`. A program that removes it
by name, without having listed it, gets EPERM instead (dfs.mount.handlers.attributes).
"""

import threading
import time
from collections import OrderedDict, deque
from typing import Final

from dfs.mount.fuse.credentials import process_group
from dfs.mount.fuse.protocol import Header

LISTERS_MAX: Final = 1024  # process groups that are remembered to have listed the attribute
HIDDEN_S: Final = 60.0  # limited, so that a later backup by the same process group has the metadata


class ClearedMetadata:
    """Records from which programs the attribute of each file is hidden. A program is a process group. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._listers: deque[int] = deque(maxlen=LISTERS_MAX)
        self._hidden_until_s: OrderedDict[tuple[int, int], float] = OrderedDict()  # by process group and node ID

    def record_listing(self, request: Header) -> None:
        """Record that the caller has got a list with the attribute."""
        with self._lock:
            group = process_group(request)
            if group not in self._listers:
                self._listers.append(group)

    def hide(self, request: Header) -> bool:
        """Hide a file's attribute from the caller. Return False if the caller has not learned of it from a listing."""
        with self._lock:
            group = process_group(request)
            if group not in self._listers:
                return False
            now_s = time.monotonic()
            self._drop_expired(now_s)
            self._hidden_until_s.setdefault((group, request.node), now_s + HIDDEN_S)
            return True

    def _drop_expired(self, now_s: float) -> None:
        assert self._lock.locked()
        while self._hidden_until_s:
            earliest_s = next(iter(self._hidden_until_s.values()))  # the entries expire in order of insertion
            if earliest_s > now_s:
                break
            self._hidden_until_s.popitem(last=False)

    def show(self, request: Header) -> None:
        """Stop hiding a file's attribute from the caller."""
        with self._lock:
            self._hidden_until_s.pop((process_group(request), request.node), None)

    def is_hidden(self, request: Header) -> bool:
        """Return whether a file's attribute is hidden from the caller."""
        return time.monotonic() < self._hidden_until_s.get((process_group(request), request.node), 0.0)
