"""The ASGI application, which runs a blocking `Application` in threads, because the client library blocks."""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from dfs.http.body import Receive, RequestBody
from dfs.http.capacity import Capacity, Holding
from dfs.http.limits import Limits
from dfs.http.messages import Application, AsyncApplication, Request, Response, ShareFull
from dfs.http.protocol import RECEPTION, PeerState
from dfs.http.proxies import Network, client_address
from dfs.http.sender import Send, Sender


class Bridge:
    """An ASGI application for HTTP requests. It believes the X-Forwarded-For header of peers in `proxies`."""

    def __init__(self, application: Application, limits: Limits, proxies: Sequence[Network] = ()) -> None:
        self._application, self._limits, self._proxies = application, limits, proxies
        self._begin = application.begin if isinstance(application, AsyncApplication) else None
        self._probe = application.probe if isinstance(application, AsyncApplication) else None
        self.capacity = Capacity(limits)

    def close(self) -> None:
        self.capacity.close()

    async def __call__(self, scope: Mapping[str, Any], receive: Receive, send: Send) -> None:
        headers, reception = _header_table(scope["headers"]), scope["state"][RECEPTION]
        body, holding = RequestBody(receive, reception, self._limits, headers), Holding(self.capacity)
        peer = scope["client"][0] if scope["client"] else ""
        peer = client_address(peer, headers.get("x-forwarded-for", ""), self._proxies)
        path, query = scope["raw_path"].decode("latin-1"), scope["query_string"].decode("latin-1")
        request = Request(scope["method"], path, query, headers, body, peer, scope["scheme"] == "https", holding.claim)
        request.has_client_left = lambda: reception.peer.has_closed
        try:
            await body.prefetch()
            response = self._probe(request) if self._probe else None
            response = response or await self._serve(request, holding, reception.peer)
            response = response or self._application.overloaded(request)
            body.abandon()
            if body.ends_connection:
                response.headers["Connection"] = "close"
            await Sender(send, reception, holding).respond(request, response)
        finally:
            body.abandon()
            holding.release()

    async def _serve(self, request: Request, holding: Holding, peer: PeerState) -> Response | None:
        """Handle a request once it has a slot, and one of its share; return None if it gets none in time."""
        slots, shares = self.capacity.slots, self.capacity.shares
        until_s, has_waited = asyncio.get_running_loop().time() + self._limits.queue_s, False
        while True:
            if not slots.try_acquire():
                has_waited = True
                if not await slots.wait(until_s):
                    return None
            holding.has_slot = True
            if has_waited and peer.has_closed:
                return None  # the client has given up, and this request must not overtake its later ones
            try:
                outcome = await self._begin(request) if self._begin else partial(self._application.handle, request)
                return outcome if isinstance(outcome, Response) else await holding.start(outcome)
            except ShareFull as full:
                share, has_waited = full.share, True
            holding.release()
            if not await shares.wait(until_s, share):
                return None
            holding.share = share


def _header_table(headers: list[tuple[bytes, bytes]]) -> dict[str, str]:
    table: dict[str, str] = {}
    for raw_name, raw_value in headers:
        name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
        separator = ";" if name == "cookie" else ","
        table[name] = f"{table[name]}{separator}{value}" if name in table else value
    return table
