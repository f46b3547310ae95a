"""The request that tells data which was only copied from data which a client has written."""

from __future__ import annotations

from dfs.ids import ID_SIZE
from dfs.net.messages.base import Message, message

TRACED_EXTENTS_MAX = 1000  # extents, and origins, in one TraceExtents
IF_EXTENTS_MAX = 4096  # in the field `if_extents` of one request
ZEROS = bytes(ID_SIZE)  # the source of zeros that were stored instead of a hole; always an origin
ChunkSpan = tuple[bytes, int, int]  # a chunk's handle, an offset in the chunk, and a length


@message(0x07D0)
class TraceExtents(Message, frozen=True, array_like=True):
    """Find the parts of `extents` that were recently copied from the chunks `origins`. Reply: TracedExtents.

    Compaction makes such copies, and so does a `WriteRange` with `copied_from`. Requires feature level 3.
    """

    extents: tuple[ChunkSpan, ...]
    origins: tuple[bytes, ...]


@message(0x07D1)
class TracedExtents(Message, frozen=True, array_like=True):
    """The same bytes as the requested extents, in order. Each copied part is replaced by its range in an origin.

    `complete_ms` is set if another part may be a copy that the master has forgotten. Such a copy is at least that old.
    """

    extents: tuple[ChunkSpan, ...]
    complete_ms: int | None = None
