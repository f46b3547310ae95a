"""Export the replicated state as JSON Lines, and load it again.

Line 1 is the header. It is followed by one record per line in dump order, and by a trailer with the number of records
of each type and the CRC32C of all preceding bytes. IDs are hexadecimal, sizes are in bytes, and times are in
milliseconds since the epoch. The header includes the feature level (dfs.feature_level) unless that is level 1.

An import validates all lines before dfs.master.admin.data_directory writes anything.
"""

from __future__ import annotations

import codecs
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any

import msgspec

from dfs.checksum import crc32c
from dfs.errors import DfsError, StorageCorrupt, VersionMismatch
from dfs.feature_level import LEVEL_ATTRIBUTES, LEVEL_FIRST, LEVEL_INODES
from dfs.ids import ChunkHandle
from dfs.master.raft_state import MasterState
from dfs.master.state.checkpoint import rows
from dfs.master.state.checkpoint.checkpoint import INCREMENTAL_COPY_NAME, PIECE_SIZE, read_piece
from dfs.master.state.cluster.backups import Backups, KeptCopies
from dfs.master.state.content import extents
from dfs.master.state.content.extent_pages import PageRow, PageRows
from dfs.master.state.tree import inodes
from dfs.master.state.tree.key_trash import TrashCharge, TrashExcess
from dfs.master.state.views import Extent
from dfs.net.messages import KeyRecord
from dfs.paths import SNAPSHOTS, join

