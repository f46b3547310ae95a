"""Tests of the sorted pages of a directory."""

import random

import pytest

from dfs.net.parts import FileStatus, Kind
from dfs.web.errors import WebError
from dfs.web.sorting import Order

DRAW = random.Random(0)
ENTRIES = [  # with many ties, times before 1970, and sizes that a double cannot tell apart
    FileStatus(f"{number:02}", Kind.FILE, 2**60 + DRAW.randrange(4), 0, DRAW.randrange(-2, 3), number, 1, 1, 0)
    for number in range(40)
]


@pytest.mark.parametrize("direction", ["asc", "desc"])
@pytest.mark.parametrize(("column", "attribute"), [("name", "path"), ("size", "size"), ("time", "mtime_ms")])
def test_pages_add_up_to_the_sorted_directory(column, attribute, direction):
    query, listed = {"sort": column, "order": direction}, []
    for _ in range(7):
        order = Order.parse(query)
        if page := order.select(ENTRIES, 7):
            listed, query = listed + page, query | order.cursor(page[-1])
    ascending = sorted(ENTRIES, key=lambda entry: getattr(entry, attribute))
    assert listed == (ascending if direction == "asc" else ascending[::-1])


@pytest.mark.parametrize("query", [{"sort": "owner"}, {"order": "up"}, {"after_value": "1.5"}, {"after_value": ""}])
def test_bad_parameters_are_refused(query):
    with pytest.raises(WebError, match="must be"):
        Order.parse(query)


def test_too_large_a_directory_is_refused_instead_of_partly_sorted(monkeypatch):
    monkeypatch.setattr("dfs.web.sorting.SORTED_ENTRIES_MAX", 39)
    assert Order("size").select(ENTRIES[:39], 1)
    with pytest.raises(WebError, match="more than 39 entries"):
        Order("size").select(ENTRIES, 1)
