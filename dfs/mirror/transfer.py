"""Carry out the steps of a plan: copy the data of several batches concurrently, and commit the batches in order.

The data of a batch becomes one chunk.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs import paths
from dfs.client.diff.pages import changed_ranges
from dfs.client.parallel import Cancellation, in_order
from dfs.client.write.upload import NO_CALL
from dfs.mirror.drafts import Drafts, draft_attributes
from dfs.mirror.plan import Edit, Step, Write, attributes_of, put_directory
from dfs.mirror.reader import SourceReader, grouped
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.net.attributes import xattrs_size
from dfs.net.parts import HOLE_NUMBER, KEPT_EXTENTS_MAX, KEPT_NUMBER, FileStatus, NewChunk, NewExtent
from dfs.small_data import PACK_SIZE

CONCURRENT_BATCHES: Final = 3  # each holds up to one chunk in memory
WHOLE_SIZE_MAX: Final = 32 * 1024  # bytes; a changed file up to this size is not worth a request for its ranges
SLICES_PER_BATCH: Final = 16  # under a bandwidth limit, this bounds the time that an interruption loses
EXTENTS_PER_CHANGE: Final = 2 * KEPT_EXTENTS_MAX
_DATA: Final = 0  # the number of a batch's chunk


class _Item(NamedTuple):
    """A change, and the ranges of the source's file that its data extents stand for."""

    change: m.PulledChange
    weight: int  # an ordinary change has 1
    path: str = ""
    status: FileStatus | None = None
    ranges: Sequence[range] = ()

    @property
    def size(self) -> int:
        return sum(map(len, self.ranges))


