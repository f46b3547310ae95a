"""The operations of multipart uploads. dfs.s3.uploads describes how they are stored."""

import functools
import hashlib
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import reduce
from itertools import islice, pairwise
from operator import and_
from typing import Final
from xml.etree.ElementTree import Element

from dfs import paths
from dfs.client.calls.attributes import as_copy
from dfs.client.object_metadata import digests
from dfs.client.object_metadata.record import PARTS_MAX, Metadata, metadata_of, part_runs
from dfs.client.objects import ABSENT, FileRange, ObjectTree, check_put
from dfs.errors import AlreadyExists, Conflict, DfsError, NotFound
from dfs.http.messages import Response
from dfs.net.messages import ErrorReply, KeyRecord, KeyRights
from dfs.net.parts import FileStatus
from dfs.rules.inheritance import is_private
from dfs.rules.upload_names import UPLOAD_ID, UPLOADS, is_part_name, owner_of, part_name, upload_name
from dfs.s3.context import Context
from dfs.s3.handlers.listings import key_encoder
from dfs.s3.handlers.locks import requested_lock
from dfs.s3.handlers.writes import (
    ATTEMPTS_MAX,
    Source,
    digests_of,
    store,
    with_source,
    write_condition,
    written_headers,
)
from dfs.s3.protocol import checksums
from dfs.s3.protocol.conditions import copied_range
from dfs.s3.protocol.documents import DOCUMENT_SIZE_MAX, document, element, fields, malformed, parse_document, timestamp
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.metadata import etag_of, headers_to_store, pseudo_md5
from dfs.s3.protocol.request import parse_number
from dfs.s3.protocol.tags import tags_to_store
from dfs.s3.uploads import Upload, bases_of, first_uploads, new_upload_id, remove_upload, started_ms, upload_of

PART_SIZE_MIN: Final = 5 * 1024 * 1024  # of every part but the last
PAGE_MAX: Final = 1000  # parts or uploads in a listing
_QUOTED_PATH: Final = re.compile(r"""(['"])(/(?:\\.|(?!\1)[^\\])*)\1…?""")  # as `paths.shown` writes it

Operation = Callable[[Context], Response]


def without_upload_paths(message: str) -> str:
    return _QUOTED_PATH.sub(lambda path: "the upload" if UPLOADS in path[2].split("/") else path[0], message)


def _hiding_paths(operation: Operation) -> Operation:
    """Keep the paths of uploads, which mean nothing to an S3 client, out of an operation's errors."""

    @functools.wraps(operation)
    def run(context: Context) -> Response:
        try:
            return operation(context)
        except DfsError as error:
            raise ErrorReply(error.code, without_upload_paths(error.message), error.details).error() from None

    return run


@_hiding_paths
def create_multipart_upload(context: Context) -> Response:
    request = context.request
    name = request.headers.get("x-amz-checksum-algorithm")
    algorithm = checksums.checked_algorithm(name) if name else ""
    kind = request.headers.get("x-amz-checksum-type", "FULL_OBJECT" if algorithm == "crc64nvme" else "COMPOSITE")
    if kind != "COMPOSITE" and not (kind == "FULL_OBJECT" and digests.is_combinable(algorithm)):
        raise S3Error("InvalidRequest", "The checksum type must be COMPOSITE, or FULL_OBJECT with a CRC.")
    is_composite, tags = bool(algorithm) and kind == "COMPOSITE", tags_to_store(request.headers)
    upload = Upload(
        request.key, headers_to_store(request.headers), algorithm, is_composite, tags, requested_lock(context)
    )
    if upload.lock_at(now_ms := int(time.time() * 1000)) != upload.lock:
        raise S3Error("InvalidArgument", "The end of a retention must be in the future.")
    with write_condition(context) as revision:
        if request.key.endswith("/"):
            context.require_bucket()
        else:
            check_put(context.client, context.bucket.root, request.key, 0, revision)
    upload_id = new_upload_id(now_ms, context.account.record.key_id)
    directory = _upload_key(context, _bases(context, context.account.reload())[0], upload_id)
    context.bucket.put(directory, b"", attributes=upload.attributes(), version=ABSENT)
    headers = {"x-amz-checksum-algorithm": algorithm.upper(), "x-amz-checksum-type": kind} if algorithm else {}
    result = fields(Bucket=request.bucket, Key=request.key, UploadId=upload_id)
    return document("InitiateMultipartUploadResult", result, headers=headers)


@_hiding_paths
def upload_part(context: Context) -> Response:
    name, (directory, upload) = _requested_part(context), _find_upload(context)
    _check_size(context, context.payload.declared_size or 0)
    with _parts_of(context, directory) as parts:
        status, metadata = store(context, parts, name, _part_revision(context), algorithm=upload.algorithm)
    headers = checksums.response_headers(metadata)
    headers.pop("x-amz-checksum-type", None)
    return Response(headers={"ETag": etag_of(status, metadata), **headers})


