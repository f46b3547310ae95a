"""A response body that is read in pieces, and the size of piece that suits its client."""

from collections.abc import Callable
from typing import Final, Self

PIECE_SIZE: Final = 2 * 1024 * 1024  # bytes that are read at a time for a client that keeps up
PIECE_SIZE_MIN: Final = 256 * 1024
PIECE_S: Final = 1.0  # a slower client gets what it accepts in this time


class Pieces:
    """An iterator over a byte range. It can go back, so the server need not keep what a client is not ready for.

    `read(offset, size)` may block. The constructor reads the first piece, so that an error can still get its own
    status. `check` is called before each later one, and raises if the download may not continue. `close` must not
    block.
    """

    def __init__(
        self,
        read: Callable[[int, int], bytes],
        selected: range,
        check: Callable[[], None],
        close: Callable[[], None] = lambda: None,
    ) -> None:
        self._read, self._check, self.close = read, check, close
        self._offset, self._end = selected.start, selected.stop
        self.piece_size = PIECE_SIZE
        self.on_error: Callable[[Exception], None] = lambda _: None
        self._first = read(selected.start, min(len(selected), PIECE_SIZE))

    @property
    def needs_read(self) -> bool:
        """Whether any of the remaining bytes are not in memory."""
        return self._offset + len(self._first) < self._end

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        if self._offset == self._end:
            raise StopIteration
        piece, self._first = self._first, b""
        if not piece:
            try:
                self._check()
                piece = self._read(self._offset, min(self.piece_size, self._end - self._offset))
            except Exception as error:
                self.on_error(error)
                raise
        self._offset += len(piece)
        return piece

    def go_back(self, size: int) -> None:
        """Free what is in memory, and return the last `size` bytes again."""
        self._offset, self._first = self._offset - size, b""


class Pace:
    """Chooses the size of pieces for a slow client.

    Only the time spent waiting for the client counts: smaller pieces would make a busy disk even slower.
    """

    def __init__(self) -> None:
        self.piece_size = PIECE_SIZE_MIN
        self._size, self._waited_s = 0, 0.0

    def record(self, size: int, waited_s: float) -> None:
        """Buffers accept data in bursts, so one estimate covers a whole `PIECE_S` or a whole `PIECE_SIZE`."""
        self._size, self._waited_s = self._size + size, self._waited_s + waited_s
        if self._waited_s >= PIECE_S or self._size >= PIECE_SIZE:
            count = int(self._size * PIECE_S / max(PIECE_S, self._waited_s)) // PIECE_SIZE_MIN
            self.piece_size = min(max(1, count) * PIECE_SIZE_MIN, PIECE_SIZE)
            self._size, self._waited_s = 0, 0.0
