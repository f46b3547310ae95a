"""The table of operations, and the selection of one for a request.

A request that asks for a feature that dfs lacks is refused, so that an ignored option cannot be mistaken for a success.
Other unknown parameters and headers are ignored, as in S3, except for the headers in MinIO's namespace.
"""

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, Literal

from dfs.client.object_metadata import digests
from dfs.http.messages import Response
from dfs.s3.context import Context
from dfs.s3.handlers import (
    buckets,
    configurations,
    cors,
    deletes,
    forms,
    lifecycle,
    listings,
    locks,
    multipart,
    policies,
    reads,
    tags,
    versioning,
    writes,
)
from dfs.s3.protocol import checksums
from dfs.s3.protocol.errors import S3Error, not_implemented
from dfs.s3.protocol.minio_extensions import HEADER_PREFIXES, PARAMETER_PREFIXES, Use, check_extension
from dfs.s3.protocol.object_lock import LOCK_HEADERS
from dfs.s3.protocol.request import SUBRESOURCES, S3Request, check_bucket, check_key, check_version_id
from dfs.s3.protocol.virtual_hosts import check_path

Target = Literal["service", "bucket", "object"]
COPY_SOURCE: Final = "x-amz-copy-source"
PREFLIGHT: Final = "PreflightRequest"  # the name of an OPTIONS request, which has no signature and no table entry


@dataclass(frozen=True, slots=True)
class Operation:
    """`selectors` must all be present, as parameters or as the copy source header, and so must one of `choices`.

    `options` are the other subresources that may be present.
    """

    name: str
    method: str
    target: Target
    run: Callable[[Context], Response]
    selectors: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    choices: Collection[str] = ()
    is_conditional: bool = False

    def is_selected_by(self, given: set[str]) -> bool:
        return given.issuperset(self.selectors) and not (self.choices and given.isdisjoint(self.choices))


