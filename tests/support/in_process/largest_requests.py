"""The largest request of every operation for a `Site`.

A request is generated from the fields of its message type. A field has the value that its case gives, or else the one
in `_by_name`, or else its default or a zero. A list never gets a default, so that a new one cannot stay empty.
"""

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, NamedTuple, get_args

import msgspec

from dfs import paths
from dfs.client.rpc.paging import paged
from dfs.master import assembly, housekeeping  # noqa: F401 - `assembly` declares the operations
from dfs.master.files import version_expiry
from dfs.master.healing.reports import CHANGES_PER_COMMAND
from dfs.master.state import commands as c
from dfs.master.state.cluster.backups import DISCARDED_MAX, EXAMINED_MAX, NEWER_COPIES_MAX
from dfs.master.state.cluster.lineage import SKIP_MAX
from dfs.master.state.handlers.relocation import ChunkRange, SurveyedHolder
from dfs.master.state.operations.batches import Atomic, entry_size
from dfs.master.state.operations.declarations import COMMANDS, OPERATIONS
from dfs.master.state.queries.open_files import PINNED_COMPONENTS_MAX
from dfs.master.state.versions import sweeps
from dfs.net import messages as m
from dfs.net import parts as p
from dfs.net.frames import HEADER_SIZE_MAX
from dfs.net.grants import GRANTS_MAX, GROUPS_MAX
from dfs.net.messages.changes import WATCH_RANGES_MAX
from dfs.net.stamps import stamp_of
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, new_chunk_handle
from dfs.rules.work import VERSIONED_FACTOR, WORK_MAX, path_work
from tests.support.in_process.extreme_states import BATCH, HOLDER, ROOT, SNAPSHOT, STORE_BATCH, Site
from tests.support.in_process.keys import content
from tests.support.sample_messages import Sampler

type Fields = dict[str, Any]

_KINDS = {kind.__name__: kind for kind in OPERATIONS}
SERVER = ServerId(bytes([1]) * 16)
DELEGATE = b"d" * 16
ORIGIN = m.Origin("source", "0" * 32, 1, m.Retention(last=1), 0)


class Case(NamedTuple):
    """`fields` may prepare the state. The message type need not have all the fields that it returns."""

    kind: type[m.Message]
    variant: str
    fields: Callable[[Site], Fields]
    is_global: bool = False  # it names no file

    def __str__(self) -> str:
        return f"{self.kind.__name__} {self.variant}".strip()

    def arguments(self, site: Site) -> Fields:
        given, arguments = _by_name(site) | self.fields(site), {}
        for field in msgspec.structs.fields(self.kind):
            if field.name in given:
                arguments[field.name] = _within_frame(given[field.name])
            elif ... in get_args(field.type):
                raise LookupError(f"{self} has no value for its list {field.name!r}")
            elif field.required and field.name != "call":
                arguments[field.name] = (
                    field.type() if field.type in (int, float, bool, str, bytes) else _any(field.type)
                )
        return arguments


def _any(kind: Any) -> Any:
    return Sampler().value(kind, "")


