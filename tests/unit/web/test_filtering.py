"""Tests of the filter of a directory."""

import random
from itertools import count

import pytest

from dfs.net.parts import FileStatus, Kind
from dfs.web.filtering import FILTERED_ENTRIES_MAX, first_matches, name_filter


def entry(name):
    return FileStatus(name, Kind.FILE, 0, 0, 0, 1, 1, 1, 0)


@pytest.mark.parametrize(
    ("text", "name", "is_match"),
    [
        ("img_3", "IMG_3.jpg", True),
        ("3.JPG", "IMG_3.jpg", True),
        ("CAF\xc9", "le cafe\u0301", True),
        ("cafe\u0301", "CAF\xc9", True),
        ("strasse", "Stra\xdfe", True),
        ("a1", "\uff21\uff11", True),
        ("\ud55c", "\u1112\u1161\u11ab\u1100\u1173\u11af", True),
        ("cafe", "cafe\u0301", False),
        ("cafe", "caf\xe9", False),
        ("*.jpg", "a.jpg", False),
        ("a.c", "abc", False),
    ],
)
def test_filter_ignores_only_case_and_unicode_form(text, name, is_match):
    assert name_filter(text)(entry(name)) is is_match


def test_search_without_a_match_stops_at_the_limit():
    endless = (entry(str(number)) for number in count(1))
    assert first_matches(endless, name_filter("x"), 5) == ([], entry(str(FILTERED_ENTRIES_MAX)))


@pytest.mark.parametrize("share", [0, 0.1, 0.5, 1])
def test_pages_add_up_to_the_matches(monkeypatch, share):
    monkeypatch.setattr("dfs.web.filtering.FILTERED_ENTRIES_MAX", 7)
    draw = random.Random(0)
    entries = [entry(f"{number:03}{'x' if draw.random() < share else ''}") for number in range(200)]
    found, last = first_matches(entries, name_filter("x"), 3)
    while last:
        page, last = first_matches(entries[entries.index(last) + 1 :], name_filter("x"), 3)
        assert len(page) <= 3
        found += page
    assert found == [one for one in entries if one.path.endswith("x")]
