"""Stores the data of a batch of deferred changes, and sends the batch.

A *deferred* change is one that the mount has reported as successful, but has not sent yet. A batch of them is one
`WriteBack` request, and so one Raft entry.

The data normally goes to the chunk servers first. If they are full or down, it goes to the masters instead, as *inline*
chunks in the request: the programs were told that it is written. Nor can it wait for space, because no later change may
overtake it, not even a deletion that would make room. The mount then defers no more changes until it has returned its
delegations.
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
    """Only the sending thread uses this class."""

    def __init__(self, core: Core, chunk_size: int) -> None:
        self._upload = core.upload.for_write_back()
        self.pack_size = min(chunk_size, PACK_SIZE)

    def send(self, delegate: Delegate, start: int, batch: Sequence[Queued]) -> tuple[int, m.WriteBackReply]:
        """Send a batch, or as many of its first changes as fit. Return how many were sent, and the reply.

        `start` is the number of the delegate's earlier changes, by which the masters recognize a repeated batch.
        """
        request = m.WriteBack(
            NO_CALL,  # `commit` fills in the call ID
            delegate=delegate.note.id,
            start=start,
            changes=(),
            chunks=(),
            replication=delegate.note.replication,
        )
        if not delegate.is_inline:
            try:
                request = self._with_stored_data(request, batch)
            except NOT_STORED as error:
                log.warning("mount_batch_sent_inline", path=_first_path(batch), reason=error.message)
                delegate.is_inline = True
                delegate.is_ending = True  # defer no more changes
        if delegate.is_inline:
            request = _with_inline_data(request, batch)
        count = len(request.changes)
        request = replace(request, sessions=tuple(queued.sessions for queued in batch[:count]))
        try:
            reply = self._upload.commit(request, request.chunks, m.WriteBackReply)
        except NOT_STORED:  # the masters had no room either, so the next attempt tries the chunk servers again
            delegate.is_inline = False
            raise
        return count, reply

    def _with_stored_data(self, request: m.WriteBack, batch: Sequence[Queued]) -> m.WriteBack:
        """Store the data in *packs*, chunks that several files share, and add them and the changes to a request.

        Each change gets at most one extent. A very small file gets an inline chunk, so reading it needs no server.
        """
        replication = request.replication
        name = _first_path(batch)
        contents = (queued.data for queued in batch)
        packs, extents_by_change = build_packs(contents, self.pack_size, self._upload.inline_size_max(replication))
        chunks = tuple(self._upload.store_small_file(pack, name, replication) for pack in packs)
        changes = tuple(map(_with_first_extent, batch, extents_by_change, strict=False))
        return replace(request, changes=changes, chunks=chunks)


def _with_inline_data(request: m.WriteBack, batch: Sequence[Queued]) -> m.WriteBack:
    """Add as many changes as fit to a request, with their data in the request itself."""
    changes: list[m.DeferredChange] = []
    chunks: list[NewChunk] = []
    more_extents: list[tuple[int, NewExtent]] = []  # those after the first of a change, with the index of that change
    size = 0
    for index, queued in enumerate(batch):
        size += len(queued.data)
        if size > INLINE_BATCH_SIZE_MAX:
            break
        extents: list[NewExtent] = []
        for offset in range(0, len(queued.data), INLINE_FILE_SIZE_MAX):
            chunk = inline_chunk(queued.data[offset : offset + INLINE_FILE_SIZE_MAX])
            extents.append(NewExtent(chunk=len(chunks), offset=0, length=chunk.length))
            chunks.append(chunk)
        changes.append(_with_first_extent(queued, extents))
        more_extents += [(index, extent) for extent in extents[1:]]
    return replace(request, changes=tuple(changes), chunks=tuple(chunks), more_extents=tuple(more_extents))


def _with_first_extent(queued: Queued, extents: Sequence[NewExtent]) -> m.DeferredChange:
    """Return a change with its first extent. Any others go in the field `more_extents` of the request."""
    return replace(queued.change, extent=extents[0] if extents else None)


def _first_path(batch: Sequence[Queued]) -> str:
    """Return the path that stands for a batch in errors and in the log."""
    return batch[0].change.paths[0]
