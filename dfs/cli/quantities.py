"""Option types for numbers with signs and units, such as `+10M`, `-3` and `64K`."""

import contextlib
import math
import re
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

import click

from dfs.errors import ConfigError
lazy from dfs.config import parse_rate
lazy from dfs.net.parts import TIME_MS_MAX, TIME_MS_MIN
lazy from dfs.rules.quantities import SIZE_PATTERN, SIZE_UNITS, parse_duration, parse_size

COUNT_MAX: Final = (1 << 63) - 1  # the largest integer in a wire message
RATE_MIN: Final = 1024  # bytes per second; below it, even a handshake would time out
_EPOCH: Final = re.compile(r"@(-?\d{1,11})(?:\.(\d{1,3}))?")


def parse_time(text: str) -> int:
    """Parse the time of an option into milliseconds since the epoch."""
    if match := _EPOCH.fullmatch(text):
        time_ms = int(match[1] + (match[2] or "").ljust(3, "0"))
    else:
        try:
            time_ms = round(datetime.fromisoformat(text).astimezone().timestamp() * 1000)
        except ValueError, OverflowError, OSError:
            ways = "use 2025-01-31, 2025-01-31T12:30, or @1738326600"
            raise click.BadParameter(f"{text!r} is not a valid time; {ways}") from None
    if not TIME_MS_MIN <= time_ms <= TIME_MS_MAX:
        raise click.BadParameter(f"the time {text!r} is not between the years 1000 and 9999")
    return time_ms


class Count(click.IntRange):
    """An integer between a given minimum and `COUNT_MAX`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        number = super().convert(value, param, ctx)
        if number > COUNT_MAX:
            self.fail(f"{value} is too large", param, ctx)
        return number


class Seconds(click.FloatRange):
    """A number of seconds, or a duration with a unit. Rejects `nan`, which passes range checks."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        with contextlib.suppress(ConfigError):
            value = parse_duration(str(value))
        number = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail(f"{value!r} is not a number of seconds", param, ctx)
        return number


class Size(click.ParamType):  # type: ignore[type-arg]
    """A number of bytes."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        try:
            return parse_size(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Rate(click.ParamType):  # type: ignore[type-arg]
    """A number of bytes per second, or 0. As in rsync, it may have a fraction, and its default unit is KiB."""

    name = "rate"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            rate = parse_rate(str(value), default_unit="k", limit=COUNT_MAX)
        except ConfigError as error:
            self.fail(error.message, param, ctx)
        if 0 < rate < RATE_MIN:
            self.fail(f"{value!r} is too low; use at least 1K, or 0 for no limit", param, ctx)
        return rate


@dataclass(frozen=True, slots=True)
class Bound:
    """A find(1) comparison: more than (`sign` "+"), less than ("-") or exactly ("") `value` times `unit`."""

    sign: str
    value: int
    unit: int = 1

    def holds_for_size(self, size: int) -> bool:
        """Return whether a size matches. As in `find`, without a sign the size is first rounded up to the unit."""
        if self.sign:
            return self._holds(size, self.value * self.unit)
        return -(-size // self.unit) == self.value

    def holds_for_age(self, age_s: float) -> bool:
        """Return whether an age matches, in whole units as `find -mtime` counts: +1 means at least two days old."""
        return self._holds(int(age_s // self.unit), self.value)

    def _holds(self, number: int, bound: int) -> bool:
        return number > bound if self.sign == "+" else number < bound if self.sign == "-" else number == bound


class SizeBound(click.ParamType):  # type: ignore[type-arg]
    """A size comparison such as `+10M`, `-1K` or `0`."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Bound:
        match = re.fullmatch(rf"([+-]?){SIZE_PATTERN.pattern}", value, re.IGNORECASE)
        if match is None or "." in value:  # a comparison counts whole units
            self.fail(f"{value!r} is not a size; use +10M for larger or -10M for smaller", param, ctx)
        return Bound(match[1], int(match[2]), SIZE_UNITS[match[3].lower()])


class AgeBound(click.ParamType):  # type: ignore[type-arg]
    """An age comparison such as `+3`, `-1` or `0`, in units of `unit_s` seconds."""

    name = "age"

    def __init__(self, unit_s: int) -> None:
        self._unit_s = unit_s

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Bound:
        match = re.fullmatch(r"([+-]?)(\d{1,12})", value)
        if match is None:
            self.fail(f"{value!r} is not an age; use +3 for older than 3 or -3 for newer", param, ctx)
        return Bound(match[1], int(match[2]), self._unit_s)


class Duration(click.ParamType):  # type: ignore[type-arg]
    """A duration such as `30m`, `90 s` or `2h`."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float):
            return value
        try:
            return parse_duration(value)
        except ConfigError as error:
            self.fail(error.message, param, ctx)
