"""The events that give changes up. Pure.

Either a copy of the changes is saved first, or the write contract forbids storing them. Their writer gets an error. If
no writer is left, the file is *abandoned*, and a later fsync of it fails once.
"""

from msgspec.structs import replace

from dfs.errors import DfsError, QuotaExceeded
from dfs.mount.buffers.layers import Layers
from dfs.mount.commit import effects
from dfs.mount.commit.effects import Effect
from dfs.mount.commit.machine.transition import Event, Step, dropped
from dfs.mount.commit.state import Phase, State


class BaseLost(Event, frozen=True):
    """The changes must never be applied, as after a restore or a rejection. A copy of them is about to be saved."""

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(replace(state, phase=Phase.STALE))


class LostChangesSaved(Event, frozen=True, kw_only=True):
    """The copy after `BaseLost` is saved."""

    phase_before: Phase
    is_rejected: bool  # a rejection has its own report
    has_writers: bool

    def apply(self, state: State, layers: Layers) -> Step:
        assert state.phase is Phase.STALE, "nothing may have been written since the copy"
        reports = () if self.is_rejected else _report_abandoned(self.phase_before, layers, has_writers=self.has_writers)
        return dropped(state, layers, before=reports, after=(effects.ForgetExtents(),))


class LostChangesNotSaved(Event, frozen=True):
    """The copy after `BaseLost` has failed. The changes stay, and the next use of the file finds the loss again."""

    phase_before: Phase

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(replace(state, phase=self.phase_before))


class GaveWay(Event, frozen=True, kw_only=True):
    """A copy of the changes is saved, because the Kubernetes pod that made them has left (see `DepartedPods`).

    They are dropped, unless another pod has written to the file meanwhile. Open handles remain usable, but report
    `error` once, because their data may have been among the changes.
    """

    change_count: int  # of the layers, before the copy
    error: DfsError

    def apply(self, state: State, layers: Layers) -> Step:
        if layers.change_count != self.change_count:
            return Step(state)
        return dropped(state, layers, after=_report_loss(self.error))


class RewriteCancelled(Event, frozen=True):
    """A quota refuses the rest of a rewrite, so the stored content stays, and the part written so far is dropped."""

    error: QuotaExceeded

    def apply(self, state: State, layers: Layers) -> Step:
        return dropped(state, layers, after=_report_loss(self.error))


class Discarded(Event, frozen=True, kw_only=True):
    """The file is deleted, or a lock on which its changes depend is lost."""

    error: DfsError
    has_writers: bool

    def apply(self, state: State, layers: Layers) -> Step:
        reports = _report_abandoned(state.phase, layers, has_writers=self.has_writers)
        return dropped(
            state, layers, before=(effects.LogDiscard(self.error.message), *reports), after=_report_loss(self.error)
        )


def _report_loss(error: DfsError) -> tuple[Effect, ...]:
    """Tell the open handles that changes were dropped, and stop reads from returning them."""
    return effects.ReportLoss(error), effects.ForgetExtents(), effects.ForgetPages()


def _report_abandoned(phase: Phase, layers: Layers, *, has_writers: bool) -> tuple[Effect, ...]:
    """Report changes that are about to be dropped, unless their writer is still there to get an error."""
    if phase is Phase.LATE or (layers.has_writes and not has_writers):
        return (effects.ReportAbandoned(),)
    return ()
