"""The operations on buckets, which are the subdirectories of the gateway's root."""

from __future__ import annotations

from contextlib import suppress
from typing import Final
from xml.etree.ElementTree import Element

from dfs import paths
from dfs.errors import AlreadyExists
from dfs.http.messages import Response
from dfs.net.parts import Kind
from dfs.s3.context import Context
from dfs.s3.protocol.documents import DOCUMENT_SIZE_MAX, document, element, fields, parse_document, timestamp
from dfs.s3.protocol.errors import S3Error, not_implemented
from dfs.s3.protocol.request import check_new_bucket
from dfs.upload_names import UPLOADS

REGION: Final = "us-east-1"  # the region that the gateway reports; it accepts signatures for any
BUCKETS_PAGE_MAX: Final = 10_000


def list_buckets(context: Context) -> Response:
    query, root, key_root = context.request.query, context.settings.root, context.account.record.root
    limit = min(context.request.number("max-buckets", BUCKETS_PAGE_MAX), BUCKETS_PAGE_MAX) or BUCKETS_PAGE_MAX
    after, prefix = query.get("continuation-token", ""), query.get("prefix", "")
    found: list[tuple[str, int]] = []
    if paths.is_below(root, key_root):
        for entry in context.client.list(root, after=after):
            if entry.kind is Kind.DIRECTORY and entry.path.startswith(prefix) and entry.path != UPLOADS:
                found.append((entry.path, entry.mtime_ms))
            if len(found) > limit:
                break
    elif paths.is_below(key_root, root):  # the key is confined to one bucket
        name = paths.split(key_root)[len(paths.split(root))]
        found = [(name, context.account.record.created_ms)] if name.startswith(prefix) and name > after else []
    buckets = (element("Bucket", fields(Name=name, CreationDate=timestamp(time))) for name, time in found[:limit])
    page = fields(ContinuationToken=found[limit - 1][0] if len(found) > limit else None, Prefix=query.get("prefix"))
    return document("ListAllMyBucketsResult", context.owner(), element("Buckets", buckets), page)


def create_bucket(context: Context) -> Response:
    """Create a bucket. As in S3's default region, it is not an error if the bucket exists."""
    name = context.request.bucket
    for option in _bucket_options(context):
        if option.tag != "LocationConstraint":
            raise not_implemented(f"the bucket option {option.tag}")
    if context.find_bucket() is None:
        check_new_bucket(name)
        with suppress(AlreadyExists):
            context.client.make_directory(context.bucket.root)
        if context.find_bucket() is None:
            raise S3Error("BucketAlreadyExists", "A file or a symbolic link has the name of the bucket.")
    return Response(headers={"Location": f"/{name}"} if name.isascii() and name.isprintable() else {})


def _bucket_options(context: Context) -> list[Element]:
    try:
        content = context.payload.read(DOCUMENT_SIZE_MAX)
        return list(parse_document(content, "CreateBucketConfiguration")) if content else []
    except S3Error as error:
        if error.code not in ("EntityTooLarge", "MalformedXML"):
            raise
        cause = "A PUT without a key creates a bucket; virtual-hosted addresses need the gateway option --domain."
        raise S3Error(error.code, f"{error.message} {cause}") from None


def head_bucket(context: Context) -> Response:
    context.require_bucket()
    return Response(headers={"x-amz-bucket-region": REGION})


def get_bucket_location(context: Context) -> Response:
    context.require_bucket()
    return document("LocationConstraint")


def get_bucket_versioning(context: Context) -> Response:
    context.require_bucket()
    return document("VersioningConfiguration")


def delete_bucket(context: Context) -> Response:
    """Remove a bucket without objects, together with its unfinished uploads and empty directories, in one command."""
    context.bucket.remove(hidden=UPLOADS)
    return Response(204)
