"""Commits a contested truncation, a delayed one of a file that another client has changed, by comparing extents.

The commit must remove the *old* bytes, which the file had when the program emptied it, and keep the other client's. The
mount recorded the file's extents at that time (`history.old_layout`). `extent_comparison` compares them with the
current ones, and returns `Replace` if others have only appended, or else `Erase`. The *parts* are the data that the
program has written since. `Replace` commits them too; after `Erase`, the caller writes them.

This is the fallback for when the masters cannot merge the truncation themselves. `by_edits` calls its methods:

1. A program empties a file that holds `old`, and another client appends `log`.
2. The mount commits before the program has written. `commit` leaves `log`, which becomes `history.stored_truncation`.
3. The program writes `new`. In the next commit, `insert_before_appends` leaves `newlog`.

Usually the data is there at step 2, and `commit` leaves `newlog` at once. If appends cannot be moved out of the way,
`save_overwritten` copies them to the trash before the data is written over them.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence

from dfs import errors
from dfs.client.core import Core
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.dirty_ranges import DirtyRanges, Part, Range
from dfs.mount.commit.commit_plan import CONFLICTS_MAX, uncommitted
from dfs.mount.commit.truncation.extent_comparison import Erase, Replace, resolve, resolve_insertion
from dfs.mount.commit.truncation.steps import ContestedTruncation, Steps, Truncated
from dfs.mount.layout import Extent, Layout, layout_of
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, FileStatus, NewExtent
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class TruncationByExtents:
    """Tells the old bytes from those of other clients by comparing the file's extents with the recorded ones."""

    def __init__(self, core: Core, contested: ContestedTruncation, steps: Steps) -> None:
        self._core = core
        self._contested = contested
        self._steps = steps
        is_committed = contested.history.stored_truncation is not None  # by an earlier commit, ahead of the data
        self._layout_to_remove = None if is_committed else contested.history.old_layout

    def commit(self, now: FileStatus) -> Truncated:
        """Remove the old bytes from a file whose current status is `now`."""
        if self._layout_to_remove is None:  # the caller writes the data as usual
            return Truncated(now)
        status, has_sent_parts = self._compare_and_commit(self._layout_to_remove, resolve)
        return Truncated(status, is_complete=has_sent_parts and self._contested.is_complete)

    def insert_before_appends(self, stored_truncation: Layout) -> Truncated:
        """Put the data in front of the other clients' appends, which an earlier commit of the truncation has kept."""
        status, has_sent_parts = self._compare_and_commit(stored_truncation, resolve_insertion)
        if not has_sent_parts:
            self.save_overwritten()
        return Truncated(status, is_complete=has_sent_parts and self._contested.is_complete)

    def save_overwritten(self, committed: Sequence[Range] = ()) -> None:
        """Save to the trash what the writes outside the `committed` ranges will overwrite, unless it is all zeros."""
        file = self._core.download.open(self._contested.path)
        spans = [
            (part.offset, part.length)
            for part in uncommitted(self._contested.ranges, committed)
            if not part.is_zero and part.offset < file.status.size
        ]
        overwritten = DirtyRanges(size=0)
        for (offset, _), data in zip(spans, file.read_ranges(spans), strict=True):
            is_all_zeros = data.count(0) == len(data)
            if not is_all_zeros:
                overwritten.write(offset, memoryview(data))
        status = file.status
        is_deleted = not status.link_count
        if overwritten.written and not is_deleted:
            saved = self._steps.store_in_trash(
                status.path, "overwritten", status, overwritten, self._contested.chunk_size
            )
            log.warning("mount_bytes_overwritten", path=status.path, saved_as=saved)

    def _compare_and_commit(
        self, recorded: Layout, make_plan: Callable[[Layout, Layout], Replace | Erase]
    ) -> tuple[FileStatus, bool]:
        """Plan the truncation from the `recorded` and the current extents, and carry it out. Retry after a conflict.

        Return the new status, and whether the parts were committed too.
        """
        for _ in range(CONFLICTS_MAX):
            try:
                now = _traced_layout(self._core, self._contested.path, recorded)
                self._steps.refresh()  # it raises if the changes must no longer be applied
                plan = make_plan(recorded, now)
                if isinstance(plan, Erase):
                    return self._erase(now.status, plan), False
                return self._replace(now.status, plan), True
            except errors.Conflict:
                # A lost or replaced file raises `Conflict` too. Outside the `try`, that error ends the loop.
                self._steps.refresh()
        raise errors.Conflict(f"{recorded.status.path!r} changes too often to be truncated")

    def _erase(self, status: FileStatus, plan: Erase) -> FileStatus:
        """Remove the old bytes from the revision of `status`; raise `Conflict` if the file has another revision."""
        with self._steps.unrecorded():  # after a crash, the next daemon plans again instead of replaying these calls
            for offset, length in plan.holes:
                message = m.WriteRange(
                    call=NO_CALL,
                    path=self._contested.path,
                    offset=offset,
                    chunks=(),
                    extents=(NewExtent(HOLE_NUMBER, offset=0, length=length),),
                    version=status.version,
                )
                status = self._core.upload.commit(message, (), m.StatReply).status
            if status.size > plan.size:
                status = self._steps.truncate(status, plan.size)
        return status

    def _replace(self, status: FileStatus, plan: Replace) -> FileStatus:
        """Replace the revision of `status` with the parts, followed by a copy of the other clients' appends."""
        parts_end = sum(part.length for part in self._contested.parts)
        appended_parts = self._read_parts(status, plan.appended, new_offset=parts_end)
        return self._steps.replace(status, itertools.chain(self._contested.parts, appended_parts))

    def _read_parts(self, status: FileStatus, source: Range, new_offset: int) -> Iterator[Part]:
        """Yield a range of the revision of `status` as parts of up to one chunk, moved to start at `new_offset`."""
        file = self._core.download.open(self._contested.path)
        if file.version != status.version:
            raise errors.Conflict(f"{status.path!r} changed while it was being truncated")
        old_offset, length = source
        chunk_size = self._contested.chunk_size
        for position in range(0, length, chunk_size):
            data = file.read_at(old_offset + position, min(chunk_size, length - position))
            yield Part(new_offset + position, len(data), memoryview(data))