FORMAT = "dfs-export"
FORMAT_VERSION = 1
LINE_SIZE_MAX = 64 * 1024 * 1024  # bytes; a file of 262,144 extents takes about 25 MiB
_ROWS_MAX = 5000  # rows per checkpoint piece
_OTHER_FORMS = {  # by the first bytes of the file
    b"\x1f\x8b": "compressed with gzip; decompress it",
    b"BZh": "compressed with bzip2; decompress it",
    b"\xfd7zXZ": "compressed with xz; decompress it",
    b"\x28\xb5\x2f\xfd": "compressed with zstd; decompress it",
    **dict.fromkeys((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "encoded as UTF-16; convert it to UTF-8"),
}
_DAMAGED = (
    OverflowError,
    msgspec.MsgspecError,
    KeyError,
    IndexError,
    TypeError,
    ValueError,
    AttributeError,
    AssertionError,
    RecursionError,
    struct.error,
)

_ENCODER = msgspec.msgpack.Encoder()
_JSON = msgspec.json.Encoder()


def _same(value: Any) -> Any:
    return value


@cache
def _fields_of(row: type[msgspec.Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    return msgspec.structs.fields(row)


# A record has the same fields as its row, except that node records have full paths. These fields are converted:
_FIELDS: dict[str, tuple[str, Callable[[Any], Any], Callable[[Any], Any]]] = {  # record key, encode, decode
    "server_id": ("server", bytes.hex, bytes.fromhex),
    "handle": ("chunk", bytes.hex, bytes.fromhex),
    "session": ("session", bytes.hex, bytes.fromhex),
    "appender": ("appender", bytes.hex, bytes.fromhex),
    "holder": ("holder", bytes.hex, bytes.fromhex),
    "key_id": ("key_id", bytes.hex, bytes.fromhex),
    "crc": ("crc32c", "{:08x}".format, lambda text: int(text, 16)),
    "servers": ("servers", lambda ids: [one.hex() for one in ids], lambda ids: tuple(map(bytes.fromhex, ids))),
    "lost": ("lost", lambda handles: [one.hex() for one in handles], lambda ids: tuple(map(bytes.fromhex, ids))),
    "content": ("content", bytes.hex, bytes.fromhex),
    "records": ("extents", lambda records: _listed(records, 0), lambda listed: extents.pack(_parsed(listed))),
    "children": ("children", list, tuple),
    "versions": ("versions", list, tuple),
    "offsets": ("offsets", list, tuple),
    "gaps": ("gaps", _same, lambda gaps: tuple(map(tuple, gaps))),
    "link": ("link", bytes.hex, bytes.fromhex),
    "xattrs": (
        "xattrs",
        lambda xattrs: {name: value.hex() for name, value in xattrs},
        lambda xattrs: tuple((name, bytes.fromhex(value)) for name, value in xattrs.items()),
    ),
    "block": ("entries", lambda block: list(inodes.unpack(block)), inodes.pack),
    "results": (
        "results",
        lambda results: [(sequence, reply.hex()) for sequence, reply in results],
        lambda results: tuple((sequence, bytes.fromhex(reply)) for sequence, reply in results),
    ),
}
_TABLES: dict[str, tuple[type[Any], type[msgspec.Struct]]] = {
    "server": (rows.Servers, rows.ServerRow),
    "mode": (rows.ServerModes, rows.ModeRow),
    "chunk": (rows.Chunks, rows.ChunkRow),
    "page": (PageRows, PageRow),
    "garbage": (rows.GarbageRows, rows.GarbageRow),
    "trash": (rows.TrashRows, rows.TrashRow),
    "snapshot": (rows.SnapshotRows, rows.SnapshotRow),
    "schedule": (rows.ScheduleRows, rows.ScheduleRow),
    "quota": (rows.QuotaRows, rows.QuotaRow),
    "removed_quota": (rows.RemovedQuotaRows, rows.RemovedQuotaRow),
    "session": (rows.Sessions, rows.SessionRow),
    "tail": (rows.TailRows, rows.TailRow),
    "tail_serial": (rows.TailSerialRows, rows.TailSerialRow),
    "appender": (rows.AppenderRows, rows.AppenderRow),
    "writer": (rows.WriterRows, rows.WriterRow),
    "backups": (rows.BackupRows, Backups),
    "kept_copies": (rows.KeptCopyRows, KeptCopies),
    "history": (rows.HistoryRows, rows.HistoryRow),
    "hold": (rows.HoldRows, rows.HoldRow),
    "inline": (rows.InlineRows, rows.InlineRow),
    "clock": (rows.Clocks, rows.ClockRow),
    "calendar": (rows.CalendarRows, rows.CalendarRow),
    "lineage": (rows.LineageRows, rows.LineageRow),
    "holder": (rows.HolderRows, rows.HolderRow),
    "lock": (rows.LockRows, rows.LockRow),
    "fenced": (rows.FencedRows, rows.FencedRow),
    "retained": (rows.RetainedRows, rows.RetainedRow),
    "key": (rows.KeyRows, KeyRecord),
    "trash_charge": (rows.TrashChargeRows, TrashCharge),
    "trash_excess": (rows.TrashExcessRows, TrashExcess),
    "unlinked": (rows.UnlinkedRows, rows.UnlinkedRow),
    "inodes": (rows.IndexRows, rows.IndexRow),
    "progress": (rows.Progress, rows.ProgressRow),
    "pending": (rows.PendingRows, rows.PendingRow),
}
# Omitted when they have the default.
_ATTRIBUTES = ("mtime_rest_us", "ctime_us", "mode", "uid", "gid", "link", "xattrs", "mtime_rest_ns", "extra_links")
_PAGED_KEYS = ("root_page", "extent_count", "layout_version")  # replace "extents" in a file with a paged list
_TYPES = {row: name for name, (_, row) in _TABLES.items()}


# --- export: checkpoint pieces to lines ---------------------------------------------------------------


def export_lines(pieces: Iterable[bytes], *, cluster: str, log_index: int) -> Iterator[bytes]:
    """Yield the newline-terminated lines for a dumped state; raise `VersionMismatch` if its format is too new."""
    stream = map(read_piece, pieces)
    start = next(stream)
    if not isinstance(start, rows.Start):
        raise StorageCorrupt("the dumped state does not start with its feature level")
    counts: Counter[str] = Counter()
    crc = 0
    for record in _records(start, stream, cluster, log_index):
        counts[record["type"]] += 1
        line = _JSON.encode(record) + b"\n"
        crc = crc32c(line, crc)
        yield line
    yield _JSON.encode({"type": "end", "counts": dict(counts), "crc32c": f"{crc:08x}"}) + b"\n"


def _records(start: rows.Start, stream: Iterator[rows.Piece], cluster: str, log_index: int) -> Iterator[dict[str, Any]]:
    yield {
        "type": "header",
        "format": FORMAT,
        "version": FORMAT_VERSION,
        "cluster": cluster,
        "log_index": log_index,
        **({"level": start.version} if start.version > LEVEL_FIRST else {}),
        **{name: getattr(start, name) for name in rows.Start.__struct_fields__ if name != "version"},
    }
    trees = _Trees()
    for piece in stream:
        if isinstance(piece, rows.TrashRows):
            trees.trash_ids += [row.trash_id for row in piece.rows]
        if isinstance(piece, rows.SnapshotRows):
            trees.snapshots += [_snapshot_path(row) for row in piece.rows]
        if isinstance(piece, rows.UnlinkedRows):
            trees.unlinked_count += len(piece.rows)
        if not isinstance(piece, rows.Start | rows.End):
            for row in piece.rows:
                yield _record(row, trees)


def _snapshot_path(row: rows.SnapshotRow) -> str:
    return join(join(row.directory, SNAPSHOTS), row.name)


class _Trees:
    """Reconstructs the path of each file or directory in a checkpoint, and its tree (live, trash, snapshot, ...)."""

    def __init__(self) -> None:
        self.trash_ids: list[int] = []
        self.snapshots: list[str] = []
        self.unlinked_count = 0
        self._count = self._copies = 0
        self._names: list[str] = []
        self._tree = ""

    def locate(self, depth: int, name: str) -> tuple[str, str]:
        """Return the tree (such as "live" or "trash:7") and the path of the next node in depth-first order."""
        if depth == 0:
            self._tree = self._next_tree(name)
        del self._names[max(0, depth - 1) :]
        if depth:
            self._names.append(name)
        return self._tree, "/" + "/".join(self._names)

    def _next_tree(self, name: str) -> str:
        if name == INCREMENTAL_COPY_NAME:
            self._copies += 1
            return f"separation:{self._copies - 1}"
        self._count += 1
        number = self._count - 2
        if number < 0:
            return "live"
        if number < len(self.trash_ids):
            return f"trash:{self.trash_ids[number]}"
        number -= len(self.trash_ids)
        if number < len(self.snapshots):
            return f"snapshot:{self.snapshots[number]}"
        number -= len(self.snapshots)
        return f"unlinked:{number}" if number < self.unlinked_count else f"released:{number - self.unlinked_count}"


def _record(row: rows.Row, trees: _Trees) -> dict[str, Any]:
    if isinstance(row, rows.InodeRow) and row.shared is not None:  # `count` entries of the directory record `source`
        return {"type": "shared_entries", "depth": row.node.depth, **msgspec.structs.asdict(row.shared)}
    if isinstance(row, rows.NodeRow | rows.FullNodeRow):
        return _node_record(row if isinstance(row, rows.FullNodeRow) else rows.FullNodeRow(row), trees)
    record: dict[str, Any] = {"type": _TYPES[type(row)]}
    for field in row.__struct_fields__:
        name, write, _ = _FIELDS.get(field, (field, _same, _same))
        record[name] = write(getattr(row, field))
    if record.get("is_imported") is False:
        del record["is_imported"]
    return record


def _node_record(full: rows.FullNodeRow, trees: _Trees) -> dict[str, Any]:
    row = full.node
    tree, path = trees.locate(row.depth, row.name)
    common = {"tree": tree, "path": path, "inode": row.inode, "mtime_ms": row.mtime_ms}
    for field in _ATTRIBUTES:
        if value := getattr(full, field, 0):
            common[field] = _FIELDS.get(field, ("", _same, _same))[1](value)
    if not row.replication:
        shares = {"shares": row.version} if row.version else {}  # shares the entries of this directory record (from 1)
        copies = {"copies": row.size} if row.size else {}  # entries are being copied from this directory record
        return {"type": "directory", **common, **shares, **copies}
    if extents.is_paged(row.extents):
        content: dict[str, Any] = dict(zip(_PAGED_KEYS, extents.PAGED.unpack(row.extents), strict=True))
    else:
        content = {"extents": _listed(row.extents, row.size)}
    return {
        "type": "file",
        **common,
        "version": row.version,
        "replication": row.replication,
        "size": row.size,
        **content,
    }


def _listed(packed: bytes, size: int) -> list[list[Any]]:
    _, found = extents.window(packed, size, 0, extents.count(packed))
    return [[handle.hex(), offset, length] for handle, offset, length in found]


def _parsed(listed: list[list[Any]]) -> list[Extent]:
    return [Extent(ChunkHandle(bytes.fromhex(chunk)), offset, length) for chunk, offset, length in listed]


# --- import: lines to checkpoint pieces ---------------------------------------------------------------


def import_pieces(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Convert an export to checkpoint segments; raise `StorageCorrupt`, naming the invalid line.

    The checksum is in the trailer, so the data is verified only once the iterator is exhausted.
    """
    yield from _Importer().run(_as_written(lines))


def _as_written(lines: Iterable[bytes]) -> Iterator[bytes]:
    """Undo what editors and transfers do to text: a byte order mark, CRLF line endings and blank lines."""
    for number, line in enumerate(lines):
        if not number and (form := next((it for magic, it in _OTHER_FORMS.items() if line.startswith(magic)), "")):
            raise StorageCorrupt(f"the file is {form} first")
        if text := (line if number else line.removeprefix(codecs.BOM_UTF8)).rstrip(b"\r\n"):
            yield text + b"\n"


class _Importer:
    """Converts the lines of an export, in order, to the encoded segments of a checkpoint."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._trees = _Trees()
        self._lengths: dict[ChunkHandle, int] = {}
        self._table: type[Any] = rows.Servers
        self._rows: list[rows.Row] = []
        self._size = self._row_count = 0
        self._level = LEVEL_FIRST

    def run(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        number = crc = 0
        is_over = False
        for number, line in enumerate(lines, 1):
            try:
                if is_over:
                    raise ValueError("unexpected data after the trailer")
                if len(line) > LINE_SIZE_MAX:
                    raise ValueError(f"line is longer than {LINE_SIZE_MAX} bytes")
                record = msgspec.json.decode(line)
                if record["type"] == "end":
                    self._check_end(record, crc)
                    is_over = True
                    yield from self._flush()
                    yield _ENCODER.encode(rows.End(self._row_count))
                    continue
                crc = crc32c(line, crc)
                self._counts[record["type"]] += 1
                if number == 1:
                    start = _start(record)
                    self._level = start.version
                    yield _ENCODER.encode(start)
                else:
                    yield from self._take(*self._row(record), len(line))
            except _DAMAGED as error:
                text = f"{type(error).__name__}: {error}" if isinstance(error, KeyError) else str(error)
                raise StorageCorrupt(f"line {number} of the export is invalid: {text}") from error
        if not is_over:
            raise StorageCorrupt(f"the export is truncated: no trailer after {number} lines; export or copy it again")

    def _check_end(self, record: dict[str, Any], crc: int) -> None:
        if record["counts"] != dict(self._counts):
            raise ValueError(f"record count mismatch: expected {record['counts']}, found {dict(self._counts)}")
        if record["crc32c"] != f"{crc:08x}":
            raise ValueError(f"checksum mismatch: expected {record['crc32c']}, computed {crc:08x}")

    def _take(self, table: type[Any], row: rows.Row, size: int) -> Iterator[bytes]:
        if table is not self._table or self._size >= PIECE_SIZE or len(self._rows) >= _ROWS_MAX:
            yield from self._flush()
        self._table = table
        self._rows.append(row)
        self._size += size

    def _flush(self) -> Iterator[bytes]:
        if self._rows:
            self._row_count += len(self._rows)
            yield _ENCODER.encode(self._table(self._rows))
        self._rows, self._size = [], 0

    def _row(self, record: dict[str, Any]) -> tuple[type[Any], rows.Row]:
        if record["type"] == "shared_entries":
            run = rows.SharedRun(record["source"], record["start"], record["count"])
            return rows.InodeNodes, rows.shared_row(record["depth"], run)
        if record["type"] in ("directory", "file"):
            node = self._node(record)
            if self._level < LEVEL_ATTRIBUTES:
                return rows.Nodes, node
            given = [field for field in _ATTRIBUTES if field in record]
            attributes = {field: _FIELDS.get(field, ("", _same, _same))[2](record[field]) for field in given}
            if self._level >= LEVEL_INODES:
                return rows.InodeNodes, rows.InodeRow(node, **attributes)
            return rows.FullNodes, rows.FullNodeRow(node, **attributes)
        if record["type"] not in _TABLES:
            raise ValueError(f"unknown record type {record['type']!r}; the export may be from a newer version")
        table, row_type = _TABLES[record["type"]]
        values = {}
        for field in _fields_of(row_type):
            name, _, read = _FIELDS.get(field.name, (field.name, _same, _same))
            if field.required or name in record:
                values[field.name] = read(record[name])
        row: Any = row_type(**values)
        if isinstance(row, rows.ChunkRow):
            self._lengths[row.handle] = row.length
        elif isinstance(row, rows.TrashRow):
            self._trees.trash_ids.append(row.trash_id)
        elif isinstance(row, rows.SnapshotRow):
            self._trees.snapshots.append(_snapshot_path(row))
        elif isinstance(row, rows.UnlinkedRow):
            self._trees.unlinked_count += 1
        return table, row

    def _node(self, record: dict[str, Any]) -> rows.NodeRow:
        path = record["path"]
        depth = 0 if path == "/" else path.count("/")
        name = path.rpartition("/")[2]
        if copied := record.get("copies", 0):
            name = INCREMENTAL_COPY_NAME
        expected = self._trees.locate(depth, name)
        if (record["tree"], path) != expected:
            raise ValueError(f"{path!r} in tree {record['tree']!r} is out of order")
        if record["type"] == "directory":
            shared = record.get("shares", 0)
            return rows.NodeRow(depth, name, record["inode"], record["mtime_ms"], shared, 0, copied)
        return rows.NodeRow(
            depth,
            name,
            record["inode"],
            record["mtime_ms"],
            record["version"],
            record["replication"],
            record["size"],
            self._packed(record),
        )

    def _packed(self, record: dict[str, Any]) -> bytes:
        if "root_page" in record:
            return extents.PAGED.pack(*(record[key] for key in _PAGED_KEYS))
        found, size = _parsed(record["extents"]), record["size"]
        if sum(extent.length for extent in found) != size:
            raise ValueError(f"the extents do not add up to the size of {size} bytes")
        if len(found) == 1 and not found[0].chunk_offset and self._lengths.get(found[0].handle) == size:
            return found[0].handle
        return extents.pack(found)


def _start(record: dict[str, Any]) -> rows.Start:
    if record["type"] != "header" or record["format"] != FORMAT:
        raise ValueError("missing export header")
    if record["version"] != FORMAT_VERSION:
        raise ValueError(f"unsupported export format version {record['version']}, expected {FORMAT_VERSION}")
    names = [field.name for field in msgspec.structs.fields(rows.Start) if field.required or field.name in record]
    level = record.get("level", LEVEL_FIRST)
    return rows.Start(**{name: level if name == "version" else record[name] for name in names})


def read_export(lines: Iterable[bytes], source: str) -> MasterState:
    """Load and fully validate an export; raise `StorageCorrupt` if it is invalid.

    Raise `VersionMismatch` if its feature level is newer than this version supports.
    """
    state = MasterState()
    try:
        state.load(import_pieces(lines))
    except (StorageCorrupt, VersionMismatch) as error:
        why = error.__cause__ if isinstance(error.__cause__, DfsError) else error
        raise type(error)(f"{source} cannot be imported, and nothing was changed: {why}") from error
    return state


def load_export(lines: Iterable[bytes], source: str) -> MasterState:
    """Like `read_export`, but begin a new incarnation, so that chunks stored after the export are kept as foreign."""
    state = read_export(lines, source)
    state.begin_new_incarnation()
    return state
