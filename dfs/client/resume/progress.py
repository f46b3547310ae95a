"""What the two directions share: the report of their progress, and the rule for keeping it."""

from collections.abc import Callable, Iterable
from typing import Final

from dfs.client.local_files import PIECE_SIZE
from dfs.client.parallel import Meter
from dfs.client.write.expiry import is_expiry
from dfs.errors import Conflict, LimitExceeded, NotFound, QuotaExceeded, is_out_of_space

RESUMABLE_SIZE_MIN: Final = PIECE_SIZE + 1  # a smaller file is transferred in one step


class FileProgress:
    """The bytes of one file that have been transferred, and those that an earlier transfer has saved."""

    def __init__(self, on_moved: Callable[[int], None] | None, on_saved: Callable[[int], None] | None) -> None:
        self.moved = Meter(on_moved)
        self.saved = Meter(on_saved)

    def restart(self) -> None:
        self.moved.restart()
        self.saved.restart()


def is_interruption(error: BaseException) -> bool:
    """Return whether saved data should stay. It goes if the source has changed or is gone, or if space is short."""
    if isinstance(error, Conflict):
        return is_expiry(error)
    return not (isinstance(error, NotFound | QuotaExceeded | LimitExceeded) or is_out_of_space(error))


def gaps(ranges: Iterable[range], size: int) -> list[range]:
    """Return the parts of a file of `size` bytes that sorted, disjoint ranges leave out."""
    found, position = [], 0
    for covered in ranges:
        if position < covered.start:
            found.append(range(position, covered.start))
        position = covered.stop
    return [*found, range(position, size)] if position < size else found
