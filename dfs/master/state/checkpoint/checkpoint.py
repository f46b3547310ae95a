"""Serialization of the replicated state: a checkpoint is a fixed sequence of bounded-size, typed msgpack pieces.

The format version is the state's feature level. A release refuses a checkpoint of a level that it does not know, and
at each level it writes the same format as the release that introduced the level.

The pieces are a header, the rows of each entry of `dfs.master.state.parts.TABLES`, and an end marker.

Derived data (directory totals, reference counts, replication goals, replica set counters, entry blocks) is rebuilt on
load, so a loaded state is consistent by construction. Rows keep the table order, on which later commands depend.
"""

import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from operator import itemgetter
from typing import Any, Final, Union

import msgspec

from dfs.errors import DfsError, StorageCorrupt, VersionMismatch
from dfs.master.state.checkpoint.rows import End, ExactInodeNodes, InodeNodes, Nodes, Start
from dfs.master.state.checkpoint.trees import NODE_PIECES, TreeLoader, node_piece, node_rows
from dfs.master.state.commands import UPGRADE, refuse_unknown
from dfs.master.state.levels import LEVEL_FIRST, LEVEL_INODES
from dfs.master.state.parts import BOUND_TABLES, TABLES, TREES, StateParts
from dfs.master.state.progress import Progress
from dfs.master.state.table import BoundTable, Piece, require
from dfs.master.state.tree.nodes import Directory
from dfs.rules.feature_level import LEVEL
from dfs.rules.grouping import filled

PIECE_SIZE = 256 * 1024  # a piece ends once it reaches this many bytes; one row (a file's extents) can add 7 MiB
DAMAGED = "the checkpoint is damaged or has an unsupported format"

_POSITIONS: Final[dict[type[Any], int]] = {  # piece type -> its index in `TABLES`
    **{entry.table.piece: TABLES.index(entry) for entry in BOUND_TABLES},
    **dict.fromkeys(NODE_PIECES, TABLES.index(TREES)),
}
PIECES: Final[tuple[Any, ...]] = (Start, *_POSITIONS, End)
_TAGS: Final = {piece.__struct_config__.tag for piece in PIECES}
_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[Start | Piece[Any] | End] = msgspec.msgpack.Decoder(Union[PIECES])  # noqa: UP007
_NODES_DECODER = msgspec.msgpack.Decoder(ExactInodeNodes)


# --- serialization


def dump(parts: StateParts) -> Iterator[bytes]:
    """Yield a checkpoint as encoded segments. No command may be applied until the iterator is exhausted."""
    start = Start(
        parts.level,
        parts.clock_ms,
        parts.trash_keep_ms,
        parts.replication,
        parts.namespace.next_id,
        parts.trash.next_id,
        parts.began_ms,
        parts.horizon_ms,
        parts.orphan_grace_ms,
        parts.balance_mode,
        parts.balance_threshold_ppm,
    )
    yield _ENCODER.encode(start)
    count = 0
    piece: Any
    for entry in TABLES:
        if isinstance(entry, BoundTable):
            piece, rows = entry.table.piece, entry.table.rows(entry.owner(parts))
        else:
            piece, rows = node_piece(parts.level), node_rows(parts)
        for batch in filled(rows, itemgetter(0), PIECE_SIZE):
            yield _ENCODER.encode(piece([row for _, row in batch]))
            count += len(batch)
            batch.clear()  # the next rows reuse its memory
    yield _ENCODER.encode(End(count))


# --- deserialization


