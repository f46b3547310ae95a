"""The deferred changes: those that the mount has reported as successful, and that the masters have not confirmed.

They are also in the handover state, so they survive the death of the daemon. The kernel then resends the unanswered
requests to the next daemon, which must not queue their changes a second time.

The changes have consecutive indexes. The handover state has a QUEUED record for each, keyed by its index, and one
QUEUE_END record whose field `extra` is the index after the last change. `append` writes the change, and its reply to
the call journal, before it advances QUEUE_END. The next daemon ignores both unless that last step was done. A resent
request thus finds either its change and its reply, or neither.
"""

from collections import deque
from itertools import islice
from typing import Final

import msgspec

from dfs.mount.handover.formats import QUEUE_END, QUEUED
from dfs.mount.handover.state import HandoverState
from dfs.mount.write_back.view import FeedEntry
from dfs.net import messages as m

_encode: Final = msgspec.msgpack.Encoder().encode


class Queued(msgspec.Struct, array_like=True, gc=False):
    """A deferred change. This is also the format of its handover record."""

    change: m.DeferredChange
    data: bytes  # that it writes
    entries: tuple[FeedEntry, ...]  # the directory entries that it changes
    sessions: tuple[int, ...]  # of the processes that have made it; see setsid(2)
    slot: int = 0  # where its record is in the handover state; `Queue` sets this and `size`
    size: int = 0  # of its record, in bytes


class Queue:
    """Holds the changes with the indexes from `start` to just before `end`. Not thread-safe."""

    def __init__(self, handover: HandoverState) -> None:
        self._records = handover.records
        self._calls = handover.calls
        self.changes: deque[Queued] = deque()
        self.size = 0  # bytes of all records
        self.start = 0
        self.end = 0
        # By inode: the index after the last queued change of that file, or of an entry in that directory. `remove`
        # builds a new dictionary instead of deleting from this one. A query can therefore keep the old one, and see
        # afterwards which inodes had unsent changes when it began (dfs.mount.write_back.reads).
        self.ends: dict[int, int] = {}
        self._contents: dict[int, bytes] = {}  # the data of each REPLACE_CONTENT, by the revision that it creates
        self._end_slot: int | None = None  # of the record of `end`
        self._restore(handover)

    def _restore(self, handover: HandoverState) -> None:
        """Load the changes that the previous daemon has left."""
        recorded_end = 0
        if (marker := next(handover.latest(QUEUE_END), None)) is not None:
            self._end_slot = marker.slot
            recorded_end = marker.extra
        records = list(handover.latest(QUEUED))
        # `start` is not recorded. Changes leave only at the front, so those that remain end at `recorded_end`.
        remaining_count = sum(record.key < recorded_end for record in records)
        self.start = recorded_end - remaining_count
        self.end = self.start  # `_add` advances it
        for record in records:
            if record.key < recorded_end:
                queued = msgspec.msgpack.decode(record.body, type=Queued)
                self._add(queued, record.slot, len(record.body))
            else:  # the daemon died in `append`
                self._records.drop([record.slot])

    def __len__(self) -> int:
        return len(self.changes)

    def append(self, queued: Queued, message: m.Mutation, reply: m.Message) -> None:
        """Add a change, and record in the call journal that `message` was answered with `reply`."""
        if self._end_slot is None:
            self._end_slot = self._records.put(QUEUE_END, key=0, extra=self.end)
        body = _encode(queued)
        slot = self._records.put(QUEUED, key=self.end, body=body)
        self._calls.record_deferred(message, reply, self.end)
        self._records.set_extra(self._end_slot, self.end + 1)  # both records take effect here
        self._add(queued, slot, len(body))

    def _add(self, queued: Queued, slot: int, size: int) -> None:
        queued.slot = slot
        queued.size = size
        self.changes.append(queued)
        self.size += size
        self.end += 1
        for directory, _name, inode in queued.entries:
            self.ends[directory] = self.end
            self.ends[inode] = self.end
        if queued.change.action is m.Action.REPLACE_CONTENT:
            new_revision = queued.change.number
            self._contents[new_revision] = queued.data

    def content(self, revision: int) -> bytes | None:
        """Return the whole content of a revision, if that is in the queue."""
        return self._contents.get(revision)

    def batch(self, size_max: int) -> list[Queued]:
        """Return as many of the oldest changes as fit in one request and in `size_max` bytes, and at least one."""
        batch: list[Queued] = []
        size = 0
        for queued in islice(self.changes, m.WRITE_BACK_CHANGES_MAX):
            size += queued.size
            if batch and size > size_max:
                break
            batch.append(queued)
        return batch

    def remove(self, count: int) -> None:
        """Remove the oldest changes, which the masters have applied or rejected."""
        for _ in range(count):
            queued = self.changes.popleft()
            self._records.drop((queued.slot,))
            self.size -= queued.size
            self.start += 1
            self._contents.pop(queued.change.number, None)  # no number is used twice, so other actions find nothing
        self.ends = {inode: end for inode, end in self.ends.items() if end > self.start}
