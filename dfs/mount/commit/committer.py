"""Stores the changes of open files in chunks, and commits them on top of the concurrent changes of other clients."""

import contextlib
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.parallel import Cancellation
from dfs.client.write.sources import opened
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.dirty_ranges import DirtyRanges, Part, Range
from dfs.mount.commit.changes import Changes, Committed
from dfs.mount.commit.commit_plan import (
    CONFLICTS_MAX,
    Rules,
    Write,
    plan_delayed_truncation,
    plan_safe_writes,
    plan_writes,
    rules_for,
    uncommitted,
)
from dfs.mount.commit.lost_revisions import is_lost, is_number_lost, lost_error
from dfs.mount.commit.outcome import Facts, Footprint, Outcome, Yielding, outcome_of
from dfs.mount.commit.shared_chunks import store_parts
from dfs.mount.commit.truncation.by_edits import commit_truncation
from dfs.mount.commit.truncation.steps import LateTruncation, Steps, Truncated
from dfs.mount.handover.local_copies import save_local_copy
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE, NOT_STORED, revision_of, with_mtime
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, FileStatus, NewAttributes, NewChunk, NewExtent


class _SupersededError(Exception):
    """The changes must yield to the later revision `now`."""

    def __init__(self, now: FileStatus) -> None:
        self.now = now


class _Target(NamedTuple):
    """The file that a commit changes. `mtime_ns` is the time of the last write; 0 means the time of the commit."""

    path: str
    chunk_size: int = 0
    mtime_ns: int = 0
    rules: Rules = Rules(0)
    is_new: bool = False  # the commit fails if the file exists
    is_small: bool = False  # the commit replaces the whole content, which may be sent inline
    yields: Yielding | None = None  # not set while a replayed conflict could hide a success of this commit
    outcomes: set[Outcome] | None = None  # collects those that the commit meets

    def mtime_after(self, base: FileStatus) -> int:
        """Return the mtime for a change of `base`. It must not hide a later write by another client."""
        return 0 if self.mtime_ns < min(base.mtime_ns, base.ctime_us * 1000) else self.mtime_ns


def _first_call(changes: DirtyRanges, rules: Rules) -> list[Part]:
    """Return the parts at the start of a completely rewritten file that fit in one call."""
    parts = list(changes.parts(0, changes.size))
    return parts if len(parts) <= 1 else next(plan_writes(parts, rules)).parts


