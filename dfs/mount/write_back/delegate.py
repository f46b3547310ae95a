"""The mount's side of one delegate ID: its subtrees, its allowance, its lease, and the times of its changes."""

import math
import time
from collections.abc import Collection
from typing import Final

import msgspec

from dfs.mount.write_back.pace import Pace
from dfs.mount.write_back.queue import Queued
from dfs.mount.write_back.view import View
from dfs.net import messages as m
from dfs.runtime.clock import boot_s

LEASE_FRACTION: Final = 0.25  # of the recall timeout; the rest allows for clock drift, and for sending the changes
_MASTER_RESOLUTION_US: Final = 1000


def lease_s() -> float:
    """Return how long after asking for recalls a mount may assume that its delegations are not revoked."""
    return LEASE_FRACTION * m.RECALL_TIMEOUT_MS / 1000


class DelegateNote(msgspec.Struct, array_like=True):
    """The record from which a successor sends the queue. `start` is the index of the delegate's first change."""

    id: bytes
    start: int
    replication: int = 0


class Delegate:
    """Not thread-safe. Times that end in `_s` are those of `boot_s`, which advances during a suspend."""

    def __init__(self, note: DelegateNote, slot: int) -> None:
        self.note, self.slot = note, slot
        self.view, self.pace = View(), Pace()
        self.is_inline = False  # the chunk servers have refused its data; see dfs.mount.write_back.batches
        self.is_ending = False  # it takes no more changes, and is returned when the queue is empty
        self.valid_until_s = -math.inf
        self.used_s = boot_s()
        self._names = self._size = 0
        self._numbers: tuple[tuple[int, int], ...] = ()
        self._last_number = self._last_time_us = 0
        self._offsets_us = 0, 0  # the bounds of the masters' time minus `boot_s`

    @property
    def is_valid(self) -> bool:
        return not self.is_ending and boot_s() < self.valid_until_s

    def take_grant(self, inode: int, grant: m.DirectoryGrant, asked_s: float) -> None:
        if not self.view.roots:  # a later grant does not show that there is no recall
            self.valid_until_s = asked_s + lease_s()
        roots = {**self.view.roots, inode: grant.path}
        self.view.set_roots({inode: path for inode, path in roots.items() if path in grant.directories})
        self.note.replication, self.used_s = grant.replication, boot_s()
        earliest_us = grant.time_us - int(self.used_s * 1e6)
        self._offsets_us = earliest_us, grant.time_us + _MASTER_RESOLUTION_US - int(asked_s * 1e6)
        self.see_time(grant.time_us)
        self.allow(grant.allowance, ())

    def allow(self, allowance: m.Allowance, unsent: Collection[Queued]) -> None:
        self._names = allowance.names - sum(queued.change.is_creation for queued in unsent)
        self._size = allowance.size - sum(len(queued.data) for queued in unsent)
        self._numbers = allowance.numbers

    def next_number(self) -> int:
        """Return the next inode or revision, or 0 if all are used."""
        for start, end in self._numbers:
            if self._last_number + 1 < end:
                return max(start, self._last_number + 1)
        return 0

    def next_time_us(self) -> int:
        """Return the local time, corrected as far as it is known to differ from that of the masters."""
        boot_us, (earliest_us, latest_us) = int(boot_s() * 1e6), self._offsets_us
        return max(min(time.time_ns() // 1000, boot_us + latest_us), boot_us + earliest_us, self._last_time_us + 1)

    def see_time(self, time_us: int) -> None:
        """Make later changes newer than one that the masters have dated."""
        self._last_time_us = max(self._last_time_us, time_us)

    def spend(self, change: m.DeferredChange, size: int) -> bool:
        """Charge a change to the allowance; return False if it does not fit."""
        names = change.is_creation
        if names > self._names or size > self._size:
            return False
        self._names -= names
        self._size -= size
        self._last_number, self._last_time_us = change.number or self._last_number, change.time_us
        self.used_s = boot_s()
        return True
