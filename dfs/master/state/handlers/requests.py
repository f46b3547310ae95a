"""The declarations of the requests that are not logged, until they move to their handlers."""

from __future__ import annotations

from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import read, request
from dfs.master.state.operations.lookups import LITERAL, follow
from dfs.master.state.operations.rights import (
    ANY,
    APPEND,
    EVERY_KEY,
    LIST,
    NODE_ONLY,
    READ,
    WRITE,
    Need,
    Rights,
    needs_to_lock,
    on_path,
    on_root,
)
from dfs.net import messages as m

read(m.GetClusterStatus, paths={}, rights=EVERY_KEY, is_counted=False)
read(
    m.Stat,
    paths={"path": follow(unless="is_itself", on_deleted=True, is_shallow=True)},
    rights=Rights(lambda it: [Need(READ if it.with_xattrs else ANY, it.path)]),
    is_counted=True,
)
read(
    m.ListDirectory,
    paths={"path": follow(is_shallow=True)},
    rights=Rights(lambda it: [Need(LIST | READ if it.with_xattrs else LIST, it.path)]),
    is_counted=True,
)
read(m.ListTree, paths={"path": follow()}, rights=on_path(LIST), is_counted=True)
read(m.ListDirectories, paths={"path": follow()}, rights=on_path(LIST), is_counted=True)
read(m.ListSnapshots, paths={"path": follow()}, rights=on_path(LIST), is_counted=True)
read(m.ListSchedules, paths={"path": follow()}, rights=on_path(LIST), is_counted=True)
read(m.ListObjects, paths={"path": LITERAL}, rights=on_path(LIST), is_counted=True)
read(m.ListTrash, paths={}, rights=Rights(lambda it: [Need(WRITE if it.newest_of else LIST)]), is_counted=True)
read(
    m.ListQuotas,
    paths={"path": follow(is_shallow="is_effective")},
    rights=Rights(lambda it: [Need(ANY if it.is_effective else LIST, it.path)]),
    is_counted=True,
)
read(
    m.GetKey,
    paths={},
    rights=Rights(lambda _: [Need(ANY)], confine=identities.own_key, needs_directory=False),
    is_counted=False,
)
read(m.ListKeys, paths={}, rights=NODE_ONLY, is_counted=True)
read(
    m.GetLock,
    paths={},
    rights=Rights(lambda it: needs_to_lock(it) if it.waits else [Need(ANY)], confine=identities.own_new_lock),
    is_counted=True,
)
read(m.ListLocks, paths={}, rights=on_root(ANY, confine=identities.own_holder), is_counted=True)
read(m.FindFiles, paths={}, rights=on_root(LIST), is_counted=True)
read(m.TraceExtents, paths={}, rights=on_root(READ), is_counted=True)
read(m.CheckVersion, paths={}, rights=on_root(READ), is_counted=True)
read(m.Locate, paths={"path": follow(on_deleted=True)}, rights=on_path(READ), is_counted=True)
read(m.LocateMany, paths={"path": follow()}, rights=on_path(READ | LIST), is_counted=True)
read(
    m.LocateFiles,
    paths={"paths": LITERAL},
    rights=Rights(lambda it: [Need(READ, path) for path in it.paths] or [Need(READ)]),
    is_counted=True,
)
request(m.Ping, paths={}, rights=EVERY_KEY, is_audited=False, is_counted=False)
request(m.GetMasterStatus, paths={}, rights=EVERY_KEY, is_audited=False, is_counted=False)
request(m.Allocate, paths={}, rights=on_root(APPEND), is_audited=False, is_counted=True)
request(m.KeepWrites, paths={}, rights=on_root(APPEND), is_audited=False, is_counted=True)
request(m.AbandonWrites, paths={}, rights=on_root(APPEND), is_audited=False, is_counted=True)
request(
    m.OpenTail,
    paths={"path": follow(on_deleted=True)},
    rights=on_path(APPEND, confine=identities.own_creator),
    is_audited=True,
    is_counted=True,
)
request(m.CloseTail, paths={"path": follow(on_deleted=True)}, rights=on_path(ANY), is_audited=False, is_counted=True)
request(m.EndTail, paths={"path": follow(on_deleted=True)}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.TailReport, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
request(m.Heartbeat, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
request(m.ChunkReport, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
request(m.GetReport, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
request(m.GetStatistics, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
request(m.RegisterServer, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=True)
request(m.ReadCheckpoint, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=True)
request(m.ReportDenials, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=True)
request(m.WriteCheckpoint, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=False)
request(m.TakeBackup, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=False)
request(m.SummarizeState, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.TransferLeadership, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.ChangeMembers, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.VerifyMasters, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.KeepExport, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.RemoveBackup, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.ListNewerCopies, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.DecommissionServer, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.SetMaintenance, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.RemoveServer, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.BalanceServers, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.DrainDisk, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.DeleteStrays, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.FinishUpgrade, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.AcceptRollback, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.ResetTime, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(m.ForwardedMutation, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
request(
    m.SurveyFiles,
    paths={"path": follow()},
    rights=on_path(LIST, node_only_flag="with_tokens"),
    is_audited=False,
    is_counted=True,
)
request(
    m.Compact,
    paths={"path": follow(on_deleted=True)},
    rights=on_path(WRITE, node_only_flag="is_repack"),
    is_audited=True,
    is_counted=False,
)
request(m.SurveySpace, paths={}, rights=on_root(ANY), is_audited=False, is_counted=False)
request(
    m.KeepOpen, paths={}, rights=on_root(LIST, confine=identities.own_open_files), is_audited=False, is_counted=True
)
request(m.FollowChanges, paths={}, rights=on_root(LIST), is_audited=False, is_counted=False)
request(
    m.FollowRecalls, paths={}, rights=on_root(ANY, confine=identities.own_delegate), is_audited=False, is_counted=False
)
request(m.FollowTurns, paths={}, rights=on_root(ANY, confine=identities.own_holder), is_audited=False, is_counted=False)
