"""The requests with which a mount acquires, renews and returns lock delegations.

Under a *delegation*, the mount grants the locks of a file itself. The masters know all delegations of a mount under one
ID, that of the *delegate*. They *recall* a delegation that another client needs, and *revoke* it if the mount does not
return it in time. A revocation makes the ID invalid, and requests with it then raise `Fenced`.

dfs.mount.remote.lock_delegate decides when these requests are sent.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from dfs.client.calls.locks import END_TIMEOUT_S, LockHolder
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.errors import Conflict, Fenced
from dfs.mount.handover.calls import CallJournal
from dfs.net import messages as m
from dfs.net.parts import CallId, FileLock
from dfs.runtime.clock import Deadline


class DelegationCalls(Caller):
    """Sends the requests of a delegate. Thread-safe.

    It also has the hooks `fence` and `on_fenced`, through which the interceptors of dfs.mount.remote.fencing_tokens
    reach the mount's locks. `DelegatingHolder` sets them. A *fencing token* is the ID under which the masters know a
    lock; they reject a mutation that carries an invalid one.
    """

    def __init__(
        self, masters: Masters, calls: Calls, timeout_s: float, holder: LockHolder, journal: CallJournal | None
    ) -> None:
        super().__init__(masters, calls, timeout_s)
        self._holder = holder
        self._journal = journal
        self.fence: Callable[[], bytes] = lambda: b""  # returns the fencing token for this thread's mutation, if any
        self.on_fenced: Callable[[bytes], None] = lambda _token: None  # takes each token that the masters reject
        self.grant_changes = 0  # the file system increments it when the access key's rights change; `fence` uses those

    def acquire(self, delegate: bytes, delegation: m.Delegation, *, is_new: bool) -> None:
        """Acquire a delegation. `is_new` registers the delegate's ID, and is set only in its first call."""
        with self._as_delegate(delegate):
            self._change(lambda call: m.AcquireDelegation(call, delegate, delegation, is_new=is_new), m.Done)

    def give_back(self, delegate: bytes, delegation: m.Delegation, locks: tuple[FileLock, ...]) -> None:
        """Return a delegation. Its locks become ordinary locks of the mount."""

        def return_with_locks(call: CallId, holder: bytes, is_new: bool) -> m.ReturnDelegation:
            return m.ReturnDelegation(call, delegate, delegation, locks=locks, holder=holder, is_new=is_new)

        with self._as_delegate(delegate):
            if locks:  # the holder of the ordinary locks sends the request, because it must renew their lease
                self._holder.acquire(locks, return_with_locks, m.Done)
            else:
                self._change(lambda call: m.ReturnDelegation(call, delegate, delegation), m.Done)

    def recalls(self, delegate: bytes, wait_ms: int) -> tuple[m.Delegation, ...]:
        """Confirm that the delegations are valid, and return those that are recalled. Wait up to `wait_ms` for one."""
        with self._as_delegate(delegate):
            return self._ask(m.FollowRecalls(delegate, wait_ms), m.FollowRecallsReply).recalled

    def renew(self, delegate: bytes) -> None:
        """Renew the lease of the delegate's ID."""
        with self._as_delegate(delegate):
            try:
                self._change(lambda call: m.KeepLocks(call, delegate), m.Done)
            except Conflict as error:  # `KeepLocks` reports an invalid ID in this way
                raise Fenced(error.message) from None

    def end(self, delegate: bytes) -> None:
        """Give up all delegations."""
        self._calls.call(lambda call: m.KeepLocks(call, delegate, is_last=True), m.Done, Deadline.after(END_TIMEOUT_S))

    @contextmanager
    def _as_delegate(self, delegate: bytes) -> Iterator[None]:
        """Call `on_fenced` if the masters reject the delegate's ID in the block.

        The calls in the block are not recorded for a replay, because the next daemon returns all delegations.
        """
        unrecorded: AbstractContextManager[None] = self._journal.unrecorded() if self._journal else nullcontext()
        try:
            with unrecorded:
                yield
        except Fenced:
            self.on_fenced(delegate)
            raise
