"""Validates the chunks and extents of a request, and adds its chunks to the chunk map."""

from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from dfs.errors import ChunkExists, Conflict, DfsError, InvalidArgument, LimitExceeded
from dfs.master.state import error_texts
from dfs.master.state.content import extents as packing
from dfs.master.state.content.chunkmap import CHUNK_LENGTH_MAX
from dfs.master.state.content.extents import Packable
from dfs.master.state.content.inline import MEMORY_MAX
from dfs.master.state.levels import LEVEL_HOLES, LEVEL_ID_SKIPS
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.nodes import stored_size_of
from dfs.master.state.tree.quotas import Growth, growths
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, SIZE_TOTAL_MAX, NewChunk, NewExtent
from dfs.paths import ROOT
from dfs.rules.ids import ID_SIZE, ChunkHandle, ServerId, allocated_ms, id_text
from dfs.rules.small_data import INLINE_ACCEPTED_SIZE_MAX

CRC_MAX = 0xFFFFFFFF


class Content(NamedTuple):
    """Validated new content: its extents, the number of extents that use each new chunk, and the chunk lengths."""

    extents: list[Packable]
    counts: list[int]
    lengths: dict[ChunkHandle, int]

    @property
    def size(self) -> int:
        return sum(length for _, _, length in self.extents)


def check_content(
    parts: StateParts, chunks: Sequence[NewChunk], extents: Sequence[NewExtent], *, allows_unused: bool = False
) -> Content:
    """Validate a request's content: each chunk must be new, valid and used, and each extent a hole or within a chunk.

    The largest possible request, with 65,536 chunks and extents, takes 70 ms.
    """
    for what, count in (("chunks", len(chunks)), ("extents", len(extents))):
        if count > m.COMMIT_CHUNKS_MAX:
            raise LimitExceeded(error_texts.REQUEST_TOO_LARGE(count=count, what=what, limit=m.COMMIT_CHUNKS_MAX))
    validated: set[tuple[ServerId, ...]] = set()  # server lists already validated; most chunks repeat a few
    inline: list[NewChunk] = []
    for chunk in chunks:
        _check_chunk(parts, chunk)
        if chunk.content:
            inline.append(chunk)
        elif chunk.servers not in validated:
            _check_servers(parts, chunk)
            validated.add(chunk.servers)
    if inline:
        _check_inline(parts, inline)
    lengths = {chunk.handle: chunk.length for chunk in chunks}
    if len(lengths) != len(chunks):
        raise InvalidArgument(error_texts.DUPLICATE_HANDLE())
    found: list[Packable] = []
    counts = [0] * len(chunks)
    for extent in extents:
        number, offset, length = extent.chunk, extent.offset, extent.length
        if number == HOLE_NUMBER and not offset and 1 <= length <= SIZE_TOTAL_MAX and parts.level >= LEVEL_HOLES:
            found.append((packing.HOLE, 0, length))
            continue
        if not 0 <= number < len(chunks):
            raise InvalidArgument(error_texts.BAD_CHUNK_INDEX(number=number, count=len(chunks)))
        chunk = chunks[number]
        if offset < 0 or length < 1 or offset + length > chunk.length:
            raise InvalidArgument(
                error_texts.EXTENT_OUTSIDE_CHUNK(offset=offset, length=length, chunk_length=chunk.length)
            )
        counts[number] += 1
        found.append((chunk.handle, offset, length))
    if 0 in counts and not allows_unused:
        raise InvalidArgument(error_texts.UNUSED_CHUNK())
    return Content(found, counts, lengths)


def _check_chunk(parts: StateParts, chunk: NewChunk) -> None:
    handle = chunk.handle
    if len(handle) != ID_SIZE:
        raise InvalidArgument(f"chunk handle {id_text(handle[: ID_SIZE + 1])} has {len(handle)} bytes, not {ID_SIZE}")
    is_tail = parts.tails.of_handle(handle) is not None  # an open tail enters the chunk map when it is sealed
    if is_tail or handle in parts.chunks or parts.chunks.is_garbage(handle):
        text = id_text(handle)
        raise ChunkExists(error_texts.CHUNK_EXISTS(handle=text), handle=text)
    if parts.level >= LEVEL_ID_SKIPS and allocated_ms(handle) < parts.horizon_ms == parts.began_ms:
        raise Conflict(
            f"chunk {id_text(handle)} was allocated before the metadata was restored, and `dfs admin delete-strays` "
            "may have deleted its replicas; write the data again",
            given_up="yes",
        )
    if allocated_ms(handle) < parts.horizon_ms:
        raise Conflict(error_texts.CHUNK_EXPIRED(handle=id_text(handle), seconds=parts.orphan_grace_ms / 1000))
    if parts.is_abandoned(handle):
        raise Conflict(error_texts.CHUNK_ABANDONED(handle=id_text(handle)), given_up="yes")
    if not 1 <= chunk.length <= CHUNK_LENGTH_MAX:
        raise InvalidArgument(
            error_texts.BAD_CHUNK_LENGTH(handle=id_text(handle), limit=CHUNK_LENGTH_MAX, chunk_length=chunk.length)
        )
    if not 0 <= chunk.crc <= CRC_MAX:
        raise InvalidArgument(f"chunk {id_text(handle)} has the checksum {chunk.crc}, which is not a CRC32C")


