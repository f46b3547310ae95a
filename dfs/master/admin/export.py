"""Export the replicated state as JSON Lines, and load it again.

Line 1 is the header. It is followed by one record per line in dump order, and by a trailer with the number of records
of each type and the CRC32C of all preceding bytes. IDs are hexadecimal, sizes are in bytes, and times are in
milliseconds since the epoch. The header includes the feature level (dfs.rules.feature_level) unless that is level 1.

An import validates all lines before dfs.master.admin.data_directory writes anything.

In a directory or file record, `tree` names the tree that has it, such as `live`, `trash:ID` or `released:N`, and
`extents` are `[chunk, offset, length]`.
"""

import codecs
import struct
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from dfs.errors import DfsError, StorageCorrupt, VersionMismatch
from dfs.master.raft_state import MasterState
from dfs.master.state.checkpoint import rows
from dfs.master.state.checkpoint.checkpoint import PIECE_SIZE, read_piece
from dfs.master.state.checkpoint.trees import INCREMENTAL_COPY_NAME, NODE_PIECES, AnyNodeRow, node_piece
from dfs.master.state.content import extents
from dfs.master.state.content.chunkmap import ChunkRow
from dfs.master.state.parts import BOUND_TABLES
from dfs.master.state.table import XATTRS_FIELD, ExportField, Piece, Table, hex_field
from dfs.master.state.tree.snapshots import SnapshotRow
from dfs.master.state.tree.trash import TrashRow
from dfs.master.state.tree.unlinked import UnlinkedRow
from dfs.paths import SNAPSHOTS, join
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle

FORMAT = "dfs-export"
FORMAT_VERSION = 1
_UNSTATED_LEVEL = 1  # the feature level of an export whose header names none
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


class _RecordType:
    """Converts between the rows of a table and their records, which have the same fields."""

    def __init__(self, table: Table[Any, Any]) -> None:
        self.name, self.piece, self._row_type = table.export_name, table.piece, table.row_type
        self._stored = table.stored
        self._fields = [
            (field, table.export_fields.get(field.name, ExportField(field.name)))
            for field in msgspec.structs.fields(self._row_type)
        ]

    def record(self, row: Any) -> dict[str, Any]:
        record = {"type": self.name}
        for field, exported in self._fields:
            if (value := getattr(row, field.name)) or not exported.is_omitted_if_empty:
                record[exported.key] = exported.encode(value)
        return record

    def row(self, record: dict[str, Any]) -> Any:
        values = {
            field.name: exported.decode(record[exported.key])
            for field, exported in self._fields
            if field.required or exported.key in record
        }
        return self._stored(self._row_type(**values))


_RECORD_TYPES = [_RecordType(entry.table) for entry in BOUND_TABLES]
_BY_PIECE: dict[type[Any], _RecordType] = {kind.piece: kind for kind in _RECORD_TYPES}
_BY_NAME = {kind.name: kind for kind in _RECORD_TYPES}
if len(_BY_NAME.keys() - {"header", "directory", "file", "shared_entries", "end"}) < len(_RECORD_TYPES):
    raise TypeError("the export name of a table is already in use")
# The fields of a node record that are omitted when they have the default.
_ATTRIBUTES = (
    *map(ExportField, ("mtime_rest_us", "ctime_us", "mode", "uid", "gid")),
    hex_field("link"),
    XATTRS_FIELD,
    *map(ExportField, ("mtime_rest_ns", "extra_links", "moved_us", "origin")),
)
_PAGED_KEYS = ("root_page", "extent_count", "layout_version")  # replace "extents" in a file with a paged list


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


def _records(
    start: rows.Start, stream: Iterator[rows.Start | Piece[Any] | rows.End], cluster: str, log_index: int
) -> Iterator[dict[str, Any]]:
    yield {
        "type": "header",
        "format": FORMAT,
        "version": FORMAT_VERSION,
        "cluster": cluster,
        "log_index": log_index,
        **({"level": start.version} if start.version > _UNSTATED_LEVEL else {}),
        **{name: getattr(start, name) for name in rows.Start.__struct_fields__ if name != "version"},
    }
    trees = _Trees()
    for piece in stream:
        if isinstance(piece, NODE_PIECES):
            yield from (_node_record(row, trees) for row in piece.rows)
        elif not isinstance(piece, rows.Start | rows.End):
            kind = _BY_PIECE[type(piece)]
            for row in piece.rows:
                trees.expect(row)
                yield kind.record(row)


