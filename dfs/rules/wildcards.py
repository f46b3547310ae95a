"""The wildcards of all commands: `*`, `?`, `[…]` and backslash escapes, as in bash, find and rsync.

`[!…]` and `[^…]` both negate. Named classes such as `[[:digit:]]` contain only ASCII characters, and ranges follow code
points, as in the C locale. A bracket that is not closed stands for itself.
"""

import re
from typing import Final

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
_MAGIC: Final = re.compile(r"[*?\[]")


def has_magic(text: str) -> bool:
    return _MAGIC.search(text) is not None


def compile_pattern(pattern: str, *, ignores_case: bool = False) -> re.Pattern[str]:
    """Return the expression for `fullmatch`. Raise `InvalidArgument` for an unknown character class."""
    return re.compile(translate(pattern), re.DOTALL | (re.IGNORECASE if ignores_case else re.NOFLAG))


def translate(pattern: str, *, is_rsync: bool = False) -> str:
    """Return the regular expression for a pattern. It needs `re.DOTALL`.

    With `is_rsync`, only `**` matches a slash, a class never ignores case, and a reversed range matches its start.
    """
    blocks, position = [[""]], 0  # split at the stars that match a slash, and then at the other stars
    while match := _LEXEME.match(pattern, position):
        lexeme, position = match[0], match.end()
        if lexeme == "[" and (found := _translate_class(pattern, position, is_rsync=is_rsync)):
            members, position = found
            blocks[-1][-1] += f"(?!/)(?-i:[{members}])" if is_rsync else f"[{members}]"
        elif lexeme == "?":
            blocks[-1][-1] += "[^/]" if is_rsync else "."
        elif lexeme == "*" and is_rsync:
            blocks[-1].append("")
        elif lexeme.startswith("*"):
            blocks.append([""])
        else:
            blocks[-1][-1] += re.escape(lexeme[-1])
    blocks[-1][-1] += r"\Z"
    return _join(".*?", [_join("[^/]*?", block) for block in blocks])


def _join(star: str, pieces: list[str]) -> str:
    """Return the expression for pieces with a lazy star between them.

    The earliest match of a piece leaves the most text for the rest, so an atomic group never tries a later one.
    Otherwise, the time would grow exponentially with the number of stars.
    """
    return pieces[0] + "".join(f"(?>{star}{piece})" for piece in pieces[1:])


def _translate_class(pattern: str, position: int, *, is_rsync: bool) -> tuple[str, int] | None:
    """Return the text between the brackets for the class whose members start at `position`, and the class's end.

    Return None if the class is not closed.
    """
    is_negated = pattern.startswith(("!", "^"), position)
    position += is_negated
    members: list[str] = []
    while match := _CLASS_MEMBER.match(pattern, position):
        if members and pattern[position] == "]":
            return ("^" if is_negated else "") + "".join(members), position + 1
        position = match.end()
        if match["first"] is not None:
            first = match["first"][-1]
            last = (match["last"] or first)[-1]
            if last < first:
                first = last = first if is_rsync else "\0"  # no name contains NUL
            members.append(f"\\U{ord(first):08x}-\\U{ord(last):08x}")
        elif match["name"] in _NAMED_CLASSES:
            members.append(_NAMED_CLASSES[match["name"]])
        else:
            raise InvalidArgument(
                f"unknown character class {match[0]} in the pattern {pattern!r}; use one of {', '.join(_NAMED_CLASSES)}"
            )
    return None
