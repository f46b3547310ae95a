"""Commits a delayed truncation of a file that another client has changed, by comparing extents.

It serves a file whose edits the masters have dropped or that has too many, and a truncation that is committed again.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence

from dfs import errors
from dfs.client.core import Core
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.dirty_ranges import DirtyRanges, Part, Range
from dfs.mount.commit.commit_plan import CONFLICTS_MAX, uncommitted
from dfs.mount.commit.truncation.extent_comparison import Erase, Replace, resolve, resolve_again
from dfs.mount.commit.truncation.steps import LateTruncation, Steps, Truncated
from dfs.mount.layout import Extent, Layout, layout_of
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, FileStatus, NewExtent
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class TruncationByExtents:
    """Tells the old bytes from those of other clients by comparing the file's extents with the recorded ones."""

    def __init__(self, core: Core, late: LateTruncation, steps: Steps) -> None:
        self._core, self._late, self._steps = core, late, steps
        history = late.history
        self._old = history.emptied if history.truncated is None else None  # the bytes that are still to be removed

    def commit(self, now: FileStatus) -> Truncated:
        """Apply the truncation to a file whose current status is `now`."""
        if self._old is None:
            return Truncated(now)
        status, has_parts = self._compare_and_commit(self._old, resolve)
        return Truncated(status, has_parts and self._late.is_complete)

    def repeat(self, copied: Layout) -> Truncated:
        """Put the data in front of the appends that an earlier commit of the truncation has `copied`."""
        status, has_parts = self._compare_and_commit(copied, resolve_again)
        if not has_parts:
            self.save_overwritten()
        return Truncated(status, has_parts and self._late.is_complete)

    def save_overwritten(self, committed: Sequence[Range] = ()) -> None:
        """Store the bytes that the remaining writes replace in the trash, at their offsets, unless all are zeros."""
        file, old = self._core.download.open(self._late.path), DirtyRanges(0)
        parts = (part for part in uncommitted(self._late.ranges, committed) if not part.is_zero)
        spans = [(part.offset, part.length) for part in parts if part.offset < file.status.size]
        for (offset, _), data in zip(spans, file.read_ranges(spans), strict=True):
            if data.count(0) < len(data):
                old.write(offset, memoryview(data))
        if old.written and file.status.link_count:
            saved = self._steps.store_in_trash(file.status.path, "overwritten", file.status, old, self._late.chunk_size)
            log.warning("mount_bytes_overwritten", path=file.status.path, saved_as=saved)

    def _compare_and_commit(
        self, emptied: Layout, resolver: Callable[[Layout, Layout], Replace | Erase]
    ) -> tuple[FileStatus, bool]:
        """Return the new status, and whether the parts were committed too."""
        core, late, steps = self._core, self._late, self._steps
        size = sum(part.length for part in late.parts)
        for _ in range(CONFLICTS_MAX):
            try:
                now = traced_layout(core, late.path, emptied)
                steps.refresh()
                if isinstance(plan := resolver(emptied, now), Erase):
                    with steps.unrecorded():
                        status = punch_holes(core, late.path, now.status, plan)
                        return (steps.truncate(status, plan.size) if status.size > plan.size else status), False
                moved = read_parts(core, late.path, now.status, plan.appended, size, late.chunk_size)
                return steps.replace(now.status, itertools.chain(late.parts, moved)), True
            except errors.Conflict:
                steps.refresh()
        raise errors.Conflict(f"{emptied.status.path!r} changes too often to be truncated")


def traced_layout(core: Core, path: str, old: Layout) -> Layout:
    """Return all extents of a file, without an open tail. Those that compaction has copied from the chunks of `old` are
    reported as ranges of these chunks."""
    now = layout_of(*core.download.extents(path, with_tail=False))
    origins = tuple({extent.handle for extent in old.extents if extent.handle})
    return Layout(now.status, tuple(_traced(core, now.extents, origins)))


def _traced(core: Core, extents: tuple[Extent, ...], origins: tuple[bytes, ...]) -> Iterator[Extent]:
    for start in range(0, len(extents), m.TRACED_EXTENTS_MAX):
        asked = extents[start : start + m.TRACED_EXTENTS_MAX]
        try:
            yield from map(Extent._make, core.ask(m.TraceExtents(asked, origins), m.TracedExtents).extents)
        except errors.LimitExceeded:
            if len(asked) == 1:
                yield from asked
            else:
                yield from _traced(core, asked[: len(asked) // 2], origins)
                yield from _traced(core, asked[len(asked) // 2 :], origins)


def has_only_grown(core: Core, path: str, old: Layout) -> bool:
    """Return whether the extents show nothing but appends to `old`."""
    return not isinstance(resolve(old, traced_layout(core, path, old)), Erase)


def punch_holes(core: Core, path: str, status: FileStatus, plan: Erase) -> FileStatus:
    """Punch the holes of `plan` into the revision of `status`; raise `Conflict` if the file has another one."""
    for offset, length in plan.holes:
        message = m.WriteRange(NO_CALL, path, offset, (), (NewExtent(HOLE_NUMBER, 0, length),), status.version)
        status = core.upload.commit(message, (), m.StatReply).status
    return status


def read_parts(core: Core, path: str, status: FileStatus, source: Range, offset: int, size_max: int) -> Iterator[Part]:
    """Yield a range of the revision of `status` as parts of up to `size_max` bytes that start at `offset`."""
    file, (start, length) = core.download.open(path), source
    if file.version != status.version:
        raise errors.Conflict(f"{status.path!r} changed while it was being truncated")
    for done in range(0, length, size_max):
        data = file.read_at(start + done, min(size_max, length - done))
        yield Part(offset + done, len(data), memoryview(data))
