"""The state machine of a file's commit: what each event means for the uncommitted changes. Pure.

`step` takes a state and an event, and returns the next state and the effects to perform. It reads the file's layers
(dfs.mount.buffers.layers), but only effects change them. Requests to the cluster take long, so they are made between
two steps, and their results arrive as events. The package's docstring defines the terms.

| Phase  | Meaning                             | Commit fails | Commit succeeds | Closed dirty | Written | Base lost |
| ------ | ----------------------------------- | ------------ | --------------- | ------------ | ------- | --------- |
| NORMAL | No commit has failed since the last | FAILED       | NORMAL          | LATE         | NORMAL  | STALE     |
|        | success.                            |              |                 |              |         |           |
| FAILED | The next close or fsync retries,    | FAILED       | NORMAL          | LATE         | FAILED  | STALE     |
|        | and reports the error.              |              |                 |              |         |           |
| LATE   | The file is closed. It is retried,  | LATE         | NORMAL          | LATE         | FAILED  | STALE     |
|        | but may be superseded.              |              |                 |              |         |           |
| STALE  | The base cannot be built on. The    | STALE        | STALE           | STALE        | refused | STALE     |
|        | changes go to a copy; calls fail.   |              |                 |              |         |           |

STALE is final once the copy is saved. Dropping the changes leads from FAILED or LATE to NORMAL.

In each phase, the data moves between the layers as follows. Programs write on while a commit runs, into a new layer.

| Data                          | Event                                 | Then it is                              |
| ----------------------------- | ------------------------------------- | --------------------------------------- |
| dirty                         | `RangesDue`, `AppendsDue`             | frozen                                  |
| frozen                        | `RangesStored`, `AppendsStored`       | in the base, or in a copy if superseded |
| frozen, its call has failed   | `RangesFailed`, `AppendsFailed`       | dirty again                             |
| frozen, its call has no reply | `RangesFailed`, `AppendsFailed`       | still frozen; the call is replayed      |
| any, and a copy is saved      | `LostChangesSaved`, `GaveWay`         | dropped                                 |
| any, and it must not be sent  | `Discarded`, `RewriteCancelled`       | dropped, and its writers get an error   |

tests/unit/mount/test_commit_machine.py visits every reachable state, and checks the write contract in each.
"""

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from dfs.errors import DeadlineExceeded, DfsError, QuotaExceeded, Retry
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import NOTHING_NEW, Layers
from dfs.mount.commit import effects, rules
from dfs.mount.commit.changes import Committed
from dfs.mount.commit.effects import Effect
from dfs.mount.commit.history import NO_HISTORY, History
from dfs.mount.commit.outcome import is_changed
from dfs.mount.commit.state import Phase, Savepoint, State
from dfs.mount.layout import Layout, layout_after
from dfs.mount.status import Revision, revision_of
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes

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


def step(state: State, event: Event, layers: Layers) -> Step:
    """Return the next state and the effects of an event. The arguments are not modified."""
    result = event.apply(state, layers)
    if result.state.phase is state.phase or result.state.needs_retry == state.needs_retry:
        return result
    listing = effects.ListAsFailed() if result.state.needs_retry else effects.UnlistAsFailed()
    return replace(result, effects=(listing, *result.effects))


# --- programs write and close ---------------------------------------------------------------------------------------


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
        return Step(_continuing_rewrite(state, layers, self.status))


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
        if state.own_revision and not layers.has_ranges:  # their rewrite is complete
            return Step(replace(state, own_revision=0), (effects.RefreshState(),))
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
        return _dropped(state, layers, before=log)


# --- a commit starts and ends ---------------------------------------------------------------------------------------


class Started(Event, frozen=True):
    """An attempt to commit all earlier changes starts."""

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(replace(state, has_started=True))


class InheritanceConfirmed(Event, frozen=True):
    """No other daemon has committed the changes that this one has found in a copy of the handover state."""

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(replace(state, is_outdated=False))


class Failed(Event, frozen=True, kw_only=True):
    """A request of the attempt has failed that carried no data. `is_guarded`: the writers held a lock."""

    error: BaseException
    is_guarded: bool = False

    def apply(self, state: State, _layers: Layers) -> Step:
        return _failed(state, self.error, is_guarded=self.is_guarded)


class Finished(Event, frozen=True):
    """The attempt has committed all changes that preceded it."""

    def apply(self, state: State, layers: Layers) -> Step:
        return _succeeded(state, layers)


# --- dirty ranges are sent ------------------------------------------------------------------------------------------


class RangesDue(Event, frozen=True):
    """The dirty ranges are about to be sent."""

    def apply(self, state: State, layers: Layers) -> Step:
        assert state.phase is not Phase.STALE, "the changes of a stale file would reach other content"
        assert layers.frozen is None, "one commit at a time"
        return Step(state, (effects.FreezeRanges(),))


