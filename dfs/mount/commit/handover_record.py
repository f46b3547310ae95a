"""Converts between the state of a file's commit and the record from which the next daemon continues it. Pure.

The record is a part of the handover state. Other releases read it, so its format must not change, and some of its
fields have other names than here. `State` and `History` document the fields.
"""

from dfs.mount.buffers.layers import Layers
from dfs.mount.commit.history import History
from dfs.mount.commit.state import Phase, State
from dfs.mount.handover.formats import FileState


def record_of(state: State, layers: Layers, *, writers: tuple[int, ...], tail_serial: int) -> FileState:
    """Return what the next daemon needs to continue the commit, apart from the changes themselves."""
    history = state.history
    mtime_us, mtime_rest_ns = divmod(layers.mtime_ns, 1000)
    return FileState(
        status=layers.base,
        new=layers.queued_attributes,
        mtime_us=mtime_us,
        mtime_rest_ns=mtime_rest_ns,
        record=layers.appended.record,
        writers=writers,
        tail_serial=tail_serial,
        is_late=state.phase is Phase.LATE,
        has_failed=state.phase is Phase.FAILED and layers.has_ranges,
        own_version=state.rewrite_revision,
        uncertain=state.uncertain_append,
        clears_set_ids=state.clears_set_ids,
        tried_size=history.tried_size,
        emptied=history.old_layout,
        is_cut_refused=history.is_cut_refused,
        is_guarded=history.is_guarded,
        empty_version=history.empty_revision,
        is_uncertain=history.is_uncertain,
        is_overtaken=history.is_overtaken,
        truncated=history.stored_truncation,
    )


def state_of(record: FileState, *, is_outdated: bool) -> State:
    """Return the state in which a daemon continues from a record.

    `is_outdated`: the record is from a copy of the handover state, so another daemon may have committed its changes.
    """
    history = History(
        tried_size=record.tried_size,
        old_layout=record.emptied,
        is_cut_refused=record.is_cut_refused,
        is_guarded=record.is_guarded,
        empty_revision=record.empty_version,
        is_uncertain=record.is_uncertain,
        is_overtaken=record.is_overtaken,
        stored_truncation=record.truncated,
    )
    return State(
        phase=_phase_of(record),
        history=history,
        rewrite_revision=record.own_version,
        uncertain_append=record.uncertain,
        clears_set_ids=record.clears_set_ids,
        is_outdated=is_outdated,
    )


def _phase_of(record: FileState) -> Phase:
    """Return the recorded phase. It is never STALE: such a file has no record, and its handles are marked instead."""
    if record.is_late:
        return Phase.LATE
    return Phase.FAILED if record.has_failed else Phase.NORMAL
