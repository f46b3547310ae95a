"""PutObject and CopyObject, and the steps that they share with multipart uploads."""

import dataclasses
import hashlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from dfs.client.calls.attributes import as_copy
from dfs.client.object_metadata import digests
from dfs.client.object_metadata.record import Metadata, metadata_of
from dfs.client.object_metadata.stored_tags import Tags, tags_of
from dfs.client.objects import ABSENT, FileRange, ObjectTree, check_put
from dfs.errors import AlreadyExists, Conflict, QuotaExceeded
from dfs.http.messages import Response
from dfs.http.pieces import PIECE_SIZE
from dfs.net.parts import FileStatus, Kind
from dfs.net.stamps import VersionLock
from dfs.s3.context import Context
from dfs.s3.handlers.lifecycle import expiration_header
from dfs.s3.handlers.locks import requested_lock
from dfs.s3.handlers.lookups import modified_s, require_object, version_header
from dfs.s3.handlers.versioning import protect_old_null
from dfs.s3.protocol import checksums
from dfs.s3.protocol.conditions import check_write, is_modified, precondition_failed
from dfs.s3.protocol.documents import document, fields, timestamp
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.metadata import etag_of, headers_to_store
from dfs.s3.protocol.request import parse_copy_source
from dfs.s3.protocol.tags import tags_to_store

BODY_SIZE_MAX: Final = 64 * 1024**3  # bytes of one PutObject or UploadPart; S3 allows 5 GiB
SMALL_SIZE: Final = 1024 * 1024  # a body up to this size is received completely before it is stored
BUFFER_SIZE: Final = 16 * 1024 * 1024  # bytes of a larger body that are held until the chunk servers have them
ATTEMPTS_MAX: Final = 5  # of a copy whose source keeps changing


def put_object(context: Context) -> Response:
    request = context.request
    headers, tags, lock = headers_to_store(request.headers), tags_to_store(request.headers), requested_lock(context)
    with write_condition(context) as revision:
        status, metadata = store(context, context.bucket, request.key, revision, headers, tags=tags, lock=lock)
    described = checksums.response_headers(metadata) | written_headers(context, status)
    return Response(headers={"ETag": etag_of(status, metadata), **described})


def written_headers(context: Context, status: FileStatus) -> dict[str, str]:
    return version_header(status) | expiration_header(context, status)


def store(
    context: Context,
    tree: ObjectTree,
    key: str,
    revision: int,
    headers: tuple[tuple[str, str], ...] = (),
    algorithm: str = "",
    *,
    tags: Tags = (),
    lock: VersionLock | None = None,
) -> tuple[FileStatus, Metadata]:
    """Store a request body under a key. The commit follows the verification of the whole body.

    A body that is not small is read only after the masters have confirmed that they would accept it.
    """
    payload = context.payload

    def received() -> Metadata:
        return Metadata(payload.size, payload.md5, headers, payload.algorithm, payload.checksum)

    if key.endswith("/"):
        if any(payload.pieces(BODY_SIZE_MAX)):
            raise S3Error("InvalidArgument", "A key that ends with a slash is a directory, so its body must be empty.")
        return tree.put(key, b"", attributes=received().attributes(tags), version=revision), received()
    if payload.declared_size is not None and payload.declared_size <= SMALL_SIZE:
        content = payload.read(SMALL_SIZE, algorithm=algorithm)
        context.check_public()
        with _checked_if_full(context, tree, key, len(content), revision):
            status = tree.put(key, content, attributes=received().attributes(tags), version=revision, lock=lock)
        return status, received()
    if (size := payload.declared_size or 0) <= BODY_SIZE_MAX:  # else `pieces` refuses it
        check_put(context.client, tree.root, key, size, revision)
    writer = tree.create(key, version=revision, buffer_size=BUFFER_SIZE, lock=lock)
    writer.is_checked = size > SMALL_SIZE  # a body of unknown size was checked as if it were empty
    try:
        for piece in payload.pieces(BODY_SIZE_MAX, algorithm=algorithm):
            context.check_public()
            writer.write(piece)
        writer.close()
        writer.commit(attributes=received().attributes(tags))
    finally:
        writer.discard()
    assert writer.status is not None, "the commit has succeeded"
    return writer.status, received()


@contextmanager
def _checked_if_full(context: Context, tree: ObjectTree, key: str, size: int, revision: int) -> Iterator[None]:
    """Check a small put first if a quota has refused the last one. Refused chunks take space until they expire."""
    full_trees = context.account.full_trees
    if tree.root in full_trees:
        check_put(context.client, tree.root, key, size, revision)
    try:
        yield
    except QuotaExceeded:
        full_trees.add(tree.root)
        raise
    full_trees.discard(tree.root)


def unconditional_revision(context: Context) -> int:
    """Return the revision for a write without conditions. The masters judge, and audit, whether it may replace.

    Without the write right, a directory must be put as absent.
    """
    is_file = not context.request.key.endswith("/")
    return 0 if context.may_replace or is_file else ABSENT


@contextmanager
def write_condition(context: Context) -> Iterator[int]:
    """Evaluate the conditions of a write, and yield the revision that its commit must find.

    The masters check that revision atomically with the commit, so of several competing requests only one succeeds.
    """
    protect_old_null(context)
    headers = context.request.headers
    is_conditional = "if-match" in headers or "if-none-match" in headers
    revision = unconditional_revision(context)
    if is_conditional:
        current = context.find()
        check_write(headers, _etag(current))
        revision = revision or (ABSENT if current is None else current.version)
    try:
        yield revision
    except AlreadyExists, Conflict:
        current = context.find() if revision else None
        if revision == (ABSENT if current is None else current.version) or not revision:
            raise  # the error has another cause
        if is_conditional:
            check_write(headers, _etag(current))
        if not context.may_replace:
            raise S3Error("AccessDenied", "The key exists, and the access key lacks the write right.") from None
        raise S3Error("ConditionalRequestConflict", "The object changed during the request; try again.") from None


