"""What an event is, and the parts that the transitions of several events share. Pure.

A transition that changes what the next daemon must know (dfs.mount.commit.handover_record) also orders its recording.
`SaveState` does so in any case. `RefreshState` does so only if the file has a record already, which is enough for a
fact that matters only together with changes, because the first change records the state anyway.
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
    """Forget the earlier failures."""
    if state.needs_retry:
        state = replace(with_history(state, is_guarded=False), phase=Phase.NORMAL)
    state = replace(state, backoff=1, is_over_quota=False)
    return Step(state, (effects.ShowQueuedMtime(),) if layers.hides_mtime else ())


def dropped(state: State, layers: Layers, *, before: tuple[Effect, ...] = (), after: tuple[Effect, ...] = ()) -> Step:
    """Drop all changes, between other effects. No other transition orders `DropChanges`."""
    success = succeeded(replace(state, history=NO_HISTORY, uncertain_append=None), layers)
    return Step(success.state, (*before, effects.DropChanges(), *success.effects, *after))


def with_base(state: State, base: FileStatus) -> State:
    """Let later writes replace the data that a new base shows, instead of moving it."""
    if state.history.empty_revision and base.size:
        return with_history(state, empty_revision=0)
    return state


def continuing_rewrite(state: State, layers: Layers, status: FileStatus) -> State:
    """Count a successor of the base as a part of the rewrite, if the base is one."""
    if state.own_revision == layers.base.version:
        return replace(state, own_revision=status.version)
    return state


def with_history(state: State, **fields: Any) -> State:
    return replace(state, history=state.history._replace(**fields))
