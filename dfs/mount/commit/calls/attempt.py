"""One attempt at the commit of dirty ranges: which calls it makes, and in which order.

1. If an earlier attempt has failed, check what has happened to the file since.
2. Commit the truncation, if there is one. If no old byte remains, the same call carries the new content and the
   attributes, which usually completes the commit. `CutPolicy` decides what happens if another client has written first.
3. Replay the recorded writes of an earlier attempt (`replay.py`).
4. Write the remaining ranges (`content_calls.py`).
5. Set the attributes.

Calls are *pending* if an earlier attempt has recorded them, and this one has not replayed them yet. dfs.mount.commit
defines the other terms, and `history.py` the fields of `history`.

Changes that *yield* are not merged with another client's revision: a check that finds one raises `SupersededError`.
Every call and check does so through `Target.yields`, except the first call of step 2 (see `_send_truncation`).
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs import errors
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.dirty_ranges import Range
from dfs.mount.commit.calls.content_calls import ContentCalls
from dfs.mount.commit.calls.replay import Replay
from dfs.mount.commit.calls.revision_checks import RevisionChecks
from dfs.mount.commit.calls.target import Target
from dfs.mount.commit.changes import Changes, Committed, CutPolicy
from dfs.mount.commit.commit_plan import (
    CONFLICTS_MAX,
    Rules,
    plan_delayed_truncation,
    plan_replacement,
    plan_writes,
    rules_for,
    uncommitted,
)
from dfs.mount.commit.outcome import Outcome, Yielding
from dfs.mount.commit.truncation.by_edits import commit_truncation
from dfs.mount.commit.truncation.steps import ContestedTruncation, Steps, StoreInTrash, Truncated
from dfs.mount.remote.client import MountClient
from dfs.mount.status import with_mtime
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes

_NO_ATTRIBUTES: Final = NewAttributes()


class _Progress(NamedTuple):
    """The result of step 2."""

    done: Committed  # the result of the calls so far
    committed_ranges: Sequence[Range] = ()  # these need no write any more
    is_complete: bool = False  # all data and attributes were committed with the truncation
    has_conflicted: bool = False  # another client had written first


class Attempt:
    """Commits `changes` to the file at `path`. It is used once, by one thread."""

    def __init__(
        self,
        path: str,
        changes: Changes,
        chunk_size: int,
        *,
        client: MountClient,
        calls: ContentCalls,
        checks: RevisionChecks,
        replay: Replay,
        store_in_trash: StoreInTrash,
    ) -> None:
        self._changes = changes
        self._client = client
        self._calls = calls
        self._checks = checks
        self._replay = replay
        self._store_in_trash = store_in_trash
        self._outcomes: set[Outcome] = set()  # `RevisionChecks.refresh` adds the result of each check, via the target
        self._target = Target(
            path,
            chunk_size,
            mtime_ns=changes.mtime_ns,
            rules=rules_for(changes.ranges),
            yields=_yielding_of_calls(changes),
            outcomes=self._outcomes,
        )

    @property
    def has_merged(self) -> bool:
        """Whether a check has found another client's revision, and the attempt has continued on top of it."""
        return Outcome.MERGED in self._outcomes

    def run(self) -> Committed:
        changes = self._changes
        pending = self._replay.pending()

        base = changes.base
        if not pending:  # otherwise the attempt that recorded the calls has made these checks
            self._check_overtaken()
            base = self._starting_revision()

        progress = self._commit_truncation(base, pending)
        if progress.is_complete:
            return progress.done
        done = progress.done
        committed_ranges = progress.committed_ranges

        if pending:
            done, replayed = self._replay.finish_writes(self._target.path, done)
            committed_ranges = [*committed_ranges, *replayed]

        if self._target.yields and self._is_anything_left(committed_ranges):
            self._checks.refresh(self._target, done.status)  # yield before any more of the changes are sent
        done = self._calls.write_ranges(self._target, done, changes.ranges, committed_ranges)

        done = self._set_attributes(done, base.inode)
        if progress.has_conflicted and changes.is_cut_conditional:
            return done._replace(is_cut_skipped=True)
        return done

    # --- step 1: the checks after a failed attempt ----------------------------------------------------------

    def _check_overtaken(self) -> None:
        """Yield if the base itself is another client's revision. No call would conflict with that revision."""
        yields = self._changes.yields  # unlike that of the target, it has `is_overtaken`
        if self._target.yields and yields and yields.is_overtaken:
            self._checks.refresh(self._target._replace(yields=yields), self._changes.base)

    def _starting_revision(self) -> FileStatus:
        """Return the base, or the current revision if a failed attempt may have stored bytes that must be cut off.

        For example, that attempt wrote up to byte 100 (`tried_size`) and timed out. The program has since truncated the
        file to 40 bytes (`min_size`). The other 60 may be stored, although the base does not have them.
        """
        changes = self._changes
        history = changes.history
        if not history.is_uncertain or history.tried_size <= changes.ranges.min_size:
            return changes.base
        now = self._checks.refresh(self._target, changes.base)
        if changes.cut_policy is CutPolicy.CONDITIONAL:
            # The truncation to 40 has returned an error, so it must conflict with any later revision. From `now`, it
            # would succeed even if another client had rewritten the file with 80 bytes.
            return changes.base
        if now.size > history.tried_size:  # only another client can have made the file that long
            return changes.base
        return now

    # --- step 2: the truncation -----------------------------------------------------------------------------

    def _commit_truncation(self, base: FileStatus, pending: list[m.Message]) -> _Progress:
        """Remove the bytes of `base` that the changes do not keep, as far as their `CutPolicy` allows."""
        changes = self._changes
        needs_cut = self._needs_cut(base, pending)
        if not needs_cut and changes.ranges.kept:  # an edit in place
            return _Progress(Committed(base, is_alone=True))
        if needs_cut and changes.cut_policy is CutPolicy.FORCED:
            return self._send_truncation(base, tries=CONFLICTS_MAX)

        # The cut is delayed or conditional, or `base` is empty. The call must not remove another client's data, so it
        # is not repeated on a later revision.
        try:
            return self._send_truncation(base, tries=1)
        except errors.Conflict:
            return self._continue_after_conflict(base)

    def _needs_cut(self, base: FileStatus, pending: list[m.Message]) -> bool:
        """Return whether the commit removes stored bytes of `base`, or must replay such a removal."""
        kept = self._changes.ranges.kept
        if kept < base.size:
            return True
        # The earlier attempt may have started from a later and longer revision (`_starting_revision`).
        return any(isinstance(call, m.Truncate) and call.size == kept for call in pending)

    def _send_truncation(self, base: FileStatus, tries: int) -> _Progress:
        """Shorten the file to its kept bytes. If there are none, replace its content.

        A conflict of this call does not make the changes yield. It may be the recorded reply of an earlier attempt that
        then succeeded, and the changes would yield to their own revision.
        """
        target = self._target._replace(yields=None)
        kept = self._changes.ranges.kept
        if not kept:
            return self._rewrite(target, base, tries)
        status = self._calls.truncate(target, base, kept, tries)
        return _Progress(Committed(status, is_alone=False))

    def _rewrite(self, target: Target, base: FileStatus, tries: int) -> _Progress:
        """Replace the content of the file with as much of the changes as fits in one call.

        If all data fits, the call also sets the attributes. Under write-back, the call of a small file may be deferred.
        """
        ranges = self._changes.ranges
        attributes = self._changes.attributes
        if attributes.mtime_us is None:
            attributes = with_mtime(attributes, self._changes.mtime_ns)

        done = self._defer_rewrite(base, attributes)
        if done is None:
            parts = plan_replacement(ranges, target.rules)
            if sum(part.length for part in parts) != ranges.size:  # more writes follow, and then the attributes
                attributes = _NO_ATTRIBUTES
            target = target._replace(is_small=ranges.size <= m.INLINE_FILE_SIZE_MAX)
            done = self._calls.replace_content(target, base, parts, attributes, tries)
        size = done.status.size
        return _Progress(done, committed_ranges=[(0, size)], is_complete=size >= ranges.size)

    def _defer_rewrite(self, base: FileStatus, attributes: NewAttributes) -> Committed | None:
        """Queue the content of a small file without holes for write-back. Return None if it must be sent directly."""
        ranges = self._changes.ranges
        write_back = self._client.write_back
        if ranges.written != ranges.size or ranges.size > write_back.file_size_max:
            return None
        message = m.CommitFile(
            call=replace(NO_CALL, draft=ranges.draft),
            path=self._target.path,
            chunks=(),
            extents=(),
            replication=0,
            attributes=attributes,
            version=base.version,
        )
        data = b"".join([run for _, run in ranges.runs()])
        reply = write_back.defer(message, data)
        return Committed(reply.status, is_alone=True) if isinstance(reply, m.StatReply) else None

    def _continue_after_conflict(self, base: FileStatus) -> _Progress:
        """Merge a delayed truncation with the other client's change. Skip any other truncation."""
        if self._changes.has_delayed_truncation:
            truncated = self._commit_contested_truncation(base)
        else:
            truncated = Truncated(self._checks.refresh(self._target, base))
        done = Committed(truncated.status, is_alone=False)
        return _Progress(done, truncated.replayed, is_complete=truncated.is_complete, has_conflicted=True)

    def _commit_contested_truncation(self, base: FileStatus) -> Truncated:
        """Replay or commit a delayed truncation of a file that another client has changed since."""
        changes = self._changes
        target = self._target
        calls = self._calls
        parts, is_complete = plan_delayed_truncation(changes.ranges)
        attributes = changes.attributes if is_complete else _NO_ATTRIBUTES
        status = self._replay.finish_replacement(target.path, attributes)
        if status is not None:
            return Truncated(status, is_complete=is_complete)
        done, replayed = self._replay.finish_writes(target.path, Committed(base, is_alone=False))

        def merge(now: FileStatus, emptied_revision: int) -> FileStatus:
            # All zeros are sent as holes, because the masters keep the bytes of other clients only in holes.
            sparse = target._replace(rules=Rules(gap_size_max=0))
            merged = calls.replace_content(sparse, now, parts, attributes, CONFLICTS_MAX, emptied_revision)
            return merged.status

        steps = Steps(
            refresh=lambda: self._checks.refresh(target, base),
            merge=merge,
            replace=lambda now, content: calls.replace_content(target, now, content, attributes, tries=1).status,
            truncate=lambda now, size: calls.truncate(target, now, size, tries=1),
            store_in_trash=self._store_in_trash,
            unrecorded=self._replay.unrecorded,
        )
        contested = ContestedTruncation(
            path=target.path,
            chunk_size=target.chunk_size,
            ranges=changes.ranges,
            history=changes.history,
            parts=parts,
            is_complete=is_complete,
        )
        return commit_truncation(self._client.core, contested, steps, earlier=Truncated(done.status, replayed=replayed))

    # --- steps 4 and 5: the rest ----------------------------------------------------------------------------

    def _is_anything_left(self, committed: Sequence[Range]) -> bool:
        """Return whether the changes have attributes, or need a write outside the `committed` ranges."""
        if self._changes.attributes != _NO_ATTRIBUTES:
            return True
        return any(plan_writes(uncommitted(self._changes.ranges, committed), self._target.rules))

    def _set_attributes(self, done: Committed, inode: int) -> Committed:
        attributes = self._changes.attributes
        if attributes == _NO_ATTRIBUTES:
            return done
        status = self._calls.set_attributes(self._target.path, attributes, follow_symlinks=False, inode=inode)
        return Committed(status, is_alone=done.is_alone and status.version == done.status.version)


def _yielding_of_calls(changes: Changes) -> Yielding | None:
    """Return to which revisions the calls of an attempt yield: those after the base, if the changes add any bytes."""
    yields = changes.yields
    ranges = changes.ranges
    adds_bytes = ranges.written > 0 or ranges.size > ranges.kept
    if yields is None or not adds_bytes:
        return None
    return yields._replace(is_overtaken=False)  # `Attempt._check_overtaken` judges the base, once
