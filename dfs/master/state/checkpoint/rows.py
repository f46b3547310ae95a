"""The row and table types of a checkpoint; dfs.master.state.checkpoint.checkpoint reads and writes them.

Add a new field last, with an empty default (0, False, ""). Old checkpoints then still load, and the previous release
can load new ones until the feature level is raised (see dfs.master.state.commands).
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from dfs.ids import ChunkHandle, ServerId, SessionId
from dfs.master.state.cluster.backups import Backups, KeptCopies
from dfs.master.state.commands import BALANCE_AUTOMATIC, ORPHAN_GRACE_MS
from dfs.master.state.content.extent_pages import PageRow, PageRows
from dfs.master.state.tree.key_trash import TrashCharge, TrashExcess
from dfs.net.messages import KeyRecord


class Start(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The header, which is the first record of a checkpoint."""

    version: int  # the feature level
    clock_ms: int
    trash_keep_ms: int
    replication: int
    next_id: int
    next_trash_id: int
    born_ms: int = 0
    horizon_ms: int = 0
    orphan_grace_ms: int = ORPHAN_GRACE_MS
    balance_mode: int = BALANCE_AUTOMATIC
    balance_threshold_ppm: int = 0


class ServerRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A registered chunk server."""

    server_id: ServerId
    name: str
    address: str
    rack: str


class Servers(msgspec.Struct, frozen=True, array_like=True, tag=1):
    rows: list[ServerRow]  # in registration order


class ChunkRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A chunk and its registered replicas. Its reference count and replication factor are derived from the files."""

    handle: ChunkHandle
    length: int
    crc: int
    servers: tuple[ServerId, ...]


class Chunks(msgspec.Struct, frozen=True, array_like=True, tag=2):
    rows: list[ChunkRow]  # in the chunk map's iteration order


class GarbageRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A chunk that no file references and whose replicas await deletion; the fields of `GarbageChunk`."""

    handle: ChunkHandle
    length: int
    servers: tuple[ServerId, ...]
    since_ms: int


class GarbageRows(msgspec.Struct, frozen=True, array_like=True, tag=3):
    rows: list[GarbageRow]  # garbage, oldest first


class NodeRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file or directory, in depth-first order. Its parent is the preceding row of `depth` - 1; depth 0 is a root.

    `replication` 0 marks a directory. A directory with a nonzero `version` has no child rows: it shares the entries of
    the directory row with that number (counted from 1 across all trees).
    """

    depth: int
    name: str
    inode: int
    mtime_ms: int
    version: int = 0
    replication: int = 0
    size: int = 0
    extents: bytes = b""


