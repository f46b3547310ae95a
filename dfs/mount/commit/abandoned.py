"""The closed files whose uncommitted changes the mount has given up. No descriptor was left to get the error.

The next fsync on a descriptor that has not written, as by `sync FILE`, therefore fails once with EIO. `dfs umount`
warns until then, or until this mount empties the file.
"""

import threading
from collections.abc import Iterable
from typing import NamedTuple

from dfs import paths
from dfs.errors import DfsError
from dfs.mount.cache.nodes import Nodes
from dfs.mount.handover.formats import ABANDONED_FILE
from dfs.mount.handover.state import HandoverState


class _File(NamedTuple):
    slot: int  # in the handover state
    path: str
    request: int  # that has reported it, or 0


class AbandonedFiles:
    """Thread-safe. Files are identified by inode, so a report follows renames and outlasts the kernel's cache."""

    def __init__(self, handover: HandoverState, nodes: Nodes) -> None:
        self._records, self._nodes, self._lock = handover.records, nodes, threading.Lock()
        self._files = {
            record.key: _File(record.slot, paths.decode_name(bytes(record.body)), record.extra)
            for record in handover.latest(ABANDONED_FILE)
        }

    def add(self, inode: int, path: str) -> None:
        with self._lock:
            before = self._files.get(inode)
            self._files[inode] = _File(self._records.put(ABANDONED_FILE, inode, 0, paths.encode_name(path)), path, 0)
            if before is not None:
                self._records.drop([before.slot])

    def forget(self, inode: int) -> None:
        """Cancel the report of a file, because a program has removed its content anyway."""
        with self._lock:
            if (file := self._files.pop(inode, None)) is not None:
                self._records.drop([file.slot])

    def report(self, inodes: Iterable[int], request: int) -> None:
        """Raise in the first request that asks about an abandoned file, and again if the kernel resends it."""
        path = None
        with self._lock:
            for inode in inodes:
                if (file := self._files.get(inode)) is not None and file.request in (0, request):
                    self._records.set_extra(file.slot, request)
                    self._files[inode], path = file._replace(request=request), file.path
        if path is not None:
            raise DfsError(f"earlier changes of {path!r} were not applied")

    def inodes_below(self, directory: str) -> list[int]:
        with self._lock:
            found = [(inode, file.path) for inode, file in self._files.items()]
        nodes = [self._nodes.by_number(inode) for inode, _ in found]
        found += [(node.inode, node.shown_path) for node in nodes if node is not None]  # if moved
        return [inode for inode, path in found if paths.is_below(path, directory)]

    def unreported_paths(self) -> list[str]:
        with self._lock:
            return sorted(file.path for file in self._files.values() if not file.request)
