"""Reed-Solomon coding of one stripe: the blocks at the same offset in all members of a group.

Parity i is the sum over j of data j / ((k + i) XOR j), in GF(2^8) with the polynomial 0x11D. This formula is the stored
format. Only this module imports pyeclib, whose ISA-L backend computes it.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Final

lazy from pyeclib import ec_iface

from dfs.errors import DfsError, InternalError, Unsupported
from dfs.rules.checksum import BLOCK_SIZE, Buffer
from dfs.rules.erasure import DATA_COUNT_MAX, PARITY_COUNT_MAX, Code
from dfs.runtime.log import get_logger
from dfs.system.allocator import retain_buffers

_POLYNOMIAL: Final = 0x11D
_VECTOR_SIZE: Final = 32  # bytes per member in the self-check, repeated to fill a block

log = get_logger(__name__)


class Codec:
    """Codes blocks by position: 0 to k - 1 for data, then parity. Short blocks are padded with zeros. Thread-safe."""

    def __init__(self, code: Code) -> None:
        """Raise `Unsupported` if pyeclib is unavailable or does not compute the stored format."""
        self._code = code
        try:
            make_driver = ec_iface.ECDriver  # this imports the library
        except (ImportError, OSError) as error:
            raise _unavailable(str(error)) from None
        try:
            self._driver = make_driver(k=code.data_count, m=code.parity_count, ec_type="isa_l_rs_cauchy")
            # pyeclib needs its fragment headers. They differ between its releases, so they are not stored.
            self._headers = [it[:-BLOCK_SIZE] for it in self._driver.encode(bytes(code.data_count * BLOCK_SIZE))]
        except ec_iface.ECDriverError as error:
            raise _unavailable(str(error)) from None
        self._fragment_size = len(self._headers[0]) + BLOCK_SIZE
        self._check_known_vector()

    def encode(self, data: Sequence[bytes], position: int) -> bytes:
        """Return the parity block at `position` for up to k data blocks."""
        stripe = b"".join(map(padded, data)).ljust(self._code.data_count * BLOCK_SIZE, b"\0")
        try:
            return self._driver.encode(stripe)[position][-BLOCK_SIZE:]
        except ec_iface.ECDriverError as error:
            raise InternalError(f"pyeclib could not encode a stripe: {error}") from None

    def decode(self, blocks: Mapping[int, Buffer], position: int) -> bytes:
        """Return the block at `position` from k others. Wrong input gives wrong output, so the caller must verify."""
        fragments = [
            (self._headers[index] + block).ljust(self._fragment_size, b"\0") for index, block in blocks.items()
        ]
        try:
            return self._driver.reconstruct(fragments, [position])[0][-BLOCK_SIZE:]
        except ec_iface.ECDriverError as error:
            raise InternalError(f"pyeclib could not decode a stripe: {error}") from None

    def _check_known_vector(self) -> None:
        count, width = self._code.data_count, self._code.width
        vector = [bytes(range(index * _VECTOR_SIZE, (index + 1) * _VECTOR_SIZE)) for index in range(count)]
        vector += [_parity_by_formula(vector, position) for position in range(count, width)]
        blocks = [part * (BLOCK_SIZE // _VECTOR_SIZE) for part in vector]
        encoded = [self.encode(blocks[:count], position) for position in range(count, width)]
        survivors = {position: blocks[position] for position in range(width - count, width)}
        if encoded != blocks[count:] or self.decode(survivors, 0) != blocks[0]:
            raise _unavailable(f"its result for a known vector is wrong with the code {self._code}")


@functools.cache
def codec_for(code: Code) -> Codec:
    retain_buffers()  # each stripe allocates and frees several blocks, also inside the library
    return Codec(code)


@functools.cache
def codec_error() -> str:
    """Return why this process cannot encode or decode, or "" if it can."""
    try:
        Codec(Code(DATA_COUNT_MAX, PARITY_COUNT_MAX))
    except DfsError as error:
        log.error("codec_unusable", reason=error.message)
        return error.message
    return ""


def padded(block: bytes) -> bytes:
    return block.ljust(BLOCK_SIZE, b"\0")


def _unavailable(reason: str) -> Unsupported:
    return Unsupported(
        f"erasure coding needs pyeclib with ISA-L, which this chunk server cannot use ({reason}); "
        "install the pyeclib wheel, version 1.8 or later, and restart the server"
    )


def _parity_by_formula(data: Sequence[bytes], position: int) -> bytes:
    parity = bytearray(_VECTOR_SIZE)
    for index, part in enumerate(data):
        inverse = next(value for value in range(256) if _multiply(value, position ^ index) == 1)
        for offset, byte in enumerate(part):
            parity[offset] ^= _multiply(byte, inverse)
    return bytes(parity)


def _multiply(left: int, right: int) -> int:
    product = 0
    while right:
        if right & 1:
            product ^= left
        left, right = left << 1 ^ (_POLYNOMIAL if left & 0x80 else 0), right >> 1
    return product
