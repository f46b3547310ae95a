"""GetObject, HeadObject and GetObjectAttributes.

A file under record append is sealed before it is read or listed, so that all responses agree on its size, ETag and
time. A listing omits the records that it cannot seal within 10 s, and HeadObject without the read right omits unsealed
ones.
"""

from collections.abc import Mapping
from functools import partial
from typing import Final
from urllib.parse import urlencode

from dfs import paths
from dfs.client import DfsFile
from dfs.client.object_metadata.record import STANDARD_HEADERS, Metadata, is_valid_header, metadata_of
from dfs.client.object_metadata.stored_tags import tags_of
from dfs.client.objects import adopt_file, try_open, try_stat
from dfs.client.read.open_file import inline_bytes
from dfs.errors import NotFound
from dfs.http.messages import Continuation, Response
from dfs.http.pieces import PIECE_SIZE_MIN, Pieces
from dfs.net.parts import FileStatus
from dfs.net.stamps import stored_stamp
from dfs.s3.context import Context
from dfs.s3.handlers.lifecycle import expiration_header
from dfs.s3.handlers.lookups import (
    direct_key,
    modified_s,
    no_such_key,
    open_version,
    report_missing,
    require_object,
    version_header,
)
from dfs.s3.protocol import checksums
from dfs.s3.protocol.conditions import http_date, is_modified, part_range, requested_range
from dfs.s3.protocol.documents import document, element, fields
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.metadata import etag_of, stored_headers
from dfs.s3.protocol.object_lock import lock_headers
from dfs.s3.protocol.request import S3Request, parse_number

REOPEN_SIZE: Final = 512 * 1024  # from this many bytes on, the data is read with the cluster secret
PARTS_PAGE_MAX: Final = 1000
ATTRIBUTES: Final = ("ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize")
CACHE_HEADERS: Final = ("cache-control", "expires")  # RFC 9110, section 15.4.5, requires them in a 304
OVERRIDES: Final = {f"response-{name}": name for name in STANDARD_HEADERS}


def head_object(context: Context) -> Response:
    _check_part_number(context.request)
    return _response(context, require_object(context))[0]


async def begin_head_object(context: Context) -> Response | Continuation:
    """`head_object` for the event loop."""
    _check_part_number(context.request)
    key = direct_key(context)
    try:
        status = await try_stat(context.client, _bucket_path(context), key) if key else None
    except NotFound as error:
        return partial(report_missing, context, error)
    return partial(head_object, context) if status is None else _response(context, status)[0]


def get_object(context: Context) -> Response:
    """Serve one version of a file: the status and the content come from the same lookup."""
    if context.request.key.endswith("/"):
        return head_object(context)
    _check_part_number(context.request)
    with no_such_key(context):
        file = open_version(context)
    return _download(context, file, *_response(context, file.status))


async def begin_get_object(context: Context) -> Response | Continuation:
    """`get_object` for the event loop. Only content that is on chunk servers needs a thread."""
    _check_part_number(context.request)
    key = direct_key(context)
    try:
        file = await try_open(context.client, _bucket_path(context), key) if key else None
    except NotFound as error:
        return partial(report_missing, context, error)
    if file is None:
        return partial(get_object, context)
    response, selected = _response(context, file.status)
    content = inline_bytes(file) if selected else b""
    if content is None:
        return partial(_download, context, file, response, selected)
    response.body = bytes(content[selected.start : selected.stop])
    return response


def _bucket_path(context: Context) -> str:
    return paths.join(context.settings.root, context.request.bucket)


def _download(context: Context, file: DfsFile, response: Response, selected: range) -> Response:
    """Add the body to a response, which continues for as long as the access key may read the object.

    Reads at an offset start no readahead, so the file holds nothing that must be closed.
    """
    if len(selected) >= REOPEN_SIZE:
        file = adopt_file(context.account.node, file)
    if len(selected) <= PIECE_SIZE_MIN:
        response.body = file.read_at(selected.start, len(selected))
    else:
        response.body = Pieces(file.read_at, selected, context.check_download)
    return response


