"""The conditions on which a file's commit depends, as functions of its state and its layers. Pure.

The layers are, from the bottom: the committed revision `base`, the `frozen` ranges that a commit is sending, the
`dirty` ranges written since, and `appended` data. Ranges have `kept` the leading bytes below them that they have not
truncated. `ahead` is a later revision that could not become the base. Changes are *late* if their commit has failed and
the file is closed. The package's docstring defines the other terms.

An answer holds for as long as the layers stay locked.
"""

from dfs.mount.buffers.layers import Layers, merged
from dfs.mount.commit.access import may_join_commit
from dfs.mount.commit.changes import Changes
from dfs.mount.commit.outcome import Facts, Footprint, Outcome, Yielding, outcome_of
from dfs.mount.commit.state import Phase, Savepoint, State
from dfs.mount.layout import Layout
from dfs.mount.status import Revision, revision_of
from dfs.net.parts import FileStatus, NewAttributes

# --- what is sent ---------------------------------------------------------------------------------------------------


def may_include_access(state: State, layers: Layers, access: NewAttributes) -> bool:
    """Return whether a change of access can be sent with the frozen ranges.

    Late changes may be superseded, which would drop it too.
    """
    return layers.frozen is not None and state.phase is not Phase.LATE and may_join_commit(access)


def only_adds(state: State, layers: Layers) -> bool:
    """Return whether the dirty ranges leave all stored bytes as they are. If a revision is ahead, that is unknown."""
    if layers.ahead is not None or is_cut(state, layers):
        return False
    return all(part.is_base for part in layers.dirty.parts(0, layers.base.size))


def changes_to_send(state: State, layers: Layers, access: NewAttributes | None, yields: Yielding | None) -> Changes:
    """Return the frozen ranges, with all that the committer needs to know about them."""
    assert layers.frozen is not None, "only frozen ranges are sent"
    return Changes(
        base=layers.base,
        ranges=layers.frozen,
        attributes=layers.new if access is None else merged(layers.new, access),
        mtime_ns=layers.mtime_ns,
        history=state.history,
        yields=yields,
    )


def must_keep(state: State, layers: Layers) -> bool:
    """Return whether the uncommitted changes of a closed file are retried.

    Whatever a program was told has succeeded is retried. Only a lone truncation for which it got an error is dropped,
    because that must not take effect at some later time.
    """
    if layers.written or not state.history.is_cut_refused:
        return True
    # No data is left, but the refused truncation is not alone if it has removed the data of an earlier failed commit.
    has_removed_failed_changes = state.history.tried_size > layers.size
    return state.phase is Phase.LATE or has_removed_failed_changes


# --- who wins against another client --------------------------------------------------------------------------------


def is_rewrite(state: State, layers: Layers) -> bool:
    """Return whether the oldest uncommitted ranges, together with earlier commits, write the whole content."""
    if state.history.truncated is not None:  # the truncation has kept data of other clients
        return False
    ranges = layers.oldest_ranges
    if ranges.is_whole:  # they write every byte
        return True
    if not ranges.kept and state.history.emptied is not None:  # they empty the file, and leave holes
        return True
    # Otherwise the base must be the result of the same rewrite, as with the second chunk of a large file.
    return state.own_revision == layers.base.version and not layers.appended.data


def yielding(state: State, layers: Layers, *, is_orphaned: bool) -> Yielding | None:
    """Return to which later revisions of other clients the changes yield. None means that they yield to none.

    Changes are normally merged with any revision. But if `cp a f` has failed at close, and another client has replaced
    `f` since, a retry would destroy the newer file. So failed changes yield once their writer is gone.

    `is_orphaned`: the mount has ended, or the pod that has made the changes has left it.
    """
    if state.phase is Phase.NORMAL:
        return None
    if state.phase is not Phase.LATE and not is_orphaned:  # a writer can still get an error
        return None
    history = state.history
    ranges = layers.oldest_ranges
    is_partial = ranges.is_dirty and ranges.kept > 0 and ranges.written < ranges.size  # some of the base shows through
    own = None if history.truncated is None else history.truncated.status  # a later revision, but this mount's
    replaces_content = ranges.is_whole and own is None
    if is_orphaned or history.is_guarded or replaces_content:
        # The user may have repeated the work, the lock may have a new holder, or nothing else would survive a merge.
        return Yielding(is_overtaken=is_orphaned and history.is_overtaken, is_partial=is_partial, own=own)
    if is_rewrite(state, layers):  # its first part is stored, so only edits of the same bytes are a conflict
        return Yielding(footprint=Footprint.of(ranges), is_partial=is_partial)
    return None  # an edit in place, which is merged like that of a running program


