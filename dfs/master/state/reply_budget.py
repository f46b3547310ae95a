"""The limit on the bytes of a page, for every listing that a master returns.

Entries are measured by encoding them, so that no field can be overlooked. A page ends with the entry that exhausts the
budget, so it is never empty. A page can therefore be shorter than requested; only its cursor or its `has_more` flag
tells a client that it is the last.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

import msgspec

REPLY_SIZE_MAX = 1024 * 1024  # bytes; an eighth of a frame's header, which leaves room for the tokens of an access key
_ENTRY_SIZE_MAX: Final = 32 * 1024  # a status with the longest path, link target and extended attributes
_encode: Final = msgspec.msgpack.Encoder().encode


class ReplyBudget:
    """The room that is left in one reply."""

    __slots__ = ("is_spent", "room")

    def __init__(self) -> None:
        self.room, self.is_spent = REPLY_SIZE_MAX, False

    def spend[T](self, value: T) -> T:
        """Charge the encoded size of a part of the reply, and return it."""
        self.room -= len(_encode(value))
        self.is_spent = self.room <= 0
        return value


def first_page[T](entries: Iterable[T], limit: int) -> tuple[tuple[T, ...], bool]:
    """Return up to `limit` entries that fit in a reply, and whether more follow. Only one further entry is consumed."""
    budget, rest = ReplyBudget(), iter(entries)
    page: list[T] = []
    while len(page) < limit and not budget.is_spent:
        count = min(limit - len(page), budget.room // _ENTRY_SIZE_MAX or 1)  # one encoding for as many as surely fit
        page += budget.spend(batch := tuple(islice(rest, count)))
        if len(batch) < count:
            return tuple(page), False
    return tuple(page), next(rest, None) is not None
