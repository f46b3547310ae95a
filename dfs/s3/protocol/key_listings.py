"""Reads a listing of another S3 server, and finds the keys in it that the gateway cannot store."""

import codecs
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Final

import msgspec

from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import check_key, normalized_key

ENTRY_SIZE_MAX: Final = 64 * 1024  # bytes; a key of S3 has at most 1,024, and JSON may escape each as six
# Listings that `lines` would misread. A key can look like anything, so a listing is refused only if all lines match.
_NOT_KEYS: Final = {
    re.compile(r'\{.*"status": ?".*\}$'): "it is output of `mc ls --json`; use --format mc",
    re.compile(r"\[?\d{4}-\d\d-\d\d \d\d:\d\d:\d\d( \S+\])? +[\d.]+(\w*B)? | +PRE | *Total (Objects|Size): "): (
        "its lines have dates and sizes, like those of `aws s3 ls` or `mc ls`; list only the keys"
    ),
}


class _McFailure(msgspec.Struct):
    message: str = ""


class _McEntry(msgspec.Struct):
    """A line of `mc ls --json`."""

    status: str
    key: str = ""
    size: int = 0
    etag: str = ""
    error: _McFailure = msgspec.field(default_factory=_McFailure)


def read_listing(blocks: Iterable[bytes], listing_format: str) -> dict[str, int]:
    """Return the size of each key, or 0 if the format (`mc`, `lines` or `nul`) has no sizes.

    Raise `ValueError` if the listing is malformed, has another format, or shows that it is incomplete.
    """
    sizes: dict[str, int] = {}
    for number, entry in enumerate(_split(blocks, b"\0" if listing_format == "nul" else b"\n"), 1):
        try:
            text = (entry.removeprefix(codecs.BOM_UTF8) if number == 1 else entry).decode()
            if text := text if listing_format == "nul" else text.removesuffix("\r"):
                key, size = _parse_mc(text) if listing_format == "mc" else (text, 0)
                sizes[key] = max(size, sizes.get(key, 0))
        except UnicodeError:
            raise ValueError(f"entry {number} is not UTF-8") from None
        except ValueError as error:
            raise ValueError(f"entry {number} {error}") from None
    if sizes and listing_format == "lines":
        for pattern, reason in _NOT_KEYS.items():
            if all(map(pattern.match, sizes)):
                raise ValueError(reason)
    return sizes


def _split(blocks: Iterable[bytes], terminator: bytes) -> Iterator[bytes]:
    rest, has_entries = b"", False
    for block in blocks:
        *entries, rest = pieces = (rest + block).split(terminator)
        if max(map(len, pieces)) > ENTRY_SIZE_MAX:
            raise ValueError(f"an entry exceeds {ENTRY_SIZE_MAX} bytes; check --format")
        has_entries |= bool(entries)
        yield from entries
    if not has_entries and b"\n" in rest:
        raise ValueError("it has lines but no NUL; use --format lines or --format mc")
    yield rest


def _parse_mc(line: str) -> tuple[str, int]:
    try:
        entry = msgspec.json.decode(line, type=_McEntry)
    except msgspec.DecodeError, RecursionError:
        raise ValueError("is not output of `mc ls --json`; for plain keys, use --format lines") from None
    if entry.status != "success" or not entry.key:
        raise ValueError(f"is an error of mc: {entry.error.message}")
    if entry.key.endswith("/") and not entry.etag:
        raise ValueError("is a prefix and not a key; use `mc ls --recursive`")
    return entry.key, entry.size


def unusable_keys(sizes: Mapping[str, int]) -> Iterator[tuple[str, str]]:
    """Yield each key that cannot be stored as it is, beside all the others, with the reason."""
    for key in sizes:
        if reason := _reason(key, sizes):
            yield key, reason


def _reason(key: str, sizes: Mapping[str, int]) -> str:
    try:
        check_key(normalized_key(key))
    except S3Error as error:
        return error.message
    if key != normalized_key(key):
        return "The gateway drops the leading slashes of a key."
    if key.endswith("/") and sizes[key]:
        return "A key that ends with a slash is a directory, and cannot have content."
    for directory in accumulate(key.split("/")[:-1], "{}/{}".format):
        if directory in sizes:
            return f"The key needs the directory {directory!r}, which is also an object."
    return ""
