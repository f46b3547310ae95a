"""The three calls with which a commit changes the content of a file: replace it, write a range, and truncate it.

Data is stored in chunks first, and the call then makes those chunks a part of the file. Each call names the revision
that it expects. If another client has changed the file, the call fails with `Conflict`, and is repeated on the current
revision until it has used up its `tries`. `attempt.py` decides which calls a commit needs, and in which order.

One call can carry several written ranges, with gaps of unchanged bytes between them (`commit_plan.py`). A *kept* gap is
an extent that tells the masters to leave those bytes as they are. A *filled* gap is read from the file and stored again
with the data, so that many small writes do not split the file into many extents.
"""

from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from dfs import errors
from dfs.client.parallel import Cancellation
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.dirty_ranges import DirtyRanges, Part, Range
from dfs.mount.commit.calls.revision_checks import RevisionChecks
from dfs.mount.commit.calls.shared_chunks import store_parts
from dfs.mount.commit.calls.target import Target, mtime_for_change
from dfs.mount.commit.changes import Committed
from dfs.mount.commit.commit_plan import CONFLICTS_MAX, Write, plan_safe_writes, plan_writes, uncommitted
from dfs.mount.remote.client import MountClient
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes, NewChunk, NewExtent


class ContentCalls:
    """Makes the calls of a commit. Thread-safe.

    A method that takes `done`, the result of the commit's earlier calls, returns the result after its own calls.
    `done.is_alone` stays true for as long as no other client can have changed the file during the commit.
    """

    def __init__(self, client: MountClient, checks: RevisionChecks) -> None:
        self._core = client.core
        self._checks = checks
        self.set_attributes = client.set_attributes  # the last call of a commit; it expects no revision

    # --- replacing and truncating ---------------------------------------------------------------------------

    def replace_content(
        self,
        target: Target,
        base: FileStatus,
        parts: Iterable[Part],
        attributes: NewAttributes,
        tries: int,
        emptied_revision: int = 0,
    ) -> Committed:
        """Replace the content of a file with contiguous parts, atomically.

        With `emptied_revision`, replace only the bytes of that revision (`CommitFile.emptied_version`).
        """
        chunks, extents = self._store(target, parts, base)

        def send(expected: FileStatus, accepts_later: bool) -> FileStatus:
            message = m.CommitFile(
                call=NO_CALL,
                path=target.path,
                chunks=chunks,
                extents=extents,
                replication=base.replication,
                overwrite=not target.is_new,
                attributes=attributes,
                version=expected.version,
                accepts_later=accepts_later,
                emptied_version=emptied_revision,
            )
            return self._core.upload.commit(message, chunks, m.StatReply).status

        return self.retry_conflicts(target, base, send, tries)

    def truncate(self, target: Target, base: FileStatus, size: int, tries: int = CONFLICTS_MAX) -> FileStatus:
        """Shorten a file to `size` bytes, or extend it with a hole."""

        def send(expected: FileStatus, accepts_later: bool) -> FileStatus:
            message = m.Truncate(
                call=NO_CALL,
                path=target.path,
                size=size,
                version=expected.version,
                mtime_ns=mtime_for_change(expected, target.mtime_ns),
                accepts_later=accepts_later,
            )
            return self._core.change(lambda call: replace(message, call=call), m.StatReply).status

        return self.retry_conflicts(target, base, send, tries).status

    # --- writing ranges -------------------------------------------------------------------------------------

    def write_ranges(
        self, target: Target, done: Committed, ranges: DirtyRanges, committed: Sequence[Range]
    ) -> Committed:
        """Write the parts of `ranges` that lie outside the `committed` ranges."""
        for write in plan_writes(uncommitted(ranges, committed), target.rules):
            done = self._write_planned(target, done, write)
        return done

    def _write_planned(self, target: Target, done: Committed, write: Write) -> Committed:
        """Write with one call, unless its filled gaps or its zeros would overwrite the data of another client."""
        first_zeros = next((part for part in write.parts if part.is_zero), None)
        if first_zeros is None and not write.filled:
            return self._write(target, done, write.parts)

        # Zeros overwrite nothing if they lie beyond the end of the file. That, like the content of the gaps, holds for
        # only the current revision, so the call has one try.
        are_zeros_safe = first_zeros is None or done.status.size <= first_zeros.offset
        are_gaps_safe = done.is_alone or not write.filled
        if are_zeros_safe and are_gaps_safe:
            # The masters leave these ranges out of their record of edits. Otherwise, another client's delayed
            # truncation would keep them as written data, and its failed changes could conflict with them.
            unwritten = list(write.filled)
            if first_zeros is not None:  # any later zeros that are stored do count as written
                unwritten.append((first_zeros.offset, first_zeros.length))
            try:
                parts = self._fill(target.path, done.status, write)
                if parts is not None:
                    return self._write(target, done, parts, sorted(unwritten), tries=1)
            except errors.Conflict:
                done = Committed(self._checks.refresh(target, done.status), is_alone=False)
        return self._write_data_only(target, done, write)

    def _fill(self, path: str, status: FileStatus, write: Write) -> list[Part] | None:
        """Return the parts of a call with gaps filled from the revision of `status`, or None if that is unreadable."""
        if not write.filled:
            return write.parts
        first_offset, _ = write.filled[0]
        last_offset, last_length = write.filled[-1]
        file = self._core.download.open(path, range(first_offset, last_offset + last_length), retain=False)
        if file.version != status.version:
            raise errors.Conflict(f"{status.path!r} was changed by another client")
        try:
            contents = file.read_ranges(write.filled)
        except errors.DfsError:  # the caller then writes the data without the gaps
            return None
        gaps: dict[int, Part] = {}
        for (offset, length), data in zip(write.filled, contents, strict=True):
            padded = data.ljust(length, b"\0")  # another client may have truncated the file
            gaps[offset] = Part(offset, length, memoryview(padded))
        return [gaps.get(part.offset, part) for part in write.parts]

    def _write_data_only(self, target: Target, done: Committed, write: Write) -> Committed:
        """Write without filled gaps or zeros, in calls that are valid for any revision of the file."""
        for safe_write in plan_safe_writes(write.parts, target.rules):
            done = self._write(target, done, safe_write.parts)
        last_part = write.parts[-1]
        if last_part.is_zero:
            return self._extend(target, done, last_part.end)
        return done

    def _extend(self, target: Target, done: Committed, size: int) -> Committed:
        """Extend a file to at least `size` bytes."""
        if done.status.size >= size:
            return done
        try:
            return Committed(self.truncate(target, done.status, size, tries=1), is_alone=False)
        except errors.Conflict:
            done = Committed(self._checks.refresh(target, done.status), is_alone=False)
            if done.status.size >= size:
                return done
            # A write that keeps the last byte extends the file too. Unlike a truncation, it is valid for any revision.
            kept_byte = Part(offset=size - 1, length=1)  # a part without data or zeros is a kept gap
            return self._write(target, done, [kept_byte])

    def _write(
        self,
        target: Target,
        done: Committed,
        parts: list[Part],
        unwritten: Sequence[Range] = (),
        tries: int = CONFLICTS_MAX,
    ) -> Committed:
        """Store contiguous parts and commit them with one call.

        `unwritten` has the ranges that are stored although the program has not written them: filled gaps and zeros.
        """
        chunks, extents = self._store(target, parts, done.status)

        def send(expected: FileStatus, accepts_later: bool) -> FileStatus:
            message = m.WriteRange(
                call=NO_CALL,
                path=target.path,
                offset=parts[0].offset,
                chunks=chunks,
                extents=extents,
                version=expected.version,
                mtime_ns=mtime_for_change(expected, target.mtime_ns),
                filled=tuple(unwritten),
                accepts_later=accepts_later,
            )
            return self._core.upload.commit(message, chunks, m.StatReply).status

        written = self.retry_conflicts(target, done.status, send, tries)
        return Committed(written.status, is_alone=written.is_alone and done.is_alone)

    # --- steps that the calls share -------------------------------------------------------------------------

    def _store(
        self, target: Target, parts: Iterable[Part], base: FileStatus
    ) -> tuple[tuple[NewChunk, ...], tuple[NewExtent, ...]]:
        """Store contiguous parts in new chunks. Return the chunks, and the extents that the parts form."""

        def store_chunk(data: memoryview) -> NewChunk:
            if target.is_small:
                return self._core.upload.store_small_file(data, base.path, base.replication)
            return self._core.upload.store_pack(data, base.path, base.replication, Cancellation())

        return store_parts(parts, target.rules, target.chunk_size, store_chunk)

    def retry_conflicts(
        self,
        target: Target,
        base: FileStatus,
        send: Callable[[FileStatus, bool], FileStatus],
        tries: int = CONFLICTS_MAX,
    ) -> Committed:
        """Call `send` with the revision `base`, and again with the current revision after each conflict.

        The second argument of `send` lets the masters accept any later revision too. Retries use it, so that a faster
        client cannot make them all fail. If the changes yield, it stays false: `RevisionChecks.refresh` must see each
        later revision, to decide whether that supersedes them.
        """
        for attempt in range(tries):
            is_retry = attempt > 0
            accepts_later = is_retry and not target.yields
            try:
                return Committed(send(base, accepts_later), is_alone=not is_retry)
            except errors.Conflict as error:  # even if `base` is current, when the journal replays a recorded conflict
                if "too_late" in error.details:  # the masters cannot merge a truncation, and a retry would not help
                    raise
                base = self._checks.refresh(target, base)
        raise errors.Conflict(f"{base.path!r} changes too often to be written")