def _check_inline(parts: StateParts, chunks: Sequence[NewChunk]) -> None:
    """Validate inline chunks and check that they fit within the memory limit.

    Readers verify the CRC. Verifying it here would let a master with faulty memory diverge from the others.
    """
    for chunk in chunks:
        text, size = id_text(chunk.handle), len(chunk.content)
        if size != chunk.length or chunk.servers or size > INLINE_ACCEPTED_SIZE_MAX:
            raise InvalidArgument(
                error_texts.BAD_INLINE_CHUNK(
                    handle=text,
                    size=size,
                    servers=len(chunk.servers),
                    chunk_length=chunk.length,
                    limit=INLINE_ACCEPTED_SIZE_MAX,
                )
            )
    if not parts.chunks.inline.has_room(len(chunks), sum(chunk.length for chunk in chunks)):
        raise LimitExceeded(
            error_texts.INLINE_MEMORY_FULL(limit=MEMORY_MAX),
            inline="full",
        )


def _check_servers(parts: StateParts, chunk: NewChunk) -> None:
    text, servers = id_text(chunk.handle), chunk.servers
    if not 1 <= len(servers) <= m.REPLICATION_MAX:
        raise InvalidArgument(error_texts.BAD_SERVER_COUNT(handle=text, limit=m.REPLICATION_MAX, servers=len(servers)))
    if len(set(servers)) != len(servers):
        raise InvalidArgument(error_texts.DUPLICATE_SERVER(handle=text))
    for server_id in servers:
        if server_id not in parts.servers:
            raise InvalidArgument(f"chunk {text} is on server {id_text(server_id)[:64]}, which is not registered")


def pack_new(extents: Sequence[Packable], lengths: dict[ChunkHandle, int]) -> bytes:
    """Pack extents of new chunks into an extent list, using the single-chunk form where possible."""
    if len(extents) == 1:
        handle, _, length = extents[0]
        if length == lengths.get(handle):
            return handle
    return packing.pack(extents)


def add_chunks(parts: StateParts, chunks: Sequence[NewChunk], content: Content, replication: int) -> None:
    add = parts.chunks.add
    for chunk, count in zip(chunks, content.counts, strict=True):
        add(chunk.handle, chunk.length, chunk.crc, chunk.servers, replication, count, chunk.content)


def add_unreferenced(parts: StateParts, chunks: Sequence[NewChunk]) -> None:
    """Add validated chunks to the chunk map. The same command must go on to reference each of them."""
    for chunk in chunks:
        parts.chunks.add(chunk.handle, chunk.length, chunk.crc, chunk.servers, content=chunk.content)


def require_unreserved(parts: StateParts, writes: Iterable[tuple[str, int]], costly: Container[int] = ()) -> None:
    """Raise `TailOpen` if a batch may need quota that tails reserve. Call this before its chunks are added.

    A batch that is partly applied cannot be proposed again, so this check comes first and errs on the side of sealing.
    Each write is a path and the most stored bytes that it adds there. The hard links of the `costly` ones are ignored.
    """
    if not (parts.quotas and parts.quotas.tails_yield and parts.tails.reserved(ROOT)):
        return
    found: list[Growth] = []
    freed_size = 0
    for index, (path, stored_size) in enumerate(writes):
        with suppress(DfsError):  # reported later as the failure of this write
            resolved = parts.namespace.look(path, parents=True, with_aliases=index not in costly)
            found += growths(resolved, 0, stored_size)
            if resolved.node is not None:
                freed_size += stored_size_of(resolved.node) * (1 + len(resolved.aliases))
    parts.quotas.require_unreserved(found, freed_size)
