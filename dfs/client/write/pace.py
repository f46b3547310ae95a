"""Limit the time that one chunk, pack or batch takes, because an interruption repeats those that are in flight.

A streamed chunk declares its length only when it ends, so it can end early. On a fast link, none does.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from dfs.client.local_files import PIECE_SIZE
from dfs.net.parts import NewChunk

STEP_S: Final = 8.0
FIRST_BATCH_SIZE: Final = 2 * PIECE_SIZE  # three of them at once take 25 s at 2 Mbit/s

Read = Callable[[int, int], Iterator[memoryview]]  # yields `length` bytes at `offset`, in pieces of `PIECE_SIZE`


def step_end_s() -> float:
    """Return the monotonic time at which a step that begins now is due."""
    return time.monotonic() + STEP_S


class Pace:
    """The size that one stream transfers within `STEP_S`, in whole pieces, judged by the last step of any stream."""

    def __init__(self, size_max: int, first_size: int = FIRST_BATCH_SIZE) -> None:
        self._size_max = size_max
        self.size = min(first_size, size_max)

    def record(self, size: int, began_s: float) -> None:
        """Record that `size` bytes were transferred since the monotonic time `began_s`."""
        speed = size / max(time.monotonic() - began_s, 0.001)
        self.size = min(self._size_max, max(1, round(speed * STEP_S / PIECE_SIZE)) * PIECE_SIZE)


@dataclass(frozen=True, slots=True)
class PacedPart:
    """The data of a chunk that ends after `STEP_S`, so `length` is only its upper limit."""

    offset: int
    length: int
    read: Read

    def pieces(self) -> Iterator[memoryview]:
        due_s = step_end_s()
        for piece in self.read(self.offset, self.length):
            yield piece
            if time.monotonic() >= due_s:
                return


def store_in_steps(part: PacedPart, store: Callable[[PacedPart], NewChunk]) -> Iterator[tuple[int, NewChunk]]:
    """Store all of a part in as many chunks as that needs, and yield each with its offset.

    The buffers of a tunnel accept megabytes at once, so each chunk's length also follows the speed of the last one.
    """
    offset, end, pace = part.offset, part.offset + part.length, Pace(part.length, part.length)
    while offset < end:
        began_s = time.monotonic()
        chunk = store(PacedPart(offset, min(pace.size, end - offset), part.read))
        pace.record(chunk.length, began_s)
        yield offset, chunk
        offset += chunk.length
