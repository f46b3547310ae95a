"""Remove from a reply whatever its access key may not see. Pure.

dfs.master.access.grants does the same for tokens and chunk data.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec.structs import replace

from dfs.errors import RESERVES_QUOTA, RESTORING, UNSEALED_FILE, InternalError, Overloaded, QuotaExceeded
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
    ProtectionStatus,
    QuotaStatus,
    ServerStatus,
    SpaceStatus,
    saturated,
)
from dfs.paths import ROOT, is_below, shown
from dfs.rules.addresses import host_of, is_loopback

_QUOTA_TEXT: Final = (
    "a quota that applies to {} has too little room left; remove some files, or ask the administrator to raise it"
)


def redacted(key: m.KeyRecord, reply: m.Message) -> m.Message:
    """Return a reply as the key may see it. A reply without an entry in `REDACTIONS` is replaced by an error."""
    redact = REDACTIONS.get(type(reply))
    if redact is None:
        text = f"the master has no rule for what an access key may see of {type(reply).__name__}; this is a bug"
        return m.ErrorReply.of(InternalError(text))
    return redact(key, reply)


def _unchanged(_key: m.KeyRecord, reply: m.Message) -> m.Message:
    return reply


def _stat(key: m.KeyRecord, reply: m.StatReply) -> m.StatReply:
    status = _status(key, reply.status)
    # The size of a file under record append comes from its chunk server, which requires the read right.
    is_open = reply.is_open and bool(key.rights & m.KeyRights.READ)
    return reply if status is reply.status and is_open == reply.is_open else m.StatReply(status, is_open)


def _listing(key: m.KeyRecord, reply: m.ListDirectoryReply) -> m.ListDirectoryReply:
    if not any(entry.xattrs for entry in reply.entries):
        return reply
    return replace(reply, entries=tuple(_status(key, entry) for entry in reply.entries))


def _differences(key: m.KeyRecord, reply: m.DiffDirectoriesReply) -> m.DiffDirectoriesReply:
    found = [replace(it, old=_entry(key, it.old), new=_entry(key, it.new)) for it in reply.differences]
    return replace(reply, differences=tuple(found), roots=tuple(_compared(key, it) for it in reply.roots))


def _past(key: m.KeyRecord, reply: m.ListPastReply) -> m.ListPastReply:
    records = (replace(it, status=it.status and _status(key, it.status)) for it in reply.records)
    return replace(reply, records=tuple(records))


def _deletion(key: m.KeyRecord, reply: m.DeleteReply) -> m.DeleteReply:
    if reply.kind is Kind.DIRECTORY and not key.rights & m.KeyRights.LIST:
        return replace(reply, file_count=0, size=0)
    return reply


def _compaction(_key: m.KeyRecord, reply: m.CompactReply) -> m.CompactReply:
    """Count only the key's file. Copies elsewhere may have been moved with it."""
    return replace(reply, file_count=min(1, reply.file_count), conflict_count=min(1, reply.conflict_count))


def _survey(_key: m.KeyRecord, reply: m.SurveyFilesReply) -> m.SurveyFilesReply:
    chunks = (replace(it, crc=0, group=it.group and replace(it.group, members=())) for it in reply.chunks)
    return replace(reply, chunks=tuple(chunks))


def _blocker(key: m.KeyRecord, reply: m.LockReply) -> m.LockReply:
    if reply.blocker is None:
        return reply
    if len(reply.holder) > len(key.key_id) and reply.holder.startswith(key.key_id):
        return m.LockReply(_lock(key, reply.blocker), reply.holder[len(key.key_id) :])
    return m.LockReply(replace(_lock(key, reply.blocker), owner=0, pid=0))


def _failures(key: m.KeyRecord, reply: m.CommitManyReply) -> m.CommitManyReply:
    return replace(reply, failures=tuple(_failure(key, it) for it in reply.failures)) if reply.failures else reply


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


def _versioning(key: m.KeyRecord, status: m.VersioningStatus) -> m.VersioningStatus:
    """Present a versioned directory above the key's as that directory, and hide a usage that the key cannot list."""
    is_inside = is_below(status.path, key.root)
    if is_inside and key.rights & m.KeyRights.LIST:
        return status
    reduced = m.VersioningStatus(status.path if is_inside else key.root, status.settings, status.is_mirrored)
    return replace(reduced, allow_compliance_days=status.allow_compliance_days)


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
        file = "another file that reserves the remaining quota" if RESERVES_QUOTA in details else "this file"
        text = f"cannot seal the records recently appended to {file}, because its chunk servers are unavailable"
        return m.ErrorReply(reply.code, text)
    if RESTORING in details:
        return m.ErrorReply(reply.code, "a directory is being restored or versioned; try again in a moment", details)
    return reply


def _failure(key: m.KeyRecord, failure: FileFailure) -> FileFailure:
    """Do the same for one file of a batch. If its failure does not tell which path the text names, it is replaced."""
    if failure.code == QuotaExceeded.code and not is_below(failure.directory or ROOT, key.root):
        return FileFailure(failure.index, failure.code, _QUOTA_TEXT.format("this file"))
    if failure.code == Overloaded.code:
        return replace(failure, text="the masters are busy with this file; try again in a moment")
    return failure


