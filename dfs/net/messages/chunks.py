"""Requests to a chunk server: chain writes, reads and replica verification.

Sizes are in bytes.
"""

from hashlib import sha256
from typing import Final

from dfs.errors import ChunkExists, InvalidArgument, LimitExceeded, TokenExpired, TokenInvalid
from dfs.net.messages.base import Message, message
from dfs.net.parts import ReplicaReport
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.rules.small_data import STORE_SIZE_MAX as STORE_SIZE_MAX  # noqa: PLC0414 - a limit of the protocol

REQUEST_ERRORS: Final = (  # errors caused by the request, which every server would return
    ChunkExists,
    TokenExpired,
    TokenInvalid,
    InvalidArgument,
    LimitExceeded,
)


@message(0x0400)
class WriteChunk(Message, frozen=True, array_like=True):
    """Start writing a new chunk, and forward it along `chain`, the addresses of the downstream servers.

    `WriteData` frames and one `FinishChunk` follow. The server replies only after `FinishChunk`, or with an ErrorReply
    when it fails.
    """

    handle: ChunkHandle
    token: bytes
    chain: tuple[str, ...]


@message(0x0401)
class WriteData(Message, frozen=True, array_like=True):
    """The next data of the chunk, in the payload. It consists of whole blocks; only the chunk's last may be short."""

    checksums: bytes  # a checksum list (dfs.rules.checksum)


@message(0x0402)
class FinishChunk(Message, frozen=True, array_like=True):
    """End the chunk. `length` and `crc` cover all its data. Reply: WriteChunkReply."""

    length: int
    crc: int


@message(0x0403)
class WriteChunkReply(Message, frozen=True, array_like=True):
    """The chunk is fsynced and readable on all of `servers`, which are listed in replication chain order."""

    servers: tuple[ServerId, ...]


@message(0x0404)
class ReadChunk(Message, frozen=True, array_like=True):
    """Read whole blocks. `offset` is block-aligned; the range ends on a block boundary or at the end of the chunk.

    `is_copy` marks a background read by another chunk server that is creating a replica.
    """

    handle: ChunkHandle
    token: bytes
    offset: int
    length: int
    is_copy: bool = False
    must_decode: bool = False  # the reader cannot use the home of this member of an erasure group


@message(0x0405)
class ReadChunkReply(Message, frozen=True, array_like=True):
    """The data is in the payload. The server does not verify it; the reader checks it against `checksums`.

    `chunk_length` and `chunk_crc` describe the whole replica. The reader compares them with the chunk map.
    """

    chunk_length: int
    checksums: bytes
    chunk_crc: int


@message(0x0406)
class VerifyReplica(Message, frozen=True, array_like=True):
    """Verify a replica's checksums, for example after a reader found a mismatch. Reply: VerifyReplicaReply.

    The server quarantines a corrupt replica, reports it to the leader, and keeps serving its good blocks.
    """

    handle: ChunkHandle
    token: bytes


@message(0x0407)
class VerifyReplicaReply(Message, frozen=True, array_like=True):
    is_good: bool


@message(0x0420)
class StoreChunk(Message, frozen=True, array_like=True):
    """Store a small chunk on this server and along `chain`. The payload is its data, 1 to STORE_SIZE_MAX bytes.

    This is equivalent to WriteChunk, one WriteData and FinishChunk. Reply: WriteChunkReply.
    """

    handle: ChunkHandle
    token: bytes
    chain: tuple[str, ...]  # addresses of the downstream servers
    checksums: bytes  # a checksum list (dfs.rules.checksum)
    crc: int  # CRC32C of the whole chunk
    is_duplicate: bool = False  # the client also sends the chunk to another server, which counts it as client traffic


STORE_MANY_SIZE_MAX: Final = 1024 * 1024  # bytes of all chunks of one StoreMany


@message(0x0421)
class StoreMany(Message, frozen=True, array_like=True):
    """Store several chunks of at most one block (64 KiB) each. The payload is their concatenated data.

    Masters use this to move small chunks that they hold in their own state (inline chunks) to chunk servers. `token`
    covers all the chunks (`dfs.net.security.auth.joint_handle`). Reply: StoreManyReply.
    """

    chunks: tuple[ReplicaReport, ...]
    token: bytes


@message(0x0422)
class StoreManyReply(Message, frozen=True, array_like=True):
    """The chunks that are fsynced and readable on this server, including any it already had. The others failed."""

    server_id: ServerId
    handles: tuple[ChunkHandle, ...]


RANGES_MAX: Final = 1024  # ranges in one ReadRanges
RANGES_SIZE_MAX: Final = 4 * 1024 * 1024  # their total size, which the server buffers in memory


@message(0x0428)
class ReadRanges(Message, frozen=True, array_like=True):
    """Read bytes [`offsets[i]`, +`lengths[i]`) of a chunk for each i. Ranges may be unaligned, but not empty."""

    handle: ChunkHandle
    token: bytes
    offsets: tuple[int, ...]
    lengths: tuple[int, ...]
    must_decode: bool = False  # as in ReadChunk


@message(0x0429)
class ReadRangesReply(Message, frozen=True, array_like=True):
    """The payload is the concatenated data of all ranges. The server does not verify it.

    `checksums` holds, for each range, the checksum list of the blocks that it overlaps. `edges` holds two u32 for each
    range: the CRC of the bytes before it in its first block, and of the bytes after it in its last block. The reader
    uses them to verify the data against `checksums`. `chunk_length` and `chunk_crc` are as in ReadChunkReply.
    """

    chunk_length: int
    chunk_crc: int
    checksums: bytes
    edges: bytes


DIGEST_SIZE: Final = 16  # leading bytes of SHA-256


@message(0x042E)
class DigestRanges(Message, frozen=True, array_like=True):
    """Verify the ranges that a ReadRanges would return, and return their digests instead."""

    handle: ChunkHandle
    token: bytes
    offsets: tuple[int, ...]
    lengths: tuple[int, ...]


@message(0x042F)
class DigestRangesReply(Message, frozen=True, array_like=True):
    """`chunk_length` and `chunk_crc` are as in ReadChunkReply."""

    chunk_length: int
    chunk_crc: int
    digests: tuple[bytes, ...]


def range_digest(data: bytes | bytearray | memoryview) -> bytes:
    return sha256(data).digest()[:DIGEST_SIZE]


@message(0x042A)
class OpenReplica(Message, frozen=True, array_like=True):
    """Request a file descriptor for a replica that has its own file. Only the server's Unix socket accepts this."""

    handle: ChunkHandle
    token: bytes


@message(0x042B)
class OpenReplicaReply(Message, frozen=True, array_like=True):
    """The frame carries a read-only file descriptor (SCM_RIGHTS). The chunk's data starts at offset 0.

    `checksums` is the checksum list of the whole chunk.
    """

    chunk_length: int
    chunk_crc: int
    checksums: bytes
    wants_reports: bool = False  # the client should send `ReportLocalReads` for this replica


@message(0x042C)
class ReportLocalReads(Message, frozen=True, array_like=True):
    """Report the bytes read from passed descriptors since the last report. Unix socket only; there is no reply."""

    size: int
