"""The operations on the tags of objects and buckets."""

from __future__ import annotations

from contextlib import suppress

from dfs.client.object_metadata.stored_tags import XATTR, Tags, decode_tags, encode_tags, tag_xattrs, tags_of
from dfs.client.objects import FileRange
from dfs.errors import Conflict, NoAttribute
from dfs.http.messages import Response
from dfs.net.parts import CONTENT_XATTRS, FileStatus, Kind, NewAttributes, split_time
from dfs.s3.context import Context
from dfs.s3.handlers.reads import no_such_key
from dfs.s3.handlers.writes import ATTEMPTS_MAX
from dfs.s3.protocol.documents import document, element
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.tags import BUCKET_TAGS_MAX, TAGGING_SIZE_MAX, parse_tagging, tag_elements


def get_object_tagging(context: Context) -> Response:
    with no_such_key(context):
        return _tagging(tags_of(context.bucket.head(context.request.key)))


def put_object_tagging(context: Context) -> Response:
    _set_object_tags(context, parse_tagging(context.payload.read(TAGGING_SIZE_MAX)))
    return Response()


def delete_object_tagging(context: Context) -> Response:
    _set_object_tags(context, ())
    return Response(204)


def _set_object_tags(context: Context, tags: Tags) -> None:
    """Replace the tags of the current object. The preconditions keep a swapped path from redirecting the change."""
    new = NewAttributes(xattrs=((XATTR, encode_tags(tags) if tags else None),))
    for _ in range(ATTEMPTS_MAX):
        with no_such_key(context), suppress(Conflict):
            status = context.bucket.head(context.request.key)
            if tags == tags_of(status) and context.account.may_replace:
                return  # storing them again would postpone the object's expiry
            if status.kind is Kind.FILE and status.link_count > 1:
                _replace_link(context, status, tags)
                return
            with suppress(NoAttribute):
                context.client.set_attributes(
                    status.path, new, follow_symlinks=False, inode=status.inode, version=status.version
                )
            return
    raise S3Error("SlowDown", "The object keeps changing; try again.")


def _replace_link(context: Context, status: FileStatus, tags: Tags) -> None:
    """Give a key a copy of its file with new tags, because the file's other hard links are other keys."""
    kept = [(name, value) for name, value in status.xattrs if name.startswith(CONTENT_XATTRS) and name != XATTR]
    mtime_us, rest_ns = split_time(status.mtime_ns)
    new = NewAttributes(mtime_us=mtime_us, mtime_rest_ns=rest_ns, xattrs=(*kept, *tag_xattrs(tags)))
    ranges = [FileRange(status.path, status.version, 0, status.size)] if status.size else []
    context.bucket.compose(context.request.key, ranges, attributes=new, version=status.version)


def get_bucket_tagging(context: Context) -> Response:
    if (stored := context.setting("tagging")) is None:
        raise S3Error("NoSuchTagSet", "The bucket has no tags.")
    return _tagging(decode_tags(stored))


def put_bucket_tagging(context: Context) -> Response:
    if tags := parse_tagging(context.payload.read(TAGGING_SIZE_MAX), BUCKET_TAGS_MAX):
        context.store_setting("tagging", encode_tags(tags))
    else:
        context.delete_setting("tagging")
    return Response()


def delete_bucket_tagging(context: Context) -> Response:
    context.delete_setting("tagging")
    return Response(204)


def _tagging(tags: Tags) -> Response:
    return document("Tagging", element("TagSet", tag_elements(tags)))
