"""Remove from a reply whatever its access key may not see. Pure.

dfs.master.access.tokens does the same for tokens and chunk data.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dfs.errors import RESERVES_QUOTA, RESTORING, UNSEALED_FILE, InternalError, Overloaded, QuotaExceeded
from dfs.master.state.access.outline import is_outlined
from dfs.master.state.operations.rights import LIST, READ, WRITE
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
from dfs.paths import ROOT, shown
from dfs.rules.addresses import host_of, is_loopback

_QUOTA_TEXT: Final = (
    "a quota that applies to {} has too little room left; remove some files, or ask the administrator to raise it"
)


class Viewer(NamedTuple):
    """An access key, and the request whose reply it gets."""

    key: m.KeyRecord
    request: m.Message

    def may(self, right: int, path: str) -> bool:
        """Whether the key has a right on a path. For a deleted entry, it needs the right everywhere."""
        return bool(right & (self.key.grants.rights_at(path) or self.key.grants.least_rights()))

    def is_inside(self, path: str) -> bool:
        return bool(self.key.grants.rights_at(path))

    def in_place_of(self, hidden: str) -> str:
        """Return the directory of the key that stands for one outside its grants."""
        grants, path = self.key.grants, getattr(self.request, "target", getattr(self.request, "path", ROOT))
        return grants.root_of(path) or next(iter(grants.roots(below=hidden)), self.key.root)


def redacted(key: m.KeyRecord, request: m.Message, reply: m.Message) -> m.Message:
    """Return a reply as the key may see it. A reply without an entry in `REDACTIONS` is replaced by an error."""
    redact = REDACTIONS.get(type(reply))
    if redact is None:
        text = f"the master has no rule for what an access key may see of {type(reply).__name__}; this is a bug"
        return m.ErrorReply.of(InternalError(text))
    return redact(Viewer(key, request), reply)


def _unchanged(_viewer: Viewer, reply: m.Message) -> m.Message:
    return reply


def _stat(viewer: Viewer, reply: m.StatReply) -> m.StatReply:
    status, path = _trimmed(reply.status), reply.status.path
    if status.kind is Kind.DIRECTORY and not (viewer.may(LIST, path) or is_outlined(viewer.key, viewer.request, path)):
        status = replace(status, size=0, stored_size=0, file_count=0, directory_count=0)
    # The size of a file under record append comes from its chunk server, which requires the read right.
    is_open = reply.is_open and viewer.may(READ, path)
    return reply if status is reply.status and is_open == reply.is_open else m.StatReply(status, is_open)


def _listing(_viewer: Viewer, reply: m.ListDirectoryReply) -> m.ListDirectoryReply:
    if not any(entry.xattrs for entry in reply.entries):
        return reply
    return replace(reply, entries=tuple(map(_trimmed, reply.entries)))


def _differences(viewer: Viewer, reply: m.DiffDirectoriesReply) -> m.DiffDirectoriesReply:
    """Without the read right, a comparison shows only the extended attributes that a listing does."""
    trim = _trimmed if all(viewer.may(READ, root.path) for root in reply.roots) else _as_listed

    def entry(it: m.DiffEntry | None) -> m.DiffEntry | None:
        return replace(it, status=trim(it.status)) if it and it.status.xattrs else it

    found = [replace(it, old=entry(it.old), new=entry(it.new)) for it in reply.differences]
    return replace(reply, differences=tuple(found), roots=tuple(map(trim, reply.roots)))


def _past(_viewer: Viewer, reply: m.ListPastReply) -> m.ListPastReply:
    records = (replace(it, status=it.status and _trimmed(it.status)) for it in reply.records)
    return replace(reply, records=tuple(records))


def _deletion(viewer: Viewer, reply: m.DeleteReply) -> m.DeleteReply:
    if reply.kind is Kind.DIRECTORY and not viewer.key.grants.least_rights(WRITE) & LIST:
        return replace(reply, file_count=0, size=0)
    return reply


def _compaction(_viewer: Viewer, reply: m.CompactReply) -> m.CompactReply:
    """Count only the key's file. Copies elsewhere may have been moved with it."""
    return replace(reply, file_count=min(1, reply.file_count), conflict_count=min(1, reply.conflict_count))


def _survey(_viewer: Viewer, reply: m.SurveyFilesReply) -> m.SurveyFilesReply:
    chunks = (replace(it, crc=0, group=it.group and replace(it.group, members=())) for it in reply.chunks)
    return replace(reply, chunks=tuple(chunks))


def _blocker(viewer: Viewer, reply: m.LockReply) -> m.LockReply:
    if reply.blocker is None:
        return reply
    if len(reply.holder) > len(viewer.key.key_id) and reply.holder.startswith(viewer.key.key_id):
        return m.LockReply(_lock(viewer, reply.blocker), reply.holder[len(viewer.key.key_id) :])
    return m.LockReply(replace(_lock(viewer, reply.blocker), owner=0, pid=0))


def _failures(viewer: Viewer, reply: m.CommitManyReply) -> m.CommitManyReply:
    return replace(reply, failures=tuple(_failure(viewer, it) for it in reply.failures)) if reply.failures else reply


def _lock(viewer: Viewer, lock: FileLock) -> FileLock:
    return replace(lock, inode=inode_for_key(lock.inode, viewer.key.root))


