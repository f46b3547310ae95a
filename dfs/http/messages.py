"""The request and response objects of HTTP handlers."""

import asyncio
import secrets
import time
from collections.abc import Callable, Generator, Hashable, Iterator
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from dfs.http.pieces import Pieces


class BodyIncomplete(Exception):
    """The client disconnected, or was too slow, before the end of the request body."""


class ShareFull(Exception):
    """A share has no free slot. A handler lets this propagate, and is called again when the request has one."""

    def __init__(self, share: Hashable) -> None:
        super().__init__(share)
        self.share = share


class WouldBlock(Exception):
    """Code that runs in the event loop would have to wait. It has had no effect, and must be repeated in a thread."""


def require_thread() -> None:
    """Raise `WouldBlock` in the event loop. Code that may run there calls this before anything that blocks."""
    if asyncio._get_running_loop() is not None:
        raise WouldBlock


@dataclass(slots=True)
class Request:
    """An HTTP request. `path` and `query` are still percent-encoded.

    Header names are in lower case. Values are decoded as Latin-1, which preserves their bytes, and the values of a
    repeated header are joined with commas. `body` blocks until data arrives, and raises `BodyIncomplete` unless it
    has seen the true end. Its first use sends "100 Continue". `peer` is the client's IP address.

    A handler calls `claim` with the name of the user, before it reads the body or has any effect. The request then
    counts towards that user's share of the server until its response is sent or waits for the client. `claim` raises
    `ShareFull`.
    """

    method: str
    path: str
    query: str
    headers: dict[str, str]
    body: Iterator[bytes]
    peer: str = ""
    is_tls: bool = False
    claim: Callable[[Hashable], None] = lambda _: None
    has_client_left: Callable[[], bool] = lambda: False  # whether it has closed its end of the connection
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    began_s: float = field(default_factory=time.monotonic)

    @property
    def has_length(self) -> bool:
        """Whether the request says where its body ends. If not, HTTP treats the body as empty."""
        return "content-length" in self.headers or "transfer-encoding" in self.headers


@dataclass(slots=True)
class Response:
    """An HTTP response. `Pieces` need a Content-Length header. If a streamed body raises, the connection is closed.

    `on_sent` is called in the event loop with the number of body bytes that were sent, and whether that was all.
    """

    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | Pieces | Generator[bytes] = b""
    on_sent: Callable[[int, bool], None] | None = None


class Application(Protocol):
    """The request handler of one worker process."""

    def handle(self, request: Request) -> Response:
        """Answer a request. This runs in a thread and may block."""

    def overloaded(self, request: Request) -> Response:
        """Return the response to a request that got no slot in time. This must not block."""

    def close(self) -> None: ...


type Continuation = Callable[[], Response]  # the rest of the work on a request, which needs a thread


@runtime_checkable
class AsyncApplication(Application, Protocol):
    """An application that answers some requests without a thread."""

    def probe(self, request: Request) -> Response | None:
        """Answer a health check, which needs no slot; return None for any other request. This must not block."""

    async def begin(self, request: Request) -> Response | Continuation:
        """Do what is possible without blocking. This runs in the event loop, in place of `handle`."""


type ApplicationFactory = Callable[[int], Application]  # takes the number of the worker; must be picklable
