"""One lock delegation of the mount, and its states.

Under a *delegation*, the mount grants the locks of one file itself (dfs.mount.remote.delegations). To *return* it is to
give those locks to the masters, which then manage them as ordinary locks. dfs.mount.remote.lock_delegate moves a
delegation through these states:

- *Active*: locks are granted and released locally.
- *Returning* (`is_returning`): no lock is granted, and the delegation ends once the masters have taken over its locks.
  A new delegation is also in this state until the masters grant it, so it is returned if their reply is lost.
- *Revoked* (`is_revoked`, and still `is_returning`): the masters have refused the return, so its locks are lost. New
  locks on the file fail until its processes have released the lost ones.

The delegation's *note* is its record in the handover state, the memory that the next daemon inherits. `note.locks` are
the locks that processes hold now. A return may take several attempts, which all send the same locks, `note.returned`.
Processes can unlock between the attempts, so `note.locks` is then `note.returned` minus `note.unlocks`.
`LockDelegate.unlock` records those unlocks, and sets `note.has_dirty_data`.
"""

import threading
import time
from dataclasses import dataclass, field

from dfs.mount.handover.formats import DelegationNote
from dfs.mount.remote.fencing import UNKNOWN, Scope, Sessions
from dfs.net.lock_ranges import LockKey


@dataclass(slots=True, eq=False)
class HeldDelegation:
    """One delegation. `mutex` guards `note`, and is held during calls to the masters."""

    note: DelegationNote
    slot: int | None = None  # of `note` in the handover state
    mutex: threading.Lock = field(default_factory=threading.Lock)
    confirmed_s: float = field(default_factory=time.monotonic)  # when the masters last confirmed that it is valid
    # Whether the mount's caches of the file have been updated for a lock; see `DelegatingHolder.revalidation`.
    is_revalidated: bool = False  # since the last confirmation
    was_ever_revalidated: bool = False  # at any time under this delegation
    # The sessions (see setsid(2)) of the processes that have locked since `is_in_use` was last false. Their changes
    # fail if the locks are lost (dfs.mount.remote.fencing). `UNKNOWN` matches every session.
    sessions: Sessions = field(default_factory=lambda: Sessions(UNKNOWN))
    is_revoked: bool = False

    @property
    def scope(self) -> Scope:
        return Scope(self.note.delegation.inode, self.sessions)

    @property
    def key(self) -> LockKey:
        return LockKey(self.note.delegation.inode, self.note.delegation.is_flock)

    @property
    def is_in_use(self) -> bool:
        """Whether it has locks, or data that was written under one may be uncommitted."""
        return bool(self.note.locks) or self.note.has_dirty_data

    @property
    def is_returning(self) -> bool:
        return self.note.returned is not None

    def begin_return(self) -> None:
        """Enter the returning state, with the current locks as those to send. The caller saves the note."""
        self.note.returned = self.note.locks

    def activate(self) -> None:
        """Enter the active state, once the masters have granted the delegation. The caller saves the note."""
        self.note.returned = None
