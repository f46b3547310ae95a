"""What programs give to be stored, and where they want to have what is fetched."""

from __future__ import annotations

import io
from os import PathLike
from pathlib import Path
from typing import BinaryIO

from dfs.checksum import Buffer
from dfs.client.packs import HeldItem, PackItem
from dfs.errors import InvalidArgument

Source = str | PathLike[str] | Buffer | BinaryIO  # a local file by its name, the content itself, or a stream
Target = str | PathLike[str] | BinaryIO


def named(target: Target) -> Path | BinaryIO:
    """Return where bytes are to go: a local path or a stream; raise `InvalidArgument`."""
    if isinstance(target, str | PathLike):
        return Path(target)
    _check_binary(target, "write")
    return target


def opened(source: Source) -> Path | BinaryIO:
    """Return where bytes come from: a local path or a stream; raise `InvalidArgument`."""
    if isinstance(source, str | PathLike):
        return Path(source)
    if isinstance(source, bytes | bytearray | memoryview):
        return io.BytesIO(source)
    _check_binary(source, "read")
    return source


def pack_item(source: Source, path: str) -> PackItem:
    """Return a source as one of many that are packed."""
    if isinstance(source, bytes | bytearray | memoryview):
        return HeldItem(Path(path), path, source)
    if isinstance(source, str | PathLike):
        return PackItem(Path(source), path)
    raise InvalidArgument(f"{source!r}: many files are given as bytes or by their names; put a stream by itself")


def _check_binary(stream: object, call: str) -> None:
    if isinstance(stream, io.TextIOBase) or not hasattr(stream, call):
        raise InvalidArgument(
            f"{stream!r} cannot {call} bytes; give the name of a local file, a stream that is open in binary mode, or "
            "bytes to store"
        )
