"""What verbs print: escaped names, human sizes and times, tables, columns and JSON."""

from __future__ import annotations

import json
import os
import re
import stat
import sys
import time
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from dfs import formatting as counted_nouns
from dfs.paths import decode_name, encode_name

if TYPE_CHECKING:
    from dfs.net.parts import FileStatus

# Control characters, invisible and direction-changing format characters, line separators, lone surrogates.
_CONTROLS: Final = (
    "\\x00-\\x1f\\x7f-\\x9f\\u00ad\\u061c\\u200b\\u200e\\u200f\\u2028-\\u202e\\u2060-\\u2069\\ufeff\\ufff9-\\ufffb"
    "\\ud800-\\udfff"
)
_UNSAFE_NAME: Final = re.compile(f"[{_CONTROLS}\\\\]")
_UNSAFE_TEXT: Final = re.compile(f"[{_CONTROLS}]")
_UNSAFE_JSON: Final = re.compile(f"(?!\n)[{_CONTROLS}]")  # a literal newline is indentation, not part of a string
_SHORT_ESCAPES: Final = {"\n": "\\n", "\t": "\\t", "\r": "\\r", "\\": "\\\\"}
_BINARY_UNITS: Final = "KMGTPE"
_TYPES: Final = {
    stat.S_IFLNK: "link",
    stat.S_IFIFO: "pipe",
    stat.S_IFSOCK: "socket",
    stat.S_IFCHR: "device",
    stat.S_IFBLK: "device",
}
_COLOUR: Final = re.compile("\x1b\\[[0-9;]*m")
COLOURS: Final = {"directory": "1;34", "good": "32", "doubtful": "33", "bad": "1;31"}


count_text = counted_nouns.count_text  # a text form like those below
size_text = counted_nouns.size_text


def _escape(match: re.Match[str]) -> str:
    character = match.group()
    return _SHORT_ESCAPES.get(character) or (
        f"\\x{ord(character):02x}" if ord(character) < 0x100 else f"\\u{ord(character):04x}"
    )


def display(name: str) -> str:
    """Return a name for people: control characters as `\\n`, `\\x1b`, `\\u202e`, and a backslash doubled."""
    return _UNSAFE_NAME.sub(_escape, name)


def escape_controls(text: str) -> str:
    """Return a sentence with its control characters escaped; backslashes stay."""
    return _UNSAFE_TEXT.sub(_escape, text)


def for_terminal(text: str, escape: Callable[[str], str] = display) -> str:
    """Return `text` escaped if stdout is a terminal, else unchanged. For output that scripts read verbatim."""
    return escape(text) if sys.stdout.isatty() else text


def escape_octal(text: str) -> str:
    """Replace the UTF-8 bytes of control characters with octal escapes, which `setfattr -v` accepts."""
    return _UNSAFE_TEXT.sub(lambda match: "".join(f"\\{byte:03o}" for byte in encode_name(match[0])), text)


def _escape_json(text: str) -> str:
    return _UNSAFE_JSON.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def json_text(value: Any, indent: int | None = None) -> str:
    """Return `value` as JSON for stdout; on a terminal, invisible and bidirectional characters are escaped."""
    return for_terminal(json.dumps(value, ensure_ascii=False, indent=indent), _escape_json)


def coloured(text: str, colour: str) -> str:
    """Return a text in a colour of `COLOURS` for a terminal; as it is elsewhere, and where NO_COLOR is set."""
    has_colours = sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    return f"\x1b[{COLOURS[colour]}m{text}\x1b[0m" if has_colours else text


def width(text: str) -> int:
    """Return how many terminal cells a text takes; colours take none."""
    text = _COLOUR.sub("", text) if "\x1b" in text else text
    if text.isascii():
        return len(text)
    return sum(
        0 if unicodedata.category(c) in ("Mn", "Me", "Cf") else 1 + (unicodedata.east_asian_width(c) in "WF")
        for c in text
    )


