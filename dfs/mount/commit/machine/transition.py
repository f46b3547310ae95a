"""The types `Event` and `Step`, and the transitions that several events share. Pure.

A commit attempt has `failed` or `succeeded`, or the uncommitted changes are `dropped`. Each of these functions returns
a whole step. The others return a state with one field updated. dfs.mount.commit.state describes the fields.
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
    """Keep the changes after a failed attempt, and schedule a retry.

    The delay doubles each time the cluster refuses the changes, as for a quota. It does not grow during an outage.
    `is_guarded` means that the writers held a file lock, which the next daemon must know too.
    """
    ordered: list[Effect] = []
    if is_guarded and not state.history.is_guarded:
        state = with_history(state, is_guarded=True)
        ordered.append(effects.SaveState())
    if state.phase is not Phase.STALE:
        ordered.append(effects.RecordRefusal(error))
    ordered.append(effects.ScheduleRetry())
    is_refusal = isinstance(error, DfsError) and error.retry is Retry.NEVER and not isinstance(error, DeadlineExceeded)
    state = replace(
        state,
        phase=Phase.FAILED if state.phase is Phase.NORMAL else state.phase,
        backoff=min(2 * state.backoff, BACKOFF_MAX) if is_refusal else 1,
        is_over_quota=isinstance(error, QuotaExceeded),
    )
    return Step(state, tuple(ordered))


def succeeded(state: State, layers: Layers) -> Step:
    """Forget the earlier failures. If they have hidden an mtime that a program had set, show it again."""
    if state.needs_retry:
        state = replace(state, phase=Phase.NORMAL)
        state = with_history(state, is_guarded=False)
    state = replace(state, backoff=1, is_over_quota=False)
    return Step(state, (effects.ShowQueuedMtime(),) if layers.hides_mtime else ())


def dropped(state: State, layers: Layers, *, before: tuple[Effect, ...] = (), after: tuple[Effect, ...] = ()) -> Step:
    """Drop all changes. Nothing is then left to retry, so the state is reset as after a success.

    No other transition orders `DropChanges`. The effects in `before` still see the changes; those in `after` do not.
    """
    state = replace(state, history=NO_HISTORY, uncertain_append=None)
    success = succeeded(state, layers)
    return Step(success.state, (*before, effects.DropChanges(), *success.effects, *after))


def expire_empty_revision(state: State, new_base: FileStatus) -> State:
    """Forget at which revision the file was empty, once its base has data.

    While `empty_revision` is set, a commit puts its data in front of all that was appended since that revision. This
    must stop now, because programs can read the appended bytes at their present offsets.
    """
    if state.history.empty_revision and new_base.size:
        return with_history(state, empty_revision=0)
    return state


def advance_rewrite_revision(state: State, layers: Layers, new_base: FileStatus) -> State:
    """If the whole present base counts as written by this file's writers, let `new_base` count as theirs too."""
    if state.rewrite_revision == layers.base.version:
        return replace(state, rewrite_revision=new_base.version)
    return state


def with_history(state: State, **fields: Any) -> State:
    return replace(state, history=state.history._replace(**fields))
