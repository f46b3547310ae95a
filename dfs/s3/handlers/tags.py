"""The operations on the tags of objects and buckets."""

from contextlib import suppress

from dfs.client.object_metadata.stored_tags import XATTR, Tags, decode_tags, encode_tags, tag_xattrs, tags_of
from dfs.client.objects import FileRange
from dfs.errors import Conflict, NoAttribute
from dfs.http.messages import Response
from dfs.net.parts import CONTENT_XATTRS, FileStatus, Kind, NewAttributes, split_time
from dfs.net.stamps import split_version
from dfs.s3.context import Context
from dfs.s3.handlers.lookups import head_version, no_such_key, require_object, version_header
from dfs.s3.handlers.writes import ATTEMPTS_MAX
from dfs.s3.protocol.documents import document, element
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.tags import BUCKET_TAGS_MAX, TAGGING_SIZE_MAX, parse_tagging, tag_elements


def get_object_tagging(context: Context) -> Response:
    status = require_object(context)
    return _tagging(tags_of(status), version_header(status))


def put_object_tagging(context: Context) -> Response:
    status = _set_object_tags(context, parse_tagging(context.payload.read(TAGGING_SIZE_MAX)))
    return Response(headers=version_header(status))


def delete_object_tagging(context: Context) -> Response:
    return Response(204, version_header(_set_object_tags(context, ())))


def _set_object_tags(context: Context, tags: Tags) -> FileStatus:
    """Replace the tags of the request's version, and return a status with the ID of the version that has them."""
    for _ in range(ATTEMPTS_MAX):
        with no_such_key(context), suppress(Conflict):
            status = head_version(context)
            if tags == tags_of(status) and context.may_replace:
                return status  # storing them again would postpone the object's expiry
            if status.kind is not Kind.FILE or status.link_count <= 1:
                _store_tags(context, status, tags)
                return status
            copy = _replace_link(context, status, tags)
            if not context.request.version_id:  # otherwise the next attempt finds that version without links
                return copy
    raise S3Error("SlowDown", "The object keeps changing; try again.")


def _store_tags(context: Context, status: FileStatus, tags: Tags) -> None:
    """Change one version. Its ID, or the preconditions, keep a swapped path from redirecting the change."""
    new = NewAttributes(xattrs=((XATTR, encode_tags(tags) if tags else None),))
    with suppress(NoAttribute):
        if split_version(status.path):
            context.bucket.change_version(context.request.key, context.request.version_id, xattrs=new.xattrs)
        else:
            context.client.set_attributes(
                status.path, new, follow_symlinks=False, inode=status.inode, version=status.version
            )


def _replace_link(context: Context, status: FileStatus, tags: Tags) -> FileStatus:
    """Give a key a copy of its file with new tags, because the file's other hard links are other keys."""
    kept = [(name, value) for name, value in status.xattrs if name.startswith(CONTENT_XATTRS) and name != XATTR]
    mtime_us, rest_ns = split_time(status.mtime_ns)
    new = NewAttributes(mtime_us=mtime_us, mtime_rest_ns=rest_ns, xattrs=(*kept, *tag_xattrs(tags)))
    ranges = [FileRange(status.path, status.version, 0, status.size)] if status.size else []
    return context.bucket.compose(context.request.key, ranges, attributes=new, version=status.version)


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


def _tagging(tags: Tags, headers: dict[str, str] | None = None) -> Response:
    return document("Tagging", element("TagSet", tag_elements(tags)), headers=headers)
