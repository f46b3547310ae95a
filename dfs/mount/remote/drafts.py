"""Tells the masters which changes come from one writer that has not finished, so that they are one file version.

The masters discard content only for a change that has the secret with which it was written (`CallId.draft`). Each file
handle has its own secret, and keeps it in memory only. A change without one, as after a restart of the daemon, keeps
at worst a needless version.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from msgspec.structs import replace

from dfs.client.rpc.interceptors import Interceptor, Send
from dfs.net import messages as m
from dfs.net.stamps import SETTLE_US
from dfs.rules.ids import ID_SIZE
from dfs.runtime.clock import Deadline

_DRAFTED: Final = (m.CommitFile, m.WriteRange, m.Truncate, m.Concat)
_current: ContextVar[bytes] = ContextVar("current_draft", default=b"")


class Draft:
    """The secret of one file handle. It is renewed when the content may be complete, which the masters then keep.

    A program that changes an existing file may have finished at an `fsync` or a pause. The creator of a file, such as
    a download, does either in the middle of its work, so only both together count.
    """

    __slots__ = ("_changed_s", "_is_creator", "_is_synced", "_secret")

    def __init__(self, *, is_creator: bool = False) -> None:
        self._secret, self._changed_s, self._is_creator, self._is_synced = b"", 0.0, is_creator, False

    def record_sync(self) -> None:
        self._is_synced = True

    def for_write(self, now_s: float) -> bytes:
        """Return the secret for a write."""
        secret, self._is_synced = self._for_change(now_s, is_synced=self._is_synced), False
        return secret

    def for_truncation(self, now_s: float) -> bytes:
        """Return the secret for a change of the size. A program may cut off the old end only after its `fsync`."""
        return self._for_change(now_s, is_synced=self._is_synced and self._is_creator)

    def _for_change(self, now_s: float, *, is_synced: bool) -> bytes:
        has_paused = (now_s - self._changed_s) * 1e6 >= SETTLE_US
        may_be_complete = has_paused and is_synced if self._is_creator else has_paused or is_synced
        if not self._secret:
            self._secret = os.urandom(ID_SIZE)
        elif may_be_complete:
            self._secret, self._is_creator = os.urandom(ID_SIZE), False
        self._changed_s = now_s
        return self._secret


@contextmanager
def drafting(secret: bytes) -> Iterator[None]:
    """Send a secret with this thread's changes of content."""
    token = _current.set(secret)
    try:
        yield
    finally:
        _current.reset(token)


class DraftSecret(Interceptor):
    """Adds the secret of `drafting`, if any."""

    def wrap_send(self, send: Send) -> Send:
        def drafted(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            if isinstance(message, _DRAFTED) and (secret := _current.get()):
                message = replace(message, call=replace(message.call, draft=secret))
            return send(message, deadline)

        return drafted
