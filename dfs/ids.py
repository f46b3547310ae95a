"""The identifiers of the system: how they are drawn and printed."""

from __future__ import annotations

import os
import struct
import uuid
from typing import NewType

ID_SIZE = 16  # bytes, every id below
_TIME_SIZE = 6  # last bytes of a chunk handle
_TIME_MAX_MS = (1 << 8 * _TIME_SIZE) - 1

_MARK = struct.Struct(">II")  # writer and life, before the time

ChunkHandle = NewType("ChunkHandle", bytes)  # 80 random bits, then when it was allocated; never reused
ServerId = NewType("ServerId", bytes)  # a chunk server; lives in its data directory
SessionId = NewType("SessionId", bytes)  # a client's exactly-once session


def new_chunk_handle(allocated_ms: int = 0) -> ChunkHandle:
    """Draw a handle that says when the leading master allocated it (milliseconds since 1970).

    Whether an uncommitted chunk is too old is then no matter of a chunk server's clock
    (docs/internals/healing.md). The time is
    last, so that the folders of a disk, named by the first digits, fill evenly.
    """
    time_ms = min(max(0, allocated_ms), _TIME_MAX_MS)
    return ChunkHandle(os.urandom(ID_SIZE - _TIME_SIZE) + time_ms.to_bytes(_TIME_SIZE, "big"))


def new_mark() -> int:
    """Draw the number of a writer or of a life: 32 bits, never 0."""
    return int.from_bytes(os.urandom(4), "big") or 1


def new_writers_handle(allocated_ms: int, writer: int, life: int, number: int) -> ChunkHandle:
    """Return a handle that also says who writes the chunk, and under which life of the masters' state.

    Its first two bytes are `number`, which the master counts up: no two chunks of a writer have the same moment and
    number. `writer` and `life` have 32 bits.
    """
    time_ms = min(max(0, allocated_ms), _TIME_MAX_MS)
    return ChunkHandle(
        (number % 0x10000).to_bytes(2, "little") + _MARK.pack(writer, life) + time_ms.to_bytes(_TIME_SIZE, "big")
    )


def writer_of(handle: ChunkHandle, life: int) -> int | None:
    """Return the writer that a handle names; None when it names none of this life (0: there is none yet)."""
    writer, marked = _MARK.unpack_from(handle, 2)
    return writer if life and marked == life else None


def allocated_ms(handle: ChunkHandle) -> int:
    """Return when a chunk handle was allocated, by the clock of the master that led (milliseconds since 1970)."""
    return int.from_bytes(handle[-_TIME_SIZE:], "big")


def new_server_id() -> ServerId:
    return ServerId(uuid.uuid4().bytes)


def new_session_id() -> SessionId:
    return SessionId(uuid.uuid4().bytes)


def id_text(identifier: bytes) -> str:
    """Return the 32 hex digits that logs, file names and users see."""
    return identifier.hex()
