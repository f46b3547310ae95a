"""The table of operations, and the selection of one for a request.

A request with a parameter or an x-amz-* header that its operation does not implement is refused, so that an ignored
option can never be mistaken for a success.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal

from dfs.http.messages import Response
from dfs.s3 import buckets, checksums, deletes, listings, multipart, reads, writes
from dfs.s3.context import Context
from dfs.s3.errors import not_implemented
from dfs.s3.metadata import USER_PREFIX
from dfs.s3.request import S3Request, check_bucket, check_key, check_version_id

Target = Literal["service", "bucket", "object"]
COPY_SOURCE: Final = "x-amz-copy-source"


@dataclass(frozen=True, slots=True)
class Operation:
    """`selectors` must all be present as parameters, or as the copy source header. `parameters` may be present."""

    name: str
    method: str
    target: Target
    run: Callable[[Context], Response]
    selectors: tuple[str, ...] = ()
    parameters: tuple[str, ...] = ()
    is_conditional: bool = False


_LIST: Final = ("prefix", "delimiter", "encoding-type")
_READ: Final = ("versionId", "partNumber", *reads.OVERRIDES)
_PART: Final = ("uploadId", "partNumber")
OPERATIONS: Final = (  # for each method and target, the most specific operation comes first
    Operation(
        "ListBuckets", "GET", "service", buckets.list_buckets, (), ("prefix", "max-buckets", "continuation-token")
    ),
    Operation("CreateBucket", "PUT", "bucket", buckets.create_bucket),
    Operation("HeadBucket", "HEAD", "bucket", buckets.head_bucket),
    Operation("DeleteBucket", "DELETE", "bucket", buckets.delete_bucket),
    Operation("DeleteObjects", "POST", "bucket", deletes.delete_objects, ("delete",)),
    Operation("GetBucketLocation", "GET", "bucket", buckets.get_bucket_location, ("location",)),
    Operation("GetBucketVersioning", "GET", "bucket", buckets.get_bucket_versioning, ("versioning",)),
    Operation(
        "ListMultipartUploads",
        "GET",
        "bucket",
        multipart.list_multipart_uploads,
        ("uploads",),
        (*_LIST, "max-uploads", "key-marker", "upload-id-marker"),
    ),
    Operation(
        "ListObjectVersions",
        "GET",
        "bucket",
        listings.list_object_versions,
        ("versions",),
        (*_LIST, "max-keys", "key-marker", "version-id-marker"),
    ),
    Operation(
        "ListObjectsV2",
        "GET",
        "bucket",
        listings.list_objects_v2,
        ("list-type",),
        (*_LIST, "max-keys", "continuation-token", "start-after", "fetch-owner"),
    ),
    Operation("ListObjects", "GET", "bucket", listings.list_objects, (), (*_LIST, "max-keys", "marker")),
    Operation("ListParts", "GET", "object", multipart.list_parts, ("uploadId",), ("max-parts", "part-number-marker")),
    Operation("GetObjectTagging", "GET", "object", reads.get_object_tagging, ("tagging",), ("versionId",)),
    Operation("GetObject", "GET", "object", reads.get_object, (), _READ, is_conditional=True),
    Operation("HeadObject", "HEAD", "object", reads.head_object, (), _READ, is_conditional=True),
    Operation("UploadPartCopy", "PUT", "object", multipart.upload_part_copy, (*_PART, COPY_SOURCE)),
    Operation("UploadPart", "PUT", "object", multipart.upload_part, _PART),
    Operation("CopyObject", "PUT", "object", writes.copy_object, (COPY_SOURCE,), is_conditional=True),
    Operation("PutObject", "PUT", "object", writes.put_object, is_conditional=True),
    Operation("CreateMultipartUpload", "POST", "object", multipart.create_multipart_upload, ("uploads",)),
    Operation(
        "CompleteMultipartUpload",
        "POST",
        "object",
        multipart.complete_multipart_upload,
        ("uploadId",),
        is_conditional=True,
    ),
    Operation("AbortMultipartUpload", "DELETE", "object", multipart.abort_multipart_upload, ("uploadId",)),
    Operation("DeleteObject", "DELETE", "object", deletes.delete_object, (), ("versionId",), is_conditional=True),
)

_HEADERS: Final = frozenset(  # implemented, or without an effect on the result; all begin with x-amz-
    f"x-amz-{name}"
    for name in (
        *("algorithm", "credential", "date", "expires", "signedheaders", "signature", "security-token"),
        *("content-sha256", "decoded-content-length", "trailer", "te", "mp-object-size"),
        *("checksum-algorithm", "checksum-mode", "checksum-type", "sdk-checksum-algorithm"),
        *(f"checksum-{algorithm}" for algorithm in checksums.ALGORITHMS),
        *("copy-source", "copy-source-range", "metadata-directive", "tagging-directive"),
        *(f"copy-source-if-{condition}" for condition in ("match", "none-match", "modified-since", "unmodified-since")),
        *("user-agent", "api-version", "request-payer", "bypass-governance-retention", "optional-object-attributes"),
    )
)
_DEFAULT_VALUES: Final = {  # headers that are accepted only with a value that asks for nothing
    "x-amz-acl": ("", "private", "bucket-owner-full-control"),
    "x-amz-bucket-object-lock-enabled": ("false", "False"),
    "x-amz-object-ownership": ("BucketOwnerEnforced",),
    "x-amz-storage-class": ("", "STANDARD"),
    "x-amz-tagging": ("",),
}


def select_operation(request: S3Request) -> Operation:
    """Return the operation of a request whose names are valid; raise `S3Error`."""
    target = "object" if request.key else "bucket" if request.bucket else "service"
    given = {*request.query, *([COPY_SOURCE] if COPY_SOURCE in request.headers else ())} - {"x-id"}
    for operation in OPERATIONS:
        if operation.method == request.method and operation.target == target and given.issuperset(operation.selectors):
            break
    else:
        raise not_implemented(f"this {request.method} request")
    if unknown := given.difference(operation.selectors, operation.parameters):
        raise not_implemented(f"{min(unknown)!r} in a {request.method} request")
    _check_headers(request, operation)
    check_version_id(request.query.get("versionId"))
    if target != "service":
        check_bucket(request.bucket)
    if target == "object":
        check_key(request.key)
    return operation


def _check_headers(request: S3Request, operation: Operation) -> None:
    for name, value in request.headers.items():
        if name.startswith("x-amz-"):
            is_known = name in _HEADERS or name.startswith(USER_PREFIX) or value in _DEFAULT_VALUES.get(name, ())
        elif name.startswith("if-") and request.method not in ("GET", "HEAD"):
            allowed = ("if-match",) if request.method == "DELETE" else ("if-match", "if-none-match")
            is_known = operation.is_conditional and name in allowed
        else:
            continue
        if not is_known:
            raise not_implemented(f"the header {name} with this value in {operation.name}")
