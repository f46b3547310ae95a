"""Serialization of the replicated state: a checkpoint is a fixed sequence of bounded-size, typed msgpack pieces.

The format version is the state's feature level. A release refuses a checkpoint of a level that it does not know, and
at each level it writes the same format as the release that introduced the level.

Derived data (directory totals, reference counts, replication goals, replica set counters, entry blocks) is rebuilt on
load, so a loaded state is consistent by construction. Rows keep the table order, on which later commands depend.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from typing import Any

import msgspec

from dfs.errors import DfsError, StorageCorrupt, VersionMismatch
from dfs.feature_level import LEVEL, LEVEL_ATTRIBUTES, LEVEL_FIRST, LEVEL_INODES
from dfs.ids import ID_SIZE, ChunkHandle, ServerId
from dfs.master.state.checkpoint import rows as dumped
from dfs.master.state.checkpoint.shared_runs import RunDecoder, RunEncoder
from dfs.master.state.clients.sessions import WRITER_ID_MAX, Session
from dfs.master.state.cluster.backups import Backups, KeptCopies
from dfs.master.state.cluster.lineage import Lineage
from dfs.master.state.cluster.schedules import Schedule
from dfs.master.state.commands import UPGRADE, refuse_unknown
from dfs.master.state.content import extents
from dfs.master.state.content.chunkmap import FREE_STEP_MAX
from dfs.master.state.content.extent_pages import PageRows
from dfs.master.state.content.inline import on_servers
from dfs.master.state.legacy.index_build import IndexBuild
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.attributes import DIRECTORY_MODE, FILE_MODE, make_attributes, xattrs_size
from dfs.master.state.tree.key_trash import TrashCharge, TrashExcess
from dfs.master.state.tree.nodes import NANOSECONDS, Directory, File, Node, account, time_us
from dfs.master.state.tree.quotas import Quota, RemovedQuota
from dfs.master.state.tree.restore import Frame, Restore
from dfs.master.state.tree.sharing import share
from dfs.master.state.tree.tails import AppenderRecord, TailRecord
from dfs.master.state.tree.trash import Trashed
from dfs.master.state.tree.unlinked import Expired, Unlinked
from dfs.master.state.views import GarbageChunk, RegisteredServer
from dfs.net.lock_ranges import Lock, LockKey
from dfs.net.messages import SCHEDULE_PERIODS, KeyRecord
from dfs.paths import check_name

PIECE_SIZE = 256 * 1024  # a piece ends once it reaches this many bytes; one row (a file's extents) can add 7 MiB
RUN_SIZE = 1024  # a run of shared entries counts as this many bytes, plus one per entry, to bound a piece's load time
KEY_TABLES = 16
INCREMENTAL_COPY_NAME = "separation"  # name of the root row of an incremental copy; part of the format
DAMAGED = "the checkpoint is damaged or has an unsupported format"


_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[dumped.Piece] = msgspec.msgpack.Decoder(dumped.Piece)


# --- serialization


def dump(parts: StateParts) -> Iterator[bytes]:
    """Yield a checkpoint as encoded segments. No command may be applied until the iterator is exhausted."""
    space, trash, tails = parts.namespace, parts.trash, parts.tails.all()
    servers, garbage, quotas = parts.servers.values(), parts.chunks.garbage(), sorted(parts.quotas.items())
    start = dumped.Start(
        parts.level,
        parts.clock_ms,
        parts.trash_keep_ms,
        parts.replication,
        space.next_id,
        trash.next_id,
        parts.born_ms,
        parts.horizon_ms,
        parts.orphan_grace_ms,
        parts.balance_mode,
        parts.balance_threshold_ppm,
    )
    yield _ENCODER.encode(start)
    snapshots = (root for _, _, _, root in parts.snapshots.roots())
    has_attributes = parts.level >= LEVEL_ATTRIBUTES
    clocks = [(16, dumped.ClockRow(parts.now_us + 1))] if has_attributes else []
    trees = chain([space.root], (entry.node for _, entry in trash.items()), snapshots, parts.unlinked_trees())
    nodes = dumped.InodeNodes if space.index is not None else dumped.FullNodes if has_attributes else dumped.Nodes
    blocks = () if space.index is None else space.index.blocks()
    tables: list[tuple[type[dumped.Table], Iterator[tuple[int, dumped.Row]]]] = [
        (dumped.Servers, ((128, dumped.ServerRow(s.server_id, s.name, s.address, s.rack)) for s in servers)),
        (dumped.Chunks, _chunk_rows(parts)),
        (PageRows, parts.chunks.pages.rows()),
        (dumped.GarbageRows, ((80 + 18 * len(item.servers), dumped.GarbageRow(*item)) for item in garbage)),
        (dumped.TrashRows, ((32 + len(e.path), dumped.TrashRow(i, e.path, e.deleted_ms)) for i, e in trash.items())),
        (dumped.SnapshotRows, _snapshot_rows(parts)),
        (dumped.ScheduleRows, _schedule_rows(parts)),
        (dumped.QuotaRows, ((32 + len(path), dumped.QuotaRow(path, *quota)) for path, quota in quotas)),
        (dumped.RemovedQuotaRows, _removed_quota_rows(parts)),
        (dumped.UnlinkedRows, _unlinked_rows(parts)),
        (nodes, _node_rows(parts, trees)),
        (dumped.Sessions, _session_rows(parts)),
        (dumped.TailRows, ((104 + len(tail.path), dumped.TailRow(*tail[:5])) for tail in tails)),
        (dumped.TailSerialRows, ((32, dumped.TailSerialRow(it.handle, it.serial)) for it in tails if it.serial)),
        (dumped.AppenderRows, _appender_rows(parts)),
        (dumped.ServerModes, _mode_rows(parts)),
        (dumped.WriterRows, ((16, dumped.WriterRow(*row)) for row in parts.writers.rows())),
        (dumped.BackupRows, iter([(1024, parts.backups)] if parts.backups != Backups() else [])),
        (dumped.KeptCopyRows, iter([(1024, parts.kept_copies)] if parts.kept_copies != KeptCopies() else [])),
        (dumped.HistoryRows, ((48, row) for row in parts.history.rows())),
        (dumped.HoldRows, ((32, row) for row in parts.holds.rows())),
        (dumped.InlineRows, ((24 + len(row[1]), dumped.InlineRow(*row)) for row in parts.chunks.inline.items())),
        (dumped.Clocks, iter(clocks)),
        (dumped.CalendarRows, ((16, dumped.CalendarRow(ms)) for ms in [parts.clock_offset_ms] if ms)),
        (dumped.LineageRows, ((40, row) for row in parts.lineage.rows())),
        (dumped.HolderRows, ((32, dumped.HolderRow(*row)) for row in parts.locks.holders())),
        (dumped.LockRows, _lock_rows(parts)),
        (dumped.FencedRows, ((40, dumped.FencedRow(holder)) for holder in parts.locks.fenced())),
        (dumped.RetainedRows, _retained_rows(parts)),
        (dumped.KeyRows, ((160 + len(key.root), key) for key in parts.keys)),
        (dumped.TrashChargeRows, ((48, charge) for charge in trash.of_keys.rows())),
        (dumped.TrashExcessRows, ((40, excess) for excess in trash.of_keys.excesses.values())),
        (dumped.IndexRows, ((16 + len(block), dumped.IndexRow(first, block)) for first, block in blocks)),
        (dumped.Progress, _progress_rows(parts)),
        (dumped.PendingRows, _pending_rows(parts)),
    ]
    count = 0
    for table, rows in tables:
        batch: list[Any] = []
        size = 0
        for row_size, row in rows:
            batch.append(row)
            size += row_size
            if size >= PIECE_SIZE:
                yield _ENCODER.encode(table(batch))
                count += len(batch)
                batch, size = [], 0
        if batch:
            yield _ENCODER.encode(table(batch))
            count += len(batch)
    yield _ENCODER.encode(dumped.End(count))


def _chunk_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for handle, chunk in parts.chunks.chunks():
        servers = on_servers(chunk.replicas.servers)
        yield 32 + 18 * len(servers), dumped.ChunkRow(handle, chunk.length, chunk.crc, servers)


def _snapshot_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for path, snapshot_dir in parts.snapshots.snapshot_dirs():
        for name, created_ms in sorted(snapshot_dir.created_ms.items()):
            row = dumped.SnapshotRow(path, name, created_ms, snapshot_dir.content.inode, snapshot_dir.content.mtime_ms)
            yield 48 + len(path) + len(name), row


def _schedule_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for one in parts.schedules:
        yield 48 + 32 * len(one.names), dumped.ScheduleRow(one.inode, one.period, one.keep, one.due_ms, one.names)


def _removed_quota_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for path, (quota, next_trash_id, is_waiting) in parts.quotas.removed.items():
        yield 48 + len(path), dumped.RemovedQuotaRow(path, *quota, next_trash_id, is_waiting)


def _unlinked_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for number, entry in parts.unlinked.items():
        yield 32 + len(entry.path), dumped.UnlinkedRow(number, entry.path, entry.until_ms)
    for tree in parts.unlinked.expired:
        yield 32 + len(tree.after), dumped.UnlinkedRow(0, tree.after, 0)


def _retained_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for holder, reported_ms, inodes in parts.unlinked.retained.rows():
        yield 48 + 9 * len(inodes), dumped.RetainedRow(holder, reported_ms, list(inodes))


def _progress_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    if parts.level >= LEVEL_INODES:
        unlinked, build, restore = parts.unlinked, parts.index_build, parts.restore or Restore("", "")
        lease = unlinked.clock_ms, unlinked.leased_until_ms, unlinked.next_id
        building = (False, "", 0) if build is None else (True, build.after, build.trash_id)
        stack = [(frame.path, frame.after, frame.is_displaced) for frame in restore.stack]
        yield 64, dumped.ProgressRow(*lease, *building, restore.path, restore.source, stack)


def _pending_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    if parts.index_build is not None:
        yield from ((16, dumped.PendingRow(inode)) for inode in parts.index_build.queue)
    if parts.restore is not None:
        yield from ((16, dumped.PendingRow(*pair)) for pair in parts.restore.inodes.items())


def _node_rows(parts: StateParts, trees: Iterable[Node]) -> Iterator[tuple[int, dumped.Row]]:
    shared: dict[int, int] = {}  # id() of a shared entry table -> row number of the first directory that uses it
    count, runs = 0, RunEncoder(parts.sharing.counts)

    def rows(tree: Node, row_name: str = "", size: int = 0) -> Iterator[tuple[int, dumped.Row]]:
        nonlocal count
        stack: list[Iterator[tuple[str, Node] | dumped.SharedRun]] = [iter([(row_name, tree)])]
        while stack:
            found = next(stack[-1], None)
            if found is None:
                stack.pop()
                continue
            if isinstance(found, dumped.SharedRun):
                yield RUN_SIZE + found.count, dumped.shared_row(len(stack) - 1, found)
                continue
            name, node = found
            depth, attrs, mtime_ms = len(stack) - 1, node.attributes, node.mtime_us // 1000
            if isinstance(node, File):
                content, default = (node.version, attrs.replication, node.size, node.extents), FILE_MODE
            else:
                count += 1
                first = shared.setdefault(id(node.entries), count) if node.entries.sharers > 1 else count
                content, default = (0 if first == count else first, 0, 0 if depth else size, b""), DIRECTORY_MODE
                if first == count:
                    stack.append(runs.entries(node, count))
            row_size = 64 + len(name) + len(content[3])
            row = dumped.NodeRow(depth, name, node.inode, mtime_ms, *content)
            if parts.level < LEVEL_ATTRIBUTES:
                yield row_size, row
                continue
            ctime_us = 0 if node.ctime_us == node.mtime_us else node.ctime_us
            mode = 0 if attrs.mode == default else attrs.mode
            more = ctime_us, mode, attrs.uid, attrs.gid, attrs.link, attrs.xattrs
            row_size += xattrs_size(attrs.xattrs) if attrs.xattrs else 0
            if parts.level < LEVEL_INODES:
                yield row_size, dumped.FullNodeRow(row, node.mtime_us % 1000, *more)
                continue
            extra_links = node.link_count - 1 if isinstance(node, File) else 0
            yield row_size, dumped.InodeRow(row, node.mtime_us % 1000, *more, node.mtime_rest_ns, extra_links)

    for tree in chain(trees, parts.released):
        yield from rows(tree)
    for pending in parts.sharing.pending_copies.values():
        yield from rows(pending.made, INCREMENTAL_COPY_NAME, shared[id(pending.table)])


def _session_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for session_id, session in parts.sessions.items():
        results: list[tuple[int, bytes]] = []
        size = 48
        for result in session.results.items():
            results.append(result)
            size += 16 + len(result[1])
            if size >= PIECE_SIZE:
                yield size, dumped.SessionRow(session_id, session.first_unacked, session.last_used_ms, tuple(results))
                results, size = [], 48
        if results or size == 48:
            yield size, dumped.SessionRow(session_id, session.first_unacked, session.last_used_ms, tuple(results))


def _lock_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for key, lock in parts.locks.locks():
        span = lock.start, lock.end, lock.holder, lock.owner
        yield 64, dumped.LockRow(key.inode, key.is_flock, *span, lock.is_exclusive, lock.pid)


def _mode_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for server in parts.servers.values():
        if server.is_leaving or server.maintenance_until_ms:
            yield 32, dumped.ModeRow(server.server_id, server.is_leaving, server.maintenance_until_ms)


def _appender_rows(parts: StateParts) -> Iterator[tuple[int, dumped.Row]]:
    for inode, history in parts.tails.histories.items():
        if not history.appenders:
            yield 48, dumped.AppenderRow(inode, history.versions, b"", 0, (), 0)
        for appender, item in history.appenders.items():
            row = dumped.AppenderRow(inode, history.versions, appender, item.last_sequence, item.offsets, item.used_ms)
            yield 64 + 9 * len(item.offsets), row


# --- deserialization


def read_piece(data: bytes) -> dumped.Piece:
    """Decode one checkpoint segment; raise `VersionMismatch` if it holds data that only a newer release understands."""
    try:
        piece = _DECODER.decode(data)
    except msgspec.ValidationError:
        tag, *_ = msgspec.msgpack.decode(data, type=list[Any]) or [None]
        if isinstance(tag, int) and tag not in _TAGS:
            raise VersionMismatch(f"the checkpoint contains unknown table {tag}; {UPGRADE}") from None
        raise
    if isinstance(piece, dumped.Start) and piece.version > LEVEL:
        raise VersionMismatch(f"the checkpoint requires feature level {piece.version}; {UPGRADE}")
    refuse_unknown(data, _ENCODER.encode(piece), f"checkpoint piece {type(piece).__name__}")
    return piece


@contextmanager
def _raising_corruption() -> Iterator[None]:
    try:
        yield
    except VersionMismatch:
        raise
    except (msgspec.MsgspecError, DfsError, ValueError, KeyError, IndexError, AssertionError, struct.error) as error:
        raise StorageCorrupt(
            f"{DAMAGED} ({type(error).__name__}: {error}); keep it, and run `dfs admin recover` to find another copy"
        ) from error


class Loader:
    """Builds the replicated state from a checkpoint. Call `take` with each segment (piece) in order, then `finish`.

    Both raise `StorageCorrupt` if a segment is missing or invalid, and `VersionMismatch` if it needs a newer release. A
    segment takes a few milliseconds to load, or 0.2 s if it holds a file with the maximum number of extents.
    """

    def __init__(self) -> None:
        self.parts = StateParts(0, 1)
        self.is_begun = False
        self.phase = 0
        self.is_ended = False
        self.row_count = 0
        self.trees = 0
        self.trash_rows: list[dumped.TrashRow] = []
        self.trashed_count = 0
        self.charged_count = 0  # the `trash_rows` up to the last one that is charged to an access key
        self.trash_node: Node | None = None  # root of the trash entry that is being loaded
        self.snapshot_rows: list[dumped.SnapshotRow] = []
        self.snapshot_nodes: list[Directory] = []
        self.unlinked_rows: list[dumped.UnlinkedRow] = []
        self.unlinked_nodes: list[Node] = []
        self.has_progress = False
        # Interns chunk handles, so that files share the chunk map's key objects. Sharded so that no dict resize causes
        # a long pause, but into few enough shards that their memory is returned to the operating system when freed.
        self.keys: list[dict[ChunkHandle, ChunkHandle]] = [{} for _ in range(KEY_TABLES)]
        self.servers: dict[tuple[ServerId, ...], tuple[ServerId, ...]] = {}  # validated tuples, interned for garbage
        self.directories: list[Directory] = []  # in row order; later rows refer to them by number
        self.stack: list[Directory] = []
        self.last_names: list[str] = []
        self.runs = RunDecoder(self.parts.sharing.counts)

    def take(self, data: bytes) -> None:
        """Load the next segment of the checkpoint."""
        with _raising_corruption():
            piece = read_piece(data)
            if not self.is_begun:
                if not isinstance(piece, dumped.Start) or piece.version < LEVEL_FIRST:
                    raise ValueError("the header is missing or invalid")
                self._begin(piece)
                return
            _require(not self.is_ended, "data follows the end marker")
            if isinstance(piece, dumped.End):
                _require(piece.row_count == self.row_count, f"expected {piece.row_count} rows, found {self.row_count}")
                self.is_ended = True
                return
            if isinstance(piece, dumped.Start):
                raise ValueError("duplicate header")
            _require(_ORDER.index(type(piece)) >= self.phase, "pieces are out of order")
            self.phase = _ORDER.index(type(piece))
            self.row_count += len(piece.rows)
            take = _TAKERS[type(piece)]
            for row in piece.rows:
                take(self, row)

    def finish(self) -> StateParts:
        """Verify that the checkpoint is complete and return the loaded state."""
        with _raising_corruption():
            _require(self.is_begun, "the checkpoint is empty")
            _require(self.is_ended, "the end marker is missing")
            self._close(0)
            self._complete_trash()
            _require(self.trees >= 1 and self.trashed_count == len(self.trash_rows), "a tree is missing")
            self._finish_snapshots()
            self._finish_inodes()
            self.parts.chunks.pages.finish_restore()
            unused = self.parts.chunks.unused_count
            _require(not unused, f"{unused} chunks are not referenced by any file")
            self.parts.moves.forget(self.parts.now_us, self.parts.namespace.next_id)
            return self.parts

    def free_in_steps(self) -> Iterator[None]:
        """Free the loader's temporary tables in steps of a few milliseconds."""
        for keys in self.keys:
            keys.clear()
            yield
        yield from self.runs.free_in_steps(FREE_STEP_MAX)
        while self.directories:
            del self.directories[-FREE_STEP_MAX:]
            yield

    def _begin(self, start: dumped.Start) -> None:
        self.is_begun = True
        parts = self.parts
        parts.raise_level(start.version)
        parts.clock_ms, parts.trash_keep_ms, parts.replication = start.clock_ms, start.trash_keep_ms, start.replication
        parts.born_ms, parts.horizon_ms = start.born_ms, start.horizon_ms
        parts.orphan_grace_ms = start.orphan_grace_ms
        parts.balance_mode, parts.balance_threshold_ppm = start.balance_mode, start.balance_threshold_ppm
        parts.namespace.next_id, parts.trash.next_id = start.next_id, start.next_trash_id
        parts.now_us = 1000 * start.clock_ms

    def _take_server(self, row: dumped.ServerRow) -> None:
        self.parts.servers.put(RegisteredServer(row.server_id, row.name, row.address, row.rack))

    def _take_chunk(self, row: dumped.ChunkRow) -> None:
        handle = row.handle
        _require(len(handle) == ID_SIZE, "invalid chunk handle")
        keys = self.keys[handle[0] % KEY_TABLES]
        _require(handle not in keys, "duplicate chunk handle")
        keys[handle] = handle
        self._check_servers(row.servers)
        self.parts.chunks.add(handle, row.length, row.crc, row.servers)

    def _take_garbage(self, row: dumped.GarbageRow) -> None:
        self._check_servers(row.servers)
        servers = self.servers[row.servers]
        self.parts.chunks.add_garbage(GarbageChunk(row.handle, row.length, servers, row.since_ms))

    def _take_trash(self, row: dumped.TrashRow) -> None:
        _require(row.trash_id < self.parts.trash.next_id, "trash ID out of range")
        self.trash_rows.append(row)

    def _take_snapshot(self, row: dumped.SnapshotRow) -> None:
        check_name(row.name)
        self.snapshot_rows.append(row)

    def _take_schedule(self, row: dumped.ScheduleRow) -> None:
        _require(row.period in SCHEDULE_PERIODS and row.keep > 0, "invalid snapshot schedule")
        self.parts.schedules.add(Schedule(row.inode, row.period, row.keep, row.due_ms, row.snapshots))

    def _take_quota(self, row: dumped.QuotaRow) -> None:
        _require(row.names >= 0 and row.stored_size >= 0, "a quota is negative")
        self.parts.quotas.set(row.path, Quota(row.names, row.stored_size))

    def _take_removed_quota(self, row: dumped.RemovedQuotaRow) -> None:
        quota = Quota(row.names, row.stored_size)
        _require(min(quota) >= 0 and any(quota), "the quota of a removed directory is negative or empty")
        self.parts.quotas.removed[row.path] = RemovedQuota(quota, row.next_trash_id, row.is_waiting)

    def _take_tail(self, row: dumped.TailRow) -> None:
        self.parts.tails.open(TailRecord(row.path, row.handle, row.servers, row.begun_ms, row.reserved))

    def _take_tail_serial(self, row: dumped.TailSerialRow) -> None:
        if self.parts.tails.of_handle(row.handle) is None:
            raise ValueError("serial number for a tail that is not open")
        self.parts.tails.restore_serial(row.handle, row.serial)

    def _take_appender(self, row: dumped.AppenderRow) -> None:
        item = AppenderRecord(row.last_sequence, row.offsets, row.used_ms)
        appenders = [(row.appender, item)] if row.appender else []
        self.parts.tails.restore_history(row.inode, row.versions, appenders)

    def _take_mode(self, row: dumped.ModeRow) -> None:
        server = self.parts.servers.get(row.server_id)
        if server is None:
            raise ValueError("server mode for an unregistered server")
        mode = replace(server, is_leaving=row.is_leaving, maintenance_until_ms=row.maintenance_until_ms)
        self.parts.servers[row.server_id] = mode

    def _take_writer(self, row: dumped.WriterRow) -> None:
        _require(
            row.floor_ms >= 0 <= min(row.writer, row.life) and max(row.writer, row.life) <= WRITER_ID_MAX,
            "invalid writer row",
        )
        self.parts.writers.restore(row.writer, row.floor_ms, row.life, is_imported=row.is_imported)

    def _take_backups(self, row: Backups) -> None:
        row.check_invariants()
        self.parts.backups = row

    def _take_kept_copies(self, row: KeptCopies) -> None:
        row.check_invariants()
        self.parts.kept_copies = row

    def _take_history(self, row: dumped.HistoryRow) -> None:
        self.parts.history.restore(row)

    def _take_hold(self, row: dumped.HoldRow) -> None:
        self.parts.holds.add(row)

    def _take_inline(self, row: dumped.InlineRow) -> None:
        _require(bool(row.content), "an inline chunk is empty")
        self.parts.chunks.restore_content(self.keys[row.handle[0] % KEY_TABLES][row.handle], row.content)

    def _check_servers(self, servers: tuple[ServerId, ...]) -> None:
        if servers not in self.servers:
            _require(all(server in self.parts.servers for server in servers), "a chunk is on an unknown server")
            self.servers[servers] = servers

    def _take_clock(self, row: dumped.ClockRow) -> None:
        self.parts.now_us = row.next_us - 1

    def _take_calendar(self, row: dumped.CalendarRow) -> None:
        _require(0 < row.offset_ms < self.parts.clock_ms, "invalid offset of the calendar time")
        self.parts.clock_offset_ms = row.offset_ms

    def _take_lineage(self, row: dumped.LineageRow) -> None:
        self.parts.lineage = Lineage(row)

    def _take_holder(self, row: dumped.HolderRow) -> None:
        _require(len(row.holder) in (ID_SIZE, 2 * ID_SIZE), "invalid lock holder ID")
        self.parts.locks.restore_holder(row.holder, row.silent_ms)

    def _take_lock(self, row: dumped.LockRow) -> None:
        lock = Lock(row.start, row.end, row.holder, row.owner, row.is_exclusive, row.pid)
        self.parts.locks.restore(LockKey(row.inode, row.is_flock), lock)

    def _take_fenced(self, row: dumped.FencedRow) -> None:
        _require(self.parts.locks.has_holder(row.holder), "a fenced lock holder is unknown")
        self.parts.locks.restore_fenced(row.holder)

    def _take_retained(self, row: dumped.RetainedRow) -> None:
        self.parts.unlinked.retained.put(row.holder, row.reported_ms, tuple(row.inodes))

    def _take_key(self, key: KeyRecord) -> None:
        _require(len(key.key_id) == ID_SIZE and self.parts.keys.get(key.key_id) is None, "invalid access key ID")
        self.parts.keys.put(key)

    def _take_trash_charge(self, charge: TrashCharge) -> None:
        rows = self.trash_rows
        while self.charged_count < len(rows) and rows[self.charged_count].trash_id != charge.trash_id:
            self.charged_count += 1
        _require(self.charged_count < len(rows), "an access key is charged for an unknown trash entry")
        self.charged_count += 1
        self.parts.trash.of_keys.charge(charge)

    def _take_trash_excess(self, excess: TrashExcess) -> None:
        self.parts.trash.of_keys.excesses[excess.key_id] = excess

    def _take_unlinked(self, row: dumped.UnlinkedRow) -> None:
        self.unlinked_rows.append(row)

    def _take_index(self, row: dumped.IndexRow) -> None:
        if self.parts.namespace.index is None:
            raise ValueError("an inode index is present below feature level 3")
        _require(row.block.startswith(b"\0") and row.block.endswith(b"\0"), "invalid block of the inode index")
        self.parts.namespace.index.restore(row.first, row.block)

    def _take_progress(self, row: dumped.ProgressRow) -> None:
        parts, unlinked = self.parts, self.parts.unlinked
        self.has_progress = True
        unlinked.clock_ms, unlinked.leased_until_ms = row.lease_clock_ms, row.leased_until_ms
        unlinked.next_id = row.next_unlinked_id
        parts.namespace.adopt = parts.index_build = None
        if row.is_building:
            parts.index_build = IndexBuild(parts.namespace, (), row.build_after, row.build_trash_id)
        if row.restore_path:
            stack = [Frame(*frame) for frame in row.restore_stack]
            parts.restore = Restore(row.restore_path, row.restore_source, stack)

    def _take_pending(self, row: dumped.PendingRow) -> None:
        if self.parts.index_build is not None:
            self.parts.index_build.queue.append(row.inode)
        elif self.parts.restore is not None:
            self.parts.restore.inodes[row.inode] = row.new_inode
        else:
            raise ValueError("a pending-inode row is present, but no inode index build or snapshot restore is running")

    def _take_level_1_node(self, row: dumped.NodeRow) -> None:
        self._take_node(dumped.FullNodeRow(row))

    def _take_level_3_node(self, full: dumped.InodeRow) -> None:
        if full.shared is None:
            self._take_node(full)
            return
        _require(0 < full.node.depth <= len(self.stack), "shared entries have no parent directory")
        _require(0 < full.shared.source <= len(self.directories), "shared entries refer to a later directory")
        self._close(full.node.depth)
        source = self.directories[full.shared.source - 1]
        is_open = source in self.stack  # its last entry is then the unfinished directory that contains this one
        stop = full.shared.start + full.shared.count
        _require(not is_open or stop < len(source.entries), "a directory shares an entry for its ancestor")
        self.runs.append(self.stack[-1], source, full.shared)
        self.last_names[-1] = self.stack[-1].entries.last_name()

    def _take_node(self, full: dumped.FullNodeRow) -> None:
        row = full.node
        _require(0 <= row.depth <= len(self.stack), "a file or directory has no parent directory")
        self._close(row.depth)
        node = self._node(full)
        if isinstance(full, dumped.InodeRow):
            _require(full.mtime_rest_ns >= 0 <= full.extra_links, "invalid time or link count")
            node.mtime_rest_ns = NANOSECONDS[full.mtime_rest_ns]
            if isinstance(node, File):
                node.link_count = full.extra_links + 1
                self.parts.namespace.has_hard_links |= bool(full.extra_links)
        if row.depth:
            check_name(row.name)
            _require(self.last_names[-1] < row.name, "directory entries are out of order")
            self.last_names[-1] = row.name
            self.stack[-1].entries.add(row.name, node)
            if isinstance(node, File) or row.version:
                account((self.stack[-1],), node, 1)
                self.stack[-1].extend_bounds(row.name, node)
        else:
            self._attach_tree(node, row)
        if isinstance(node, Directory):
            self.directories.append(node)
            if not row.version:
                self.stack.append(node)
                self.last_names.append("")

    def _close(self, depth: int) -> None:
        """Pop the completed directories at `depth` and deeper, adding their totals to their parents."""
        while len(self.stack) > depth:
            directory = self.stack.pop()
            self.last_names.pop()
            if self.stack:
                account((self.stack[-1],), directory, 1)
                self.stack[-1].extend_bounds(self.last_names[-1], directory)

    def _attach_tree(self, node: Node, row: dumped.NodeRow) -> None:
        self._complete_trash()
        if row.name == INCREMENTAL_COPY_NAME:
            if not isinstance(node, Directory) or not 0 < row.size <= len(self.directories):
                raise ValueError("an incremental copy has no source directory")
            self.parts.sharing.restore(self.directories[row.size - 1].entries, node)
            return
        number = self.trees
        self.trees += 1
        if number == 0:
            if not isinstance(node, Directory):
                raise ValueError("the root is not a directory")
            self.parts.namespace.root = node
        elif number <= len(self.trash_rows):
            self.trash_node = node
        elif number <= len(self.trash_rows) + len(self.snapshot_rows):
            if not isinstance(node, Directory):
                raise ValueError("a snapshot root is not a directory")
            self.snapshot_nodes.append(node)
        elif len(self.unlinked_nodes) < len(self.unlinked_rows):
            self.unlinked_nodes.append(node)
        else:
            self.parts.released.append(node)

    def _complete_trash(self) -> None:
        """Add the tree that was just loaded to the trash. It must be complete, because the trash sums its size."""
        node, self.trash_node = self.trash_node, None
        if node is not None:
            row = self.trash_rows[self.trashed_count]
            self.trashed_count += 1
            self.parts.trash.restore(row.trash_id, Trashed(row.path, node, row.deleted_ms))

    def _node(self, full: dumped.FullNodeRow) -> Node:
        row = full.node
        _require(0 < row.inode < self.parts.namespace.next_id, "inode number out of range")
        if not row.replication:
            return self._directory(full)
        is_whole = len(row.extents) in (ID_SIZE, extents.PAGED.size) or len(row.extents) % extents.RECORD.size == 0
        _require(is_whole, "an extent list is truncated")
        packed, size, chunks = row.extents, row.size, self.parts.chunks
        try:
            if len(packed) == ID_SIZE:  # the common single-chunk file: reuse the chunk map's objects to save memory
                packed = handle = self.keys[packed[0] % KEY_TABLES][ChunkHandle(packed)]
                length = chunks.reference(handle, row.replication)
                size = length if length == size else size
            elif not extents.is_paged(packed):
                for handle in extents.handles(packed):
                    chunks.reference(handle, row.replication)
        except KeyError:
            raise ValueError("a file uses an unknown chunk") from None
        version = row.inode if row.version == row.inode else row.version
        attributes = make_attributes(
            full.mode or FILE_MODE, full.uid, full.gid, row.replication, full.link, full.xattrs
        )
        self.parts.has_links |= bool(full.link)
        mtime_us = time_us(row.mtime_ms, full.mtime_rest_us)
        file = File(row.inode, version, mtime_us, full.ctime_us or mtime_us, attributes, size, packed)
        if extents.is_paged(packed):
            file.hole_size = chunks.pages.restore_reference(packed, size, row.replication)
        else:
            file.hole_size = extents.hole_size(packed)
        return file

    def _directory(self, full: dumped.FullNodeRow) -> Directory:
        row = full.node
        mtime_us = time_us(row.mtime_ms, full.mtime_rest_us)
        attributes = make_attributes(full.mode or DIRECTORY_MODE, full.uid, full.gid, 0, b"", full.xattrs)
        if not row.version:
            return Directory(row.inode, mtime_us, full.ctime_us or mtime_us, attributes)
        _require(0 < row.version <= len(self.directories), "a directory shares the entries of a later directory")
        known = self.directories[row.version - 1]
        _require(known not in self.stack, "a directory shares the entries of its ancestor")
        clone = share(known)
        clone.inode, clone.mtime_us, clone.ctime_us = row.inode, mtime_us, full.ctime_us or mtime_us
        clone.attributes = attributes
        return clone

    def _take_session(self, row: dumped.SessionRow) -> None:
        results = dict(row.results)
        known = self.parts.sessions.get(row.session)
        if known is not None:
            known.results.update(results)
        else:
            self.parts.sessions[row.session] = Session(row.first_unacked, row.last_used_ms, results)

    def _finish_snapshots(self) -> None:
        parts = self.parts
        _require(len(self.snapshot_nodes) == len(self.snapshot_rows), "the tree of a snapshot is missing")
        for row, root in zip(self.snapshot_rows, self.snapshot_nodes, strict=True):
            if (snapshot_dir := parts.snapshots.snapshot_dir(row.directory)) is None:
                _require(isinstance(parts.namespace.find(row.directory), Directory), "a file has snapshots")
                snapshot_dir = parts.snapshots.create_snapshot_dir(row.directory, row.shelf_inode, row.shelf_ms)
            _require(row.name not in snapshot_dir.created_ms, "duplicate snapshot")
            parts.snapshots.add(row.directory, row.name, root, row.created_ms)
            snapshot_dir.content.entries_changed(1000 * row.shelf_ms)
        for path in sorted(parts.quotas) if parts.restore is None else ():
            _require(isinstance(parts.namespace.find(path), Directory), "a file has a quota")

    def _finish_inodes(self) -> None:
        """Load the deleted files that may still be open, and register unsealed chunks under all hard links."""
        parts = self.parts
        _require(self.has_progress == (parts.level >= LEVEL_INODES), "the progress row is missing or misplaced")
        for row, node in zip(self.unlinked_rows, self.unlinked_nodes, strict=True):
            if row.unlinked_id:
                parts.unlinked.restore(row.unlinked_id, Unlinked(row.path, node, row.until_ms))
            elif isinstance(node, Directory):
                parts.unlinked.expired.append(Expired(node, row.path))
            else:
                raise ValueError("an expired subtree of the unlinked list is a file, not a directory")
        for tail in parts.tails.all() if parts.is_indexed else ():
            names = parts.namespace.paths_of(parts.namespace.find(tail.path).inode)
            parts.tails.close(tail.path)
            parts.tails.open(tail, [name for name in names if name != tail.path])


