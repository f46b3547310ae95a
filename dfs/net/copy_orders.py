"""What the leader and its compaction worker exchange, as msgpack on their private socket."""

import msgspec

from dfs.net.messages import ErrorReply
from dfs.net.parts import LocatedChunk, NewChunk, NewExtent, ServerInfo
from dfs.rules.ids import ChunkHandle


class CopyOrder(msgspec.Struct, frozen=True, array_like=True):
    """Concatenate `ranges` of `chunks`, whose replicas index `servers`, and store the result on `chain` as `handle`.

    With `is_salvage`, the blocks that cannot be read are left out.
    """

    ranges: tuple[NewExtent, ...]
    chunks: tuple[LocatedChunk, ...]
    servers: tuple[ServerInfo, ...]
    handle: ChunkHandle
    token: bytes
    chain: tuple[ServerInfo, ...]
    is_salvage: bool = False


class CopyResult(msgspec.Struct, frozen=True, array_like=True):
    """The stored chunk, or the error with the chunk that could not be read or the servers that could not be written."""

    chunk: NewChunk | None = None
    error: ErrorReply | None = None
    unreadable: ChunkHandle | None = None
    failed: tuple[ServerInfo, ...] = ()
    ranges: tuple[NewExtent, ...] = ()  # what the chunk consists of, if that is less than was ordered