class _Trees:
    """Reconstructs the path of each file or directory in a checkpoint, and its tree (live, trash, snapshot, ...)."""

    def __init__(self) -> None:
        self._trash_ids: list[int] = []
        self._snapshots: list[str] = []
        self._unlinked_count = 0
        self._count = self._copies = 0
        self._names: list[str] = []
        self._tree = ""

    def expect(self, row: msgspec.Struct) -> None:
        """Take note of a row if it is one of those that own a tree."""
        if isinstance(row, TrashRow):
            self._trash_ids.append(row.trash_id)
        elif isinstance(row, SnapshotRow):
            self._snapshots.append(join(join(row.directory, SNAPSHOTS), row.name))
        elif isinstance(row, UnlinkedRow):
            self._unlinked_count += 1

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
        if number < len(self._trash_ids):
            return f"trash:{self._trash_ids[number]}"
        number -= len(self._trash_ids)
        if number < len(self._snapshots):
            return f"snapshot:{self._snapshots[number]}"
        number -= len(self._snapshots)
        return f"unlinked:{number}" if number < self._unlinked_count else f"released:{number - self._unlinked_count}"


def _node_record(given: AnyNodeRow, trees: _Trees) -> dict[str, Any]:
    if isinstance(given, rows.InodeRow) and given.shared is not None:  # `count` entries of directory record `source`
        return {"type": "shared_entries", "depth": given.node.depth, **msgspec.structs.asdict(given.shared)}
    full = given if isinstance(given, rows.FullNodeRow) else rows.FullNodeRow(given)
    row = full.node
    tree, path = trees.locate(row.depth, row.name)
    common = {"tree": tree, "path": path, "inode": row.inode, "mtime_ms": row.mtime_ms}
    for field in _ATTRIBUTES:
        if value := getattr(full, field.key, 0):
            common[field.key] = field.encode(value)
    if not row.replication:
        shares = {"shares": row.version} if row.version else {}  # shares the entries of this directory record (from 1)
        copies = {"copies": row.size} if row.size else {}  # entries are being copied from this directory record
        return {"type": "directory", **common, **shares, **copies}
    if extents.is_paged(row.extents):
        content: dict[str, Any] = dict(zip(_PAGED_KEYS, extents.PAGED.unpack(row.extents), strict=True))
    else:
        content = {"extents": extents.to_json(row.extents, row.size)}
    return {
        "type": "file",
        **common,
        "version": row.version,
        "replication": row.replication,
        "size": row.size,
        **content,
    }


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
        self._table: type[Any] = rows.Nodes
        self._rows: list[msgspec.Struct] = []
        self._size = self._row_count = 0
        self._node_piece = node_piece(_UNSTATED_LEVEL)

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
                    self._node_piece = node_piece(start.version)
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

    def _take(self, table: type[Any], row: msgspec.Struct, size: int) -> Iterator[bytes]:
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

    def _row(self, record: dict[str, Any]) -> tuple[type[Any], msgspec.Struct]:
        if record["type"] == "shared_entries":
            run = rows.SharedRun(record["source"], record["start"], record["count"])
            return rows.InodeNodes, rows.shared_row(record["depth"], run)
        if record["type"] in ("directory", "file"):
            node = self._node(record)
            if self._node_piece is rows.Nodes:
                return rows.Nodes, node
            attributes = {field.key: field.decode(record[field.key]) for field in _ATTRIBUTES if field.key in record}
            if self._node_piece is rows.InodeNodes:
                row_type = rows.InodeRow if attributes.keys() & {"moved_us", "origin"} else rows.UnmovedRow
                return rows.InodeNodes, row_type(node, **attributes)
            return rows.FullNodes, rows.FullNodeRow(node, **attributes)
        if record["type"] not in _BY_NAME:
            raise ValueError(f"unknown record type {record['type']!r}; the export may be from a newer version")
        kind = _BY_NAME[record["type"]]
        row = kind.row(record)
        if isinstance(row, ChunkRow):
            self._lengths[row.handle] = row.length
        else:
            self._trees.expect(row)
        return kind.piece, row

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
        found, size = extents.from_json(record["extents"]), record["size"]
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
    level = record.get("level", _UNSTATED_LEVEL)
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
