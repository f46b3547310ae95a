"""Output formatting: escaped names, sizes, times, tables, columns and JSON.

Messages and tables are fitted to the width of a terminal, and never changed in a pipe. Nothing is truncated. A name or
command that is wider than the terminal gets no newline, so that it can still be copied.
"""

import json
import os
import re
import sys
import time
import unicodedata
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, TextIO

from dfs import documents
from dfs.paths import decode_name, encode_name
from dfs.rules import formatting
from dfs.system.host import IS_WINDOWS, calendar_time

# Control characters, invisible and direction-changing format characters, line separators, lone surrogates.
_CONTROLS: Final = (
    "\\x00-\\x1f\\x7f-\\x9f\\u00ad\\u061c\\u200b\\u200e\\u200f\\u2028-\\u202e\\u2060-\\u2069\\ufeff\\ufff9-\\ufffb"
    "\\ud800-\\udfff"
)
_BYTES: Final = "\\udc80-\\udcff\\U0010fe80-\\U0010feff"  # bytes that are not UTF-8, in local and in cluster names
_BYTE: Final = re.compile(f"[{_BYTES}]")
_QUOTED_BYTE: Final = re.compile(r"\\\\|\\(?:udc|U0010fe)([89a-f][0-9a-f])")  # as `repr` writes them
_QUOTED_PATH: Final = re.compile(r"""(?<!\w)(['"])(?:\\\\|(?!\1)[^\\])*\1""")  # a `repr` that escapes only backslashes
_UNSAFE_NAME: Final = re.compile(f"[{_CONTROLS}{_BYTES}\\\\]")
_UNSAFE_TEXT: Final = re.compile(f"[{_CONTROLS}{_BYTES}]")
_UNSAFE_JSON: Final = re.compile(f"(?!\n)[{_CONTROLS}]")  # a literal newline is indentation, not part of a string
_SHORT_ESCAPES: Final = {"\n": "\\n", "\t": "\\t", "\r": "\\r", "\\": "\\\\"}
_COLOUR: Final = re.compile("\x1b\\[[0-9;]*m")
COLOURS: Final = {"directory": "1;34", "good": "32", "doubtful": "33", "bad": "1;31"}
LINE_WIDTH: Final = 80  # if the terminal does not report its width
_GAP: Final = "  "  # between columns
_ROW_INDENT: Final = 4  # of the lines that continue a table row
_PROGRAM: Final = "(?:chmod|chown|cp|dfs|install|modprobe|pip|sed|sudo|systemctl|ulimit)"  # that messages suggest
_SHELL_QUOTED: Final = r"""\$'(?:\\.|[^'\\])*'|'[^']*'|"[^"]*\""""
# Spaces, and the text up to the next possible line break. Compiled on first use, because most commands wrap nothing.
_WORD: Final = rf"""(?x) (\ *) ((?:
    `[^`]*`                                                                 # a command
    | (?<=:\ ) {_PROGRAM} \ (?:{_SHELL_QUOTED}|[^;])*                       # a command after a colon
    | (?<=\() {_PROGRAM} \ (?:{_SHELL_QUOTED}|[^)])*                        # a command in parentheses
    | (?:(?<=run:\ )|(?<=root:\ )|(?<=with:\ )) (?:{_SHELL_QUOTED}|[^;])+   # any command after these words
    | (?<!\w) (?:'[^']*'|"[^"]*") (?!\w)                                    # a quoted name
    | \d \ (?:[KMGTP]iB|B|ms|s) \b                                          # a number and its unit
    | [^ ]
)+)"""
# The latest results of `display` that contain spaces. The text of a message does not show where an unquoted name ends.
_spaced_names: Final[deque[str]] = deque(maxlen=64)


count_text = formatting.count_text  # re-exported, so that commands find all formatters here
size_text = formatting.size_text
human_size = formatting.human_size
duration_text = formatting.duration_text
utc_time = formatting.utc_time
fields = documents.fields
type_name = documents.type_name
file_json = documents.file_json


def _escape(match: re.Match[str]) -> str:
    character = match.group()
    if _BYTE.match(character):
        return f"\\{ord(character) & 0xFF:03o}"
    return _SHORT_ESCAPES.get(character) or (
        f"\\x{ord(character):02x}" if ord(character) < 0x100 else f"\\u{ord(character):04x}"
    )


def display(name: str) -> str:
    """Escape a name for display: control characters become `\\n`, `\\x1b` or `\\u202e`; backslashes are doubled.

    A byte that is not UTF-8 becomes `\\351` on a terminal. In a pipe it is kept, and `line` writes the original byte.
    A terminal of Windows gets single backslashes. `wrap` keeps the result on one line.
    """
    shown = _UNSAFE_NAME.sub(_escape_for_stdout, name)
    if " " in shown:
        _spaced_names.append(shown)
    return shown


