"""Stores the changes of open files in chunks, and commits them on top of the concurrent changes of other clients.

`Committer.apply` makes one attempt at a commit, in these steps:

1. If an earlier attempt has failed, check what has happened to the file since.
2. Commit the truncation, if there is one. If no old byte remains, the same call carries the new content and the
   attributes, which usually completes the commit. If another client has written first, see the package `truncation`.
3. Replay the recorded writes of an earlier attempt (`replay.py`).
4. Write the remaining ranges (`content_calls.py`).
5. Set the attributes.

The committer keeps no state about a file. Its caller decides when to commit, and what to do after a failure.
dfs.mount.commit defines the terms, and `history.py` the fields of `history`. Calls are *pending* if an earlier attempt
has recorded them, and this one has not replayed them yet.
"""

import stat
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.write.sources import opened
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.dirty_ranges import DirtyRanges, Range
from dfs.mount.commit.calls.content_calls import ContentCalls
from dfs.mount.commit.calls.replay import Replay
from dfs.mount.commit.calls.revision_checks import SupersededError
from dfs.mount.commit.calls.target import Target
from dfs.mount.commit.changes import Changes, Committed
from dfs.mount.commit.commit_plan import (
    CONFLICTS_MAX,
    Rules,
    plan_delayed_truncation,
    plan_replacement,
    plan_writes,
    rules_for,
    uncommitted,
)
from dfs.mount.commit.lost_revisions import is_number_lost
from dfs.mount.commit.outcome import Facts, Footprint, Outcome, Yielding
from dfs.mount.commit.truncation.by_edits import commit_truncation
from dfs.mount.commit.truncation.steps import LateTruncation, Steps, Truncated
from dfs.mount.handover.local_copies import save_local_copy
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE, NOT_STORED, revision_of, with_mtime
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, FileStatus, NewAttributes, NewExtent

_NO_ATTRIBUTES: Final = NewAttributes()
_REFUSALS: Final = (errors.AccessDenied, errors.QuotaExceeded, *NOT_STORED)  # can occur before a conflict shows


class _Progress(NamedTuple):
    """How far the truncation has brought a commit."""

    done: Committed
    committed: Sequence[Range] = ()  # the ranges that need no write any more
    is_complete: bool = False  # all data and attributes were committed with the truncation


