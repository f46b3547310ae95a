"""The retention and the legal hold of a version. The masters decide whether a change is permitted.

Unlike in S3, an upload with a lock needs no checksum. If its retention ends during a multipart upload, the object gets
the default retention. A bypass header without the govern right is ignored, so that the request still deletes unlocked
versions.
"""

from typing import NoReturn

from dfs.errors import NotFound
from dfs.http.messages import Response
from dfs.net.stamps import LockMode, VersionLock, stamp_of
from dfs.s3.context import Context
from dfs.s3.handlers.lookups import VERSION_ID, report_missing, require_object, version_header
from dfs.s3.protocol.documents import DOCUMENT_SIZE_MAX, document, exact_timestamp, fields
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.object_lock import parse_legal_hold, parse_lock_headers, parse_retention
from dfs.s3.public_access import anonymous_denied


def get_object_retention(context: Context) -> Response:
    if not (lock := _stored_lock(context)).mode:
        raise S3Error("NoSuchObjectLockConfiguration", "The version has no retention.")
    return document("Retention", fields(Mode=lock.mode.name, RetainUntilDate=exact_timestamp(lock.until_ms)))


def get_object_legal_hold(context: Context) -> Response:
    return document("LegalHold", fields(Status="ON" if _stored_lock(context).is_held else "OFF"))


def put_object_retention(context: Context) -> Response:
    _require_lockable(context)
    retention = parse_retention(context.payload.read(DOCUMENT_SIZE_MAX))
    if context.bypasses_governance:
        context.denials.require("BypassGovernanceRetention", context.request.bucket, context.request.key)
    return _change(context, retention=retention, bypass=context.bypasses_governance)


def put_object_legal_hold(context: Context) -> Response:
    _require_lockable(context)
    is_held = parse_legal_hold(context.payload.read(DOCUMENT_SIZE_MAX))
    return _change(context, is_held=is_held, bypass=not is_held and context.may_govern)


def requested_lock(context: Context) -> VersionLock | None:
    """Return the lock in the headers of a write. An object that cannot have one is refused before it is uploaded."""
    if (lock := parse_lock_headers(context.request.headers)) is not None:
        if context.is_anonymous:
            raise anonymous_denied()
        _require_lockable(context)
    return lock


def _stored_lock(context: Context) -> VersionLock:
    _require_locks(context)
    return stamp_of(require_object(context)).lock


def _change(
    context: Context, *, retention: tuple[LockMode, int] | None = None, is_held: bool | None = None, bypass: bool
) -> Response:
    key, version_id = context.request.key, context.request.version_id
    try:
        status = context.bucket.change_version(key, version_id, retention=retention, is_held=is_held, bypass=bypass)
    except NotFound as error:
        _report_unlockable(context, error)
    return Response(headers=version_header(status))


def _report_unlockable(context: Context, error: NotFound) -> NoReturn:
    """Only a lookup tells a delete marker from a missing version. Unlike in a read, a current one gets 405 too."""
    try:
        require_object(context)
    except S3Error as missing:
        if VERSION_ID in missing.headers:
            raise S3Error("MethodNotAllowed", "A delete marker cannot be locked.", missing.headers) from None
        raise
    report_missing(context, error)


def _require_lockable(context: Context) -> None:
    _require_locks(context)
    if context.request.key.endswith("/"):
        raise S3Error("InvalidRequest", "A key that ends with a slash is a directory, and cannot be locked.")


def _require_locks(context: Context) -> None:
    if not context.versioning().has_locks:
        context.require_bucket()
        raise S3Error("InvalidRequest", "Bucket is missing Object Lock Configuration.")  # clients match S3's wording