_TAKERS: dict[type[dumped.Table], Callable[[Loader, Any], None]] = {  # in checkpoint order
    dumped.Servers: Loader._take_server,
    dumped.Chunks: Loader._take_chunk,
    PageRows: lambda loader, row: loader.parts.chunks.pages.restore(row, loader.parts.chunks),
    dumped.GarbageRows: Loader._take_garbage,
    dumped.TrashRows: Loader._take_trash,
    dumped.SnapshotRows: Loader._take_snapshot,
    dumped.ScheduleRows: Loader._take_schedule,
    dumped.QuotaRows: Loader._take_quota,
    dumped.RemovedQuotaRows: Loader._take_removed_quota,
    dumped.UnlinkedRows: Loader._take_unlinked,
    dumped.Nodes: Loader._take_level_1_node,
    dumped.FullNodes: Loader._take_node,
    dumped.InodeNodes: Loader._take_level_3_node,
    dumped.Sessions: Loader._take_session,
    dumped.TailRows: Loader._take_tail,
    dumped.TailSerialRows: Loader._take_tail_serial,
    dumped.AppenderRows: Loader._take_appender,
    dumped.ServerModes: Loader._take_mode,
    dumped.WriterRows: Loader._take_writer,
    dumped.BackupRows: Loader._take_backups,
    dumped.KeptCopyRows: Loader._take_kept_copies,
    dumped.HistoryRows: Loader._take_history,
    dumped.HoldRows: Loader._take_hold,
    dumped.InlineRows: Loader._take_inline,
    dumped.Clocks: Loader._take_clock,
    dumped.CalendarRows: Loader._take_calendar,
    dumped.LineageRows: Loader._take_lineage,
    dumped.HolderRows: Loader._take_holder,
    dumped.LockRows: Loader._take_lock,
    dumped.FencedRows: Loader._take_fenced,
    dumped.RetainedRows: Loader._take_retained,
    dumped.KeyRows: Loader._take_key,
    dumped.TrashChargeRows: Loader._take_trash_charge,
    dumped.TrashExcessRows: Loader._take_trash_excess,
    dumped.IndexRows: Loader._take_index,
    dumped.Progress: Loader._take_progress,
    dumped.PendingRows: Loader._take_pending,
}
_ORDER = list(_TAKERS)
_TAGS = {table.__struct_config__.tag for table in (dumped.Start, *_ORDER, dumped.End)}


def _require(condition: bool, what: str) -> None:
    if not condition:
        raise ValueError(what)
