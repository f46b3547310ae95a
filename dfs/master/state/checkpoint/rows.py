"""The header, the end marker and the node rows of a checkpoint. All other rows are declared with their tables.

The rules for new fields are in dfs.master.state.table.
"""

import msgspec

from dfs.master.state.commands import BALANCE_AUTOMATIC, ORPHAN_GRACE_MS


class Start(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The header, which is the first record of a checkpoint."""

    version: int  # the feature level
    clock_ms: int
    trash_keep_ms: int
    replication: int
    next_id: int
    next_trash_id: int
    born_ms: int = 0  # `StateParts.began_ms`; the name is a key of the export
    horizon_ms: int = 0
    orphan_grace_ms: int = ORPHAN_GRACE_MS
    balance_mode: int = BALANCE_AUTOMATIC
    balance_threshold_ppm: int = 0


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


class UnmovedRow(FullNodeRow, frozen=True, array_like=True, gc=False):
    """A file or directory as stored from feature level 3 on, which adds a nanosecond mtime and the link count."""

    mtime_rest_ns: int = 0
    extra_links: int = 0  # the link count minus 1
    shared: SharedRun | None = None  # if set, the row stands for these entries, and only its `depth` is used


class InodeRow(UnmovedRow, frozen=True, array_like=True, gc=False):
    """The form in which these rows are read. It is written only if one of its fields is set (feature level 4).

    A new field whose value is a struct also needs a strict form in `_ExactRow`.
    """

    moved_us: int = 0
    origin: int = 0


def shared_row(depth: int, run: SharedRun) -> UnmovedRow:
    """Return the row for a run of shared entries at `depth`."""
    return UnmovedRow(NodeRow(depth, "", 0, 0), shared=run)


class InodeNodes(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """The files and directories of all trees. Replaces `FullNodes` from feature level 3 on.

    The deleted trees that may still be open (`UnlinkedRows`) follow the trees of the snapshots.
    """

    rows: list[InodeRow]


class _ExactNode(NodeRow, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    pass


class _ExactRun(SharedRun, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    pass


class _ExactRow(InodeRow, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    node: _ExactNode
    shared: _ExactRun | None = None


class ExactInodeNodes(InodeNodes, frozen=True, array_like=True, tag=20, forbid_unknown_fields=True):
    """`InodeNodes` without any unknown field.

    Other pieces are checked for such fields by encoding them again. That does not work here, because most rows are
    written as `UnmovedRow` and read as `InodeRow`.
    """

    rows: list[_ExactRow]  # type: ignore[assignment]  # a list is invariant


class End(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The end marker of a checkpoint. Its row count detects missing segments."""

    row_count: int
