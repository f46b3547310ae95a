"""Include and exclude rules with the syntax of rsync.

The first rule that matches a path decides; a path that matches no rule is included. Excluding a directory excludes
everything in it.

On Windows, a backslash also separates directories, a pattern that cannot match a relative path is refused, and a path
is also excluded if the rules exclude it without regard to case. Ignoring case thus never lets --delete remove more.
"""

import re
from collections.abc import Iterable
from functools import cached_property
from typing import Final, NamedTuple

from dfs.config import decode_text
from dfs.errors import ConfigError, InvalidArgument
from dfs.rules import wildcards

_ESCAPED_BRACKETS_OR_BACKSLASH: Final = re.compile(r"(\\\[[^\\]*\\\])|\\")
_NOT_LITERAL: Final = re.compile(r"[*?]|[\[\\].*", re.DOTALL)  # a wildcard, or everything from a class or an escape on
_QUOTED: Final = re.compile(r"""^'.*'$|^"|"( |$)""")  # cmd keeps single quotes, and "dir\" arrives as dir"
_OUTSIDE_TRANSFER: Final = re.compile(r"^[A-Za-z]:([\\/]|$)|^\\\\|^~[\\/].|(^|[\\/])\.\.?([\\/]|$)")


class Rule(NamedTuple):
    """The argument of one --include or --exclude option.

    The prefixes `+ ` and `- ` override `is_included`, and `!` clears all earlier rules.
    """

    pattern: str
    is_included: bool


class _Wildcard:
    """A pattern with wildcards, for paths that start with a slash. It is compiled only if a path may match."""

    def __init__(self, pattern: str, *, ignores_case: bool) -> None:
        body = pattern.strip("/")
        start = "/" if pattern.startswith("/") else "" if body.startswith("**") else "**/"
        self.literal = max(_NOT_LITERAL.split(body), key=len).removesuffix("/")  # every matching path contains it
        self._source = wildcards.translate(start + body, is_rsync=True)
        self._flags = re.DOTALL | (re.IGNORECASE if ignores_case else re.NOFLAG)
        self._is_directory_only = pattern.endswith("/")
        self._directory_suffix = "/" if body.endswith("***") else ""  # so that `dir/***` also matches `dir`

    @cached_property
    def _expression(self) -> re.Pattern[str]:
        return re.compile(self._source, self._flags)

    def matches(self, path: str, is_directory: bool) -> bool:
        if is_directory:
            return self._expression.match(path + self._directory_suffix) is not None
        return not self._is_directory_only and self._expression.match(path) is not None


class _Table:
    """Numbered rules. Those without wildcards are looked up, so their number does not affect the cost of a path."""

    def __init__(self, *, ignores_case: bool) -> None:
        self._ignores_case = ignores_case
        self._is_included: list[bool] = []  # by rule number
        self._literals: dict[tuple[str, bool], int] = {}  # the first rule, by pattern and whether it is for a directory
        self._depths: set[int] = set()  # the numbers of components of the literals that are not anchored
        self._wildcards: list[tuple[int, str, _Wildcard]] = []

    def _folded(self, text: str) -> str:
        return text.upper() if self._ignores_case else text

    def add(self, pattern: str, *, is_included: bool) -> None:
        number, body = len(self._is_included), pattern.strip("/")
        if not body:
            raise InvalidArgument(f"the pattern {pattern!r} matches nothing; examples: '*.tmp', 'cache/', '/top/*.log'")
        self._is_included.append(is_included)
        if wildcards.has_magic(body):  # only then is a backslash an escape character
            wildcard = _Wildcard(pattern, ignores_case=self._ignores_case)
            self._wildcards.append((number, self._folded(wildcard.literal), wildcard))
            return
        if pattern.startswith("/"):
            body = f"/{body}"
        else:
            self._depths.add(body.count("/") + 1)
        for is_directory in (True,) if pattern.endswith("/") else (True, False):
            self._literals.setdefault((self._folded(body), is_directory), number)

    def excludes(self, path: str, is_directory: bool) -> bool:
        path, count = f"/{path}", len(self._is_included)
        folded = self._folded(path)
        first = self._literals.get((folded, is_directory), count)
        for depth in self._depths:
            ending = "/".join(folded.rsplit("/", depth)[1:])
            first = min(first, self._literals.get((ending, is_directory), count))
        for number, literal, wildcard in self._wildcards:
            if literal in folded and number < first and wildcard.matches(path, is_directory):
                return not self._is_included[number]
        return first < count and not self._is_included[first]


class Rules:
    """The ordered rules of one transfer."""

    def __init__(self, rules: Iterable[Rule] = (), *, is_windows: bool = False) -> None:
        """Raise `InvalidArgument` for an invalid pattern."""
        self._tables: list[_Table] = []
        for pattern, is_included in rules:
            if pattern == "!":
                self._tables.clear()
            elif pattern.startswith(("+ ", "- ")):
                self._add(pattern[2:], is_included=pattern[0] == "+", is_windows=is_windows)
            elif pattern:
                self._add(pattern, is_included=is_included, is_windows=is_windows)

    def _add(self, pattern: str, *, is_included: bool, is_windows: bool) -> None:
        if not self._tables:
            self._tables = [_Table(ignores_case=ignores_case) for ignores_case in {False, is_windows}]
        for reading in _windows_readings(pattern) if is_windows else [pattern]:
            for table in self._tables:
                table.add(reading, is_included=is_included)

    def __bool__(self) -> bool:
        return bool(self._tables)

    def excludes(self, path: str, *, is_directory: bool) -> bool:
        """Return whether a path, relative to the transfer root, is excluded. The caller checks its ancestors."""
        for table in self._tables:  # noqa: SIM110 - a generator would slow down each entry of a transfer without rules
            if table.excludes(path, is_directory):
                return True
        return False


EVERYTHING: Final = Rules()


def check_unquoted(pattern: str) -> None:
    """Raise `InvalidArgument` for a pattern with quotes that a Windows shell has not removed."""
    if _QUOTED.search(pattern):
        raise InvalidArgument(
            f"the pattern {pattern!r} contains its quotes; on the command line, use double quotes, without a backslash"
            " before the closing one; in a file, use none"
        )


def _windows_readings(pattern: str) -> list[str]:
    r"""Return the pattern as rsync reads it and, if that differs, with its backslashes as separators.

    The pair in `src\Photos \[2020\]` stays an escape. `.\src` is refused, because tab completion writes it relative to
    the current directory, which need not be the root of the transfer.
    """
    check_unquoted(pattern)
    if _OUTSIDE_TRANSFER.search(pattern):
        raise InvalidArgument(
            f"the pattern {pattern!r} matches nothing; write the path within the copied directory, without a drive,"
            " a server, ~ or . at its start, as in src/private"
        )
    if "\\" not in pattern:
        return [pattern]
    separated = _ESCAPED_BRACKETS_OR_BACKSLASH.sub(lambda match: match[1] or "/", pattern)
    return [pattern, re.sub("/+", "/", separated)]


def read_patterns(content: bytes) -> list[tuple[int, str]]:
    """Return the line number and text of each pattern in a pattern file, without blank lines and comments.

    Raise `InvalidArgument` if `decode_text` refuses the content: a pattern decoded with the wrong encoding would not
    match, and --delete would remove the files that it is meant to protect.
    """
    try:
        text = decode_text(content).removesuffix("\x1a")  # the end-of-file mark of `copy` on Windows
    except ConfigError as error:
        raise InvalidArgument(error.message) from None
    lines = enumerate(text.split("\n"), 1)
    return [(number, line) for number, line in lines if line.strip() and not line.startswith(("#", ";"))]