@_hiding_paths
def upload_part_copy(context: Context) -> Response:
    name, (directory, upload) = _requested_part(context), _find_upload(context)

    def copy(source: Source) -> Response:
        selected = copied_range(context.request.headers.get("x-amz-copy-source-range"), source.metadata.size)
        metadata = _copied_metadata(context, source, selected, upload.algorithm)
        with _parts_of(context, directory) as parts:
            ranges, revision = source.ranges(selected), _part_revision(context)
            attributes = as_copy(metadata.attributes(), source.file_mode, may_replace=True)
            status = parts.compose(name, ranges, attributes=attributes, version=revision)
        result = fields(ETag=etag_of(status, metadata), LastModified=timestamp(status.mtime_ms))
        return document("CopyPartResult", result, fields(**checksums.response_fields(metadata)), headers=source.headers)

    return with_source(context, copy)


def _copied_metadata(context: Context, source: Source, selected: range, algorithm: str) -> Metadata:
    """Return the metadata of a copied part. Its ETag is its MD5 if that is known, and otherwise has a dash."""
    size, known = len(selected), source.metadata
    if algorithm:
        md5, checksum = digests_of(context, source, selected, algorithm)
        return Metadata(size, md5, (), algorithm, checksum)
    if size == known.size and known.md5 and not known.part_count:
        return Metadata(size, known.md5)
    return Metadata(size, pseudo_md5(etag_of(source.status, known), selected), part_count=1)


@_hiding_paths
def complete_multipart_upload(context: Context) -> Response:
    """Replace the object by the listed parts and remove the upload, in one command that moves no data."""
    request = context.request
    content = context.payload.read(DOCUMENT_SIZE_MAX, has_checksum=False)
    listed = parse_document(content, "CompleteMultipartUpload").findall("Part")
    if not 1 <= len(listed) <= PARTS_MAX:
        raise malformed(f"it must list 1 to {PARTS_MAX} parts")
    try:
        status = _complete(context, listed)
    except S3Error:  # this may be the retry of a request whose response was lost
        current = context.find()
        if current is None or metadata_of(current).upload_id != (request.query["uploadId"] or None):
            raise
        status = current
    metadata = metadata_of(status)
    result = fields(
        Location=request.object_path(request.key),
        Bucket=request.bucket,
        Key=request.key,
        ETag=etag_of(status, metadata),
        ChecksumType=checksums.checksum_type(metadata) if metadata.algorithm else None,
    )
    result += fields(**checksums.response_fields(metadata))
    return document("CompleteMultipartUploadResult", result, headers=written_headers(context, status))


def _complete(context: Context, listed: Sequence[Element]) -> FileStatus:
    for _ in range(ATTEMPTS_MAX):
        directory, upload = _find_upload(context)
        try:
            parts = _select_parts(listed, {part.path: part for part in _list_parts(context, directory)})
            attributes = _joined_metadata(context, upload, parts).attributes(upload.tags)
            if private_modes := [part.mode for part in parts if is_private(part.mode)]:  # copies of private objects
                attributes = as_copy(attributes, reduce(and_, private_modes), may_replace=True)
            ranges = [FileRange(paths.join(directory.path, part.path), part.version, 0, part.size) for part in parts]
            _check_size(context, sum(part.size for part in parts))
            with write_condition(context) as revision:
                if context.request.key.endswith("/"):
                    status = context.bucket.put(context.request.key, b"", attributes=attributes, version=revision)
                    _remove(context, directory)
                    return status
                return context.bucket.compose(
                    context.request.key,
                    ranges,
                    attributes=attributes,
                    version=revision,
                    removed=directory.path if _may_change(context) else "",
                    lock=upload.lock_at(int(time.time() * 1000)),
                )
        except Conflict, NotFound:  # a part was replaced, or another request has ended the upload
            continue
    raise S3Error("SlowDown", "The parts of the upload keep changing; try again.")


def _check_size(context: Context, size: int) -> None:
    if size and context.request.key.endswith("/"):
        raise S3Error("InvalidArgument", "A key that ends with a slash is a directory, so its parts must be empty.")


