"""The ASGI application, which runs a blocking `Application` in threads, because the client library blocks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Hashable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, TypeAlias

from dfs.http.body import Receive, RequestBody
from dfs.http.limits import Limits
from dfs.http.messages import Application, AsyncApplication, Request, Response, ShareFull
from dfs.http.protocol import RECEPTION, Reception
from dfs.http.proxies import Network, client_address
from dfs.http.slots import Slots
from dfs.log import get_logger

Send: TypeAlias = Callable[[dict[str, Any]], Awaitable[None]]

SEND_SIZE: Final = 256 * 1024  # bytes per write

log = get_logger(__name__)


class Bridge:
    """An ASGI application for HTTP requests. It believes the X-Forwarded-For header of peers in `proxies`."""

    def __init__(self, application: Application, limits: Limits, proxies: Sequence[Network] = ()) -> None:
        self._application, self._limits, self._proxies = application, limits, proxies
        self._begin = application.begin if isinstance(application, AsyncApplication) else None
        self._probe = application.probe if isinstance(application, AsyncApplication) else None
        self._threads = ThreadPoolExecutor(limits.requests, "dfs-http")
        self.slots = Slots(limits.requests, limits.queued)
        self.shares = Slots(limits.share_requests, limits.share_queued)

    def close(self) -> None:
        self._threads.shutdown(wait=False)

    async def __call__(self, scope: Mapping[str, Any], receive: Receive, send: Send) -> None:
        headers, reception = _header_table(scope["headers"]), scope["state"][RECEPTION]
        body = RequestBody(receive, reception, self._limits, headers)
        exchange = _Exchange(send, reception, body, self.shares, self._threads)
        peer = scope["client"][0] if scope["client"] else ""
        peer = client_address(peer, headers.get("x-forwarded-for", ""), self._proxies)
        path, query = scope["raw_path"].decode("latin-1"), scope["query_string"].decode("latin-1")
        request = Request(scope["method"], path, query, headers, body, peer, scope["scheme"] == "https", exchange.claim)
        try:
            await body.prefetch()
            if self._probe and (response := self._probe(request)):
                await exchange.respond(request, response)
            elif not await self._serve(request, exchange):
                await exchange.respond(request, self._application.overloaded(request))
        finally:
            body.abandon()
            if exchange.share is not None:
                self.shares.release(exchange.share)

    async def _serve(self, request: Request, exchange: _Exchange) -> bool:
        """Answer a request once it has a slot, and one of its share; return False if it gets none in time."""
        loop = asyncio.get_running_loop()
        until_s, has_waited = loop.time() + self._limits.queue_s, False
        while True:
            if not self.slots.try_acquire():
                has_waited = True
                if not await self.slots.wait(until_s):
                    return False
            try:
                if has_waited and exchange.reception.peer.has_closed:
                    return False  # the client has given up, and this request must not overtake its later ones
                response = await self._handle(request)
            except ShareFull as full:
                share, has_waited = full.share, True
            else:
                await exchange.respond(request, response)
                return True
            finally:
                self.slots.release()
            if not await self.shares.wait(until_s, share):
                return False
            exchange.share = share

    async def _handle(self, request: Request) -> Response:
        outcome = await self._begin(request) if self._begin else partial(self._application.handle, request)
        if isinstance(outcome, Response):
            return outcome
        return await asyncio.get_running_loop().run_in_executor(self._threads, outcome)


class _Exchange:
    """The transfer of one response, and the slot of a share that its request holds."""

    def __init__(
        self, send: Send, reception: Reception, body: RequestBody, shares: Slots, threads: ThreadPoolExecutor
    ) -> None:
        self._send, self.reception, self._body = send, reception, body
        self._shares, self._threads = shares, threads
        self.share: Hashable | None = None
        self._sent_size, self._is_sent = 0, False

    def claim(self, share: Hashable) -> None:
        if self.share is None:
            if not self._shares.try_acquire(share):
                raise ShareFull(share)
            self.share = share

    async def respond(self, request: Request, response: Response) -> None:
        self._body.abandon()
        headers = response.headers
        if isinstance(response.body, bytes) and response.status not in (204, 304):
            headers.setdefault("Content-Length", str(len(response.body)))
        if self._body.ends_connection:
            headers["Connection"] = "close"
        try:
            encoded = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
            await self._send({"type": "http.response.start", "status": response.status, "headers": encoded})
            if isinstance(response.body, bytes):
                await self._write(b"" if request.method == "HEAD" else response.body, is_last=True)
                await self.reception.drain()  # a slow reader keeps its slots, as it does for a stream
            else:
                await self._stream(response.body)
        finally:
            if response.on_sent is not None:  # after this iteration, in which the transport may still have to send
                asyncio.get_running_loop().call_soon(response.on_sent, self._sent_size, self._is_sent)

    async def _write(self, data: bytes | memoryview, *, is_last: bool) -> None:
        await self._send({"type": "http.response.body", "body": data, "more_body": not is_last})
        if not self.reception.peer.is_lost:
            self._sent_size, self._is_sent = self._sent_size + len(data), is_last

    async def _stream(self, pieces: Generator[bytes, None, None]) -> None:
        """Send each piece that a `DirectSender` leaves, while a thread produces the next.

        After an error, the server closes the connection.
        """
        loop, peer = asyncio.get_running_loop(), self.reception.peer
        produce: Callable[[], bytes | memoryview | None] = partial(next, pieces, None)
        direct = self.reception.lend_socket()
        ahead = loop.run_in_executor(self._threads, produce if direct is None else partial(direct.send, pieces))
        try:
            while (piece := await ahead) is not None and not peer.is_lost:
                ahead = loop.run_in_executor(self._threads, produce)
                view = memoryview(piece)
                for start in range(0, len(view), SEND_SIZE):
                    await self._write(view[start:][:SEND_SIZE], is_last=False)
            await self._write(b"", is_last=True)
        except Exception as error:  # noqa: BLE001 - the status has been sent, so only a short body can report it
            log.warning("response_incomplete", reason=str(error))
        finally:
            await asyncio.gather(ahead, return_exceptions=True)
            self._sent_size += 0 if direct is None else direct.sent_size
            await loop.run_in_executor(self._threads, pieces.close)


def _header_table(headers: list[tuple[bytes, bytes]]) -> dict[str, str]:
    table: dict[str, str] = {}
    for raw_name, raw_value in headers:
        name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
        separator = ";" if name == "cookie" else ","
        table[name] = f"{table[name]}{separator}{value}" if name in table else value
    return table