class RangesStored(Event, frozen=True, kw_only=True):
    """The frozen ranges are committed, or they are superseded and a copy of them is saved."""

    ranges: DirtyRanges
    done: Committed
    sent_attributes: NewAttributes | None  # see `effects.AdoptCommit`
    last_call: m.Message | None  # the last one that has succeeded

    def apply(self, state: State, layers: Layers) -> Step:
        status = self.done.status
        reports = self._reports(state)
        if isinstance(self.last_call, m.CommitFile) and self._must_repeat_truncation(state, layers):
            state = _with_history(state, truncated=layout_after(self.last_call, status))
            return Step(state, (*reports, effects.SaveState(), effects.ThawRanges(), effects.AbortCommit()))

        is_overwrite = 0 < layers.base.size == self.ranges.kept and not state.history.tried_size
        adopt = effects.AdoptCommit(
            done=self.done,
            sent_attributes=self.sent_attributes,
            overwrites=self.ranges if is_overwrite else None,
        )
        has_met_others = self.done.is_superseded or self.done.is_merged
        is_own = not has_met_others and rules.is_rewrite(state, layers)
        state = replace(
            state,
            own_revision=status.version if is_own else 0,
            history=NO_HISTORY if status.size else History(empty_revision=status.version),
        )
        success = _succeeded(state, layers)
        return Step(success.state, (*reports, *success.effects, adopt))

    def _reports(self, state: State) -> tuple[Effect, ...]:
        if self.done.is_superseded:
            return (effects.ReportAbandoned(),)
        if self.done.is_cut_skipped and state.phase is Phase.LATE:
            reason = "a truncation that had returned an error may not have been applied, because the file has changed"
            return effects.LogDiscard(reason), effects.ReportAbandoned()
        return ()

    def _must_repeat_truncation(self, state: State, layers: Layers) -> bool:
        """Return whether a truncation to size 0 has kept appends of others, which the writes behind it could replace.

        It then stays dirty. Its repeat with those writes moves the appends. That does not apply if it has only erased
        bytes in place, with another call than `CommitFile`.
        """
        status = self.done.status
        if self.ranges.size or not status.size:
            return False
        is_emptied_since = state.history.empty_revision > status.version  # a replay returns an earlier revision
        return bool(layers.dirty.written) or is_emptied_since


class RangesFailed(Event, frozen=True, kw_only=True):
    """The frozen ranges could not be committed, or the copy of superseded ones could not be saved."""

    error: BaseException
    is_guarded: bool  # the writers held a lock
    is_unanswered: bool  # a call has no reply, and can be sent again under the same ID
    stored: FileStatus | None  # the revision that the earlier calls of the attempt have made

    def apply(self, state: State, layers: Layers) -> Step:
        assert layers.frozen is not None, "only frozen ranges are sent"
        failure = _failed(state, self.error, is_guarded=self.is_guarded)
        if self.is_unanswered:
            return Step(failure.state, (*failure.effects, effects.SaveState()))

        stored = self.stored
        is_certain = isinstance(self.error, DfsError) and not self.error.may_have_happened
        is_truncated_since = layers.dirty.kept < layers.frozen.size
        if stored is not None and is_truncated_since:
            stored = None
            is_certain = False
        history = state.history
        thaw = effects.ThawRanges(forgets_min_size=not history.tried_size)
        state = _with_history(
            failure.state,
            tried_size=max(history.tried_size, layers.frozen.size),
            is_uncertain=history.is_uncertain or not is_certain,
        )
        thawing = (*failure.effects, effects.SaveState(), thaw)
        if stored is None:
            return Step(state, (*thawing, effects.AbortCommit()))
        return Step(state, thawing, then=PartStored(status=stored, is_certain=is_certain))


class PartStored(Event, frozen=True, kw_only=True):
    """The first calls of a failed commit have made the revision `status`, from which the retry continues."""

    status: FileStatus
    is_certain: bool  # the call that has failed had no effect

    def apply(self, state: State, layers: Layers) -> Step:
        adopt = effects.AdoptPart(status=self.status, has_truncation=rules.is_cut(state, layers))
        state = replace(state, own_revision=self.status.version if rules.is_rewrite(state, layers) else 0)
        state = _with_history(
            state, emptied=None, truncated=None, is_cut_refused=False, is_uncertain=not self.is_certain
        )
        return Step(_with_base(state, self.status), (adopt,))


# --- appended data is sent ------------------------------------------------------------------------------------------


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
        return Step(_with_base(state, self.status), (adopt,))


class AppendsFailed(Event, frozen=True, kw_only=True):
    """The frozen appends could not be committed. They are sent anew only if that cannot store them twice."""

    error: DfsError
    is_unanswered: bool  # a call has no reply, and can be sent again under the same ID

    def apply(self, state: State, layers: Layers) -> Step:
        failure = _failed(state, self.error, is_guarded=False)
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


