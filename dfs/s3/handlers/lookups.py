"""Finds the object or the version that a request names, and reports why there is none.

An anonymous request finds only the current version, whatever the policy allows.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NoReturn

from dfs.client import DfsFile
from dfs.errors import NotFound
from dfs.net.parts import FileStatus
from dfs.net.stamps import NULL_ID, stamp_of, stored_stamp, version_path
from dfs.s3.context import Context
from dfs.s3.protocol.conditions import http_date
from dfs.s3.protocol.errors import S3Error
from dfs.s3.public_access import anonymous_denied

VERSION_ID: Final = "x-amz-version-id"
DELETE_MARKER: Final = "x-amz-delete-marker"


def direct_key(context: Context) -> str | None:
    """Return the key at which one lookup finds the request's version, or None if the current one must be checked."""
    key, version_id = context.request.key, context.request.version_id
    if not version_id:
        return key
    if version_id == NULL_ID or context.is_anonymous or key.endswith("/"):
        return None
    return version_path(key, version_id)


def head_version(context: Context) -> FileStatus:
    """Return the status of the request's version; raise `NotFound`."""
    if (key := direct_key(context)) is None:
        with suppress(NotFound):
            if _is_requested(context, status := context.bucket.head(context.request.key)):
                return status
    return context.bucket.head(key or _old_key(context))


def open_version(context: Context) -> DfsFile:
    """Open the request's version; raise `NotFound`."""
    if (key := direct_key(context)) is None:
        with suppress(NotFound):
            if _is_requested(context, (file := context.bucket.open(context.request.key)).status):
                return file
            file.close()
    return context.bucket.open(key or _old_key(context))


def _is_requested(context: Context, status: FileStatus) -> bool:
    return stamp_of(status).version_id == context.request.version_id


def _old_key(context: Context) -> str:
    if context.is_anonymous or context.request.key.endswith("/"):
        raise NotFound("the version is not the current one")
    return version_path(context.request.key, context.request.version_id)


def require_object(context: Context) -> FileStatus:
    with no_such_key(context):
        return head_version(context)


@contextmanager
def no_such_key(context: Context) -> Iterator[None]:
    """Translate `NotFound` to the error for a delete marker, or for a missing version, key or bucket."""
    try:
        yield
    except NotFound as error:
        report_missing(context, error)


def report_missing(context: Context, error: NotFound) -> NoReturn:
    context.require_bucket()
    if not context.names_version:
        marker_id = error.details.get("marker_id")
        headers = marker_headers(marker_id) if marker_id else {DELETE_MARKER: "false"}
        raise S3Error("NoSuchKey", "The key does not exist.", None if context.is_anonymous else headers) from None
    if context.is_anonymous:
        raise anonymous_denied() from None
    if marker_us := error.details.get("marker_us"):
        headers = {"Allow": "DELETE", "Last-Modified": http_date(int(marker_us) // 1_000_000)}
        headers |= marker_headers(context.request.version_id)
        raise S3Error("MethodNotAllowed", "The version is a delete marker.", headers) from None
    raise S3Error("NoSuchVersion", "The version does not exist.") from None


def marker_headers(marker_id: str) -> dict[str, str]:
    return {DELETE_MARKER: "true", VERSION_ID: marker_id}


def version_header(status: FileStatus, name: str = VERSION_ID) -> dict[str, str]:
    """Return the header with the ID of a version. The version `null` has none."""
    stamp = stored_stamp(status.xattrs)
    return {} if stamp is None or stamp.is_null else {name: stamp.version_id}


def modified_s(context: Context, status: FileStatus) -> int:
    """Return Last-Modified. It agrees with ListObjectVersions if the request has an ID, and else with ListObjects."""
    stamp = stored_stamp(status.xattrs) if context.request.version_id else None
    return status.mtime_ms // 1000 if stamp is None else stamp.time_us // 1_000_000
