"""When a truncation is committed, delayed, undone or cancelled. Pure.

- A *cut* is a truncation that removes stored bytes. It is committed before its system call returns.
- A truncation to size 0 may instead be *delayed*, and committed with the data that follows it. The history then has
  `old_layout`, the revision that was emptied, or `empty_revision` if that revision had no data.

Dirty ranges record `kept`, how much of the base is left, and `min_size`, the smallest size to which they were
truncated. If a file of 100 stored bytes is extended to 300 and then truncated to 200, `kept` is 100 and `min_size` 200.

The docstring of dfs.mount.commit.rules introduces the arguments `state` and `layers`.
"""

from dfs.mount.buffers.layers import Layers
from dfs.mount.commit.state import Phase, Savepoint, State
from dfs.mount.layout import Layout
from dfs.mount.status import Revision, revision_of

# --- the changes that await a commit --------------------------------------------------------------------------------


def has_uncommitted_cut(state: State, layers: Layers) -> bool:
    cuts_base = layers.dirty.kept < layers.base.size
    cuts_failed_attempt = layers.dirty.min_size < state.history.tried_size  # it may have stored that many bytes
    has_delayed_cut = state.history.old_layout is not None
    return cuts_base or cuts_failed_attempt or has_delayed_cut


def precedes_appends(state: State, layers: Layers) -> bool:
    """Return whether the commit will put its data before what others have appended since the file was empty."""
    return bool(state.history.empty_revision) and layers.has_ranges


# --- a new truncation, before it is buffered ------------------------------------------------------------------------


def may_delay_truncation(state: State, layers: Layers, layout: Layout) -> bool:
    """Return whether a truncation of the revision `layout` to size 0 can be delayed.

    It cannot if a commit may still change the file, or if `layout` is outdated.
    """
    if layers.is_in_flight or layers.appended.data:
        return False
    stored = state.history.stored_truncation  # this mount's own revision, which is later than the base
    latest = layers.base if stored is None else stored.status
    return revision_of(layout.status) >= revision_of(latest)


def removes_stored_bytes(state: State, layers: Layers, size: int) -> bool:
    """Return whether a new truncation to `size` is a cut."""
    if size < layers.dirty.kept:
        return True
    if state.history.old_layout is not None:  # a delayed truncation already removes all stored bytes
        return False
    # If the commit of a cut from 100 to 40 bytes has failed, `kept` is 40. A second truncation to 40 removes nothing
    # more, but it counts as a cut, because it must not succeed while 100 bytes are stored.
    kept = layers.oldest_ranges.kept  # the first cut may still be frozen
    return kept < layers.base.size and size <= kept


def extends_late_changes(state: State, layers: Layers, size: int) -> bool:
    """Return whether a truncation to `size` extends a file whose changes are *late*: failed, and closed since.

    Like a write, that makes them the changes of an open file again. They stay late if a commit is in flight, or if they
    have depended on a lock.
    """
    if state.phase is not Phase.LATE or layers.is_in_flight or state.history.is_guarded:
        return False
    return size > layers.dirty.size


# --- after a failure ------------------------------------------------------------------------------------------------


def may_undo_truncation(state: State, layers: Layers, saved: Savepoint, committed_revision: Revision) -> bool:
    """Return whether the truncation is the only change since `saved`, and has had no effect in the cluster."""
    if layers.is_in_flight:
        return False
    if state.history.is_uncertain and not saved.state.history.is_uncertain:  # its commit may have had an effect
        return False
    is_only_change = layers.change_count == saved.change_count + 1
    is_nothing_stored = committed_revision == saved.committed_revision
    return is_only_change and is_nothing_stored


def is_cut_stored(state: State, layers: Layers) -> bool:
    """Return whether a commit has stored its cut before it failed, so that only writes within the file are dirty."""
    if not layers.dirty.is_dirty or has_uncommitted_cut(state, layers) or layers.is_in_flight:
        return False
    return layers.size == layers.base.size


def may_relax_truncation(state: State, layers: Layers) -> bool:
    """Return whether a delayed truncation may be retried in a form that can leave some old bytes in the file.

    That is the last resort if the masters can no longer tell the old bytes from those of other clients. It is tried
    once, and only if no data follows the truncation, because the old bytes would be mixed with that data.
    """
    return not layers.size and not state.history.may_keep_old


def may_cancel_rewrite(state: State, layers: Layers) -> bool:
    """Return whether a delayed truncation and the data after it may be dropped, because a quota refuses the rest.

    The cluster must certainly still have the old content, and the file must be open, so that a writer gets the error.
    """
    may_be_stored = layers.is_in_flight or state.history.is_uncertain
    return state.history.old_layout is not None and state.phase is not Phase.LATE and not may_be_stored
