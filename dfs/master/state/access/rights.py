"""The authorization table: which rights an access key needs for each type of request.

A request type without a row needs the cluster secret. docs/admin/security.md lists the rules for users.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from dfs.net import messages as m
from dfs.upload_names import UPLOADS

ANY: Final = 0  # every key has at least one right
READ, LIST, APPEND, WRITE = (right.value for right in m.KeyRights)


class Need(NamedTuple):
    """The rights that a request needs on a path. None is the key's directory.

    `is_entry` means that the request adds, removes or replaces the entry, which must not be the key's directory itself.
    `lesser` are the rights that suffice instead if dfs.master.state.access.effects accepts the effect of the request.
    """

    rights: int
    path: str | None = None
    is_entry: bool = False
    lesser: int | None = None


Rule: TypeAlias = Callable[[Any], Sequence[Need]]


def _on_root(rights: int) -> Rule:
    return lambda _: (Need(rights),)


def _on_path(rights: int, *, is_entry: bool = False) -> Rule:
    return lambda request: (Need(rights, request.path, is_entry),)


def _put(path: str, is_replacing: bool) -> Need:
    return Need(WRITE, path, lesser=APPEND) if is_replacing else Need(APPEND, path)


def _put_file(request: m.CommitFile | m.ComposeFile | m.CheckPut) -> Sequence[Need]:
    return (_put(request.path, request.overwrite or request.version > 0),)


def _change(request: m.Touch | m.Truncate | m.WriteRange | m.SetAttributes) -> Sequence[Need]:
    return (Need(WRITE, request.path, lesser=APPEND),)


def _unless_upload(rights: int, path: str, *, is_entry: bool = False) -> Need:
    """Return a need that does not apply to the key's own multipart uploads."""
    return Need(rights, path, is_entry, APPEND if UPLOADS in path else None)


def _commit_files(request: m.CommitMany | m.CommitTogether) -> Sequence[Need]:
    return [_put(file.path, request.overwrite or file.version > 0) for file in request.files] or [Need(APPEND)]


def _lock(request: m.LockFile | m.GetLock) -> Sequence[Need]:
    return (Need(APPEND if request.lock.is_exclusive else READ),)


def _move(request: m.Rename | m.Exchange) -> Sequence[Need]:
    return Need(WRITE, request.source, is_entry=True), Need(WRITE, request.target, is_entry=True)


def _concat(request: m.Concat) -> Sequence[Need]:
    rights = READ if request.keep_sources else READ | WRITE
    return [*(Need(rights, source) for source in request.sources), Need(APPEND, request.target)]


def _compose(request: m.ComposeFile) -> Sequence[Need]:
    needs = [*_put_file(request), *(_unless_upload(READ, source.path) for source in request.ranges)]
    return [*needs, _unless_upload(WRITE, request.removed, is_entry=True)] if request.removed else needs


