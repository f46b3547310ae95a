"""The events in the life of an open file: programs write and close it, attempts to commit it start and end. Pure.

They move the file between the phases NORMAL, FAILED and LATE.
"""

from msgspec.structs import replace

from dfs.mount.buffers.layers import Layers
from dfs.mount.commit import effects, rules
from dfs.mount.commit.machine.transition import Event, Step, advance_rewrite_revision, dropped, failed, succeeded
from dfs.mount.commit.state import Phase, State
from dfs.net.parts import FileStatus


class Written(Event, frozen=True):
    """A program is about to change the file. In NORMAL this has no effect, so it need not be reported."""

    def apply(self, state: State, _layers: Layers) -> Step:
        assert state.phase is not Phase.STALE, "a stale file takes no changes"
        if state.phase is not Phase.LATE:
            return Step(state)
        return Step(replace(state, phase=Phase.FAILED), (effects.SaveState(),))


class WrittenDirectly(Event, frozen=True):
    """A writer has made the revision `status` from the base without a commit, as by punching a hole."""

    status: FileStatus

    def apply(self, state: State, layers: Layers) -> Step:
        return Step(advance_rewrite_revision(state, layers, self.status))


class SetIdsMarked(Event, frozen=True, kw_only=True):
    """A write requires that the next commit clears the set-id bits first, or that is no longer required."""

    must_clear: bool

    def apply(self, state: State, _layers: Layers) -> Step:
        if self.must_clear == state.clears_set_ids:
            return Step(state)
        return Step(replace(state, clears_set_ids=self.must_clear), (effects.RefreshState(),))


class WritersGone(Event, frozen=True):
    """The last writable handle is closed, but a reader or an earlier retry still uses the file."""

    def apply(self, state: State, layers: Layers) -> Step:
        if state.phase is Phase.FAILED:
            return Closed().apply(state, layers)
        if state.rewrite_revision and not layers.has_ranges:  # their rewrite is complete
            return Step(replace(state, rewrite_revision=0), (effects.RefreshState(),))
        return Step(state)


class Closed(Event, frozen=True):
    """The file is closed, but its changes could not be committed."""

    def apply(self, state: State, layers: Layers) -> Step:
        if state.phase is Phase.STALE or not rules.must_keep(state, layers):
            return Step(state)
        return Step(replace(state, phase=Phase.LATE), (effects.SaveState(),))


class Released(Event, frozen=True):
    """Nothing uses the file any more, and it has no changes that `rules.must_keep`."""

    def apply(self, state: State, layers: Layers) -> Step:
        log = (effects.LogLostBytes(),) if layers.is_dirty else ()
        return dropped(state, layers, before=log)


class Started(Event, frozen=True):
    """An attempt to commit all earlier changes starts."""

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(replace(state, has_started=True))


class SavedStateConfirmed(Event, frozen=True):
    """No other daemon has committed the changes that this one has found in a copy of the handover state."""

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(replace(state, is_outdated=False))


class Failed(Event, frozen=True, kw_only=True):
    """The attempt has failed in a request that carried no data."""

    error: BaseException
    is_guarded: bool = False  # the writers held a lock

    def apply(self, state: State, _layers: Layers) -> Step:
        return failed(state, self.error, is_guarded=self.is_guarded)


class Finished(Event, frozen=True):
    """The attempt has committed all changes that preceded it."""

    def apply(self, state: State, layers: Layers) -> Step:
        return succeeded(state, layers)


class Resumed(Event, frozen=True):
    """This daemon continues in a state that the previous one has recorded."""

    recorded: State

    def apply(self, _state: State, _layers: Layers) -> Step:
        return Step(self.recorded)