def _escape_for_stdout(match: re.Match[str]) -> str:
    if IS_WINDOWS and match[0] == "\\" and sys.stdout.isatty():
        return match[0]
    return match[0] if _BYTE.match(match[0]) and not sys.stdout.isatty() else _escape(match)


def is_plain(name: str) -> bool:
    """Return whether a name can be shown on a terminal without escapes."""
    return _UNSAFE_NAME.search(name) is None


def escape_controls(text: str) -> str:
    """Escape the control characters and non-UTF-8 bytes in a message, leaving backslashes unchanged."""
    text = _QUOTED_BYTE.sub(lambda match: f"\\{int(match[1], 16):03o}" if match[1] else match[0], text)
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
    text = json.dumps(value, ensure_ascii=False, indent=indent)
    if not text.isascii():  # local names get the cluster's form, because lone surrogates are not valid Unicode
        text = _BYTE.sub(lambda match: decode_name(encode_name(match[0])), text)
    return for_terminal(text, _escape_json)


def coloured(text: str, colour: str) -> str:
    """Apply a colour from `COLOURS` if stdout is a terminal and NO_COLOR is unset."""
    has_colours = sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    return f"\x1b[{COLOURS[colour]}m{text}\x1b[0m" if has_colours else text


def width(text: str) -> int:
    """Return the width of `text` in terminal cells, ignoring colour codes."""
    text = _COLOUR.sub("", text) if "\x1b" in text else text
    if text.isascii():
        return len(text)
    return sum(
        0 if unicodedata.category(c) in ("Mn", "Me", "Cf") else 1 + (unicodedata.east_asian_width(c) in "WF")
        for c in text
    )


def size_column(size: int, *, human: bool) -> str:
    return human_size(size) if human else str(size)


def local_time(time_ms: int) -> str:
    """Format a timestamp in the local time zone, to the minute."""
    return time.strftime("%Y-%m-%d %H:%M", calendar_time(time_ms / 1000, is_local=True))


def exact_time(time_ms: int) -> str:
    """Format the time of a version so that `--at` selects it. A repeated hour of local time gets its UTC offset."""
    seconds, milliseconds = divmod(time_ms, 1000)
    local = calendar_time(seconds, is_local=True)
    text = time.strftime(f"%Y-%m-%d %H:%M:%S.{milliseconds:03}", local)
    if calendar_time(seconds - 3600, is_local=True).tm_hour != local.tm_hour:
        return text
    offset = time.strftime("%z", local)
    return f"{text}{offset[:3]}:{offset[3:]}"


def terminal_width(stream: TextIO) -> int | None:
    """Return the number of columns of a terminal, which COLUMNS overrides, or None if `stream` is not a terminal."""
    if not stream.isatty():
        return None
    chosen = os.environ.get("COLUMNS", "")
    try:
        return (chosen.isdecimal() and int(chosen)) or os.get_terminal_size(stream.fileno()).columns or LINE_WIDTH
    except OSError, ValueError:
        return LINE_WIDTH


def wrap(text: str, indent: int | None = None, stream: TextIO | None = None) -> str:
    """Word-wrap `text` if `stream` (default: stdout) is a terminal. Commands and names are never split.

    Continuation lines are indented by `indent`, or else by two more than the line that they continue. Every error and
    warning passes here, so this also undoes `repr`'s doubling of the backslashes in quoted Windows paths on stderr.
    """
    if IS_WINDOWS and stream is sys.stderr:
        text = _QUOTED_PATH.sub(lambda match: match[0].replace("\\\\", "\\"), text)
    limit = terminal_width(stream or sys.stdout)
    if limit is None:
        return text
    return "\n".join(part for one in text.split("\n") for part in _wrap_line(one, indent, limit))


def _wrap_line(text: str, indent: int | None, limit: int) -> Iterator[str]:
    if width(text) <= limit:
        yield text
        return
    indent = len(text) - len(text.lstrip(" ")) + 2 if indent is None else indent
    current = ""
    for spaces, word in _words(text):
        if current and width(current + spaces + word) > limit:
            yield current
            current = _indented(word, indent, limit)
        else:
            current += spaces + word
    yield current


def _words(text: str) -> Iterator[tuple[str, str]]:
    """Yield the parts of `text` that must not be split, each with its preceding spaces."""
    masked = text
    for name in sorted(_spaced_names, key=len, reverse=True):
        masked = masked.replace(name, "_" * len(name))
    for match in re.finditer(_WORD, masked):
        yield match[1], text[match.start(2) : match.end(2)]


