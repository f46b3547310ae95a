"""Which changes apply if another client changes a file that has uncommitted changes here. Pure.

Changes are normally merged with the other client's revision. But if `cp a f` has failed at close, and another client
has replaced `f` since, a retry would destroy the newer file. So failed changes may *yield*: the later revision
*supersedes* them, and they go to a copy. dfs.mount.commit.rules introduces the arguments.
"""

from dfs.mount.buffers.layers import Layers
from dfs.mount.commit.outcome import Facts, Footprint, Outcome, Yielding, outcome_of
from dfs.mount.commit.rules.truncations import has_uncommitted_cut, precedes_appends
from dfs.mount.commit.state import Phase, State
from dfs.mount.status import revision_of
from dfs.net.parts import FileStatus


def is_rewrite(state: State, layers: Layers) -> bool:
    """Return whether the oldest uncommitted ranges, together with earlier commits, write the whole content."""
    if state.history.stored_truncation is not None:  # it has left appends of other clients in the file
        return False
    ranges = layers.oldest_ranges
    if ranges.is_whole:  # they write every byte
        return True
    if not ranges.kept and state.history.old_layout is not None:  # they empty the file, and leave holes
        return True
    # Otherwise these writers must have made the whole base (`rewrite_revision`), as before the second chunk of a large
    # file.
    return state.rewrite_revision == layers.base.version and not layers.appended.data


def yielding(state: State, layers: Layers, *, is_orphaned: bool) -> Yielding | None:
    """Return to which later revisions of other clients the changes yield. None means that they are merged with any.

    `is_orphaned`: the mount has ended, or the pod that has made the changes has left it.
    """
    if state.phase is Phase.NORMAL:  # nothing has failed
        return None
    if state.phase is not Phase.LATE and not is_orphaned:  # a writer still has the file open, and gets any error
        return None
    history = state.history
    ranges = layers.oldest_ranges
    is_partial = ranges.is_dirty and ranges.kept > 0 and ranges.written < ranges.size  # some of the base shows through
    stored = history.stored_truncation
    own = None if stored is None else stored.status  # a later revision, but this mount's

    if is_orphaned:  # the user may have repeated the work elsewhere, also in a revision that is the base by now
        return Yielding(is_overtaken=history.is_overtaken, is_partial=is_partial, own=own)
    if history.is_guarded:  # the later revision may be that of the lock's next holder
        return Yielding(is_partial=is_partial, own=own)
    if ranges.is_whole and own is None:  # nothing of the later revision would survive a merge
        return Yielding(is_partial=is_partial)
    if is_rewrite(state, layers):  # its first part is stored, so only edits of the same bytes are a conflict
        return Yielding(footprint=Footprint.of(ranges), is_partial=is_partial)
    return None  # an edit in place, which is merged like that of a running program


def yields_to(state: State, later: FileStatus, yields: Yielding | None) -> bool:
    """Return whether a later revision may supersede the changes.

    It does not if its edits were checked, and have left the changed bytes alone (`state.mergeable_revision`).
    """
    return yields is not None and revision_of(later) > state.mergeable_revision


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
    """Return whether a later revision may become the base, because the changes mean the same on top of it."""
    if has_uncommitted_cut(state, layers):  # the truncation would also remove the other client's bytes
        return False
    if precedes_appends(state, layers):  # the writes would replace its appends, instead of preceding them
        return False
    if layers.is_in_flight:  # the result of that commit becomes the base
        return False
    return not (layers.has_writes and yields_to(state, later, yields))  # the commit would no longer see the conflict