# --- programs truncate ----------------------------------------------------------------------------------------------


class TruncationDelayed(Event, frozen=True):
    """A program is about to truncate the revision `layout` to size 0, which is committed with the next data."""

    layout: Layout

    def apply(self, state: State, layers: Layers) -> Step:
        status = self.layout.status
        history = History(is_guarded=state.history.is_guarded)
        if status.size:
            history = history._replace(tried_size=state.history.tried_size, emptied=self.layout)
        phase = Phase.FAILED if state.phase is Phase.LATE else state.phase
        restart: tuple[Effect, ...] = (effects.RestartFrom(status), effects.RefreshState())
        if layers.dirty.is_dirty:
            restart += (effects.SaveRanges(),)
        return Step(replace(state, phase=phase, history=history), restart)


class TruncatingBehindCommit(Event, frozen=True):
    """A program is about to truncate the revision `layout` to size 0, and an earlier commit may be unanswered."""

    layout: Layout

    def apply(self, state: State, layers: Layers) -> Step:
        is_delayed = state.history.emptied is not None or bool(state.history.empty_revision)
        if layers.frozen is None or not is_delayed:
            return Step(state)
        # `RangesStored` compares this with the result of that commit.
        return Step(_with_history(state, empty_revision=self.layout.status.version), (effects.SaveState(),))


class Emptied(Event, frozen=True):
    """A program has created the file, or truncated it to size 0. If the base is empty, a rewrite begins there."""

    def apply(self, state: State, layers: Layers) -> Step:
        if layers.base.size or layers.frozen is not None:
            return Step(state)
        revision = layers.base.version
        history = state.history._replace(empty_revision=revision)
        return Step(replace(state, history=history, own_revision=revision), (effects.SaveState(),))


class TruncationDue(Event, frozen=True):
    """A program is about to remove stored bytes, and waits for that commit."""

    def apply(self, state: State, _layers: Layers) -> Step:
        return _with_refusal(state, is_cut_refused=False)


class TruncationFailed(Event, frozen=True, kw_only=True):
    """A program gets an error for a truncation. It is undone, or else a retry must not erase the writes of others."""

    error: DfsError
    saved: Savepoint | None
    committed_revision: Revision  # the last one that this mount has committed

    def apply(self, state: State, layers: Layers) -> Step:
        if self.saved is None or self.error.may_have_happened:
            return _with_refusal(state, is_cut_refused=layers.has_ranges)
        if not rules.may_undo_truncation(state, layers, self.saved, self.committed_revision):
            return _with_refusal(state, is_cut_refused=layers.has_ranges)
        return self._undo(state, layers, self.saved)

    @staticmethod
    def _undo(state: State, layers: Layers, saved: Savepoint) -> Step:
        history = saved.state.history._replace(is_guarded=state.history.is_guarded)
        result = Step(replace(state, history=history, own_revision=saved.state.own_revision))
        stays_dirty = saved.ranges.is_dirty or saved.new != NOTHING_NEW or bool(layers.appended.data)
        if not stays_dirty:
            result = _succeeded(result.state, layers)
        elif saved.state.phase is Phase.LATE:
            result = Step(replace(result.state, phase=Phase.LATE))
        restore = effects.RestoreSavepoint(saved)
        return Step(result.state, (restore, *result.effects, effects.SaveState(), effects.SaveRanges()))


class TruncationRelaxed(Event, frozen=True):
    """The masters can no longer merge a delayed truncation, and no writer is left. It now removes what it can."""

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(_with_history(state, may_keep_old=True), (effects.ReportAbandoned(),))


# --- other clients change the file ----------------------------------------------------------------------------------


class Followed(Event, frozen=True):
    """Another client has committed the revision `status`, and the changes `rules.may_follow` it."""

    status: FileStatus

    def apply(self, state: State, layers: Layers) -> Step:
        if state.phase is not Phase.NORMAL and layers.has_ranges:
            if self.status.size and is_changed(layers.base, self.status):
                state = _with_history(state, is_overtaken=True)
            if state.phase is Phase.LATE:  # a rewrite still yields to a later conflict
                state = _continuing_rewrite(state, layers, self.status)
        return Step(_with_base(state, self.status), (effects.FollowRevision(self.status), effects.RefreshState()))


class ConflictRuledOut(Event, frozen=True):
    """The edits up to a revision do not conflict with the failed part of a rewrite."""

    revision: Revision

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(replace(state, mergeable=max(state.mergeable, self.revision)))


class MergeFailed(Event, frozen=True):
    """The commit that should have moved the appends of others behind the changes has failed.

    Bytes must not move once a program has seen them, so the changes become ordinary writes.
    """

    def apply(self, state: State, layers: Layers) -> Step:
        if layers.is_in_flight:
            return Step(state)
        return Step(_with_history(state, empty_revision=0), (effects.RefreshState(),))


