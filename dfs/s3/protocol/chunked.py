"""The decoder of aws-chunked request bodies, with or without signatures and trailers."""

import hashlib
import re
from collections.abc import Iterator
from typing import Final

from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.signature import ChunkSigner

LINE_SIZE_MAX: Final = 512  # bytes of a chunk header or a trailer
TRAILER_LINES_MAX: Final = 8
TRAILER_SIGNATURE: Final = "x-amz-trailer-signature"
_CHUNK_HEADER: Final = re.compile(rb"([0-9A-Fa-f]{1,12})(?:;chunk-signature=([0-9a-f]{64}))?")


def decode_chunks(
    pieces: Iterator[bytes], signer: ChunkSigner | None, trailers: dict[str, str]
) -> Iterator[memoryview]:
    """Yield the data of a body, and put its trailers into `trailers`.

    Data is yielded before the signature of its chunk is verified, so the caller must not commit before the end.
    """
    reader, size = _Reader(pieces), -1
    while size:
        header = _CHUNK_HEADER.fullmatch(reader.line() or b"")
        if header is None:
            raise S3Error("IncompleteBody", "A chunk header of the aws-chunked body is missing or malformed.")
        size, digest = int(header[1], 16), hashlib.sha256()
        for data in reader.take(size):
            if signer is not None:
                digest.update(data)
            yield data
        if signer is not None:
            signer.verify_chunk(digest.hexdigest(), (header[2] or b"").decode())
        if size and reader.line() != b"":
            raise S3Error("IncompleteBody", "A chunk of the aws-chunked body does not have its declared size.")
    trailers.update(_read_trailers(reader))
    signature = trailers.pop(TRAILER_SIGNATURE, "")
    if signer is not None and trailers:
        text = "".join(f"{name}:{value}\n" for name, value in trailers.items())
        signer.verify_trailer(hashlib.sha256(text.encode("latin-1")).hexdigest(), signature)


def _read_trailers(reader: _Reader) -> Iterator[tuple[str, str]]:
    """Read to the end of the body. Clients differ in the empty lines that they send around trailers."""
    for _ in range(TRAILER_LINES_MAX):
        line = reader.line()
        if line is None:
            return
        name, has_value, value = line.partition(b":")
        if has_value:
            yield name.lower().decode("latin-1"), value.strip(b" ").decode("latin-1")
        elif line:
            break
    raise S3Error("MalformedTrailerError", "The data after the last chunk is not a valid trailer.")


class _Reader:
    """Reads lines and counted bytes from a stream of pieces, without copying the counted bytes."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces, self._piece, self._position = pieces, b"", 0

    def _has_data(self) -> bool:
        while self._position == len(self._piece):
            if (piece := next(self._pieces, None)) is None:
                return False
            self._piece, self._position = piece, 0
        return True

    def line(self) -> bytes | None:
        """Return the next line without its terminator, or None at the end of the stream."""
        line = b""
        while not line.endswith(b"\n") and self._has_data():
            end = self._piece.find(b"\n", self._position) + 1 or len(self._piece)
            line += self._piece[self._position : end]
            self._position = end
            if len(line) > LINE_SIZE_MAX:
                raise S3Error("IncompleteBody", f"A line of the aws-chunked body exceeds {LINE_SIZE_MAX} bytes.")
        return line.removesuffix(b"\n").removesuffix(b"\r") if line else None

    def take(self, size: int) -> Iterator[memoryview]:
        while size:
            if not self._has_data():
                raise S3Error("IncompleteBody", "The aws-chunked body ends inside a chunk.")
            data = memoryview(self._piece)[self._position : self._position + size]
            self._position, size = self._position + len(data), size - len(data)
            yield data
