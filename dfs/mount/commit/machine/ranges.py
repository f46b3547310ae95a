"""The events of a commit of dirty ranges. Pure.

`RangesDue` freezes the ranges, and programs write on into a new layer above them. Each attempt to commit the frozen
ranges can take several calls to the masters. It has one of these results:

| Result | Event | The frozen ranges | The next attempt |
| --- | --- | --- | --- |
| Success | `RangesStored` | are released | starts from the new revision |
| Success of a truncation that must be repeated | `RangesStored` | are dirty again | sends it with the later data |
| A call has no reply | `RangesFailed` | stay frozen | repeats the same calls |
| The first call has failed | `RangesFailed` | are dirty again | starts from the same base |
| A later call has failed | `RangesFailed`, `PartStored` | are dirty again | starts from the part that is stored |

The *base* is the revision on which the ranges lie. `state.history` passes facts to the next attempt.
"""

from msgspec.structs import replace

from dfs.errors import DfsError
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import Layers
from dfs.mount.commit import effects, rules
from dfs.mount.commit.changes import Committed
from dfs.mount.commit.effects import Effect
from dfs.mount.commit.history import NO_HISTORY, History
from dfs.mount.commit.machine.transition import Event, Step, expire_empty_revision, failed, succeeded, with_history
from dfs.mount.commit.state import Phase, State
from dfs.mount.layout import layout_after
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes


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
            state = with_history(state, stored_truncation=layout_after(self.last_call, status))
            return Step(state, (*reports, effects.SaveState(), effects.ThawRanges(), effects.AbortCommit()))

        # The cached locations of the base stay valid outside the ranges, unless a truncation or a failed attempt may
        # have changed the bytes there.
        keeps_whole_base = 0 < layers.base.size == self.ranges.kept
        has_failed_before = state.history.tried_size > 0
        adopt = effects.AdoptCommit(
            done=self.done,
            sent_attributes=self.sent_attributes,
            overwrites=self.ranges if keeps_whole_base and not has_failed_before else None,
        )

        has_met_others = self.done.is_superseded or self.done.is_merged
        is_content_own = not has_met_others and rules.is_rewrite(state, layers)  # this file's writers wrote all of it
        # If the file is empty now, the next writes must precede what other clients append in the meantime.
        history = NO_HISTORY if status.size else History(empty_revision=status.version)
        state = replace(state, history=history, rewrite_revision=status.version if is_content_own else 0)
        success = succeeded(state, layers)
        return Step(success.state, (*reports, *success.effects, adopt))

    def _reports(self, state: State) -> tuple[Effect, ...]:
        if self.done.is_superseded:
            return (effects.ReportAbandoned(),)
        if self.done.is_cut_skipped and state.phase is Phase.LATE:
            reason = "a truncation that had returned an error may not have been applied, because the file has changed"
            return effects.LogDiscard(reason), effects.ReportAbandoned()
        return ()

    def _must_repeat_truncation(self, state: State, layers: Layers) -> bool:
        """Return whether these ranges are only a truncation to size 0, and must be committed again with later data.

        A program runs `> f`, another client appends "log", and the truncation is committed, which leaves "log". If the
        program has written "new" at offset 0 meanwhile, an ordinary commit would overwrite "log". So the truncation
        stays dirty, and its next commit gives "newlog". That works only if it was sent as a `CommitFile`.
        """
        status = self.done.status
        has_left_only_appends = self.ranges.size == 0 and status.size > 0
        if not has_left_only_appends:
            return False
        is_written_since = bool(layers.dirty.written)
        is_emptied_since = state.history.empty_revision > status.version  # see `TruncatingBehindCommit`
        return is_written_since or is_emptied_since


class RangesFailed(Event, frozen=True, kw_only=True):
    """The frozen ranges could not be committed, or the copy of superseded ones could not be saved."""

    error: BaseException
    is_guarded: bool  # the writers held a lock
    is_unanswered: bool  # a call has no reply, and can be sent again under the same ID
    stored: FileStatus | None  # the revision that the earlier calls of the attempt have made

    def apply(self, state: State, layers: Layers) -> Step:
        assert layers.frozen is not None, "only frozen ranges are sent"
        failure = failed(state, self.error, is_guarded=self.is_guarded)
        if self.is_unanswered:
            return Step(failure.state, (*failure.effects, effects.SaveState()))

        is_certain = isinstance(self.error, DfsError) and not self.error.may_have_happened
        # If the program has truncated the frozen ranges since, the stored part may have bytes that must be removed. The
        # retry cannot start from that part, and treats it like the unknown result of a timeout.
        is_part_unusable = self.stored is not None and layers.dirty.kept < layers.frozen.size
        history = state.history
        state = with_history(
            failure.state,
            tried_size=max(history.tried_size, layers.frozen.size),
            is_uncertain=history.is_uncertain or not is_certain or is_part_unusable,
        )

        # `min_size` is the smallest size to which the ranges were truncated. The retry compares it with `tried_size` to
        # detect a truncation of bytes that a failed attempt may have stored. Earlier truncations must not count.
        is_first_failure = not history.tried_size
        thaw = effects.ThawRanges(forgets_min_size=is_first_failure)
        thawing = (*failure.effects, effects.SaveState(), thaw)
        if self.stored is None or is_part_unusable:
            return Step(state, (*thawing, effects.AbortCommit()))
        # `PartStored` ends the commit in the handover state instead, together with the change of the base.
        return Step(state, thawing, then=PartStored(status=self.stored, is_certain=is_certain))


class PartStored(Event, frozen=True, kw_only=True):
    """The first calls of a failed commit have made the revision `status`, from which the retry continues."""

    status: FileStatus
    is_certain: bool  # the call that has failed had no effect

    def apply(self, state: State, layers: Layers) -> Step:
        adopt = effects.AdoptPart(status=self.status, has_truncation=rules.has_uncommitted_cut(state, layers))
        state = replace(state, rewrite_revision=self.status.version if rules.is_rewrite(state, layers) else 0)
        # A truncation is always the first call, so it is no longer waiting. Only the failed call can be in doubt.
        state = with_history(
            state, old_layout=None, stored_truncation=None, is_cut_refused=False, is_uncertain=not self.is_certain
        )
        return Step(expire_empty_revision(state, self.status), (adopt,))
