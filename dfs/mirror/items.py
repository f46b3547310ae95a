"""Turn the steps of a plan into changes of bounded size, each with the ranges of the source that it needs."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, groupby
from typing import Final, NamedTuple

from dfs import paths
from dfs.client.diff.pages import changed_ranges
from dfs.errors import DfsError
from dfs.mirror.drafts import Drafts, draft_attributes, removal
from dfs.mirror.plan import Edit, Links, Write, attributes_of
from dfs.mirror.reuse import Basis, Matcher
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.net.attributes import xattrs_size
from dfs.net.parts import HOLE_NUMBER, KEPT_EXTENTS_MAX, KEPT_NUMBER, FileStatus
from dfs.rules.grouping import grouped

WHOLE_SIZE_MAX: Final = 32 * 1024  # bytes; a changed file up to this size is not worth a request for its ranges
UNCOMPARED_SIZE_MAX: Final = 256 * 1024  # the same for the requests that compare it with the target's file
JOINED_SIZE_MAX: Final = 64 * 1024 * 1024  # bytes that are compared before they are passed on
EXTENTS_PER_CHANGE: Final = 2 * KEPT_EXTENTS_MAX
DATA: Final = 0  # the number of a batch's chunk


class Run(NamedTuple):
    """Bytes of a file. `number` is DATA, HOLE_NUMBER or KEPT_NUMBER; `donor` replaces that of the change."""

    number: int
    span: range
    donor: m.Donor | None = None


class Item(NamedTuple):
    """A change, to which `runs` add extents. If it fails, the pull lacks the entry `owner`; with None, nothing."""

    change: m.PulledChange
    owner: str | None
    links: Links = ()
    runs: Sequence[Run] = ()
    path: str = ""  # at the source
    status: FileStatus | None = None
    error: DfsError | None = None  # why it cannot be sent

    @property
    def ranges(self) -> list[range]:
        return [run.span for run in self.runs if run.number == DATA]

    @property
    def size(self) -> int:
        return sum(map(len, self.ranges))

    @property
    def weight(self) -> int:
        """Estimate the masters' work and the size in the log, without the hard links. An ordinary change has 1."""
        change = self.change
        size = len(change.path) + len(change.source) + len(change.donor) + len(change.link)
        size += sum(len(donor.path) for donor in {run.donor for run in self.runs} if donor)
        if change.attributes is not None and change.attributes.xattrs:
            size += xattrs_size((name, value or b"") for name, value in change.attributes.xattrs)
        return 1 + size // 512 + len(self.runs) // 2


def edit_item(edit: Edit, owner: str | None) -> Item:
    return Item(edit.change, owner, edit.links)


@dataclass(kw_only=True)
class Divider:
    """Divides files into changes with at most `batch_size` bytes of data."""

    source: Site
    snapshot_path: str
    base_path: str
    drafts: Drafts
    matcher: Matcher
    batch_size: int

    def items(self, write: Write) -> Iterator[Item]:
        entry, status, path = write.entry, write.entry.status, paths.join(self.snapshot_path, write.path)
        draft, start, earlier = self.drafts.take(write)
        runs = self._runs(write, path, start, [*earlier, *self._present_basis(write)])
        groups = grouped(
            runs, lambda run: len(run.span) if run.number == DATA else 0, self.batch_size, EXTENTS_PER_CHANGE
        )
        for own in groups if status.extent_count else [[]]:
            is_first, is_last = not own or not own[0].span.start, not own or own[-1].span.stop == status.size
            if is_first and not is_last:
                yield edit_item(self.drafts.creation(), write.path)
            change = m.PulledChange(
                m.PullAction.FILE,
                path=write.path if is_last else draft,
                source="" if is_first else draft,
                attributes=attributes_of(status) if is_last else draft_attributes(write),
                link=status.link,
                content_id=entry.content_id,
                donor=write.donor,
                donor_content_id=(write.earlier or write).entry.content_id,
            )
            yield Item(change, write.path, write.links if is_last else (), own, path, status)
        yield from (edit_item(removal(it.donor.path.partition("/")[2]), write.path) for it in earlier)

    def _present_basis(self, write: Write) -> list[Basis]:
        present = write.present
        if present is None or not present.status.extent_count:
            return []
        if min(present.status.size, write.entry.status.size) <= min(UNCOMPARED_SIZE_MAX, self.batch_size):
            return []
        return [Basis(m.Donor(f"{m.PULL_PROGRESS}/{write.path}", present.content_id), present.status.size)]

    def _runs(self, write: Write, path: str, start: int, bases: Sequence[Basis]) -> Iterator[Run]:
        """Divide a file from `start` on. No data exceeds the size of a batch."""
        changed = self._without_arrived(path, write.entry.status, self._changed(write, path, start), bases)
        for run in _joined(changed):
            if start < run.span.start:
                yield Run(KEPT_NUMBER, range(start, run.span.start))
            start, size = run.span.stop, self.batch_size if run.number == DATA else len(run.span)
            yield from (run._replace(span=run.span[at : at + size]) for at in range(0, len(run.span), size))
        if start < write.entry.status.size:
            yield Run(KEPT_NUMBER, range(start, write.entry.status.size))

    def _changed(self, write: Write, path: str, start: int) -> Iterator[Run]:
        """Yield the data and the holes that the donor of a file lacks."""
        status, earlier = write.entry.status, write.earlier
        found: Iterable[m.ChangedRange] = [m.ChangedRange(start, status.size - start)]
        if write.donor and earlier is None:
            found = ()
        elif earlier is not None and status.size > WHOLE_SIZE_MAX:
            snapshot = self.base_path if write.is_in_base else self.snapshot_path
            old_path, old_revision = paths.join(snapshot, earlier.path), earlier.entry.status.version
            found = changed_ranges(
                self.source.core.ask, m.DiffFile(old_path, path, old_revision, status.version, start)
            )
        elif status.hole_size:
            found = changed_ranges(self.source.core.ask, m.DiffFile(path, path, 0, status.version, start))
        return (Run(HOLE_NUMBER if it.is_hole else DATA, range(it.offset, it.offset + it.length)) for it in found)

    def _without_arrived(
        self, path: str, status: FileStatus, runs: Iterable[Run], bases: Sequence[Basis]
    ) -> Iterator[Run]:
        """Replace the data that the target has. Each offset is compared with the first basis that reaches it."""

        def basis_of(run: Run) -> Basis | None:
            return next((it for it in bases if run.number == DATA and run.span.start < it.size), None)

        ends = sorted({it.size for it in bases})
        for basis, own in groupby(chain.from_iterable(_cut(run, ends) for run in runs), key=basis_of):
            if basis is None:
                yield from own
            else:
                for span, is_equal in self.matcher.divide(path, status, (run.span for run in own), basis):
                    yield Run(KEPT_NUMBER, span, basis.donor) if is_equal else Run(DATA, span)


def _cut(run: Run, offsets: Sequence[int]) -> Iterator[Run]:
    start = run.span.start
    for stop in (*(it for it in offsets if start < it < run.span.stop), run.span.stop):
        yield run._replace(span=range(start, stop))
        start = stop


def _joined(runs: Iterable[Run]) -> Iterator[Run]:
    """Merge adjacent runs of one kind."""
    last: Run | None = None
    for run in runs:
        is_adjacent = last is not None and last._replace(span=run.span) == run and last.span.stop == run.span.start
        if last is not None and is_adjacent and len(last.span) < JOINED_SIZE_MAX:
            last = run._replace(span=range(last.span.start, run.span.stop))
        else:
            yield from [last] if last else ()
            last = run
    yield from [last] if last else ()
