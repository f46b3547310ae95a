"""The packed extent list of a file: an immutable bytes object, shared by files with the same content.

A list has one of four forms:

- Empty, for an empty file.
- A single chunk handle, for a file that is exactly one chunk. This is by far the most common form, and it takes no
  extra memory because the object is the chunk map's own key.
- `RECORD`s in file order. Each stores the file offset at which its extent *ends*, so no lookup has to sum lengths.
- `PAGED`, a reference to a tree of pages (dfs.master.state.file_extents). The other three forms are *flat*.

Only `count`, `weight`, `is_paged` and `layout_revision` accept a paged list.

A record with the handle `HOLE` has no chunk and reads as zeros.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from dfs.master.state.views import Extent
from dfs.rules.ids import ID_SIZE, ChunkHandle

EMPTY = b""
EXTENTS_MAX = 262_144  # per flat list: 7 MiB when packed, or 16 TiB of data in 64 MiB chunks
HOLE = ChunkHandle(bytes(ID_SIZE))  # never allocated to a chunk
RECORD = struct.Struct("<16sIQ")  # handle, offset in the chunk, end offset in the file
PAGED = struct.Struct("<QQQ")  # number of the root page, extent count, layout revision
type Packable = tuple[ChunkHandle, int, int]  # handle, offset in the chunk, length; an `Extent` qualifies
_END = struct.Struct("<Q")


def pack(extents: Sequence[Packable], start: int = 0) -> bytes:
    """Return the records of extents that begin at file offset `start`."""
    records = bytearray(RECORD.size * len(extents))
    position = 0
    for handle, offset, length in extents:
        start += length
        RECORD.pack_into(records, position, handle, offset, start)
        position += RECORD.size
    return bytes(records)


def count(packed: bytes) -> int:
    if len(packed) == ID_SIZE:
        return 1
    return int(PAGED.unpack(packed)[1]) if len(packed) == PAGED.size else len(packed) // RECORD.size


def is_paged(packed: bytes) -> bool:
    return len(packed) == PAGED.size


def weight(packed: bytes) -> int:
    """Return the number of references that change when a list is copied or released."""
    return 1 if is_paged(packed) else count(packed)


def layout_revision(packed: bytes) -> int:
    """Return the ID that a list got when compaction last changed its extents but not the file's revision, or 0.

    Clients that page by extent index see it as the file's revision (dfs.master.files.retained_extents).
    """
    return int(PAGED.unpack(packed)[2]) if is_paged(packed) else 0


def expand(packed: bytes, size: int) -> bytes:
    """Expand an extent list that is a bare chunk handle into one full record of `size` bytes; return others as is."""
    return RECORD.pack(packed, 0, size) if len(packed) == ID_SIZE else packed


def end(packed: bytes) -> int:
    """Return the file offset at which a non-empty list of records ends."""
    return int(_END.unpack_from(packed, len(packed) - _END.size)[0])


def handles(packed: bytes) -> Iterator[ChunkHandle]:
    """Yield the chunk handle of each extent in file order, skipping holes."""
    if len(packed) == ID_SIZE:
        yield ChunkHandle(packed)
    else:
        for record in RECORD.iter_unpack(packed):
            if record[0] != HOLE:
                yield ChunkHandle(record[0])


def hole_size(packed: bytes) -> int:
    """Return the number of bytes in holes. The cost depends on the number of holes, not of extents."""
    total, position = 0, packed.find(HOLE) if len(packed) > ID_SIZE else -1
    while position >= 0:
        if not position % RECORD.size:
            start = _END.unpack_from(packed, position - _END.size)[0] if position else 0
            total += RECORD.unpack_from(packed, position)[2] - start
        position = packed.find(HOLE, position - position % RECORD.size + RECORD.size)
    return total


def holes_in(extents: Iterable[Packable]) -> int:
    """Return the number of bytes in the holes among unpacked extents."""
    return sum([length for handle, _, length in extents if handle == HOLE])


def window(packed: bytes, size: int, first: int, limit: int) -> tuple[int, tuple[Extent, ...]]:
    """Return the file offset of extent `first` and up to `limit` extents from there. `size` is the file size."""
    packed = expand(packed, size)
    total = len(packed) // RECORD.size
    first = min(first, total)
    start = offset = _END.unpack_from(packed, first * RECORD.size - _END.size)[0] if first else 0
    found: list[Extent] = []
    for handle, chunk_offset, end in RECORD.iter_unpack(
        packed[first * RECORD.size : min(total, first + limit) * RECORD.size]
    ):
        found.append(Extent(ChunkHandle(handle), chunk_offset, end - start))
        start = end
    return offset, tuple(found)


def split_last(packed: bytes, limit: int) -> tuple[bytes, bytes]:
    """Split off the last `limit` extents; return (remaining extents, last extents)."""
    if count(packed) <= limit:
        return EMPTY, packed
    keep = len(packed) - limit * RECORD.size
    return packed[:keep], packed[keep:]


class Split(NamedTuple):
    """An extent list split around a byte range that is to be replaced.

    `before` and `after` are the surviving parts of the extents that straddle the start and the end of the range. Each
    is None if that edge falls on an extent boundary.
    """

    head: bytes  # records of the extents that end at or before the range
    before: Extent | None
    removed: tuple[Extent, ...]  # all extents that overlap the range, in full
    after: Extent | None
    tail: bytes  # records of the extents that start at or after the end of the range, with unchanged file offsets


def index_at(packed: bytes, offset: int) -> int:
    """Return the index of the first record that ends after file offset `offset`, by binary search."""
    low, high = 0, len(packed) // RECORD.size
    while low < high:
        middle = (low + high) // 2
        if _END.unpack_from(packed, (middle + 1) * RECORD.size - _END.size)[0] > offset:
            high = middle
        else:
            low = middle + 1
    return low


def split(packed: bytes, size: int, start: int, stop: int) -> Split:
    """Split the extent list of a `size`-byte file around [`start`, `stop`), where 0 <= start <= stop <= size."""
    packed = expand(packed, size)
    first = index_at(packed, start)
    last = index_at(packed, stop - 1) + 1 if stop > start else first
    if start == stop < size and start > (end(packed[: first * RECORD.size]) if first else 0):
        last += 1  # an empty range removes no bytes but still splits the extent that contains it
    begin, removed = window(packed, size, first, last - first) if last > first else (start, ())
    before = after = None
    if removed and begin < start:
        before = removed[0]._replace(length=start - begin)
    finish = begin + sum(extent.length for extent in removed)
    if removed and finish > stop:
        kept, edge = finish - stop, removed[-1]
        offset = 0 if edge.handle == HOLE else edge.chunk_offset + edge.length - kept
        after = Extent(edge.handle, offset, kept)
    return Split(packed[: first * RECORD.size], before, removed, after, packed[last * RECORD.size :])


def to_json(packed: bytes, size: int) -> list[list[Any]]:
    """Return a flat list as in an export: [chunk handle, offset, length] for each extent."""
    _, found = window(packed, size, 0, count(packed))
    return [[handle.hex(), offset, length] for handle, offset, length in found]


def from_json(listed: list[list[Any]]) -> list[Extent]:
    return [Extent(ChunkHandle(bytes.fromhex(chunk)), offset, length) for chunk, offset, length in listed]
