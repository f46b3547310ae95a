"""The operations that the mount workload records, and the format of its files.

A file consists of a header block and one slot per writer. Every block names its file, so a write that lands in another
file is detected. A slot has a single writer, whose sequence numbers increase, so a stale or lost write is detected too.
"""

import hashlib
import math
import struct
from pathlib import Path

import msgspec

MOUNTS = ("mount1", "mount2")
ASYNC_MOUNT = "mount2"  # has close=async, so it defers changes under directory delegations
WRITERS = 4  # writer n uses mount n % 2, so the slots of the two mounts alternate in each file
STRIDES = (128, 4096, 40_960)  # distance between blocks: all in one page, one page each, spread over two chunks
MARKER = "id"  # the symbolic link in each workload directory whose target identifies the directory
PENDING = "pending"  # the error of an operation that never returned
_BLOCK_SIZE_MAX = 4096  # one page, which the kernel fetches in a single request
_FIELDS = struct.Struct(">QII")  # file ID, block index, value (the stride in the header, else the sequence number)
FILE_SIZE_MAX = max(STRIDES) * (1 + WRITERS)


class Content(msgspec.Struct, frozen=True):
    """A parsed file. `slots` holds each writer's (file ID, sequence number), or None if the slot is corrupt."""

    file: int
    stride: int
    slots: tuple[tuple[int, int] | None, ...]


class Operation(msgspec.Struct, kw_only=True):
    """One operation of a writer, or of the final read. Times are from the monotonic clock, which processes share."""

    name: str
    writer: int = -1  # -1 for the final read, which uses the library
    begun_s: float
    ended_s: float = math.inf
    error: str = ""  # the name of the errno, or PENDING
    path: str = ""  # the path operated on, or the one through which the descriptor was opened
    subject: int = 0  # the ID of the descriptor's file or directory; 0 until it has been read
    opened_s: float = 0.0  # when the `open` of the descriptor began
    sequence: int = 0  # the number written, or the latest write that an fsync or close covers
    is_unlinked: bool = False  # the file had no name when it was read
    content: Content | None = None  # the result of a read; None if the header or the size is wrong
    sample: str = ""  # the size and first bytes of a read whose `content` is None
    directory: int = 0  # the ID found in the marker
    entries: tuple[str, ...] = ()  # the result of a listing, or the paths of a batch

    @property
    def mount(self) -> str:
        return mount_of(self.writer) if self.writer >= 0 else "library"


def mount_of(writer: int) -> str:
    return MOUNTS[writer % len(MOUNTS)]


def token_of(writer: int) -> str:
    """Return the name of the directory entry that only this writer creates and deletes."""
    return f"token{writer}"


def slot_block(file: int, stride: int, writer: int, sequence: int) -> bytes:
    return _block(file, 1 + writer, sequence, stride)


def slot_offset(stride: int, writer: int) -> int:
    return stride * (1 + writer)


def new_file(file: int, stride: int) -> bytes:
    """Return the initial content of a file, with sequence number 0 in every slot."""
    blocks = [_block(file, 0, stride, stride), *(slot_block(file, stride, writer, 0) for writer in range(WRITERS))]
    return b"".join(block.ljust(stride, b"\0") for block in blocks)


def parse(data: bytes) -> Content | None:
    """Parse a whole file; return None if its header is corrupt or does not match its size."""
    stride = len(data) // (1 + WRITERS)
    if stride not in STRIDES or len(data) % stride:
        return None
    header, *slots = (_parse_block(data[index * stride : (index + 1) * stride], index) for index in range(1 + WRITERS))
    return None if header is None or header[1] != stride else Content(header[0], stride, tuple(slots))


def _block(file: int, index: int, value: int, stride: int) -> bytes:
    fields = _FIELDS.pack(file, index, value)
    return fields + hashlib.shake_128(fields).digest(min(stride, _BLOCK_SIZE_MAX) - len(fields))


def _parse_block(data: bytes, index: int) -> tuple[int, int] | None:
    file, _, value = _FIELDS.unpack_from(data)
    return (file, value) if data == _block(file, index, value, len(data)).ljust(len(data), b"\0") else None


def encode(operation: Operation) -> bytes:
    """Return a line of a history file. JSON has no infinity, so a pending operation has no `ended_s`."""
    fields = msgspec.to_builtins(operation)
    return msgspec.json.encode({key: value for key, value in fields.items() if value != math.inf}) + b"\n"


def load(path: Path) -> list[Operation]:
    """Read a history file, which has a line for the start of each operation and another for its result."""
    lines = path.read_bytes().split(b"\n")[:-1]  # a killed worker may leave a torn last line
    operations = (msgspec.json.decode(line, type=Operation) for line in lines)
    return list({(operation.writer, operation.begun_s): operation for operation in operations}.values())
