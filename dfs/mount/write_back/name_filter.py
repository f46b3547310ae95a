"""A Bloom filter of directory entries, in a fixed amount of memory. No I/O."""

from collections.abc import Iterable
from typing import Final

BIT_COUNT: Final = 1 << 26  # 8 MiB; 0.1% false positives with a million names, and 7% with ten million


class NameFilter:
    """Not thread-safe. Names cannot be removed, and the hashes are valid only in this process."""

    def __init__(self) -> None:
        self._bits = bytearray()  # until the first name

    def add(self, directory: int, names: Iterable[str]) -> None:
        bits = self._bits = self._bits or bytearray(BIT_COUNT // 8)
        for name in names:
            for position in _positions(directory, name):
                bits[position >> 3] |= 1 << (position & 7)

    def may_have(self, directory: int, name: str) -> bool:
        """Return False if the name was certainly not added."""
        bits = self._bits
        return bool(bits) and all(bits[position >> 3] >> (position & 7) & 1 for position in _positions(directory, name))


def _positions(directory: int, name: str) -> tuple[int, int]:
    number = hash((directory, name))
    return number % BIT_COUNT, (number >> 32) % BIT_COUNT
