"""DeleteObject and DeleteObjects."""

from __future__ import annotations

from typing import Final
from xml.etree.ElementTree import Element

from dfs.client.object_metadata.record import metadata_of
from dfs.errors import AuthenticationFailed, Conflict, ConnectionFailed, DeadlineExceeded, DfsError, NoQuorum, NotFound
from dfs.http.messages import Response
from dfs.s3.context import Context
from dfs.s3.protocol.conditions import matches, precondition_failed
from dfs.s3.protocol.documents import DOCUMENT_SIZE_MAX, document, element, fields, malformed, parse_document
from dfs.s3.protocol.errors import S3Error, from_dfs, not_implemented
from dfs.s3.protocol.metadata import etag_of
from dfs.s3.protocol.minio_extensions import FORCE_DELETE, is_true
from dfs.s3.protocol.request import check_key, check_version_id, normalized_key
from dfs.s3.public_access import anonymous_denied
from dfs.upload_names import UPLOADS

KEYS_MAX: Final = 1000  # per request
# These fail the whole request before it deletes anything, because every further lookup would fail the same way.
_CLUSTER_ERRORS: Final = (AuthenticationFailed, ConnectionFailed, DeadlineExceeded, NoQuorum)


def delete_object(context: Context) -> Response:
    key, headers = context.request.key, context.request.headers
    if FORCE_DELETE in headers and is_true(headers[FORCE_DELETE]):
        _refuse_prefix(context, key.removesuffix("/") + "/")
    version = _expected_version(context, key, headers.get("if-match"))
    if error := _delete(context, {} if version is None else {key: version}).get(key):
        raise error
    return Response(204)


def delete_objects(context: Context) -> Response:
    """Delete up to 1,000 keys with one command. Each key succeeds or fails by itself."""
    request = parse_document(context.payload.read(DOCUMENT_SIZE_MAX), "Delete")
    objects = request.findall("Object")
    if not 1 <= len(objects) <= KEYS_MAX or not all(entry.findtext("Key") for entry in objects):
        raise malformed(f"it must name 1 to {KEYS_MAX} keys")
    keys = {normalized_key(entry.findtext("Key", "")): entry for entry in objects}
    versions: dict[str, int] = {}
    failures: dict[str, S3Error] = {}
    for key, entry in keys.items():
        try:
            if context.is_anonymous and not context.public.may_delete(context.request.bucket, key):
                raise anonymous_denied()
            _check_entry(key, entry)
            if (version := _expected_version(context, key, entry.findtext("ETag"))) is not None:
                versions[key] = version
        except S3Error as error:
            failures[key] = error
        except _CLUSTER_ERRORS:
            raise
        except DfsError as error:
            failures[key] = from_dfs(error, is_anonymous=context.is_anonymous)
    failures |= _delete(context, versions)
    results = [element("Error", fields(Key=key, Code=it.code, Message=it.message)) for key, it in failures.items()]
    if request.findtext("Quiet", "").strip().lower() != "true":
        deleted = ((key, entry.findtext("VersionId")) for key, entry in keys.items() if key not in failures)
        results += [element("Deleted", fields(Key=key, VersionId=version_id)) for key, version_id in deleted]
    return document("DeleteResult", *results)


def _refuse_prefix(context: Context, prefix: str) -> None:
    """Refuse a forced delete with which MinIO would also delete the objects below the key."""
    try:
        context.bucket.stat(prefix)  # so that the delete of a file needs no list right
    except NotFound:
        return
    if context.bucket.list_keys(prefix, after=prefix, limit=1, hidden=UPLOADS).objects:
        raise not_implemented(f"deleting a prefix with {FORCE_DELETE}; use `mc rm --recursive --force`")


def _check_entry(key: str, entry: Element) -> None:
    check_key(key)
    check_version_id(entry.findtext("VersionId"))
    for condition in entry:
        if condition.tag not in ("Key", "VersionId", "ETag"):
            raise not_implemented(f"the condition {condition.tag}")


def _expected_version(context: Context, key: str, condition: str | None) -> int | None:
    """Return the version that an ETag condition selects: 0 without a condition, None if the key does not exist."""
    if condition is None:
        return 0
    try:
        status = context.bucket.head(key)
    except NotFound:
        return None
    if not matches(condition, etag_of(status, metadata_of(status))):
        raise precondition_failed()
    return status.version


def _delete(context: Context, versions: dict[str, int]) -> dict[str, S3Error]:
    """Delete keys and return the errors. As in S3, deleting a key that does not exist succeeds."""
    if not versions:
        context.require_bucket()
    failures = context.bucket.delete_many(versions, skip_trash=context.settings.skip_trash)
    return {key: _translated(context, error) for key, error in failures.items() if not isinstance(error, NotFound)}


def _translated(context: Context, error: DfsError) -> S3Error:
    return precondition_failed() if isinstance(error, Conflict) else from_dfs(error, is_anonymous=context.is_anonymous)
