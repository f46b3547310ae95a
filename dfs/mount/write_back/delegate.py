"""What a mount may do under its directory delegations without asking the masters.

A *delegation* reserves a subtree for one mount, which then answers changes there itself and sends them later. The mount
holds all of its delegations under one ID, that of the *delegate*. To give the same answers as the masters, it needs:

- A *lease*. The masters *recall* a delegation that another client needs, and revoke it if the mount does not return it
  in time. The mount therefore relies on its delegations only for a short time after it has last asked for recalls.
- An *allowance*: the number of names and bytes that the masters have reserved for it in the quotas, and ranges of
  unused numbers for new inodes and revisions.
- An estimate of the masters' clock, for the times of its changes.
"""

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
_MASTER_RESOLUTION_US: Final = 1000  # the masters' clock counts milliseconds


def lease_s() -> float:
    """Return how long after asking for recalls a mount may assume that its delegations are not revoked."""
    return LEASE_FRACTION * m.RECALL_TIMEOUT_MS / 1000


class DelegateNote(msgspec.Struct, array_like=True):
    """The handover record of a delegate, with which the next daemon sends the rest of the queue."""

    id: bytes
    start: int  # the queue's index of the first change under this delegate
    replication: int = 0  # of new files


class Delegate:
    """The state of one delegate: its view of the subtrees, its lease, its allowance and its clock.

    Not thread-safe. Times that end in `_s` are those of `boot_s`, which advances during a suspend.
    """

    def __init__(self, note: DelegateNote, slot: int) -> None:
        self.note = note
        self.slot = slot  # of `note` in the handover state
        self.view = View()
        self.pace = Pace()
        self.is_inline = False  # the chunk servers have refused its data; see dfs.mount.write_back.batches
        self.is_ending = False  # it takes no more changes, and is returned when the queue is empty
        self.valid_until_s = -math.inf  # the end of the lease
        self.used_s = boot_s()  # the last grant or change
        # What is left of the allowance.
        self._names_left = 0
        self._size_left = 0
        self._number_ranges: tuple[tuple[int, int], ...] = ()  # half-open and ascending
        self._last_number = 0  # the highest that was used
        # The masters' time is `boot_s` plus an offset between these bounds.
        self._offset_min_us = 0
        self._offset_max_us = 0
        self._last_time_us = 0  # of the latest known change

    @property
    def is_valid(self) -> bool:
        """Whether requests may be answered from the view."""
        return not self.is_ending and boot_s() < self.valid_until_s

    def take_grant(self, inode: int, grant: m.DirectoryGrant, asked_s: float) -> None:
        """Add the delegation of a directory, which was requested at `asked_s`."""
        if not self.view.roots:  # only the first grant starts the lease: a later one does not rule out a recall
            self.valid_until_s = asked_s + lease_s()
        # `grant.directories` lists all subtrees that the delegate has now. Keep only those.
        roots = {**self.view.roots, inode: grant.path}
        self.view.set_roots({root: path for root, path in roots.items() if path in grant.directories})
        self.note.replication = grant.replication
        now_s = boot_s()
        self.used_s = now_s
        # The masters read their clock at some time between the request and now.
        self._offset_min_us = grant.time_us - int(now_s * 1e6)
        self._offset_max_us = grant.time_us + _MASTER_RESOLUTION_US - int(asked_s * 1e6)
        self.see_time(grant.time_us)
        self.set_allowance(grant.allowance, unsent=())

    def set_allowance(self, allowance: m.Allowance, unsent: Collection[Queued]) -> None:
        """Replace the allowance by one from the masters, who have not charged the `unsent` changes to it yet."""
        self._names_left = allowance.names - sum(queued.change.is_creation for queued in unsent)
        self._size_left = allowance.size - sum(len(queued.data) for queued in unsent)
        self._number_ranges = allowance.numbers

    def next_number(self) -> int:
        """Return the next inode or revision, or 0 if all are used."""
        for start, end in self._number_ranges:
            if self._last_number + 1 < end:
                return max(start, self._last_number + 1)
        return 0

    def next_time_us(self) -> int:
        """Return the time for a new change, which is later than that of any earlier one.

        It is the local time, clamped to the interval in which the masters' time is known to be.
        """
        boot_us = int(boot_s() * 1e6)
        earliest_us = boot_us + self._offset_min_us
        latest_us = boot_us + self._offset_max_us
        local_us = time.time_ns() // 1000
        return max(min(local_us, latest_us), earliest_us, self._last_time_us + 1)

    def see_time(self, time_us: int) -> None:
        """Make later changes newer than one that the masters have dated."""
        self._last_time_us = max(self._last_time_us, time_us)

    def spend(self, change: m.DeferredChange, size: int) -> bool:
        """Charge a change that writes `size` bytes to the allowance; return False if it does not fit."""
        name_count = 1 if change.is_creation else 0
        if name_count > self._names_left or size > self._size_left:
            return False
        self._names_left -= name_count
        self._size_left -= size
        if change.number:
            self._last_number = change.number
        self._last_time_us = change.time_us
        self.used_s = boot_s()
        return True
