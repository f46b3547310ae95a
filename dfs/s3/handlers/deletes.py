"""DeleteObject and DeleteObjects."""

from typing import Final, NamedTuple
from xml.etree.ElementTree import Element

from dfs.client.object_metadata.record import metadata_of
from dfs.errors import (
    AlreadyExists,
    AuthenticationFailed,
    Conflict,
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    NoQuorum,
    NotFound,
)
from dfs.http.messages import Response
from dfs.net.messages import DeletedVersion
from dfs.net.stamps import NULL_ID
from dfs.rules.upload_names import UPLOADS
from dfs.s3.bucket_settings import overlaps_versioning
from dfs.s3.context import Context
from dfs.s3.handlers.lookups import VERSION_ID, head_version, marker_headers
from dfs.s3.handlers.versioning import protect_old_null
from dfs.s3.protocol.conditions import matches, precondition_failed
from dfs.s3.protocol.documents import DOCUMENT_SIZE_MAX, document, element, fields, malformed, parse_document
from dfs.s3.protocol.errors import S3Error, from_dfs, not_implemented
from dfs.s3.protocol.metadata import etag_of
from dfs.s3.protocol.minio_extensions import FORCE_DELETE, is_true
from dfs.s3.protocol.request import check_key, check_version_id, normalized_key
from dfs.s3.public_access import anonymous_denied

KEYS_MAX: Final = 1000  # per request
# These fail the whole request before it deletes anything, because every further lookup would fail the same way.
_CLUSTER_ERRORS: Final = (AuthenticationFailed, ConnectionFailed, DeadlineExceeded, NoQuorum)


class _Target(NamedTuple):
    key: str
    version_id: str


type _Outcome = S3Error | str  # an error, or else the ID of the delete marker that was added or deleted, or ""


def delete_object(context: Context) -> Response:
    request = context.request
    if is_true(request.headers.get(FORCE_DELETE, "")):
        _refuse_prefix(context, request.key.removesuffix("/") + "/")
        if context.versioning().state:
            raise not_implemented(f"deleting all versions with {FORCE_DELETE}; use `mc rm --versions --force`")
    protect_old_null(context)
    target, entry = _Target(request.key, request.version_id), _entry(context, request.headers.get("if-match"))
    outcome = _delete(context, {} if entry is None else {target: entry}).get(target)
    if isinstance(outcome, S3Error):
        raise outcome
    if outcome:
        return Response(204, marker_headers(outcome))
    return Response(204, {} if target.version_id in ("", NULL_ID) else {VERSION_ID: target.version_id})


def delete_objects(context: Context) -> Response:
    """Delete up to 1,000 keys and versions. Each succeeds or fails by itself."""
    request = parse_document(context.payload.read(DOCUMENT_SIZE_MAX), "Delete")
    objects = request.findall("Object")
    if not 1 <= len(objects) <= KEYS_MAX or not all(entry.findtext("Key") for entry in objects):
        raise malformed(f"it must name 1 to {KEYS_MAX} keys")
    targets = {_Target(normalized_key(it.findtext("Key", "")), it.findtext("VersionId", "")): it for it in objects}
    entries: dict[_Target, DeletedVersion] = {}
    outcomes: dict[_Target, _Outcome] = dict.fromkeys(targets, "")
    protects_nulls = context.is_anonymous and overlaps_versioning(context.client, context.bucket.root)
    for target, given in targets.items():
        named = context.for_object(context.request.bucket, *target)
        try:
            if context.is_anonymous and not context.public.may_delete(context.request.bucket, target.key):
                raise anonymous_denied()
            _check_entry(target.key, given)
            context.denials.require("DeleteObject", context.request.bucket, *target)
            if protects_nulls:
                protect_old_null(named)
            if entry := _entry(named, given.findtext("ETag")):
                entries[target] = entry
        except S3Error as error:
            outcomes[target] = error
        except _CLUSTER_ERRORS:
            raise
        except DfsError as error:
            outcomes[target] = from_dfs(error, is_anonymous=context.is_anonymous)
    outcomes |= _delete(context, entries)
    results = [_result(target, it) for target, it in outcomes.items() if isinstance(it, S3Error)]
    if request.findtext("Quiet", "").strip().lower() != "true":
        results += [_result(target, it) for target, it in outcomes.items() if isinstance(it, str)]
    return document("DeleteResult", *results)


def _result(target: _Target, outcome: _Outcome) -> str:
    named = fields(Key=target.key, VersionId=target.version_id or None)
    if isinstance(outcome, S3Error):
        return element("Error", named + fields(Code=outcome.code, Message=outcome.message))
    return element("Deleted", named + (outcome and fields(DeleteMarker=True, DeleteMarkerVersionId=outcome)))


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


def _entry(context: Context, condition: str | None) -> DeletedVersion | None:
    """Return what to delete for the context's object, or None if it has an ETag condition and does not exist."""
    key, version_id, expected = context.request.key, context.request.version_id, 0
    if context.is_anonymous:
        if context.names_version:
            raise anonymous_denied()
        version_id = ""  # versioning may be enabled before the command runs
    if version_id and context.bypasses_governance:
        context.denials.require("BypassGovernanceRetention", context.request.bucket, key)
    if condition is not None:
        try:
            status = head_version(context)
        except NotFound:
            return None
        if not matches(condition, etag_of(status, metadata_of(status))):
            raise precondition_failed()
        expected = status.version
    return DeletedVersion(context.bucket.path_of(key), expected, key.endswith("/"), version_id)


def _delete(context: Context, entries: dict[_Target, DeletedVersion]) -> dict[_Target, _Outcome]:
    if not entries:
        context.require_bucket()
        return {}
    results = _delete_versions(context, entries)
    # A delete marker stays if the version below it cannot return, but this request may have deleted that too.
    if blocked := {it: entries[it] for it in reversed(results) if isinstance(results[it], AlreadyExists)}:
        results |= _delete_versions(context, blocked)
    return {target: it if isinstance(it, str) else _translated(context, it) for target, it in results.items()}


def _delete_versions(context: Context, entries: dict[_Target, DeletedVersion]) -> dict[_Target, DfsError | str]:
    """The bypass applies to a whole command, but the key may have the govern right for only some of the objects."""
    groups: dict[bool, list[_Target]] = {}
    for target in entries:
        groups.setdefault(context.for_object(context.request.bucket, *target).bypasses_governance, []).append(target)
    results: dict[_Target, DfsError | str] = {}
    for bypass, targets in groups.items():
        group = [entries[it] for it in targets]
        outcomes = context.bucket.delete_versions(group, skip_trash=context.settings.skip_trash, bypass=bypass)
        results.update(zip(targets, outcomes, strict=True))
    return results


def _translated(context: Context, error: DfsError) -> _Outcome:
    if isinstance(error, NotFound):  # as in S3, deleting what does not exist succeeds
        return ""
    return precondition_failed() if isinstance(error, Conflict) else from_dfs(error, is_anonymous=context.is_anonymous)
