"""Immutable values that queries of the replicated state return to the rest of the master."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from dfs.ids import ChunkHandle, ServerId
from dfs.net.parts import FileStatus


@dataclass(frozen=True, slots=True)
class RegisteredServer:
    """A registered chunk server, whether live or not."""

    server_id: ServerId
    name: str
    address: str  # host:port
    rack: str
    is_leaving: bool = False  # being drained: its replicas do not count towards replication goals
    maintenance_until_ms: int = 0  # until this time, its replicas are not considered lost if it is unresponsive


class Extent(NamedTuple):
    """Bytes [`chunk_offset`, +`length`) of a chunk."""

    handle: ChunkHandle
    chunk_offset: int
    length: int


class ExtentsView(NamedTuple):
    """A window of a file's extent list; `first_offset` is the file offset of its first extent."""

    status: FileStatus
    first_offset: int
    extents: tuple[Extent, ...]
    has_more: bool
    first_extent: int = -1  # the index of the first extent, if the window was selected by byte range


class ChunkView(NamedTuple):
    """A sealed chunk. `goal` is the highest replication factor of any file that references it."""

    length: int
    crc: int
    goal: int
    servers: tuple[ServerId, ...]  # servers with a registered replica, sorted by ID
    reference_count: int  # extents that reference it
    is_inline: bool = False  # its data is in the replicated state; some servers may already have a replica too


class GarbageChunk(NamedTuple):
    """A chunk that lost its last reference at `since_ms`, and of which `servers` may still hold replicas."""

    handle: ChunkHandle
    length: int
    servers: tuple[ServerId, ...]
    since_ms: int
