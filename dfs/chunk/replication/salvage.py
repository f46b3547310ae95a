"""Rebuild a chunk block by block from replicas of which none is intact, or from its erasure group.

Each block is taken from the first replica that has it with the right checksum. The caller verifies the result against
the chunk's CRC before it publishes the new replica.
"""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from dfs import errors
from dfs.chunk.erasure.parity import parity_blocks
from dfs.chunk.erasure.stripes import StripeReader
from dfs.chunk.storage.disk import read_open_footer
from dfs.chunk.storage.layout import Footer
from dfs.chunk.storage.replicas import checksums_of
from dfs.net.parts import CopyReplica
from dfs.rules.checksum import BLOCK_SIZE, block_checksums
from dfs.rules.ids import id_text
from dfs.system.files import opened_fd

# (offset, size) -> the block as stored and its stored checksum, or b"" if the replica has lost its checksum list.
BlockSource = Callable[[int, int], tuple[bytes, bytes]]


def good_blocks(order: CopyReplica, sources: Iterable[BlockSource]) -> Iterator[tuple[bytes, bytes]]:
    """Yield each block of a chunk with its checksum; raise `ChunkCorrupt` at a block that no source has intact."""
    usable = list(sources)
    for offset in range(0, order.length, BLOCK_SIZE):
        block = _good_block(usable, offset, min(BLOCK_SIZE, order.length - offset))
        if block is None:
            raise errors.ChunkCorrupt(
                f"no reachable replica of chunk {id_text(order.handle)} has an intact block at offset {offset}; "
                "the damaged replicas are kept"
            )
        yield block


def member_blocks(
    order: CopyReplica, reader: StripeReader, local: Iterable[BlockSource]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield each block of a group member with its checksum. `local` are this server's damaged replicas of it."""
    position, usable = reader.position_of(order.handle), list(local)
    if position in reader.parity_positions:
        yield from parity_blocks(reader, position)
        return
    for offset in range(0, order.length, BLOCK_SIZE):
        try:
            (data,) = reader.data((position,), offset, order.length)
        except errors.ChunkCorrupt, errors.ChunkNotFound:
            # The reader uses only one quarantined file, and none that has lost its checksum list.
            if (block := _good_block(usable, offset, min(BLOCK_SIZE, order.length - offset))) is None:
                raise
            yield block
        else:
            yield data, block_checksums(data)


def _good_block(sources: list[BlockSource], offset: int, size: int) -> tuple[bytes, bytes] | None:
    """Return one block and its checksum. A source that fails for another reason than a bad sector is dropped."""
    found: dict[bytes, bytes] = {}  # actual checksum -> data
    expected = b""
    for source in tuple(sources):
        try:
            data, stored = source(offset, size)
        except errors.DiskFailed:
            continue
        except errors.DfsError:
            sources.remove(source)
            continue
        expected = expected or stored
        if len(data) == size:
            found.setdefault(block_checksums(data), data)
        if expected in found:
            return found[expected], expected
    if found and not expected:  # no replica has a checksum list, so only the chunk's CRC can verify the block
        checksum = next(iter(found))
        return found[checksum], checksum
    return None


@contextlib.contextmanager
def file_sources(paths: Iterable[Path], order: CopyReplica) -> Iterator[list[BlockSource]]:
    """Open this server's damaged replicas of a chunk. They may be truncated or lack a valid checksum list."""
    with contextlib.ExitStack() as stack:
        sources = []
        for path in paths:
            try:
                fd = stack.enter_context(opened_fd(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK))
            except OSError:
                continue
            footer = None
            with contextlib.suppress(OSError, errors.DfsError):
                footer = read_open_footer(fd, order.handle)[0]
            if footer is None or (footer.length, footer.crc) == (order.length, order.crc):
                sources.append(_file_source(fd, footer))
        yield sources


def _file_source(fd: int, footer: Footer | None) -> BlockSource:
    def read(offset: int, size: int) -> tuple[bytes, bytes]:
        data = b""
        with contextlib.suppress(OSError):  # a bad sector; the checksum is still of use
            data = os.pread(fd, size, offset)
        return data, b"" if footer is None else checksums_of(footer, offset, size)

    return read
