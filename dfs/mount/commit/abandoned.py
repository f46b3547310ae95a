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


class _AbandonedFile(NamedTuple):
    slot: int  # in the handover state
    path: str
    reported_to: int  # the ID of the FUSE request that got the error, or 0


class AbandonedFiles:
    """The abandoned files of a mount. They are in the handover state, and so survive a restart. Thread-safe.

    Files are identified by inode, so a report follows renames and outlasts the kernel's cache.
    """

    def __init__(self, handover: HandoverState, nodes: Nodes) -> None:
        self._records = handover.records
        self._nodes = nodes
        self._lock = threading.Lock()
        self._files: dict[int, _AbandonedFile] = {}  # by inode
        for record in handover.latest(ABANDONED_FILE):
            path = paths.decode_name(bytes(record.body))
            self._files[record.key] = _AbandonedFile(record.slot, path, reported_to=record.extra)

    def add(self, inode: int, path: str) -> None:
        """Record that the changes of a file were given up, and are yet to be reported."""
        with self._lock:
            older = self._files.get(inode)
            slot = self._records.put(ABANDONED_FILE, inode, extra=0, body=paths.encode_name(path))
            self._files[inode] = _AbandonedFile(slot, path, reported_to=0)
            if older is not None:
                self._records.drop([older.slot])

    def forget(self, inode: int) -> None:
        """Cancel the report of a file, because a program has removed its content anyway."""
        with self._lock:
            file = self._files.pop(inode, None)
            if file is not None:
                self._records.drop([file.slot])

    def report(self, inodes: Iterable[int], request: int) -> None:
        """Raise in the first request that asks about an abandoned file, and again if the kernel resends it."""
        path = None
        with self._lock:
            for inode in inodes:
                file = self._files.get(inode)
                if file is not None and file.reported_to in (0, request):
                    self._records.set_extra(file.slot, request)
                    self._files[inode] = file._replace(reported_to=request)
                    path = file.path
        if path is not None:
            raise DfsError(f"earlier changes of {path!r} were not applied")

    def inodes_below(self, directory: str) -> list[int]:
        """Return the files that were below a directory when they were abandoned, or that are below it now."""
        with self._lock:
            recorded = [(inode, file.path) for inode, file in self._files.items()]
        nodes = [self._nodes.by_number(inode) for inode, _ in recorded]
        current = [(node.inode, node.shown_path) for node in nodes if node is not None]
        return [inode for inode, path in recorded + current if paths.is_below(path, directory)]

    def unreported_paths(self) -> list[str]:
        with self._lock:
            return sorted(file.path for file in self._files.values() if not file.reported_to)
