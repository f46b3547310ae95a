"""Carry out the steps of a plan: copy the data of several batches concurrently, and commit the batches in order.

The steps are divided into items (dfs.mirror.items), and the items are grouped into batches. The data of a batch becomes
one chunk of the target, and one `ApplyPull` commits that chunk with the batch's changes. An item that fails does not
end the pull, but is recorded as an omission (dfs.mirror.omissions). Its `owner` is the path that is then omitted.

A batch is limited by the size of its data, and by its *weight*, which estimates the masters' work in ordinary changes.
dfs.mirror.items defines *run*, *donor* and *draft*. `change.source` is a path in the mirror, not in the source cluster:
the file that a `LINK` links to, or the draft that a `FILE` continues.
"""

from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs import paths
from dfs.client.parallel import Cancellation, in_order
from dfs.client.write.upload import NO_CALL
from dfs.errors import DfsError, QuotaExceeded
from dfs.mirror.items import DATA, Divider, Item, edit_item
from dfs.mirror.omissions import ENTRY_ERRORS, LOST_DATA, Omissions
from dfs.mirror.reader import SourceReader
from dfs.mirror.site import Site
from dfs.mirror.steps import Edit, Step, Write, removal
from dfs.net import messages as m
from dfs.net.parts import NewChunk, NewExtent
from dfs.rules.small_data import PACK_SIZE

CONCURRENT_BATCHES: Final = 3  # each holds up to one chunk in memory
LINKS_PER_WEIGHT: Final = 4  # updating this many names of a file weighs as much as an ordinary change


class _Stored(NamedTuple):
    """An item whose data starts at `offset` of its batch's chunk."""

    item: Item
    offset: int = 0


@dataclass(kw_only=True)
class Transfer:
    """Applies the steps of one pull."""

    target: Site
    reader: SourceReader
    divider: Divider
    omissions: Omissions
    replication: int
    serial: int  # from the last reply of the target's masters; the next request must have it
    # Whether to ask the target if a file fits its quotas before reading it. That takes a request per file, so it is
    # done only if the last pull has omitted an entry, or the masters have refused a change of this one.
    checks_quotas: bool

    def apply(self, steps: Iterable[Step], *, are_optional: bool = False) -> None:
        """Return when all steps are committed or left out. Optional steps only save work, so they may fail."""
        items = (item for step in steps for item in self._items(step, is_optional=are_optional))
        cancellation = Cancellation()
        stored_batches = in_order(
            partial(self._store, cancellation),
            self._batches(items),
            cancellation,
            workers=CONCURRENT_BATCHES,
            window=CONCURRENT_BATCHES,
        )
        with closing(stored_batches):
            for batch, chunks in stored_batches:
                self._commit(batch, chunks)

    # --- items and batches

    def _items(self, step: Step, *, is_optional: bool) -> Iterator[Item]:
        """Yield the items of a step, unless its path is omitted."""
        if isinstance(step, Edit):
            path = step.change.path
            if path not in self.omissions:
                yield edit_item(step, owner=None if is_optional else path)
        elif step.path not in self.omissions:
            yield from self._write_items(step)

    def _write_items(self, write: Write) -> Iterator[Item]:
        try:
            paths.split(self.divider.source_path(write))  # raises if the path is too long inside a snapshot
            if self.checks_quotas and not write.donor:
                self._check_quota(write)
            for item in self.divider.items(write):
                if write.path in self.omissions:  # an earlier batch has failed meanwhile
                    return
                yield item
        except ENTRY_ERRORS as error:
            # The error travels with the batch, so that it is not recorded if an earlier batch omits a directory above.
            yield Item(m.PulledChange(m.PullAction.FILE, write.path), owner=write.path, error=error)

    def _check_quota(self, write: Write) -> None:
        """Raise `QuotaExceeded` for a file that would be sent in vain."""
        size = write.entry.status.size
        # A large new file is checked at the path of its draft, so that the bytes which have arrived do not count twice.
        if size > self.divider.batch_size and write.present is None:
            path = f"{self.divider.drafts.directory}/{write.entry.content_id}"
        else:
            path = write.path
        request = m.CheckPut(
            path=paths.join(self.target.directory, path),
            root_depth=0,
            size=size,
            replication=self.replication,
            overwrite=True,
        )
        try:
            self.target.core.ask(request, m.Done)
        except QuotaExceeded:
            raise
        except DfsError:  # for example, the step that creates the parent directory may not be committed yet
            return

    def _batches(self, items: Iterable[Item]) -> Iterator[list[Item]]:
        """Group items within the limits on the size and the weight of a batch."""
        batch: list[Item] = []
        linked_inodes: set[int] = set()
        weight = 0
        size = 0
        for item in items:
            is_too_large = size + item.size > min(PACK_SIZE, self.divider.batch_size)
            is_too_heavy = weight + _weight(item, linked_inodes) > m.PULLED_CHANGES_MAX
            if batch and (is_too_large or is_too_heavy):
                yield batch
                batch = []
                linked_inodes = set()
                weight = 0
                size = 0
            batch.append(item)
            weight += _weight(item, linked_inodes)
            size += item.size
            linked_inodes.update(inode for inode, _ in item.links)
        if batch:
            yield batch

    # --- data

    def _store(self, cancellation: Cancellation, batch: Sequence[Item]) -> tuple[list[_Stored], tuple[NewChunk, ...]]:
        """Copy the data of a batch into a new chunk, if it has any. This runs in a worker thread."""
        data = memoryview(bytearray(sum(item.size for item in batch)))
        stored: list[_Stored] = []
        offset = 0
        for item, pieces in self._read(batch, cancellation):
            try:
                size = _copy_into(data[offset:], pieces)
            except LOST_DATA as error:
                stored.append(_Stored(item._replace(error=error)))
                continue
            assert size == item.size, f"{size} of {item.size} bytes were read"
            stored.append(_Stored(item, offset))
            offset += size
        if not offset:
            return stored, ()
        name = paths.join(self.target.directory, batch[0].change.path)
        chunk = self.target.core.upload.store_pack(data[:offset], name, self.replication, cancellation)
        return stored, (chunk,)

    def _read(
        self, batch: Sequence[Item], cancellation: Cancellation
    ) -> Iterator[tuple[Item, Iterable[bytes | DfsError]]]:
        """Yield each item with its data. Small files that are needed in full are read together."""
        size_max = min(PACK_SIZE, self.reader.slice_size)
        small_files = {
            item.source_path: item.status
            for item in batch
            if item.status is not None and item.size == item.status.size and 0 < item.size <= size_max
        }
        with closing(self.reader.read_files(small_files, cancellation)) as contents:
            for item in batch:
                if item.status is None or not item.size:
                    yield item, ()
                elif item.source_path in small_files:
                    yield item, [next(contents)]
                else:
                    yield item, self.reader.read_ranges(item.source_path, item.status, item.ranges, cancellation)
            next(contents, None)  # lets the reader count the last bytes

    # --- commits

    def _commit(self, batch: Sequence[_Stored], chunks: tuple[NewChunk, ...]) -> None:
        """Commit a batch with its chunk, and record the items that fail as omissions."""
        sent = self._omit_failed(batch)
        donor_numbers: dict[m.Donor, int] = {}
        changes = tuple(_with_extents(stored, donor_numbers) for stored in sent)
        request = m.ApplyPull(
            call=NO_CALL,  # `commit` supplies the call and the chunks
            path=self.target.directory,
            serial=self.serial,
            changes=changes,
            chunks=(),
            replication=self.replication,
            goes_on=True,  # a refused change does not stop the others
            donors=tuple(donor_numbers),
        )
        reply = self.target.core.upload.commit(request, chunks, m.PullReply)
        self.serial = reply.serial
        if refused_drafts := self._omit_refused(sent, reply):  # they would use up quota that other files need
            removals = [_Stored(edit_item(removal(path), owner=None)) for path in refused_drafts]
            self._commit(removals, chunks=())

    def _omit_failed(self, batch: Sequence[_Stored]) -> list[_Stored]:
        """Record the items that have failed before their commit as omissions, and return the items to send."""
        remaining = []
        for stored in batch:
            item = stored.item
            error = item.error or self.omissions.cause(item.change.source)  # a link to an omitted file is omitted too
            if item.owner is not None and error is not None:
                self.omissions.add(item.owner, error)
            if item.owner not in self.omissions:
                remaining.append(stored)
        return remaining

    def _omit_refused(self, sent: Sequence[_Stored], reply: m.PullReply) -> list[str]:
        """Record the changes that the masters have refused as omissions, and return the paths of their drafts."""
        drafts = []
        for failure in filter(None, (reply.failure, *reply.later_failures)):
            item = sent[failure.index].item
            if item.owner is None or item.owner in self.omissions:
                continue
            error = self.omissions.cause(item.change.source) or m.ErrorReply(failure.code, failure.text).error()
            self.omissions.add(item.owner, error)
            self.checks_quotas = True
            continues_draft = item.change.action is m.PullAction.FILE and bool(item.change.source)
            if continues_draft:
                drafts.append(item.change.source)
        return drafts


