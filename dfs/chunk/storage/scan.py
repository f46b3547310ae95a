"""Finds the replica files of a disk at startup, by listing `chunks/`.

A file's footer is read only if the disk's index has no matching record (dfs.chunk.storage.replica_index).
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from dfs.chunk.storage.disk import Disk, handle_of_file, read_open_footer
from dfs.chunk.storage.layout import Footer, data_length
from dfs.chunk.storage.progress import FILES_SHARE, INDEX_SHARE, LISTING_SHARE, LoadProgress
from dfs.chunk.storage.replica_index import recorded_crc
from dfs.chunk.storage.replicas import Replica
from dfs.errors import ChunkCorrupt
from dfs.rules.ids import ChunkHandle
from dfs.runtime.log import get_logger
from dfs.system.files import opened_fd, sync_directory

SAVE_COUNT: Final = 1000  # footers read between two saves of the index, so that an interrupted start is not in vain
_INODE_SIZE: Final = 8

log = get_logger(__name__)


def scan_files(disk: Disk, progress: LoadProgress) -> Iterator[Replica]:
    """Yield the valid replicas in `chunks/`; quarantine corrupt and unrecognized files. An error fails the disk.

    Raise `VersionMismatch` for a replica written by a newer version of dfs.
    """
    records = disk.index.load(partial(progress.track, share=INDEX_SHARE))
    listed = [key for it in progress.track(disk.chunk_directories(), LISTING_SHARE) for key in _list(disk, it)]
    listed.sort()  # in this order, a hard disk reads its inode tables sequentially
    chunks, read_count = str(disk.chunks), 0
    for key in progress.track(listed, FILES_SHARE):
        if disk.has_failed:
            return
        handle = ChunkHandle(key[_INODE_SIZE:])
        replica = _from_index(chunks, handle, records.pop(handle, b""))
        if replica is None:
            replica = _from_footer(disk, handle)
            read_count += 1
            if read_count % SAVE_COUNT == 0 and disk.is_usable():
                disk.index.save()
        if replica is not None:
            progress.found_count += 1
            yield replica
    disk.index.set_live_count(len(listed))
    log.info("disk_scanned", disk=disk.path, files=len(listed), footers_read=read_count)


def _list(disk: Disk, directory: Path) -> Iterator[bytes]:
    """Yield the inode number and the handle of each file in one subdirectory, packed so that they sort by inode."""
    if disk.has_failed:
        return
    try:
        with os.scandir(directory) as listing:
            entries = [(entry.name, entry.inode()) for entry in listing]
        if entries:
            sync_directory(directory)  # reported replicas must be durable, even after a crash before this fsync
    except OSError as error:
        disk.fail(f"listing {directory} failed: {error.strerror or error}")
        return
    prefix = directory.name
    for name, inode in entries:
        if (handle := handle_of_file(name, prefix)) is not None:
            yield inode.to_bytes(_INODE_SIZE, "big") + handle
        else:
            reason = f"file name {name!r} in chunks/{prefix} is not a valid chunk handle for that directory"
            disk.quarantine(directory / name, reason)


def _from_index(chunks: str, handle: ChunkHandle, record: bytes) -> Replica | None:
    if not record:
        return None
    name = handle.hex()
    try:
        status = os.lstat(f"{chunks}/{name[:2]}/{name}")  # building a `Path` takes longer than the call
    except OSError:  # reading the footer classifies the error
        return None
    crc = recorded_crc(record, handle, status)
    return None if crc is None else Replica(handle, data_length(status.st_size), crc, status.st_mtime_ns // 1_000_000)


def _from_footer(disk: Disk, handle: ChunkHandle) -> Replica | None:
    path = disk.chunk_path(handle)
    try:
        footer, status = disk.read(handle, partial(_read_footer, path, handle))
    except ChunkCorrupt as error:
        disk.quarantine(path, error.message)
    except OSError as error:
        if error.errno == errno.ELOOP:
            disk.quarantine(path, "it is a symbolic link")
        elif error.errno != errno.ENOENT:
            disk.fail(f"reading {path} failed: {error.strerror or error}")
    else:
        disk.index.add(handle, status, footer.crc)
        return Replica(handle, footer.length, footer.crc, status.st_mtime_ns // 1_000_000)
    return None


def _read_footer(path: Path, handle: ChunkHandle) -> tuple[Footer, os.stat_result]:
    with opened_fd(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK) as fd:
        return read_open_footer(fd, handle)
