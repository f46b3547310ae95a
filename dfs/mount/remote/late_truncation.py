"""Finds and erases the bytes that a delayed truncation removes, in a file that other clients have changed since.

dfs.mount.changes.truncation has the rules. The other clients may keep writing, so each step depends only on the extents
of its own range. If those change, the range is halved, until its steps are short enough to succeed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from dfs import errors
from dfs.client.core import Core
from dfs.client.write.upload import NO_CALL
from dfs.clock import SYSTEM_CLOCK
from dfs.feature_level import LEVEL_COMPACTION
from dfs.mount.changes.commit_plan import CONFLICTS_MAX, SMALL_GAP_SIZE_MAX, Rules, Write, plan_writes
from dfs.mount.changes.dirty_ranges import Part, Range
from dfs.mount.changes.shared_chunks import Copy, sources_of
from dfs.mount.changes.truncation import (
    Erase,
    Extent,
    Layout,
    Replace,
    as_extents,
    extents_in,
    layout_of,
    old_ranges,
    partial_layout,
    resolve,
)
from dfs.mount.remote.gaps import fill_gaps, locations
from dfs.mount.remote.lost_versions import is_distant
from dfs.net import messages as m
from dfs.net.messages.relocations import IF_EXTENTS_MAX, ZEROS
from dfs.net.parts import FileStatus, NewChunk, NewExtent

SPLITS_MAX: Final = 500  # of ranges, in one commit; a later commit continues with the bytes that are left

TOO_BUSY: Final = errors.Template("{path!r} changes too often to be truncated")
UNTRACEABLE: Final = errors.Template(
    "{path!r} cannot be truncated, because the masters no longer know which of its bytes another client has written "
    "since; open the file again"
)

IfExtents = tuple[m.ChunkSpan, ...] | None


def _span(write: Write) -> range:
    return range(write.parts[0].offset, write.parts[-1].end)


def _if_extents(layout: Layout, span: range) -> IfExtents:
    """Return the precondition that a range is as in `layout`."""
    found = tuple((handle or ZEROS, offset, length) for handle, offset, length in extents_in(layout, span))
    return found if 0 < len(found) <= IF_EXTENTS_MAX else None


class LateTruncation:
    """The truncation of the version `emptied`. Not thread-safe.

    `refresh` raises `Conflict` if the file is gone, or that version is lost. `store` stores contiguous parts.
    """

    def __init__(
        self,
        core: Core,
        path: str,
        emptied: Layout,
        *,
        refresh: Callable[[], object],
        store: Callable[[list[Part], Rules], tuple[tuple[NewChunk, ...], tuple[NewExtent, ...]]],
        may_keep: bool,
    ) -> None:
        self._core, self._path, self._emptied, self._refresh, self._store = core, path, emptied, refresh, store
        self._dense, self._sparse = Rules(SMALL_GAP_SIZE_MAX, may_keep), Rules(0, may_keep)
        self._origins = frozenset(extent.handle for extent in emptied.extents if extent.handle)
        self._may_trace = may_keep or core.has_feature_level(LEVEL_COMPACTION)
        self._last = emptied.status
        self._holes: list[Range] = []  # all old bytes before `_examined`
        self._examined = 0
        self._is_doubtful = False  # the last trace may have taken a copy for new data

    def plan(self) -> tuple[FileStatus, Replace | Erase, IfExtents]:
        """Return the current status, how to truncate that version, and the precondition of the first call.

        After an `Erase`, another call examines only the end of the file that was to be cut off.
        """
        seen = self._locate(span := range(self._examined, self._emptied.status.size + 1))
        plan = resolve(self._emptied, self._traced(seen, span))
        if isinstance(plan, Erase):
            self._require_certain()
            self._holes += plan.holes
            self._examined, span = max(self._examined, plan.size), range(plan.size, span.stop)
        elif self._is_doubtful and self._may_be_gap(plan.appended):
            self._require_certain()
        return seen.status, plan, _if_extents(seen, span)

    def erase(self) -> None:
        """Write zeros over the old bytes that are left in the holes of all plans."""
        spans, splits = [_span(write) for write in self._writes(self._holes)], 0
        while spans:
            seen = self._locate(span := spans.pop())
            left = old_ranges(self._emptied, self._traced(seen, span))
            self._require_certain()
            for write in self._writes(left):
                if not self._write_zeros(seen, write):
                    if (splits := splits + 1) > SPLITS_MAX:
                        raise errors.Conflict(TOO_BUSY(path=seen.status.path))
                    middle = len(failed := _span(write)) // 2
                    spans += [half for half in (failed[:middle], failed[middle:]) if half]

    # --- finding the old bytes ------------------------------------------------------------------------------

    def _locate(self, span: range) -> Layout:
        """Return the current version without an open tail, and its extents in `span`."""
        found = layout_of(*self._core.download.extents(self._path, span, with_tail=False))
        last, now = self._last, found.status
        if now.inode != last.inode or now.version < last.version or is_distant(last, now):
            self._refresh()
        self._last = now
        return partial_layout(now, span.start, found.extents)

    def _traced(self, layout: Layout, span: range) -> Layout:
        """Report the bytes in `span` that were copied from the old chunks as ranges of those chunks."""
        extents, self._is_doubtful = extents_in(layout, span), False
        if not self._may_trace or all(not extent.handle or extent.handle in self._origins for extent in extents):
            return layout
        return partial_layout(layout.status, span.start, tuple(self._trace(extents)))

    def _trace(self, extents: tuple[Extent, ...]) -> Iterator[Extent]:
        for start in range(0, len(extents), m.TRACED_EXTENTS_MAX):
            asked = extents[start : start + m.TRACED_EXTENTS_MAX]
            try:
                reply = self._core.ask(m.TraceExtents(asked, tuple(self._origins)), m.TracedExtents)
            except errors.LimitExceeded:
                if len(asked) == 1:
                    handle, offset, length = asked[0]
                    if not (half := length // 2):
                        raise
                    asked = Extent(handle, offset, half), Extent(handle, offset + half, length - half)
                yield from self._trace(asked[: len(asked) // 2])
                yield from self._trace(asked[len(asked) // 2 :])
                continue
            if reply.complete_ms is not None:
                self._is_doubtful |= not 0 <= SYSTEM_CLOCK.wall_ms() - self._emptied.asked_ms < reply.complete_ms
            for handle, offset, length in reply.extents:
                yield Extent(b"" if handle == ZEROS else handle, offset, length)

    def _may_be_gap(self, appended: Range) -> bool:
        """Return whether what looks like an append may be the zeros before a write beyond the end."""
        start, length = appended
        return length > 0 and not any(self._core.download.open(self._path, range(start, start + 1)).read_at(start, 1))

    def _require_certain(self) -> None:
        if self._is_doubtful:
            raise errors.Conflict(UNTRACEABLE(path=self._last.path))

    # --- erasing them ---------------------------------------------------------------------------------------

    def _writes(self, holes: list[Range]) -> Iterator[Write]:
        return plan_writes((Part(*hole, is_zero=True) for hole in holes), self._dense)

    def _write_zeros(self, seen: Layout, write: Write) -> bool:
        """Return False if the range of `write` is no longer as in `seen`. Part of it may be erased then."""
        if write.filled:
            with suppress(errors.DfsError):  # holes fragment the file, but need no space
                file = self._core.download.open(self._path, span := _span(write))
                if as_extents(locations(file, [(span.start, len(span))])) != extents_in(seen, span):
                    return False
                if (filled := fill_gaps(file, write)) is not None:
                    parts, copies = filled
                    return self._commit(seen, Write(parts, []), self._dense, copies)
        zeros = (part for part in write.parts if part.is_zero)
        return all(self._commit(seen, holes, self._sparse) for holes in plan_writes(zeros, self._sparse))

    def _commit(self, seen: Layout, write: Write, rules: Rules, copies: Sequence[Copy] = ()) -> bool:
        """Return as `_write_zeros`. Before feature level 5, a change outside the range causes a retry."""
        span, (chunks, extents) = _span(write), self._store(write.parts, rules)
        sources, if_extents = sources_of(span.start, extents, len(chunks), copies), _if_extents(seen, span)
        message = m.WriteRange(
            NO_CALL, self._path, span.start, chunks, extents, copied_from=sources, if_extents=if_extents
        )
        status = seen.status
        for _ in range(CONFLICTS_MAX):
            with suppress(errors.Conflict):
                self._core.upload.commit(replace(message, version=status.version), chunks, m.StatReply)
                return True
            if if_extents is None or _if_extents(now := self._locate(span), span) != if_extents:
                return False
            status = now.status
        raise errors.Conflict(TOO_BUSY(path=status.path))