class Nodes(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The files and directories of all trees.

    The order is: the live namespace, trash entries, snapshots, deleted trees that are being freed, and unfinished
    copy-on-write copies of large directories. The root row of such a copy is named `INCREMENTAL_COPY_NAME`. Its `size`
    is the number of the directory row (counted from 1 across all trees) whose entries are being copied.
    """

    rows: list[NodeRow]


class FullNodeRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file or directory together with its attributes, such as mode and owner."""

    node: NodeRow
    mtime_rest_us: int = 0  # the sub-millisecond part of the mtime
    ctime_us: int = 0  # 0: equal to the mtime
    mode: int = 0  # 0: the default mode for a file or directory
    uid: int = 0
    gid: int = 0
    link: bytes = b""
    xattrs: tuple[tuple[str, bytes], ...] = ()


class FullNodes(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """The files and directories of all trees, with attributes. Replaces `Nodes` from feature level 2 on."""

    rows: list[FullNodeRow]


class SharedRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive entries that a directory shares with another one (dfs.master.state.checkpoint.shared_runs)."""

    source: int  # the number of the other directory's row, counted from 1 across all trees
    start: int  # the index of the first entry in that directory
    count: int


class InodeRow(FullNodeRow, frozen=True, array_like=True, gc=False):
    """A file or directory as stored from feature level 3 on, which adds a nanosecond mtime and the link count."""

    mtime_rest_ns: int = 0
    extra_links: int = 0  # the link count minus 1
    shared: SharedRun | None = None  # if set, the row stands for these entries, and only its `depth` is used


def shared_row(depth: int, run: SharedRun) -> InodeRow:
    """Return the row for a run of shared entries at `depth`."""
    return InodeRow(NodeRow(depth, "", 0, 0), shared=run)


class InodeNodes(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """The files and directories of all trees. Replaces `FullNodes` from feature level 3 on.

    The deleted trees that may still be open (`UnlinkedRows`) follow the trees of the snapshots.
    """

    rows: list[InodeRow]


class UnlinkedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A deleted file or tree that is kept because it may still be open on a mount.

    ID 0 marks an expired tree that is being removed from the inode index; `path` is then the last path removed.
    """

    unlinked_id: int
    path: str
    until_ms: int


class UnlinkedRows(msgspec.Struct, frozen=True, array_like=True, tag=21):
    rows: list[UnlinkedRow]  # in the order of the list, then the expired trees


class IndexRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A block of the inode index (dfs.master.state.tree.inodes)."""

    first: int
    block: bytes


class IndexRows(msgspec.Struct, frozen=True, array_like=True, tag=22):
    rows: list[IndexRow]  # in ascending order


class ProgressRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The lease on deleted but open files, and the progress of the inode index build and of a snapshot restore."""

    lease_clock_ms: int
    leased_until_ms: int
    next_unlinked_id: int
    is_building: bool
    build_after: str
    build_trash_id: int
    restore_path: str  # "" if no restore is in progress
    restore_source: str
    restore_stack: list[tuple[str, str, bool]]  # the fields of `restore.Frame`


class Progress(msgspec.Struct, frozen=True, array_like=True, tag=23):
    rows: list[ProgressRow]  # exactly one row; absent before LEVEL_INODES


class PendingRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A directory that the inode index build has yet to scan, or a hard-linked file restored as `new_inode`."""

    inode: int
    new_inode: int = 0


class PendingRows(msgspec.Struct, frozen=True, array_like=True, tag=24):
    rows: list[PendingRow]


class ClockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The lowest timestamp that the next file change can get."""

    next_us: int


class Clocks(msgspec.Struct, frozen=True, array_like=True, tag=16):
    rows: list[ClockRow]  # exactly one row; absent before LEVEL_ATTRIBUTES


class CalendarRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """See dfs.master.state.handlers.calendar."""

    offset_ms: int


class CalendarRows(msgspec.Struct, frozen=True, array_like=True, tag=138):
    rows: list[CalendarRow]  # one row after a reset of the cluster time


class LineageRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """See dfs.master.state.cluster.lineage."""

    first_id: int
    change_count: int
    changed_ms: int
    base_ms: int
    gaps: tuple[tuple[int, int], ...] = ()
    skipped: tuple[tuple[int, int], ...] = ()
    branches: tuple[tuple[int, int], ...] = ()


class LineageRows(msgspec.Struct, frozen=True, array_like=True, tag=140):
    rows: list[LineageRow]  # at most one row; absent before LEVEL_ID_SKIPS


class TrashRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A trash entry; its subtree is among the trees of `Nodes`."""

    trash_id: int
    path: str
    deleted_ms: int


class TrashRows(msgspec.Struct, frozen=True, array_like=True, tag=5):
    rows: list[TrashRow]  # sorted by ID


class SessionRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client session. `results` holds (sequence number, encoded reply); a large session spans consecutive rows."""

    session: SessionId
    first_unacked: int
    last_used_ms: int
    results: tuple[tuple[int, bytes], ...]


class Sessions(msgspec.Struct, frozen=True, array_like=True, tag=6):
    rows: list[SessionRow]  # least recently used first


class ModeRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The mode of a chunk server that is being drained or is in maintenance."""

    server_id: ServerId
    is_leaving: bool
    maintenance_until_ms: int


class ServerModes(msgspec.Struct, frozen=True, array_like=True, tag=8):
    rows: list[ModeRow]  # in registration order


class SnapshotRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A snapshot, whose tree is in `Nodes`. `shelf_inode` and `shelf_ms` are the inode and mtime of `.snapshot`."""

    directory: str
    name: str
    created_ms: int
    shelf_inode: int
    shelf_ms: int


class SnapshotRows(msgspec.Struct, frozen=True, array_like=True, tag=9):
    rows: list[SnapshotRow]  # sorted by directory and name


class ScheduleRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A snapshot schedule; the fields of `Schedule`."""

    inode: int
    period: str
    keep: int
    due_ms: int
    snapshots: list[str]


class ScheduleRows(msgspec.Struct, frozen=True, array_like=True, tag=117):
    rows: list[ScheduleRow]  # in the order of their creation; absent before LEVEL_SCHEDULES


class QuotaRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The quota of a directory."""

    path: str
    names: int
    stored_size: int


class QuotaRows(msgspec.Struct, frozen=True, array_like=True, tag=10):
    rows: list[QuotaRow]  # sorted by path


class RemovedQuotaRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The quota of a removed directory (dfs.master.state.tree.quotas.RemovedQuota)."""

    path: str
    names: int
    stored_size: int
    next_trash_id: int
    is_waiting: bool


class RemovedQuotaRows(msgspec.Struct, frozen=True, array_like=True, tag=160):
    rows: list[RemovedQuotaRow]  # oldest first


class End(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The end marker of a checkpoint. Its row count detects missing segments."""

    row_count: int


class TailRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The unsealed last chunk of a file under record append."""

    path: str
    handle: ChunkHandle
    servers: tuple[ServerId, ...]
    begun_ms: int
    reserved: int = 0


class TailRows(msgspec.Struct, frozen=True, array_like=True, tag=12):
    rows: list[TailRow]  # open tails, in the order they were opened


class TailSerialRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The serial number of an open tail."""

    handle: ChunkHandle
    serial: int


class TailSerialRows(msgspec.Struct, frozen=True, array_like=True, tag=150):
    rows: list[TailSerialRow]  # absent before LEVEL_ID_SKIPS


class AppenderRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The deduplication state of one record-append client of a file.

    A file's rows are consecutive. A file without such clients has one row, with `appender` empty.
    """

    inode: int
    versions: tuple[int, ...]
    appender: bytes
    last_sequence: int
    offsets: tuple[int, ...]
    used_ms: int


class AppenderRows(msgspec.Struct, frozen=True, array_like=True, tag=13):
    rows: list[AppenderRow]  # the record append history of each file


class BackupRows(msgspec.Struct, frozen=True, array_like=True, tag=114):
    rows: list[Backups]  # one row; absent until a backup is staged or an export is pinned


class KeptCopyRows(msgspec.Struct, frozen=True, array_like=True, tag=124):
    rows: list[KeptCopies]  # one row; absent before LEVEL_KEPT_COPIES


class WriterRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The time before which an upload's uncommitted chunks are abandoned. Writer ID 0 covers uploads without a row."""

    writer: int
    floor_ms: int
    life: int  # the incarnation ID; set only in the row of writer 0
    is_imported: bool = False  # whether the state was imported; set only in the row of writer 0


class WriterRows(msgspec.Struct, frozen=True, array_like=True, tag=14):
    rows: list[WriterRow]  # see dfs.master.state.clients.sessions; absent before LEVEL_WRITERS


class HistoryRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The last mark of an epoch. In the row of epoch 0, `time_ms` is the floor and the rest is the rollback."""

    epoch: int
    count: int
    time_ms: int
    witness: str = ""
    lost_ms: int = 0
    detected_ms: int = 0


class HistoryRows(msgspec.Struct, frozen=True, array_like=True, tag=113):
    rows: list[HistoryRow]  # see dfs.master.state.cluster.history; absent before LEVEL_HISTORY


class HoldRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Background compaction skips the versions of a file up to `version`. Inode 0 stands for every file."""

    inode: int
    version: int
    until_ms: int


class HoldRows(msgspec.Struct, frozen=True, array_like=True, tag=116):
    rows: list[HoldRow]  # see dfs.master.state.legacy.holds; absent before LEVEL_COMPACTION


class InlineRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The data of an inline chunk."""

    handle: ChunkHandle
    content: bytes


class InlineRows(msgspec.Struct, frozen=True, array_like=True, tag=17):
    rows: list[InlineRow]  # oldest first; absent before LEVEL_INLINE


class HolderRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock holder, and the time since it last renewed its lease."""

    holder: bytes
    silent_ms: int


class HolderRows(msgspec.Struct, frozen=True, array_like=True, tag=18):
    rows: list[HolderRow]  # least recently renewed first; absent before LEVEL_LOCKS


class KeyRows(msgspec.Struct, frozen=True, array_like=True, tag=119):
    rows: list[KeyRecord]  # in the order of their last change; absent before LEVEL_KEYS


class TrashChargeRows(msgspec.Struct, frozen=True, array_like=True, tag=170):
    rows: list[TrashCharge]  # sorted by trash ID; absent before LEVEL_KEY_LIMITS


class TrashExcessRows(msgspec.Struct, frozen=True, array_like=True, tag=171):
    rows: list[TrashExcess]  # in the order in which they are served; absent before LEVEL_KEY_LIMITS


class LockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A `flock` or `fcntl` lock on a byte range."""

    inode: int
    is_flock: bool
    start: int
    end: int
    holder: bytes
    owner: int
    is_exclusive: bool
    pid: int


class LockRows(msgspec.Struct, frozen=True, array_like=True, tag=19):
    rows: list[LockRow]  # sorted by inode, lock type and range


class FencedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock holder that has lost some of its locks."""

    holder: bytes


class FencedRows(msgspec.Struct, frozen=True, array_like=True, tag=120):
    rows: list[FencedRow]  # absent before LEVEL_LOCK_RETENTION


class RetainedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The deleted files that a mount had open at its last report."""

    holder: bytes
    reported_ms: int
    inodes: list[int]


class RetainedRows(msgspec.Struct, frozen=True, array_like=True, tag=121):
    rows: list[RetainedRow]  # oldest first; absent before LEVEL_LOCK_RETENTION


Row: TypeAlias = (
    ServerRow
    | ChunkRow
    | PageRow
    | GarbageRow
    | NodeRow
    | FullNodeRow
    | ClockRow
    | CalendarRow
    | LineageRow
    | TrashRow
    | SnapshotRow
    | ScheduleRow
    | QuotaRow
    | RemovedQuotaRow
    | SessionRow
    | TailRow
    | TailSerialRow
    | AppenderRow
    | ModeRow
    | WriterRow
    | Backups
    | KeptCopies
    | HistoryRow
    | HoldRow
    | InlineRow
    | HolderRow
    | LockRow
    | FencedRow
    | RetainedRow
    | KeyRecord
    | TrashCharge
    | TrashExcess
    | UnlinkedRow
    | IndexRow
    | ProgressRow
    | PendingRow
)
Table: TypeAlias = (
    Servers
    | Chunks
    | PageRows
    | GarbageRows
    | Nodes
    | FullNodes
    | Clocks
    | CalendarRows
    | LineageRows
    | TrashRows
    | SnapshotRows
    | ScheduleRows
    | QuotaRows
    | RemovedQuotaRows
    | Sessions
    | TailRows
    | TailSerialRows
    | AppenderRows
    | ServerModes
    | WriterRows
    | BackupRows
    | KeptCopyRows
    | HistoryRows
    | HoldRows
    | InlineRows
    | HolderRows
    | LockRows
    | FencedRows
    | RetainedRows
    | KeyRows
    | TrashChargeRows
    | TrashExcessRows
    | InodeNodes
    | UnlinkedRows
    | IndexRows
    | Progress
    | PendingRows
)
Piece: TypeAlias = Start | Table | End