def _trimmed(status: FileStatus) -> FileStatus:
    if not status.xattrs:
        return status
    return replace(status, xattrs=tuple(item for item in status.xattrs if not item[0].startswith(TRUSTED_XATTRS)))


def _as_listed(status: FileStatus) -> FileStatus:
    return replace(status, xattrs=tuple(item for item in status.xattrs if item[0].startswith(SYSTEM_XATTRS)))


def _quota(viewer: Viewer, quota: QuotaStatus) -> QuotaStatus:
    """Present a quota above the key's directory as a quota of that directory, with only the room that is left."""
    if viewer.is_inside(quota.path):
        return quota
    names, names_used = _room(quota.names, quota.names_used)
    size, size_used = _room(quota.stored_size, quota.stored_size_used)
    return QuotaStatus(viewer.in_place_of(quota.path), names, size, names_used, size_used)


def _versioning(viewer: Viewer, status: m.VersioningStatus) -> m.VersioningStatus:
    """Present a versioned directory above the key's as that directory, and hide a usage that the key cannot list."""
    is_inside = viewer.is_inside(status.path)
    if is_inside and viewer.may(LIST, status.path):
        return status
    path = status.path if is_inside else viewer.in_place_of(status.path)
    reduced = m.VersioningStatus(path, status.settings, status.is_mirrored)
    return replace(reduced, allow_compliance_days=status.allow_compliance_days)


def _room(limit: int, used: int) -> tuple[int, int]:
    """Return a limit and a usage that differ by the same amount. A limit of 0 means unlimited."""
    if not limit:
        return 0, 0
    return (limit - used, 0) if used < limit else (1, 1)


def _error(viewer: Viewer, reply: m.ErrorReply) -> m.ErrorReply:
    """Replace the errors that can name an ancestor of the key's directory, or another name of a linked file."""
    details = reply.details
    if reply.code == QuotaExceeded.code and not viewer.is_inside(hidden := details.get("directory", ROOT)):
        directory = viewer.in_place_of(hidden)
        return m.ErrorReply(reply.code, _QUOTA_TEXT.format(shown(directory)), {"directory": directory})
    if UNSEALED_FILE in details and not viewer.is_inside(details[UNSEALED_FILE]):
        file = "another file that reserves the remaining quota" if RESERVES_QUOTA in details else "this file"
        text = f"cannot seal the records recently appended to {file}, because its chunk servers are unavailable"
        return m.ErrorReply(reply.code, text)
    if RESTORING in details:
        return m.ErrorReply(reply.code, "a directory is being restored or versioned; try again in a moment", details)
    return reply


def _failure(viewer: Viewer, failure: FileFailure) -> FileFailure:
    """Do the same for one file of a batch. If its failure does not tell which path the text names, it is replaced."""
    if failure.code == QuotaExceeded.code and not viewer.is_inside(failure.directory or ROOT):
        return FileFailure(failure.index, failure.code, _QUOTA_TEXT.format("this file"))
    if failure.code == Overloaded.code:
        return replace(failure, text="the masters are busy with this file; try again in a moment")
    return failure


def _trash(viewer: Viewer, reply: m.ListTrashReply) -> m.Message:
    """Hide the names of other keys."""
    entries = tuple(entry if entry.key == viewer.key.name else replace(entry, key=None) for entry in reply.entries)
    return replace(reply, entries=entries)


# Every reply that an access key can get. A subclass needs its own entry.
REDACTIONS: Final[Mapping[type[m.Message], Callable[[Viewer, Any], m.Message]]] = {
    m.CommitFilesReply: _failures,
    m.CommitManyReply: _failures,
    m.CompactReply: _compaction,
    m.DeleteReply: _deletion,
    m.DeleteVersionsReply: _failures,
    m.DiffDirectoriesReply: _differences,
    m.ErrorReply: _error,
    m.FollowTurnsReply: lambda viewer, reply: m.FollowTurnsReply(tuple(_lock(viewer, it) for it in reply.ready)),
    m.ListDirectoryReply: _listing,
    m.ListLocksReply: lambda viewer, reply: m.ListLocksReply(tuple(_lock(viewer, it) for it in reply.locks)),
    m.ListPastReply: _past,
    m.ListQuotasReply: lambda viewer, reply: replace(reply, entries=tuple(_quota(viewer, it) for it in reply.entries)),
    m.ListTrashReply: _trash,
    m.ListVersioningReply: lambda viewer, it: replace(
        it, entries=tuple(_versioning(viewer, one) for one in it.entries)
    ),
    m.LockReply: _blocker,
    m.StatReply: _stat,
    m.SurveyFilesReply: _survey,
    # dfs.master.access.tokens restricts the tokens and chunk data in these.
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


def cluster_status(key: m.KeyRecord, roots: Sequence[Directory], status: m.GetClusterStatusReply) -> m.Message:
    """Reduce the cluster's status to its settings, its capacity, and the usage of the `roots` that the key may list."""
    space = replace(
        SpaceStatus(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, inode_limit=status.space.inode_limit),
        file_count=sum(it.file_count for it in roots),
        directory_count=sum(it.directory_count for it in roots),
        live_size=saturated(sum(it.size for it in roots)),
        chunk_stored_size=saturated(sum(it.stored_size for it in roots)),
        inode_count=sum(it.file_count + it.directory_count + 1 for it in roots),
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