def _weight(item: Item, linked_inodes: Container[int]) -> int:
    """Return the weight that an item adds to a batch that already changes the files `linked_inodes`.

    The masters update the names of a file once per batch. Hard links count for at most half a batch, so that a file
    with very many names does not take a batch for each.
    """
    name_count = sum(count for inode, count in item.links if inode not in linked_inodes)
    return item.weight + min(name_count // LINKS_PER_WEIGHT, m.PULLED_CHANGES_MAX // 2)


def _copy_into(buffer: memoryview, pieces: Iterable[bytes | DfsError]) -> int:
    """Copy pieces to the start of a buffer, and return their total size. Raise the first error among them."""
    size = 0
    for piece in pieces:
        if isinstance(piece, DfsError):
            raise piece
        buffer[size : size + len(piece)] = piece
        size += len(piece)
    return size


def _with_extents(stored: _Stored, donor_numbers: dict[m.Donor, int]) -> m.PulledChange:
    """Return an item's change with an extent for each run. Add the donors of the runs to `donor_numbers`.

    In an extent with data, `offset` is a position in the batch's chunk. In one that is kept from a donor, it selects
    the donor: 0 is that of the change, and 1 is the first in `ApplyPull.donors`.
    """
    change = stored.item.change
    extents = list(change.extents)
    data_offset = stored.offset
    for run in stored.item.runs:
        if run.number == DATA:
            offset = data_offset
            data_offset += len(run.span)
        elif run.donor is not None:  # kept from a donor that the run names
            offset = donor_numbers.setdefault(run.donor, len(donor_numbers) + 1)
        else:  # a hole, or kept from the donor of the change
            offset = 0
        extents.append(NewExtent(chunk=run.number, offset=offset, length=len(run.span)))
    return replace(change, extents=tuple(extents))
