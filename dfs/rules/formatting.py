"""Format counts, sizes, durations and names for messages."""

import shlex
import time
from collections.abc import Iterable

from dfs.paths import encode_name
from dfs.system.host import calendar_time

NAMES_MAX = 8  # names listed in one message
_BINARY_UNITS = "KMGTPE"


def count_text(count: int, noun: str, plural: str = "") -> str:
    """Format a count with its noun, as in `1 file` or `2 files`; `plural` defaults to the noun plus an s."""
    return f"{count} {noun if count == 1 else plural or noun + 's'}"


def names_text(names: Iterable[str]) -> str:
    """Format a sorted list of names, as in `c1, c2 and 5 more`."""
    found = sorted(names)
    more = f" and {len(found) - NAMES_MAX} more" if len(found) > NAMES_MAX else ""
    return ", ".join(found[:NAMES_MAX]) + more


def size_text(size: float) -> str:
    """Format a size for use in a sentence: 17 B, 45.3 MiB."""
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if size < 1024 or unit == "TiB":
            break
        size /= 1024
    return f"{size:.0f} B" if unit == "B" else f"{size:.1f} {unit}"


def human_size(size: int) -> str:
    """Format a size as `ls -h` does, in powers of 1024 and rounded up: 1023, 1.5K, 12M."""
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


def duration_text(seconds: float) -> str:
    """Format a duration compactly: 0.4s, 12s, 3m05s, 2h07m, 5d03h."""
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


def utc_time(time_ms: int) -> str:
    """Format a timestamp for JSON: ISO 8601 in UTC, with milliseconds."""
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', calendar_time(time_ms // 1000, is_local=False))}.{time_ms % 1000:03d}Z"


def shell_quote(name: str) -> str:
    """Quote `name` as one shell word, for a command that a message suggests.

    A name with unprintable characters is written as `$'...'`, so the result is also safe to print on a terminal.
    """
    if name.isprintable():
        return shlex.quote(name)
    return "$'" + "".join(_ansi_c_escape(character) for character in name) + "'"


def _ansi_c_escape(character: str) -> str:
    if character in "\\'":
        return "\\" + character
    if character.isprintable():
        return character
    return "".join(f"\\{byte:03o}" for byte in encode_name(character))


def rough_duration(duration_ms: int) -> str:
    """Format a duration of at least two seconds in one unit, such as `365 days`."""
    for unit, size_ms in (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000)):
        if duration_ms >= 2 * size_ms:
            return f"{round(duration_ms / size_ms)} {unit}"
    return f"{round(duration_ms / 1000)} seconds"