def has_only_grown(core: Core, path: str, old: Layout) -> bool:
    """Return whether the extents show nothing but appends to `old`."""
    plan = resolve(old, _traced_layout(core, path, old))
    return isinstance(plan, Replace)


def _traced_layout(core: Core, path: str, old: Layout) -> Layout:
    """Return the current extents of a file, without an open tail, in a form that can be compared with `old`.

    Extents that compaction has copied from the chunks of `old` are reported as ranges of those chunks.
    """
    status, located = core.download.extents(path, with_tail=False)
    now = layout_of(status, located)
    origins = tuple({extent.handle for extent in old.extents if not extent.is_hole})
    return Layout(status, tuple(_trace(core, now.extents, origins)))


def _trace(core: Core, extents: tuple[Extent, ...], origins: tuple[bytes, ...]) -> Iterator[Extent]:
    """Ask the masters to trace extents back to the chunks `origins`. Halve a request that exceeds their limits."""
    for start in range(0, len(extents), m.TRACED_EXTENTS_MAX):
        batch = extents[start : start + m.TRACED_EXTENTS_MAX]
        try:
            reply = core.ask(m.TraceExtents(batch, origins), m.TracedExtents)
        except errors.LimitExceeded:
            if len(batch) == 1:  # it stays untraced
                yield from batch
            else:
                middle = len(batch) // 2
                yield from _trace(core, batch[:middle], origins)
                yield from _trace(core, batch[middle:], origins)
        else:
            yield from map(Extent._make, reply.extents)
