"""An authenticated API request with its parameters, the types of route tables, and JSON responses."""

import gzip
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl

import msgspec

from dfs import paths
from dfs.client import DfsClient
from dfs.documents import Json
from dfs.http.messages import Request, Response
from dfs.net.stamps import split_version
from dfs.web.errors import WebError, bad_request
from dfs.web.sessions import Session

PARAMETERS_MAX: Final = 16
COMPRESSED_SIZE_MIN: Final = 16 * 1024  # bytes; no document that contains a secret is this large
BODY_SIZE_MAX: Final = 16 * 1024  # bytes of a JSON request


def parse_query(request: Request) -> dict[str, str]:
    try:
        return dict(parse_qsl(request.query, errors="strict", max_num_fields=PARAMETERS_MAX))
    except ValueError:
        raise bad_request(f"the query must be valid UTF-8 with at most {PARAMETERS_MAX} parameters") from None


def parse_number(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 18):
        raise ValueError(f"{text!r} is not a whole number of at most 18 digits")
    return int(text)


def read_json[T](request: Request, kind: type[T], size_max: int = BODY_SIZE_MAX) -> T:
    body = bytearray()
    for piece in request.body:
        body += piece
        if len(body) > size_max:
            raise WebError(413, "too_large", f"the request is larger than {size_max} bytes")
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise bad_request(f"the request is not the expected JSON document: {error}") from None


def json_response(value: Json, request: Request | None = None, status: int = 200) -> Response:
    headers, body = {"Content-Type": "application/json"}, msgspec.json.encode(value)
    if request and len(body) >= COMPRESSED_SIZE_MIN and "gzip" in request.headers.get("accept-encoding", ""):
        headers["Content-Encoding"], body = "gzip", gzip.compress(body, 1)
    return Response(status, headers, body)


@dataclass(frozen=True, slots=True)
class Call:
    request: Request
    query: dict[str, str]
    session: Session

    @property
    def client(self) -> DfsClient:
        return self.session.client

    @property
    def path(self) -> str:
        path = self.query.get("path", "")
        if not path.startswith("/") or "\0" in path:
            raise bad_request("the path must be absolute, such as /data, and contain no NUL character")
        return paths.normalise(path)

    @property
    def name(self) -> str:
        """The name of the file at `path`, which may be the path of one of its versions."""
        path, _ = split_version(self.path) or (self.path, "")
        return paths.basename(path)

    @property
    def key_id(self) -> bytes:
        """The optional parameter `id`, which names an access key."""
        try:
            return bytes.fromhex(self.query.get("id", ""))
        except ValueError:
            raise bad_request("the parameter `id` must be hexadecimal") from None

    def number(self, name: str) -> int:
        """Return an optional parameter, by default 0."""
        try:
            return parse_number(self.query.get(name, "0"))
        except ValueError:
            raise bad_request(f"the parameter `{name}` must be a number") from None

    def body[T](self, kind: type[T]) -> T:
        """Decode the request's JSON body."""
        return read_json(self.request, kind)


type Handler = Callable[[Call], Json | Response]
type Routes = dict[tuple[str, str], Handler]  # by method and path; these need a session
type PublicRoutes = dict[tuple[str, str], Callable[[Request], Response]]  # need no session


def for_operator(handler: Handler) -> Handler:
    """Return a handler that refuses the sessions of access keys."""

    def handle(call: Call) -> Json | Response:
        if call.session.key is not None:
            raise WebError(403, "access_denied", "only the operator can see or change this; log in with a login link")
        return handler(call)

    return handle
