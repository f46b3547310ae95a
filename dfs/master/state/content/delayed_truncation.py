"""Computes the content of a file after a delayed truncation (`CommitFile.emptied_version`). Pure.

A mount commits `> file` together with the data that follows it, so that other clients do not see an empty file. The
truncation is nevertheless ordered at the time of the call: it removes the bytes of the emptied revision, and none that
were stored since. Written bytes stay at their offsets, under the new data. Appended bytes follow both.

Letting the last close win would lose the data that other clients have stored since the open. File delegations would
give an exact order, but cost another Raft entry per rewrite, and a dead holder would stall other clients.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from dfs.errors import Conflict, Unsupported
from dfs.master.state.content import extent_tree
from dfs.master.state.content.edits import Edit, EditKind, Edits
from dfs.master.state.content.extent_tree import Page, Piece
from dfs.master.state.content.extents import HOLE, Packable
from dfs.master.state.content.spans import Span, Spans
from dfs.paths import shown

STEPS_MAX: Final = 30_000  # edits and their spans that one truncation may follow
PIECES_MAX: Final = 12_000  # extents and pages of written bytes that it may keep, which takes about 0.25 s


class Survivors:
    """The bytes that were stored in a file since it had `size` bytes, and that it still has."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.spans = Spans()  # both written and appended
        self.end = 0  # the size that the file would have without its old bytes and without `appended_size`
        self.appended_size = 0  # at the end of the file
        self.moved_count = 0  # spans, which count towards `STEPS_MAX`
        self._old_size = size  # or 0, once the old bytes are no longer all in place

    def apply(self, edit: Edit, size: int) -> None:
        """Follow an edit that has given the file `size` bytes."""
        appended_start = self.size - self.appended_size
        match edit.kind:
            case EditKind.APPEND:
                self.spans.add(self.size, size)
                self.appended_size = size - appended_start
            case EditKind.WRITE if edit.end > appended_start:  # the writer relies on the offsets of the appended bytes
                self.end, self.appended_size = size, 0
            case EditKind.RESIZE:
                self.spans.remove(size, self.size)
                is_inside = appended_start < size <= self.size
                self.end, self.appended_size = (self.end, size - appended_start) if is_inside else (size, 0)
                self._old_size = self._old_size if size >= self._old_size else 0
            case EditKind.DELAYED_TRUNCATION:
                self._move(self.size - edit.moved_size, size - edit.moved_size)
        for start, stop in edit.written:
            self.spans.add(start, stop)
        self.size, self.end = size, max(self.end, edit.end)

    def _move(self, source: int, target: int) -> None:
        """Follow a move of the end of the file from `source` to `target`."""
        self.settle()
        moved, shift = self.spans.remove(source, self.size), target - source
        self.spans.remove(target, source)
        self.moved_count += len(moved)
        for start, stop in moved:
            self.spans.add(start + shift, stop + shift)
        self.end = self.end + shift if self.end > source else min(self.end, target)
        if self.appended_size > self.size - source:  # those that have stayed in place now count as written
            self.end, self.appended_size = target, self.size - source

    def settle(self) -> None:
        """Count writes that begin at the old end of the file as appends: their writer has probably sought that end."""
        first, _ = next(iter(self.spans), (0, 0))
        if first == self._old_size > 0:
            self.end, self.appended_size = 0, self.size - first
        self._old_size = 0

    def admit(self, written: Sequence[Span], size: int) -> int:
        """Make room for a new content of `size` bytes, and return how many of these precede the appends.

        Its final hole alone moves no appends: their client may have truncated the file first, which leaves no edit if
        the size was the same.
        """
        start = self.size - self.appended_size
        if self.end == start < size and all(stop <= start for _, stop in written):
            if size <= self.size:
                return start
            self.appended_size = 0  # as for any extension beyond them
        self.end = max(self.end, size)
        return size


def survivors_of(edits: Edits, path: str, emptied_revision: int, revision: int, size: int) -> Survivors:
    """Return what was stored between `emptied_revision` and `revision`, which has `size` bytes."""
    later, revision, size, steps = edits.trace(emptied_revision, revision, size, STEPS_MAX)
    if steps > STEPS_MAX:
        raise _too_late(path)
    if revision < emptied_revision:
        raise Conflict(f"{shown(path)} has never had version {emptied_revision}")
    if revision > emptied_revision:
        if revision < edits.first_revision:
            raise Unsupported(f"{shown(path)} was changed before the upgrade to feature level 5")
        if edits.may_have_dropped(revision):
            raise _too_late(path)
        later.append((Edit(EditKind.WRITE, emptied_revision, 0, ((0, size),), size), size))  # it replaced everything
        size = 0
    survivors = Survivors(size)
    for edit, size in reversed(later):
        survivors.apply(edit, size)
        if steps + survivors.moved_count > STEPS_MAX:
            raise _too_late(path)
    survivors.settle()
    return survivors


def _too_late(path: str) -> Conflict:
    return Conflict(
        f"{shown(path)} cannot be truncated, because there have been too many writes since to tell which of its bytes "
        "are another client's; open the file again",
        too_late="yes",
    )


def data_spans(extents: Iterable[Packable]) -> Iterator[tuple[Span, Packable]]:
    """Yield the extents of a file that are not holes, each with its place."""
    offset = 0
    for extent in extents:
        handle, _, length = extent
        if handle != HOLE:
            yield (offset, offset + length), extent
        offset += length


def merged_content(path: str, root: Page, survivors: Survivors, extents: Sequence[Packable]) -> list[Piece]:
    """Return the `survivors` of the content `root` with admitted `extents`, whose holes keep written bytes."""
    appended_start, kept = root.size - survivors.appended_size, Spans(survivors.spans)
    placed: dict[Span, Sequence[Piece]] = {span: [extent] for span, extent in data_spans(extents)}
    for span in (*placed, (appended_start, root.size)):
        kept.remove(*span)
    count = 0
    for span in kept:
        placed[span] = extent_tree.cut(root, *span)
        if (count := count + len(placed[span])) > PIECES_MAX:
            raise _too_late(path)
    placed[survivors.end, survivors.end + survivors.appended_size] = extent_tree.cut(root, appended_start, root.size)
    pieces: list[Piece] = []
    offset = 0
    for start, stop in sorted(placed):
        if offset < start:
            pieces.append((HOLE, 0, start - offset))
        pieces += placed[start, stop]
        offset = stop
    return pieces
