"""The on-disk format of a replica file (docs/internals/chunk-format.md).

A file is `data | checksum list | trailer`. All integers are little-endian. The file size determines the offset of each
part, so one read at the end of the file returns the list and the trailer, and one CRC verifies both.

For example, the chunk `abc` with the handle 00 01 02 ... 0f is stored as these 51 bytes:

    61 62 63                                          data
    b7 3f 4b 36                                       CRC32C of block 0
    44 46 53 63  01 00  00 00  00 00 01 00            magic, version, flags, block size
    03 00 00 00 00 00 00 00                           length
    00 01 02 03 04 05 06 07 08 09 0a 0b 0c 0d 0e 0f   handle
    b7 3f 4b 36                                       CRC32C of the data
    eb bb 5d af                                       CRC32C of the list and the trailer
"""

import struct
from dataclasses import dataclass

from dfs.errors import ChunkCorrupt, VersionMismatch
from dfs.rules.checksum import BLOCK_SIZE, CRC_SIZE, Buffer, block_count, crc32c
from dfs.rules.ids import ChunkHandle, id_text

MAGIC = b"DFSc"
FORMAT_VERSION = 1
CHUNK_SIZE_MAX = 256 * 1024 * 1024  # bytes of data in one chunk; equal to the maximum frame payload

_FIELDS = struct.Struct("<4sHHIQ16sI")  # magic version flags block_size length handle chunk_crc
_CRC = struct.Struct("<I")  # CRC32C of the checksum list and the fields
TRAILER_SIZE = _FIELDS.size + _CRC.size
assert TRAILER_SIZE == 44
FOOTER_SIZE_MAX = CHUNK_SIZE_MAX // BLOCK_SIZE * CRC_SIZE + TRAILER_SIZE  # bytes of the largest list and trailer


@dataclass(frozen=True, slots=True)
class Footer:
    """The metadata that follows the data of a sealed replica. `crc` is the CRC32C of all `length` data bytes."""

    handle: ChunkHandle
    length: int
    crc: int
    checksums: bytes  # block checksum list, in the format of dfs.rules.checksum


def file_size(length: int) -> int:
    """Return the size of a replica file that holds `length` bytes of data, including checksums and trailer."""
    return length + block_count(length) * CRC_SIZE + TRAILER_SIZE


def data_length(size: int) -> int:
    """Return the data length of a replica file of `size` bytes; raise `ChunkCorrupt` if the size is impossible."""
    rest = size - TRAILER_SIZE
    length = rest - -(-rest // (BLOCK_SIZE + CRC_SIZE)) * CRC_SIZE
    if not 0 < length <= CHUNK_SIZE_MAX or file_size(length) != size:
        raise ChunkCorrupt(f"a file of {size} bytes is not a sealed replica: it is truncated or was not written by dfs")
    return length


def encode_footer(handle: ChunkHandle, length: int, crc: int, checksums: Buffer) -> bytes:
    """Return the checksum list and trailer that follow `length` bytes of data."""
    if len(checksums) != block_count(length) * CRC_SIZE:
        raise ValueError(f"{len(checksums)} bytes of checksums do not cover {length} bytes of data")
    body = bytes(checksums) + _FIELDS.pack(MAGIC, FORMAT_VERSION, 0, BLOCK_SIZE, length, handle, crc)
    return body + _CRC.pack(crc32c(body))


def trailer_fields(trailer: Buffer) -> tuple[ChunkHandle, int]:
    """Return the handle and the data length that a trailer states, without verifying it. May raise `struct.error`."""
    *_, length, handle, _ = _FIELDS.unpack_from(trailer)
    return ChunkHandle(handle), length


def decode_footer(footer: Buffer, length: int, handle: ChunkHandle) -> Footer:
    """Decode and verify the footer of replica `handle`, whose file size implies `length` bytes of data.

    Raise `ChunkCorrupt` if the footer is corrupt, or `VersionMismatch` if a newer version of dfs wrote it.
    """
    view = memoryview(footer)
    body = view[: -_CRC.size]
    if len(view) != file_size(length) - length:
        raise ChunkCorrupt(f"replica {id_text(handle)} was truncated: its footer has only {len(view)} bytes")
    if crc32c(body) != _CRC.unpack_from(view, len(body))[0]:
        raise ChunkCorrupt(f"the checksum list or trailer of replica {id_text(handle)} is corrupt")
    magic, version, flags, block_size, stored, owner, crc = _FIELDS.unpack_from(view, len(view) - TRAILER_SIZE)
    if magic != MAGIC:
        raise ChunkCorrupt(f"the trailer of replica {id_text(handle)} has an invalid magic number")
    if (version, flags, block_size) != (FORMAT_VERSION, 0, BLOCK_SIZE):
        raise VersionMismatch(
            f"replica {id_text(handle)} has format {version} (flags {flags}, blocks of {block_size} bytes), "
            f"this chunk server reads format {FORMAT_VERSION}; upgrade it"
        )
    if owner != handle or stored != length:
        raise ChunkCorrupt(f"the file of replica {id_text(handle)} holds {stored} bytes of chunk {id_text(owner)}")
    return Footer(handle, length, crc, bytes(view[: len(view) - TRAILER_SIZE]))