def yields_to(state: State, later: FileStatus, yields: Yielding | None) -> bool:
    """Return whether a later revision may supersede the changes, because it is not known to be mergeable."""
    return yields is not None and revision_of(later) > state.mergeable


def is_superseded(state: State, layers: Layers, yields: Yielding | None) -> bool:
    """Return whether the latest known revision supersedes the changes."""
    if layers.ahead is None or not yields_to(state, layers.ahead, yields):
        return False
    facts = Facts(base=layers.base, now=layers.ahead, is_rejected=False, is_lost=False, yields=yields)
    return outcome_of(facts) is Outcome.SUPERSEDED


def hides_revision(state: State, layers: Layers) -> bool:
    """Return whether an unanswered commit keeps a later revision from becoming the base."""
    return state.phase is not Phase.NORMAL and layers.is_in_flight and layers.ahead is not None


def may_follow(state: State, layers: Layers, later: FileStatus, yields: Yielding | None) -> bool:
    """Return whether the changes would mean the same with a later revision as their base.

    A truncation would then remove other bytes, appends would no longer move, and a revision to which the changes yield
    would no longer be seen as a conflict.
    """
    if is_cut(state, layers) or precedes_appends(state, layers) or layers.is_in_flight:
        return False
    return not (layers.has_writes and yields_to(state, later, yields))


# --- truncations ----------------------------------------------------------------------------------------------------


def is_cut(state: State, layers: Layers) -> bool:
    """Return whether a truncation of bytes that are or may be stored is waiting."""
    removes_base = layers.dirty.kept < layers.base.size
    removes_attempt = layers.dirty.min_size < state.history.tried_size
    return removes_base or removes_attempt or state.history.emptied is not None


def precedes_appends(state: State, layers: Layers) -> bool:
    """Return whether the commit will put its data before what others have appended since the file was empty."""
    return bool(state.history.empty_revision) and layers.has_ranges


def may_delay_truncation(state: State, layers: Layers, layout: Layout) -> bool:
    """Return whether a truncation of the revision `layout` to size 0 can wait for the data that follows it.

    It cannot if a commit may still change the file, or if `layout` is outdated.
    """
    if layers.is_in_flight or layers.appended.data:
        return False
    truncated = state.history.truncated
    latest = layers.base if truncated is None else truncated.status
    return revision_of(layout.status) >= revision_of(latest)


def removes_stored_bytes(state: State, layers: Layers, size: int) -> bool:
    """Return whether a truncation removes stored bytes, or repeats a truncation whose commit has failed."""
    if size < layers.dirty.kept:
        return True
    # An earlier cut is still uncommitted although it is not delayed, and this one removes at least as much.
    return state.history.emptied is None and size <= layers.oldest_ranges.kept < layers.base.size


def extends_late_changes(state: State, layers: Layers, size: int) -> bool:
    """Return whether a truncation adds to late changes as a write does, so that they are no longer late."""
    if state.phase is not Phase.LATE or layers.is_in_flight or state.history.is_guarded:
        return False
    return size > layers.dirty.size


def may_undo_truncation(state: State, layers: Layers, saved: Savepoint, committed_revision: Revision) -> bool:
    """Return whether the truncation after a savepoint is the last change, and has had no effect in the cluster."""
    if layers.is_in_flight:
        return False
    if state.history.is_uncertain and not saved.state.history.is_uncertain:
        return False
    return layers.change_count == saved.change_count + 1 and committed_revision == saved.committed_revision


def is_only_data_left(state: State, layers: Layers) -> bool:
    """Return whether a failed commit has stored its truncation, so that only data within the file is still dirty."""
    if not layers.dirty.is_dirty or is_cut(state, layers) or layers.is_in_flight:
        return False
    return layers.size == layers.base.size


def may_truncate_inexactly(state: State, layers: Layers) -> bool:
    """Return whether `History.may_keep_old` may be set: no data follows the truncation, and it is not set yet."""
    return not layers.size and not state.history.may_keep_old


def may_cancel_rewrite(state: State, layers: Layers) -> bool:
    """Return whether an open file was emptied, and the cluster certainly still has its old content."""
    may_be_stored = layers.is_in_flight or state.history.is_uncertain
    return state.history.emptied is not None and state.phase is not Phase.LATE and not may_be_stored
