"""GetObject, HeadObject and GetObjectTagging."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from dfs.client import DfsFile
from dfs.errors import NotFound
from dfs.http.messages import Response
from dfs.net.parts import FileStatus
from dfs.s3.accounts import Account
from dfs.s3.buckets import require_bucket
from dfs.s3.conditions import http_date, is_modified, part_range, requested_range
from dfs.s3.context import Context
from dfs.s3.documents import document, element
from dfs.s3.errors import S3Error
from dfs.s3.metadata import STANDARD_HEADERS, etag_of, is_valid_header, metadata_of, stored_headers
from dfs.s3.request import S3Request

PIECE_SIZE: Final = 2 * 1024 * 1024  # bytes read at a time; a download holds two pieces
REOPEN_SIZE: Final = 512 * 1024  # from this many bytes on, `Account.reopen` saves more than its lookup costs
OVERRIDES: Final = {f"response-{name}": name for name in STANDARD_HEADERS}


def head_object(context: Context) -> Response:
    with no_such_key(context):
        return _response(context.request, context.bucket.stat(context.request.key))[0]


def get_object(context: Context) -> Response:
    """Serve one version of a file: the status and the content come from the same lookup."""
    if context.request.key.endswith("/"):
        return head_object(context)
    with ExitStack() as stack:
        with no_such_key(context):
            file = stack.enter_context(context.bucket.open(context.request.key))
        response, selected = _response(context.request, file.status)
        if len(selected) >= REOPEN_SIZE and (reopened := context.account.reopen(file)) is not None:
            file.close()
            file = stack.enter_context(reopened)
        first = file.read_at(selected.start, min(len(selected), PIECE_SIZE))  # an error can still get its own status
        if len(first) == len(selected):
            response.body = first
        else:
            response.body = _pieces(context.account, file, first, selected[len(first) :])
            stack.pop_all()
        return response


def _pieces(account: Account, file: DfsFile, first: bytes, rest: range) -> Generator[bytes, None, None]:
    """Yield the content for as long as the access key is valid."""
    with file:
        yield first
        del first
        for offset in rest[::PIECE_SIZE]:
            account.check_active()
            yield file.read_at(offset, min(PIECE_SIZE, rest.stop - offset))


def get_object_tagging(context: Context) -> Response:
    """Report no tags, which is true because they cannot be set. The AWS CLI asks for them when it copies an object."""
    with no_such_key(context):
        context.bucket.stat(context.request.key)
    return document("Tagging", element("TagSet", ""))


@contextmanager
def no_such_key(context: Context) -> Iterator[None]:
    """Translate `NotFound` to the error for a missing key or a missing bucket."""
    try:
        yield
    except NotFound:
        require_bucket(context)
        raise S3Error("NoSuchKey", "The key does not exist.") from None


def _response(request: S3Request, status: FileStatus) -> tuple[Response, range]:
    """Return the response without its body, and the bytes of the object that belong in it."""
    metadata = metadata_of(status)
    etag, mtime_s, size = etag_of(status, metadata), status.mtime_ms // 1000, metadata.size
    headers = {"ETag": etag, "Last-Modified": http_date(mtime_s), "Accept-Ranges": "bytes"}
    if not is_modified(request.headers, etag, mtime_s):
        return Response(304, headers), range(0)
    headers |= stored_headers(request.key, metadata) | _overrides(request)
    if "partNumber" not in request.query:
        selected = requested_range(request.headers, size, etag)
    elif "range" in request.headers:
        raise S3Error("InvalidRequest", "A request must not have both partNumber and Range.")
    else:
        selected = part_range(metadata, request.number("partNumber", 0))
        if metadata.part_count:
            headers["x-amz-mp-parts-count"] = str(metadata.part_count)
    if selected is None and request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        headers |= metadata.checksum_headers()
    if selected:
        headers["Content-Range"] = f"bytes {selected.start}-{selected.stop - 1}/{size}"
    content = range(size) if selected is None else selected
    headers["Content-Length"] = str(len(content))
    return Response(206 if selected else 200, headers), content


def _overrides(request: S3Request) -> dict[str, str]:
    found = {
        OVERRIDES[name]: text.encode().decode("latin-1") for name, text in request.query.items() if name in OVERRIDES
    }
    if not all(is_valid_header(name, value) for name, value in found.items()):
        raise S3Error("InvalidArgument", "A response-* parameter contains characters that are not allowed in a header.")
    return found