_VERSION: Final = ("versionId",)
_LOCK: Final = ("object-lock",)
_READ: Final = ("versionId", "partNumber")
_PART: Final = ("uploadId", "partNumber")
OPERATIONS: Final = (  # for each method and target, the most specific operation comes first
    Operation("ListBuckets", "GET", "service", buckets.list_buckets),
    Operation("PutBucketAcl", "PUT", "bucket", policies.put_acl, ("acl",)),
    Operation("PutBucketCors", "PUT", "bucket", cors.put_bucket_cors, ("cors",)),
    Operation("PutBucketLifecycle", "PUT", "bucket", lifecycle.put_bucket_lifecycle, ("lifecycle",)),
    Operation("PutBucketPolicy", "PUT", "bucket", policies.put_bucket_policy, ("policy",)),
    Operation("PutBucketTagging", "PUT", "bucket", tags.put_bucket_tagging, ("tagging",)),
    Operation("PutBucketVersioning", "PUT", "bucket", versioning.put_bucket_versioning, ("versioning",)),
    Operation("PutObjectLockConfiguration", "PUT", "bucket", versioning.put_object_lock_configuration, _LOCK),
    Operation(
        "PutBucketConfiguration", "PUT", "bucket", configurations.put_configuration, choices=configurations.WRITABLE
    ),
    Operation("CreateBucket", "PUT", "bucket", buckets.create_bucket),
    Operation("HeadBucket", "HEAD", "bucket", buckets.head_bucket),
    Operation("DeleteBucketCors", "DELETE", "bucket", cors.delete_bucket_cors, ("cors",)),
    Operation("DeleteBucketLifecycle", "DELETE", "bucket", lifecycle.delete_bucket_lifecycle, ("lifecycle",)),
    Operation("DeleteBucketPolicy", "DELETE", "bucket", policies.delete_bucket_policy, ("policy",)),
    Operation("DeleteBucketTagging", "DELETE", "bucket", tags.delete_bucket_tagging, ("tagging",)),
    Operation(
        "DeleteBucketConfiguration",
        "DELETE",
        "bucket",
        configurations.delete_configuration,
        choices=configurations.DELETABLE,
    ),
    Operation("DeleteBucket", "DELETE", "bucket", buckets.delete_bucket),
    Operation("DeleteObjects", "POST", "bucket", deletes.delete_objects, ("delete",)),
    Operation("PostObject", "POST", "bucket", forms.post_object),
    Operation("GetBucketLocation", "GET", "bucket", buckets.get_bucket_location, ("location",)),
    Operation("GetBucketVersioning", "GET", "bucket", versioning.get_bucket_versioning, ("versioning",)),
    Operation("GetObjectLockConfiguration", "GET", "bucket", versioning.get_object_lock_configuration, _LOCK),
    Operation("GetBucketAcl", "GET", "bucket", policies.get_acl, ("acl",)),
    Operation("GetBucketCors", "GET", "bucket", cors.get_bucket_cors, ("cors",)),
    Operation("GetBucketLifecycle", "GET", "bucket", lifecycle.get_bucket_lifecycle, ("lifecycle",)),
    Operation("GetBucketPolicy", "GET", "bucket", policies.get_bucket_policy, ("policy",)),
    Operation("GetBucketPolicyStatus", "GET", "bucket", policies.get_bucket_policy_status, ("policyStatus",)),
    Operation("GetBucketTagging", "GET", "bucket", tags.get_bucket_tagging, ("tagging",)),
    Operation(
        "GetBucketConfiguration",
        "GET",
        "bucket",
        configurations.get_bucket_configuration,
        choices=configurations.READABLE,
    ),
    Operation("ListMultipartUploads", "GET", "bucket", multipart.list_multipart_uploads, ("uploads",)),
    Operation("ListObjectVersions", "GET", "bucket", listings.list_object_versions, ("versions",)),
    Operation("ListObjectsV2", "GET", "bucket", listings.list_objects_v2, ("list-type",)),
    Operation("ListObjects", "GET", "bucket", listings.list_objects),
    Operation("ListParts", "GET", "object", multipart.list_parts, ("uploadId",)),
    Operation("GetObjectAcl", "GET", "object", policies.get_acl, ("acl",), _VERSION),
    Operation("GetObjectAttributes", "GET", "object", reads.get_object_attributes, ("attributes",), _VERSION),
    Operation("GetObjectLegalHold", "GET", "object", locks.get_object_legal_hold, ("legal-hold",), _VERSION),
    Operation("GetObjectRetention", "GET", "object", locks.get_object_retention, ("retention",), _VERSION),
    Operation("GetObjectTagging", "GET", "object", tags.get_object_tagging, ("tagging",), _VERSION),
    Operation("GetObject", "GET", "object", reads.get_object, (), _READ),
    Operation("HeadObject", "HEAD", "object", reads.head_object, (), _READ),
    Operation("PutObjectAcl", "PUT", "object", policies.put_acl, ("acl",), _VERSION),
    Operation("PutObjectLegalHold", "PUT", "object", locks.put_object_legal_hold, ("legal-hold",), _VERSION),
    Operation("PutObjectRetention", "PUT", "object", locks.put_object_retention, ("retention",), _VERSION),
    Operation("PutObjectTagging", "PUT", "object", tags.put_object_tagging, ("tagging",), _VERSION),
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
    Operation("DeleteObjectTagging", "DELETE", "object", tags.delete_object_tagging, ("tagging",), _VERSION),
    Operation("DeleteObject", "DELETE", "object", deletes.delete_object, (), _VERSION, is_conditional=True),
)
_CANDIDATES: Final = {
    route: [it for it in OPERATIONS if (it.method, it.target) == route]
    for route in {(it.method, it.target) for it in OPERATIONS}
}

