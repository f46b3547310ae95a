"""The request that tells data which compaction has moved from data which a client has written."""

from dfs.net.messages.base import Message, message

TRACED_EXTENTS_MAX = 1000  # extents, and origins, in one TraceExtents
ChunkSpan = tuple[bytes, int, int]  # a chunk's handle, an offset in the chunk, and a length


@message(0x07D0)
class TraceExtents(Message, frozen=True, array_like=True):
    """Find the parts of `extents` that compaction has recently copied from the chunks `origins`.

    Reply: TracedExtents.
    """

    extents: tuple[ChunkSpan, ...]
    origins: tuple[bytes, ...]


@message(0x07D1)
class TracedExtents(Message, frozen=True, array_like=True):
    """The same bytes as the requested extents, in order. Each copied part is replaced by its range in an origin."""

    extents: tuple[ChunkSpan, ...]
