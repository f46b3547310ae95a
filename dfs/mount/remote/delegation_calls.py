"""The requests about lock delegations, and the fencing token on the other mutations of a mount."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

from msgspec.structs import replace

from dfs.client.calls.locks import END_TIMEOUT_S, LockHolder
from dfs.client.rpc.interceptors import Interceptor, Mutate, Send
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.client.write.upload import NO_CALL
from dfs.errors import Conflict, Fenced
from dfs.mount.handover.calls import CallJournal
from dfs.net import messages as m
from dfs.net.parts import CallId, FileLock
from dfs.runtime.clock import Deadline

_UNFENCED: Final = (m.LockFile, m.UnlockFile, m.KeepLocks, m.AcquireDelegation, m.ReturnDelegation)


class FencingToken(Interceptor):
    """Adds the token that `fence` returns, if any, to each mutation that can change a file."""

    def __init__(self, calls: Callable[[], DelegationCalls], journal: CallJournal | None) -> None:
        self._calls, self._journal = calls, journal

    def _fence(self) -> bytes:
        return self._calls().fence()

    def wrap_change(self, change: Mutate) -> Mutate:
        """Repeat a rejected mutation if its locks have a new token. The loss of any other lock ends the old one.

        It needs no token any more only if a change of grants is the cause. Otherwise its lost lock was just released.
        """

        def repeated[T: m.Message](build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline) -> T:
            grant_changes, token = self._calls().grant_changes, self._fence()
            try:
                return change(build, reply, deadline)
            except Fenced:
                is_replay = self._journal is not None and self._journal.has_recorded(build(NO_CALL))
                failing = (b"", token) if self._calls().grant_changes == grant_changes else (token,)
                if not is_replay and self._fence() in failing:
                    raise
            return change(build, reply, deadline)

        return repeated

    def wrap_send(self, send: Send) -> Send:
        def fenced(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            if (token := self._fence()) and isinstance(message, m.Mutation) and not isinstance(message, _UNFENCED):
                message = replace(message, call=replace(message.call, fence=token))
            return send(message, deadline)

        return fenced


class FencingObserver(Interceptor):
    """Calls `on_fenced` with each token that the masters reject."""

    def __init__(self, on_fenced: Callable[[bytes], None]) -> None:
        self._on_fenced = on_fenced

    def wrap_send(self, send: Send) -> Send:
        def observed(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            reply, was_resent = send(message, deadline)
            if isinstance(reply, m.ErrorReply) and reply.code == Fenced.code and isinstance(message, m.Mutation):
                self._on_fenced(message.call.fence)
            return reply, was_resent

        return observed


class DelegationCalls(Caller):
    """Thread-safe. `fence` supplies the token, and `on_fenced` is called with each token that the masters reject."""

    def __init__(
        self, masters: Masters, calls: Calls, timeout_s: float, holder: LockHolder, journal: CallJournal | None
    ) -> None:
        super().__init__(masters, calls, timeout_s)
        self._holder, self._journal = holder, journal
        self.fence: Callable[[], bytes] = lambda: b""
        self.grant_changes = 0  # of the access key, on which `fence` depends
        self.on_fenced: Callable[[bytes], None] = lambda _delegate: None

    def acquire(self, delegate: bytes, delegation: m.Delegation, *, is_new: bool) -> None:
        with self._as(delegate):
            self._change(lambda call: m.AcquireDelegation(call, delegate, delegation, is_new), m.Done)

    def give_back(self, delegate: bytes, delegation: m.Delegation, locks: tuple[FileLock, ...]) -> None:
        """Return a delegation. Its locks become ordinary locks of the mount."""
        with self._as(delegate):
            if locks:
                self._holder.acquire(
                    locks,
                    lambda call, holder, is_new: m.ReturnDelegation(call, delegate, delegation, locks, holder, is_new),
                    m.Done,
                )
            else:
                self._change(lambda call: m.ReturnDelegation(call, delegate, delegation), m.Done)

    def recalls(self, delegate: bytes, wait_ms: int) -> tuple[m.Delegation, ...]:
        """Confirm that the delegations are valid, and return those that are recalled."""
        with self._as(delegate):
            return self._ask(m.FollowRecalls(delegate, wait_ms), m.FollowRecallsReply).recalled

    def renew(self, delegate: bytes) -> None:
        with self._as(delegate):
            try:
                self._change(lambda call: m.KeepLocks(call, delegate), m.Done)
            except Conflict as error:
                raise Fenced(error.message) from None

    def end(self, delegate: bytes) -> None:
        """Give up all delegations."""
        self._calls.call(lambda call: m.KeepLocks(call, delegate, True), m.Done, Deadline.after(END_TIMEOUT_S))

    @contextmanager
    def _as(self, delegate: bytes) -> Iterator[None]:
        """Report a rejection of the delegate. The journal is bypassed: a successor returns all delegations."""
        unrecorded: AbstractContextManager[None] = self._journal.unrecorded() if self._journal else nullcontext()
        try:
            with unrecorded:
                yield
        except Fenced:
            self.on_fenced(delegate)
            raise
