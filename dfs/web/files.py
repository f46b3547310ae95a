"""The API of the file browser and the trash. Every call uses the session's client, and checks no rights itself."""

from __future__ import annotations

import itertools
import re
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from typing import BinaryIO, Final, cast
from urllib.parse import quote

from dfs import paths
from dfs.client import DfsFile
from dfs.documents import Json, file_json, trash_entry_json
from dfs.http.messages import Response
from dfs.net.parts import Kind
from dfs.web.calls import Call
from dfs.web.errors import WebError
from dfs.web.sessions import Session

PAGE_SIZE: Final = 100  # entries of a directory or of the trash in one response
PIECE_SIZE: Final = 2 * 1024 * 1024  # bytes of a download that are read at a time
_RESUMED: Final = re.compile(r"bytes=([0-9]{1,18})-")


def stat(call: Call) -> Json:
    return file_json(call.client.stat(call.path), call.path)


def list_page(call: Call) -> Json:
    """Return a path's status and, for a directory, the entries after the name `after`."""
    path = call.path
    status = call.client.stat(path)
    entries = []
    if status.kind is Kind.DIRECTORY:
        entries = [*call.client.list(path, after=call.query.get("after", ""), limit=PAGE_SIZE + 1)]
    return {
        "self": file_json(status, path),
        "entries": [file_json(entry, paths.join(path, entry.path)) for entry in entries[:PAGE_SIZE]],
        "has_more": len(entries) > PAGE_SIZE,
    }


def make_directory(call: Call) -> Json:
    return file_json(call.client.make_directory(call.path, parents="parents" in call.query), call.path)


def upload(call: Call) -> Json:
    """Store the body as a new file, atomically. Only with `version` does it replace a file, and only that version."""
    if not call.request.has_length:
        raise WebError(411, "length_required", "an upload needs a Content-Length header")
    body = cast("BinaryIO", _BodyStream(call.session, call.request.body))
    status = call.client.put(body, call.path, parents=True, version=call.number("version"))
    return file_json(status, call.path)


class _BodyStream:
    """A request body as a stream. If the body is cut off or the session ends, `read` raises, so nothing is stored."""

    def __init__(self, session: Session, pieces: Iterator[bytes]) -> None:
        self._session, self._pieces, self._rest = session, pieces, memoryview(b"")

    def read(self, size: int) -> bytes:
        rest = self._rest or memoryview(next(self._pieces, b""))
        self._session.check_secret()
        self._rest = rest[size:]
        return bytes(rest[:size])


def download(call: Call) -> Response:
    """Send one version of a file, always as an attachment that a browser neither renders nor executes."""
    with ExitStack() as stack:
        file = stack.enter_context(call.client.open(call.path))
        name = quote(paths.encode_name(call.path.rpartition("/")[2]), safe="")
        etag = f'"{file.status.inode}-{file.status.version}-{file.size}"'
        headers = {
            "Content-Type": "application/octet-stream",
            "Content-Disposition": f"attachment; filename*=UTF-8''{name}",
            "Content-Security-Policy": "sandbox; default-src 'none'; frame-ancestors 'none'",
            "ETag": etag,
            "Accept-Ranges": "bytes",
        }
        resumed, start = _RESUMED.fullmatch(call.request.headers.get("range", "")), 0
        if resumed and 0 < int(resumed[1]) < file.size and call.request.headers.get("if-range", etag) == etag:
            start = int(resumed[1])
            headers["Content-Range"] = f"bytes {start}-{file.size - 1}/{file.size}"
        headers["Content-Length"] = str(file.size - start)
        first = file.read_at(start, PIECE_SIZE)  # an error here still gets its own status
        stack.pop_all()
        return Response(206 if start else 200, headers, _pieces(call.session, file, first, start + len(first)))


def _pieces(session: Session, file: DfsFile, first: bytes, offset: int) -> Generator[bytes, None, None]:
    """Yield the content. The reference to the session keeps the file's client open."""
    with file:
        yield first
        for start in range(offset, file.size, PIECE_SIZE):
            session.check_secret()
            yield file.read_at(start, min(PIECE_SIZE, file.size - start))


def trash_page(call: Call) -> Json:
    """Return the newest trash entries whose ID is below `before` and whose path contains `search`."""
    before, search = call.number("before"), call.query.get("search", "").casefold()
    older = itertools.takewhile(lambda entry: not before or entry.trash_id < before, call.client.list_trash())
    newest = deque((entry for entry in older if search in entry.path.casefold()), maxlen=PAGE_SIZE + 1)
    entries = [trash_entry_json(entry) for entry in reversed(newest)]
    return {"entries": entries[:PAGE_SIZE], "has_more": len(entries) > PAGE_SIZE}


def restore(call: Call) -> Json:
    status = call.client.undelete(call.path, trash_id=call.number("trash_id"))
    return file_json(status, status.path)