def _trash(key: m.KeyRecord, reply: m.ListTrashReply) -> m.Message:
    """Hide the names of other keys."""
    entries = tuple(entry if entry.key == key.name else replace(entry, key=None) for entry in reply.entries)
    return replace(reply, entries=entries)


# Every reply that an access key can get. A subclass needs its own entry.
REDACTIONS: Final[Mapping[type[m.Message], Callable[[m.KeyRecord, Any], m.Message]]] = {
    m.CommitFilesReply: _failures,
    m.CommitManyReply: _failures,
    m.CompactReply: _compaction,
    m.DeleteReply: _deletion,
    m.DeleteVersionsReply: _failures,
    m.DiffDirectoriesReply: _differences,
    m.ErrorReply: _error,
    m.FollowTurnsReply: lambda key, reply: m.FollowTurnsReply(tuple(_lock(key, it) for it in reply.ready)),
    m.ListDirectoryReply: _listing,
    m.ListLocksReply: lambda key, reply: m.ListLocksReply(tuple(_lock(key, it) for it in reply.locks)),
    m.ListPastReply: _past,
    m.ListQuotasReply: lambda key, reply: replace(reply, entries=tuple(_quota(key, it) for it in reply.entries)),
    m.ListTrashReply: _trash,
    m.ListVersioningReply: lambda key, it: replace(it, entries=tuple(_versioning(key, one) for one in it.entries)),
    m.LockReply: _blocker,
    m.StatReply: _stat,
    m.SurveyFilesReply: _survey,
    # dfs.master.access.grants restricts the tokens and chunk data in these.
    m.AllocateReply: _unchanged,
    m.LocateManyReply: _unchanged,
    m.LocateReply: _unchanged,
    m.OpenTailReply: _unchanged,
    # The handler builds these for the key.
    m.FollowChangesReply: _unchanged,
    m.GetClusterStatusReply: _unchanged,
    m.KeyReply: _unchanged,
    # These describe only the paths, chunks, versions or delegations that the request names.
    m.CopyStepReply: _unchanged,
    m.DiffFileReply: _unchanged,
    m.DirectoryGrant: _unchanged,
    m.FollowRecallsReply: _unchanged,
    m.ListDirectoriesReply: _unchanged,
    m.ListMirrorsReply: _unchanged,
    m.ListObjectsReply: _unchanged,
    m.ListOriginsReply: _unchanged,
    m.ListSchedulesReply: _unchanged,
    m.ListSnapshotsReply: _unchanged,
    m.ListVersionsReply: _unchanged,
    m.SetReplicationReply: _unchanged,
    m.TracedExtents: _unchanged,
    m.TreeStepReply: _unchanged,
    m.VersionCheck: _unchanged,
    m.EditSummary: _unchanged,
    m.WriteBackReply: _unchanged,
    # These contain nothing about files.
    m.Done: _unchanged,
    m.GetMasterStatusReply: _unchanged,
    m.Pong: _unchanged,
}


def cluster_status(key: m.KeyRecord, root: Directory | None, status: m.GetClusterStatusReply) -> m.Message:
    """Reduce the cluster's status to its settings, its capacity, and the usage of the key's directory."""
    space = SpaceStatus(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, inode_limit=status.space.inode_limit)
    if root is not None and key.rights & m.KeyRights.LIST:
        space = replace(
            space,
            file_count=root.file_count,
            directory_count=root.directory_count,
            live_size=saturated(root.size),
            chunk_stored_size=saturated(root.stored_size),
            inode_count=root.file_count + root.directory_count + 1,
        )
    servers = tuple(map(_server, status.servers))
    topology = ProtectionStatus(
        domain_kind=status.protection.domain_kind, is_one_machine=status.protection.is_one_machine
    )
    reduced = m.GetClusterStatusReply(servers, space, status.replication, status.chunk_size, level=status.level)
    reduced = replace(reduced, has_hard_mounts=status.has_hard_mounts, protection=topology)
    reduced = replace(reduced, needs_compliance_consent=status.needs_compliance_consent)
    own = tuple(it for it in status.expired_trash if it.key_name == key.name)
    waits = {"is_unconfirmed": status.is_unconfirmed, "is_audit_backlogged": status.is_audit_backlogged}
    return replace(reduced, expired_trash=own, reached_limits=status.reached_limits, **waits)  # why it cannot write


def _server(server: ServerStatus) -> ServerStatus:
    """Keep a server's address and capacity. Clients need the disks of local servers to count a shared disk once."""
    disks = server.disks if is_loopback(host_of(server.info.address)) else ()
    plain = tuple(DiskReport(disk.path, disk.capacity, disk.free, 0, disk.state) for disk in disks)
    reduced = ServerStatus(server.info, server.state, server.heartbeat_age_s, server.capacity, server.free, 0, plain)
    return replace(reduced, level=server.level, disk_wait_ms=server.disk_wait_ms, domain=server.domain)
