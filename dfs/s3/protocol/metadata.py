"""The S3 metadata of a file: its ETag, checksum, part sizes and stored headers.

All of it is in one extended attribute, which the masters remove whenever the file's content changes. A file without the
attribute gets an ETag that is derived from its content version.
"""

from __future__ import annotations

import hashlib
import mimetypes
import re
from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Annotated, Final

import msgspec

from dfs.net.parts import CONTENT_XATTRS, FileStatus, Kind, NewAttributes
from dfs.s3.protocol import checksums
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.tags import Tags, tag_xattrs

XATTR: Final = CONTENT_XATTRS + "s3"
USER_PREFIX: Final = "x-amz-meta-"
STANDARD_HEADERS: Final = (
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
)
HEADERS_SIZE_MAX: Final = 8 * 1024  # bytes of stored names and values; the masters hold them in memory
PARTS_MAX: Final = 10_000
PART_RUNS_MAX: Final = 256  # runs of equally sized parts that are recorded, for reads by part number
DEFAULT_TYPE: Final = "application/octet-stream"  # of a file without S3 metadata whose extension is unknown
PUT_TYPE: Final = "binary/octet-stream"  # of an object that was put without a type; browsers do not render it
EMPTY_MD5: Final = hashlib.md5(usedforsecurity=False).digest()
_HEADER_NAME: Final = re.compile(r"[a-z0-9!#$%&'*+.^_`|~-]+")
_HEADER_VALUE: Final = re.compile("[\t -~\x80-\xff]*")
_TYPES: Final = mimetypes.MimeTypes().types_map[True]  # Python's own table, so that all gateways agree
Count = Annotated[int, msgspec.Meta(ge=0)]


class Metadata(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The value of the attribute. This is a stored format: add fields only at the end, with defaults."""

    size: Count  # record append grows a file before the masters learn of it, so the size is checked too
    md5: bytes  # of the content, or of the parts' MD5s; empty if unknown
    headers: tuple[tuple[str, str], ...] = ()
    algorithm: str = ""
    checksum: bytes = b""
    part_count: Count = 0  # 0 unless the object was uploaded in parts
    part_runs: tuple[tuple[Count, Count], ...] = ()  # (size, count); empty if there are too many
    is_composite: bool = False
    upload_id: str = ""  # makes a repeated CompleteMultipartUpload succeed

    def attributes(self, tags: Tags = ()) -> NewAttributes:
        return NewAttributes(xattrs=((XATTR, msgspec.msgpack.encode(self)), *tag_xattrs(tags)))

    def etag_text(self) -> str:
        """Return the ETag without quotes, or "" if the MD5 is unknown."""
        return f"{self.md5.hex()}-{self.part_count}" if self.md5 and self.part_count else self.md5.hex()

    def checksum_text(self) -> str:
        return checksums.encoded(self.checksum) + (f"-{self.part_count}" if self.is_composite else "")

    def checksum_type(self) -> str:
        return "COMPOSITE" if self.is_composite else "FULL_OBJECT"

    def checksum_headers(self) -> dict[str, str]:
        if self.algorithm not in checksums.ALGORITHMS:
            return {}
        return {checksums.HEADER + self.algorithm: self.checksum_text(), "x-amz-checksum-type": self.checksum_type()}

    def checksum_fields(self) -> dict[str, str]:
        """Return the checksum as the XML elements of a response."""
        return {f"Checksum{self.algorithm.upper()}": self.checksum_text()} if self.checksum_headers() else {}


_FILE: Final = Kind.FILE  # an enum lookup is slow enough to show in a listing
_DECODER: Final = msgspec.msgpack.Decoder(Metadata)


def metadata_of(status: FileStatus) -> Metadata:
    """Return the metadata of a file or directory. Any client can set the attribute, so an invalid one is ignored."""
    size = status.size if status.kind is _FILE else 0
    for name, value in status.xattrs:
        if name == XATTR:
            try:
                stored = _DECODER.decode(value)
            except (msgspec.MsgspecError, UnicodeDecodeError):
                break
            if stored.size == size:
                return stored
    return Metadata(size, b"" if size else EMPTY_MD5)


def etag_of(status: FileStatus, metadata: Metadata) -> str:
    """Return the quoted ETag. One that is not the MD5 of the content has a dash, which tells clients so."""
    if metadata.md5:
        return f'"{metadata.etag_text()}"'
    # The mtime is included because a cluster restored from a backup reuses version numbers.
    return f'"{pseudo_md5(status.version, status.size, status.mtime_us).hex()}-1"'


def pseudo_md5(*values: object) -> bytes:
    """Return 16 bytes that identify content whose MD5 is unknown."""
    return hashlib.blake2b(repr(values).encode(), digest_size=16).digest()


def part_runs(sizes: Iterable[int]) -> tuple[tuple[int, int], ...]:
    runs = tuple((size, len(list(run))) for size, run in groupby(sizes))
    return runs if len(runs) <= PART_RUNS_MAX else ()


def headers_to_store(headers: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Select the headers of a request that are stored with the object."""
    stored = {name: value for name, value in headers.items() if _is_stored(name)}
    if "aws-chunked" in stored.get("content-encoding", ""):  # describes the request, not the object
        codings = [coding.strip() for coding in stored.pop("content-encoding").split(",")]
        if codings := [coding for coding in codings if coding != "aws-chunked"]:
            stored["content-encoding"] = ", ".join(codings)
    if sum(len(name) + len(value) for name, value in stored.items()) > HEADERS_SIZE_MAX:
        raise S3Error("MetadataTooLarge", f"The metadata of an object must not exceed {HEADERS_SIZE_MAX} bytes.")
    if not all(is_valid_header(name, value) for name, value in stored.items()):
        raise S3Error("InvalidArgument", "The metadata contains characters that are not allowed in a header.")
    stored["content-type"] = stored.get("content-type") or PUT_TYPE
    return tuple(stored.items())


def stored_headers(key: str, metadata: Metadata) -> dict[str, str]:
    """Return the headers of an object. Without a stored content type, the extension of the key decides."""
    headers = valid_headers(metadata.headers)
    headers.setdefault("content-type", _TYPES.get("." + key.rpartition(".")[2].lower(), DEFAULT_TYPE))
    return headers


def valid_headers(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return those of the headers that an object can have."""
    return {name: value for name, value in headers if _is_stored(name) and is_valid_header(name, value)}


def _is_stored(name: str) -> bool:
    return name in STANDARD_HEADERS or name.startswith(USER_PREFIX)


def is_valid_header(name: str, value: str) -> bool:
    return bool(_HEADER_NAME.fullmatch(name) and _HEADER_VALUE.fullmatch(value))
