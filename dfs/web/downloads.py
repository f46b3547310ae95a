"""The response that sends one version of a stored file, or a byte range of it, so that no browser executes it."""

import re
from collections.abc import Generator
from contextlib import ExitStack
from typing import Final
from urllib.parse import quote

from dfs import paths
from dfs.client import DfsFile
from dfs.http.messages import Request, Response
from dfs.http.pieces import PIECE_SIZE, Pieces
from dfs.s3.protocol.conditions import requested_range
from dfs.s3.protocol.errors import S3Error
from dfs.web.sessions import Session

_NOT_PORTABLE: Final = re.compile(r'[^ -~]|["%;\\]')  # in the plain `filename` parameter; RFC 6266, appendix D


def attachment_headers(name: str) -> dict[str, str]:
    """Return the headers of a download that a browser saves as `name`, and neither renders nor executes."""
    plain, encoded = _NOT_PORTABLE.sub("_", name), quote(paths.encode_name(name), safe="")
    return {
        "Content-Type": "application/octet-stream",
        "Content-Disposition": f"attachment; filename=\"{plain}\"; filename*=UTF-8''{encoded}",  # curl needs the first
        "Content-Security-Policy": "sandbox; default-src 'none'; frame-ancestors 'none'",
    }


def send_file(request: Request, session: Session, file: DfsFile, name: str) -> Response:
    """Answer a GET or HEAD request, with its Range and If-Range headers, and close `file` afterwards."""
    with ExitStack() as stack:
        stack.enter_context(file)
        etag = f'"{file.status.inode}-{file.status.version}-{file.size}"'
        headers = attachment_headers(name) | {"ETag": etag, "Accept-Ranges": "bytes"}
        try:
            selected = requested_range(request.headers, file.size, etag, mtime_s=None)
        except S3Error:
            return Response(416, {"Content-Range": f"bytes */{file.size}"})
        if selected is None:
            status, selected = 200, range(file.size)
        else:
            status, headers["Content-Range"] = 206, f"bytes {selected.start}-{selected.stop - 1}/{file.size}"
        headers["Content-Length"] = str(len(selected))
        if request.method == "HEAD":
            return Response(status, headers)
        pieces = Pieces(file.read_at, selected, session.check_secret, file.close)  # the session keeps the client open
        stack.pop_all()
        return Response(status, headers, pieces)


def read_pieces(session: Session, file: DfsFile, selected: range) -> Generator[bytes]:
    """Yield a byte range of a file while the session's secret is valid."""
    for start in selected[::PIECE_SIZE]:
        session.check_secret()
        yield file.read_at(start, min(PIECE_SIZE, selected.stop - start))
