"""The changes that the masters have not confirmed.

They are in the handover state. A change has an index, and exists once the recorded end of the queue has passed it. The
call journal's record of its reply takes effect at the same instant, so a resent request is never applied twice.
"""

from collections import deque
from itertools import islice
from typing import Final

import msgspec

from dfs.mount.handover.formats import QUEUE_END, QUEUED
from dfs.mount.handover.state import HandoverState
from dfs.net import messages as m

_encode: Final = msgspec.msgpack.Encoder().encode


class Queued(msgspec.Struct, array_like=True, gc=False):
    """A deferred change, its data, the `entries` of its plan, who made it, and the slot and size of its record."""

    change: m.DeferredChange
    data: bytes
    entries: tuple[tuple[int, str, int], ...]
    sessions: tuple[int, ...]
    slot: int = 0
    size: int = 0


class Queue:
    """Not thread-safe. It holds the changes with the indexes from `start` to just before `end`."""

    def __init__(self, handover: HandoverState) -> None:
        self._records, self._calls = handover.records, handover.calls
        self.changes: deque[Queued] = deque()
        self.size = 0  # bytes of all records
        # By inode: how far the queue must be sent before the masters know all about it and its entries. A removal
        # replaces this dictionary, so a reader can keep the one from before its request.
        self.ends: dict[int, int] = {}
        self._contents: dict[int, bytes] = {}  # by revision
        marker = next(handover.latest(QUEUE_END), None)
        self._end_slot = None if marker is None else marker.slot
        end = 0 if marker is None else marker.extra
        found = list(handover.latest(QUEUED))
        self.start = self.end = end - sum(record.key < end for record in found)
        for record in found:
            if record.key < end:
                self._add(msgspec.msgpack.decode(record.body, type=Queued), record.slot, len(record.body))
            else:
                self._records.drop([record.slot])

    def __len__(self) -> int:
        return len(self.changes)

    def append(self, queued: Queued, message: m.Mutation, reply: m.Message) -> None:
        """Add a change, and record that the current operation has received `reply` for `message`."""
        if self._end_slot is None:
            self._end_slot = self._records.put(QUEUE_END, 0, self.end)
        body = _encode(queued)
        slot = self._records.put(QUEUED, self.end, 0, body)
        self._calls.record_deferred(message, reply, self.end)
        self._records.set_extra(self._end_slot, self.end + 1)
        self._add(queued, slot, len(body))

    def _add(self, queued: Queued, slot: int, size: int) -> None:
        queued.slot, queued.size = slot, size
        self.changes.append(queued)
        self.size += size
        self.end += 1
        for directory, _, inode in queued.entries:
            self.ends[directory] = self.ends[inode] = self.end
        if queued.change.action is m.Action.REPLACE_CONTENT:
            self._contents[queued.change.number] = queued.data

    def content(self, revision: int) -> bytes | None:
        """Return the whole content of a revision, if that is in the queue."""
        return self._contents.get(revision)

    def batch(self, size_max: int) -> list[Queued]:
        """Return as many of the oldest changes as fit in one request and in `size_max` bytes, and at least one."""
        batch, size = list[Queued](), 0
        for queued in islice(self.changes, m.WRITE_BACK_CHANGES_MAX):
            if (size := size + queued.size) > size_max and batch:
                break
            batch.append(queued)
        return batch

    def remove(self, count: int) -> None:
        """Remove the oldest changes."""
        for _ in range(count):
            queued = self.changes.popleft()
            self._records.drop((queued.slot,))
            self.size -= queued.size
            self.start += 1
            self._contents.pop(queued.change.number, None)
        self.ends = {inode: end for inode, end in self.ends.items() if end > self.start}
