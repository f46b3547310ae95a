"""Decide which garbage chunks a metadata backup or an export still references, and account for their size.

A pin covers all released chunks, not only those that compaction releases: a packed chunk can lose one file to
compaction, and its last reference to a deletion. A chunk whose last replica is lost leaves no garbage record, but the
replica can return. The state therefore lists such chunks, and while a checkpoint is being written, the leader defers
those losses.
"""

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import batched
from typing import Final

from dfs.errors import Overloaded
from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.raft_state import MasterState
from dfs.master.state.cluster.backups import Backups, Pin
from dfs.master.state.commands import ChangeReplicas
from dfs.master.state.views import GarbageChunk
from dfs.net.messages import Message
from dfs.rules.ids import ChunkHandle, ServerId, allocated_ms

SLICE_SIZE: Final = 2000  # chunks examined between two yields to the event loop: a few milliseconds


class Pins:
    """The replicated pins, and this leader's temporary holds for checkpoints whose pin is not committed yet."""

    def __init__(self, state: MasterState, trust: TrustAssessor) -> None:
        self._state, self._trust = state, trust
        self._holds_ms: list[int] = []
        self.unrecorded_loss_count = 0  # a checkpoint cannot be pinned if this has changed during its hold

    def record_change(self, command: Message | None) -> None:
        """Notice a chunk that was released and lost its last replica within one commit, and so left no record."""
        if self._holds_ms and isinstance(command, ChangeReplicas):
            removed = (change.handle for change in command.changes if not change.is_added)
            self.unrecorded_loss_count += not all(map(self._has_record, removed))

    def _has_record(self, handle: ChunkHandle) -> bool:
        parts = self._state.parts
        is_known = (
            handle in parts.chunks or parts.chunks.is_garbage(handle) or parts.tails.of_handle(handle) is not None
        )
        return is_known or parts.kept_copies.may_be_lost(handle)

    def earlier(self) -> Pin | None:
        """Return the pin for newer copies of the metadata: all chunks allocated before this incarnation began."""
        return Pin(0, self._state.parts.incarnation_start_ms) if self._trust.current().is_replaceable else None

    def is_earlier(self, handle: ChunkHandle) -> bool:
        """Whether a newer copy of the metadata may refer to a chunk."""
        return allocated_ms(handle) <= self._state.parts.incarnation_start_ms and self._trust.current().is_replaceable

    def is_held(self, released_ms: int) -> bool:
        """Whether a checkpoint whose pin is not committed yet may refer to a chunk that was released at this time."""
        return bool(self._holds_ms) and released_ms >= min(self._holds_ms)

    @property
    def has_holds(self) -> bool:
        return bool(self._holds_ms)

    def covers(self, handle: ChunkHandle, released_ms: int) -> bool:
        """Whether a garbage chunk that lost its last reference at `released_ms` must be kept."""
        if self.is_held(released_ms) or self.is_earlier(handle):
            return True
        return any(pin.covers(handle, released_ms) for pin in self._state.parts.backups.pins())

    @contextlib.contextmanager
    def hold(self) -> Iterator[int]:
        """Keep every chunk that is released during the block; yield the state clock at its start."""
        since_ms = self._state.clock_ms
        self._holds_ms.append(since_ms)
        try:
            yield since_ms
        finally:
            self._holds_ms.remove(since_ms)

    @contextlib.contextmanager
    def giving_up(self) -> Iterator[None]:
        """Enclose a command that gives up a tail, which the state records only for the pins that it already has.

        Raise `Overloaded` until the holds have become pins. A hold that begins during the block cannot become one.
        """
        if self.has_holds:
            raise Overloaded("waiting for a metadata backup or an export that is being written; try again")
        try:
            yield
        finally:
            self.unrecorded_loss_count += self.has_holds


def allocation_times(state: MasterState) -> Iterator[int]:
    """Yield the latest allocation time of each batch of handles in the state. Commands may run between batches.

    A clock cannot replace this scan, because a leader with a fast clock may have allocated the handles. A handle only
    moves from tail to chunk to garbage to the lost chunks, which is the order of the scan, so none can be missed.
    """
    yield max((allocated_ms(tail.handle) for tail in state.parts.tails.all()), default=0)
    for handles in state.parts.chunks.handles():
        yield from _latest(handles)
    yield from _latest(state.parts.chunks.garbage_handles())
    kept = state.parts.kept_copies
    yield max((kept.lost_allocated_ms, *map(allocated_ms, kept.lost)))


def _latest(handles: list[ChunkHandle]) -> Iterator[int]:
    for batch in batched(handles, SLICE_SIZE):
        yield max(map(allocated_ms, batch))


@dataclass(slots=True)
class GarbageUsage:
    """The bytes of garbage on each server, by what keeps them."""

    pending: Counter[ServerId] = field(default_factory=Counter)  # only the grace period
    backup: Counter[ServerId] = field(default_factory=Counter)  # the backup, and no export
    expired: Counter[ServerId] = field(default_factory=Counter)  # the part of `backup` whose grace period has ended
    export: Counter[ServerId] = field(default_factory=Counter)
    newer: Counter[ServerId] = field(default_factory=Counter)  # a newer copy of the metadata, whatever else does
    needed: set[ServerId] = field(default_factory=set)  # the holders of pinned chunks that no staying server has
    staying: frozenset[ServerId] = frozenset()  # the live servers that were not draining
    measured_ms: int = 0  # the state clock when the count began

    @property
    def pinned_size(self) -> int:
        return self.backup.total() + self.export.total() + self.newer.total()

    def add(self, garbage: Iterable[GarbageChunk], table: Backups, earlier: Pin | None, collect_until_ms: int) -> None:
        for item in garbage:
            if earlier is not None and earlier.covers(item.handle, item.since_ms):
                counters = [self.newer]
            elif any(pin.covers(item.handle, item.since_ms) for pin in table.export_pins):
                counters = [self.export]
            elif table.pin is not None and table.pin.covers(item.handle, item.since_ms):
                counters = [self.backup, self.expired] if item.since_ms <= collect_until_ms else [self.backup]
            else:
                counters = [self.pending]
            if counters[0] is not self.pending and self.staying.isdisjoint(item.servers):
                self.needed.update(item.servers)
            for counter in counters:
                for server_id in item.servers:
                    counter[server_id] += item.length
