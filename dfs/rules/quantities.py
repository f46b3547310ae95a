"""Sizes, durations and expiry times as users type them, on the command line and in the dashboard."""

import math
import re
from collections.abc import Mapping
from datetime import datetime
from typing import Final
lazy from fractions import Fraction

from dfs.errors import ConfigError

SIZE_MAX: Final = 1 << 62  # bytes; anything larger must be a typo
SIZE_PATTERN: Final = re.compile(r"(\d{1,19}(?:\.\d{1,12}(?=\s*[kmgt]))?)\s*([ckmgtb]?)(?:i?b)?", re.IGNORECASE)
SIZE_UNITS: Final = {"": 1, "b": 1, "c": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
DURATION_MAX_S: Final = 3650 * 86400.0  # ten years; a higher value is a typo

_QUANTITY: Final = re.compile(r"(\d{1,15}(?:\.\d{1,6})?)\s*([A-Za-z]*)", re.ASCII)
_DURATION_UNITS: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800, "y": 365 * 86400, "min": 60}


def parse_size(text: str) -> int:
    """Return bytes for `100`, `64K`, `64KiB`, `10M`, `1.5G`, rounded up; raise `ValueError`."""
    match = SIZE_PATTERN.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text!r} is not a size; use bytes, or a number with K, M, G or T (powers of 1024)")
    size = math.ceil(Fraction(match[1]) * SIZE_UNITS[match[2].lower()])
    if size > SIZE_MAX:
        raise ValueError(f"{text!r} exceeds the maximum file size")
    return size


def parse_duration(text: str, limit_s: float = DURATION_MAX_S) -> float:
    """Parse a duration such as `10 s` into seconds; raise `ConfigError`. The unit is required."""
    number, scale = parse_quantity(text, _DURATION_UNITS, "duration", "10 s")
    seconds = number * scale
    if seconds > limit_s:
        raise ConfigError(f"the duration {text!r} exceeds the limit of {limit_s / 86400:g} d")
    return seconds


def parse_quantity(text: str, units: Mapping[str, float], what: str, example: str) -> tuple[float, float]:
    """Return the number in `text` and the scale of its unit; raise `ConfigError`."""
    allowed = " ".join(units)
    match = _QUANTITY.fullmatch(text.strip())
    if match is None:
        number = "number with a decimal point, not a comma," if "," in text else "number"
        raise ConfigError(f"{text!r} is not a {what}; write a {number} and a unit ({allowed}), for example {example}")
    number, unit = match.groups()
    if not unit:
        raise ConfigError(f"the {what} {text!r} has no unit; add one of {allowed}, for example {example}")
    if unit not in units:
        folded = {known.lower(): known for known in units} | {"kb": "KiB", "mb": "MiB", "gb": "GiB", "tb": "TiB"}
        meant = folded.get(unit.lower(), "")
        hint = f"; did you mean {meant}?" if meant in units else ""
        raise ConfigError(f"the unit {unit!r} of the {what} {text!r} is unknown; allowed: {allowed}{hint}")
    return float(number), units[unit]


def parse_expiry(text: str, now_ms: int, latest_ms: int) -> int:
    """Return milliseconds since 1970 for a duration or an ISO 8601 time, and 0 for `never`; raise `ValueError`."""
    typed = text.strip()
    if typed == "never":
        return 0
    try:
        if typed.endswith(tuple(_DURATION_UNITS)):
            time_ms = now_ms + round(1000 * parse_duration(typed, math.inf))
        else:
            time_ms = round(datetime.fromisoformat(typed).timestamp() * 1000)
    except ValueError, OverflowError:
        forms = f"a number with a unit ({', '.join(_DURATION_UNITS)}), 2030-01-31, 2030-01-31T12:00Z or never"
        raise ValueError(f"{text!r} is not an expiry time; use {forms}") from None
    if not now_ms < time_ms <= latest_ms:
        raise ValueError(f"{text!r} is in the past or after the year 9999")
    return time_ms
