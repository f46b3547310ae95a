"""Sizes and expiry times as users type them, on the command line and in the dashboard."""

import re
from datetime import datetime
from typing import Final

SIZE_MAX: Final = 1 << 62  # bytes; anything larger must be a typo
SIZE_PATTERN: Final = re.compile(r"(\d{1,19})\s*(?:([ckmgtb]?)(?:i?b)?)", re.IGNORECASE)
SIZE_UNITS: Final = {"": 1, "b": 1, "c": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}

_DURATION: Final = re.compile(r"(\d{1,12}) ?(s|min|h|d|w|y)")
_UNITS_S: Final = {"s": 1, "min": 60, "h": 3600, "d": 86_400, "w": 7 * 86_400, "y": 365 * 86_400}


def parse_size(text: str) -> int:
    """Return bytes for `100`, `64K`, `64KiB`, `10M`, `1G`; raise `ValueError`."""
    match = SIZE_PATTERN.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text!r} is not a size; use bytes, or a number with K, M, G or T (powers of 1024)")
    size = int(match[1]) * SIZE_UNITS[match[2].lower()]
    if size > SIZE_MAX:
        raise ValueError(f"{text!r} exceeds the maximum file size")
    return size


def parse_expiry(text: str, now_ms: int, latest_ms: int) -> int:
    """Return milliseconds since 1970 for a duration or an ISO 8601 time, and 0 for `never`; raise `ValueError`."""
    if text.strip() == "never":
        return 0
    try:
        if match := _DURATION.fullmatch(text.strip()):
            time_ms = now_ms + 1000 * int(match[1]) * _UNITS_S[match[2]]
        else:
            time_ms = round(datetime.fromisoformat(text.strip()).timestamp() * 1000)
    except ValueError, OverflowError:
        forms = f"a number with a unit ({', '.join(_UNITS_S)}), 2030-01-31, 2030-01-31T12:00Z or never"
        raise ValueError(f"{text!r} is not an expiry time; use {forms}") from None
    if not now_ms < time_ms <= latest_ms:
        raise ValueError(f"{text!r} is in the past or after the year 9999")
    return time_ms
