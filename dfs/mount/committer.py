"""Stores the changes of open files in chunks, and commits them on top of the concurrent changes of other clients."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs import errors
from dfs.client.core import Core
from dfs.client.packs import PACK_SIZE
from dfs.client.parallel import Cancellation
from dfs.client.write.sources import opened
from dfs.client.write.upload import NO_CALL
from dfs.clock import Deadline
from dfs.feature_level import LEVEL_COMPACTION
from dfs.mount.changes import Changes
from dfs.mount.dirty_ranges import DirtyRanges, Part, Range, Region, group_nearby, join_sparse
from dfs.mount.handover.calls import CallJournal
from dfs.mount.path_adapter import PathAdapter
from dfs.mount.status import with_mtime
from dfs.mount.truncation import Erase, Extent, Layout, layout_of, resolve
from dfs.net import messages as m
from dfs.net.parts import (
    HOLE_NUMBER,
    KEPT_NUMBER,
    FileStatus,
    NewAttributes,
    NewChunk,
    NewExtent,
    PackedFile,
)

CONFLICTS_MAX: Final = 50  # retries of one commit; each conflict means that another client has made progress
GAP_SIZE_MAX: Final = 64 * 1024  # a run of zeros up to this size is stored as data, not as a hole


class Committed(NamedTuple):
    """The result of a commit. `is_alone`: no other client has changed the file since the commit's base version."""

    status: FileStatus
    is_alone: bool


class WholeFile(NamedTuple):
    """The complete new content and the attributes of a file, to replace the version `base`."""

    path: str
    base: FileStatus
    data: bytes
    attributes: NewAttributes


class _Target(NamedTuple):
    """The file that a commit changes. `mtime_ns` is the time of the last write; 0 means the time of the commit."""

    path: str
    chunk_size: int = 0
    mtime_ns: int = 0
    is_small: bool = False  # the commit replaces the whole content, which may be sent inline

    def mtime_after(self, base: FileStatus) -> int:
        """Return the mtime for a change of `base`. It must not hide a later write by another client."""
        return 0 if self.mtime_ns < min(base.mtime_ns, base.ctime_us * 1000) else self.mtime_ns


@dataclass(slots=True)
class _Stored:
    """Chunks that are stored but not committed, and the extents that they form."""

    chunks: list[NewChunk]
    extents: list[NewExtent]


