"""When a truncation is committed, delayed, undone or cancelled. Pure.

A *cut* is a truncation that removes stored bytes. Dirty ranges record `kept`, how much of the base is left, and
`min_size`, the smallest size to which they were truncated. If a file of 100 stored bytes is extended to 300 and then
truncated to 200, `kept` is 100 and `min_size` 200.

dfs.mount.data.resizing asks most of these questions. The package's docstring introduces the arguments, and
dfs.mount.commit explains the fields of the history with an example.
"""

from dfs.mount.buffers.layers import Layers
from dfs.mount.commit.state import Phase, Savepoint, State
from dfs.mount.layout import Layout
from dfs.mount.status import Revision, revision_of


def is_cut(state: State, layers: Layers) -> bool:
    """Return whether the uncommitted changes already include a cut."""
    removes_base = layers.dirty.kept < layers.base.size
    removes_attempt = layers.dirty.min_size < state.history.tried_size  # bytes that a failed commit may have stored
    is_delayed = state.history.old_layout is not None
    return removes_base or removes_attempt or is_delayed


def precedes_appends(state: State, layers: Layers) -> bool:
    """Return whether the commit will put its data before what others have appended since the file was empty."""
    return bool(state.history.empty_revision) and layers.has_ranges


def may_delay_truncation(state: State, layers: Layers, layout: Layout) -> bool:
    """Return whether a truncation of the revision `layout` to size 0 can wait for the data that follows it.

    It cannot if a commit may still change the file, or if `layout` is outdated.
    """
    if layers.is_in_flight or layers.appended.data:
        return False
    stored = state.history.stored_truncation  # this mount's own revision, which is later than the base
    latest = layers.base if stored is None else stored.status
    return revision_of(layout.status) >= revision_of(latest)


def removes_stored_bytes(state: State, layers: Layers, size: int) -> bool:
    """Return whether a new truncation to `size` is a cut, which must be committed before its call returns."""
    if size < layers.dirty.kept:
        return True
    if state.history.old_layout is not None:  # the earlier cut is delayed on purpose
        return False
    # The program repeats a cut whose commit has failed, such as from 100 to 40 bytes. It must not now get a success.
    kept = layers.oldest_ranges.kept  # that cut may still be frozen
    return kept < layers.base.size and size <= kept


def extends_late_changes(state: State, layers: Layers, size: int) -> bool:
    """Return whether a truncation adds to late changes as a write does, so that they are no longer late.

    Only an extension adds anything. Changes that are in flight, or have depended on a lock, stay late.
    """
    if state.phase is not Phase.LATE or layers.is_in_flight or state.history.is_guarded:
        return False
    return size > layers.dirty.size


def may_undo_truncation(state: State, layers: Layers, saved: Savepoint, committed_revision: Revision) -> bool:
    """Return whether the truncation after a savepoint is the last change, and has had no effect in the cluster."""
    if layers.is_in_flight:
        return False
    if state.history.is_uncertain and not saved.state.history.is_uncertain:  # its commit may have had an effect
        return False
    is_last_change = layers.change_count == saved.change_count + 1
    is_nothing_stored = committed_revision == saved.committed_revision
    return is_last_change and is_nothing_stored


def is_only_data_left(state: State, layers: Layers) -> bool:
    """Return whether a failed commit has stored its truncation, so that only data within the file is still dirty.

    The truncation's call then succeeds.
    """
    if not layers.dirty.is_dirty or is_cut(state, layers) or layers.is_in_flight:
        return False
    return layers.size == layers.base.size


def may_truncate_inexactly(state: State, layers: Layers) -> bool:
    """Return whether a delayed truncation that the masters can no longer merge may be retried with `may_keep_old`.

    The caller has just had that refusal. It is tried once, and only if no data follows, which the surviving old bytes
    would be mixed with.
    """
    return not layers.size and not state.history.may_keep_old


def may_cancel_rewrite(state: State, layers: Layers) -> bool:
    """Return whether an open file was emptied, and the cluster certainly still has its old content.

    If a quota then refuses a write, the rewrite is dropped, so that the old content stays.
    """
    may_be_stored = layers.is_in_flight or state.history.is_uncertain
    return state.history.old_layout is not None and state.phase is not Phase.LATE and not may_be_stored
