"""Remove from a reply whatever its access key may not see. Pure.

dfs.master.access.grants does the same for tokens and chunk data.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from dfs.config import host_of, is_loopback
from dfs.errors import RESTORING, UNSEALED_FILE, Overloaded, QuotaExceeded
from dfs.master.state.tree.nodes import Directory
from dfs.net import messages as m
from dfs.net.lock_ranges import inode_for_key
from dfs.net.parts import (
    SYSTEM_XATTRS,
    TRUSTED_XATTRS,
    DiskReport,
    FileFailure,
    FileLock,
    FileStatus,
    Kind,
    QuotaStatus,
    ServerStatus,
    SpaceStatus,
)
from dfs.paths import ROOT, is_below, shown

_QUOTA_TEXT: Final = (
    "a quota that applies to {} has too little room left; remove some files, or ask the administrator to raise it"
)


def redacted(key: m.KeyRecord, reply: m.Message) -> m.Message:
    """Return a reply as the key may see it."""
    match reply:
        case m.StatReply():
            status = _status(key, reply.status)
            # The size of a file under record append comes from its chunk server, which requires the read right.
            is_open = reply.is_open and bool(key.rights & m.KeyRights.READ)
            return reply if status is reply.status and is_open == reply.is_open else m.StatReply(status, is_open)
        case m.ListDirectoryReply() if any(entry.xattrs for entry in reply.entries):
            return replace(reply, entries=tuple(_status(key, entry) for entry in reply.entries))
        case m.DiffDirectoriesReply():
            found = [replace(it, old=_entry(key, it.old), new=_entry(key, it.new)) for it in reply.differences]
            return replace(reply, differences=tuple(found), roots=tuple(_compared(key, it) for it in reply.roots))
        case m.DeleteReply() if reply.kind is Kind.DIRECTORY and not key.rights & m.KeyRights.LIST:
            return replace(reply, file_count=0, size=0)
        case m.CompactReply():  # copies elsewhere may have been moved with the file
            return replace(reply, file_count=min(1, reply.file_count), conflict_count=min(1, reply.conflict_count))
        case m.ListQuotasReply():
            return replace(reply, entries=tuple(_quota(key, quota) for quota in reply.entries))
        case m.SurveyFilesReply():
            chunks = (replace(it, crc=0, group=it.group and replace(it.group, members=())) for it in reply.chunks)
            return replace(reply, chunks=tuple(chunks))
        case m.LockReply() if reply.blocker is not None:
            if len(reply.holder) > len(key.key_id) and reply.holder.startswith(key.key_id):
                return m.LockReply(_lock(key, reply.blocker), reply.holder[len(key.key_id) :])
            return m.LockReply(replace(_lock(key, reply.blocker), owner=0, pid=0))
        case m.ListLocksReply():
            return m.ListLocksReply(tuple(_lock(key, lock) for lock in reply.locks))
        case m.FollowTurnsReply():
            return m.FollowTurnsReply(tuple(_lock(key, lock) for lock in reply.ready))
        case m.CommitManyReply() if reply.failures:
            return replace(reply, failures=tuple(_failure(key, failure) for failure in reply.failures))
        case m.ErrorReply():
            return _error(key, reply)
    return reply


def _lock(key: m.KeyRecord, lock: FileLock) -> FileLock:
    return replace(lock, inode=inode_for_key(lock.inode, key.root))


def _status(key: m.KeyRecord, status: FileStatus) -> FileStatus:
    if status.kind is Kind.DIRECTORY and not key.rights & m.KeyRights.LIST.value:
        status = replace(status, size=0, stored_size=0, file_count=0, directory_count=0)
    if status.xattrs:
        status = replace(status, xattrs=tuple(item for item in status.xattrs if not item[0].startswith(TRUSTED_XATTRS)))
    return status


def _entry(key: m.KeyRecord, entry: m.DiffEntry | None) -> m.DiffEntry | None:
    return replace(entry, status=_compared(key, entry.status)) if entry and entry.status.xattrs else entry


def _compared(key: m.KeyRecord, status: FileStatus) -> FileStatus:
    """Without the read right, a comparison shows only the extended attributes that a listing does."""
    if key.rights & m.KeyRights.READ:
        return _status(key, status)
    return replace(status, xattrs=tuple(item for item in status.xattrs if item[0].startswith(SYSTEM_XATTRS)))


def _quota(key: m.KeyRecord, quota: QuotaStatus) -> QuotaStatus:
    """Present a quota above the key's directory as a quota of that directory, with only the room that is left."""
    if is_below(quota.path, key.root):
        return quota
    names, names_used = _room(quota.names, quota.names_used)
    size, size_used = _room(quota.stored_size, quota.stored_size_used)
    return QuotaStatus(key.root, names, size, names_used, size_used)


def _room(limit: int, used: int) -> tuple[int, int]:
    """Return a limit and a usage that differ by the same amount. A limit of 0 means unlimited."""
    if not limit:
        return 0, 0
    return (limit - used, 0) if used < limit else (1, 1)


def _error(key: m.KeyRecord, reply: m.ErrorReply) -> m.ErrorReply:
    """Replace the errors that can name an ancestor of the key's directory, or another name of a linked file."""
    details = reply.details
    if reply.code == QuotaExceeded.code and not is_below(details.get("directory", ROOT), key.root):
        return m.ErrorReply(reply.code, _QUOTA_TEXT.format(shown(key.root)), {"directory": key.root})
    if UNSEALED_FILE in details and not is_below(details[UNSEALED_FILE], key.root):
        text = "cannot seal the records recently appended to this file, because its chunk servers are unavailable"
        return m.ErrorReply(reply.code, text)
    if RESTORING in details:
        return m.ErrorReply(reply.code, "a directory is being restored from a snapshot; try again in a moment", details)
    return reply


def _failure(key: m.KeyRecord, failure: FileFailure) -> FileFailure:
    """Do the same for one file of a batch. If its failure does not tell which path the text names, it is replaced."""
    if failure.code == QuotaExceeded.code and not is_below(failure.directory or ROOT, key.root):
        return FileFailure(failure.index, failure.code, _QUOTA_TEXT.format("this file"))
    if failure.code == Overloaded.code:
        return replace(failure, text="the masters are busy with this file; try again in a moment")
    return failure


def cluster_status(key: m.KeyRecord, root: Directory | None, status: m.GetClusterStatusReply) -> m.Message:
    """Reduce the cluster's status to its settings, its capacity, and the usage of the key's directory."""
    space = SpaceStatus(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, inode_limit=status.space.inode_limit)
    if root is not None and key.rights & m.KeyRights.LIST:
        space = replace(
            space,
            file_count=root.file_count,
            directory_count=root.directory_count,
            live_size=root.size,
            chunk_stored_size=root.stored_size,
            inode_count=root.file_count + root.directory_count + 1,
        )
    servers = tuple(map(_server, status.servers))
    return m.GetClusterStatusReply(servers, space, status.replication, status.chunk_size, level=status.level)


def _server(server: ServerStatus) -> ServerStatus:
    """Keep a server's address and capacity. Clients need the disks of local servers to count a shared disk once."""
    disks = server.disks if is_loopback(host_of(server.info.address)) else ()
    plain = tuple(DiskReport(disk.path, disk.capacity, disk.free, 0, disk.state) for disk in disks)
    return ServerStatus(
        server.info, server.state, server.heartbeat_age_s, server.capacity, server.free, 0, plain, level=server.level
    )
