"""Immutable values that queries of the replicated state return to the rest of the master."""

from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from dfs.net.parts import FileStatus
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle, ServerId

NO_HOME: Final = ServerId(b"")  # of a member whose home has lost its replica


@dataclass(frozen=True, slots=True)
class RegisteredServer:
    """A registered chunk server, whether live or not."""

    server_id: ServerId
    name: str
    address: str  # host:port
    rack: str
    is_leaving: bool = False  # being drained: its replicas do not count towards replication goals
    maintenance_until_ms: int = 0  # until this time, its replicas are not considered lost if it is unresponsive
    boot_id: str = ""  # of its machine's kernel; "" if unknown
    devices: tuple[int, ...] = ()  # the device numbers of its data directories under that kernel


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


class Group(msgspec.Struct, gc=False):
    """An erasure group. Only the chunk map changes it."""

    code: Code
    members: tuple[ChunkHandle, ...]  # up to `code.data_count` data chunks, then the parity chunks
    changed_ms: int  # when it was formed or a home last moved
    released_ms: int = 0  # when a data member last lost all its references

    @property
    def id(self) -> ChunkHandle:
        return self.members[-self.code.parity_count]

    @property
    def data(self) -> tuple[ChunkHandle, ...]:
        return self.members[: -self.code.parity_count]

    @property
    def parity(self) -> tuple[ChunkHandle, ...]:
        return self.members[-self.code.parity_count :]


class ChunkView(NamedTuple):
    """A sealed chunk. `goal` is the number of replicas that it should have."""

    length: int
    crc: int
    goal: int
    servers: tuple[ServerId, ...]  # servers with a registered replica, sorted by ID
    reference_count: int  # extents that reference it
    is_inline: bool = False  # its data is in the replicated state; some servers may already have a replica too
    group: Group | None = None
    home: ServerId = NO_HOME  # the server whose replica the group relies on
    member_replication: int = 0

    @property
    def replication(self) -> int:
        """The highest replication factor of the files that use the chunk; 0 for parity and for an unused member."""
        return self.goal if self.group is None else self.member_replication


class GarbageChunk(NamedTuple):
    """A chunk that lost its last reference at `since_ms`, and of which `servers` may still hold replicas."""

    handle: ChunkHandle
    length: int
    servers: tuple[ServerId, ...]
    since_ms: int
