"""Finds the replicas of a store at startup, by listing `chunks/` and loading the volumes of each disk.

A file's footer is read only if the disk's index has no matching record (dfs.chunk.storage.replica_index).
"""

import contextlib
import errno
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from dfs.chunk.storage.catalog import ReplicaCatalog
from dfs.chunk.storage.disk import Disk, handle_of_file, read_open_footer
from dfs.chunk.storage.layout import Footer, data_length
from dfs.chunk.storage.progress import (
    DUPLICATES_SHARE,
    FILES_SHARE,
    INDEX_SHARE,
    LISTING_SHARE,
    RECORDS_SHARE,
    LoadProgress,
    StoreProgress,
)
from dfs.chunk.storage.replica_index import recorded_crc
from dfs.chunk.storage.replicas import Replica
from dfs.errors import ChunkCorrupt, DfsError
from dfs.rules.ids import ChunkHandle
from dfs.runtime.log import get_logger
from dfs.system.files import opened_fd, sync_directory

SAVE_COUNT: Final = 1000  # footers read between two saves of the index, so that an interrupted start is not in vain
_INODE_SIZE: Final = 8

log = get_logger(__name__)


def load_disks(
    catalog: ReplicaCatalog, disks: Sequence[Disk], progress: StoreProgress, verify: Callable[[ChunkHandle], bool]
) -> None:
    """Scan the disks in parallel, and enter one replica of each chunk in the catalog."""
    parts = progress.begin(len(disks))
    with ThreadPoolExecutor(max(1, len(disks)), thread_name_prefix="scan") as pool:
        files = list(pool.map(partial(_load_files, catalog), disks, parts))
        records = list(pool.map(partial(_load_volumes, catalog), disks, parts))  # a file takes precedence over a record
    for disk, part, *duplicates in zip(disks, parts, files, records, strict=True):
        _remove_duplicates(catalog, verify, disk, part, *duplicates)


def _load_files(catalog: ReplicaCatalog, disk: Disk, progress: LoadProgress) -> list[Replica]:
    """Index the replicas in a disk's `chunks/`, and return those whose chunk was already indexed."""
    disk.prepare()
    found = () if disk.has_failed else scan_files(disk, progress)
    return [replica for replica in found if not catalog.add_found(replica, disk)]


def _load_volumes(catalog: ReplicaCatalog, disk: Disk, progress: LoadProgress) -> list[Replica]:
    """Index the small replicas in a disk's volume files, and return those whose chunk was already indexed."""
    found = [] if disk.has_failed else catalog.volumes[disk].load(progress)
    return [replica for replica in progress.track(found, RECORDS_SHARE) if not catalog.add_found(replica, disk)]


def _remove_duplicates(
    catalog: ReplicaCatalog,
    verify: Callable[[ChunkHandle], bool],
    disk: Disk,
    progress: LoadProgress,
    files: Sequence[Replica],
    records: Sequence[Replica],
) -> None:
    """Remove a disk's replicas of chunks that the startup scan had already found elsewhere on this server.

    Either replica may be the only intact one. A small replica is verified before its duplicate is deleted. That
    would take too long for large ones, so their duplicates wait in the quarantine until the leader orders their
    deletion. If the disk of the indexed replica has failed, the duplicate is indexed instead.
    """
    volumes, count = catalog.volumes[disk], 0
    for replica in progress.track(files, DUPLICATES_SHARE):
        if not catalog.add_found(replica, disk):
            disk.quarantine(disk.chunk_path(replica.handle), "another disk of this server has the same chunk")
            count += 1
    spare: list[ChunkHandle] = []
    for replica in progress.track(records, DUPLICATES_SHARE):
        with contextlib.suppress(DfsError):
            verify(replica.handle)
        if catalog.add_found(replica, disk):
            continue
        kept = catalog.replica(replica.handle)
        is_same = kept is not None and (kept.length, kept.crc) == (replica.length, replica.crc)
        # The disk of another server can hold a tail that was sealed at another length.
        if is_same or volumes.copy_to_quarantine(replica.handle, "another disk has a different replica"):
            spare.append(replica.handle)
    try:
        volumes.delete_all(spare, catalog.clock.wall_ms())  # batched: a returning disk may have a million duplicates
    except DfsError:  # the next startup finds them again
        for handle in spare:
            volumes.forget(handle)
    if count := count + len(spare):
        reason = "duplicates of other replicas on this server"
        log.info("spare_replicas_removed", disk=disk.path, count=count, reason=reason)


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
