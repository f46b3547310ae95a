"""A request body in any of S3's encodings, verified against every length and digest that the request declares."""

import base64
import hashlib
import io
import re
from collections.abc import Iterator, Mapping
from typing import Final

from dfs.client.object_metadata import digests
from dfs.s3.protocol import checksums
from dfs.s3.protocol.chunked import decode_chunks
from dfs.s3.protocol.errors import S3Error, not_implemented
from dfs.s3.protocol.request import parse_number
from dfs.s3.protocol.signature import UNSIGNED_PAYLOAD, ChunkSigner

SIGNED_CHUNKS: Final = ("STREAMING-AWS4-HMAC-SHA256-PAYLOAD", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER")
UNSIGNED_CHUNKS: Final = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
_SHA256: Final = re.compile(r"[0-9a-f]{64}")


class Payload:
    """The decoded body of a request. `size`, `md5` and `checksum` are set once `pieces` has ended without an error."""

    def __init__(self, headers: Mapping[str, str], body: Iterator[bytes], signer: ChunkSigner) -> None:
        """Validate the headers that describe the body; raise `S3Error`."""
        self._headers, self._trailers = headers, dict[str, str]()
        self._body: Iterator[bytes | memoryview] = body
        # If a client declares a decoded length but no chunked encoding, its chunk headers must not become content.
        self._sha256, length = "", headers.get("x-amz-decoded-content-length", headers.get("content-length"))
        encoding = headers.get("x-amz-content-sha256", UNSIGNED_PAYLOAD)
        if encoding in (*SIGNED_CHUNKS, UNSIGNED_CHUNKS):
            self._body = decode_chunks(body, signer if encoding in SIGNED_CHUNKS else None, self._trailers)
            length = headers.get("x-amz-decoded-content-length")
        elif _SHA256.fullmatch(encoding):
            self._sha256 = encoding
        elif encoding.startswith("STREAMING-"):
            raise not_implemented(f"the body encoding {encoding}")
        elif encoding != UNSIGNED_PAYLOAD:
            raise S3Error("InvalidArgument", f"x-amz-content-sha256 must be a SHA-256 in hex, or {UNSIGNED_PAYLOAD}.")
        self.declared_size = None if length is None else parse_number(length, "The content length")
        self._expected_md5 = _content_md5(headers.get("content-md5"))
        self._trailer = headers.get("x-amz-trailer", "").strip().lower()
        self.algorithm = ""
        self.size, self.md5, self.checksum = 0, b"", b""

    def pieces(self, size_max: int, *, algorithm: str = "", has_checksum: bool = True) -> Iterator[bytes | memoryview]:
        """Yield the body, and raise `S3Error` at the end if it is not what the request declared.

        `algorithm` is the checksum that the caller needs. `has_checksum` is false if the x-amz-checksum-* header of the
        request describes something other than its body.
        """
        declared, expected = checksums.declared_checksum(self._headers) if has_checksum else ("", "")
        if self._trailer:
            declared = checksums.checked_algorithm(self._trailer.removeprefix(checksums.HEADER))
        if algorithm and declared not in ("", algorithm):
            raise S3Error("InvalidRequest", f"The upload uses the checksum {algorithm}, but the part has {declared}.")
        self.algorithm = algorithm or declared
        md5, sha256 = hashlib.md5(usedforsecurity=False), hashlib.sha256()
        checksum = digests.new_digest(self.algorithm) if self.algorithm else None
        running = [md5, *([sha256] if self._sha256 else []), *([checksum] if checksum else [])]
        _check_size(self.declared_size or 0, size_max)
        for piece in self._body:
            self.size += len(piece)
            _check_size(self.size, size_max)
            for digest in running:
                digest.update(piece)
            yield piece
        if self.declared_size not in (None, self.size):
            raise S3Error("IncompleteBody", f"The body has {self.size} bytes, not the declared {self.declared_size}.")
        if self._sha256 and sha256.hexdigest() != self._sha256:
            raise S3Error("XAmzContentSHA256Mismatch", "The body does not match x-amz-content-sha256.")
        if self._expected_md5 not in (None, md5.digest()):
            raise S3Error("BadDigest", "The body does not match Content-MD5.")
        if list(self._trailers) != ([self._trailer] if self._trailer else []):
            raise S3Error("MalformedTrailerError", "The trailers of the body differ from x-amz-trailer.")
        self.md5, self.checksum = md5.digest(), checksum.digest() if checksum else b""
        if declared and digests.encoded(self.checksum) != self._trailers.get(self._trailer, expected):
            raise S3Error("BadDigest", f"The body does not match {checksums.HEADER}{declared}.")

    def read(self, size_max: int, *, algorithm: str = "", has_checksum: bool = True) -> bytes:
        """Return the whole verified body; the arguments are those of `pieces`."""
        content = io.BytesIO()  # `join` would hold all pieces, which may be single bytes of aws-chunked data
        content.writelines(self.pieces(size_max, algorithm=algorithm, has_checksum=has_checksum))
        return content.getvalue()


def _check_size(size: int, size_max: int) -> None:
    if size > size_max:
        raise S3Error("EntityTooLarge", f"The body of this request must not exceed {size_max} bytes.")


def _content_md5(text: str | None) -> bytes | None:
    if text is None:
        return None
    try:
        digest = base64.b64decode(text, validate=True)
    except ValueError:
        digest = b""
    if len(digest) != hashlib.md5(usedforsecurity=False).digest_size:
        raise S3Error("InvalidDigest", "Content-MD5 must be 16 bytes in base64.")
    return digest
