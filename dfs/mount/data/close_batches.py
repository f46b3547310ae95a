"""With close=async, collects the files that are closed at about the same time, and commits the small ones in a pack.

Each RELEASE request waits for its batch, so the kernel resends it after a daemon crash. The first one does the work.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Final

from dfs.mount.data.content import Content
from dfs.mount.data.packs import Pack
from dfs.mount.handover.calls import COMMIT
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.committer import WholeFile
from dfs.net.messages import COMMIT_FILES_MAX

IDLE_S: Final = 0.05  # a batch starts after an interval of this length in which no file was closed
INTERVALS_MAX: Final = 5  # or after this many intervals
BATCH_FILES_MAX: Final = 32  # a full batch starts immediately, because waiting RELEASE requests throttle readahead
assert BATCH_FILES_MAX <= COMMIT_FILES_MAX


@dataclass(slots=True)
class _Batch:
    contents: dict[Content, None] = field(default_factory=dict)  # in the order of their closes
    is_due: threading.Event = field(default_factory=threading.Event)
    is_done: threading.Event = field(default_factory=threading.Event)


class CloseBatches:
    """Thread-safe."""

    def __init__(self, client: MountClient, handover: HandoverState, chunk_size: int) -> None:
        self._client, self._handover, self._chunk_size = client, handover, chunk_size
        self._lock = threading.Lock()
        self._open: _Batch | None = None  # the batch that accepts files

    def commit(self, content: Content) -> None:
        """Add a closed file to the next batch, and wait for it. The caller must commit what is still dirty."""
        with self._lock:
            is_first = self._open is None
            batch = self._open = self._open or _Batch()
            batch.contents[content] = None
            if len(batch.contents) >= BATCH_FILES_MAX:
                self._start(batch)
        if not is_first:
            batch.is_done.wait()
            return
        try:
            for _ in range(INTERVALS_MAX):
                count = len(batch.contents)
                if batch.is_due.wait(IDLE_S) or len(batch.contents) == count:
                    break
            with self._lock:
                self._start(batch)
            self._commit_batch(batch)
        finally:
            batch.is_done.set()

    def flush(self) -> None:
        """Start the waiting batch, if there is one, and wait for it."""
        with self._lock:
            if (batch := self._open) is None:
                return
            self._start(batch)
        batch.is_done.wait()

    def _start(self, batch: _Batch) -> None:
        """Accept no more files for a batch, and wake its first request. The caller holds the lock."""
        if self._open is batch:
            self._open = None
            batch.is_due.set()

    def _commit_batch(self, batch: _Batch) -> None:
        by_replication: defaultdict[int, list[Content]] = defaultdict(list)
        for content in batch.contents:
            by_replication[content.status.replication].append(content)
        for contents in by_replication.values():
            if len(contents) > 1:
                self._commit_pack(contents)

    def _commit_pack(self, contents: list[Content]) -> None:
        pack = Pack(self._client, self._handover.calls, self._handover.records.next_sequence() | COMMIT)
        files: dict[Content, WholeFile] = {}
        with ExitStack() as stack:
            for content in contents:
                if (file := stack.enter_context(content.packing(pack, len(files)))) is not None:
                    files[content] = file
            if files and pack.send([*files.values()], self._chunk_size):
                for content in files:
                    content.finish_pack()
