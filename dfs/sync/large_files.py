"""Large files part by part, so that an interrupted transfer goes on where it stopped.

The parts gather in a file beside the target, whose name says what they are parts of; the last step gives it the
target's name. What an earlier run left is compared with its source before that.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, cast

from msgspec.structs import replace

from dfs import paths
from dfs.checksum import crc32c
from dfs.client import DfsClient
from dfs.client.attributes import attributes_of, kept_time_us, set_local
from dfs.client.local_files import FileRange, SourceFile, local_error, settle, take_over
from dfs.errors import Conflict, DfsError, NotFound
from dfs.net.parts import FileStatus
from dfs.sync.lock import has_name
from dfs.sync.plan import TIME_MS_MIN, Entry, part_name
from dfs.sync.remote_tree import remote_entry

Progress = Callable[[int], None]


def has_same_content(client: DfsClient, remote: str, local: Path, length: int | None = None) -> bool:
    """Compare a cluster file with a local file byte by byte, or only their first `length` bytes.

    An equal CRC is no proof: all files of one size that end with their own CRC32C have the same CRC32C.
    """
    with contextlib.closing(FileRange(local, 0, sys.maxsize if length is None else length)) as raw:
        file = io.BufferedReader(raw)
        for piece in client.read(remote, length=length):
            if file.read(len(piece)) != bytes(piece):
                return False
        return not file.read(1)


def _local_checksum(path: Path) -> str:
    """Return the CRC32C of a local file in the format of `DfsClient.checksum`."""
    file, crc = SourceFile(path), 0
    try:
        for piece in file.pieces(0, file.size):
            crc = crc32c(piece, crc)
    finally:
        file.close()
    return f"{crc:08x}"


class SparseEnd:
    """The end of a file that is open for appending: pieces of zeros become holes there, and take no space."""

    def __init__(self, file: io.FileIO) -> None:
        self._file = file
        self.name = file.name

    def write(self, piece: memoryview) -> int | None:
        if piece[0] or piece[-1] or bytes(piece).count(0) < len(piece):
            return self._file.write(piece)
        os.ftruncate(self._file.fileno(), os.fstat(self._file.fileno()).st_size + len(piece))
        return len(piece)


def store_large(
    client: DfsClient, source: Path, target: str, entry: Entry, progress: Progress, part_size: int
) -> FileStatus:
    """Store a local file that was listed as `entry`; raise `Conflict` when it changed since then."""
    waiting = paths.join(paths.parent(target), part_name(paths.basename(target), entry))
    status: FileStatus | None = None
    with contextlib.suppress(NotFound):
        status = client.stat(waiting)
    if status is not None and (status.size > entry.size or not has_same_content(client, waiting, source, status.size)):
        client.delete(waiting, skip_trash=True)
        status = None
    while status is None or status.size < entry.size:
        _check_unchanged(source, entry)
        offset = 0 if status is None else status.size
        part = cast(BinaryIO, FileRange(source, offset, min(part_size, entry.size - offset)))
        if status is None:
            attributes = replace(attributes_of(source.stat()), mtime_us=None)  # that tells whether it is given up
            status = client.put(part, waiting, parents=True, attributes=attributes, progress=progress)
        else:  # another program that stores the same parts is noticed by the version
            status = client.write_at(waiting, offset, part, version=status.version, progress=progress)
    _check_unchanged(source, entry)
    with contextlib.suppress(NotFound):  # a file that is replaced keeps them, as with `put`
        for name in client.listxattr(target):
            client.setxattr(waiting, name, client.getxattr(target, name))
    client.touch(waiting, mtime_ms=entry.time_ms)
    return client.rename(waiting, target, overwrite=True)


def download_part_name(name: str, status: FileStatus) -> str:
    """Return the name of the partial file for one version of a cluster file."""
    return part_name(name, remote_entry(status), f"{status.inode} {status.version}")


def fetch_large(client: DfsClient, path: str, target: Path, progress: Progress) -> FileStatus:
    """Download a file and return its status; raise `Conflict` if it is replaced meanwhile.

    The name of the partial file ties it to one version of the source, so a resumed download never mixes two versions.
    The checksum only detects local damage, such as blocks that a crash left unwritten.
    """
    status = client.stat(path)
    waiting = target.with_name(download_part_name(target.name, status))
    mode = status.mode & 0o666 | 0o600 if status.mode else 0o666  # the partial copy of a private file is private
    try:
        with io.FileIO(waiting, "ab", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW, mode)) as file:
            fcntl.flock(file.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not has_name(file.fileno(), waiting):  # the previous lock holder completed the file and renamed it
                raise BlockingIOError
            offset = min(os.fstat(file.fileno()).st_size, status.size)
            end = cast(BinaryIO, SparseEnd(file))
            read = client.get(path, end, offset=offset, length=status.size - offset, progress=progress)
            if (read.inode, read.version) != (status.inode, status.version) or read.size < status.size:
                waiting.unlink()
                raise Conflict(f"{path!r} changed during the download; run the sync again")
            if not offset or client.checksum(path).value == _local_checksum(waiting):
                settle(waiting)
                take_over(file.fileno(), target)
                set_local(waiting, read)
                waiting.replace(target)
                return status
            waiting.unlink()
    except BlockingIOError:
        raise Conflict(f"another process is downloading {path!r} to the same path") from None
    except DfsError:
        raise
    except OSError as error:
        raise local_error(error, "write", target) from None
    return fetch_large(client, path, target, progress)


def _check_unchanged(source: Path, entry: Entry) -> None:
    facts = source.stat()
    if (facts.st_size, time_ms(facts)) != (entry.size, entry.time_ms):
        raise Conflict(f"{str(source)!r} changed while it was read; the next sync stores it")


def time_ms(facts: os.stat_result) -> int:
    """Return a file's time, as a sync compares it."""
    return max(TIME_MS_MIN, kept_time_us(facts.st_mtime_ns) // 1000)