class Committer:
    """Thread-safe. `lookup` and `set_attributes` are those of `MountClient`."""

    def __init__(
        self,
        core: Core,
        journal: CallJournal | None,
        adapter: PathAdapter,
        lookup: Callable[[str], FileStatus],
        set_attributes: Callable[..., FileStatus],
    ) -> None:
        self._core, self._journal, self._adapter = core, journal, adapter
        self._lookup, self._set_attributes = lookup, set_attributes

    def apply(self, path: str, wanted: Changes, chunk_size: int) -> Committed:
        """Store and commit the changes of a file.

        Concurrent changes by other clients survive outside the written ranges. A complete replacement of the content is
        atomic. Raise `Conflict` if the file no longer exists.
        """
        base, changes, new, mtime_ns, tried_size, emptied, is_cut_refused = wanted
        target = _Target(path, chunk_size, mtime_ns)
        try:
            pending = [] if self._journal is None else self._journal.pending  # if any, the previous daemon has checked
            if not pending and tried_size > changes.min_size:
                now = self._refreshed(path, base)
                base = now if now.size <= tried_size else base
            is_cut = changes.kept < base.size
            is_cut |= any(isinstance(call, m.Truncate) and call.size == changes.kept for call in pending)
            done = Committed(base, is_alone=True)
            whole = with_mtime(new, mtime_ns) if new.mtime_us is None else new
            is_forced = is_cut and emptied is None and not is_cut_refused
            tries = CONFLICTS_MAX if is_forced else 1
            try:
                if not changes.kept:
                    is_small = changes.size <= m.INLINE_FILE_SIZE_MAX and self._adapter.has_inodes
                    return self._replace(target._replace(is_small=is_small), base, changes.regions(), whole, tries)
                if is_cut:
                    done = Committed(self._truncate(target, base, changes.kept, tries), is_alone=False)
            except errors.Conflict:
                if is_forced:
                    raise
                done = Committed(self._refreshed(path, base), is_alone=False)  # another client wrote first
                if emptied is not None and not changes.kept:
                    status, is_complete = self._truncate_late(target, emptied, changes, whole)
                    done = Committed(status, is_alone=False)
                    if is_complete:
                        return done
            groups = group_nearby(changes.regions())
            for regions in join_sparse(groups) if self._may_join(pending) else groups:
                done = self._write_regions(target, done, regions, changes.kept)
            if new != NewAttributes():
                status = self._set_attributes(path, new, follow_symlinks=False, inode=base.inode)
                done = Committed(status, done.is_alone and status.version == done.status.version)
            return done
        except errors.NotFound:
            raise errors.Conflict(f"{base.path!r} no longer exists, so its changes cannot be committed") from None

    def commit_files(self, files: Sequence[WholeFile], chunk_size: int) -> m.CommitFilesReply:
        """Store non-empty files of one replication factor in shared chunks, and commit them with one call.

        A very small file gets its own inline chunk, so that reading it needs no chunk server.
        """
        replication, name = files[0].base.replication, f"{files[0].base.path} and {len(files) - 1} more files"
        inline_size_max = self._core.upload.inline_size_max(replication)
        buffers: list[bytearray] = []  # one per chunk
        shared: int | None = None  # the index of the buffer that is being filled
        packed = []
        for file in files:
            number, size = len(buffers), len(file.data)
            if size > inline_size_max:
                if shared is None or len(buffers[shared]) + size > min(chunk_size, PACK_SIZE):
                    shared = number
                number = shared
            if number == len(buffers):
                buffers.append(bytearray())
            extent = NewExtent(number, len(buffers[number]), size)
            packed.append(PackedFile(file.path, (extent,), version=file.base.version, attributes=file.attributes))
            buffers[number] += file.data
        chunks = [self._core.upload.store_pack(memoryview(data), name, replication, Cancellation()) for data in buffers]
        message = m.CommitFiles(NO_CALL, (), tuple(packed), replication, overwrite=True)
        return self._core.upload.commit(message, tuple(chunks), m.CommitFilesReply)

    def replay(self) -> m.Message | None:
        """Return the reply to the last recorded call of the current operation, resending it if it has none."""
        reply = None
        for message in [] if self._journal is None else self._journal.pending:
            reply, _ = self._core.calls.send(message, Deadline.after(self._core.timeout_s))
        return reply

    def _may_join(self, pending: list[m.Message]) -> bool:
        """Return whether one call may write several ranges. A replay must make the same calls as the first attempt."""
        writes = [call for call in pending if isinstance(call, m.WriteRange)]
        if not writes:
            return self._adapter.has_inodes  # which implies `LEVEL_KEPT_RANGES`
        return any(extent.chunk == KEPT_NUMBER for call in writes for extent in call.extents)

    def _truncate_late(
        self, target: _Target, emptied: Layout, changes: DirtyRanges, new: NewAttributes
    ) -> tuple[FileStatus, bool]:
        """Remove the bytes of `emptied` from a file that another client has changed since.

        Return the new status, and whether `changes` and `new` were committed in the same step.
        """
        for _ in range(CONFLICTS_MAX):
            try:
                now = self._traced_layout(target.path, emptied)
                plan = resolve(emptied, now)
                if isinstance(plan, Erase):
                    return self._erase(target, now.status, plan), False
                appended = self._read_regions(target, now.status, plan.appended, changes.size)
                regions = itertools.chain(changes.regions(), appended)
                return self._replace(target, now.status, regions, new, tries=1).status, True
            except errors.Conflict:
                self._refreshed(target.path, emptied.status)
        raise errors.Conflict(f"{emptied.status.path!r} changes too often to be truncated")

    def _traced_layout(self, path: str, old: Layout) -> Layout:
        """Return all extents of a file, without an open tail. Those that compaction has copied from the chunks of `old`
        are reported as ranges of these chunks."""
        now = layout_of(*self._core.download.extents(path, with_tail=False))
        origins = tuple({extent.handle for extent in old.extents if extent.handle})
        if not self._adapter.has_inodes and not self._core.has_feature_level(LEVEL_COMPACTION):
            return now
        return Layout(now.status, tuple(self._traced(now.extents, origins)))

    def _traced(self, extents: tuple[Extent, ...], origins: tuple[bytes, ...]) -> Iterator[Extent]:
        for start in range(0, len(extents), m.TRACED_EXTENTS_MAX):
            asked = extents[start : start + m.TRACED_EXTENTS_MAX]
            try:
                yield from map(Extent._make, self._core.ask(m.TraceExtents(asked, origins), m.TracedExtents).extents)
            except errors.LimitExceeded:
                if len(asked) == 1:
                    yield from asked
                else:
                    yield from self._traced(asked[: len(asked) // 2], origins)
                    yield from self._traced(asked[len(asked) // 2 :], origins)

    def _erase(self, target: _Target, status: FileStatus, plan: Erase) -> FileStatus:
        """Apply `plan` to the version of `status`; raise `Conflict` if the file has another one."""
        with contextlib.nullcontext() if self._journal is None else self._journal.unrecorded():
            for offset, length in plan.holes:
                status = self._punch_hole(target.path, status, offset, length)
            return self._truncate(target, status, plan.size, tries=1) if plan.size < status.size else status

    def _read_regions(self, target: _Target, status: FileStatus, source: Range, offset: int) -> Iterator[Region]:
        """Yield a range of the version of `status`, one chunk at a time, as regions that start at `offset`."""
        file, (start, length) = self._core.download.open(target.path), source
        if file.version != status.version:
            raise errors.Conflict(f"{status.path!r} changed while it was being truncated")
        for done in range(0, length, target.chunk_size):
            data = file.read_at(start + done, min(target.chunk_size, length - done))
            yield Region(offset + done, [Part(offset + done, len(data), memoryview(data))])

    def _replace(
        self, target: _Target, base: FileStatus, regions: Iterable[Region], new: NewAttributes, tries: int
    ) -> Committed:
        """Replace the content of a file with contiguous regions, atomically."""
        stored = _Stored([], [])
        for region in regions:
            self._store(stored, target, region.parts, base)
        chunks, extents = tuple(stored.chunks), tuple(stored.extents)
        message = m.CommitFile(NO_CALL, target.path, chunks, extents, base.replication, overwrite=True, attributes=new)

        def commit(base: FileStatus) -> FileStatus:
            return self._core.upload.commit(replace(message, version=base.version), chunks, m.StatReply).status

        return self._commit(target.path, base, commit, tries)

    def _write_regions(self, target: _Target, done: Committed, regions: list[Region], kept: int) -> Committed:
        """Write nearby regions: in one call with the bytes between them, unless another client changes the file."""
        if len(regions) > 1 and done.is_alone:
            with contextlib.suppress(errors.Conflict):
                if (replayed := self._replay_write(target, regions)) is not None:
                    return Committed(replayed, is_alone=True)
                if (merged := self._merge_regions(target.path, done.status, regions)) is not None:
                    return self._write(target, done, merged, tries=1)
            done = Committed(done.status, is_alone=False)
        for region in regions:
            done = self._write_region(target, done, region, kept)
        return done

    def _replay_write(self, target: _Target, regions: list[Region]) -> FileStatus | None:
        """Replay the previous daemon's merged write of these regions, if any. Others may have overwritten it since."""
        offset, last = regions[0].offset, regions[-1]
        length = last.offset + last.length - offset
        sent = None if self._journal is None else self._journal.pending_write(offset, length)
        if sent is None:
            return None
        return self._core.change(lambda call: replace(sent, call=call, path=target.path), m.StatReply).status

    def _merge_regions(self, path: str, status: FileStatus, regions: list[Region]) -> Region | None:
        """Merge regions into one, filling the gaps from the version of `status`. Return None if those are unreadable,
        which must not prevent the commit."""
        file = self.open_range(path, range(regions[0].offset, regions[-1].offset))
        if file.version != status.version:
            raise errors.Conflict(f"{status.path!r} was changed by another client")
        ends = [region.offset + region.length for region in regions]
        gaps = [(end, after.offset - end) for end, after in zip(ends, regions[1:], strict=False)]
        try:
            found = file.read_ranges(gaps)
        except errors.DfsError:
            return None
        between = [Part(*gap, memoryview(data)) for gap, data in zip(gaps, found, strict=True)]
        parts = [part for region in regions for part in region.parts]
        return Region(regions[0].offset, sorted([*parts, *between], key=lambda part: part.offset))

    def _write_region(self, target: _Target, done: Committed, region: Region, kept: int) -> Committed:
        """Write one region. Its implicit zeros, which lie beyond `kept`, must not overwrite another client's data."""
        if not any(part.is_zero for part in region.parts):
            return self._write(target, done, region)
        if done.status.size <= kept:
            try:
                return self._write(target, done, region, tries=1)
            except errors.Conflict:
                done = Committed(self._refreshed(target.path, done.status), is_alone=False)
        for written in region.written():
            done = self._write(target, done, written)
        return self._extend(target, done, region.offset + region.length)

    def _extend(self, target: _Target, done: Committed, size: int) -> Committed:
        """Extend a file to at least `size` bytes."""
        for _ in range(CONFLICTS_MAX):
            if done.status.size >= size:
                return done
            try:
                return Committed(self._truncate(target, done.status, size, tries=1), is_alone=False)
            except errors.Conflict:
                done = Committed(self._refreshed(target.path, done.status), is_alone=False)
        raise errors.Conflict(f"{done.status.path!r} changes too often to be extended")

    def _write(self, target: _Target, done: Committed, region: Region, tries: int = CONFLICTS_MAX) -> Committed:
        """Store one region and commit it with one call."""
        stored = _Stored([], [])
        self._store(stored, target, region.parts, done.status)
        content = target.path, region.offset, tuple(stored.chunks), tuple(stored.extents)

        def commit(base: FileStatus) -> FileStatus:
            message = m.WriteRange(NO_CALL, *content, base.version, mtime_ns=target.mtime_after(base))
            return self._core.upload.commit(message, message.chunks, m.StatReply).status

        status, is_alone = self._commit(target.path, done.status, commit, tries)
        merged = self._core.merged(target.path, status)
        return Committed(merged, is_alone and done.is_alone and merged is status)

    def _truncate(self, target: _Target, base: FileStatus, size: int, tries: int = CONFLICTS_MAX) -> FileStatus:
        def commit(base: FileStatus) -> FileStatus:
            message = m.Truncate(NO_CALL, target.path, size, base.version, target.mtime_after(base))
            return self._core.change(lambda call: replace(message, call=call), m.StatReply).status

        return self._commit(target.path, base, commit, tries).status

    def truncate_version(self, path: str, base: FileStatus, size: int) -> None:
        """Truncate a file that still has the version of `base`; raise `Conflict` otherwise."""
        self._truncate(_Target(path), base, size, tries=1)

    def free_range(self, path: str, base: FileStatus, offset: int, length: int) -> FileStatus:
        """Turn a range of a file into a hole."""
        return self._commit(path, base, lambda now: self._punch_hole(path, now, offset, length)).status

    def _punch_hole(self, path: str, base: FileStatus, offset: int, length: int) -> FileStatus:
        hole = (NewExtent(HOLE_NUMBER, 0, length),)
        return self._core.change(
            lambda call: m.WriteRange(call, path, offset, (), hole, base.version), m.StatReply
        ).status

    def _commit(
        self, path: str, base: FileStatus, commit: Callable[[FileStatus], FileStatus], tries: int = CONFLICTS_MAX
    ) -> Committed:
        """Call `commit` with the file's current version, and retry if another client changes the file first."""
        for attempt in range(tries):
            try:
                return Committed(commit(base), is_alone=not attempt)
            except errors.Conflict:  # possible with the current version too: a replayed call gets its recorded reply
                base = self._refreshed(path, base)
        raise errors.Conflict(f"{base.path!r} changes too often to be written")

    def _refreshed(self, path: str, old: FileStatus) -> FileStatus:
        """Return the current status of a file; raise `Conflict` if it no longer exists."""
        now = self._lookup(path)
        if now.inode != old.inode:
            raise errors.Conflict(f"{now.path!r} has been replaced by another file")
        return now

    def append_to(self, path: str, base: FileStatus, data: bytes, mtime_ns: int) -> FileStatus:
        """Append bytes atomically, as new extents."""
        mtime_ns = _Target(path, mtime_ns=mtime_ns).mtime_after(base)
        commit = m.AppendExtents(NO_CALL, path, (), (), inode=base.inode, mtime_ns=mtime_ns)
        return self._core.merged(path, self._core.upload.store(opened(data), commit, 0))

    def _store(self, stored: _Stored, target: _Target, parts: Iterable[Part], base: FileStatus) -> None:
        """Store consecutive parts in chunks: long ones without copying, short ones concatenated."""
        short = bytearray()

        def store(data: memoryview | bytearray) -> None:
            for start in range(0, len(data), target.chunk_size):
                piece = memoryview(data)[start : start + target.chunk_size]
                stored.extents.append(NewExtent(len(stored.chunks), 0, len(piece)))
                if target.is_small:
                    stored.chunks.append(self._core.upload.store_small_file(piece, base.path, base.replication))
                else:
                    stored.chunks.append(
                        self._core.upload.store_pack(piece, base.path, base.replication, Cancellation())
                    )

        for part in parts:
            is_kept = part.data is None and not part.is_zero
            if part.length <= GAP_SIZE_MAX and not is_kept:
                short += bytes(part.length) if part.data is None else part.data
                continue
            if short:
                store(short)
                short = bytearray()
            if part.data is not None:
                store(part.data)
            else:
                stored.extents.append(NewExtent(KEPT_NUMBER if is_kept else HOLE_NUMBER, 0, part.length))
        if short:
            store(short)
