"""Validate and normalize the upload sources and download targets that callers pass."""

import io
from os import PathLike
from pathlib import Path
from typing import BinaryIO

from dfs.errors import InvalidArgument
from dfs.rules.checksum import Buffer
from dfs.system.file_names import LongPath

Source = str | PathLike[str] | Buffer | BinaryIO  # a local file name, the content itself, or a binary stream
Target = str | PathLike[str] | BinaryIO


def named(target: Target) -> Path | BinaryIO:
    """Return a download target as a local path or a binary stream; raise `InvalidArgument` for other types."""
    if isinstance(target, str | PathLike):
        return LongPath(target)
    _check_binary(target, "write")
    return target


def opened(source: Source) -> Path | BinaryIO:
    """Return an upload source as a local path or a binary stream; raise `InvalidArgument` for other types."""
    if isinstance(source, str | PathLike):
        return LongPath(source)
    if isinstance(source, bytes | bytearray | memoryview):
        return io.BytesIO(source)
    _check_binary(source, "read")
    return source


def _check_binary(stream: object, call: str) -> None:
    if isinstance(stream, io.TextIOBase) or not hasattr(stream, call):
        raise InvalidArgument(
            f"{stream!r} cannot {call} bytes; give the name of a local file, a stream that is open in binary mode, or "
            "bytes to store"
        )