class Committer(ContentCalls):
    """Changes the content of a mount's open files in the cluster. Thread-safe."""

    def __init__(self, client: MountClient) -> None:
        super().__init__(client)
        self._replay = Replay(client)
        self._write_back = client.write_back
        self._lookup = client.lookup
        self._set_attributes = client.set_attributes

    # --- the commit of dirty ranges -------------------------------------------------------------------------

    def apply(self, path: str, changes: Changes, chunk_size: int) -> Committed:
        """Store and commit the changes of a file.

        Concurrent changes by other clients survive outside the written ranges. A complete replacement of the content is
        atomic, unless it has more holes than one call can take. Raise `Conflict` if the file no longer exists.
        """
        outcomes: set[Outcome] = set()
        rules = rules_for(changes.ranges)
        target = Target(path, chunk_size, mtime_ns=changes.mtime_ns, rules=rules, outcomes=outcomes)
        try:
            try:
                done = self._apply(target, changes)
            except SupersededError as superseded:
                return Committed(superseded.now, is_alone=False, is_superseded=True)
            except _REFUSALS as refusal:
                later = self._find_superseding_revision(path, changes, refusal)
                if later is None:
                    raise
                return Committed(later, is_alone=False, is_superseded=True)
        except errors.NotFound:
            text = f"{changes.base.path!r} no longer exists, so its changes cannot be committed"
            raise errors.Conflict(text) from None
        if outcomes and Outcome.MERGED in outcomes:
            return done._replace(is_merged=True)
        return done

    def _apply(self, target: Target, changes: Changes) -> Committed:
        """Run the steps that the module's docstring lists."""
        ranges = changes.ranges
        history = changes.history
        pending = self._replay.pending()

        # 1. Check the file after a failed attempt. If calls are pending, the attempt that recorded them has done so.
        base = changes.base
        adds_bytes = ranges.written > 0 or ranges.size > ranges.kept
        yields = changes.yields if adds_bytes else None
        if yields and yields.is_overtaken:  # the base itself is another client's revision, so no call will conflict
            if not pending:
                self._checks.refresh(target._replace(yields=yields), base)  # raises if the changes must yield
            yields = yields._replace(is_overtaken=False)
        if history.is_uncertain and not pending:
            base = self._base_after_uncertain_attempt(target, changes, yields)

        # 2. Commit the truncation. A cut, which removes stored bytes, is normally forced: after a conflict it is
        # repeated on the other client's revision. Two kinds are tried only once, on `base`:
        # - a delayed truncation (`emptied`), which must keep what other clients have stored since;
        # - one for which the program got an error (`is_cut_refused`), which is skipped if the file has changed.
        is_cut = ranges.kept < base.size
        if pending and not is_cut:  # the earlier attempt may have cut a later and longer revision
            is_cut = any(isinstance(call, m.Truncate) and call.size == ranges.kept for call in pending)
        is_forced = is_cut and history.emptied is None and not history.is_cut_refused
        tries = CONFLICTS_MAX if is_forced else 1
        is_cut_skipped = False
        try:
            if not ranges.kept:  # no old byte remains
                progress = self._rewrite(target, base, changes, tries)
            elif is_cut:
                status = self._truncate(target, base, ranges.kept, tries)
                progress = _Progress(Committed(status, is_alone=False))
            else:
                progress = _Progress(Committed(base, is_alone=True))
        except errors.Conflict:  # another client wrote first
            if is_forced:
                raise
            target = target._replace(yields=yields)
            is_cut_skipped = changes.is_cut_conditional
            progress = self._continue_after_conflict(target, base, changes)
        done, committed, is_complete = progress
        if is_complete:
            return done

        # 3. Replay the recorded writes.
        if pending:
            done, replayed = self._replay.finish_writes(target.path, done)
            committed = [*committed, *replayed]

        # 4. Write the rest. The replay is over, so a conflict now means another client, and the changes may yield.
        if yields and _is_anything_left(changes, committed, target.rules):
            target = target._replace(yields=yields)
            self._checks.refresh(target, done.status)
        done = self._write_ranges(target, done, ranges, committed)

        # 5. Set the attributes.
        if changes.attributes != _NO_ATTRIBUTES:
            status = self._set_attributes(target.path, changes.attributes, follow_symlinks=False, inode=base.inode)
            done = Committed(status, is_alone=done.is_alone and status.version == done.status.version)
        return done._replace(is_cut_skipped=True) if is_cut_skipped else done

    def _base_after_uncertain_attempt(self, target: Target, changes: Changes, yields: Yielding | None) -> FileStatus:
        """Return the revision to start from, after a failed attempt that may have extended the file.

        For example, the attempt wrote up to byte 100 (`tried_size`), and the program has since truncated the file to 40
        (`min_size`). The other 60 bytes may be stored, and must then be cut off, so the commit starts from the current
        revision. It does not if that is longer than 100 bytes, which only another client can have caused.
        """
        history = changes.history
        if history.tried_size <= changes.ranges.min_size:
            return changes.base
        now = self._checks.refresh(target._replace(yields=yields), changes.base)
        requires_unchanged_file = history.is_cut_refused and history.emptied is None
        if requires_unchanged_file or now.size > history.tried_size:
            return changes.base
        return now

    def _rewrite(self, target: Target, base: FileStatus, changes: Changes, tries: int) -> _Progress:
        """Replace the content of a file with as much of `changes` as fits in one call.

        If all data fits, the call also sets the attributes. Under write-back, the call of a small file may be deferred.
        """
        ranges = changes.ranges
        attributes = changes.attributes
        if attributes.mtime_us is None:
            attributes = with_mtime(attributes, changes.mtime_ns)

        done = None
        if ranges.written == ranges.size and ranges.size <= self._write_back.file_size_max:  # small, and without holes
            done = self._defer_rewrite(target.path, base, ranges, attributes)
        if done is None:
            parts = plan_replacement(ranges, target.rules)
            if sum(part.length for part in parts) != ranges.size:  # more writes follow, and then the attributes
                attributes = _NO_ATTRIBUTES
            target = target._replace(is_small=ranges.size <= m.INLINE_FILE_SIZE_MAX)
            done = self._replace(target, base, parts, attributes, tries)
        size = done.status.size
        return _Progress(done, committed=[(0, size)], is_complete=size >= ranges.size)

    def _defer_rewrite(
        self, path: str, base: FileStatus, ranges: DirtyRanges, attributes: NewAttributes
    ) -> Committed | None:
        """Queue the whole content of a file for write-back. Return None if it must be sent directly."""
        message = m.CommitFile(
            call=replace(NO_CALL, draft=ranges.draft),
            path=path,
            chunks=(),
            extents=(),
            replication=0,
            attributes=attributes,
            version=base.version,
        )
        data = b"".join([run for _, run in ranges.runs()])
        reply = self._write_back.defer(message, data)
        return Committed(reply.status, is_alone=True) if isinstance(reply, m.StatReply) else None

    def _continue_after_conflict(self, target: Target, base: FileStatus, changes: Changes) -> _Progress:
        """Merge a truncation to size 0 with another client's change. Skip any other truncation that is not forced."""
        history = changes.history
        has_emptied = not changes.ranges.kept and (history.emptied is not None or history.empty_revision != 0)
        if not has_emptied:
            return _Progress(Committed(self._checks.refresh(target, base), is_alone=False))
        truncated = self._truncate_late(target, base, changes)
        done = Committed(truncated.status, is_alone=False)
        return _Progress(done, committed=truncated.replayed, is_complete=truncated.is_complete)

    def _truncate_late(self, target: Target, base: FileStatus, changes: Changes) -> Truncated:
        """Replay or commit a truncation to size 0 of a file that another client has changed since."""
        parts, is_complete = plan_delayed_truncation(changes.ranges)
        attributes = changes.attributes if is_complete else _NO_ATTRIBUTES
        status = self._replay.finish_replacement(target.path, attributes)
        if status is not None:
            return Truncated(status, is_complete=is_complete)
        done, replayed = self._replay.finish_writes(target.path, Committed(base, is_alone=False))

        def merge(now: FileStatus, emptied_revision: int) -> FileStatus:
            # All zeros are sent as holes, because the masters keep the bytes of other clients only in holes.
            sparse = target._replace(rules=Rules(gap_size_max=0))
            merged = self._replace(sparse, now, parts, attributes, CONFLICTS_MAX, emptied_revision)
            return merged.status

        steps = Steps(
            refresh=lambda: self._checks.refresh(target, base),
            merge=merge,
            replace=lambda now, content: self._replace(target, now, content, attributes, tries=1).status,
            truncate=lambda now, size: self._truncate(target, now, size, tries=1),
            store_in_trash=self.store_in_trash,
            unrecorded=self._replay.unrecorded,
        )
        late = LateTruncation(
            path=target.path,
            chunk_size=target.chunk_size,
            ranges=changes.ranges,
            history=changes.history,
            parts=parts,
            is_complete=is_complete,
        )
        return commit_truncation(self._core, late, steps, earlier=Truncated(done.status, replayed=replayed))

    def _find_superseding_revision(self, path: str, changes: Changes, refusal: errors.DfsError) -> FileStatus | None:
        """Return the revision to which the changes of a refused commit must yield, if there is one.

        A commit can fail, as for a full quota, before any call has revealed the conflict. If a part of it may be
        stored, a later revision proves nothing, because it may be this commit's own.
        """
        may_be_stored = self._replay.has_changed_file() or refusal.may_have_happened or self._replay.pending()
        is_cut = changes.ranges.kept < changes.base.size and changes.history.emptied is None
        if not changes.yields or may_be_stored or is_cut:
            return None
        outcome, now = self._checks.judge(path, changes.base, yields=changes.yields)
        return now if outcome is Outcome.SUPERSEDED else None

    # --- changes that take one call -------------------------------------------------------------------------

    def append_to(self, path: str, base: FileStatus, data: bytes, mtime_ns: int) -> FileStatus:
        """Append bytes atomically, as new extents."""
        message = m.AppendExtents(
            call=NO_CALL,
            path=path,
            chunks=(),
            extents=(),
            inode=base.inode,
            mtime_ns=Target(path, mtime_ns=mtime_ns).mtime_after(base),
            seen=revision_of(base),
        )
        if len(data) <= self._write_back.file_size_max:
            reply = self._write_back.defer(message, data)
            if isinstance(reply, m.StatReply):
                return reply.status
        return self._core.upload.store(opened(data), message, replication=0)

    def truncate_revision(self, path: str, base: FileStatus, size: int) -> None:
        """Truncate a file that still has the revision of `base`; raise `Conflict` otherwise."""
        self._truncate(Target(path), base, size, tries=1)

    def free_range(self, path: str, base: FileStatus, offset: int, length: int) -> FileStatus:
        """Turn a range of a file into a hole."""

        def send(expected: FileStatus, accepts_later: bool) -> FileStatus:
            message = m.WriteRange(
                call=NO_CALL,
                path=path,
                offset=offset,
                chunks=(),
                extents=(NewExtent(HOLE_NUMBER, offset=0, length=length),),
                version=expected.version,
                accepts_later=accepts_later,
            )
            return self._core.change(lambda call: replace(message, call=call), m.StatReply).status

        return self._retry_conflicts(Target(path), base, send).status

    # --- copies of changes that cannot be applied -----------------------------------------------------------

    def store_in_trash(self, path: str, label: str, base: FileStatus, ranges: DirtyRanges, chunk_size: int) -> str:
        """Store uncommitted changes of `base` as a deleted file, whose name extends `path`. Return its path.

        If the trash is disabled, make a local copy and return "". If that fails, or the deletion is refused, the file
        stays in its directory. The data is durable unless this raises.
        """
        with self._replay.unrecorded():
            copy_path, revision = self._store_copy(path, label, base, ranges, chunk_size)
            try:
                deleted = self._core.change(lambda call: m.Delete(call, copy_path, version=revision), m.DeleteReply)
            except errors.DfsError as error:
                if error.may_have_happened or isinstance(error, GONE):
                    raise
                return copy_path
            if deleted.trash_id:
                return copy_path
            # The trash is disabled, so the deletion has destroyed the copy.
            if save_local_copy(copy_path, ranges):
                return ""
            second_path, _ = self._store_copy(path, label, base, ranges, chunk_size)
            return second_path

    def _store_copy(
        self, path: str, label: str, base: FileStatus, ranges: DirtyRanges, chunk_size: int
    ) -> tuple[str, int]:
        """Store changes in a file of their own, with holes for the unwritten bytes. Return its path and revision."""
        ranges = ranges.without_base()
        rules = rules_for(ranges)
        owner_only = NewAttributes(mode=base.mode & stat.S_IRWXU, creator=(base.uid, base.gid))
        copy_path = self._unused_path(path, label, base)
        self._core.upload.check_quota(copy_path, ranges.size * base.replication, is_new=True)  # before any upload

        target = Target(copy_path, chunk_size, rules=rules, is_new=True)
        created = self._replace(target, replace(base, version=0), plan_replacement(ranges, rules), owner_only, tries=1)
        inode = created.status.inode
        target = target._replace(path=paths.at_inode(inode))
        try:
            done = self._write_ranges(target, created, ranges, [(0, created.status.size)])
        except errors.DfsError:
            with suppress(errors.DfsError):  # if the partial copy stays, the next attempt takes another name
                self._core.change(lambda call: m.Delete(call, copy_path, skip_trash=True, inode=inode), m.DeleteReply)
            raise
        return copy_path, done.status.version

    def _unused_path(self, path: str, label: str, base: FileStatus) -> str:
        """Return an unused path for a copy. An existing file may be the only copy of another mount's changes."""
        number = base.version
        while True:
            candidate = paths.saved_path(path, label, base.inode, number)
            try:
                self._lookup(candidate)
            except errors.NotFound:
                return candidate
            number += 1

    # --- questions to the masters ---------------------------------------------------------------------------

    def check_room(
        self, path: str, base: FileStatus, size: int, appended_size: int, *, yields: Yielding | None
    ) -> None:
        """Raise `QuotaExceeded` if a file cannot grow to `size` and then take an append. The commit checks again."""
        outcome, now = self._checks.judge(path, base, yields=yields)
        if outcome is Outcome.SUPERSEDED:
            return
        growth = size - now.size if size else 0  # `size` is 0 if there are only appends
        self._core.upload.check_quota(path, (growth + appended_size) * now.replication)

    def has_conflict(self, path: str, base: FileStatus, footprint: Footprint) -> bool:
        """Return whether the edits of a file since `base` may conflict with uncommitted changes."""
        return self._checks.has_conflict(path, base, footprint)

    def facts(self, path: str, base: FileStatus) -> Facts:
        """Return what has become of a revision. The file may be gone."""
        return self._checks.facts(path, base)

    def is_tail_lost(self, serial: int) -> bool:
        """Return whether a restore of the masters has lost the tail, a chunk for record appends, with this number."""
        return is_number_lost(self._core, serial)


def _is_anything_left(changes: Changes, committed: Sequence[Range], rules: Rules) -> bool:
    """Return whether `changes` have attributes, or need a write outside the `committed` ranges."""
    return changes.attributes != _NO_ATTRIBUTES or any(plan_writes(uncommitted(changes.ranges, committed), rules))
