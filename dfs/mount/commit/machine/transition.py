"""What an event is, and the parts that the transitions of several events share. Pure.

dfs.mount.commit defines the terms, and the fields of the history.
"""

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from dfs.errors import DeadlineExceeded, DfsError, QuotaExceeded, Retry
from dfs.mount.buffers.layers import Layers
from dfs.mount.commit import effects
from dfs.mount.commit.effects import Effect
from dfs.mount.commit.history import NO_HISTORY
from dfs.mount.commit.state import Phase, State
from dfs.net.parts import FileStatus

BACKOFF_MAX: Final = 12  # times the usual delay of a background commit


class Step(msgspec.Struct, frozen=True):
    """The next state, and the effects to perform in order. The event `then` follows at once, and sees their result."""

    state: State
    effects: tuple[Effect, ...] = ()
    then: Event | None = None


class Event(msgspec.Struct, frozen=True):
    """Something that has happened to an open file. Each kind of event has its transition in `apply`."""

    def apply(self, state: State, layers: Layers, /) -> Step:
        raise NotImplementedError


def failed(state: State, error: BaseException, *, is_guarded: bool) -> Step:
    """Keep the changes for a retry. That waits longer each time the cluster refuses them, but not during an outage."""
    ordered: list[Effect] = []
    if is_guarded and not state.history.is_guarded:
        state = with_history(state, is_guarded=True)
        ordered.append(effects.SaveState())
    if state.phase is not Phase.STALE:
        ordered.append(effects.RecordRefusal(error))
    ordered.append(effects.ScheduleRetry())
    state = replace(
        state,
        phase=Phase.FAILED if state.phase is Phase.NORMAL else state.phase,
        backoff=min(2 * state.backoff, BACKOFF_MAX) if _is_refusal(error) else 1,
        is_over_quota=isinstance(error, QuotaExceeded),
    )
    return Step(state, tuple(ordered))


def _is_refusal(error: BaseException) -> bool:
    return isinstance(error, DfsError) and error.retry is Retry.NEVER and not isinstance(error, DeadlineExceeded)


def succeeded(state: State, layers: Layers) -> Step:
    """Forget the earlier failures. That includes showing the mtime that was hidden while the data was not stored."""
    if state.needs_retry:
        state = replace(with_history(state, is_guarded=False), phase=Phase.NORMAL)
    state = replace(state, backoff=1, is_over_quota=False)
    return Step(state, (effects.ShowQueuedMtime(),) if layers.hides_mtime else ())


def dropped(state: State, layers: Layers, *, before: tuple[Effect, ...] = (), after: tuple[Effect, ...] = ()) -> Step:
    """Drop all changes, between other effects. No other transition orders `DropChanges`."""
    success = succeeded(replace(state, history=NO_HISTORY, uncertain_append=None), layers)
    return Step(success.state, (*before, effects.DropChanges(), *success.effects, *after))


def with_base(state: State, base: FileStatus) -> State:
    """Return the state for a new base. If that has data, the file no longer counts as empty.

    Programs can now read those bytes at their offsets, so a later commit must not move them behind its own data.
    """
    if state.history.empty_revision and base.size:
        return with_history(state, empty_revision=0)
    return state


def continuing_rewrite(state: State, layers: Layers, status: FileStatus) -> State:
    """If a rewrite has made the base, let it go on from `status`, the revision that replaces the base."""
    if state.rewrite_revision == layers.base.version:
        return replace(state, rewrite_revision=status.version)
    return state


def with_history(state: State, **fields: Any) -> State:
    return replace(state, history=state.history._replace(**fields))