class Committer:
    """Thread-safe."""

    def __init__(self, client: MountClient) -> None:
        self._core = client.core
        self._journal = client.journal
        self._write_back = client.write_back
        self._lookup = client.lookup
        self._set_attributes = client.set_attributes

    def apply(self, path: str, wanted: Changes, chunk_size: int) -> Committed:
        """Store and commit the changes of a file.

        Concurrent changes by other clients survive outside the written ranges. A complete replacement of the content is
        atomic, unless it has more holes than one call can take. Raise `Conflict` if the file no longer exists.
        """
        rules = rules_for(wanted.ranges)
        outcomes: set[Outcome] = set()
        target = _Target(path, chunk_size, wanted.mtime_ns, rules, outcomes=outcomes)
        try:
            try:
                done = self._apply(target, wanted)
                return done._replace(is_merged=True) if outcomes and Outcome.MERGED in outcomes else done
            except _SupersededError as later:
                return Committed(later.now, is_alone=False, is_superseded=True)
            except (errors.AccessDenied, errors.QuotaExceeded, *NOT_STORED) as error:  # these can hide a conflict
                has_stored = self._journal is not None and self._journal.last_status is not None
                may_be_stored = has_stored or error.may_have_happened or self._pending()
                is_cut = wanted.ranges.kept < wanted.base.size and wanted.history.emptied is None
                if wanted.yields and not (may_be_stored or is_cut):
                    outcome, now = self._judge(path, wanted.base, yields=wanted.yields)
                    if outcome is Outcome.SUPERSEDED:
                        return Committed(now, is_alone=False, is_superseded=True)
                raise
        except errors.NotFound:
            text = f"{wanted.base.path!r} no longer exists, so its changes cannot be committed"
            raise errors.Conflict(text) from None

    def _apply(self, target: _Target, wanted: Changes) -> Committed:
        base, changes, new, mtime_ns, (tried_size, emptied, is_cut_refused, _, empty_revision, *_), yields = wanted
        yields = yields if changes.written or changes.size > changes.kept else None
        pending = self._pending()  # if any, the previous daemon has checked
        if yields and yields.is_overtaken:
            if not pending:  # no conflict would reveal it
                self._refreshed(target._replace(yields=yields), base)
            yields = yields._replace(is_overtaken=False)
        if not pending and wanted.history.is_uncertain and tried_size > changes.min_size:
            now = self._refreshed(target._replace(yields=yields), base)
            base = now if now.size <= tried_size and not (is_cut_refused and emptied is None) else base
        is_cut = changes.kept < base.size
        is_cut |= any(isinstance(call, m.Truncate) and call.size == changes.kept for call in pending)
        done, committed = Committed(base, is_alone=True), list[Range]()
        whole = with_mtime(new, mtime_ns) if new.mtime_us is None else new
        is_forced = is_cut and emptied is None and not is_cut_refused
        tries, is_cut_skipped = CONFLICTS_MAX if is_forced else 1, False
        try:
            if not changes.kept:
                is_small = changes.size <= m.INLINE_FILE_SIZE_MAX
                done = self._rewrite(target._replace(is_small=is_small), base, changes, whole, tries)
                if done.status.size >= changes.size:
                    return done
                committed.append((0, done.status.size))
            elif is_cut:
                done = Committed(self._truncate(target, base, changes.kept, tries), is_alone=False)
        except errors.Conflict:
            if is_forced:
                raise
            target = target._replace(yields=yields)  # another client wrote first
            is_cut_skipped = wanted.is_cut_conditional
            if changes.kept or not (emptied or empty_revision):
                done = Committed(self._refreshed(target, base), is_alone=False)
            else:
                truncated = self._truncate_late(target, base, wanted)
                done = Committed(truncated.status, is_alone=False)
                committed += truncated.replayed
                if truncated.is_complete:
                    return done
        done, replayed = self._replay_writes(target, done)
        committed += replayed
        if yields and (new != NewAttributes() or any(plan_writes(uncommitted(changes, committed), target.rules))):
            self._refreshed(target := target._replace(yields=yields), done.status)
        done = self._write_ranges(target, done, changes, committed)
        if new != NewAttributes():
            status = self._set_attributes(target.path, new, follow_symlinks=False, inode=base.inode)
            done = Committed(status, done.is_alone and status.version == done.status.version)
        return done._replace(is_cut_skipped=True) if is_cut_skipped else done

    def check_room(
        self, path: str, base: FileStatus, size: int, appended_size: int, *, yields: Yielding | None
    ) -> None:
        """Raise `QuotaExceeded` if a file cannot grow to `size` and then take an append. The commit checks again."""
        outcome, now = self._judge(path, base, yields=yields)
        if outcome is Outcome.SUPERSEDED:
            return
        self._core.upload.check_quota(path, ((size - now.size if size else 0) + appended_size) * now.replication)

    def _rewrite(
        self, target: _Target, base: FileStatus, changes: DirtyRanges, new: NewAttributes, tries: int
    ) -> Committed:
        """Replace the content of a file with as much of `changes` as fits in one call. `new` is set if all fits."""
        if changes.written == changes.size <= self._write_back.file_size_max:
            call = replace(NO_CALL, draft=changes.draft)
            commit = m.CommitFile(call, target.path, (), (), 0, attributes=new, version=base.version)
            if isinstance(
                reply := self._write_back.defer(commit, b"".join(run for _, run in changes.runs())), m.StatReply
            ):
                return Committed(reply.status, is_alone=True)
        parts = _first_call(changes, target.rules)
        is_complete = sum(part.length for part in parts) == changes.size
        return self._replace(target, base, parts, new if is_complete else NewAttributes(), tries)

    def store_in_trash(self, path: str, label: str, base: FileStatus, ranges: DirtyRanges, chunk_size: int) -> str:
        """Store uncommitted changes of `base` as a deleted file, whose name extends `path`. Return its path.

        If the trash is disabled, make a local copy and return "". If that fails, or the deletion is refused, the file
        stays in its directory. The data is durable unless this raises.
        """
        with self._unrecorded():
            saved, revision = self._store_copy(path, label, base, ranges, chunk_size)
            try:
                deleted = self._core.change(lambda call: m.Delete(call, saved, version=revision), m.DeleteReply)
            except errors.DfsError as error:
                if error.may_have_happened or isinstance(error, GONE):
                    raise
                return saved
            if deleted.trash_id:
                return saved
            if save_local_copy(saved, ranges):
                return ""
            return self._store_copy(path, label, base, ranges, chunk_size)[0]

    def _store_copy(
        self, path: str, label: str, base: FileStatus, ranges: DirtyRanges, chunk_size: int
    ) -> tuple[str, int]:
        """Store changes in a file of their own, with holes for the unwritten bytes. Return its path and revision."""
        ranges = ranges.without_base()
        rules = rules_for(ranges)
        new = NewAttributes(mode=stat.S_IMODE(base.mode) & 0o700, creator=(base.uid, base.gid))
        saved = self._free_path(path, label, base)
        self._core.upload.check_quota(saved, ranges.size * base.replication, is_new=True)  # before any upload
        target = _Target(saved, chunk_size, rules=rules, is_new=True)
        done = self._replace(target, replace(base, version=0), _first_call(ranges, rules), new, tries=1)
        target = target._replace(path=paths.at_inode(done.status.inode))
        try:
            return saved, self._write_ranges(target, done, ranges, [(0, done.status.size)]).status.version
        except errors.DfsError:
            with contextlib.suppress(errors.DfsError):  # the next attempt takes another name
                self._core.change(
                    lambda call: m.Delete(call, saved, skip_trash=True, inode=done.status.inode), m.DeleteReply
                )
            raise

    def _free_path(self, path: str, label: str, base: FileStatus) -> str:
        """Return an unused path for a copy. An existing file may be the only copy of another mount's changes."""
        number = base.version
        while True:
            try:
                self._lookup(saved := paths.saved_path(path, label, base.inode, number))
            except errors.NotFound:
                return saved
            number += 1

    def _truncate_late(self, target: _Target, base: FileStatus, wanted: Changes) -> Truncated:
        """Replay or commit a truncation to size 0 of a file that another client has changed since."""
        parts, is_complete = plan_delayed_truncation(wanted.ranges)
        new = wanted.attributes if is_complete else NewAttributes()
        for sent in self._unreplayed(m.CommitFile):
            with contextlib.suppress(errors.Conflict, errors.LimitExceeded, errors.Unsupported, errors.AccessDenied):
                return Truncated(self._resend(replace(sent, attributes=new), target.path), is_complete)
        done, replayed = self._replay_writes(target, Committed(base, is_alone=False))
        sparse = target._replace(rules=target.rules._replace(gap_size_max=0))
        steps = Steps(
            refresh=lambda: self._refreshed(target, base),
            merge=lambda now, revision: self._replace(sparse, now, parts, new, CONFLICTS_MAX, revision).status,
            replace=lambda now, content: self._replace(target, now, content, new, tries=1).status,
            truncate=lambda now, size: self._truncate(target, now, size, tries=1),
            store_in_trash=self.store_in_trash,
            unrecorded=self._unrecorded,
        )
        late = LateTruncation(target.path, target.chunk_size, wanted.ranges, wanted.history, parts, is_complete)
        return commit_truncation(self._core, late, steps, Truncated(done.status, replayed=replayed))

    def _replace(
        self,
        target: _Target,
        base: FileStatus,
        parts: Iterable[Part],
        new: NewAttributes,
        tries: int,
        emptied_revision: int = 0,
    ) -> Committed:
        """Replace the content of a file with contiguous parts, atomically. See `CommitFile.emptied_version`."""
        chunks, extents = self._store(target, parts, base)
        message = m.CommitFile(
            NO_CALL, target.path, chunks, extents, base.replication, overwrite=not target.is_new, attributes=new
        )

        def commit(base: FileStatus, accepts_later: bool) -> FileStatus:
            sent = replace(message, version=base.version, accepts_later=accepts_later, emptied_version=emptied_revision)
            return self._core.upload.commit(sent, chunks, m.StatReply).status

        return self._commit(target, base, commit, tries)

    def _write_ranges(
        self, target: _Target, done: Committed, changes: DirtyRanges, committed: list[Range]
    ) -> Committed:
        """Write the parts of `changes` that are not among the ranges `committed`."""
        for write in plan_writes(uncommitted(changes, committed), target.rules):
            done = self._write_planned(target, done, write)
        return done

    def _replay_writes(self, target: _Target, done: Committed) -> tuple[Committed, list[Range]]:
        """Finish the recorded writes of an earlier attempt, and return the ranges of those that succeeded.

        Each call holds all changes within its range. A replay therefore does not depend on how the earlier attempt,
        possibly by another release, divided the commit into calls.
        """
        replayed: list[Range] = []
        for sent in self._unreplayed(m.WriteRange):
            try:
                status = self._resend(sent, target.path)
            except errors.Conflict, errors.LimitExceeded:  # a later call may have written the range instead
                done = Committed(done.status, is_alone=False)
            else:
                done = Committed(status, done.is_alone and sent.version == done.status.version)
                replayed.append((sent.offset, sum(extent.length for extent in sent.extents)))
        return done, replayed

    def _unrecorded(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self._journal is None else self._journal.unrecorded()

    def _pending(self) -> list[m.Message]:
        return [] if self._journal is None else self._journal.pending

    def _unreplayed[T: m.Message](self, kind: type[T]) -> Iterator[T]:
        """Yield the recorded calls of one type. A replay takes several if the earlier ones failed at other paths."""
        for sent in self._pending():
            if isinstance(sent, kind) and any(sent is call for call in self._pending()):
                yield sent

    def _resend(self, sent: m.CommitFile | m.WriteRange, path: str) -> FileStatus:
        return self._core.change(
            lambda call: replace(sent, call=call, path=path, accepts_later=False), m.StatReply
        ).status

    def _write_planned(self, target: _Target, done: Committed, write: Write) -> Committed:
        """Write with one call, unless its filled gaps or its zeros would overwrite the data of another client."""
        zeros = next((part for part in write.parts if part.is_zero), None)
        if zeros is None and not write.filled:
            return self._write(target, done, write.parts)
        if (zeros is None or done.status.size <= zeros.offset) and (done.is_alone or not write.filled):
            try:
                if (parts := self._fill(target.path, done.status, write)) is not None:
                    first_zeros = [] if zeros is None else [(zeros.offset, zeros.length)]  # they are not an append
                    return self._write(target, done, parts, sorted(write.filled + first_zeros), tries=1)
            except errors.Conflict:
                done = Committed(self._refreshed(target, done.status), is_alone=False)
        for safe in plan_safe_writes(write.parts, target.rules):
            done = self._write(target, done, safe.parts)
        return self._extend(target, done, write.parts[-1].end) if write.parts[-1].is_zero else done

    def _fill(self, path: str, status: FileStatus, write: Write) -> list[Part] | None:
        """Return the parts of a call with gaps filled from the revision of `status`, or None if that is unreadable."""
        if not write.filled:
            return write.parts
        file = self._core.download.open(path, range(write.filled[0][0], sum(write.filled[-1])), retain=False)
        if file.version != status.version:
            raise errors.Conflict(f"{status.path!r} was changed by another client")
        try:
            found = file.read_ranges(write.filled)
        except errors.DfsError:  # this must not prevent the commit
            return None
        gaps = {
            offset: Part(offset, length, memoryview(data.ljust(length, b"\0")))  # another client may have truncated
            for (offset, length), data in zip(write.filled, found, strict=True)
        }
        return [gaps.get(part.offset, part) for part in write.parts]

    def _extend(self, target: _Target, done: Committed, size: int) -> Committed:
        """Extend a file to at least `size` bytes."""
        for _ in range(CONFLICTS_MAX):
            if done.status.size >= size:
                return done
            try:
                return Committed(self._truncate(target, done.status, size, tries=1), is_alone=False)
            except errors.Conflict:
                done = Committed(self._refreshed(target, done.status), is_alone=False)
                if done.status.size < size:  # keeping the last byte is valid for any revision
                    return self._write(target, done, [Part(size - 1, 1)])
        raise errors.Conflict(f"{done.status.path!r} changes too often to be extended")

    def _write(
        self,
        target: _Target,
        done: Committed,
        parts: list[Part],
        filled: Sequence[Range] = (),
        tries: int = CONFLICTS_MAX,
    ) -> Committed:
        """Store contiguous parts and commit them with one call."""
        offset, (chunks, extents) = parts[0].offset, self._store(target, parts, done.status)
        content = target.path, offset, chunks, extents

        def commit(base: FileStatus, accepts_later: bool) -> FileStatus:
            message = m.WriteRange(
                NO_CALL, *content, base.version, False, target.mtime_after(base), tuple(filled), accepts_later
            )
            return self._core.upload.commit(message, message.chunks, m.StatReply).status

        status, is_alone, *_ = self._commit(target, done.status, commit, tries)
        return Committed(status, is_alone and done.is_alone)

    def _truncate(self, target: _Target, base: FileStatus, size: int, tries: int = CONFLICTS_MAX) -> FileStatus:
        def commit(base: FileStatus, accepts_later: bool) -> FileStatus:
            message = m.Truncate(NO_CALL, target.path, size, base.version, target.mtime_after(base))
            return self._core.change(
                lambda call: replace(message, call=call, accepts_later=accepts_later), m.StatReply
            ).status

        return self._commit(target, base, commit, tries).status

    def truncate_revision(self, path: str, base: FileStatus, size: int) -> None:
        """Truncate a file that still has the revision of `base`; raise `Conflict` otherwise."""
        self._truncate(_Target(path), base, size, tries=1)

    def free_range(self, path: str, base: FileStatus, offset: int, length: int) -> FileStatus:
        """Turn a range of a file into a hole."""

        def commit(now: FileStatus, accepts_later: bool) -> FileStatus:
            message = m.WriteRange(NO_CALL, path, offset, (), (NewExtent(HOLE_NUMBER, 0, length),), now.version)
            return self._core.change(
                lambda call: replace(message, call=call, accepts_later=accepts_later), m.StatReply
            ).status

        return self._commit(_Target(path), base, commit).status

    def _commit(
        self,
        target: _Target,
        base: FileStatus,
        commit: Callable[[FileStatus, bool], FileStatus],
        tries: int = CONFLICTS_MAX,
    ) -> Committed:
        """Call `commit` with the file's current revision, and retry if another client changes the file first.

        A retry also accepts any later revision, so that a faster client cannot make all of them fail.
        """
        for attempt in range(tries):
            accepts_later = attempt > 0 and not target.yields
            try:
                return Committed(commit(base, accepts_later), is_alone=not attempt)
            except errors.Conflict as error:  # also with the current revision: a replayed call gets its recorded reply
                if "too_late" in error.details:
                    raise
                base = self._refreshed(target, base)
        raise errors.Conflict(f"{base.path!r} changes too often to be written")

    def _refreshed(self, target: _Target, old: FileStatus) -> FileStatus:
        """Return the current status of a file; raise `Conflict` if it no longer exists, or `old` is lost."""
        outcome, now = self._judge(target.path, old, yields=target.yields)
        if outcome is Outcome.SUPERSEDED:
            raise _SupersededError(now)
        if target.outcomes is not None:
            target.outcomes.add(outcome)
        return now

    def _judge(self, path: str, base: FileStatus, *, yields: Yielding | None) -> tuple[Outcome, FileStatus]:
        """Return the outcome of changes of `base`, and the current status. Raise `Conflict` if the file is unusable."""
        now = self._lookup(path)
        if now.inode != base.inode:
            raise errors.Conflict(f"{now.path!r} has been replaced by another file")
        if (outcome := outcome_of(self._facts(base, now, yields=yields))).is_stale:
            raise lost_error(now.path)
        footprint = yields.footprint if yields and outcome is Outcome.SUPERSEDED else None
        return Outcome.MERGED if footprint and not self.has_conflict(path, base, footprint) else outcome, now

    def has_conflict(self, path: str, base: FileStatus, footprint: Footprint) -> bool:
        """Return whether the changes of a file since `base` may conflict with uncommitted ones."""
        return footprint.conflicts_with(self._core.ask(m.SummarizeEdits(path, base.version), m.EditSummary))

    def facts(self, path: str, base: FileStatus) -> Facts:
        """Ask the masters what has become of a revision. The file may be gone."""
        now = None
        with contextlib.suppress(*GONE):
            now = self._lookup(path)
        return self._facts(base, now, yields=None)

    def _facts(self, base: FileStatus, now: FileStatus | None, *, yields: Yielding | None) -> Facts:
        is_rejected = self._write_back.is_rejected(base.version)
        was_lost = not is_rejected and is_lost(self._core, base, now)
        return Facts(base, now, is_rejected=is_rejected, is_lost=was_lost, yields=yields)

    def is_tail_lost(self, serial: int) -> bool:
        """Return whether a restore of the masters has lost the tail with this serial number."""
        return is_number_lost(self._core, serial)

    def append_to(self, path: str, base: FileStatus, data: bytes, mtime_ns: int) -> FileStatus:
        """Append bytes atomically, as new extents."""
        mtime_ns = _Target(path, mtime_ns=mtime_ns).mtime_after(base)
        commit = m.AppendExtents(NO_CALL, path, (), (), inode=base.inode, mtime_ns=mtime_ns, seen=revision_of(base))
        is_small = len(data) <= self._write_back.file_size_max
        if is_small and isinstance(reply := self._write_back.defer(commit, data), m.StatReply):
            return reply.status
        return self._core.upload.store(opened(data), commit, 0)

    def _store(
        self, target: _Target, parts: Iterable[Part], base: FileStatus
    ) -> tuple[tuple[NewChunk, ...], tuple[NewExtent, ...]]:
        def store(data: memoryview) -> NewChunk:
            if target.is_small:
                return self._core.upload.store_small_file(data, base.path, base.replication)
            return self._core.upload.store_pack(data, base.path, base.replication, Cancellation())

        return store_parts(parts, target.rules, target.chunk_size, store)
