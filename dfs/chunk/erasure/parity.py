"""Compute, verify and read parity chunks. The memory in use is one stripe and the members' checksum lists."""

from collections.abc import Iterator, Mapping

from dfs.chunk.erasure.codec import padded
from dfs.chunk.erasure.description import Description
from dfs.chunk.erasure.stripes import StripeReader
from dfs.chunk.storage.replicas import Replica, ReplicaWriter
from dfs.errors import ChunkCorrupt
from dfs.rules.checksum import BLOCK_SIZE, block_checksums, combine_blocks
from dfs.rules.ids import id_text
from dfs.runtime.clock import Deadline


def parity_blocks(reader: StripeReader, position: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield each block of a parity chunk with its checksum. Raise before the last unless all data had its CRC."""
    checksums = {index: bytearray() for index in reader.data_positions}
    rest = b""
    for offset in range(0, reader.parity_length, BLOCK_SIZE):
        if rest:
            yield rest, block_checksums(rest)
        data = reader.data(reader.data_positions, offset)
        for index, block in enumerate(data):
            checksums[index] += block_checksums(block)
        rest = reader.codec.encode(data, position)[: reader.parity_length - offset]
    rest += _description(reader, position, checksums)
    for offset in range(0, len(rest), BLOCK_SIZE):
        block = rest[offset : offset + BLOCK_SIZE]
        yield block, block_checksums(block)


def write_parity(reader: StripeReader, position: int, writer: ReplicaWriter, deadline: Deadline) -> Replica:
    """Compute and publish a parity chunk of a new group."""
    checksums, length = bytearray(), 0
    for block, checksum in parity_blocks(reader, position):
        deadline.check("computing a parity chunk")
        writer.write(memoryview(block), checksum)
        checksums += checksum
        length += len(block)
    writer.check(length, combine_blocks(checksums, length))
    return writer.publish()


def verify_group(reader: StripeReader, deadline: Deadline) -> None:
    """Raise unless every member has its CRC, and every parity chunk decodes to the data and describes it."""
    checksums = {position: bytearray() for position in reader.members}
    descriptions = dict.fromkeys(reader.parity_positions, b"")
    for offset in range(0, max(member.length for member in reader.members.values()), BLOCK_SIZE):
        deadline.check("verifying an erasure group")
        blocks = reader.stored(reader.members, offset)
        for position, block in blocks.items():
            checksums[position] += block_checksums(block)
        size = max(0, reader.parity_length - offset)
        for position in reader.parity_positions:
            descriptions[position] += blocks[position][size:]
            # With the other data fixed, each parity byte determines one decoded byte, so any one member tests them all.
            erased = (position + offset // BLOCK_SIZE) % len(reader.data_positions)
            others = {index: blocks.get(index, b"") for index in range(reader.code.data_count) if index != erased}
            if reader.codec.decode(others | {position: blocks[position][:size]}, erased) != padded(blocks[erased]):
                raise _wrong_parity(reader, position, f"its block at {offset} does not decode to the data")
    for position, description in descriptions.items():
        if description != _description(reader, position, checksums):
            raise _wrong_parity(reader, position, "its description differs")
        reader.checked_footer(position, bytes(checksums[position]))


def read_description(reader: StripeReader, position: int) -> Description:
    """Return the description of a parity chunk; raise unless it agrees with the layout."""
    skip = reader.parity_length % BLOCK_SIZE
    offsets = range(reader.parity_length - skip, reader.members[position].length, BLOCK_SIZE)
    found = Description.decode(b"".join(reader.stored((position,), offset)[position] for offset in offsets)[skip:])
    described = [(it.handle, it.length, it.crc) for it in found.members]
    expected = [(it.handle, it.length, it.crc) for it in map(reader.members.__getitem__, reader.data_positions)]
    if (found.code, found.index, described) != (reader.code, position - reader.code.data_count, expected):
        raise _wrong_parity(reader, position, "its description differs")
    return found


def _description(reader: StripeReader, position: int, checksums: Mapping[int, bytearray]) -> bytes:
    members = tuple(reader.checked_footer(index, bytes(checksums[index])) for index in reader.data_positions)
    return Description(reader.code, position - reader.code.data_count, members).encode()


def _wrong_parity(reader: StripeReader, position: int, reason: str) -> ChunkCorrupt:
    return ChunkCorrupt(f"parity chunk {id_text(reader.members[position].handle)} does not match its group: {reason}")
