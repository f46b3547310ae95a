"""Turn the steps of a plan into *items*: changes of bounded size, each with the ranges of the source that it needs.

A file is first described as a sequence of *runs*: data to send, holes, and bytes that the target already has. The
latter come from two kinds of files at the target:

- The *donor*, `write.donor`, is a copy of a file that the source still has, `write.earlier`, or else of the wanted
  file. The source's masters can therefore list the ranges that differ.
- A *basis* has no known original, and must be compared block by block (dfs.mirror.reuse). It is the file that the write
  replaces, `write.present`, or a draft of another revision, one of `draft.outdated`.

An `m.Donor` in a request can name either kind. The *base* is unrelated: it is the snapshot that both clusters have.

A *batch* is what one request commits (dfs.mirror.transfer). If the runs exceed one batch, the file takes several items.
All but the last extend a temporary file, its *draft* (dfs.mirror.drafts), and the last moves that into place.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final, NamedTuple

from dfs import paths
from dfs.client.diff.pages import changed_ranges
from dfs.errors import DfsError
from dfs.mirror.drafts import Drafts, draft_attributes, draft_removal
from dfs.mirror.entries import attributes_of
from dfs.mirror.reader import cut
from dfs.mirror.reuse import Basis, Matcher
from dfs.mirror.site import Site
from dfs.mirror.steps import Edit, Links, Write
from dfs.net import messages as m
from dfs.net.attributes import xattrs_size
from dfs.net.parts import HOLE_NUMBER, KEPT_EXTENTS_MAX, KEPT_NUMBER, FileStatus
from dfs.rules.grouping import grouped

WHOLE_SIZE_MAX: Final = 32 * 1024  # bytes; a changed file up to this size is not worth a request for its ranges
UNCOMPARED_SIZE_MAX: Final = 256 * 1024  # bytes; up to this size, a comparison with the replaced file is not worthwhile
JOINED_SIZE_MAX: Final = 64 * 1024 * 1024  # bytes that are compared before they are passed on
EXTENTS_PER_CHANGE: Final = 2 * KEPT_EXTENTS_MAX  # runs in one item: that many kept ones, with data between them
SIZE_PER_WEIGHT: Final = 512  # this many bytes of paths and attributes weigh as much as an ordinary change
RUNS_PER_WEIGHT: Final = 2  # this many runs weigh as much as an ordinary change
DATA: Final = 0  # the `Run.number` of data that is sent: the index of the batch's only chunk


class Run(NamedTuple):
    """A range of a file, which becomes one extent."""

    number: int  # DATA, HOLE_NUMBER, or KEPT_NUMBER for the bytes at the same offsets of a donor
    span: range
    donor: m.Donor | None = None  # None selects the donor of the change

    @property
    def data_size(self) -> int:
        return len(self.span) if self.number == DATA else 0


class Item(NamedTuple):
    """A change, to which `runs` add extents."""

    change: m.PulledChange
    owner: str | None  # the entry that the pull omits if the change fails; None if a failure is harmless
    links: Links = ()
    runs: Sequence[Run] = ()
    source_path: str = ""  # of the file that has the data
    status: FileStatus | None = None  # of that file
    error: DfsError | None = None  # why the item cannot be sent

    @property
    def ranges(self) -> list[range]:
        """The ranges to read from the source."""
        return [run.span for run in self.runs if run.number == DATA]

    @property
    def size(self) -> int:
        return sum(map(len, self.ranges))

    @property
    def weight(self) -> int:
        """The cost for the masters and their log, which limits a batch. An ordinary change has 1; `links` are extra."""
        change = self.change
        size = len(change.path) + len(change.source) + len(change.donor) + len(change.link)
        donors = {run.donor for run in self.runs if run.donor is not None}
        size += sum(len(donor.path) for donor in donors)
        if change.attributes is not None and change.attributes.xattrs:
            size += xattrs_size((name, value or b"") for name, value in change.attributes.xattrs)
        return 1 + size // SIZE_PER_WEIGHT + len(self.runs) // RUNS_PER_WEIGHT


def edit_item(edit: Edit, owner: str | None) -> Item:
    return Item(edit.change, owner, edit.links)


@dataclass(kw_only=True)
class Divider:
    """Divides files into items with at most `batch_size` bytes of data."""

    source: Site
    snapshot_path: str  # at the source, of the snapshot that is being pulled
    base_path: str  # at the source, of the base; "" if there is none
    drafts: Drafts
    matcher: Matcher
    batch_size: int  # bytes

    def items(self, write: Write) -> Iterator[Item]:
        """Yield the items that store a file, and then those that remove the drafts of its earlier revisions."""
        draft = self.drafts.take(write)
        if write.entry.status.extent_count:
            basis_files = [*draft.outdated, *self._present_basis(write)]
            runs = self._runs(write, draft.size, basis_files)  # after the bytes that an interrupted pull has stored
            for group in grouped(runs, lambda run: run.data_size, self.batch_size, EXTENTS_PER_CHANGE):
                is_first = group[0].span.start == 0
                is_last = group[-1].span.stop == write.entry.status.size
                if is_first and not is_last:  # a new draft needs the staging directory
                    yield edit_item(self.drafts.creation(), owner=write.path)
                yield self._file_item(write, group, draft.path, is_first=is_first, is_last=is_last)
        else:
            yield self._file_item(write, [], draft.path, is_first=True, is_last=True)
        for basis in draft.outdated:
            yield edit_item(draft_removal(basis), owner=write.path)

    def _file_item(self, write: Write, runs: Sequence[Run], draft_path: str, *, is_first: bool, is_last: bool) -> Item:
        """Return the item for a part of a file. The last one gives the file its own path and attributes."""
        status = write.entry.status
        donor_entry = write.entry if write.earlier is None else write.earlier.entry
        change = m.PulledChange(
            action=m.PullAction.FILE,
            path=write.path if is_last else draft_path,
            source="" if is_first else draft_path,  # the masters append the runs to this file, and move it to `path`
            attributes=attributes_of(status) if is_last else draft_attributes(write),
            link=status.link,
            content_id=write.entry.content_id,
            donor=write.donor,
            donor_content_id=donor_entry.content_id,
        )
        return Item(
            change=change,
            owner=write.path,
            links=write.links if is_last else (),
            runs=runs,
            source_path=self.source_path(write),
            status=status,
        )

    def source_path(self, write: Write) -> str:
        return paths.join(self.snapshot_path, write.path)

    def _present_basis(self, write: Write) -> list[Basis]:
        """Return the file that the write replaces, if it is worth a comparison."""
        present = write.present
        if present is None or not present.status.extent_count:
            return []
        common_size = min(present.status.size, write.entry.status.size)
        if common_size <= min(UNCOMPARED_SIZE_MAX, self.batch_size):
            return []
        donor = m.Donor(f"{m.PULL_PROGRESS}/{write.path}", present.content_id)  # that snapshot has the current files
        return [Basis(donor, present.status.size)]

    def _runs(self, write: Write, start: int, basis_files: Sequence[Basis]) -> Iterator[Run]:
        """Yield the runs of a file from `start` to its end. No run of data exceeds the size of a batch."""
        changed = self._changed_runs(write, start)
        offset = start
        for run in _joined(self._reusing(write, changed, basis_files)):
            if offset < run.span.start:  # the donor has the bytes between the changed runs
                yield Run(KEPT_NUMBER, range(offset, run.span.start))
            offset = run.span.stop
            piece_size = self.batch_size if run.number == DATA else len(run.span)
            for span in cut([run.span], piece_size):
                yield run._replace(span=span)
        if offset < write.entry.status.size:
            yield Run(KEPT_NUMBER, range(offset, write.entry.status.size))

    def _changed_runs(self, write: Write, start: int) -> Iterator[Run]:
        """Yield the data and the holes from `start` on that the donor of a file lacks."""
        if write.has_complete_donor:
            return
        request = self._diff_request(write, start)
        if request is None:
            yield Run(DATA, range(start, write.entry.status.size))
            return
        for changed in changed_ranges(self.source.core.ask, request):
            number = HOLE_NUMBER if changed.is_hole else DATA
            yield Run(number, range(changed.offset, changed.offset + changed.length))

    def _diff_request(self, write: Write, start: int) -> m.DiffFile | None:
        """Return the request that lists the ranges to send, or None if the whole file is sent."""
        status = write.entry.status
        path = self.source_path(write)
        if write.earlier is not None and status.size > WHOLE_SIZE_MAX:
            snapshot_path = self.base_path if write.is_in_base else self.snapshot_path
            return m.DiffFile(
                old=paths.join(snapshot_path, write.earlier.path),
                new=path,
                old_version=write.earlier.entry.status.version,
                new_version=status.version,
                offset=start,
            )
        if status.hole_size:  # a comparison with an empty file tells the data from the holes
            return m.DiffFile(old=path, new=path, old_version=0, new_version=status.version, offset=start)
        return None

    def _reusing(self, write: Write, runs: Iterable[Run], basis_files: Sequence[Basis]) -> Iterator[Run]:
        """Replace the data that a basis has. Each offset is compared with the first basis that reaches it."""

        def basis_of(run: Run) -> Basis | None:
            if run.number != DATA:
                return None
            return next((basis for basis in basis_files if run.span.start < basis.size), None)

        basis_ends = sorted({basis.size for basis in basis_files})
        pieces = (piece for run in runs for piece in _split_at(run, basis_ends))
        for basis, group in groupby(pieces, key=basis_of):
            if basis is None:
                yield from group
                continue
            spans = (run.span for run in group)
            for span, is_equal in self.matcher.divide(self.source_path(write), write.entry.status, spans, basis):
                yield Run(KEPT_NUMBER, span, basis.donor) if is_equal else Run(DATA, span)


def _split_at(run: Run, offsets: Sequence[int]) -> Iterator[Run]:
    """Divide a run at each of the sorted `offsets` that is inside it."""
    start = run.span.start
    for offset in offsets:
        if start < offset < run.span.stop:
            yield run._replace(span=range(start, offset))
            start = offset
    yield run._replace(span=range(start, run.span.stop))


def _joined(runs: Iterable[Run]) -> Iterator[Run]:
    """Merge adjacent runs of one kind, until they reach `JOINED_SIZE_MAX`."""
    pending: Run | None = None
    for run in runs:
        if pending is None:
            pending = run
        elif _continues(pending, run) and len(pending.span) < JOINED_SIZE_MAX:
            pending = pending._replace(span=range(pending.span.start, run.span.stop))
        else:
            yield pending
            pending = run
    if pending is not None:
        yield pending


def _continues(before: Run, after: Run) -> bool:
    return before.number == after.number and before.donor == after.donor and before.span.stop == after.span.start
