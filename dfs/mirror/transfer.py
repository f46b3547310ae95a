"""Carry out the steps of a plan: copy the data of several batches concurrently, and commit the batches in order.

The data of a batch becomes one chunk.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs import paths
from dfs.client.parallel import Cancellation, in_order
from dfs.client.write.upload import NO_CALL
from dfs.errors import DfsError, QuotaExceeded
from dfs.mirror.drafts import removal
from dfs.mirror.items import DATA, Divider, Item, edit_item
from dfs.mirror.omissions import ENTRY_ERRORS, LOST_DATA, Omissions
from dfs.mirror.plan import Edit, Step, Write
from dfs.mirror.reader import SourceReader
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.net.parts import NewChunk, NewExtent
from dfs.rules.small_data import PACK_SIZE

CONCURRENT_BATCHES: Final = 3  # each holds up to one chunk in memory
SLICES_PER_BATCH: Final = 4  # under a bandwidth limit, this bounds the time that an interruption loses


class _Stored(NamedTuple):
    """An item whose data starts at `offset` of its batch's chunk."""

    item: Item
    offset: int = 0


@dataclass(kw_only=True)
class Transfer:
    """The steps of one pull, which has begun with `serial`."""

    target: Site
    reader: SourceReader
    divider: Divider
    omissions: Omissions
    replication: int
    serial: int
    checks_quotas: bool  # before it reads a file; this is set once an entry was left out

    def apply(self, steps: Iterable[Step], *, are_optional: bool = False) -> None:
        """Return when all steps are committed or left out. Optional steps only save work."""
        items = (item for step in steps for item in self._items(step, is_optional=are_optional))
        cancellation = Cancellation()
        store = partial(self._store, cancellation)
        stored = in_order(
            store, self._batches(items), cancellation, workers=CONCURRENT_BATCHES, window=CONCURRENT_BATCHES
        )
        with closing(stored):
            for batch, chunks in stored:
                self._commit(batch, chunks)

    def _items(self, step: Step, *, is_optional: bool) -> Iterator[Item]:
        path = step.change.path if isinstance(step, Edit) else step.path
        if path in self.omissions:
            return
        if isinstance(step, Edit):
            yield edit_item(step, None if is_optional else path)
            return
        try:
            paths.split(paths.join(self.divider.snapshot_path, path))
            if self.checks_quotas and not step.donor:
                self._check_quota(step)
            yield from takewhile(lambda _: path not in self.omissions, self.divider.items(step))
        except ENTRY_ERRORS as error:  # it is recorded in order, because a directory above may fail first
            yield Item(m.PulledChange(m.PullAction.FILE, path), path, error=error)

    def _check_quota(self, write: Write) -> None:
        """Raise `QuotaExceeded` for a file that would be sent in vain."""
        size, drafts = write.entry.status.size, self.divider.drafts
        path = (
            f"{drafts.directory}/{write.entry.content_id}"
            if size > self.divider.batch_size and write.present is None
            else write.path
        )
        request = m.CheckPut(paths.join(self.target.directory, path), 0, size, self.replication, overwrite=True)
        try:
            self.target.core.ask(request, m.Done)
        except QuotaExceeded:
            raise
        except DfsError:  # earlier steps may not be committed yet
            return

    def _batches(self, items: Iterable[Item]) -> Iterator[list[Item]]:
        """Group items within the limits. The masters update the names of a file once per batch."""
        batch: list[Item] = []
        linked: set[int] = set()
        weight = size = 0

        def weight_of(item: Item) -> int:
            links = sum(count for file, count in item.links if file not in linked) // 4
            return item.weight + min(links, m.PULLED_CHANGES_MAX // 2)

        for item in items:
            is_full = size + item.size > min(PACK_SIZE, self.divider.batch_size)
            if batch and (is_full or weight + weight_of(item) > m.PULLED_CHANGES_MAX):
                yield batch
                batch, weight, size = [], 0, 0
                linked.clear()
            batch.append(item)
            weight, size = weight + weight_of(item), size + item.size
            linked.update(file for file, _ in item.links)
        if batch:
            yield batch

    # --- data

    def _store(self, cancellation: Cancellation, batch: Sequence[Item]) -> tuple[list[_Stored], tuple[NewChunk, ...]]:
        """Copy the data of a batch into a new chunk."""
        data, offset, stored = memoryview(bytearray(sum(item.size for item in batch))), 0, []
        for item, pieces in self._read(batch, cancellation):
            start = offset
            try:
                for piece in pieces:
                    if isinstance(piece, DfsError):
                        raise piece
                    data[offset : offset + len(piece)] = piece
                    offset += len(piece)
            except LOST_DATA as error:
                stored.append(_Stored(item._replace(error=error)))
                offset = start
            else:
                assert offset - start == item.size, f"{offset - start} of {item.size} bytes were read"
                stored.append(_Stored(item, start))
        upload, name = self.target.core.upload, paths.join(self.target.directory, batch[0].change.path)
        return stored, (upload.store_pack(data[:offset], name, self.replication, cancellation),) if offset else ()

    def _read(
        self, batch: Sequence[Item], cancellation: Cancellation
    ) -> Iterator[tuple[Item, Iterable[bytes | DfsError]]]:
        """Yield each item with its data. Small files are read together."""
        size_max = min(PACK_SIZE, self.reader.slice_size)
        whole = {it.path: it.status for it in batch if it.status and 0 < it.size == it.status.size <= size_max}
        with closing(self.reader.read_files(whole, cancellation)) as contents:
            for item in batch:
                if item.status is None or not item.size:
                    yield item, ()
                elif item.path in whole:
                    yield item, [next(contents)]
                else:
                    yield item, self.reader.read_ranges(item.path, item.status, item.ranges, cancellation)
            next(contents, None)  # counts the last bytes

    # --- commits

    def _commit(self, batch: Sequence[_Stored], chunks: tuple[NewChunk, ...]) -> None:
        omissions, donors, sent = self.omissions, dict[m.Donor, int](), list[_Stored]()
        for stored in batch:
            item = stored.item
            error = item.error or omissions.cause(item.change.source)  # a hard link follows its file
            if item.owner is not None and error is not None:
                omissions.add(item.owner, error)
            if item.owner not in omissions:
                sent.append(stored)
        changes = tuple(_with_extents(stored, donors) for stored in sent)
        request = m.ApplyPull(
            NO_CALL,
            self.target.directory,
            self.serial,
            changes,
            (),
            self.replication,
            goes_on=True,
            donors=tuple(donors),
        )
        reply = self.target.core.upload.commit(request, chunks, m.PullReply)
        self.serial = reply.serial
        refused = []
        for failure in filter(None, (reply.failure, *reply.later_failures)):
            item = sent[failure.index].item
            if item.owner is not None and item.owner not in omissions:
                error = omissions.cause(item.change.source) or m.ErrorReply(failure.code, failure.text).error()
                omissions.add(item.owner, error)
                self.checks_quotas = True
                if item.change.action is m.PullAction.FILE and item.change.source:
                    refused.append(item.change.source)
        if refused:  # their drafts would take the room of other files
            self._commit([_Stored(edit_item(removal(draft), None)) for draft in refused], ())


def _with_extents(stored: _Stored, donors: dict[m.Donor, int]) -> m.PulledChange:
    """Return an item's change, and add the files that it shares to `donors`, with their numbers."""
    extents, offset = [], stored.offset
    for number, span, donor in stored.item.runs:
        if number == DATA:
            extents.append(NewExtent(number, offset, len(span)))
            offset += len(span)
        else:
            extents.append(NewExtent(number, donors.setdefault(donor, len(donors) + 1) if donor else 0, len(span)))
    return replace(stored.item.change, extents=(*stored.item.change.extents, *extents))
