"""The events of a commit of O_APPEND data: it is frozen, and then stored or not. Pure.

Sending an append twice would store it twice. After a failure it therefore stays frozen, unless it certainly had no
effect. If its call can no longer be repeated under the same ID, it is *uncertain*, and the next attempt compares the
file with the revision before it.
"""

from msgspec.structs import replace

from dfs.errors import DfsError
from dfs.mount.buffers.layers import Layers
from dfs.mount.commit import effects
from dfs.mount.commit.machine.transition import Event, Step, expire_empty_revision, failed
from dfs.mount.commit.state import Phase, State
from dfs.mount.status import revision_of
from dfs.net.parts import FileStatus


class AppendsDue(Event, frozen=True):
    """The appended data is about to be sent."""

    def apply(self, state: State, layers: Layers) -> Step:
        assert state.phase is not Phase.STALE, "the changes of a stale file would reach other content"
        assert not layers.appended.sending_size, "one commit at a time"
        return Step(state, (effects.FreezeAppends(),))


class AppendsStored(Event, frozen=True, kw_only=True):
    """The frozen appends are committed, as new extents or as a record in the open tail."""

    status: FileStatus
    is_record: bool

    def apply(self, state: State, _layers: Layers) -> Step:
        adopt = effects.AdoptAppends(status=self.status, is_record=self.is_record)
        return Step(expire_empty_revision(state, self.status), (adopt,))


class AppendsFailed(Event, frozen=True, kw_only=True):
    """The frozen appends could not be committed. They get a new call only if that cannot store them twice."""

    error: DfsError
    is_unanswered: bool  # a call has no reply, and can be sent again under the same ID

    def apply(self, state: State, layers: Layers) -> Step:
        failure = failed(state, self.error, is_guarded=False)
        if self.is_unanswered or layers.appended.record is not None:  # the next commit replays it
            return failure
        if self.error.may_have_happened:
            state = replace(failure.state, uncertain_append=revision_of(layers.base))
            return Step(state, (*failure.effects, effects.SaveState()))
        return Step(failure.state, (*failure.effects, effects.ThawAppends()))


class AppendRuledOut(Event, frozen=True):
    """The file is unchanged since an uncertain append, which therefore had no effect."""

    def apply(self, state: State, _layers: Layers) -> Step:
        state = replace(state, uncertain_append=None)
        return Step(state, (effects.ForgetCalls(), effects.ThawAppends(), effects.SaveState()))


class AppendSaved(Event, frozen=True):
    """The file has changed since an uncertain append, so a copy of its data is saved instead."""

    error: DfsError

    def apply(self, state: State, _layers: Layers) -> Step:
        state = replace(state, uncertain_append=None)
        return Step(state, (effects.ForgetCalls(), effects.DropFrozenAppends(), effects.ReportLoss(self.error)))
