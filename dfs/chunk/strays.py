"""Lists and deletes everything that a chunk server has of a chunk, for `dfs admin delete-strays`.

The leader decides which chunks are strays (dfs.master.admin.strays).
"""

import contextlib
from bisect import bisect_right
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dfs.chunk.storage.replicas import ChunkStore
from dfs.chunk.tails.service import TailService
from dfs.errors import DfsError, InvalidArgument
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle
from dfs.runtime.log import get_logger

DELETION_THREADS: Final = 16  # concurrent deletions of small replicas share an fsync

log = get_logger(__name__)


class StoredChunks:
    """The replicas, tails and quarantined replicas of a chunk server, as one list. Thread-safe."""

    def __init__(self, store: ChunkStore, tails: TailService) -> None:
        self._store, self._tails = store, tails
        self._listing: list[ChunkHandle] = []  # sorted for the first page, and kept until the last

    def list_page(self, request: m.ListStored) -> m.ListStoredReply:
        handles = self._listing
        if not (request.after and handles):
            damaged = self._store.changes.damage.handles()
            handles = self._listing = sorted({*self._store.handles(), *damaged, *self._tails.paths()})
        start = bisect_right(handles, request.after)
        page = handles[start : start + m.STORED_PAGE_MAX]
        is_last = start + len(page) == len(handles)
        if is_last:
            self._listing = []
        return m.ListStoredReply(tuple(filter(None, map(self._stored, page))), b"" if is_last else page[-1])

    def _stored(self, handle: ChunkHandle) -> m.StoredChunk | None:
        replica, tail = self._store.replica(handle), self._tails.path_of(handle)
        damaged = self._store.damaged_files(handle)
        if replica is None and tail is None and handle not in self._store.changes.damage:
            return None
        size = 0 if replica is None else replica.length
        for path in filter(None, (tail, *damaged)):
            with contextlib.suppress(OSError):
                size += path.stat().st_blocks * 512  # the file of a tail is sparse
        return m.StoredChunk(handle, size, is_damaged=replica is None and tail is None, is_tail=tail is not None)

    def delete(self, request: m.DeleteStored) -> m.DeleteStoredReply:
        if len(request.handles) > m.STORED_PAGE_MAX:
            raise InvalidArgument(f"a request may delete at most {m.STORED_PAGE_MAX} chunks")
        with ThreadPoolExecutor(DELETION_THREADS, thread_name_prefix="dfs strays") as pool:
            list(pool.map(self._delete, request.handles))
        kept = tuple(handle for handle in request.handles if self._stored(handle) is not None)
        log.info("strays_deleted", count=len(request.handles) - len(kept), kept=len(kept))
        return m.DeleteStoredReply(kept)

    def _delete(self, handle: ChunkHandle) -> None:
        try:
            self._tails.drop(handle)
            self._store.delete(handle)
            if handle in self._store.changes.damage:
                self._store.delete_damaged(handle, is_replaced=False)
        except DfsError as error:
            log.warning("replica_not_deleted", handle=handle, code=error.code, reason=error.message)