def read_piece(data: bytes) -> Start | Piece[Any] | End:
    """Decode one checkpoint segment; raise `VersionMismatch` if it holds data that only a newer release understands."""
    with suppress(msgspec.ValidationError):  # another type of piece, or one that needs the checks below
        return InodeNodes(_NODES_DECODER.decode(data).rows)  # type: ignore[arg-type]  # a list is invariant
    try:
        piece = _DECODER.decode(data)
    except msgspec.ValidationError:
        tag, *_ = msgspec.msgpack.decode(data, type=list[Any]) or [None]
        if isinstance(tag, int) and tag not in _TAGS:
            raise VersionMismatch(f"the checkpoint contains unknown table {tag}; {UPGRADE}") from None
        raise
    if isinstance(piece, Start) and piece.version > LEVEL:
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
        self._trees = TreeLoader(self.parts)
        self._is_begun = self._is_ended = self._has_progress = False
        self._position = 0  # of the last piece's table in `TABLES`
        self._row_count = 0

    def take(self, data: bytes) -> None:
        """Load the next segment of the checkpoint."""
        with _raising_corruption():
            piece = read_piece(data)
            if not self._is_begun:
                if not isinstance(piece, Start) or piece.version < LEVEL_FIRST:
                    raise ValueError("the header is missing or invalid")
                self._begin(piece)
                return
            require(not self._is_ended, "data follows the end marker")
            if isinstance(piece, Start):
                raise ValueError("duplicate header")
            if isinstance(piece, End):
                require(piece.row_count == self._row_count, f"expected {piece.row_count} rows, found {self._row_count}")
                self._advance(len(TABLES))
                self._is_ended = True
            else:
                self._take_rows(piece)

    def _take_rows(self, piece: Any) -> None:
        self._advance(_POSITIONS[type(piece)])
        self._row_count += len(piece.rows)
        self._has_progress |= isinstance(piece, Progress) and bool(piece.rows)
        entry = TABLES[self._position]
        if isinstance(entry, BoundTable):
            restore, owner = entry.table.restore, entry.owner(self.parts)
            for row in piece.rows:
                restore(owner, row)
        else:
            self._trees.take(piece)

    def _advance(self, position: int) -> None:
        require(position >= self._position, "pieces are out of order")
        if self._position <= _POSITIONS[Nodes] < position:  # later tables refer to the trees
            self._trees.finish()
        self._position = position

    def finish(self) -> StateParts:
        """Verify that the checkpoint is complete and return the loaded state."""
        with _raising_corruption():
            parts = self.parts
            require(self._is_begun, "the checkpoint is empty")
            require(self._is_ended, "the end marker is missing")
            require(self._has_progress == (parts.level >= LEVEL_INODES), "the progress row is missing or misplaced")
            _link_tables(parts)
            return parts

    def free_in_steps(self) -> Iterator[None]:
        """Free the loader's temporary tables in steps of a few milliseconds."""
        yield from self.parts.chunks.interned.free_in_steps()
        yield from self._trees.free_in_steps()

    def _begin(self, start: Start) -> None:
        self._is_begun = True
        parts = self.parts
        parts.raise_level(start.version)
        parts.clock_ms, parts.trash_keep_ms, parts.replication = start.clock_ms, start.trash_keep_ms, start.replication
        parts.began_ms, parts.horizon_ms = start.born_ms, start.horizon_ms
        parts.orphan_grace_ms = start.orphan_grace_ms
        parts.balance_mode, parts.balance_threshold_ppm = start.balance_mode, start.balance_threshold_ppm
        parts.namespace.next_id, parts.trash.next_id = start.next_id, start.next_trash_id
        parts.now_us = 1000 * start.clock_ms


def _link_tables(parts: StateParts) -> None:
    """Validate the references between the loaded tables, and register unsealed chunks under all hard links."""
    for path, _ in parts.snapshots.snapshot_dirs():
        require(isinstance(parts.namespace.find(path), Directory), "a file has snapshots")
    for path in sorted(parts.quotas) if parts.restore is None else ():
        require(isinstance(parts.namespace.find(path), Directory), "a file has a quota")
    for tail in parts.tails.all() if parts.is_indexed else ():
        names = parts.namespace.paths_of(parts.namespace.find(tail.path).inode)
        parts.tails.close(tail.path)
        parts.tails.open(tail, [name for name in names if name != tail.path])
    require(parts.chunks.interned.server_ids <= parts.servers.keys(), "a chunk is on an unknown server")
    parts.chunks.pages.finish_restore()
    unused = parts.chunks.unused_count
    require(not unused, f"{unused} chunks are not referenced by any file")
