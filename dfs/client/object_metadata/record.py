"""The S3 metadata of a file: its ETag, checksum, part sizes and stored headers.

All of it is in one extended attribute, which the masters remove whenever the file's content changes. A file without the
attribute gets an ETag that is derived from its revision.
"""

import hashlib
import re
from collections.abc import Iterable
from itertools import groupby
from typing import Annotated, Final

import msgspec

from dfs.client.object_metadata import digests
from dfs.client.object_metadata.stored_tags import Tags, tag_xattrs
from dfs.net.parts import CONTENT_XATTRS, FileStatus, Kind, NewAttributes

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
PARTS_MAX: Final = 10_000
PART_RUNS_MAX: Final = 256  # runs of equally sized parts that are recorded, for reads by part number
EMPTY_MD5: Final = hashlib.md5(usedforsecurity=False).digest()
_HEADER_NAME: Final = re.compile(r"[a-z0-9!#$%&'*+.^_`|~-]+")
_HEADER_VALUE: Final = re.compile("[\t -~\x80-\xff]*")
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
        return digests.encoded(self.checksum) + (f"-{self.part_count}" if self.is_composite else "")


_FILE: Final = Kind.FILE  # an enum lookup is slow enough to show in a listing
_DECODER: Final = msgspec.msgpack.Decoder(Metadata)


def metadata_of(status: FileStatus) -> Metadata:
    """Return the metadata of a file or directory. Any client can set the attribute, so an invalid one is ignored."""
    size = status.size if status.kind is _FILE else 0
    for name, value in status.xattrs:
        if name == XATTR:
            try:
                stored = _DECODER.decode(value)
            except msgspec.MsgspecError, UnicodeDecodeError:
                break
            if stored.size == size:
                return stored
    return Metadata(size, b"" if size else EMPTY_MD5)


def part_runs(sizes: Iterable[int]) -> tuple[tuple[int, int], ...]:
    runs = tuple((size, len(list(run))) for size, run in groupby(sizes))
    return runs if len(runs) <= PART_RUNS_MAX else ()


def valid_headers(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return those of the headers that an object can have."""
    return {name: value for name, value in headers if is_stored_header(name) and is_valid_header(name, value)}


def is_stored_header(name: str) -> bool:
    return name in STANDARD_HEADERS or name.startswith(USER_PREFIX)


def is_valid_header(name: str, value: str) -> bool:
    return bool(_HEADER_NAME.fullmatch(name) and _HEADER_VALUE.fullmatch(value))
