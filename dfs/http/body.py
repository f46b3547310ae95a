"""A request body, which the event loop receives and the handler's thread consumes."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from queue import Empty
from typing import Any, Final, Self

from dfs.http.inbox import PIECE_SIZE_MIN
from dfs.http.limits import Limits
from dfs.http.messages import BodyIncomplete
from dfs.http.protocol import DISCONNECTED, Reception

type Receive = Callable[[], Awaitable[Mapping[str, Any]]]

SMALL_BODY_SIZE: Final = PIECE_SIZE_MIN  # a body up to this size is received before its handler gets a thread
FORM_TYPE: Final = "multipart/form-data"
AHEAD_SIZE: Final = 2 * 1024 * 1024  # bytes of a larger body that are received ahead, once its handler reads it
_TOO_SLOW: Final = "the client sent the request body too slowly"
_STOPPED: Final = "the server stopped before the end of the request body"


class RequestBody:
    """An iterator over the pieces of a body. It stops only after the end that the client has framed.

    In every other case, this and each later call of `next` raises `BodyIncomplete`.
    """

    def __init__(self, receive: Receive, reception: Reception, limits: Limits, headers: Mapping[str, str]) -> None:
        self._receive, self._reception, self._inbox, self._limits = receive, reception, reception.inbox, limits
        self._loop = asyncio.get_running_loop()
        self._length = None if "transfer-encoding" in headers else int(headers.get("content-length", 0))
        self._is_form = headers.get("content-type", "").lower().startswith(FORM_TYPE)
        self._is_awaited = reception.expects_continue  # until "100 Continue" is sent
        self._is_complete = self._length == 0 and not self._is_awaited
        self._failure = ""
        self._allowed_s = limits.stall_s  # each byte earns time, and waiting spends it
        self._is_abandoned = False

    @property
    def ends_connection(self) -> bool:
        """Whether the next request cannot be told from this body. Otherwise the server discards any unread rest."""
        return self._is_awaited or bool(self._failure)

    async def prefetch(self) -> None:
        """Receive a small body, unless the client waits for "100 Continue": the handler may refuse it unread.

        An empty body always gets that reply. Without it, botocore misparses the next response on the connection.
        Of a form, the same amount is always received. Its credentials are there, and a client that has not shown them
        must not occupy a thread.
        """
        is_small = self._length is not None and self._length <= (0 if self._is_awaited else SMALL_BODY_SIZE)
        if self._is_complete or not (is_small or self._is_form):
            return
        inbox, self._reception.prefetching_since_s = self._inbox, self._loop.time()
        if self._is_awaited:
            self._is_awaited = False
            self._reception.resume()
        while not (inbox.has_ended or self._failure) and inbox.size < SMALL_BODY_SIZE:
            began_s, size = time.monotonic(), inbox.size
            with suppress(TimeoutError):
                async with asyncio.timeout(self._allowed_s):
                    await self._receive()  # only as a signal; the data is in the inbox
            self._spend(began_s, size)
        self._reception.prefetching_since_s = None

    def abandon(self) -> None:
        """Stop receiving and free what is unread, because the handler has returned or the server is stopping."""
        if self._is_abandoned or self._is_complete:
            return
        self._is_abandoned, self._inbox.window = True, 0
        with suppress(Empty):
            while True:
                self._inbox.pieces.get_nowait()
        self._inbox.pieces.put(b"")  # wakes a handler that outlasts the shutdown

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        """Return a piece in the handler's thread, while the event loop receives the following ones."""
        inbox = self._inbox
        while self._has_more:
            self._resume()
            began_s, size = time.monotonic(), inbox.size
            try:
                piece = inbox.pieces.get(timeout=self._allowed_s)
            except Empty:
                self._spend(began_s, size)
                continue
            if self._is_abandoned:  # earlier pieces may have been freed
                break
            if piece:
                inbox.taken_size += len(piece)
                self._spend(began_s, size)
                return piece
            self._failure = inbox.failure or ("" if self._length in (None, inbox.taken_size) else DISCONNECTED)
            self._is_complete = not self._failure
        if self._is_complete:
            raise StopIteration
        raise BodyIncomplete(self._failure or _STOPPED)

    @property
    def _has_more(self) -> bool:
        return not (self._is_complete or self._is_abandoned or self._failure)

    def _resume(self) -> None:
        """Ask for the body if the client waits for that, or if reading has stopped and half of the window is free."""
        inbox = self._inbox
        inbox.window = AHEAD_SIZE
        has_room = not inbox.has_ended and inbox.size - inbox.taken_size <= AHEAD_SIZE // 2
        if self._is_awaited or (has_room and self._reception.flow.read_paused):
            self._is_awaited = False
            with suppress(RuntimeError):  # the event loop is closed, and has abandoned the body
                self._loop.call_soon_threadsafe(self._reception.resume)

    def _spend(self, began_s: float, size: int) -> None:
        """Account for a wait that began when `size` bytes had arrived, and fail the body if its time is used up."""
        inbox, limits = self._inbox, self._limits
        added_s = max(began_s, inbox.added_s)
        earned_s = (inbox.size - size) / limits.body_rate - (added_s - began_s)
        self._allowed_s = min(limits.stall_s, self._allowed_s + earned_s) - (time.monotonic() - added_s)
        if self._allowed_s <= 0:
            self._failure = _TOO_SLOW
