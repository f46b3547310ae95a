"""Content comparison and resumable transfers of large files.

The data accumulates in a partial file next to the target, which is renamed when it is complete. A partial file from an
earlier run is verified before it is published.
"""

from __future__ import annotations

import contextlib
import io
import os
import stat
import sys
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, cast

from msgspec.structs import replace

from dfs import paths
from dfs.checksum import crc32c
from dfs.client import DfsClient
from dfs.client.calls.attributes import attributes_of, set_local
from dfs.client.local_files import FileRange, SourceFile, local_error, settle, take_over
from dfs.errors import Conflict, DfsError, NotFound, Unsupported
from dfs.net.parts import CONTENT_XATTRS, FileStatus
from dfs.sync.local_tree import time_ms
from dfs.sync.lock import has_name
from dfs.sync.plan import EPOCH_MS, Entry, part_name
from dfs.sync.remote_tree import remote_entry
from dfs.system import descriptors
from dfs.system.host import IS_WINDOWS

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


class SparseAppender:
    """A writer for a file opened for appending that creates a hole for each buffer that contains only zeros."""

    def __init__(self, file: io.FileIO) -> None:
        self._file = file
        self.name = file.name

    def write(self, piece: memoryview) -> int | None:
        if piece[0] or piece[-1] or bytes(piece).count(0) < len(piece):
            return self._file.write(piece)
        descriptors.resize(self._file.fileno(), os.fstat(self._file.fileno()).st_size + len(piece))
        return len(piece)


def upload_large(
    client: DfsClient, source: Path, target: str, entry: Entry, progress: Progress, part_size: int
) -> FileStatus:
    """Upload a large local file resumably; raise `Conflict` if it has changed since it was listed as `entry`."""
    partial_file = paths.join(paths.parent(target), part_name(paths.basename(target), entry))
    status: FileStatus | None = None
    with contextlib.suppress(NotFound):
        status = client.stat(partial_file)
    if status is not None and (
        status.size > entry.size
        or status.link_count > 1  # resuming writes in place, which would change the other links
        or not has_same_content(client, partial_file, source, status.size)
    ):
        client.delete(partial_file, skip_trash=True)
        status = None
    while status is None or status.size < entry.size:
        _check_unchanged(source, entry)
        offset = 0 if status is None else status.size
        part = cast(BinaryIO, FileRange(source, offset, min(part_size, entry.size - offset)))
        if status is None:
            attributes = replace(
                attributes_of(source.stat()), mtime_us=None, mtime_rest_ns=0
            )  # expiry uses the upload time
            if attributes.mode is None:  # the local system has no modes and owners, so keep those of a replaced file
                with contextlib.suppress(NotFound):
                    if (old := client.stat(target)).mode:
                        attributes = replace(attributes, mode=stat.S_IMODE(old.mode), uid=old.uid, gid=old.gid)
            status = client.put(part, partial_file, parents=True, attributes=attributes, progress=progress)
        else:  # the version check detects a concurrent upload of the same file
            status = client.write_at(partial_file, offset, part, version=status.version, progress=progress)
    _check_unchanged(source, entry)
    with contextlib.suppress(NotFound):  # a replaced file keeps its extended attributes, as with `put`
        for name in client.listxattr(target):
            if not name.startswith(CONTENT_XATTRS):  # these describe the old content
                client.setxattr(partial_file, name, client.getxattr(target, name))
    set_remote_time(client, partial_file, source, entry)
    return client.rename(partial_file, target, overwrite=True)


def set_remote_time(client: DfsClient, path: str, source: Path, entry: Entry) -> None:
    """Give a cluster file the exact mtime of a local file; raise `Conflict` if that changed since it was listed."""
    time_ns = _check_unchanged(source, entry).st_mtime_ns
    try:
        client.utime(path, ns=(time_ns, time_ns))
    except Unsupported:  # feature level 1 stores milliseconds
        client.touch(path, mtime_ms=max(EPOCH_MS, entry.time_ms), no_create=True)


def download_part_name(name: str, status: FileStatus) -> str:
    """Return the name of the temporary file in which a resumable download of one version of a file accumulates."""
    return part_name(name, remote_entry(status), f"{status.inode} {status.version}")


def download_large(client: DfsClient, path: str, target: Path, progress: Progress) -> FileStatus:
    """Download a file and return its status; raise `Conflict` if it is replaced meanwhile.

    The name of the partial file ties it to one version of the source, so a resumed download never mixes two versions.
    The checksum only detects local damage, such as blocks that a crash left unwritten.
    """
    status = client.stat(path)
    partial_file = target.with_name(paths.to_local(download_part_name(paths.from_local(target.name), status)))
    mode = status.mode & 0o666 | 0o600 if status.mode else 0o666  # the partial copy of a private file is private
    try:
        with contextlib.suppress(FileNotFoundError):
            if partial_file.lstat().st_nlink > 1:  # resuming writes in place, which would change the other links
                partial_file.unlink()
        with io.FileIO(
            partial_file,
            "ab",
            opener=lambda name, flags: descriptors.open_file(name, flags | descriptors.NO_FOLLOW, mode),
        ) as file:
            descriptors.lock_file(file.fileno())
            if not has_name(file.fileno(), partial_file):  # the previous lock holder completed the file and renamed it
                raise BlockingIOError
            offset = min(os.fstat(file.fileno()).st_size, status.size)
            end = cast(BinaryIO, SparseAppender(file))
            read = client.get(path, end, offset=offset, length=status.size - offset, progress=progress)
            if (read.inode, read.version) != (status.inode, status.version) or read.size < status.size:
                partial_file.unlink()
                raise Conflict(f"{path!r} changed during the download; run the sync again")
            if not offset or client.checksum(path).value == _local_checksum(partial_file):
                settle(partial_file)
                take_over(file.fileno(), target)
                set_local(partial_file, read)
                descriptors.replace(partial_file, target)
                if IS_WINDOWS:  # it may set the time when the file is closed
                    file.close()
                    set_local(target, read)
                return status
            partial_file.unlink()
    except BlockingIOError:
        raise Conflict(f"another process is downloading {path!r} to the same path") from None
    except DfsError:
        raise
    except OSError as error:
        raise local_error(error, "write", target) from None
    return download_large(client, path, target, progress)


def _check_unchanged(source: Path, entry: Entry) -> os.stat_result:
    stats = source.stat()
    if (stats.st_size, time_ms(stats)) != (entry.size, entry.time_ms):
        raise Conflict(f"{str(source)!r} changed while it was read; run the sync again")
    return stats
