"""The tables that store the progress of two long-running jobs: the inode index build and a snapshot restore."""

from collections.abc import Iterator
from typing import Final, Protocol

import msgspec

from dfs.master.state.levels import LEVEL_INODES
from dfs.master.state.old_formats.index_build import IndexBuild
from dfs.master.state.table import UNCHANGED, Table
from dfs.master.state.tree.namespace import Namespace
from dfs.master.state.tree.restore import Frame, Restore


class JobOwner(Protocol):
    """The fields of the state that the two tables use; see `StateParts`."""

    level: int
    namespace: Namespace
    index_build: IndexBuild | None
    restore: Restore | None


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


def _progress_rows(state: JobOwner) -> Iterator[tuple[int, ProgressRow]]:
    if state.level >= LEVEL_INODES:
        unlinked, build, restore = state.namespace.unlinked, state.index_build, state.restore or Restore("", "")
        lease = unlinked.clock_ms, unlinked.leased_until_ms, unlinked.next_id
        building = (False, "", 0) if build is None else (True, build.after, build.trash_id)
        stack = [(frame.path, frame.after, frame.is_displaced) for frame in restore.stack]
        yield 64, ProgressRow(*lease, *building, restore.path, restore.source, stack)


def _restore_progress(state: JobOwner, row: ProgressRow) -> None:
    unlinked = state.namespace.unlinked
    unlinked.clock_ms, unlinked.leased_until_ms = row.lease_clock_ms, row.leased_until_ms
    unlinked.next_id = row.next_unlinked_id
    state.namespace.adopt = state.index_build = None
    if row.is_building:
        state.index_build = IndexBuild(state.namespace, (), row.build_after, row.build_trash_id)
    if row.restore_path:
        state.restore = Restore(row.restore_path, row.restore_source, [Frame(*frame) for frame in row.restore_stack])


def _pending_rows(state: JobOwner) -> Iterator[tuple[int, PendingRow]]:
    if state.index_build is not None:
        yield from ((16, PendingRow(inode)) for inode in state.index_build.queue)
    if state.restore is not None:
        yield from ((16, PendingRow(*pair)) for pair in state.restore.inodes.items())


def _restore_pending(state: JobOwner, row: PendingRow) -> None:
    if state.index_build is not None:
        state.index_build.queue.append(row.inode)
    elif state.restore is not None:
        state.restore.inodes[row.inode] = row.new_inode
    else:
        raise ValueError("a pending-inode row is present, but no inode index build or snapshot restore is running")


def _check_invariants(state: JobOwner) -> None:
    assert state.index_build is None or state.restore is None, "a snapshot is restored during the inode index build"
    assert (state.index_build is None) == (state.namespace.adopt is None), "the namespace and the index build disagree"
    assert (state.restore is None) == (state.namespace.check_alias is None), "the namespace and the restore disagree"


PROGRESS: Final = Table[JobOwner, ProgressRow](
    piece=Progress,
    export_name="progress",
    export_fields={},
    rows=_progress_rows,
    restore=_restore_progress,
    check_invariants=_check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # a directory in or above a running snapshot restore cannot be renamed
)

PENDING_INODES: Final = Table[JobOwner, PendingRow](
    piece=PendingRows,
    export_name="pending",
    export_fields={},
    rows=_pending_rows,
    restore=_restore_pending,
    check_invariants=_check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
