"""The interceptors that put fencing tokens on a mount's mutations, and handle the rejection of a token.

A mutation that depends on a file lock carries a *fencing token*: the ID under which the masters hold that lock
(dfs.mount.remote.fencing). They reject the mutation with `Fenced` if the ID is no longer valid.

One ID covers many locks, and the loss of any of them makes it invalid. The mount then moves the other locks to a new
ID. A rejection therefore does not prove that the mutation's own lock is lost.
"""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from dfs.client.rpc.interceptors import Interceptor, Mutate, Send
from dfs.client.write.upload import NO_CALL
from dfs.errors import Fenced
from dfs.mount.handover.calls import CallJournal
from dfs.mount.remote.delegation_calls import DelegationCalls
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.runtime.clock import Deadline

# These manage the locks themselves, and change no file.
_UNFENCED: Final = (m.LockFile, m.UnlockFile, m.KeepLocks, m.AcquireDelegation, m.ReturnDelegation)


class FencingToken(Interceptor):
    """Adds the current token, if any, to each mutation that can change a file."""

    def __init__(self, calls: Callable[[], DelegationCalls], journal: CallJournal | None) -> None:
        """`calls` returns the source of the tokens, which is created after the interceptors."""
        self._calls = calls
        self._journal = journal

    def wrap_send(self, send: Send) -> Send:
        def send_with_token(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            token = self._calls().fence()
            if token and isinstance(message, m.Mutation) and not isinstance(message, _UNFENCED):
                message = replace(message, call=replace(message.call, fence=token))
            return send(message, deadline)

        return send_with_token

    def wrap_change(self, change: Mutate) -> Mutate:
        """Repeat a rejected mutation once if its own locks may still be valid."""

        def change_or_repeat[T: m.Message](
            build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline
        ) -> T:
            calls = self._calls()
            grant_changes = calls.grant_changes
            token = calls.fence()
            try:
                return change(build, reply, deadline)
            except Fenced:
                if not self._should_repeat(build, old_token=token, old_grant_changes=grant_changes):
                    raise
            return change(build, reply, deadline)

        return change_or_repeat

    def _should_repeat(
        self, build: Callable[[CallId], m.Mutation], *, old_token: bytes, old_grant_changes: int
    ) -> bool:
        """Return whether to repeat a mutation that was rejected with `old_token`.

        `FencingObserver` has already reported the rejection, so `fence` now returns the token after the recovery.
        """
        if self._journal is not None and self._journal.has_recorded(build(NO_CALL)):
            return True  # the journal has a second attempt by the previous daemon, which must be replayed too
        calls = self._calls()
        have_grants_changed = calls.grant_changes != old_grant_changes
        token = calls.fence()
        if token == old_token:
            return False  # it would be rejected again
        if token:
            return True  # its locks have moved to a new ID
        # It no longer has a token. If the access key has lost the right to write the locked file, that lock has ceased
        # to protect it (`protects` in dfs.mount.remote.fencing). Otherwise its lost lock was just released, and it must
        # still fail.
        return have_grants_changed


class FencingObserver(Interceptor):
    """Calls `on_fenced` with each token that the masters reject."""

    def __init__(self, on_fenced: Callable[[bytes], None]) -> None:
        self._on_fenced = on_fenced

    def wrap_send(self, send: Send) -> Send:
        def send_and_observe(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            reply, was_resent = send(message, deadline)
            is_fenced = isinstance(reply, m.ErrorReply) and reply.code == Fenced.code
            if is_fenced and isinstance(message, m.Mutation):
                self._on_fenced(message.call.fence)
            return reply, was_resent

        return send_and_observe
