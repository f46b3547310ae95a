"""Stores the data of a batch of deferred changes, and sends the batch.

The data normally goes to the chunk servers. If they are full or down, it goes to the masters as inline chunks instead:
the programs were told that it is written, and no later change, not even a deletion, may overtake it.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dfs.client.core import Core
from dfs.client.write.pack_builder import build_packs
from dfs.client.write.upload import NO_CALL, inline_chunk
from dfs.mount.status import NOT_STORED
from dfs.mount.write_back.delegate import Delegate
from dfs.mount.write_back.queue import Queued
from dfs.net import messages as m
from dfs.net.parts import NewChunk, NewExtent
from dfs.rules.small_data import INLINE_FILE_SIZE_MAX, PACK_SIZE
from dfs.runtime.log import get_logger

INLINE_BATCH_SIZE_MAX: Final = 1024 * 1024  # bytes of data in one log entry


log = get_logger(__name__)


class Batches:
    """Only the sending thread uses it."""

    def __init__(self, core: Core, chunk_size: int) -> None:
        self._upload = core.upload.for_write_back()
        self.pack_size = min(chunk_size, PACK_SIZE)

    def send(self, delegate: Delegate, start: int, batch: Sequence[Queued]) -> tuple[int, m.WriteBackReply]:
        """Send a batch or its first changes, which follow `start` earlier ones. Return how many, and the reply."""
        request = m.WriteBack(NO_CALL, delegate.note.id, start, (), (), delegate.note.replication)
        if not delegate.is_inline:
            try:
                request = self._stored(request, batch)
            except NOT_STORED as error:
                log.warning("mount_batch_sent_inline", path=batch[0].change.paths[0], reason=error.message)
                delegate.is_inline = delegate.is_ending = True
        if delegate.is_inline:
            request = _inline(request, batch)
        request = replace(request, sessions=tuple(queued.sessions for queued in batch[: len(request.changes)]))
        try:
            return len(request.changes), self._upload.commit(request, request.chunks, m.WriteBackReply)
        except NOT_STORED:  # the masters had no room either
            delegate.is_inline = False
            raise

    def _stored(self, request: m.WriteBack, batch: Sequence[Queued]) -> m.WriteBack:
        """Store the data in shared chunks. A very small file gets an inline chunk, so reading it needs no server."""
        upload, name, replication = self._upload, batch[0].change.paths[0], request.replication
        contents = (queued.data for queued in batch)
        packs, placed = build_packs(contents, self.pack_size, upload.inline_size_max(replication))
        chunks = tuple(upload.store_small_file(data, name, replication) for data in packs)
        return replace(request, changes=tuple(map(_change, batch, placed, strict=False)), chunks=chunks)


def _inline(request: m.WriteBack, batch: Sequence[Queued]) -> m.WriteBack:
    """Put the data of as many changes as fit into the request itself."""
    changes, chunks, more, size = list[m.DeferredChange](), list[NewChunk](), list[tuple[int, NewExtent]](), 0
    for queued in batch:
        if (size := size + len(queued.data)) > INLINE_BATCH_SIZE_MAX:
            break
        starts = range(0, len(queued.data), INLINE_FILE_SIZE_MAX)
        own = [inline_chunk(queued.data[start : start + INLINE_FILE_SIZE_MAX]) for start in starts]
        extents = [NewExtent(number, 0, chunk.length) for number, chunk in enumerate(own, len(chunks))]
        more += [(len(changes), extent) for extent in extents[1:]]
        chunks += own
        changes.append(_change(queued, extents))
    return replace(request, changes=tuple(changes), chunks=tuple(chunks), more_extents=tuple(more))


def _change(queued: Queued, extents: Sequence[NewExtent]) -> m.DeferredChange:
    return replace(queued.change, extent=extents[0] if extents else None)
