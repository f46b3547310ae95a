"""Filter rules and pattern files. tests/differential/test_sync.py compares generated patterns with rsync."""

from __future__ import annotations

import pytest

from dfs.errors import InvalidArgument
from dfs.sync.patterns import Rule, Rules, read_patterns

PATTERNS = [
    ("*.tmp", "a.tmp", False, True),
    ("*.tmp", "x/a.tmp", False, True),
    ("*.tmp", "a.tmp2", False, False),
    ("cache/", "x/cache", True, True),
    ("cache/", "x/cache", False, False),
    ("/top", "top", False, True),
    ("/top", "x/top", False, False),
    ("a/b", "x/a/b", False, True),
    ("a/b", "xa/b", False, False),
    ("a/*", "a/b", False, True),
    ("/a*", "a/b", False, False),
    ("/a**", "a/b", False, True),
    ("**/a", "a", False, True),
    ("/**/a", "a", False, False),
    ("log/***", "log", True, True),
    ("log/***", "log/x/y", False, True),
    ("[ab]?", "bz", False, True),
    ("[!ab]?", "bz", False, False),
    ("[]x]", "]", False, True),
    ("[z-a]", "z", False, True),
    ("[*]", "*", False, True),
    ("[*]", "a", False, False),
    ("a.b", "axb", False, False),
    (r"Photos \[2020\]", "Photos [2020]", True, True),
    (r"what\?.txt", "what?.txt", False, True),
    (r"what\?.txt", "whats.txt", False, False),
    (r"\#*", "#draft#", False, True),
    (r"a\b", r"a\b", False, True),
    ("[[:digit:]]*", "2024.txt", False, True),
    ("[![:digit:]]*", "2024.txt", False, False),
    ("- *.log", "a.log", False, True),
    ("+ *.log", "a.log", False, False),
    ("***/cache", "cache", True, True),
    ("log/***", "log", False, False),
    ("caf?", "café", False, True),
    ("a[b", "a[b", False, True),
    ("cache//", "cache", True, True),
    ("", "a", False, False),
]


@pytest.mark.parametrize(("pattern", "path", "is_directory", "is_excluded"), PATTERNS)
def test_pattern_matches_as_in_rsync(pattern: str, path: str, is_directory: bool, is_excluded: bool) -> None:
    assert Rules([Rule(pattern, False)]).excludes(path, is_directory=is_directory) is is_excluded


def test_the_first_rule_that_matches_decides() -> None:
    rules = Rules([Rule("*/", True), Rule("*.jpg", True), Rule("*", False)])
    assert not rules.excludes("a/b", is_directory=True)
    assert not rules.excludes("a/b.jpg", is_directory=False)
    assert rules.excludes("a/b.txt", is_directory=False)


def test_exclamation_mark_clears_earlier_rules() -> None:
    rules = Rules([Rule("a", False), Rule("!", False), Rule("b", False), Rule("- !", False)])
    assert [name for name in "ab!" if rules.excludes(name, is_directory=False)] == ["b", "!"]


@pytest.mark.parametrize("pattern", ["/", "- ", "[[:digits:]]"])
def test_invalid_pattern_is_refused(pattern: str) -> None:
    with pytest.raises(InvalidArgument):
        Rules([Rule(pattern, False)])


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_pattern_file_is_read_in_any_unicode_encoding(encoding: str, mark: str, newline: str) -> None:
    content = newline.join([f"{mark}*.log", "", "# comment", "; comment", " \t", "+ café/", "a#b"]).encode(encoding)
    if encoding.startswith("utf-32") and not mark:
        with pytest.raises(InvalidArgument):
            read_patterns(content)
    else:
        assert read_patterns(content) == [(1, "*.log"), (6, "+ café/"), (7, "a#b")]


@pytest.mark.parametrize(
    "content", [b"a\ncaf\xe9\n", b"a\0b\0c.txt\0long name\0", b"a\0b\nc\n", "a\nb".encode("utf-16")[:-1]], ids=repr
)
def test_pattern_file_that_would_be_misread_is_refused(content: bytes) -> None:
    with pytest.raises(InvalidArgument):
        read_patterns(content)
