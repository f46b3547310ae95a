"""The checksum algorithms of S3, for whole objects and for multipart objects."""

import base64
import hashlib
from collections.abc import Sequence
from functools import cache
from typing import Any, Final, Protocol

import anycrc

_CRCS: Final = {"crc32": ("CRC32-ISO-HDLC", 4), "crc32c": ("CRC32-ISCSI", 4), "crc64nvme": ("CRC64-NVME", 8)}
ALGORITHMS: Final = (*_CRCS, "md5", "sha1", "sha256", "sha512")


class Digest(Protocol):
    def update(self, data: bytes | memoryview, /) -> None: ...

    def digest(self) -> bytes: ...


class _Crc:
    def __init__(self, algorithm: str) -> None:
        self._model, self._size, self._value = _crc_model(algorithm), _CRCS[algorithm][1], 0

    def update(self, data: bytes | memoryview, /) -> None:
        self._value = self._model.calc(data, self._value)

    def append(self, digest: bytes, size: int) -> None:
        """Continue as if `size` bytes with the CRC `digest` had been added."""
        self._value = self._model.combine(self._value, int.from_bytes(digest), size)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._size)


@cache
def _crc_model(algorithm: str) -> Any:
    return anycrc.Model(_CRCS[algorithm][0])


def new_digest(algorithm: str) -> Digest:
    return _Crc(algorithm) if algorithm in _CRCS else hashlib.new(algorithm, usedforsecurity=False)


def is_combinable(algorithm: str) -> bool:
    """Whether the checksum of a whole object follows from those of its parts."""
    return algorithm in _CRCS


def of_parts(algorithm: str, parts: Sequence[tuple[bytes, int]], *, is_composite: bool) -> bytes:
    """Return the checksum of a multipart object from the (checksum, size) of its parts.

    A composite checksum is the checksum of the parts' checksums. The other kind is the CRC of the whole content.
    """
    if is_composite:
        digest = new_digest(algorithm)
        digest.update(b"".join(value for value, _ in parts))
        return digest.digest()
    crc = _Crc(algorithm)
    for value, size in parts:
        crc.append(value, size)
    return crc.digest()


def encoded(digest: bytes) -> str:
    return base64.b64encode(digest).decode()