def _indented(text: str, indent: int, limit: int) -> str:
    """Indent `text`, by less than `indent` if that makes it fit."""
    room = limit - width(text)
    return " " * (indent if room < 0 else min(indent, room)) + text


def message(text: str, indent: int | None = None) -> None:
    """Print prose to stdout, word-wrapped on a terminal."""
    line(wrap(text, indent))


def messages(texts: Iterable[str]) -> None:
    for text in texts:
        message(text)


def notice(text: str) -> None:
    """Print prose to stderr, word-wrapped on a terminal."""
    print(wrap(text, stream=sys.stderr), file=sys.stderr, flush=True)


def line(text: str = "") -> None:
    """Print one line of data to stdout, unwrapped. It is not flushed, so that long listings need few writes."""
    if text.isascii() or not _BYTE.search(text):
        sys.stdout.write(text + "\n")
    elif sys.stdout.isatty():
        sys.stdout.write(_BYTE.sub(_escape, text) + "\n")
    else:
        sys.stdout.flush()
        sys.stdout.buffer.write(encode_name(text) + b"\n")


def lines(texts: Iterable[str]) -> None:
    for text in texts:
        line(text)


def raw(name: str) -> None:
    """Print the exact bytes of a name and a NUL, for `xargs -0`. On a terminal the name is escaped."""
    sys.stdout.flush()
    sys.stdout.buffer.write(encode_name(for_terminal(name)) + b"\0")


def table(rows: Sequence[Sequence[str]], right: Iterable[int] = (), *, ends_in_prose: bool = False) -> Iterator[str]:
    """Yield aligned rows; the columns indexed in `right` are right-aligned, and the last column is not padded.

    A row that is too wide for the terminal continues on an indented line. With `ends_in_prose`, the last column is
    word-wrapped instead, except for cells that are paths.
    """
    if not rows:
        return
    to_right, widths, limit = frozenset(right), _column_widths(rows), terminal_width(sys.stdout)
    last_start = _row_width([*widths[:-1], 0])
    for row in rows:
        cells = []
        for index, cell in enumerate(row):
            gap = " " * (widths[index] - width(cell))
            if index in to_right:
                cells.append(gap + cell)
            else:
                cells.append(cell if index == len(row) - 1 else cell + gap)
        text = _GAP.join(cells) if row[-1] else _GAP.join(cells).rstrip()
        if limit is None or width(text) <= limit:
            yield text
        elif ends_in_prose and not row[-1].startswith("/"):
            yield from _wrap_line(text, last_start if last_start <= limit * 2 // 3 else _ROW_INDENT, limit)
        else:
            yield from _fold_row(cells, limit)


def keyed_table(rows: Sequence[Sequence[str]], right: Iterable[int] = ()) -> Iterator[str]:
    """Yield a `table` that has a header, and whose first column identifies each row.

    If it is too wide for the terminal, it is split into several tables that each repeat the first column.
    """
    to_right, widths, limit = frozenset(right), _column_widths(rows), terminal_width(sys.stdout)
    parts = [[0, 1]]
    for index in range(2, len(widths)):
        if limit is not None and _row_width([widths[i] for i in (*parts[-1], index)]) > limit:
            parts.append([0])
        parts[-1].append(index)
    for part in parts:
        if part is not parts[0]:
            yield ""
        yield from table([[row[i] for i in part] for row in rows], (n for n, i in enumerate(part) if i in to_right))


def _column_widths(rows: Sequence[Sequence[str]]) -> list[int]:
    return [max(width(row[index]) for row in rows) for index in range(len(rows[0]))]


def _row_width(widths: Sequence[int]) -> int:
    return sum(widths) + len(_GAP) * (len(widths) - 1)


def _fold_row(cells: Sequence[str], limit: int) -> Iterator[str]:
    """Break a row between its padded cells, so that continuation lines are aligned with each other too."""
    current, indent = cells[0], 0
    for cell in cells[1:]:
        if indent + width(current + _GAP + cell) > limit:
            yield _indented(current.rstrip(" "), indent, limit)
            current, indent = cell, _ROW_INDENT
        else:
            current += _GAP + cell
    yield _indented(current, indent, limit)


def columns(names: Sequence[str], line_width: int) -> Iterator[str]:
    """Yield lines with the names arranged in columns, top to bottom, as `ls` does."""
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
    sys.stdout.write(json_text(value, indent=2) + "\n")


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
    """Stream values as a JSON array, closing it even on error so that the output stays valid."""
    array = JsonArray()
    try:
        for value in values:
            array.add(value)
    finally:
        array.close()