def _select_parts(listed: Sequence[Element], stored: dict[str, FileStatus]) -> list[FileStatus]:
    numbers = [parse_number(entry.findtext("PartNumber", "").strip(), "PartNumber") for entry in listed]
    if any(first >= second for first, second in pairwise(numbers)):
        raise S3Error("InvalidPartOrder", "The parts must be listed in ascending order of their numbers.")
    parts = []
    for number, entry in zip(numbers, listed, strict=True):
        part = stored.get(part_name(number))
        if part is None or not _is_described_by(part, entry):
            raise S3Error("InvalidPart", f"Part {number} was not uploaded, or has another ETag or checksum.")
        parts.append(part)
    for number, part in zip(numbers[:-1], parts, strict=False):
        if part.size < PART_SIZE_MIN:
            raise S3Error("EntityTooSmall", f"Part {number} is not the last and has less than {PART_SIZE_MIN} bytes.")
    return parts


def _is_described_by(status: FileStatus, entry: Element) -> bool:
    part = metadata_of(status)
    given = {child.tag: child.text.strip() for child in entry if child.tag.startswith("Checksum") and child.text}
    has_etag = bool(part.md5) and entry.findtext("ETag", "").strip().strip('"') == etag_of(status, part).strip('"')
    return has_etag and (not part.algorithm or given.items() <= checksums.response_fields(part).items())


def _joined_metadata(context: Context, upload: Upload, statuses: Sequence[FileStatus]) -> Metadata:
    """Return the metadata of the object, after checking it against the size and checksum in the request."""
    headers, parts = context.request.headers, [metadata_of(status) for status in statuses]
    declared, expected = checksums.declared_checksum(headers)
    algorithm, checksum = upload.algorithm or declared, b""
    is_composite = upload.is_composite if upload.algorithm else "-" in expected or not digests.is_combinable(declared)
    if algorithm:
        if declared not in ("", algorithm) or any(part.algorithm != algorithm for part in parts):
            raise S3Error("InvalidRequest", "The upload, its parts and this request must use one checksum algorithm.")
        checksum = digests.of_parts(algorithm, [(it.checksum, it.size) for it in parts], is_composite=is_composite)
    md5 = hashlib.md5(b"".join(part.md5 for part in parts), usedforsecurity=False).digest()
    size, runs = sum(part.size for part in parts), part_runs(part.size for part in parts)
    upload_id, is_composite = context.request.query["uploadId"], is_composite and bool(algorithm)
    metadata = Metadata(size, md5, upload.headers, algorithm, checksum, len(parts), runs, is_composite, upload_id)
    if declared and expected not in (metadata.checksum_text(), digests.encoded(checksum)):
        raise S3Error("BadDigest", f"The object does not match {checksums.HEADER}{declared}.")
    if headers.get("x-amz-mp-object-size", str(size)) != str(size):
        raise S3Error("InvalidRequest", f"The parts have {size} bytes, which differs from x-amz-mp-object-size.")
    return metadata


@_hiding_paths
def abort_multipart_upload(context: Context) -> Response:
    _remove(context, _find_upload(context)[0])
    return Response(204)


@_hiding_paths
def list_parts(context: Context) -> Response:
    request, (directory, upload) = context.request, _find_upload(context)
    marker, limit = request.number("part-number-marker", 0), min(request.number("max-parts", PAGE_MAX), PAGE_MAX)
    found = _list_parts(context, directory, part_name(min(marker, PARTS_MAX)), limit + 1)
    parts = [(int(part.path), part) for part in found[:limit]]
    head = fields(
        Bucket=request.bucket,
        Key=request.key,
        UploadId=request.query["uploadId"],
        StorageClass="STANDARD",
        ChecksumAlgorithm=upload.algorithm.upper() or None,
        ChecksumType=("COMPOSITE" if upload.is_composite else "FULL_OBJECT") if upload.algorithm else None,
        PartNumberMarker=marker,
        NextPartNumberMarker=parts[-1][0] if parts else marker,
        MaxParts=limit,
        IsTruncated=len(found) > limit > 0,
    )
    entries = (_part_element(number, part) for number, part in parts)
    return document("ListPartsResult", head, context.owner("Initiator"), context.owner(), *entries)


def _list_parts(context: Context, directory: FileStatus, after: str = "", limit: int | None = None) -> list[FileStatus]:
    """Return the parts of an upload. The key's own need no list right: it could `stat` each of these names."""
    if _is_own(context):  # by inode, so that a swapped path cannot redirect the cluster secret
        entries = context.account.node.list(paths.at_inode(directory.inode), after=after)
    else:
        entries = context.client.list(directory.path, after=after)
    try:
        return list(islice((entry for entry in entries if is_part_name(entry.path)), limit))
    except NotFound, Conflict:
        raise _no_such_upload() from None


def _part_element(number: int, status: FileStatus) -> str:
    metadata = metadata_of(status)
    etag, modified = etag_of(status, metadata), timestamp(status.mtime_ms)
    values = fields(PartNumber=number, LastModified=modified, ETag=etag, Size=status.size)
    return element("Part", values + fields(**checksums.response_fields(metadata)))