def _etag(status: FileStatus | None) -> str | None:
    return None if status is None else etag_of(status, metadata_of(status))


@dataclasses.dataclass(frozen=True, slots=True)
class Source:
    """The version of an object that a request copies from."""

    status: FileStatus
    metadata: Metadata

    @property
    def headers(self) -> dict[str, str]:
        return version_header(self.status, "x-amz-copy-source-version-id")

    @property
    def file_mode(self) -> int:
        """The mode that a copy follows, or 0 for the key of a directory."""
        return self.status.mode if self.status.kind is Kind.FILE else 0

    def ranges(self, selected: range) -> list[FileRange]:
        return [FileRange(self.status.path, self.status.version, selected.start, len(selected))] if selected else []


def with_source[T](context: Context, copy: Callable[[Source], T]) -> T:
    """Call `copy` with the request's source object, again if the source changes before the commit."""
    source_context = context.for_object(*parse_copy_source(context.request))
    for _ in range(ATTEMPTS_MAX):
        status = _source_status(source_context)
        metadata = metadata_of(status)
        etag, mtime_s = etag_of(status, metadata), modified_s(source_context, status)
        if not is_modified(context.request.headers, etag, mtime_s, "x-amz-copy-source-"):
            raise precondition_failed()
        try:
            return copy(Source(status, metadata))
        except Conflict:
            continue
    raise S3Error("SlowDown", "The source object keeps changing; try again.")


def _source_status(source_context: Context) -> FileStatus:
    try:
        return require_object(source_context)
    except S3Error as error:  # its status and headers would seem to describe the target
        raise S3Error("InvalidRequest" if error.status == 405 else error.code, error.message) from None


def _copies_onto_itself(context: Context) -> bool:
    """Copying a version onto its key restores it, and does not count."""
    source = parse_copy_source(request := context.request)
    return source[:2] == (request.bucket, request.key) and not context.for_object(*source).names_version


def digests_of(context: Context, source: Source, selected: range, algorithm: str) -> tuple[bytes, bytes]:
    """Read a range of the source, and return its MD5 and checksum. The commit fails if the source changes meanwhile.

    This stops when the client has left: it may take hours, and each retry of the request would add the same work.
    """
    md5, digest = hashlib.md5(usedforsecurity=False), digests.new_digest(algorithm)
    if selected:
        with context.client.open(source.status.path) as file:
            for offset in selected[::PIECE_SIZE]:
                if offset > selected.start and context.request.has_client_left():
                    raise S3Error("RequestTimeout", "Nothing was stored: the client closed the connection.")
                piece = file.read_at(offset, min(PIECE_SIZE, selected.stop - offset))
                md5.update(piece)
                digest.update(piece)
    return md5.digest(), digest.digest()


def copy_object(context: Context) -> Response:
    """Copy an object without moving data: the copy shares the chunks of the source."""
    request, lock = context.request, requested_lock(context)
    replaces_headers = _is_replace(request.headers, "x-amz-metadata-directive")
    replaces_tags = _is_replace(request.headers, "x-amz-tagging-directive")
    if not replaces_headers and _copies_onto_itself(context):
        context.require_bucket()
        raise S3Error("InvalidRequest", "An object can be copied onto itself only to replace its metadata.")

    def copy(source: Source) -> Response:
        metadata = replace(source.metadata, upload_id="")
        tags = tags_to_store(request.headers) if replaces_tags else tags_of(source.status)
        if tags and not replaces_tags:
            context.denials.require("GetObjectTagging", *parse_copy_source(request))
            context.denials.require("PutObjectTagging", request.bucket, request.key)
        if replaces_headers:
            metadata = replace(metadata, headers=headers_to_store(request.headers))
        if name := request.headers.get("x-amz-checksum-algorithm"):
            algorithm = checksums.checked_algorithm(name)
            if algorithm != metadata.algorithm or metadata.is_composite:
                _, checksum = digests_of(context, source, range(metadata.size), algorithm)
                metadata = replace(metadata, algorithm=algorithm, checksum=checksum, is_composite=False)
        if request.key.endswith("/") and metadata.size:
            raise S3Error(
                "InvalidArgument", "A key that ends with a slash is a directory, so its source must be empty."
            )
        attributes = metadata.attributes(tags)
        if not (request.key.endswith("/") or _copies_onto_itself(context)):
            attributes = as_copy(attributes, source.file_mode, may_replace=True)
        with write_condition(context) as revision:
            if metadata.size:
                ranges = source.ranges(range(metadata.size))
                status = context.bucket.compose(request.key, ranges, attributes=attributes, version=revision, lock=lock)
            else:
                status = context.bucket.put(request.key, b"", attributes=attributes, version=revision, lock=lock)
        result = fields(ETag=etag_of(status, metadata), LastModified=timestamp(status.mtime_ms))
        result += fields(**checksums.response_fields(metadata))
        return document("CopyObjectResult", result, headers=written_headers(context, status) | source.headers)

    return with_source(context, copy)


def _is_replace(headers: Mapping[str, str], directive: str) -> bool:
    value = headers.get(directive, "COPY")
    if value not in ("COPY", "REPLACE"):
        raise S3Error("InvalidArgument", f"{directive} must be COPY or REPLACE.")
    return value == "REPLACE"
