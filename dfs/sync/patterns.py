"""Include and exclude rules with the syntax of rsync.

The first rule that matches a path decides; a path that matches no rule is included. Excluding a directory excludes
everything in it.

On Windows, a backslash also separates directories, a pattern that cannot match a relative path is refused, and a path
is also excluded if the rules exclude it without regard to case. Ignoring case thus never lets --delete remove more.
"""

import codecs
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from dfs.errors import InvalidArgument

_NAMED_CLASS: Final = r"\[:(?P<name>[^]]*):\]"
_CLASS_CHARACTER: Final = r"\\.|[^\\]"
_CLASS_MEMBER: Final = re.compile(
    rf"{_NAMED_CLASS}|(?P<first>{_CLASS_CHARACTER})(?:-(?!\])(?P<last>{_CLASS_CHARACTER}))?", re.DOTALL
)
_NAMED_CLASSES: Final = {
    "alnum": "0-9A-Za-z",
    "alpha": "A-Za-z",
    "blank": r" \t",
    "cntrl": r"\x00-\x1f\x7f",
    "digit": "0-9",
    "graph": "!-~",
    "lower": "a-z",
    "print": " -~",
    "punct": r"!-/:-@\[-`{-~",
    "space": r" \t-\r",
    "upper": "A-Z",
    "xdigit": "0-9A-Fa-f",
}
_LEXEME: Final = re.compile(r"\*+|\\.|.", re.DOTALL)
_ESCAPED_BRACKETS_OR_BACKSLASH: Final = re.compile(r"(\\\[[^\\]*\\\])|\\")
_QUOTED: Final = re.compile(r"""^'.*'$|^"|"( |$)""")  # cmd keeps single quotes, and "dir\" arrives as dir"
_OUTSIDE_TRANSFER: Final = re.compile(r"^[A-Za-z]:([\\/]|$)|^\\\\|^~[\\/].|(^|[\\/])\.\.?([\\/]|$)")
_BYTE_ORDER_MARKS: Final = (  # UTF-32 first: its little-endian mark starts with that of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


class Rule(NamedTuple):
    """The argument of one --include or --exclude option.

    The prefixes `+ ` and `- ` override `is_included`, and `!` clears all earlier rules.
    """

    pattern: str
    is_included: bool


class _Matcher(NamedTuple):
    expression: re.Pattern[str]
    is_included: bool
    is_directory_only: bool
    prefix: str  # put before the path, so that a leading `**/` also matches at the root
    directory_suffix: str  # put after the path of a directory, so that `dir/***` also matches `dir`


class Rules:
    """The ordered rules of one transfer."""

    def __init__(self, rules: Iterable[Rule] = (), *, is_windows: bool = False) -> None:
        """Raise `InvalidArgument` for an invalid pattern."""
        self._matchers: list[_Matcher] = []
        for pattern, is_included in rules:
            if pattern == "!":
                self._matchers.clear()
            elif pattern.startswith(("+ ", "- ")):
                self._add(pattern[2:], is_included=pattern[0] == "+", is_windows=is_windows)
            elif pattern:
                self._add(pattern, is_included=is_included, is_windows=is_windows)
        self._caseless = list(map(_ignoring_case, self._matchers)) if is_windows else []

    def _add(self, pattern: str, *, is_included: bool, is_windows: bool) -> None:
        readings = _windows_readings(pattern) if is_windows else [pattern]
        self._matchers += [_compile(reading, is_included=is_included) for reading in readings]

    def __bool__(self) -> bool:
        return bool(self._matchers)

    def excludes(self, path: str, *, is_directory: bool) -> bool:
        """Return whether a path, relative to the transfer root, is excluded. The caller checks its ancestors."""
        return _excludes(self._matchers, path, is_directory) or _excludes(self._caseless, path, is_directory)


EVERYTHING: Final = Rules()


def _excludes(matchers: list[_Matcher], path: str, is_directory: bool) -> bool:
    for expression, is_included, is_directory_only, prefix, directory_suffix in matchers:
        if is_directory_only and not is_directory:
            continue
        if expression.fullmatch(f"{prefix}{path}{directory_suffix if is_directory else ''}"):
            return not is_included
    return False


def _ignoring_case(matcher: _Matcher) -> _Matcher:
    return matcher._replace(expression=re.compile(matcher.expression.pattern, re.DOTALL | re.IGNORECASE))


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

    Accept UTF-8, UTF-16 and UTF-32 with any line ending. Raise `InvalidArgument` for other content: a pattern decoded
    with the wrong encoding would not match, and --delete would remove the files that it is meant to protect.
    """
    encoding = _detect_encoding(content)
    try:
        text = content.decode(encoding, "surrogateescape" if encoding == "utf-8" else "strict")
    except UnicodeDecodeError:
        raise InvalidArgument(f"the file is not valid {encoding.upper()}; save it as UTF-8") from None
    patterns = []
    for number, raw in enumerate(re.split(r"\r\n|\r|\n", text.removesuffix("\x1a")), 1):
        line = raw.lstrip("\ufeff")  # concatenated files have a byte order mark in the middle
        if not line.strip() or line.startswith(("#", ";")):
            continue
        if re.search("[\0\udc80-\udcff]", line):
            raise InvalidArgument(f"line {number} is not UTF-8 text; save the file as UTF-8")
        patterns.append((number, line))
    return patterns


def _detect_encoding(content: bytes) -> str:
    for mark, encoding in _BYTE_ORDER_MARKS:
        if content.startswith(mark):
            return encoding
    if b"\0" not in content:
        return "utf-8"
    for encoding in ("utf-16-le", "utf-16-be"):  # no byte order mark: only the right order yields line endings
        text = content.decode(encoding, "replace")
        if text.isascii() or "\n" in text or "\r" in text:
            return encoding
    raise InvalidArgument("the file contains NUL bytes; expected text with one pattern per line")


def _compile(pattern: str, *, is_included: bool) -> _Matcher:
    body = pattern.strip("/")
    if not body:
        raise InvalidArgument(f"the pattern {pattern!r} matches nothing; examples: '*.tmp', 'cache/', '/top/*.log'")
    is_anchored = pattern.startswith("/")
    # A backslash is an escape character only in a pattern that has a wildcard.
    expression = _translate(body) if re.search(r"[*?[]", body) else re.escape(body)
    matches_at_root = not is_anchored and body.startswith("**")
    if not is_anchored and not matches_at_root:
        expression = f"(?:.*/)?{expression}"
    return _Matcher(
        re.compile(expression, re.DOTALL),
        is_included,
        is_directory_only=pattern.endswith("/"),
        prefix="/" if matches_at_root else "",
        directory_suffix="/" if body.endswith("***") else "",
    )


def _translate(pattern: str) -> str:
    """Return the regular expression for a wildcard pattern."""
    parts, position = [], 0
    while match := _LEXEME.match(pattern, position):
        lexeme, position = match[0], match.end()
        if lexeme == "[" and (found := _translate_class(pattern, position)):
            part, position = found
        elif lexeme.startswith("**"):
            part = ".*"
        else:
            part = {"*": "[^/]*", "?": "[^/]"}.get(lexeme) or re.escape(lexeme[-1])
        parts.append(part)
    return "".join(parts)


def _translate_class(pattern: str, position: int) -> tuple[str, int] | None:
    """Return the regular expression for the character class whose members start at `position`, and its end.

    Return None if the class is not closed.
    """
    is_negated = pattern.startswith(("!", "^"), position)
    position += is_negated
    members: list[str] = []
    while match := _CLASS_MEMBER.match(pattern, position):
        if members and pattern[position] == "]":
            negation = "^" if is_negated else ""
            return f"(?!/)(?-i:[{negation}{''.join(members)}])", position + 1  # a class never ignores case
        position = match.end()
        if match["first"] is not None:
            first = match["first"][-1]
            last = max(first, (match["last"] or first)[-1])  # a reversed range matches only its first character
            members.append(f"\\U{ord(first):08x}-\\U{ord(last):08x}")
        elif match["name"] in _NAMED_CLASSES:
            members.append(_NAMED_CLASSES[match["name"]])
        else:
            raise InvalidArgument(
                f"unknown character class {match[0]} in the pattern {pattern!r}; use one of {', '.join(_NAMED_CLASSES)}"
            )
    return None
