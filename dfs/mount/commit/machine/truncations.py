"""The events of a truncation. dfs.mount.data.resizing chooses between two ways to commit it. Pure.

- *Delayed*: a truncation to size 0, as by `O_TRUNC`, waits for the data that follows it. The events record which
  revision was emptied, so that the commit removes only the bytes of that revision, and keeps what other clients append
  in the meantime. dfs.mount.commit.history has an example.
- *Immediate*: any other truncation that removes stored bytes is committed before its system call returns. If that
  fails, the program gets an error.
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

# --- a delayed truncation ---------------------------------------------------------------------------------------------


class TruncationDelayed(Event, frozen=True):
    """A program is about to truncate the revision `layout` to size 0, which is committed with the next data.

    The dirty ranges are dropped, together with most of their history, and that revision becomes the base.
    """

    layout: Layout

    def apply(self, state: State, layers: Layers) -> Step:
        status = self.layout.status
        history = History(is_guarded=state.history.is_guarded)
        if status.size:  # otherwise `Emptied`, which follows, records the revision
            history = history._replace(tried_size=state.history.tried_size, old_layout=self.layout)
        phase = Phase.FAILED if state.phase is Phase.LATE else state.phase  # the file has a writer again
        restart: tuple[Effect, ...] = (effects.RestartFrom(status), effects.RefreshState())
        if layers.dirty.is_dirty:  # the handover state must drop them too
            restart += (effects.SaveRanges(),)
        return Step(replace(state, phase=phase, history=history), restart)


class Emptied(Event, frozen=True):
    """A program has created the file, or truncated it to size 0. This is the last event of such a truncation.

    If the base is empty, because it had no data or the truncation is committed by now, it is recorded for two purposes.
    The next data precedes what others append to it (`empty_revision`), and is the whole content (`rewrite_revision`).
    """

    def apply(self, state: State, layers: Layers) -> Step:
        if layers.base.size or layers.frozen is not None:
            return Step(state)
        revision = layers.base.version
        history = state.history._replace(empty_revision=revision)
        return Step(replace(state, history=history, rewrite_revision=revision), (effects.SaveState(),))


class TruncatingBehindCommit(Event, frozen=True):
    """A program is about to empty the revision `layout`, and has first tried to finish any earlier commit.

    This matters only if that commit still has no reply, and has a delayed truncation of its own. Its replay may return
    a revision before `layout`, which must not count as the result of the second truncation. So the number of `layout`
    is recorded, and `RangesStored` keeps the truncation dirty if the replay returns an earlier revision with data.
    """

    layout: Layout

    def apply(self, state: State, layers: Layers) -> Step:
        is_unanswered = layers.frozen is not None
        was_emptied_before = state.history.old_layout is not None or bool(state.history.empty_revision)
        if not (is_unanswered and was_emptied_before):
            return Step(state)
        return Step(with_history(state, empty_revision=self.layout.status.version), (effects.SaveState(),))


class TruncationRelaxed(Event, frozen=True):
    """The masters can no longer merge a delayed truncation, and no writer is left to get an error for that.

    It is retried with `History.may_keep_old`, and reported as abandoned, because some old bytes may survive it.
    """

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(with_history(state, may_keep_old=True), (effects.ReportAbandoned(),))


# --- an immediate truncation ------------------------------------------------------------------------------------------


class TruncationDue(Event, frozen=True):
    """A program is about to remove stored bytes, and waits for that commit. An earlier refusal no longer counts."""

    def apply(self, state: State, _layers: Layers) -> Step:
        return _with_refusal(state, is_cut_refused=False)


class TruncationFailed(Event, frozen=True, kw_only=True):
    """A program gets an error for a truncation, which is therefore undone if possible.

    Otherwise it stays among the changes as *refused*: a retry applies it only if nobody has changed the file since.
    """

    error: DfsError
    saved: Savepoint | None  # the file before the truncation; None if it cannot be restored
    committed_revision: Revision  # the last one that this mount has committed

    def apply(self, state: State, layers: Layers) -> Step:
        saved = None if self.error.may_have_happened else self.saved
        if saved is not None and rules.may_undo_truncation(state, layers, saved, self.committed_revision):
            return self._undo(state, layers, saved)
        return _with_refusal(state, is_cut_refused=layers.has_ranges)

    @staticmethod
    def _undo(state: State, layers: Layers, saved: Savepoint) -> Step:
        """Return to the savepoint. If it has no changes, nothing is left to retry, as after a success."""
        history = saved.state.history._replace(is_guarded=state.history.is_guarded)
        result = Step(replace(state, history=history, rewrite_revision=saved.state.rewrite_revision))
        stays_dirty = saved.ranges.is_dirty or saved.new != NOTHING_NEW or bool(layers.appended.data)
        if not stays_dirty:
            result = succeeded(result.state, layers)
        elif saved.state.phase is Phase.LATE:  # the truncation had continued the failed changes of a closed file
            result = Step(replace(result.state, phase=Phase.LATE))
        restore = effects.RestoreSavepoint(saved)
        return Step(result.state, (restore, *result.effects, effects.SaveState(), effects.SaveRanges()))


def _with_refusal(state: State, *, is_cut_refused: bool) -> Step:
    """Record whether the program got an error for the waiting truncation."""
    if is_cut_refused == state.history.is_cut_refused:
        return Step(state)
    return Step(with_history(state, is_cut_refused=is_cut_refused), (effects.SaveState(),))