def human_size(size: int) -> str:
    """Return a size as `ls -h` prints it: 1023, 1.5K, 12M, rounded up; powers of 1024."""
    scale, unit = 1, ""
    for candidate in _BINARY_UNITS:
        if size < scale * 1024:
            break
        scale, unit = scale * 1024, candidate
    if not unit:
        return str(size)
    tenths = -(-size * 10 // scale)
    if tenths < 100:
        return f"{tenths // 10}.{tenths % 10}{unit}"
    whole = -(-size // scale)
    if whole == 1024 and unit != _BINARY_UNITS[-1]:
        return f"1.0{_BINARY_UNITS[_BINARY_UNITS.index(unit) + 1]}"
    return f"{whole}{unit}"


def size_column(size: int, *, human: bool) -> str:
    return human_size(size) if human else str(size)


def local_time(time_ms: int) -> str:
    """Return a time of day in this machine's zone, to the minute."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(time_ms / 1000))


def utc_time(time_ms: int) -> str:
    """Return an ISO 8601 time in UTC with milliseconds: what JSON carries."""
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(time_ms // 1000))}.{time_ms % 1000:03d}Z"


def duration_text(seconds: float) -> str:
    """Return 0.4s, 12s, 3m05s, 2h07m, 5d03h."""
    if seconds < 10:
        return f"{seconds:.1f}s"
    whole = int(seconds)
    if whole < 60:
        return f"{whole}s"
    if whole < 3600:
        return f"{whole // 60}m{whole % 60:02d}s"
    if whole < 86400:
        return f"{whole // 3600}h{whole % 3600 // 60:02d}m"
    return f"{whole // 86400}d{whole % 86400 // 3600:02d}h"


def sentence(text: str, indent: int = 0) -> str:
    """Return a sentence, for a terminal broken between words; one with a command stays whole, to be copied."""
    if "`" in text or not sys.stdout.isatty():
        return text
    import shutil
    import textwrap

    columns, behind = shutil.get_terminal_size().columns, " " * indent
    wrapped = textwrap.wrap(text, columns, subsequent_indent=behind, break_long_words=False, break_on_hyphens=False)
    return "\n".join(wrapped)


def line(text: str = "") -> None:
    """Print one line to stdout; buffered, so that ten thousand of them are one write."""
    sys.stdout.write(text + "\n")


def lines(texts: Iterable[str]) -> None:
    for text in texts:
        line(text)


def raw(name: str) -> None:
    """Print the exact bytes of a name and a NUL, for `xargs -0`. On a terminal the name is escaped."""
    sys.stdout.flush()
    sys.stdout.buffer.write(encode_name(for_terminal(name)) + b"\0")


def table(rows: Sequence[Sequence[str]], right: Iterable[int] = ()) -> Iterator[str]:
    """Yield aligned lines; columns numbered in `right` are flushed right, the last column is not padded."""
    if not rows:
        return
    to_right = frozenset(right)
    widths = [max(width(row[index]) for row in rows) for index in range(len(rows[0]))]
    for row in rows:
        cells = []
        for index, cell in enumerate(row):
            gap = " " * (widths[index] - width(cell))
            if index in to_right:
                cells.append(gap + cell)
            else:
                cells.append(cell if index == len(row) - 1 else cell + gap)
        yield "  ".join(cells) if row[-1] else "  ".join(cells).rstrip()


def columns(names: Sequence[str], line_width: int) -> Iterator[str]:
    """Yield lines with the names in columns, read downwards as `ls` does."""
    if not names:
        return
    widths = [width(name) + 2 for name in names]
    count = len(names)
    for column_count in range(max(1, min(count, line_width // 3)), 0, -1):
        row_count = -(-count // column_count)
        column_widths = [max(widths[start : start + row_count]) for start in range(0, count, row_count)]
        if sum(column_widths) - 2 <= line_width or column_count == 1:
            break
    for row in range(row_count):
        indexes = range(row, count, row_count)
        cells = [names[i] + " " * (column_widths[c] - widths[i] + 2) for c, i in enumerate(indexes[:-1])]
        yield "".join(cells) + names[indexes[-1]]


def print_json(value: Any) -> None:
    """Print one JSON document, indented."""
    line(json_text(value, indent=2))


class JsonArray:
    """A JSON array that is printed element by element, one per line."""

    def __init__(self) -> None:
        self._is_empty = True

    def add(self, value: Any) -> None:
        sys.stdout.write("[\n" if self._is_empty else ",\n")
        self._is_empty = False
        sys.stdout.write(json_text(value))

    def close(self) -> None:
        sys.stdout.write("[]\n" if self._is_empty else "\n]\n")


def print_json_array(values: Iterable[Any]) -> None:
    """Print values as they come; the array is closed even when an error ends the verb, so that it stays JSON."""
    array = JsonArray()
    try:
        for value in values:
            array.add(value)
    finally:
        array.close()


def fields(value: object, names: str) -> dict[str, Any]:
    """Return the attributes that `names` lists, by name: what JSON tells of a status as it is."""
    return {name: getattr(value, name) for name in names.split()}


def type_name(status: FileStatus) -> str:
    """Return file, directory, link, pipe, socket or device."""
    return _TYPES.get(status.mode & ~0o7777) or status.kind.name.lower()


def file_json(status: FileStatus, path: str) -> dict[str, Any]:
    """Return the stable JSON form of a file or directory at the stored path `path`."""
    return {
        "path": path,
        "name": path.rpartition("/")[2],
        "type": type_name(status),
        "mtime": utc_time(status.mtime_ms),
        **fields(status, "mtime_ms size stored_size inode version replication"),
        **fields(status, "extent_count file_count directory_count"),
        **(_attributes_json(status) if status.mode else {}),
    }


def _attributes_json(status: FileStatus) -> dict[str, Any]:
    link = {"link": decode_name(status.link)} if status.link else {}
    return {"mode": f"{status.mode & 0o7777:04o}", **fields(status, "uid gid mtime_us ctime_us"), **link}
