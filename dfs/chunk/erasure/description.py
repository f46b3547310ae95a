"""The description at the end of a parity chunk (docs/internals/chunk-format.md).

A parity chunk is `parity | member records | trailer`, and its parity is as long as the longest data member. All
integers but the final CRC are little-endian.

With the code k+m, each byte of parity chunk i is the sum over j of data j / ((k + i) XOR j), in GF(2^8) with the
polynomial 0x11D. Both indexes start at 0, and short or absent members count as zeros.

    part         size   field
    each record  16     chunk handle of the data member
                 4      its length
                 4      CRC32C of its data
                 4 * n  its checksum list, for n blocks of 65536 bytes
    trailer      4      size of all records
                 4      k, m, i and the number of records, one byte each
                 2      format version, 1
                 4      magic, `DFSp`
                 4      CRC32C of the description before this field, big-endian

A parity chunk contains neither a time nor its own handle, so a rebuilt one has the same length and CRC.
"""

import struct
from dataclasses import dataclass
from typing import Final

from dfs.chunk.storage.layout import Footer
from dfs.errors import ChunkCorrupt, VersionMismatch
from dfs.rules.checksum import CRC_SIZE, block_count, combine_blocks, crc32c
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle

MAGIC: Final = b"DFSp"
FORMAT_VERSION: Final = 1

_MEMBER: Final = struct.Struct("<16sII")  # handle length crc; the block checksums follow
_TRAILER: Final = struct.Struct("<IBBBBH4s")  # size of the records, k, m, parity index, member count, version, magic


@dataclass(frozen=True, slots=True)
class Description:
    """What a parity chunk was computed from. `index` is its number among the parity chunks, from 0."""

    code: Code
    index: int
    members: tuple[Footer, ...]

    def encode(self) -> bytes:
        records = b"".join(_MEMBER.pack(it.handle, it.length, it.crc) + it.checksums for it in self.members)
        body = records + _TRAILER.pack(len(records), *self.code, self.index, len(self.members), FORMAT_VERSION, MAGIC)
        # Big-endian on purpose. With its little-endian CRC appended, any description of one size has the same CRC, so
        # the chunk's CRC would not depend on it.
        return body + crc32c(body).to_bytes(CRC_SIZE, "big")

    @classmethod
    def decode(cls, data: bytes) -> Description:
        """Decode and verify a description; raise `ChunkCorrupt`, or `VersionMismatch` for a newer format."""
        body, stored = data[:-CRC_SIZE], int.from_bytes(data[-CRC_SIZE:], "big")
        if len(body) < _TRAILER.size or not body.endswith(MAGIC) or crc32c(body) != stored:
            raise ChunkCorrupt("the description of the parity chunk is missing or corrupt")
        size, data_count, parity_count, index, count, version, _ = _TRAILER.unpack(body[-_TRAILER.size :])
        if version != FORMAT_VERSION:
            raise VersionMismatch(
                f"the parity chunk has format {version}, this chunk server reads format {FORMAT_VERSION}; upgrade it"
            )
        records = body[: -_TRAILER.size]
        members = _decode_members(records)
        if (len(records), len(members)) != (size, count):
            raise ChunkCorrupt("the trailer of the parity chunk does not match its member records")
        return cls(Code(data_count, parity_count), index, members)


def _decode_members(records: bytes) -> tuple[Footer, ...]:
    members = []
    while records:
        handle, length, crc = _MEMBER.unpack_from(records.ljust(_MEMBER.size, b"\0"))
        end = _MEMBER.size + block_count(length) * CRC_SIZE
        checksums = records[_MEMBER.size : end]
        if end > len(records) or combine_blocks(checksums, length) != crc:
            raise ChunkCorrupt("the description of the parity chunk has an invalid member record")
        members.append(Footer(ChunkHandle(handle), length, crc, checksums))
        records = records[end:]
    return tuple(members)
