"""The changes that the masters have not confirmed, and the rejections that no program has been told of.

Both are in the handover state. A change has an index, and exists once the recorded end of the queue has passed it. The
call journal's record of its reply takes effect at the same instant, so a resent request is never applied twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Final

import msgspec

from dfs import paths
from dfs.mount.cache.nodes import Nodes
from dfs.mount.handover.state import QUEUE_END, QUEUED, REJECTIONS, HandoverState
from dfs.net import messages as m
from dfs.small_data import PACK_SIZE

REJECTIONS_MAX: Final = 20_000  # paths and versions that are remembered; the oldest are forgotten
# These stand for all rejections among the paths of `Rejections`:
WHOLE_MOUNT: Final = "mount"  # for the fsync of a directory, and for the unmount
NEXT_CALL: Final = "next"  # for the next change of a name, or the next fsync

_encode: Final = msgspec.msgpack.Encoder().encode


class Queued(msgspec.Struct, array_like=True, gc=False):
    """A deferred change, its data, and the `entries` of its plan. The other fields describe its record."""

    change: m.DeferredChange
    data: bytes
    entries: tuple[tuple[int, str, int], ...]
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
        self._contents: dict[int, bytes] = {}  # by version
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

    def content(self, version: int) -> bytes | None:
        """Return the whole content of a version, if that is in the queue."""
        return self._contents.get(version)

    def batch(self) -> list[Queued]:
        """Return as many of the oldest changes as one request can take."""
        batch, size = list[Queued](), 0
        for queued in islice(self.changes, m.WRITE_BACK_CHANGES_MAX):
            if (size := size + queued.size) > PACK_SIZE and batch:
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


class Rejections:
    """Not thread-safe. A rejection is reported once for each of the request paths that it concerns."""

    def __init__(self, handover: HandoverState) -> None:
        self._handover = handover
        record = next(handover.latest(REJECTIONS), None)
        unreported, versions = ((), ()) if record is None else msgspec.msgpack.decode(record.body)
        self._slot = None if record is None else record.slot
        self._unreported: dict[str, None] = dict.fromkeys(unreported)  # request paths
        self.versions: dict[int, None] = dict.fromkeys(versions)  # which programs have seen, and which do not exist

    def __bool__(self) -> bool:
        return bool(self._unreported)

    def add(self, rejected: Sequence[Queued], nodes: Nodes) -> None:
        entries = [entry for queued in rejected for entry in queued.entries]
        found = [path for at, name, inode in entries for path in (paths.at_inode(at, name), paths.at_inode(inode))]
        directories = filter(None, map(nodes.by_number, {at for at, _, _ in entries}))
        found += {one.parent.entry_path(one.name) for node in directories for one in node.lineage() if one.parent}
        versions = [queued.change.number for queued in rejected if queued.change.number]
        self._unreported = dict.fromkeys([*self._unreported, *found, WHOLE_MOUNT, NEXT_CALL][-REJECTIONS_MAX:])
        self.versions = dict.fromkeys([*self.versions, *versions][-REJECTIONS_MAX:])
        self._save()

    def take(self, request_path: str) -> bool:
        """Return whether a change at a path was rejected, and count that as reported."""
        if request_path not in self._unreported:
            return False
        del self._unreported[request_path]
        self._save()
        return True

    def _save(self) -> None:
        self._slot = self._handover.replace(self._slot, REJECTIONS, 0, ([*self._unreported], [*self.versions]))
