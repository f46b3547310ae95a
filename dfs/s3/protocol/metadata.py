"""The ETag and the stored headers of an object in requests and responses."""

import hashlib
import mimetypes
from collections.abc import Mapping
from typing import Final

from dfs.client.object_metadata.record import Metadata, is_stored_header, is_valid_header, valid_headers
from dfs.net.parts import FileStatus
from dfs.s3.protocol.errors import S3Error

HEADERS_SIZE_MAX: Final = 8 * 1024  # bytes of stored names and values; the masters hold them in memory
DEFAULT_TYPE: Final = "application/octet-stream"  # of a file without S3 metadata whose extension is unknown
PUT_TYPE: Final = "binary/octet-stream"  # of an object that was put without a type; browsers do not render it
_TYPES: Final = mimetypes.MimeTypes().types_map[True]  # Python's own table, so that all gateways agree


def etag_of(status: FileStatus, metadata: Metadata) -> str:
    """Return the quoted ETag. One that is not the MD5 of the content has a dash, which tells clients so."""
    if metadata.md5:
        return f'"{metadata.etag_text()}"'
    # The mtime is included because a cluster restored from a backup reuses revision numbers.
    return f'"{pseudo_md5(status.version, status.size, status.mtime_us).hex()}-1"'


def pseudo_md5(*values: object) -> bytes:
    """Return 16 bytes that identify content whose MD5 is unknown."""
    return hashlib.blake2b(repr(values).encode(), digest_size=16).digest()


def headers_to_store(headers: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Select the headers of a request that are stored with the object."""
    stored = {name: value for name, value in headers.items() if is_stored_header(name)}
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