RULES: Final[dict[type[m.Message], Rule]] = {
    # status
    m.Ping: _on_root(ANY),
    m.GetMasterStatus: _on_root(ANY),
    m.GetClusterStatus: _on_root(ANY),
    m.GetKey: _on_root(ANY),
    m.SurveySpace: _on_root(ANY),  # has no effect for a key
    # reading
    m.Stat: lambda request: (Need(READ if request.with_xattrs else ANY, request.path),),
    m.Locate: _on_path(READ),
    m.LocateFiles: lambda request: [Need(READ, path) for path in request.paths] or [Need(READ)],
    m.TraceExtents: _on_root(READ),
    m.CheckVersion: _on_root(READ),
    m.LocateMany: _on_path(READ | LIST),
    m.CloseTail: _on_path(ANY),  # readers and appenders seal a tail whose first server is down; no data changes
    # listing
    m.ListDirectory: lambda request: (Need(LIST | READ if request.with_xattrs else LIST, request.path),),
    m.ListTree: _on_path(LIST),
    m.ListDirectories: _on_path(LIST),
    m.ListObjects: _on_path(LIST),
    m.ListSnapshots: _on_path(LIST),
    m.ListSchedules: _on_path(LIST),
    m.ListQuotas: lambda request: (Need(ANY if request.is_effective else LIST, request.path),),
    m.SurveyFiles: _on_path(LIST),
    m.ListTrash: lambda request: (Need(WRITE if request.newest_of else LIST),),  # the former precedes an undelete
    m.FollowChanges: _on_root(LIST),
    m.FindFiles: _on_root(LIST),
    # adding
    m.Allocate: _on_root(APPEND),
    m.KeepWrites: _on_root(APPEND),
    m.AbandonWrites: _on_root(APPEND),
    m.MakeDirectory: _on_path(APPEND),
    m.CreateFile: _on_path(APPEND),
    m.CreateTemporary: _on_path(APPEND),
    m.AppendExtents: _on_path(APPEND),
    m.OpenTail: _on_path(APPEND),
    m.CheckPut: _put_file,
    m.CommitFile: _put_file,
    m.CommitMany: _commit_files,
    m.CommitTogether: _commit_files,
    m.CommitFiles: _commit_files,
    m.Copy: lambda request: (
        Need(READ | LIST if request.recursive else READ, request.source),
        _put(request.target, request.overwrite),
    ),
    m.CopyStep: lambda request: (Need(READ | LIST, request.source), Need(APPEND, request.target)),
    m.Concat: _concat,
    m.ComposeFile: _compose,
    m.PutDirectory: lambda request: (_put(request.path, request.overwrite),),
    m.Link: lambda request: (
        Need(READ | WRITE, request.source, lesser=READ | APPEND),
        _put(request.target, request.overwrite),
    ),
    # changing and removing
    m.Touch: _change,
    m.Truncate: _change,
    m.WriteRange: _change,
    m.SetAttributes: _change,
    m.SetReplication: _on_path(WRITE),
    m.SetReplicationStep: _on_path(WRITE),
    m.Compact: _on_path(WRITE),
    m.Delete: lambda request: (_unless_upload(WRITE, request.path, is_entry=True),),
    m.DeleteMany: lambda request: (
        [_unless_upload(WRITE, entry.path, is_entry=True) for entry in request.entries] or [Need(WRITE)]
    ),
    m.RemoveDirectory: _on_path(WRITE, is_entry=True),
    m.Undelete: _on_path(WRITE, is_entry=True),
    m.Rename: _move,
    m.Exchange: _move,
    # open files; `authorize` also checks their inodes
    m.LockFile: _lock,
    m.GetLock: lambda request: _lock(request) if request.waits else (Need(ANY),),  # a waiter delays others
    m.FollowTurns: _on_root(ANY),
    m.UnlockFile: _on_root(ANY),
    m.KeepLocks: _on_root(ANY),
    m.ListLocks: _on_root(ANY),
    m.AcquireDelegation: _on_root(READ | APPEND),  # a delegate grants shared and exclusive locks
    m.ReturnDelegation: _on_root(ANY),
    m.FollowRecalls: _on_root(ANY),
    m.KeepOpen: _on_root(LIST),
}

# Options that need the cluster secret, because their effect is not confined to one directory.
NODE_ONLY_OPTIONS: Final[dict[type[m.Message], str]] = {m.SurveyFiles: "with_tokens", m.Compact: "is_repack"}

# Listed only so that a test can tell a decision from an omission.
NODE_ONLY: Final[frozenset[type[m.Message]]] = frozenset(
    {
        # snapshots are the protection against a stolen key
        m.CreateSnapshot,
        m.RemoveSnapshot,
        m.RestoreSnapshot,
        m.SetSchedule,
        m.SetQuota,
        m.EmptyTrash,
        m.EndTail,
        # keys
        m.CreateKey,
        m.RotateKey,
        m.RevokeKey,
        m.ListKeys,
        # masters
        m.GetReport,
        m.GetStatistics,
        m.TransferLeadership,
        m.ChangeMembers,
        m.VerifyMasters,
        m.WriteCheckpoint,
        m.ReadCheckpoint,
        m.FinishUpgrade,
        m.TakeBackup,
        m.SummarizeState,
        m.KeepExport,
        m.ListNewerCopies,
        m.RemoveBackup,
        m.AcceptRollback,
        m.ResetTime,
        m.GetTransportStatus,
        # gateways
        m.ForwardedMutation,  # also accepted from a key's connection, with a proof of the cluster secret
        m.ReportDenials,
        # chunk servers
        m.DecommissionServer,
        m.SetMaintenance,
        m.RemoveServer,
        m.BalanceServers,
        m.DrainDisk,
        m.DeleteStrays,
        m.RegisterServer,
        m.Heartbeat,
        m.ChunkReport,
        m.TailReport,
    }
)
