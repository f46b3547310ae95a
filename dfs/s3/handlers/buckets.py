"""The operations on buckets, which are the subdirectories of the gateway's root."""

from contextlib import suppress
from typing import Final
from xml.etree.ElementTree import Element

from dfs import paths
from dfs.errors import AlreadyExists
from dfs.http.messages import Response
from dfs.net.messages import VersioningState
from dfs.net.parts import Kind
from dfs.rules.partial_names import is_saved_upload
from dfs.rules.upload_names import UPLOADS
from dfs.s3.context import Context
from dfs.s3.handlers.versioning import set_versioning
from dfs.s3.protocol.documents import DOCUMENT_SIZE_MAX, document, element, fields, parse_document, timestamp
from dfs.s3.protocol.errors import S3Error, not_implemented
from dfs.s3.protocol.request import check_new_bucket
from dfs.s3.protocol.virtual_hosts import PUT_WITHOUT_KEY

REGION: Final = "us-east-1"  # the region that the gateway reports; it accepts signatures for any
LOCK_ENABLED: Final = "x-amz-bucket-object-lock-enabled"
BUCKETS_PAGE_MAX: Final = 10_000


def list_buckets(context: Context) -> Response:
    query, root, key = context.request.query, context.settings.root, context.account.reload()
    limit = min(context.request.number("max-buckets", BUCKETS_PAGE_MAX), BUCKETS_PAGE_MAX) or BUCKETS_PAGE_MAX
    after, prefix = query.get("continuation-token", ""), query.get("prefix", "")
    found: list[tuple[str, int]] = []
    if key.grants.rights_at(root) or key.grants.is_ancestor(root):
        for entry in context.client.list(root, after=after):
            is_hidden = entry.path == UPLOADS or is_saved_upload(entry.path)
            if entry.kind is Kind.DIRECTORY and entry.path.startswith(prefix) and not is_hidden:
                found.append((entry.path, entry.mtime_ms))
            if len(found) > limit:
                break
    elif paths.is_below(key.root, root):  # the key is confined to one bucket, and does not see its ancestors
        name = paths.split(key.root)[len(paths.split(root))]
        found = [(name, key.created_ms)] if name.startswith(prefix) and name > after else []
    buckets = (element("Bucket", fields(Name=name, CreationDate=timestamp(time))) for name, time in found[:limit])
    page = fields(ContinuationToken=found[limit - 1][0] if len(found) > limit else None, Prefix=query.get("prefix"))
    return document("ListAllMyBucketsResult", context.owner(), element("Buckets", buckets), page)


def create_bucket(context: Context) -> Response:
    """Create a bucket. As in S3's default region, it is not an error if the bucket exists."""
    name = context.request.bucket
    for option in _bucket_options(context):
        if option.tag != "LocationConstraint":
            raise not_implemented(f"the bucket option {option.tag}")
    needs_locks = _needs_locks(context)
    if (status := context.find_bucket()) is None:
        check_new_bucket(name)
        with suppress(AlreadyExists):
            context.client.make_directory(context.bucket.root)
        if (status := context.find_bucket()) is None:
            raise S3Error("BucketAlreadyExists", "A file or a symbolic link has the name of the bucket.")
    if needs_locks:
        if status.file_count:  # an empty one may be left from an interrupted request
            raise S3Error("BucketAlreadyOwnedByYou", "The bucket exists without object lock, and is not empty.")
        set_versioning(context, status.inode, VersioningState.ENABLED, enable_locks=True)
    return Response(headers={"Location": f"/{name}"} if name.isascii() and name.isprintable() else {})


def _needs_locks(context: Context) -> bool:
    """Whether object lock is requested and not yet enabled. Refuse what would fail after the bucket is created."""
    value = context.request.headers.get(LOCK_ENABLED, "").lower()
    if value not in ("", "true", "false"):
        raise S3Error("InvalidArgument", f"{LOCK_ENABLED} must be true or false.")
    if value != "true" or context.versioning().has_locks:
        return False
    context.require_owner_rights()
    if _inherits_versioning(context):
        raise S3Error("InvalidBucketState", "A directory above the bucket is versioned without object lock.")
    return True


def _inherits_versioning(context: Context) -> bool:
    return context.account.node.versioning.effective(context.settings.root) is not None


def _bucket_options(context: Context) -> list[Element]:
    try:
        content = context.payload.read(DOCUMENT_SIZE_MAX)
        return list(parse_document(content, "CreateBucketConfiguration")) if content else []
    except S3Error as error:
        if error.code not in ("EntityTooLarge", "MalformedXML"):
            raise
        raise S3Error(error.code, f"{error.message} {PUT_WITHOUT_KEY}") from None


def head_bucket(context: Context) -> Response:
    context.require_bucket()
    return Response(headers={"x-amz-bucket-region": REGION})


def get_bucket_location(context: Context) -> Response:
    context.require_bucket()
    return document("LocationConstraint")


def delete_bucket(context: Context) -> Response:
    """Remove a bucket without objects, together with its unfinished uploads and empty directories, in one command."""
    if _inherits_versioning(context):  # the masters would allow it, because the history is outside the bucket
        page = context.bucket.list_versions(hidden=UPLOADS)
        if page.has_more or any(version.status.kind is Kind.FILE for version in page.versions):
            raise S3Error("BucketNotEmpty", "The bucket has objects, old versions or delete markers.")
    context.bucket.remove(hidden=UPLOADS)
    return Response(204)
