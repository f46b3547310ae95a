"""Conditional requests and byte ranges (RFC 9110, sections 13 and 14), with S3's deviations."""

import calendar
import re
from collections.abc import Mapping
from email.utils import formatdate, parsedate_tz
from functools import lru_cache
from typing import Final

from dfs.client.object_metadata.record import Metadata
from dfs.s3.protocol.errors import S3Error, not_implemented

_RANGE: Final = re.compile(r"bytes=([0-9]{0,19})-([0-9]{0,19})")


def matches(condition: str, etag: str) -> bool:
    """Whether an If-Match or If-None-Match header names the ETag. Quotes are optional, as in S3."""
    return any(tag.strip().removeprefix("W/").strip('"') in ("*", etag.strip('"')) for tag in condition.split(","))


def precondition_failed() -> S3Error:
    return S3Error("PreconditionFailed", "At least one of the preconditions of the request does not hold.")


def is_modified(headers: Mapping[str, str], etag: str, mtime_s: int, prefix: str = "") -> bool:
    """Evaluate the conditions of a read, whose header names begin with `prefix`.

    Raise `PreconditionFailed` for If-Match and If-Unmodified-Since. Return False for "304 Not Modified".
    """
    if (condition := headers.get(prefix + "if-match")) is not None:
        if not matches(condition, etag):
            raise precondition_failed()
    elif (time_s := parse_date(headers.get(prefix + "if-unmodified-since"))) is not None and mtime_s > time_s:
        raise precondition_failed()
    if (condition := headers.get(prefix + "if-none-match")) is not None:
        return not matches(condition, etag)
    return (time_s := parse_date(headers.get(prefix + "if-modified-since"))) is None or mtime_s > time_s


def check_write(headers: Mapping[str, str], etag: str | None) -> None:
    """Evaluate the conditions of a write against the current object; `etag` is None if there is none."""
    if "if-match" in headers:
        if etag is None:
            raise S3Error("NoSuchKey", "The key does not exist.")
        if not matches(headers["if-match"], etag):
            raise precondition_failed()
    if etag is not None and "if-none-match" in headers and matches(headers["if-none-match"], etag):
        raise precondition_failed()


def requested_range(headers: Mapping[str, str], size: int, etag: str, mtime_s: int | None) -> range | None:
    """Return the bytes that a Range header selects, or None for the whole object. An invalid header is ignored.

    If `mtime_s` is None, only the ETag satisfies If-Range.
    """
    found = _RANGE.fullmatch(headers.get("range", ""))
    if found is None or not (found[1] or found[2]):
        return None
    if (validator := headers.get("if-range", etag)) != etag and (mtime_s is None or parse_date(validator) != mtime_s):
        return None
    if found[1] and found[2] and int(found[1]) > int(found[2]):
        return None
    start = int(found[1]) if found[1] else max(0, size - int(found[2]))
    if start >= size:
        text = f"The range is not satisfiable: the object has {size} bytes."
        raise S3Error("InvalidRange", text, {"Content-Range": f"bytes */{size}"})
    return range(start, min(size, int(found[2]) + 1) if found[1] and found[2] else size)


def copied_range(header: str | None, size: int) -> range:
    """Return the bytes that x-amz-copy-source-range selects. Unlike Range, it must be complete and valid."""
    if header is None:
        return range(size)
    found = _RANGE.fullmatch(header)
    if found is None or not (found[1] and found[2]) or int(found[1]) > int(found[2]):
        raise S3Error("InvalidArgument", "x-amz-copy-source-range must have the form bytes=FIRST-LAST.")
    if int(found[2]) >= size:
        raise S3Error("InvalidRange", f"The range is not satisfiable: the source has {size} bytes.")
    return range(int(found[1]), int(found[2]) + 1)


def part_range(metadata: Metadata, number: int) -> range:
    """Return the bytes of a part, counted from 1. An object that was not uploaded in parts has one."""
    if metadata.part_count and not metadata.part_runs:
        raise not_implemented("reads by part number for an object whose parts have so many different sizes")
    start, index = 0, number - 1
    for size, count in metadata.part_runs or ((metadata.size, 1),):
        if 0 <= index < count and start + (index + 1) * size <= metadata.size:
            return range(start + index * size, start + (index + 1) * size)
        start, index = start + count * size, index - count
    raise S3Error("InvalidPart", f"The object has no part {number}.")


@lru_cache(maxsize=1024)
def http_date(time_s: int) -> str:
    return formatdate(time_s, usegmt=True)


def parse_date(text: str | None) -> int | None:
    try:
        fields = parsedate_tz(text) if text else None
        return None if fields is None else calendar.timegm(fields[:6]) - (fields[9] or 0)
    except ValueError, OverflowError, IndexError:
        return None
