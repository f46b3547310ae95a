"""The first call of a commit, which removes the stored bytes that the changes do not keep (a *cut*).

If no stored byte is kept, the same call carries the new content and the attributes, which usually completes the commit.
The call conflicts if another client has changed the file first:

| The changes | Call | After a conflict |
| --- | --- | --- |
| edit the file in place | none | |
| cut it, `CutPolicy.FORCED` | `Truncate` or `CommitFile` | The call is repeated on the other client's revision. |
| cut it, `CutPolicy.CONDITIONAL` | `Truncate` or `CommitFile` | The cut is skipped. |
| cut it, `CutPolicy.DELAYED` | `CommitFile` | dfs.mount.commit.truncation keeps the other client's bytes. |
| fill an empty file | `CommitFile` | The same if `Changes.has_delayed_truncation`; else ordinary writes follow. |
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
from dfs.mount.commit.commit_plan import CONFLICTS_MAX, Rules, plan_delayed_truncation, plan_replacement
from dfs.mount.commit.truncation.by_edits import commit_truncation
from dfs.mount.commit.truncation.steps import ContestedTruncation, Steps, StoreInTrash, Truncated
from dfs.mount.remote.client import MountClient
from dfs.mount.status import with_mtime
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes

_NO_ATTRIBUTES: Final = NewAttributes()


class Progress(NamedTuple):
    """How much of the changes the step has committed."""

    done: Committed  # the result of the calls so far
    committed_ranges: Sequence[Range] = ()  # these need no write any more
    is_complete: bool = False  # all data and attributes were committed with the truncation
    has_conflicted: bool = False  # another client had written first


class TruncationStep:
    """A part of one `Attempt`, whose target it shares."""

    def __init__(
        self,
        target: Target,
        changes: Changes,
        *,
        client: MountClient,
        calls: ContentCalls,
        checks: RevisionChecks,
        replay: Replay,
        store_in_trash: StoreInTrash,
    ) -> None:
        self._target = target
        self._changes = changes
        self._client = client
        self._calls = calls
        self._checks = checks
        self._replay = replay
        self._store_in_trash = store_in_trash

    def run(self, base: FileStatus, pending: list[m.Message]) -> Progress:
        """Remove the bytes of `base` that the changes do not keep, as the module's table shows.

        `pending` has the calls that an earlier attempt has recorded, and that are still to be replayed (`replay.py`).
        """
        changes = self._changes
        needs_cut = self._needs_cut(base, pending)
        if not needs_cut and changes.ranges.kept:  # an edit in place
            return Progress(Committed(base, is_alone=True))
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
        # The earlier attempt may have started from a later and longer revision (`Attempt._starting_revision`).
        return any(isinstance(call, m.Truncate) and call.size == kept for call in pending)

    def _send_truncation(self, base: FileStatus, tries: int) -> Progress:
        """Shorten the file to its kept bytes. If there are none, replace its content.

        A conflict of this call never raises `SupersededError`. It may be the recorded reply of an earlier attempt that
        then succeeded, so the later revision may be this commit's own.
        """
        target = self._target._replace(yields=None)
        kept = self._changes.ranges.kept
        if not kept:
            return self._rewrite(target, base, tries)
        status = self._calls.truncate(target, base, kept, tries)
        return Progress(Committed(status, is_alone=False))

    def _rewrite(self, target: Target, base: FileStatus, tries: int) -> Progress:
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
        return Progress(done, committed_ranges=[(0, size)], is_complete=size >= ranges.size)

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

    def _continue_after_conflict(self, base: FileStatus) -> Progress:
        """Merge a delayed truncation with the other client's change. Skip any other truncation."""
        if self._changes.has_delayed_truncation:
            truncated = self._commit_contested_truncation(base)
        else:
            truncated = Truncated(self._checks.refresh(self._target, base))
        done = Committed(truncated.status, is_alone=False)
        return Progress(done, truncated.replayed, is_complete=truncated.is_complete, has_conflicted=True)

    def _commit_contested_truncation(self, base: FileStatus) -> Truncated:
        """Replay or commit a delayed truncation of a file that another client has changed since."""
        changes = self._changes
        target = self._target
        calls = self._calls
        parts, is_complete = plan_delayed_truncation(changes.ranges)
        attributes = changes.attributes if is_complete else _NO_ATTRIBUTES

        # An earlier attempt may have met the same conflict. Replay the calls with which it continued.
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
