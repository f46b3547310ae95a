"""Sorted pages of a directory. The masters list by ascending name, so any other order scans the whole directory.

An entry whose size or time changes between two pages can be missed or repeated.
"""

import heapq
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from dfs.net.parts import FileStatus
from dfs.web.errors import WebError, bad_request

SORTED_ENTRIES_MAX: Final = 250_000  # each page reads them all from the leader
_VALUES: Final[dict[str, Callable[[FileStatus], int]]] = {
    "name": lambda _: 0,
    "size": lambda entry: entry.size,
    "time": lambda entry: entry.mtime_ns,
}


@dataclass(frozen=True, slots=True)
class Order:
    """A sort order and a position in it. Names break ties, so an unchanged entry is on exactly one page."""

    column: str = "name"
    is_descending: bool = False
    after: str = ""  # the name of the last entry of the previous page
    after_value: int = 0  # its size or time

    @classmethod
    def parse(cls, query: Mapping[str, str]) -> Order:
        column, direction, value = query.get("sort", "name"), query.get("order", "asc"), query.get("after_value", "0")
        if column not in _VALUES or direction not in ("asc", "desc"):
            raise bad_request("the parameter `sort` must be name, size or time, and `order` must be asc or desc")
        if not re.fullmatch(r"-?[0-9]{1,30}", value):
            raise bad_request("the parameter `after_value` must be a number")
        return cls(column, direction == "desc", query.get("after", ""), 0 if column == "name" else int(value))

    @property
    def needs_scan(self) -> bool:
        return self.column != "name" or self.is_descending

    def _key(self, entry: FileStatus) -> tuple[int, str]:
        return _VALUES[self.column](entry), entry.path

    def cursor(self, entry: FileStatus) -> dict[str, str]:
        """Return the parameters of the page after `entry`. They are text, because JavaScript rounds large numbers."""
        return {"after": entry.path} | ({} if self.column == "name" else {"after_value": str(self._key(entry)[0])})

    def select(
        self, entries: Iterable[FileStatus], count: int, matches: Callable[[FileStatus], bool] = lambda _: True
    ) -> list[FileStatus]:
        """Return the first `count` matches after the position. No more than that many are kept in memory."""
        start = self.after_value, self.after

        def is_ahead(number: int, entry: FileStatus) -> bool:
            if number > SORTED_ENTRIES_MAX:
                message = (
                    f"a directory of more than {SORTED_ENTRIES_MAX:,} entries can be sorted only by ascending name"
                )
                raise WebError(400, "limit_exceeded", message)
            return not self.after or (self._key(entry) < start if self.is_descending else self._key(entry) > start)

        ahead = (entry for number, entry in enumerate(entries, 1) if is_ahead(number, entry) and matches(entry))
        return (heapq.nlargest if self.is_descending else heapq.nsmallest)(count, ahead, key=self._key)
