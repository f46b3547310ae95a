"""The events that tell of another client's change of the file. Pure.

dfs.mount.commit.later_revisions describes the situations.
"""

from msgspec.structs import replace

from dfs.mount.buffers.layers import Layers
from dfs.mount.commit import effects
from dfs.mount.commit.machine.transition import (
    Event,
    Step,
    advance_rewrite_revision,
    expire_empty_revision,
    with_history,
)
from dfs.mount.commit.outcome import is_changed
from dfs.mount.commit.state import Phase, State
from dfs.mount.status import Revision
from dfs.net.parts import FileStatus


class Followed(Event, frozen=True):
    """Another client's revision `status` becomes the base. `rules.may_follow` has allowed that."""

    status: FileStatus

    def apply(self, state: State, layers: Layers) -> Step:
        if state.phase is not Phase.NORMAL and layers.has_ranges:
            if self.status.size and is_changed(layers.base, self.status):
                state = with_history(state, is_overtaken=True)
            if state.phase is Phase.LATE:  # a rewrite still yields to a later conflict
                state = advance_rewrite_revision(state, layers, self.status)
        state = expire_empty_revision(state, self.status)
        return Step(state, (effects.FollowRevision(self.status), effects.RefreshState()))


class ConflictRuledOut(Event, frozen=True):
    """The edits up to a revision do not conflict with the failed part of a rewrite."""

    revision: Revision

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(replace(state, mergeable_revision=max(state.mergeable_revision, self.revision)))


class MergeFailed(Event, frozen=True):
    """Another client has appended to a file that was emptied here, and the commit that merges the two has failed.

    Programs now see those appends at offset 0. A later commit must not move them, so the changes become ordinary
    writes.
    """

    def apply(self, state: State, layers: Layers) -> Step:
        if layers.is_in_flight:
            return Step(state)
        return Step(with_history(state, empty_revision=0), (effects.RefreshState(),))
