"""Reads of a replica for an access key that may read only some byte ranges of it.

Files share chunks, and a CRC discloses information about the bytes that it covers. The key therefore sees a chunk in
which all other bytes are zero, with the block checksums of that masked chunk. Offsets and the reply formats are
unchanged.

The checksum of a masked block is derived from the writer's checksum, not from the data that is sent, so the client
still verifies its bytes end to end. CRC32C is affine: for blocks of equal size, crc(a ^ b) = crc(a) ^ crc(b) ^ crc(0).
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Final

from dfs.chunk.storage.replicas import ReplicaReader, checksums_of, read_bytes, read_ranges
from dfs.errors import StaleReplica, TokenInvalid
from dfs.net.security.key_tokens import Grant
from dfs.rules.checksum import BLOCK_SIZE, CRC_SIZE, Buffer, covering, crc32c, edges_of
from dfs.rules.ids import id_text

_ZEROS: Final = memoryview(bytes(BLOCK_SIZE))


class MaskedReplica:
    """An open replica as seen through a READ token for part of the chunk. Its reads may raise `DiskFailed`."""

    def __init__(self, opened: ReplicaReader, grant: Grant) -> None:
        """Raise `StaleReplica` unless the replica has the length and CRC for which the token was issued."""
        footer = opened.footer
        if not grant.is_for_content(footer.handle, footer.length, footer.crc):
            raise StaleReplica(f"the replica of chunk {id_text(footer.handle)} does not match the chunk map")
        self._opened, self._footer = opened, footer
        self._ranges = grant.ranges()
        self._ends = [end for _, end in self._ranges]
        self._last: tuple[int, bytearray, bytes] | None = None  # offset, data and checksum of the last masked block

    def checksums(self, offset: int, length: int) -> bytes:
        """Return the checksums of whole blocks; raise unless the first and the last block have readable bytes."""
        listed = bytearray(checksums_of(self._footer, offset, length))
        blocks = list(self._blocks(offset, offset + length))
        if not (self._visible(*blocks[0]) and self._visible(*blocks[-1])):
            raise self._not_granted(offset, length)
        for index, block in enumerate(blocks):
            if self._visible(*block) != [block]:
                listed[index * CRC_SIZE : (index + 1) * CRC_SIZE] = self._masked(*block)[1]
        return bytes(listed)

    def pieces(self, offset: int, length: int) -> Iterator[range | Buffer]:
        """Yield whole blocks in order: a range of the replica that needs no masking, or the data of a masked block."""
        position = offset
        for block in self._blocks(offset, offset + length):
            if self._visible(*block) != [block]:
                if position < block[0]:
                    yield range(position, block[0])
                yield self._masked(*block)[0]
                position = block[1]
        if position < offset + length:
            yield range(position, offset + length)

    def read_ranges(self, offsets: Sequence[int], lengths: Sequence[int]) -> tuple[Buffer, bytes, bytes]:
        """Return the (data, checksums, edges) of a `ReadRangesReply`; raise unless every byte is readable."""
        data, checksums, edges = bytearray(), bytearray(), bytearray()
        for offset, length in zip(offsets, lengths, strict=True):
            found = self._read_range(offset, length)
            data += found[0]
            checksums += found[1]
            edges += found[2]
        return data, bytes(checksums), bytes(edges)

    def _read_range(self, offset: int, length: int) -> tuple[Buffer, bytes, bytes]:
        if self._visible(offset, offset + length) != [(offset, offset + length)]:
            raise self._not_granted(offset, length)
        start, end = covering(offset, length, self._footer.length)
        if self._visible(start, end) == [(start, end)]:
            return read_ranges(self._opened, (offset,), (length,))
        checksums = self.checksums(start, end - start)
        blocks = memoryview(b"".join(map(self._data_of, self.pieces(start, end - start))))
        skip = offset - start
        return blocks[skip : skip + length], checksums, edges_of(blocks, skip, length)

    def _data_of(self, piece: range | Buffer) -> Buffer:
        return read_bytes(self._opened, piece.start, len(piece)) if isinstance(piece, range) else piece

    @staticmethod
    def _blocks(start: int, end: int) -> Iterator[tuple[int, int]]:
        return ((position, min(position + BLOCK_SIZE, end)) for position in range(start, end, BLOCK_SIZE))

    def _visible(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the readable parts of [`start`, `end`)."""
        found = []
        for index in range(bisect_right(self._ends, start), len(self._ranges)):
            first, last = self._ranges[index]
            if first >= end:
                break
            found.append((max(first, start), min(last, end)))
        return found

    def _masked(self, start: int, end: int) -> tuple[bytearray, bytes]:
        """Return the data and the packed checksum of one masked block."""
        if self._last is not None and self._last[0] == start:
            return self._last[1:]
        shown, crc = bytearray(end - start), crc32c(_ZEROS[: end - start])
        if visible := self._visible(start, end):
            hidden = bytearray(read_bytes(self._opened, start, end - start))
            stored = int.from_bytes(checksums_of(self._footer, start, end - start), "little")
            is_intact = crc32c(hidden) == stored
            for first, last in visible:
                shown[first - start : last - start] = hidden[first - start : last - start]
                hidden[first - start : last - start] = _ZEROS[: last - first]
            # In a corrupt block, the derived checksum would depend on the hidden bytes. Send one that cannot match.
            crc = crc ^ stored ^ crc32c(hidden) if is_intact else crc32c(shown) ^ 0xFFFFFFFF
        self._last = start, shown, crc.to_bytes(CRC_SIZE, "little")
        return self._last[1:]

    def _not_granted(self, offset: int, length: int) -> TokenInvalid:
        handle = id_text(self._footer.handle)
        return TokenInvalid(f"the access token for chunk {handle} does not cover bytes [{offset}, {offset + length})")
