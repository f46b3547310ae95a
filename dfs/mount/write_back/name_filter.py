"""A Bloom filter of directory entries, in a fixed amount of memory. No I/O.

It tells the write-back view that a name is free in a directory which is too large to keep in memory.
"""

from collections.abc import Iterable
from typing import Final

BIT_COUNT: Final = 1 << 26  # 8 MiB; 0.1% false positives with a million names, and 7% with ten million


class NameFilter:
    """Not thread-safe. Names cannot be removed, and the hashes are valid only in this process."""

    def __init__(self) -> None:
        self._bits = bytearray()  # allocated by the first `add`

    def add(self, directory: int, names: Iterable[str]) -> None:
        if not self._bits:
            self._bits = bytearray(BIT_COUNT // 8)
        bits = self._bits
        for name in names:
            for position in _positions(directory, name):
                bits[position // 8] |= 1 << (position % 8)

    def may_have(self, directory: int, name: str) -> bool:
        """Return False if the name was certainly not added."""
        bits = self._bits
        if not bits:
            return False
        return all(bits[position // 8] & (1 << (position % 8)) for position in _positions(directory, name))


def _positions(directory: int, name: str) -> tuple[int, int]:
    """Return the two bits of an entry, one from each half of its 64-bit hash."""
    digest = hash((directory, name))
    return digest % BIT_COUNT, (digest >> 32) % BIT_COUNT
