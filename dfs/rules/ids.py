"""Generation and formatting of chunk handles, server IDs and session IDs."""

import os
import struct
import uuid
from typing import NewType

ID_SIZE = 16  # bytes in each kind of ID
_TIME_SIZE = 6  # last bytes of a chunk handle
_TIME_MAX_MS = (1 << 8 * _TIME_SIZE) - 1

_WRITER_FIELDS = struct.Struct(">II")  # the writer and the incarnation, which precede the time

ChunkHandle = NewType("ChunkHandle", bytes)  # 80 unique bits, then the allocation time; never reused
ServerId = NewType("ServerId", bytes)  # identifies a chunk server; stored in its data directories
SessionId = NewType("SessionId", bytes)  # a client's exactly-once session


def new_chunk_handle(allocated_ms: int = 0) -> ChunkHandle:
    """Generate a random handle that records when the leader allocated it, in milliseconds since the Unix epoch.

    The age of an uncommitted chunk then does not depend on a chunk server's clock (docs/internals/healing.md). The time
    comes last, so that the chunk directories, which are named by the first digits, fill evenly.
    """
    time_ms = min(max(0, allocated_ms), _TIME_MAX_MS)
    return ChunkHandle(os.urandom(ID_SIZE - _TIME_SIZE) + time_ms.to_bytes(_TIME_SIZE, "big"))


def new_nonzero_id() -> int:
    """Generate a random nonzero 32-bit ID, for example for an upload or an incarnation of the masters' state."""
    return int.from_bytes(os.urandom(4), "big") or 1


def new_writers_handle(allocated_ms: int, writer: int, incarnation: int, number: int) -> ChunkHandle:
    """Return a chunk handle that encodes its allocation time, its upload and the masters' incarnation.

    `writer` is the ID of the upload. `incarnation` changes when the masters lose their state or import one. Both have
    32 bits. The first two bytes are the master's counter `number`, which distinguishes the chunks that one upload gets
    in the same millisecond.
    """
    time_ms = min(max(0, allocated_ms), _TIME_MAX_MS)
    return ChunkHandle(
        (number % 0x10000).to_bytes(2, "little")
        + _WRITER_FIELDS.pack(writer, incarnation)
        + time_ms.to_bytes(_TIME_SIZE, "big")
    )


def writer_of(handle: ChunkHandle, incarnation: int) -> int | None:
    """Return the ID of the upload that a chunk handle was allocated for.

    Return None if `incarnation`, the ID of the masters' current state, is 0 or differs from the one in the handle.
    """
    writer, marked = _WRITER_FIELDS.unpack_from(handle, 2)
    return writer if incarnation and marked == incarnation else None


def allocated_ms(handle: ChunkHandle) -> int:
    """Return when a handle was allocated, in milliseconds since the Unix epoch on that leader's clock."""
    return int.from_bytes(handle[-_TIME_SIZE:], "big")


def new_server_id() -> ServerId:
    return ServerId(uuid.uuid4().bytes)


def new_session_id() -> SessionId:
    return SessionId(uuid.uuid4().bytes)


def id_text(identifier: bytes) -> str:
    """Format an ID as the 32 hex digits used in logs, file names and output."""
    return identifier.hex()