def _within_frame(value: Any) -> Any:
    """Convert a list to a tuple, without the items that do not fit in a frame."""
    if not isinstance(value, list):
        return value
    return tuple(value[: (HEADER_SIZE_MAX - 100_000) // len(msgspec.msgpack.encode(value[-1]))])


def _cycled[T](items: Sequence[T], count: int) -> list[T]:
    return [items[number % len(items)] for number in range(count)]


def _handles(count: int) -> list[ChunkHandle]:
    return [ChunkHandle(number.to_bytes(16)) for number in range(1, count + 1)]


def _by_name(site: Site) -> Fields:
    flags = "parents recursive overwrite preserve takes_inline knows_holes with_xattrs with_tails with_versions is_new"
    return dict.fromkeys(flags.split(), True) | {
        "attributes": site.attributes,
        "chunks": content()[0],
        "extents": site.extents[:1] * site.extents_max,
        "holder": HOLDER,
        "delegate": DELEGATE,
        "limit": BATCH,
        "replication": 1,
        "root_depth": 1,
        "server_id": SERVER,
        "servers": (SERVER,),
        "session": b"s" * 16,
        "run": b"r" * 16,
    }


# --- the values of each kind of case


def _status(site: Site, path: str = "") -> p.FileStatus:
    return site.do(m.Stat, path or site.files[0])


def _statuses(site: Site, count: int) -> list[p.FileStatus]:
    """Return the statuses of the first files, with full paths."""
    first = m.ListTree(site.top, "", BATCH)
    pages = paged(lambda request, _: site.do(m.ListTree, site.top, request.after, BATCH), first, m.ListDirectoryReply)
    files = (it for page in pages for it in page.entries if it.kind is p.Kind.FILE and not it.link)
    return [msgspec.structs.replace(it, path=f"{site.top}/{it.path}") for it in islice(files, count)]


def _file(site: Site) -> Fields:
    file = site.files[0]
    return {"path": file, "source": file, "target": file[:-1] + "x", "old": file, "new": file, "size": 1}


def _new_file(site: Site) -> Fields:
    return {"path": site.new_files[0]}


def _tree(site: Site) -> Fields:
    fields = {"path": site.top, "source": site.top, "target": site.sibling, "links": (), "at_us": 2**52}
    return fields | {"inode": _status(site, site.top).inode, "names": 10**7, "hourly": 1, "code": "2+1"}


def _directory(site: Site) -> Fields:
    return {"path": paths.parent(site.files[0])}


def _root(_site: Site) -> Fields:
    return {"path": ROOT, "at_us": 2**52}


def _packed(names: str, count: int) -> Callable[[Site], Fields]:
    return lambda site: {
        "files": [p.PackedFile(it, site.extents, attributes=site.attributes) for it in getattr(site, names)[:count]]
    }


def _accepted(kind: type[m.Message], fields: Callable[[Site], Fields]) -> Callable[[Site], Fields]:
    """Shorten the list of an atomic request to its limit."""

    def shortened(site: Site) -> Fields:
        found, atomic = fields(site), COMMANDS[kind].batch
        assert isinstance(atomic, Atomic)
        return found | {atomic.field: found[atomic.field][: atomic.size_max // entry_size(found[atomic.field][-1])]}

    return shortened


def _named(entry: type[msgspec.Struct], count: int = BATCH) -> Callable[[Site], Fields]:
    return lambda site: {"entries": list(map(entry, site.files[:count]))}


def _expired(site: Site) -> Fields:
    site.do(m.SetAttributes, ROOT, p.NewAttributes(xattrs=((m.RULES_XATTR, b"rules"),)))
    statuses = _statuses(site, BATCH)
    entries = [m.ExpiredEntry(it.path, it.version, False, it.ctime_us, 2**52) for it in statuses]
    return {"entries": entries, "rules": b"rules"}


def _old_versions(site: Site) -> Fields:
    site.do(m.SetVersioning, site.top, m.VersioningState.ENABLED)
    settings = site.do(m.ListVersioning, site.top).entries[0].settings
    page = site.do(m.ListVersions, site.top, 1, limit=version_expiry.STEP_MAX)
    entries = [m.DeletedVersion(f"{site.top}/{it.path}", version_id=stamp_of(it).version_id) for it in page.entries]
    count = -(-WORK_MAX // (VERSIONED_FACTOR * path_work(entries[0].path)))  # as in a step of the leader
    return {"root": site.top, "settings": settings, "entries": entries[:count]}


def _stored_chunks(site: Site) -> Fields:
    now_ms = _status(site).ctime_us // 1000
    chunks = [p.NewChunk(new_chunk_handle(now_ms), 1, 1, (SERVER,)) for _ in range(site.extents_max)]
    return _file(site) | {"chunks": chunks, "extents": [p.NewExtent(n, 0, 1) for n in range(len(chunks))]}


def _relocated(site: Site) -> Fields:
    handle = site.do(m.SurveyFiles, site.files[0], "", 0, 1, takes_inline=True).chunks[0].handle
    statuses = {it.inode: it for it in _statuses(site, STORE_BATCH)}.values()  # the files that share this chunk
    holders = [SurveyedHolder(it.inode, "", it.ctime_us, ((0, it.size),)) for it in statuses]
    return {"chunk": _stored_chunks(site)["chunks"][0], "sources": [ChunkRange(handle, 0, 1)], "holders": holders}


def _new_tail(site: Site) -> Fields:
    status = _status(site)
    fields = {"inode": status.inode, "version": status.version, "size_max": 2**20, "length": 1, "failed": ()}
    return fields | {"path": status.path, "handle": new_chunk_handle(status.ctime_us // 1000)}


def _open_tail(site: Site) -> Fields:
    fields = _new_tail(site)
    site.do(c.BeginTail, *(fields[it] for it in ("path", "inode", "version", "handle")), (SERVER,), 2**20)
    offsets = tuple(range(m.OFFSETS_MAX // m.APPENDERS_MAX))
    appenders = [p.AppenderState(it, len(offsets), offsets) for it in _handles(m.APPENDERS_MAX)]
    return fields | {"length": 2**20, "appenders": appenders, "closed": ()}


def _scheduled(site: Site) -> Fields:
    site.do(m.SetSchedule, site.top, 1, 0, 0)
    site.do(m.SetErasure, site.top, "2+1", 0)
    return _tree(site) | {"period": "hourly"}


def _lock(site: Site) -> Fields:
    inode = _status(site).inode
    lock = p.FileLock(inode, 0, False, False, 0, p.LOCK_END)
    return {"lock": lock, "delegation": m.Delegation(_status(site, site.files[-1]).inode, False, 1)}


def _held_lock(site: Site) -> Fields:
    site.do(m.LockFile, HOLDER, _lock(site)["lock"], True)
    return _lock(site)


def _delegated_locks(site: Site) -> Fields:
    site.do(m.AcquireDelegation, DELEGATE, delegation := _lock(site)["delegation"], True)
    locks = [p.FileLock(delegation.inode, n, False, False, n, n + 1) for n in range(m.DELEGATED_LOCKS_MAX)]
    return {"delegation": delegation, "locks": locks}


def _deferred(site: Site) -> Fields:
    inodes = [_status(site, site.top).inode]
    grant = site.do(m.AcquireDirectory, site.top, DELEGATE, True)
    changes = [
        m.DeferredChange(m.Action.DELETE, (path,), (m.Expected(),), grant.time_us)
        for path in site.files[: m.WRITE_BACK_CHANGES_MAX]
    ]
    sessions = [tuple(range(m.CHANGE_SESSIONS_MAX))] * len(changes)
    return {"changes": changes, "chunks": (), "sessions": sessions, "more_extents": (), "inodes": inodes}


def _deleted(site: Site) -> Fields:
    site.do(m.Delete, site.top, True)
    return {"path": site.top}


def _deleted_files(site: Site) -> Fields:
    site.do(m.DeleteMany, tuple(map(m.DeletedEntry, site.files[:BATCH])), 1)
    trash = paged(lambda request, _: site.do(m.ListTrash, request.after), m.ListTrash(), m.ListTrashReply)
    found = (it for page in trash for it in page.entries if paths.is_below(it.path, site.top))
    return {"entries": [m.UndeletedEntry(path=it.path, trash_id=it.trash_id) for it in islice(found, BATCH)]}


def _moved_in(site: Site) -> Fields:
    site.do(m.MakeDirectory, target := f"{ROOT}/v")
    site.do(m.SetVersioning, target, m.VersioningState.ENABLED)
    site.do(m.Rename, paths.parent(site.files[0]), f"{target}/s")
    return {}


def _snapshot(site: Site) -> Fields:
    site.do(m.CreateSnapshot, ROOT, SNAPSHOT)
    return {"path": ROOT, "name": SNAPSHOT}


def _restored(site: Site) -> Fields:
    fields = _snapshot(site)
    site.do(m.Rename, site.top, site.sibling)
    return fields | {"inner": paths.basename(site.top)}


def _compared(site: Site) -> Fields:
    directories = [paths.parent(path)[len(ROOT) + 1 :] for path in _cycled(site.files, m.DIFF_PAIRS_MAX)]
    return {"old": ROOT, "new": ROOT, "pairs": [(None, it) for it in directories]}


def _pull(site: Site) -> Fields:
    site.do(m.MakeDirectory, path := site.sibling)
    return {"path": path, "origin": ORIGIN, "name": SNAPSHOT, "missing": [m.MissingEntry("f", "")], "missing_count": 1}


def _pulling(site: Site) -> Fields:
    fields = _pull(site)
    return fields | {"serial": site.do(m.BeginPull, fields["path"], 0, "", ORIGIN).serial}


def _pulled_files(site: Site) -> Fields:
    fields = _pulling(site)
    above = paths.ancestry(site.files[0][len(site.top) :])[1:-1][: m.PULLED_CHANGES_MAX - 1]
    directory = p.NewAttributes(mode=0o40755, uid=0, gid=0, mtime_us=1)
    file = msgspec.structs.replace(directory, mode=0o100644, xattrs=site.attributes.xattrs if site.attributes else ())
    changes = [m.PulledChange(m.PullAction.DIRECTORY, path[1:], attributes=directory) for path in above]
    for number in range(m.PULLED_CHANGES_MAX - len(above)):
        path = paths.join(above[-1] if above else "/", str(number))[1:]
        changes.append(m.PulledChange(m.PullAction.FILE, path, attributes=file, content_id=1, extents=site.extents))
    return fields | {"changes": changes, "donors": ()}


def _pulled(site: Site) -> Fields:
    fields = _pulling(site)
    site.do(m.FinishPull, fields["path"], fields["serial"], SNAPSHOT)
    return fields | {"new_name": m.LOST_AT_SOURCE + SNAPSHOT, "max_age_s": 60}


def _backup(site: Site) -> Fields:
    backup = m.BackupFile(1, site.do(m.SummarizeState).summary.incarnation, 1, 1)
    return {"backup": backup, "backups": [backup] * DISCARDED_MAX, "examined": [backup] * EXAMINED_MAX}


def _staged_backup(site: Site) -> Fields:
    site.do(c.StageBackup, _backup(site)["backup"], 0)
    return _backup(site)


def _key(site: Site) -> Fields:
    site.do(m.CreateKey, b"o" * 16, "other", site.top, int(m.KeyRights.READ))
    return {"name": "other"}


def _grants(site: Site) -> Fields:
    fields = _key(site)
    for number in range(GRANTS_MAX - 1):
        site.do(m.SetGrant, "other", f"/granted/{number}", int(m.KeyRights.WRITE))
    return fields | {"path": "/granted/0", "rights": int(m.KeyRights.READ), "groups": list(range(GROUPS_MAX))}


def _own_chunks(site: Site) -> Fields:
    chunk = site.do(m.Allocate, 1, is_kept=True).chunks[0]
    return {"first": chunk.handle, "receipt": chunk.receipt}


def _chunk_lists(_site: Site) -> Fields:
    """The leader sends at most this many. The handles are unknown, which costs one lookup each."""
    handles = _handles(CHANGES_PER_COMMAND)
    return {
        "handles": handles,
        "changes": [c.ReplicaChange(it, True, 1, 1) for it in handles],
        "inodes": list(range(1, m.OPEN_INODES_MAX + 1)),
        "trash_ids": list(range(1, BATCH + 1)),
        "writers": list(range(1, BATCH + 1)),
        "living": (),
        "devices": (1,),
        "boot_id": "boot",
    }


def _pinned(site: Site) -> Fields:
    count = min(m.OPEN_INODES_MAX, PINNED_COMPONENTS_MAX // site.files[0].count("/"))
    return {"inodes": [status.inode for status in _statuses(site, count)]}


def _reports(_site: Site) -> Fields:
    replicas = [p.ReplicaReport(it, 1, 1) for it in _handles(m.REPORT_PAGE_MAX)]
    empty = dict.fromkeys(
        ["removed", "copy_failures", "corrupt", "damaged", "damaged_removed", "evicting", "link_samples"], ()
    )
    return empty | {
        "incarnation": bytes([1]) * 8,
        "name": "c1",
        "address": "10.0.1.1:7500",
        "rack": "r1",
        "capacity": 2**40,
        "free": 2**39,
        "level": LEVEL,
        "report_id": 2,
        "disks": (p.DiskReport("/data", 2**40, 2**39, 0, "ok"),),
        "replicas": replicas,
        "added": replicas[: m.HEARTBEAT_CHANGES_MAX],
        "copying": _handles(m.COPIES_WAITING_MAX),
        "tails": [p.HeldTail(it, 0) for it in _handles(m.TAIL_REPORT_MAX)],
    }


def _with(first: Callable[[Site], Fields] = lambda _: {}, /, **fields: Any) -> Callable[[Site], Fields]:
    """Add fields to a case. A callable value is called with the site."""
    return lambda site: first(site) | {name: it(site) if callable(it) else it for name, it in fields.items()}


def _cases(names: str, fields: Callable[[Site], Fields], variant: str = "") -> list[Case]:
    return [Case(_KINDS[name], variant, fields) for name in names.split()]


_LISTINGS = "ListDirectory ListTree ListDirectories ListObjects ListVersions LocateMany SurveyFiles"
_TABLES = "ListSnapshots ListQuotas ListVersioning ListSchedules ListOrigins ListMirrors ListErasure"

_OF_FILES = [
    # reads
    *_cases("Stat CheckPut SummarizeEdits", _file),
    *_cases("Locate", _with(_file, count=m.LOCATE_EXTENTS_MAX, offset=0, length=2**40)),
    *_cases("DiffFile", _with(_file, new_version=lambda site: _status(site).version)),
    *_cases("LocateFiles", _with(paths=lambda site: list(site.files[: m.LOCATE_FILES_MAX]))),
    *_cases(_LISTINGS, _directory, "of the files"),
    *_cases(f"{_LISTINGS} ListPast", _tree),
    *_cases("ListObjects ListVersions", _with(_tree, delimiter="/"), "of one level"),
    *_cases("ListObjects ListVersions", _with(_tree, delimiter="0"), "with a delimiter"),
    *_cases(_TABLES, _root),
    *_cases("ListQuotas ListVersioning", _with(_directory, is_effective=True), "above"),
    *_cases("ListSnapshots", _with(_snapshot, inner=lambda site: site.files[0][len(ROOT) :]), "of a file"),
    *_cases("ListTrash", _with(containing=lambda site: site.files[0]), "of a file"),
    *_cases("DiffDirectories", _compared),
    *_cases("GetLock ListLocks FollowTurns UnlockFile KeepLocks", _held_lock),
    # files
    *_cases("CommitFile CreateFile MakeDirectory PutDirectory", _new_file, "of a new name"),
    *_cases("CommitFile AppendExtents Truncate Touch Delete Rename Copy Link SetReplication", _file),
    *_cases("CommitFile", _stored_chunks, "of stored chunks"),
    *_cases("WriteRange", _with(_file, filled=())),
    *_cases("SetAttributes", _with(_file, attributes=lambda site: site.attributes or p.NewAttributes(mode=0o600))),
    *_cases("ChangeVersion", _with(_file, xattrs=((p.CONTENT_XATTRS + "tags", b"t"),))),
    *_cases("Exchange", _with(_file, target=lambda site: site.files[-1])),
    *_cases("Concat", _with(target=lambda site: site.files[0], sources=lambda site: list(site.files[1 : BATCH + 1]))),
    *_cases(
        "ComposeFile",
        _with(
            _new_file,
            ranges=lambda site: [m.FileRange(it, 0, 0, 1) for it in _cycled(site.files, m.COMPOSE_RANGES_MAX)],
        ),
    ),
    *_cases("CommitMany CommitTogether", _packed("files", m.PACKED_FILES_MAX)),
    *_cases("CommitMany CommitTogether", _packed("new_files", m.PACKED_FILES_MAX), "of new names"),
    *_cases("CommitFiles", _packed("files", m.COMMIT_FILES_MAX)),
    *_cases("DeleteMany", _named(m.DeletedEntry)),
    *_cases("DeleteVersions", _named(m.DeletedVersion)),
    *_cases("UndeleteMany", _deleted_files),
    *_cases("ExpireObjects", _expired),
    *_cases("LockFile AcquireDelegation", _lock),
    *_cases("ReturnDelegation RevokeDelegations FollowRecalls", _delegated_locks),
    *_cases("CloseTail EndTail Compact", _file),
    # directories
    *_cases("Delete Rename Copy CopyStep SetReplicationStep RaiseRetainedStep ForgetPast", _tree, "of a tree"),
    *_cases("SetReplication", _with(_tree, replication=2), "of a tree"),
    *_cases("Delete", _with(_tree, skip_trash=True), "of a tree for good"),
    *_cases("SetQuota SetSchedule SetSchedules SetErasure AcquireDirectory KeepDirectory CreateTemporary", _tree),
    *_cases("SetVersioning", _with(_tree, state=m.VersioningState.ENABLED)),
    *_cases("RemoveDirectory", _with(path=lambda site: site.do(m.MakeDirectory, site.new_files[0], True).path)),
    *_cases("UnsetErasure RunSchedule", _scheduled),
    *_cases("Undelete EmptyTrash", _deleted),
    *_cases("CreateSnapshot", _with(_root, name=SNAPSHOT)),
    *_cases("RemoveSnapshot", _snapshot),
    *_cases("RestoreSnapshot", _restored),
    *_cases("WriteBack ReturnDirectories RevokeDirectories NarrowDirectories", _deferred),
    *_cases("BeginPull", _pull),
    *_cases("ApplyPull", _pulled_files),
    *_cases("FinishPull", _pulling),
    *_cases("KeepPulled SetMirror", _pulled),
    # the leader
    *_cases("ExpireTrash", _with(_deleted, limit=housekeeping.TRASH_BATCH)),
    *_cases("ExpireVersions", _old_versions),
    *_cases("ContinueSweep SweepAhead", _with(_moved_in, limit=sweeps.STEP_MAX, paths=(f"{ROOT}/v",))),
    *_cases("OpenTail BeginTail", _new_tail),
    *_cases("ReopenTail", _with(_new_tail, path=lambda site: site.sibling)),
    *_cases("CommitTail", _open_tail),
    *_cases("RelocateExtents", _relocated),
]
_OF_FILES += [
    Case(case.kind, f"{case.variant} within the limit".strip(), _accepted(case.kind, case.fields))
    for case in _OF_FILES
    if case.kind in COMMANDS and isinstance(COMMANDS[case.kind].batch, Atomic)
]
_OF_CLUSTER = [
    *_cases("TraceExtents", _with(extents=[(it, 0, 1) for it in _handles(BATCH)], origins=_handles(BATCH))),
    *_cases("WatchInodes", _with(inode_ranges=list(range(WATCH_RANGES_MAX)))),
    *_cases("Ping", _with(padding=bytes(m.PING_PADDING_MAX))),
    *_cases("ListTrash ListKeys FollowChanges ListDelegations CheckVersion ListNewerCopies", _with()),
    *_cases("GetMasterStatus GetClusterStatus GetReport GetStatistics SurveySpace SummarizeState GetTime", _with()),
    *_cases("GetKey", _with(key_id=b"")),
    *_cases("Allocate", _with(count=m.ALLOCATE_COUNT_MAX, exclude=_handles(m.EXCLUDE_MAX))),
    *_cases("KeepWrites AbandonWrites", _own_chunks),
    *_cases("CreateKey", _with(_tree, key_id=b"n" * 16, name="new", rights=1)),
    *_cases("RotateKey EnableKey RevokeKey", _key),
    *_cases("SetGrant RemoveGrant", _grants),
    *_cases("EndShareLink CheckShareLink", _with(link_id=b"l" * 16, expires_ms=1 << 50, key_id=b"")),
    *_cases("RegisterServer ReportStart Heartbeat ChunkReport TailReport PutServer", _reports),
    *_cases("ReportDenials", _with(denials=[m.DeniedRequest(b"k" * 16, False)] * m.REPORTED_DENIALS_MAX)),
    *_cases("ChangeReplicas ForgetGarbage TrimReplicas ExpandMembers PutHardware", _chunk_lists),
    *_cases("KeepOpen FenceWriters ExpireKeyTrash", _chunk_lists),
    *_cases("PinInodes", _pinned),
    *_cases("MoveInline", _with(moves=[c.InlineMove(it, (SERVER,)) for it in _handles(BATCH)])),
    *_cases("MoveHomes", _with(moves=[(it, SERVER) for it in _handles(BATCH)])),
    *_cases("ExpireSessions ExpireLocks ForgetAppenders", _with(idle_ms=1, passed_ms=10_000)),
    *_cases("FenceStrays HoldFile SetBalance SetServerMode DropBackup PinExport UnpinExports ClearRollback", _with()),
    *_cases("AddMark RecordRollback BeginIncarnation SkipIdentifiers", _with(epoch=1, incarnation=1, step=SKIP_MAX)),
    *_cases("SetOptions RaiseLevel SetCalendar AcceptNewerCopies", _with(level=LEVEL, time_ms=1)),
    *_cases("StageBackup DiscardBackups", _backup),
    *_cases("FinishBackup", _staged_backup),
    *_cases("KeepNewerCopies", _with(_backup, copies=[m.NewerCopy("copy", 1)] * NEWER_COPIES_MAX)),
    *_cases("FormGroups", _with(groups=(), replaced=(), chunks=())),
    *_cases(
        "DecommissionServer SetMaintenance RemoveServer DrainDisk DeleteStrays",
        _with(name="c1", is_plan=True, path="/data", duration_s=60.0),
    ),
    *_cases("BalanceServers ResetTime FinishUpgrade", _with(action="plan", is_plan=True)),
    *_cases("ForgetServer LocateGroup AcceptRollback TakeBackup RemoveBackup KeepExport MeasureSnapshots", _with()),
    *_cases("TransferLeadership ChangeMembers VerifyMasters WriteCheckpoint ReadCheckpoint ForwardedMutation", _with()),
]
CASES = [*_OF_FILES, *(case._replace(is_global=True) for case in _OF_CLUSTER)]
