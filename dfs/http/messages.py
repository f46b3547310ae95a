"""The request and response objects of HTTP handlers."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias


class BodyIncomplete(Exception):
    """The client disconnected, or was too slow, before the end of the request body."""


@dataclass(slots=True)
class Request:
    """An HTTP request. `path` and `query` are still percent-encoded.

    Header names are in lower case. Values are decoded as Latin-1, which preserves their bytes, and the values of a
    repeated header are joined with commas. `body` blocks until data arrives, and raises `BodyIncomplete`.
    """

    method: str
    path: str
    query: str
    headers: dict[str, str]
    body: Iterator[bytes]
    peer: str = ""
    is_tls: bool = False


@dataclass(slots=True)
class Response:
    """An HTTP response. A streamed body needs a Content-Length header; if it raises, the connection is closed."""

    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | Generator[bytes, None, None] = b""


class Application(Protocol):
    """The request handler of one worker process."""

    def handle(self, request: Request) -> Response:
        """Answer a request. This runs in a thread and may block."""

    def overloaded(self) -> Response:
        """Return the response to a request beyond the concurrency limit. This must not block."""

    def close(self) -> None: ...


ApplicationFactory: TypeAlias = Callable[[int], Application]  # takes the number of the worker; must be picklable
