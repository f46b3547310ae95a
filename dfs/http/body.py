"""A request body, which the event loop receives and the handler's thread consumes."""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import CancelledError, Future
from typing import Any, Final, Self

from dfs.http.limits import Limits
from dfs.http.messages import BodyIncomplete
from dfs.http.protocol import Reception

type Receive = Callable[[], Awaitable[Mapping[str, Any]]]

SMALL_BODY_SIZE: Final = 64 * 1024  # a body up to this size is received before its handler gets a thread
FORM_TYPE: Final = "multipart/form-data"
BATCH_SIZE: Final = 1024 * 1024  # bytes of a larger body that are passed to the handler's thread at a time


class RequestBody:
    """An iterator over the pieces of a body. It stops only after the end that the client has framed.

    In every other case, this and each later call of `next` raises `BodyIncomplete`.
    """

    def __init__(self, receive: Receive, reception: Reception, limits: Limits, headers: Mapping[str, str]) -> None:
        self._receive, self._reception, self._limits = receive, reception, limits
        self._loop = asyncio.get_running_loop()
        self._length = None if "transfer-encoding" in headers else int(headers.get("content-length", 0))
        self._is_form = headers.get("content-type", "").lower().startswith(FORM_TYPE)
        self._size = 0  # bytes received
        self._is_awaited = reception.expects_continue  # until "100 Continue" is sent
        self._is_complete = self._length == 0 and not self._is_awaited
        self._failure = ""
        self._pieces: deque[bytes] = deque()
        self._ahead: Future[list[bytes]] | None = None
        self._allowed_s = limits.stall_s  # each byte earns time, and waiting spends it
        self._task: asyncio.Task[Any] | None = None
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
        if self._is_form or (self._length is not None and self._length <= (0 if self._is_awaited else SMALL_BODY_SIZE)):
            self._reception.prefetching_since_s = self._loop.time()
            self._pieces.extend(await self._batch(SMALL_BODY_SIZE if self._is_form else BATCH_SIZE))
            self._reception.prefetching_since_s = None

    def abandon(self) -> None:
        """Stop receiving, because the handler has returned or the server is stopping."""
        self._is_abandoned = True
        if self._task is not None:
            self._task.cancel()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        """Return a piece in the handler's thread, while the event loop receives the next batch."""
        if not self._pieces and (self._ahead is not None or self._has_more):
            ahead, self._ahead = self._ahead, None
            try:
                self._pieces.extend((ahead or self._request_batch()).result())
                self._ahead = self._request_batch() if self._has_more else None
            except CancelledError, RuntimeError:  # the event loop is stopping or closed, and a batch may be missing
                self._is_complete, self._is_abandoned = False, True
        if self._pieces:
            return self._pieces.popleft()
        if self._is_complete:
            raise StopIteration
        raise BodyIncomplete(self._failure or "the server stopped before the end of the request body")

    @property
    def _has_more(self) -> bool:
        return not (self._is_complete or self._is_abandoned or self._failure)

    def _request_batch(self) -> Future[list[bytes]]:
        return asyncio.run_coroutine_threadsafe(self._batch(), self._loop)

    async def _batch(self, size: int = BATCH_SIZE) -> list[bytes]:
        """Return about `size` bytes, or nothing after the end of the body or a failure."""
        batch: list[bytes] = []
        end, self._task = self._size + size, asyncio.current_task()
        try:
            while self._size < end and self._has_more:
                if piece := await self._piece():
                    batch.append(piece)
        finally:
            self._task = None
        return batch

    async def _piece(self) -> bytes:
        began_s, self._is_awaited = time.monotonic(), False
        try:
            async with asyncio.timeout(self._allowed_s):
                event = await self._receive()
        except TimeoutError:
            self._failure = "the client sent the request body too slowly"
            return b""
        piece: bytes = event.get("body", b"")
        self._size += len(piece)
        earned_s = len(piece) / self._limits.body_rate - (time.monotonic() - began_s)
        self._allowed_s = min(self._limits.stall_s, self._allowed_s + earned_s)
        if event.get("more_body"):
            return piece
        if event["type"] == "http.request" and self._reception.has_ended and self._length in (None, self._size):
            self._is_complete = True
            return piece
        self._failure = self._reception.failure
        return b""
