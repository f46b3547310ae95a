"""Which lock owners have used which file handle, so that closing a file releases its locks.

The kernel sends no unlock on close. A process's `fcntl` locks end at FLUSH, which names the process. `flock` locks and
open file description (OFD) locks end at RELEASE, which does not name the owner of OFD locks. They look like any other
`fcntl` lock, so an owner that is still registered for a handle at its RELEASE is taken to be the open file itself.

RELEASE is asynchronous: `close` returns before the daemon has seen it. `await_release` covers that gap.
"""

import math
import time
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dfs.mount.handover.formats import LockOwnerNote
from dfs.mount.handover.state import HandoverState
from dfs.net.parts import FileLock
from dfs.system.waits import Condition

RELEASE_GAP_MAX_S: Final = 0.25  # how long a RELEASE that the kernel has queued may take to reach its handler
CLOSED_FOR_S: Final = 1.0  # how long after a FLUSH a RELEASE is expected


class Owner(NamedTuple):
    """An owner of one kind of locks on one file. `id` is derived from a kernel address, so it is reused."""

    inode: int
    id: int
    is_flock: bool


def owner_of(lock: FileLock) -> Owner:
    return Owner(lock.inode, lock.owner, lock.is_flock)


@dataclass(slots=True)
class _Handle:
    """A file handle through which a lock was requested."""

    owners: dict[Owner, int] = field(default_factory=dict)  # the slot of each owner's record in the handover state
    flushed_s: float = -math.inf  # the time of its last FLUSH
    is_releasing: bool = False


class LockOwners:
    """The table of handles and their lock owners. Thread-safe. It is saved in the handover state for a restart."""

    def __init__(self, handover: HandoverState) -> None:
        self._handover = handover
        self._changed = Condition()
        self._handles: dict[int, _Handle] = {}
        self._by_owner: dict[Owner, set[int]] = {}  # the handles of each owner
        with self._changed:
            for record, note in handover.lock_owners():
                self._register(record.key, Owner(note.inode, note.owner, note.is_flock), record.slot)

    def __contains__(self, handle: int) -> bool:
        """Return whether an owner has locked through a handle."""
        return handle in self._handles

    def add(self, handle: int, owner: Owner) -> None:
        """Register an owner that is about to lock through a handle.

        Wait while a closed file with the same owner ID is being unlocked, because that would release the new lock too.
        """
        with self._changed:
            self._changed.wait_for(lambda: not any(state.is_releasing for state in self._handles_of(owner)))
            self._save_and_register(handle, owner)

    def _save_and_register(self, handle: int, owner: Owner) -> None:
        """Do nothing if the owner is already registered for this handle."""
        assert self._changed.locked()
        if handle not in self._by_owner.get(owner, ()):
            note = LockOwnerNote(inode=owner.inode, owner=owner.id, is_flock=owner.is_flock)
            slot = self._handover.save_lock_owner(handle, note)
            self._register(handle, owner, slot)

    def _register(self, handle: int, owner: Owner, slot: int) -> None:
        assert self._changed.locked()
        state = self._handles.setdefault(handle, _Handle())
        state.owners[owner] = slot
        self._by_owner.setdefault(owner, set()).add(handle)

    def _unregister(self, handle: int, owner: Owner) -> None:
        assert self._changed.locked()
        slot = self._handles[handle].owners.pop(owner)
        self._handover.records.drop([slot])
        self._by_owner[owner].remove(handle)
        if not self._by_owner[owner]:
            del self._by_owner[owner]

    def _handles_of(self, owner: Owner) -> list[_Handle]:
        return [self._handles[handle] for handle in self._by_owner.get(owner, ())]

    def record_flush(self, handle: int, process: Owner) -> None:
        """Record that a process has closed a descriptor, which ends its locks on that file through all handles."""
        with self._changed:
            if handle in self._handles:
                self._handles[handle].flushed_s = time.monotonic()
            for used_handle in tuple(self._by_owner.get(process, ())):
                self._unregister(used_handle, process)

    def begin_release(self, handle: int, unrecorded: list[Owner]) -> list[Owner]:
        """Return the owners to unlock at the RELEASE of a handle; `end_release` must follow.

        The candidates are the registered owners, and those in `unrecorded`, which the caller knows from elsewhere. One
        that another open handle uses is left out: the kernel has reused its ID for a new open file.
        """
        with self._changed:
            for owner in unrecorded:
                self._save_and_register(handle, owner)
            state = self._handles.get(handle)
            if state is None:
                return []
            state.is_releasing = True
            return [owner for owner in state.owners if all(used.is_releasing for used in self._handles_of(owner))]

    def end_release(self, handle: int) -> None:
        """Forget a handle whose locks have been released."""
        with self._changed:
            if handle in self._handles:
                for owner in tuple(self._handles[handle].owners):
                    self._unregister(handle, owner)
                del self._handles[handle]
                self._changed.notify_all()

    def await_release(self, owner: Owner) -> bool:
        """If the file of an owner may just have been closed, wait for its RELEASE. Return whether the owner is gone.

        Otherwise a program that closes a locked file and locks it again could be refused because of its own old lock. A
        FLUSH need not be the last close, so the wait for a RELEASE that has not begun is limited.
        """
        asked_s = time.monotonic()
        with self._changed:
            while states := self._handles_of(owner):
                left_s = asked_s + RELEASE_GAP_MAX_S - time.monotonic()
                was_just_closed = all(state.flushed_s > asked_s - CLOSED_FOR_S for state in states)
                if any(state.is_releasing for state in states):
                    self._changed.wait()  # bounded by the timeouts of the commit and the unlock
                elif left_s > 0 and was_just_closed:
                    self._changed.wait(left_s)
                else:
                    return False
        return True