def get_object_attributes(context: Context) -> Response:
    headers = context.request.headers
    wanted = {name.strip() for name in headers.get("x-amz-object-attributes", "").split(",")}
    if not wanted.issubset(ATTRIBUTES):
        raise S3Error("InvalidArgument", f"x-amz-object-attributes must list some of {', '.join(ATTRIBUTES)}.")
    status = require_object(context)
    metadata = metadata_of(status)
    etag, mtime_s = etag_of(status, metadata), modified_s(context, status)
    if not is_modified(headers, etag, mtime_s):
        return Response(304, {"ETag": etag, "Last-Modified": http_date(mtime_s)})
    # Unlike in a header, a composite checksum has no "-PARTS" suffix here.
    checksum = fields(**{name: text.partition("-")[0] for name, text in checksums.response_fields(metadata).items()})
    values = {
        "ETag": etag.strip('"'),
        "Checksum": checksum and checksum + fields(ChecksumType=checksums.checksum_type(metadata)),
        "ObjectParts": _object_parts(headers, metadata) if metadata.part_count else "",
        "StorageClass": "STANDARD",
        "ObjectSize": str(metadata.size),
    }
    children = [element(name, values[name]) for name in ATTRIBUTES if name in wanted and values[name]]
    described = {"Last-Modified": http_date(mtime_s), **version_header(status)}
    return document("GetObjectAttributesResponse", *children, headers=described)


def _object_parts(headers: Mapping[str, str], metadata: Metadata) -> str:
    """Return a page of the parts of an object, with their sizes. The checksums of parts are not stored."""
    marker = parse_number(headers.get("x-amz-part-number-marker", "0"), "x-amz-part-number-marker")
    limit = min(parse_number(headers.get("x-amz-max-parts", "0"), "x-amz-max-parts") or PARTS_PAGE_MAX, PARTS_PAGE_MAX)
    sizes: list[int] = []
    skipped = marker
    for size, count in metadata.part_runs:
        sizes += [size] * min(count - skipped, limit + 1 - len(sizes))
        skipped = max(0, skipped - count)
    page = fields(
        PartsCount=metadata.part_count,
        PartNumberMarker=marker,
        NextPartNumberMarker=marker + min(len(sizes), limit),
        MaxParts=limit,
        IsTruncated=len(sizes) > limit,
    )
    parts = enumerate(sizes[:limit], marker + 1)
    return page + "".join(element("Part", fields(PartNumber=number, Size=size)) for number, size in parts)


def _check_part_number(request: S3Request) -> None:
    if request.number("partNumber", 1) < 1:
        raise S3Error("InvalidArgument", "partNumber must be at least 1.")
    if "partNumber" in request.query and "range" in request.headers:
        raise S3Error("InvalidRequest", "A request must not have both partNumber and Range.")


def _response(context: Context, status: FileStatus) -> tuple[Response, range]:
    """Return the response without its body, and the bytes of the object that belong in it."""
    request, metadata = context.request, metadata_of(status)
    etag, mtime_s, size = etag_of(status, metadata), modified_s(context, status), metadata.size
    headers = {"ETag": etag, "Last-Modified": http_date(mtime_s), "Accept-Ranges": "bytes", **version_header(status)}
    described = stored_headers(request.key, metadata) | _overrides(request)
    if not is_modified(request.headers, etag, mtime_s):
        return Response(304, headers | {name: described[name] for name in CACHE_HEADERS if name in described}), range(0)
    headers |= described | expiration_header(context, status)
    if (stamp := stored_stamp(status.xattrs)) and _may_show(context, "GetObjectRetention", "GetObjectLegalHold"):
        headers |= lock_headers(stamp.lock)
    if (tags := tags_of(status)) and _may_show(context, "GetObjectTagging"):
        headers["x-amz-tagging-count"] = str(len(tags))
        if request.headers.get("x-amz-tagging-directive") == "ACCESS":  # MinIO's extension; `mc mirror -a` needs it
            headers["x-amz-tagging"] = urlencode(tags)
    if "partNumber" not in request.query:
        selected = requested_range(request.headers, size, etag, mtime_s)
    else:
        selected = part_range(metadata, request.number("partNumber", 0))
        if metadata.part_count:
            headers["x-amz-mp-parts-count"] = str(metadata.part_count)
    if selected is None and request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        headers |= checksums.response_headers(metadata)
    if selected:
        headers["Content-Range"] = f"bytes {selected.start}-{selected.stop - 1}/{size}"
    content = range(size) if selected is None else selected
    headers["Content-Length"] = str(len(content))
    return Response(206 if selected else 200, headers), content


def _may_show(context: Context, *actions: str) -> bool:
    """Whether a download may include what these actions return."""
    request = context.request
    return not context.is_anonymous and not any(
        context.denials.is_denied(action, request.bucket, request.key, request.version_id) for action in actions
    )


def _overrides(request: S3Request) -> dict[str, str]:
    found = {
        OVERRIDES[name]: text.encode().decode("latin-1") for name, text in request.query.items() if name in OVERRIDES
    }
    if not all(is_valid_header(name, value) for name, value in found.items()):
        raise S3Error("InvalidArgument", "A response-* parameter contains characters that are not allowed in a header.")
    return found
