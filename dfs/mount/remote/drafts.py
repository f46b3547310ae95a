"""Tells the masters which changes come from one writer that has not finished, so that they are one file version.

In a versioned directory, the masters keep the content that a change replaces. A writer often commits several times
before it is done, and those intermediate states, its *drafts*, are not worth keeping.

Each change therefore carries a random secret (`CallId.draft`), and the masters discard content only for a change that
has the secret with which that content was written. Each file handle has its own secret, and keeps it in memory only. A
change without one, as after a restart of the daemon, keeps at worst a needless version.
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

_CONTENT_CHANGES: Final = (m.CommitFile, m.WriteRange, m.Truncate, m.Concat)
_current: ContextVar[bytes] = ContextVar("current_draft", default=b"")


class Draft:
    """The secret of one file handle.

    If the content may be complete, the next change gets a new secret, so the masters keep that content as a version.
    A program that changes an existing file may have finished at an `fsync`, or at a pause of `SETTLE_US`. The creator
    of a file, such as a download, does either in the middle of its work, so only both together count.
    """

    __slots__ = ("_changed_s", "_is_creator", "_is_synced", "_secret")

    def __init__(self, *, is_creator: bool = False) -> None:
        self._secret = b""  # until the first change
        self._changed_s = 0.0  # the time of the last change
        self._is_creator = is_creator  # the handle is still writing the first content of its file
        self._is_synced = False  # there was an `fsync` after the last write

    def record_sync(self) -> None:
        self._is_synced = True

    def for_write(self, now_s: float) -> bytes:
        """Return the secret for a write."""
        secret = self._for_change(now_s, is_synced=self._is_synced)
        self._is_synced = False
        return secret

    def for_truncation(self, now_s: float) -> bytes:
        """Return the secret for a change of the size.

        In an existing file, an `fsync` does not count here: a program may overwrite the file, call `fsync`, and only
        then cut off the rest of the old content.
        """
        return self._for_change(now_s, is_synced=self._is_synced and self._is_creator)

    def _for_change(self, now_s: float, *, is_synced: bool) -> bytes:
        has_paused = (now_s - self._changed_s) * 1e6 >= SETTLE_US
        may_be_complete = (has_paused and is_synced) if self._is_creator else (has_paused or is_synced)
        if not self._secret:
            self._secret = os.urandom(ID_SIZE)
        elif may_be_complete:
            self._secret = os.urandom(ID_SIZE)
            self._is_creator = False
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
        def send_with_secret(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            if isinstance(message, _CONTENT_CHANGES):
                secret = _current.get()
                if secret:
                    message = replace(message, call=replace(message.call, draft=secret))
            return send(message, deadline)

        return send_with_secret