@dataclass(kw_only=True)
class Transfer:
    """The steps of one pull, which has begun with `serial`."""

    source: Site
    target: Site
    reader: SourceReader
    snapshot_path: str  # at the source
    base_path: str
    drafts: Drafts
    chunk_size: int
    replication: int
    serial: int

    def apply(self, steps: Iterable[Step]) -> None:
        """Return when all steps are committed."""
        items = (item for step in steps for item in self._items(step))
        limits = m.PULLED_CHANGES_MAX, min(PACK_SIZE, self._batch_size)
        batches, cancellation = grouped(items, lambda item: (item.weight, item.size), limits), Cancellation()
        store = partial(self._store, cancellation)
        stored = in_order(store, batches, cancellation, workers=CONCURRENT_BATCHES, window=CONCURRENT_BATCHES)
        with closing(stored):
            for changes, chunks in stored:
                request = m.ApplyPull(NO_CALL, self.target.directory, self.serial, changes, (), self.replication)
                reply = self.target.core.upload.commit(request, chunks, m.PullReply)
                self.serial = reply.serial
                if (failure := reply.failure) is not None:
                    text = f"cannot pull {paths.shown(changes[failure.index].path or '.')}: {failure.text}"
                    raise m.ErrorReply(failure.code, text).error()

    @property
    def _batch_size(self) -> int:
        return min(self.chunk_size, SLICES_PER_BATCH * self.reader.slice_size)

    # --- from steps to changes

    def _items(self, step: Step) -> Iterator[_Item]:
        if isinstance(step, Edit):
            yield _Item(step.change, _weight(step.change, step.link_count))
            return
        entry, status, path = step.entry, step.entry.status, paths.join(self.snapshot_path, step.path)
        draft, start = self.drafts.take(step)
        limits = EXTENTS_PER_CHANGE, self._batch_size
        groups = grouped(self._runs(step, path, start), lambda run: (1, len(run[1]) * (run[0] == _DATA)), limits)
        for runs in groups if status.extent_count else [[]]:
            is_first, is_last = not runs or not runs[0][1].start, not runs or runs[-1][1].stop == status.size
            if is_first and not is_last:
                yield from self._items(put_directory(self.drafts.directory))
            change = m.PulledChange(
                m.PullAction.FILE,
                path=step.path if is_last else draft,
                source="" if is_first else draft,
                attributes=attributes_of(status) if is_last else draft_attributes(step),
                link=status.link,
                content_id=entry.content_id,
                extents=tuple([NewExtent(number, 0, len(run)) for number, run in runs]),
                donor=step.donor,
                donor_content_id=(step.earlier or step).entry.content_id,
            )
            ranges = [run for number, run in runs if number == _DATA]
            yield _Item(change, _weight(change, step.link_count), path, status, ranges)

    def _runs(self, write: Write, path: str, start: int) -> Iterator[tuple[int, range]]:
        """Divide a file from `start` on into data, holes and kept ranges. No data exceeds the size of a batch."""
        for changed in self._changed_ranges(write, path, start):
            if start < changed.offset:
                yield KEPT_NUMBER, range(start, changed.offset)
            start = changed.offset + changed.length
            number, size = (HOLE_NUMBER, changed.length) if changed.is_hole else (_DATA, self._batch_size)
            for offset in range(changed.offset, start, size):
                yield number, range(offset, min(start, offset + size))
        if start < write.entry.status.size:
            yield KEPT_NUMBER, range(start, write.entry.status.size)

    def _changed_ranges(self, write: Write, path: str, start: int) -> Iterable[m.ChangedRange]:
        status, earlier = write.entry.status, write.earlier
        if write.donor and earlier is None:
            return ()
        if earlier is not None and status.size > WHOLE_SIZE_MAX:
            old_path, old_version = paths.join(self.base_path, earlier.path), earlier.entry.status.version
            return changed_ranges(self.source.core.ask, m.DiffFile(old_path, path, old_version, status.version, start))
        if status.hole_size:
            return changed_ranges(self.source.core.ask, m.DiffFile(path, path, 0, status.version, start))
        return [m.ChangedRange(start, status.size - start)]

    # --- data

    def _store(
        self, cancellation: Cancellation, batch: Sequence[_Item]
    ) -> tuple[tuple[m.PulledChange, ...], tuple[NewChunk, ...]]:
        """Copy the data of a batch into a new chunk; return the changes with their offsets in it, and the chunk."""
        data, offset = memoryview(bytearray(sum(item.size for item in batch))), 0
        for piece in self._read(batch, cancellation):
            data[offset : offset + len(piece)] = piece
            offset += len(piece)
        assert offset == len(data), f"{offset} of {len(data)} bytes were read"
        upload, name = self.target.core.upload, paths.join(self.target.directory, batch[0].change.path)
        chunks = (upload.store_pack(data, name, self.replication, cancellation),) if data else ()
        return tuple(_with_offsets(batch)), chunks

    def _read(self, batch: Sequence[_Item], cancellation: Cancellation) -> Iterator[bytes]:
        size_max = min(PACK_SIZE, self.reader.slice_size)
        files = [(item, item.status) for item in batch if item.status is not None and item.ranges]
        for is_whole, group in groupby(files, key=lambda file: file[0].size == file[1].size <= size_max):
            if is_whole:
                yield from self.reader.read_files({item.path: status for item, status in group}, cancellation)
            else:
                for item, status in group:
                    yield from self.reader.read_ranges(item.path, status, item.ranges, cancellation)


def _weight(change: m.PulledChange, link_count: int) -> int:
    """Estimate the masters' work and the size in the log."""
    size = len(change.path) + len(change.source) + len(change.donor) + len(change.link)
    if change.attributes is not None and change.attributes.xattrs:
        size += xattrs_size((name, value or b"") for name, value in change.attributes.xattrs)
    return 1 + size // 512 + link_count // 4 + len(change.extents) // 2


def _with_offsets(batch: Sequence[_Item]) -> Iterator[m.PulledChange]:
    offset = 0
    for item in batch:
        extents = []
        for extent in item.change.extents:
            extents.append(replace(extent, offset=offset) if extent.chunk == _DATA else extent)
            offset += extent.length if extent.chunk == _DATA else 0
        yield replace(item.change, extents=tuple(extents))
