"""The steps of a sync for a file whose size is equal on both sides: compare the content, and copy only the time."""

import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from dfs.client import DfsClient
from dfs.client.read.download import is_hole
from dfs.client.read.open_file import DfsFile, extent_at, sealed_size_of
from dfs.client.resume.progress import gaps
from dfs.errors import Conflict
from dfs.sync.local_tree import time_ms
from dfs.sync.plan import Entry
from dfs.system.descriptors import holes

PIECE_SIZE: Final = 16 * 1024 * 1024  # bytes of a sparse file that are compared at a time


def has_same_content(client: DfsClient, remote: str, local: Path) -> bool:
    """Compare a cluster file with a local file byte by byte.

    An equal CRC is no proof: all files of one size that end with their own CRC32C have the same CRC32C.
    """
    with local.open("rb") as file:
        local_holes = list(holes(file.fileno(), 0, os.fstat(file.fileno()).st_size))
        file.seek(0)
        if local_holes:
            with client.open(remote) as stored:
                return _has_same_data(stored, file, local_holes)
        for piece in client.read(remote):
            if file.read(len(piece)) != bytes(piece):
                return False
        return not file.read(1)


def _has_same_data(stored: DfsFile, file: BinaryIO, local_holes: list[range]) -> bool:
    """Compare all ranges except those that are a hole in both files."""
    for data in gaps(_stored_holes(stored, local_holes), stored.size):
        file.seek(data.start)
        for offset in data[::PIECE_SIZE]:
            length = min(PIECE_SIZE, data.stop - offset)
            if file.read(length) != stored.read_at(offset, length):
                return False
    return file.seek(0, io.SEEK_END) == stored.size


def _stored_holes(stored: DfsFile, ranges: list[range]) -> Iterator[range]:
    """Yield the parts of sorted ranges that are holes in a cluster file."""
    for wanted in ranges:
        position, end = wanted.start, min(wanted.stop, sealed_size_of(stored))
        while position < end:
            located = extent_at(stored, position)
            if is_hole(located.extent):
                yield range(position, min(end, located.end))
            position = located.end


def set_remote_time(client: DfsClient, path: str, source: Path, entry: Entry) -> None:
    """Give a cluster file the exact mtime of a local file; raise `Conflict` if that changed since it was listed."""
    status = source.stat()
    if (status.st_size, time_ms(status)) != (entry.size, entry.time_ms):
        raise Conflict(f"{str(source)!r} changed while it was read; run the sync again")
    client.utime(path, ns=(status.st_mtime_ns, status.st_mtime_ns))
