"""End-to-end CRC32C checksums over 64 KiB blocks, computed by the writer and verified by the reader.

A checksum list is `bytes` with one little-endian u32 per block. The last block may be short. Empty data has an empty
list.
"""

import struct
from array import array
from collections.abc import Callable
from functools import cache, lru_cache
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec

lazy from crc32c import crc32c as public_crc32c

BLOCK_SIZE = 64 * 1024  # bytes covered by one CRC
CRC_SIZE = 4  # bytes of one stored CRC

type Buffer = bytes | bytearray | memoryview


def _load_crc32c() -> Callable[..., int]:
    """Load `crc32c` directly from its extension module.

    Importing the package would load importlib.metadata and the email parser, a fifth of the run time of `dfs ls`.
    """
    package = find_spec("crc32c")
    extension = PathFinder.find_spec("crc32c._crc32c", package.submodule_search_locations) if package else None
    if extension is None or extension.loader is None:
        return public_crc32c  # the layout of the package has changed
    module = module_from_spec(extension)
    extension.loader.exec_module(module)
    function: Callable[..., int] = module.crc32c
    return function


crc32c = _load_crc32c()  # (data, crc = 0): the CRC32C (Castagnoli) of `data`, continued from `crc`


def block_count(size: int) -> int:
    return -(-size // BLOCK_SIZE)


def block_checksums(data: Buffer) -> bytes:
    """Return the packed CRC32Cs of the 64 KiB blocks of `data`, which starts on a block boundary."""
    view = memoryview(data)
    size = len(view)
    if size <= BLOCK_SIZE:
        return struct.pack("<I", crc32c(view)) if size else b""
    crcs = [crc32c(view[start : start + BLOCK_SIZE]) for start in range(0, size, BLOCK_SIZE)]
    return struct.pack(f"<{len(crcs)}I", *crcs)


def first_bad_block(data: Buffer, checksums: Buffer) -> int | None:
    """Return the index of the first block of `data` that fails its checksum, or None if all match.

    If the list is too short or too long, the first block without a counterpart fails.
    """
    actual = block_checksums(data)
    if actual == checksums:
        return None
    for index in range(max(len(actual), len(checksums)) // CRC_SIZE + 1):
        here = slice(index * CRC_SIZE, (index + 1) * CRC_SIZE)
        if actual[here] != bytes(checksums[here]):
            return index
    return None  # pragma: no cover - unequal lists differ somewhere


# Combining: crc(A + B) = crc(A) * x^(8 |B|) + crc(B) over GF(2)[x] modulo the Castagnoli polynomial, in the reflected
# bit order (bit 31 is x^0). Source: the zlib crc32_combine technique by M. Adler, reimplemented for CRC32C.
_POLYNOMIAL = 0x82F63B78
_ONE = 1 << 31


def _multiply(a: int, b: int) -> int:
    product = 0
    while a:
        if a & _ONE:
            product ^= b
        a = (a << 1) & 0xFFFFFFFF
        b = (b >> 1) ^ _POLYNOMIAL if b & 1 else b >> 1
    return product


@lru_cache(maxsize=256)
def _shift(size: int) -> int:
    """Return x^(8 * size) modulo the CRC32C polynomial: the factor that shifts a CRC past `size` bytes."""
    result = _ONE
    for bit in range(size.bit_length()):
        if size >> bit & 1:
            result = _multiply(result, _power(bit))
    return result


@cache
def _power(bit: int) -> int:
    """Return `_shift(2 ** bit)`."""
    return _multiply(_power(bit - 1), _power(bit - 1)) if bit else _ONE >> 8


_STEP = 4096  # bytes; shifts by multiples of them, up to a block, have tables
_STEPS = BLOCK_SIZE // _STEP
_ZEROS = memoryview(bytes(_STEP))


@lru_cache(maxsize=BLOCK_SIZE // _STEP)
def _tables(size: int) -> tuple[list[int], ...]:
    """Return four lookup tables that shift a CRC past `size` bytes, 20 times faster than a bitwise multiply."""
    shift, tables = _shift(size), []
    for position in (0, 8, 16, 24):
        table = [0]
        for bit in range(position, position + 8):  # multiplication is linear
            product = _multiply(1 << bit, shift)
            table += [known ^ product for known in table]
        tables.append(table)
    return tuple(tables)


def combine(first: int, second: int, second_size: int) -> int:
    """Return the CRC32C of A + B from the CRC of A, the CRC of B and the size of B in bytes."""
    if second_size > BLOCK_SIZE:
        return _multiply(first, _shift(second_size)) ^ second
    if rest := second_size % _STEP:  # shift with the hardware CRC over zeros, then cancel the zeros' own CRC
        first = crc32c(_ZEROS[:rest], first) ^ crc32c(_ZEROS[:rest])
    if second_size >= _STEP:
        low, middle, high, top = _tables(second_size - rest)
        first = low[first & 255] ^ middle[first >> 8 & 255] ^ high[first >> 16 & 255] ^ top[first >> 24]
    return first ^ second


def crc_of_zeros(size: int) -> int:
    """Return the CRC32C of `size` zero bytes."""
    return _multiply(0xFFFFFFFF, _shift(size)) ^ 0xFFFFFFFF


def combine_blocks(checksums: Buffer, size: int) -> int:
    """Return the CRC32C of `size` bytes, computed from the packed CRCs of their 64 KiB blocks."""
    if not size:
        return 0
    crcs = struct.unpack(f"<{len(checksums) // CRC_SIZE}I", checksums)
    low, middle, high, top = _tables(BLOCK_SIZE)
    total = 0
    for crc in crcs[:-1]:
        total = low[total & 255] ^ middle[total >> 8 & 255] ^ high[total >> 16 & 255] ^ top[total >> 24] ^ crc
    return combine(total, crcs[-1], size - (len(crcs) - 1) * BLOCK_SIZE)


# Unaligned ranges are verified with their "edges": the CRCs of the bytes before the range in its first block, and after
# the range in its last block.

_CRC = struct.Struct("<I")
_EDGES = struct.Struct("<II")
EDGES_SIZE = _EDGES.size  # bytes of the two CRCs of one range


def covering(offset: int, length: int, size: int) -> tuple[int, int]:
    """Return [start, end) of the blocks that overlap bytes [`offset`, +`length`) of a chunk of `size` bytes."""
    end = offset + length
    return offset - offset % BLOCK_SIZE, min(size, end + -end % BLOCK_SIZE)


def edges_of(blocks: memoryview, skip: int, length: int) -> bytes:
    """Return the packed CRCs of the bytes of `blocks` before and after the range [`skip`, +`length`)."""
    return _EDGES.pack(crc32c(blocks[:skip]), crc32c(blocks[skip + length :]))


class EdgeChecksumCache:
    """A cache of each block's prefix CRCs at 4 KiB steps, recorded when the whole block was read and verified.

    With it, a server can serve a 4 KiB-aligned range without reading the rest of the block. The cached CRCs come
    from verified data, so the client still detects corruption in the range. The cache takes 64 bytes per block.
    """

    def __init__(self, size: int, checksums: Buffer) -> None:
        self._size = size
        self._checksums = checksums
        self._known = array("I")  # _STEPS values per block: a valid flag, then the prefix CRCs

    def record(self, start: int, blocks: memoryview) -> None:
        """Cache the CRCs of each 4 KiB-aligned prefix of the blocks at `start`, skipping corrupt blocks."""
        if not self._known:
            self._known = array("I", bytes(len(self._checksums) * _STEPS))
        for first in range(0, len(blocks), BLOCK_SIZE):
            block, crc, found = blocks[first : first + BLOCK_SIZE], 0, [1]
            for step in range(0, len(block), _STEP):
                crc = crc32c(block[step : step + _STEP], crc)
                found.append(crc)
            index = (start + first) // BLOCK_SIZE
            if crc == self._block_crc(index):
                del found[_STEPS:]
                self._known[index * _STEPS : index * _STEPS + len(found)] = array("I", found)

    def of(self, offset: int, length: int) -> bytes | None:
        """Return the CRCs of a block's bytes before and after a range; None if uncached or the range spans blocks."""
        index, skip = divmod(offset, BLOCK_SIZE)
        stop, size = skip + length, min(BLOCK_SIZE, self._size - offset + skip)
        if skip % _STEP or (stop % _STEP and stop != size) or stop > size or not self._known:
            return None
        first = index * _STEPS
        if not self._known[first]:
            return None
        before = self._known[first + skip // _STEP] if skip else 0
        behind = 0
        if stop < size:
            behind = combine(self._known[first + stop // _STEP], self._block_crc(index), size - stop)
        return _EDGES.pack(before, behind)

    def _block_crc(self, index: int) -> int:
        crc: int = _CRC.unpack_from(self._checksums, index * CRC_SIZE)[0]
        return crc


def first_bad_range_block(data: memoryview, offset: int, size: int, checksums: Buffer, edges: Buffer) -> int | None:
    """Verify an unaligned range. Return the index of the first overlapped block that fails, or None.

    `data` is at `offset` in a chunk of `size` bytes. `checksums` covers the blocks that it overlaps, and `edges` holds
    the CRCs of those blocks' bytes before and after the range (`edges_of`). A faulty server cannot accidentally mask
    corruption with its edges, because each block's CRC comes from the writer and matches only the original bytes,
    wherever the block is split.
    """
    start, end = covering(offset, len(data), size)
    before, behind = _EDGES.unpack(edges)
    if end - start <= BLOCK_SIZE:  # the common case
        crc = combine(crc32c(data, before), behind, end - offset - len(data))
        return None if checksums == _CRC.pack(crc) else 0
    count = block_count(end - start)
    if len(checksums) != count * CRC_SIZE:
        return 0
    position = 0
    for index, wanted in enumerate(struct.unpack(f"<{count}I", checksums)):
        block_end = min(end, start + (index + 1) * BLOCK_SIZE)
        stop = min(len(data), block_end - offset)
        crc = crc32c(data[position:stop], 0 if index else before)
        if rest := block_end - offset - stop:
            crc = combine(crc, behind, rest)
        if crc != wanted:
            return index
        position = stop
    return None
