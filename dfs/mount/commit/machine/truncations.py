"""The events of a truncation, which dfs.mount.data.resizing reports. Pure.

A truncation that removes stored bytes is committed at once: `TruncationDue`, and possibly `TruncationFailed`.

A truncation to size 0 is delayed until the data that follows it. If another client appends meanwhile, the commit must
keep those bytes, behind the new data. So the state remembers the revision at which the file was emptied:

1. `TruncatingBehindCommit`, only if the truncation had to try to finish an earlier commit first.
2. `TruncationDelayed`: if the file has data, its revision becomes `history.old_layout`.
3. `Emptied`: if the file had none, or the truncation is committed by now, the base becomes `history.empty_revision`.
"""

from msgspec.structs import replace

from dfs.errors import DfsError
from dfs.mount.buffers.layers import NOTHING_NEW, Layers
from dfs.mount.commit import effects, rules
from dfs.mount.commit.effects import Effect
from dfs.mount.commit.history import History
from dfs.mount.commit.machine.transition import Event, Step, succeeded, with_history
from dfs.mount.commit.state import Phase, Savepoint, State
from dfs.mount.layout import Layout
from dfs.mount.status import Revision


class TruncationDelayed(Event, frozen=True):
    """A program is about to truncate the revision `layout` to size 0, which is committed with the next data."""

    layout: Layout

    def apply(self, state: State, layers: Layers) -> Step:
        status = self.layout.status
        history = History(is_guarded=state.history.is_guarded)
        if status.size:
            history = history._replace(tried_size=state.history.tried_size, old_layout=self.layout)
        phase = Phase.FAILED if state.phase is Phase.LATE else state.phase
        restart: tuple[Effect, ...] = (effects.RestartFrom(status), effects.RefreshState())
        if layers.dirty.is_dirty:
            restart += (effects.SaveRanges(),)
        return Step(replace(state, phase=phase, history=history), restart)


class TruncatingBehindCommit(Event, frozen=True):
    """A program is about to truncate the revision `layout` to size 0, and an earlier commit may be unanswered."""

    layout: Layout

    def apply(self, state: State, layers: Layers) -> Step:
        is_delayed = state.history.old_layout is not None or bool(state.history.empty_revision)
        if layers.frozen is None or not is_delayed:
            return Step(state)
        # `RangesStored` compares this with the result of that commit.
        return Step(with_history(state, empty_revision=self.layout.status.version), (effects.SaveState(),))


class Emptied(Event, frozen=True):
    """A program has created the file, or truncated it to size 0. If the base is empty, a rewrite begins there."""

    def apply(self, state: State, layers: Layers) -> Step:
        if layers.base.size or layers.frozen is not None:
            return Step(state)
        revision = layers.base.version
        history = state.history._replace(empty_revision=revision)
        return Step(replace(state, history=history, rewrite_revision=revision), (effects.SaveState(),))


class TruncationDue(Event, frozen=True):
    """A program is about to remove stored bytes, and waits for that commit."""

    def apply(self, state: State, _layers: Layers) -> Step:
        return _with_refusal(state, is_cut_refused=False)


class TruncationFailed(Event, frozen=True, kw_only=True):
    """A program gets an error for a truncation, which is therefore undone if possible.

    Otherwise it stays among the changes as *refused*: a retry applies it only if nobody has changed the file since.
    """

    error: DfsError
    saved: Savepoint | None
    committed_revision: Revision  # the last one that this mount has committed

    def apply(self, state: State, layers: Layers) -> Step:
        saved = None if self.error.may_have_happened else self.saved
        if saved is not None and rules.may_undo_truncation(state, layers, saved, self.committed_revision):
            return self._undo(state, layers, saved)
        return _with_refusal(state, is_cut_refused=layers.has_ranges)

    @staticmethod
    def _undo(state: State, layers: Layers, saved: Savepoint) -> Step:
        history = saved.state.history._replace(is_guarded=state.history.is_guarded)
        result = Step(replace(state, history=history, rewrite_revision=saved.state.rewrite_revision))
        stays_dirty = saved.ranges.is_dirty or saved.new != NOTHING_NEW or bool(layers.appended.data)
        if not stays_dirty:
            result = succeeded(result.state, layers)
        elif saved.state.phase is Phase.LATE:
            result = Step(replace(result.state, phase=Phase.LATE))
        restore = effects.RestoreSavepoint(saved)
        return Step(result.state, (restore, *result.effects, effects.SaveState(), effects.SaveRanges()))


class TruncationRelaxed(Event, frozen=True):
    """The masters can no longer merge a delayed truncation, and no writer is left to get an error for that.

    It is retried with `History.may_keep_old`, and reported as abandoned, because some old bytes may survive it.
    """

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(with_history(state, may_keep_old=True), (effects.ReportAbandoned(),))


def _with_refusal(state: State, *, is_cut_refused: bool) -> Step:
    """Record whether the program got an error for the waiting truncation."""
    if is_cut_refused == state.history.is_cut_refused:
        return Step(state)
    return Step(with_history(state, is_cut_refused=is_cut_refused), (effects.SaveState(),))
