"""Keeps a process that has lost a file lock from overwriting the work of the lock's next holder.

A lock is *lost* if the masters give it to another client because this mount did not respond. Its process cannot know
that. Each mutation that depends on a lock (see dfs.mount.remote.fencing) therefore carries a *fencing token*: the ID
under which the masters know the lock. A loss invalidates that ID, and the masters reject mutations that carry it.

For example, a mount has locks on the files A and B under the ID X:

1. The mount stops responding, and another client takes the lock on A. The masters invalidate X.
2. The mount resumes. The masters reject a renewal, a lock request or a mutation with X.
3. Nobody has taken the lock on B, so it moves to a valid ID, and the writes that depend only on it succeed again.
4. The lock on A stays under X. The commits that depend on it fail, and their data stays dirty.
5. The process unlocks A. That data is discarded, and only then is X forgotten, because a commit without a token would
   succeed.

The two kinds of lock (see dfs.mount.remote.delegations) have separate IDs, and each implements these steps:

            Ordinary locks               Locks under a delegation
The ID      the *holder ID*              the *delegate's ID*
Step 3      `OrdinaryLocks.on_replace`   `LockDelegate.return_unrevoked`, which makes them ordinary
Step 5      `OrdinaryLocks.remove`       `LockDelegate.recover`
"""

from collections.abc import Callable
from contextlib import suppress

from dfs import errors
from dfs.client.calls.locks import LockHolder
from dfs.mount.remote.fencing import DirtyFiles, Protects, Scope, current_change
from dfs.mount.remote.lock_delegate import LockDelegate
from dfs.mount.remote.ordinary_locks import OrdinaryLocks
from dfs.rules.ids import ID_SIZE


class LockFence:
    """Supplies the fencing tokens of a mount, and handles their rejection. Thread-safe."""

    def __init__(
        self,
        holder: LockHolder,
        ordinary: OrdinaryLocks,
        delegate: LockDelegate,
        is_protected: Protects,
        fetch_grants: Callable[[], None],
    ) -> None:
        """`is_protected(lock, change)` says whether a change depends on a lock. `fetch_grants` updates its answers."""
        self._holder = holder
        self._ordinary = ordinary
        self._delegate = delegate
        self._is_protected = is_protected
        self._fetch_grants = fetch_grants

    def token(self) -> bytes:
        """Return the token for this thread's mutation, or b"" if it depends on no lock.

        The token is the delegate's ID, the holder ID of ordinary locks, or both in that order.
        """
        change = current_change.get()
        if change is None:
            return b""
        delegate_id = b""
        for held in tuple(self._delegate.delegations.values()):
            if held.is_in_use and self._is_protected(held.scope, change):
                delegate_id = held.note.delegate
                break
        # The ordinary locks are read second, because a concurrent return moves locks there.
        holder_id, is_holder_lost = self._ordinary.token(change, self._is_protected)
        if is_holder_lost:  # this ID alone gets the mutation rejected
            return holder_id
        return delegate_id + holder_id

    def on_fenced(self, token: bytes) -> None:
        """Handle a token that the masters have rejected, so that a repeated mutation can get a valid one."""
        last_id = token[-ID_SIZE:]  # the holder ID, if the token has it
        self._holder.suspect(last_id)  # it ignores any other ID, and finds out in the background which locks are lost
        self._delegate.note_rejection(token)
        if current_change.get() is not None:  # this thread's mutation was rejected, and may be repeated
            with suppress(errors.DfsError):
                self._fetch_grants()  # they determine which locks it depends on; see `protects`
            self._delegate.await_unrevoked()


def discard_dependent_data(files: DirtyFiles, is_protected: Protects, lost: list[Scope]) -> None:
    """Drop the dirty data that depends on lost locks, now that their processes have released them."""
    error = errors.Fenced("the changes were discarded, because a lock on this mount was lost")
    files.discard_dirty(lost, is_protected, error)
