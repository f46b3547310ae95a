"""Filter rules and pattern files. tests/differential/test_sync.py compares generated patterns with rsync."""

import itertools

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
def test_pattern_file_is_read_as_utf8_or_by_its_byte_order_mark(encoding: str, mark: str, newline: str) -> None:
    content = newline.join([f"{mark}*.log", "", "# comment", "; comment", " \t", "+ café/", "a#b"]).encode(encoding)
    if encoding.startswith("utf-32") or (encoding != "utf-8" and not mark):
        with pytest.raises(InvalidArgument, match="save it as UTF-8"):
            read_patterns(content)
    else:
        assert read_patterns(content) == [(1, "*.log"), (6, "+ café/"), (7, "a#b")]


@pytest.mark.parametrize(
    "content", [b"a\ncaf\xe9\n", b"a\0b\0c.txt\0long name\0", b"a\0b\nc\n", "a\nb".encode("utf-16")[:-1]], ids=repr
)
def test_pattern_file_that_would_be_misread_is_refused(content: bytes) -> None:
    with pytest.raises(InvalidArgument):
        read_patterns(content)


ON_WINDOWS = [
    (r"src\private", "src/private", True),
    (r"src\\private", "a/src/private", True),
    (r"- src\private", "src/private", True),
    ("node_modules\\", "a/node_modules", True),
    (r"\build", "build", True),
    (r"\build", "a/build", False),
    (r"src\*.tmp", "src/a.tmp", True),
    (r"**\obj\**", "a/obj/b/c", True),
    (r"src\[ab]?", "src/az", True),
    (r"src\Photos \[2020\]", "src/Photos [2020]", True),
    (r"Photos \[2020]", "Photos [2020]", True),
    (r"\#*", "#draft#", True),
    ("*.tmp", "B.TMP", True),
    (r"src\Ärger", "SRC/ärger", True),
    ("[A-Z]*", "lower", False),
    ("[!a-z]*", "Upper", True),
    ("a:b", "a:b", True),
    ("~/", "~", True),
    ("~$*", "~$a.docx", True),
    ("'90s", "'90s", True),
    ('*"*', 'a"b', True),
    (r".git\..x", ".git/..x", True),
]
REFUSED_ON_WINDOWS = [r"C:\w\Cache", "c:/w", "C:", r"\\server\share\x", r"\\?\C:\w", r"~\Cache", r".\src\private"]
REFUSED_ON_WINDOWS += ["./src", r"..\src", r"a\..\b", "'*.txt'", '"*.txt"', 'my dir"', 'my dir" --dry-run', r"+ C:\w"]


@pytest.mark.parametrize(("pattern", "path", "is_excluded"), ON_WINDOWS)
def test_windows_accepts_backslashes_and_any_case(pattern: str, path: str, is_excluded: bool) -> None:
    assert Rules([Rule(pattern, False)], is_windows=True).excludes(path, is_directory=True) is is_excluded


@pytest.mark.parametrize(("pattern", "path", "is_directory", "is_excluded"), PATTERNS)
def test_windows_also_matches_as_in_rsync(pattern: str, path: str, is_directory: bool, is_excluded: bool) -> None:
    assert Rules([Rule(pattern, False)], is_windows=True).excludes(path, is_directory=is_directory) is is_excluded


@pytest.mark.parametrize("pattern", REFUSED_ON_WINDOWS)
def test_only_windows_refuses_quotes_and_paths_outside_the_transfer(pattern: str) -> None:
    assert Rules([Rule(pattern, False)])
    with pytest.raises(InvalidArgument, match=r"matches nothing|contains its quotes"):
        Rules([Rule(pattern, False)], is_windows=True)


def test_other_systems_distinguish_case_and_have_no_second_separator() -> None:
    rules = Rules([Rule("*.tmp", False), Rule(r"src\private", False)])
    assert not any(rules.excludes(path, is_directory=True) for path in ("B.TMP", "src/private"))


def test_ignoring_case_only_excludes_more() -> None:
    rules = Rules([Rule(r"src\keep.tmp", True), Rule("*.tmp", False)], is_windows=True)
    paths = ("src/keep.tmp", "src/KEEP.TMP", "src/KEEP.tmp", "src/B.TMP")
    assert [rules.excludes(path, is_directory=False) for path in paths] == [False, False, True, True]


@pytest.mark.parametrize("pattern", ["*0" * 20 + "*1", "**0" * 20 + "**1", "**0*0*/" * 20 + "1", "*0?" * 20 + "[1]"])
@pytest.mark.parametrize("is_windows", [False, True])
def test_pattern_with_many_stars_does_not_backtrack(pattern: str, is_windows: bool) -> None:
    rules = Rules([Rule(pattern, False)], is_windows=is_windows)
    assert not rules.excludes("/".join(["1" + "0" * 100] * 40), is_directory=False)  # backtracking would never end


def test_the_first_rule_decides_among_literals_and_wildcards() -> None:
    patterns = ["b", "b/", "a/b", "/a/b", "/a/b/", "*b", "a/?", "/b", "x*"]
    for first, second in itertools.product(patterns, repeat=2):
        for path, is_directory in itertools.product(["b", "a/b", "c/a/b"], [False, True]):
            first_matches, second_matches = (
                Rules([Rule(it, False)]).excludes(path, is_directory=is_directory) for it in (first, second)
            )
            rules = Rules([Rule(first, True), Rule(second, False)])
            assert rules.excludes(path, is_directory=is_directory) == (second_matches and not first_matches)