_MISSING_FEATURES: Final = (  # prefixes of the headers that are refused in every request
    "x-amz-server-side-encryption-customer-",
    "x-amz-if-",
)
_MISSING_WRITE_FEATURES: Final = (  # the same for PUT and POST; S3 ignores them in other requests
    *("x-amz-acl", "x-amz-grant-", "x-amz-storage-class", "x-amz-website-redirect-location"),
    *("x-amz-server-side-encryption", "x-amz-copy-source-server-side-encryption"),
    *("x-amz-object-lock-", "x-amz-bucket-namespace"),
    *("x-amz-rename-source", checksums.HEADER),
)
_IMPLEMENTED: Final = frozenset(  # exceptions to these prefixes
    checksums.HEADER + it for it in ("algorithm", "mode", "type", *digests.ALGORITHMS)
).union(LOCK_HEADERS)
_RANGE_FROM_START: Final = re.compile(r"bytes 0-(-1|[0-9]{1,18})/([0-9]{1,18})")
_DEFAULT_VALUES: Final = {  # values, in lower case, that ask for nothing new; an empty value never does
    "x-amz-acl": ("private", "bucket-owner-read", "bucket-owner-full-control", "public-read"),  # none grants anything
    "x-amz-bucket-namespace": ("global",),
    "x-amz-server-side-encryption-bucket-key-enabled": ("false",),
    "x-amz-storage-class": ("standard", "reduced_redundancy"),  # the second permits less redundancy, but needs none
}


def select_operation(request: S3Request) -> Operation:
    """Return the operation of a request whose names are valid; raise `S3Error`."""
    check_path(request)
    target: Target = "object" if request.key else "bucket" if request.bucket else "service"
    given = {*request.query, *([COPY_SOURCE] if COPY_SOURCE in request.headers else ())}
    for operation in _CANDIDATES.get((request.method, target), ()):
        if operation.is_selected_by(given):
            break
    else:
        raise not_implemented(f"this {request.method} request")
    _check_parameters(request, operation)
    check_headers(request, operation)
    check_version_id(request.query.get("versionId"))
    if target != "service":
        check_bucket(request.bucket)
    if target == "object":
        check_key(request.key, is_read=request.method in ("GET", "HEAD"))
    return operation


def _check_parameters(request: S3Request, operation: Operation) -> None:
    """Refuse the subresources that the operation does not implement.

    In a write, every parameter without a value counts as one. Otherwise a request for a subresource that S3 adds later
    would replace or delete the object itself.
    """
    for name, value in request.query.items():
        if name.startswith(PARAMETER_PREFIXES):
            check_extension("parameter", name, Use(request, operation.name, value))
    is_write = request.method not in ("GET", "HEAD")
    names = {name for name, value in request.query.items() if name in SUBRESOURCES or (is_write and not value)}
    chosen = sorted(names.intersection(operation.choices))[:1]
    if unknown := names.difference(operation.selectors, operation.options, chosen):
        if request.method == "PUT" and not unknown.isdisjoint(_PART):
            raise S3Error("InvalidArgument", "The upload of a part needs a key, uploadId and partNumber.")
        raise not_implemented(f"the subresource {min(unknown)!r} in a {request.method} request")


def check_headers(request: S3Request, operation: Operation) -> None:
    """Refuse the headers, or the fields of a form, that ask for a feature that dfs lacks."""
    missing: tuple[str, ...] = _MISSING_FEATURES
    if operation.name == "PutObject" and not _is_whole(request.headers.get("content-range", "")):
        missing += ("content-range",)  # a resumed upload would replace the object with its last piece
    if request.method in ("PUT", "POST"):
        missing += _MISSING_WRITE_FEATURES
    if request.method not in ("GET", "HEAD"):
        missing += ("if-unmodified-since",)
        if not operation.is_conditional:
            missing += ("if-match", "if-none-match")
        elif request.method == "DELETE":
            missing += ("if-none-match",)
    for name, value in request.headers.items():
        if name.startswith(HEADER_PREFIXES):
            check_extension("header", name, Use(request, operation.name, value))
        is_refused = name.startswith(missing) and name not in _IMPLEMENTED
        if is_refused and value and value.lower() not in _DEFAULT_VALUES.get(name, ()):
            raise not_implemented(f"the header {name} with this value in {operation.name}")


def _is_whole(content_range: str) -> bool:
    found = _RANGE_FROM_START.fullmatch(content_range)
    return found is not None and int(found[1]) + 1 == int(found[2])
