"""The ASGI application, which runs a blocking `Application` in threads, because the client library blocks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeAlias

from dfs.http.limits import Limits
from dfs.http.messages import Application, BodyIncomplete, Request, Response
from dfs.log import get_logger

Receive: TypeAlias = Callable[[], Awaitable[Mapping[str, Any]]]
Send: TypeAlias = Callable[[dict[str, Any]], Awaitable[None]]

SMALL_BODY_SIZE: Final = 64 * 1024  # a body up to this size is received before its handler gets a thread
BATCH_SIZE: Final = 1024 * 1024  # bytes of a larger body that are passed to the handler's thread at a time
SEND_SIZE: Final = 256 * 1024  # bytes per write; a client must read this much within `Limits.stall_s`

log = get_logger(__name__)


class Bridge:
    """An ASGI application for HTTP requests."""

    def __init__(self, application: Application, limits: Limits) -> None:
        self._application, self._limits = application, limits
        self._threads = ThreadPoolExecutor(limits.requests, "dfs-http")
        self._active = 0

    def close(self) -> None:
        self._threads.shutdown(wait=False)

    async def __call__(self, scope: Mapping[str, Any], receive: Receive, send: Send) -> None:
        headers = _header_table(scope["headers"])
        body = _Body(receive, self._limits, headers)
        if body.is_small:
            await body.prefetch()
        if self._active >= self._limits.requests:
            await self._respond(self._application.overloaded(), body, receive, send)
            return
        peer = scope["client"][0] if scope["client"] else ""
        path, query = scope["raw_path"].decode("latin-1"), scope["query_string"].decode("latin-1")
        request = Request(scope["method"], path, query, headers, body.pieces(), peer, scope["scheme"] == "https")
        self._active += 1
        try:
            response = await asyncio.get_running_loop().run_in_executor(
                self._threads, self._application.handle, request
            )
            await self._respond(response, body, receive, send)
        finally:
            self._active -= 1

    async def _respond(self, response: Response, body: _Body, receive: Receive, send: Send) -> None:
        body.abandon()
        headers = response.headers
        if isinstance(response.body, bytes) and response.status not in (204, 304):
            headers.setdefault("Content-Length", str(len(response.body)))
        if body.ends_connection:
            headers["Connection"] = "close"
        encoded = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
        await send({"type": "http.response.start", "status": response.status, "headers": encoded})
        if isinstance(response.body, bytes):
            await send({"type": "http.response.body", "body": response.body})
        else:
            await self._stream(response.body, receive, send)

    async def _stream(self, pieces: Generator[bytes, None, None], receive: Receive, send: Send) -> None:
        """Send each piece while a thread produces the next. After an error, the server closes the connection."""
        disconnected = asyncio.create_task(_disconnection(receive))
        loop = asyncio.get_running_loop()
        ahead = loop.run_in_executor(self._threads, next, pieces, None)
        try:
            while (piece := await ahead) is not None and not disconnected.done():
                ahead = loop.run_in_executor(self._threads, next, pieces, None)
                view = memoryview(piece)
                for start in range(0, len(view), SEND_SIZE):
                    await send({"type": "http.response.body", "body": view[start:][:SEND_SIZE], "more_body": True})
            await send({"type": "http.response.body"})
        except Exception as error:  # noqa: BLE001 - the status has been sent, so only a short body can report it
            log.warning("response_incomplete", reason=str(error))
        finally:
            disconnected.cancel()
            await asyncio.gather(ahead, return_exceptions=True)
            await loop.run_in_executor(self._threads, pieces.close)


async def _disconnection(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


def _header_table(headers: list[tuple[bytes, bytes]]) -> dict[str, str]:
    table: dict[str, str] = {}
    for raw_name, raw_value in headers:
        name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
        table[name] = f"{table[name]},{value}" if name in table else value
    return table


class _Body:
    """A request body, which the event loop receives and the handler's thread consumes."""

    def __init__(self, receive: Receive, limits: Limits, headers: Mapping[str, str]) -> None:
        self._receive, self._limits = receive, limits
        self._loop = asyncio.get_running_loop()
        length = None if "transfer-encoding" in headers else int(headers.get("content-length", 0))
        self._is_awaited = "expect" in headers  # the client waits for "100 Continue"
        # An empty body needs that reply too: without it, botocore misparses the next response on the connection.
        self._is_complete = length == 0 and not self._is_awaited
        self.is_small = length is not None and length <= SMALL_BODY_SIZE and not self._is_complete
        self._prefetched: list[bytes] = []
        self._error: BodyIncomplete | None = None
        self._allowed_s = limits.stall_s  # each byte earns time, and waiting spends it
        self._task: asyncio.Task[Any] | None = None
        self._is_abandoned = False

    @property
    def ends_connection(self) -> bool:
        """Whether the next request cannot be told from this body.

        Otherwise the server discards any unread rest. Closing the connection instead could destroy the response.
        """
        return self._is_awaited or self._error is not None

    async def prefetch(self) -> None:
        self._prefetched = await self._batch()

    def abandon(self) -> None:
        """Stop receiving, because the handler has returned."""
        self._is_abandoned = True
        if self._task is not None:
            self._task.cancel()

    def pieces(self) -> Iterator[bytes]:
        """Yield the body in the handler's thread, while the event loop receives the next batch."""
        yield from self._prefetched
        if not self._is_complete:
            ahead = asyncio.run_coroutine_threadsafe(self._batch(), self._loop)
            while batch := ahead.result():
                ahead = asyncio.run_coroutine_threadsafe(self._batch(), self._loop)
                yield from batch
        if self._error is not None:
            raise self._error

    async def _batch(self) -> list[bytes]:
        """Return about `BATCH_SIZE` bytes, or nothing after the end of the body or an error."""
        batch: list[bytes] = []
        size, self._is_awaited, self._task = 0, False, asyncio.current_task()
        while size < BATCH_SIZE and not (self._is_complete or self._is_abandoned or self._error):
            if piece := await self._piece():
                batch.append(piece)
                size += len(piece)
        self._task = None
        return batch

    async def _piece(self) -> bytes:
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(self._allowed_s):
                event = await self._receive()
        except TimeoutError:
            self._error = BodyIncomplete("the client sent the request body too slowly")
            return b""
        if event["type"] == "http.disconnect":
            self._error = BodyIncomplete("the client disconnected before the end of the request body")
            return b""
        piece: bytes = event["body"]
        earned_s = len(piece) / self._limits.body_rate - (time.monotonic() - began_s)
        self._allowed_s = min(self._limits.stall_s, self._allowed_s + earned_s)
        self._is_complete = not event["more_body"]
        return piece
