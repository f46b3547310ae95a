"""Filters a directory by a part of its entries' names, ignoring case and Unicode form."""

import unicodedata
from collections.abc import Callable, Iterable
from typing import Final

from dfs.net.parts import FileStatus

FILTERED_ENTRIES_MAX: Final = 10_000  # that one request reads in name order; the page then sends another


def _folded(text: str) -> str:
    """The result is composed, so that `e` matches no form of `é`."""
    return unicodedata.normalize("NFKC", unicodedata.normalize("NFKD", text).casefold())


def name_filter(text: str) -> Callable[[FileStatus], bool]:
    """Return a test of whether an entry's name contains `text`. No character is a wildcard."""
    part = _folded(text)
    return lambda entry: not part or part in _folded(entry.path)


def first_matches(
    entries: Iterable[FileStatus], matches: Callable[[FileStatus], bool], count: int
) -> tuple[list[FileStatus], FileStatus | None]:
    """Return up to `count` matches, and the entry after which the search continues, or None at the end.

    The search stops at `FILTERED_ENTRIES_MAX`, so there may be more matches even if it has found none.
    """
    found: list[FileStatus] = []
    for number, entry in enumerate(entries, 1):
        if matches(entry):
            if len(found) == count:
                return found, found[-1]
            found.append(entry)
        if number == FILTERED_ENTRIES_MAX:
            return found, entry
    return found, None