@_hiding_paths
def list_multipart_uploads(context: Context) -> Response:
    context.require_bucket()
    request, encode = context.request, key_encoder(context.request)
    prefix, delimiter = request.query.get("prefix", ""), request.query.get("delimiter", "")
    key_marker, id_marker = request.query.get("key-marker", ""), request.query.get("upload-id-marker", "")
    limit = min(request.number("max-uploads", PAGE_MAX), PAGE_MAX)
    selection = prefix, delimiter, (key_marker, id_marker), limit + 1
    found = sorted(
        {it for base in _listed_bases(context, prefix) for it in first_uploads(context.client, base, *selection)}
    )
    page, owner = found[:limit], context.owner("Initiator") + context.owner() + fields(StorageClass="STANDARD")
    head = fields(
        Bucket=request.bucket,
        Prefix=encode(prefix),
        Delimiter=encode(delimiter) or None,
        KeyMarker=encode(key_marker),
        UploadIdMarker=id_marker,
        NextKeyMarker=encode(page[-1][0]) if page else None,
        NextUploadIdMarker=page[-1][1] if page else None,
        MaxUploads=limit,
        EncodingType=request.query.get("encoding-type"),
        IsTruncated=len(found) > limit > 0,
    )
    uploads = (
        element("Upload", fields(Key=encode(key), UploadId=number, Initiated=timestamp(started_ms(number))) + owner)
        for key, number in page
        if number
    )
    prefixes = (element("CommonPrefixes", fields(Prefix=encode(key))) for key, number in page if not number)
    return document("ListMultipartUploadsResult", head, *uploads, *prefixes)


def _listed_bases(context: Context, prefix: str) -> list[str]:
    """Return the bases that can hold uploads with a prefix and that the key may list, or else those it may not."""
    grants, start = context.account.reload().grants, f"{context.bucket.root}/{prefix}"
    bases = [
        it for it in bases_of(grants, context.bucket.root) if f"{it}/".startswith(start) or start.startswith(f"{it}/")
    ]
    return [base for base in bases if grants.rights_at(base) & KeyRights.LIST] or bases


def _bases(context: Context, key: KeyRecord) -> list[str]:
    """Return the bases for the request's object, innermost first. An upload may be older than the inner grants."""
    return bases_of(key.grants.covering(context.directory), context.bucket.root)[::-1] or [context.bucket.root]


def _upload_key(context: Context, base: str, upload_id: str) -> str:
    path = f"{base}/{UPLOADS}/{upload_name(context.request.key, upload_id)}/"
    return path.removeprefix(f"{context.bucket.root}/")


def _remove(context: Context, directory: FileStatus) -> None:
    remove_upload(context.client, paths.parent(paths.parent(directory.path)), directory.path)


def _find_upload(context: Context) -> tuple[FileStatus, Upload]:
    upload_id, key = context.request.query["uploadId"], context.request.key

    def candidates() -> Iterator[str]:
        known = _bases(context, context.account.record) if context.account.roots_in(context.directory) else []
        yield from known
        yield from (base for base in _bases(context, context.account.reload()) if base not in known)

    for base in candidates() if UPLOAD_ID.fullmatch(upload_id) else ():
        with suppress(NotFound):
            directory = context.bucket.head(_upload_key(context, base, upload_id))
            if (upload := upload_of(directory)) and upload.key == key:
                return directory, upload
    context.require_bucket()
    raise _no_such_upload()


@contextmanager
def _parts_of(context: Context, directory: FileStatus) -> Iterator[ObjectTree]:
    """Yield an upload's directory as a tree, so that storing a part cannot recreate an upload that has ended."""
    try:
        yield context.client.objects(directory.path)
    except NotFound:
        raise _no_such_upload() from None
    except AlreadyExists:
        raise S3Error("AccessDenied", "The part exists, and the access key lacks the write right.") from None


def _no_such_upload() -> S3Error:
    return S3Error("NoSuchUpload", "The upload does not exist. It may have been completed, aborted or expired.")


def _requested_part(context: Context) -> str:
    number = context.request.number("partNumber", 0)
    if not 1 <= number <= PARTS_MAX:
        raise S3Error("InvalidArgument", f"partNumber must be 1 to {PARTS_MAX}.")
    return part_name(number)


def _part_revision(context: Context) -> int:
    return 0 if _may_change(context) else ABSENT


def _is_own(context: Context) -> bool:
    return owner_of(context.request.query["uploadId"]) == context.account.record.key_id


def _may_change(context: Context) -> bool:
    """Whether to ask for parts to be replaced and removed. Without an owner, that needs the write right."""
    return context.may_replace or bool(owner_of(context.request.query["uploadId"]))