# --- changes are given up -------------------------------------------------------------------------------------------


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
        reports = () if self.is_rejected else _abandonment(self.phase_before, layers, has_writers=self.has_writers)
        return _dropped(state, layers, before=reports, after=(effects.ForgetExtents(),))


class LostChangesNotSaved(Event, frozen=True):
    """The copy after `BaseLost` has failed. The changes stay, and the next use of the file finds the loss again."""

    phase_before: Phase

    def apply(self, state: State, _layers: Layers) -> Step:
        return Step(replace(state, phase=self.phase_before))


class GaveWay(Event, frozen=True, kw_only=True):
    """A copy of a departed pod's changes is saved. They are dropped, unless another pod has written on meanwhile.

    Open handles remain usable, but report `error` once, because their data may have been among the changes.
    """

    change_count: int  # of the layers, before the copy
    error: DfsError

    def apply(self, state: State, layers: Layers) -> Step:
        if layers.change_count != self.change_count:
            return Step(state)
        return _dropped(state, layers, after=_loss(self.error))


class RewriteCancelled(Event, frozen=True):
    """A quota refuses the rest of a rewrite, so the stored content stays, and the part written so far is dropped."""

    error: QuotaExceeded

    def apply(self, state: State, layers: Layers) -> Step:
        return _dropped(state, layers, after=_loss(self.error))


class Discarded(Event, frozen=True, kw_only=True):
    """The file is deleted, or a lock on which its changes depend is lost."""

    error: DfsError
    has_writers: bool

    def apply(self, state: State, layers: Layers) -> Step:
        reports = _abandonment(state.phase, layers, has_writers=self.has_writers)
        return _dropped(
            state, layers, before=(effects.LogDiscard(self.error.message), *reports), after=_loss(self.error)
        )


# --- the daemon restarts --------------------------------------------------------------------------------------------


class Resumed(Event, frozen=True):
    """This daemon continues in a state that the previous one has recorded."""

    recorded: State

    def apply(self, _state: State, _layers: Layers) -> Step:
        return Step(self.recorded)


# --- what several transitions share ---------------------------------------------------------------------------------


def _failed(state: State, error: BaseException, *, is_guarded: bool) -> Step:
    """Keep the changes for a retry. That waits longer each time the cluster refuses them, but not during an outage."""
    ordered: list[Effect] = []
    if is_guarded and not state.history.is_guarded:
        state = _with_history(state, is_guarded=True)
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


def _succeeded(state: State, layers: Layers) -> Step:
    """Forget the earlier failures."""
    if state.needs_retry:
        state = replace(_with_history(state, is_guarded=False), phase=Phase.NORMAL)
    state = replace(state, backoff=1, is_over_quota=False)
    return Step(state, (effects.ShowQueuedMtime(),) if layers.hides_mtime else ())


def _dropped(state: State, layers: Layers, *, before: tuple[Effect, ...] = (), after: tuple[Effect, ...] = ()) -> Step:
    """Drop all changes, between other effects. No other transition orders `DropChanges`."""
    success = _succeeded(replace(state, history=NO_HISTORY, uncertain_append=None), layers)
    return Step(success.state, (*before, effects.DropChanges(), *success.effects, *after))


def _loss(error: DfsError) -> tuple[Effect, ...]:
    """Tell the open handles that changes were dropped, and stop reads from returning them."""
    return effects.ReportLoss(error), effects.ForgetExtents(), effects.ForgetPages()


def _abandonment(phase: Phase, layers: Layers, *, has_writers: bool) -> tuple[Effect, ...]:
    """Report changes that are about to be dropped, unless their writer is still there to get an error."""
    if phase is Phase.LATE or (layers.has_writes and not has_writers):
        return (effects.ReportAbandoned(),)
    return ()


def _with_refusal(state: State, *, is_cut_refused: bool) -> Step:
    """Record whether the program got an error for the waiting truncation."""
    if is_cut_refused == state.history.is_cut_refused:
        return Step(state)
    return Step(_with_history(state, is_cut_refused=is_cut_refused), (effects.SaveState(),))


def _with_base(state: State, base: FileStatus) -> State:
    """Let later writes replace the data that a new base shows, instead of moving it."""
    if state.history.empty_revision and base.size:
        return _with_history(state, empty_revision=0)
    return state


def _continuing_rewrite(state: State, layers: Layers, status: FileStatus) -> State:
    """Count a successor of the base as a part of the rewrite, if the base is one."""
    if state.own_revision == layers.base.version:
        return replace(state, own_revision=status.version)
    return state


def _with_history(state: State, **fields: Any) -> State:
    return replace(state, history=state.history._replace(**fields))
