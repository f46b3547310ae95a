"""The table of MinIO's extensions to S3. Each is honoured or refused, and never ignored.

An extension is refused only where MinIO would act on it, so that clients can send it with other requests.
docs/reference/s3.md lists the purposes of those that are refused.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal

from dfs.s3.protocol.errors import not_implemented
from dfs.s3.protocol.request import S3Request

FORCE_DELETE: Final = "x-minio-force-delete"
_UPLOADS: Final = ("PutObject", "PostObject", "CreateMultipartUpload")


@dataclass(frozen=True, slots=True)
class Use:
    """A request with an extension, the name of its operation, and the value of the header or parameter."""

    request: S3Request
    operation: str
    value: str


@dataclass(frozen=True, slots=True)
class Extension:
    """A name that ends with `*` is a prefix. The fields of a form count as headers."""

    kind: Literal["header", "parameter", "route"]
    name: str
    purpose: str
    result: str
    is_refused: Callable[[Use], bool] | None  # None: the operation's handler, or the route's module, decides

    def matches(self, name: str) -> bool:
        return name.startswith(self.name[:-1]) if self.name.endswith("*") else name == self.name


def is_true(value: str) -> bool:
    return value.lower() in ("1", "t", "true")


def _always(_use: Use) -> bool:
    return True


def _in_write(use: Use) -> bool:
    return use.request.method in ("PUT", "POST") and bool(use.value)


def _without_key(use: Use) -> bool:
    return not use.request.key


def _unpacks_upload(use: Use) -> bool:
    return use.operation in _UPLOADS and is_true(use.value)


def _reads_in_archive(use: Use) -> bool:
    name = use.request.key or use.request.query.get("prefix", "")
    return use.request.method in ("GET", "HEAD") and is_true(use.value) and ".zip/" in name


def _stores_replica(use: Use) -> bool:
    return use.value == "REPLICA"


EXTENSIONS: Final = (  # the first match applies
    Extension("parameter", "metadata", "metadata and tags in a listing", "Honoured", None),
    Extension("parameter", "unsorted", "a listing in any order", "Honoured; the listing is sorted", None),
    Extension(
        "parameter", "withUpdatedAt", "the time of lifecycle rules", "The rules, without the optional time", None
    ),
    Extension("parameter", "events", "notifications", "501", _always),
    Extension("parameter", "lambdaArn", "object lambdas and prompts", "501", _always),
    Extension(
        "parameter", "replication-*", "replication checks, metrics and resyncs", "501 for a bucket", _without_key
    ),
    Extension("parameter", "minio-*", "inventory jobs", "501 for a bucket", _without_key),
    Extension("parameter", "qos*", "rate limits and their metrics", "501 for a bucket", _without_key),
    Extension("header", "x-amz-tagging-directive", "tags in a download", "Honoured", None),
    Extension("header", "if-none-match", "a put unless the object has this ETag", "Honoured", None),
    Extension(
        "header", "x-amz-meta-snowball-auto-extract", "unpacking a tar file", "501 in an upload", _unpacks_upload
    ),
    Extension("header", "x-amz-write-offset-bytes", "appending to an object", "501 in a write", _in_write),
    Extension("header", "x-amz-rdma-token", "transfers over RDMA", "501 in a write; a read uses HTTP", _in_write),
    Extension("header", "x-amz-replication-status", "storing a replica", "501 for `REPLICA`", _stores_replica),
    Extension("header", "x-minio-force-create", "creating a bucket that may exist", "Honoured", None),
    Extension(
        "header",
        FORCE_DELETE,
        "deleting a prefix or a bucket with its objects",
        "Deletes one object or an empty bucket; 501 if versioned or for a prefix with objects, 409 for such a bucket",
        None,
    ),
    Extension("header", "x-minio-extract", "reading inside a ZIP file", "501 below `NAME.zip/`", _reads_in_archive),
    Extension("header", "x-minio-source-proxy-request", "not asking another site", "Honoured", None),
    Extension("header", "x-minio-source-*", "the time, ETag and state of a replication source", "501", _always),
    Extension("header", "x-minio-meta-*", "user metadata under MinIO's prefix", "501", _always),
    Extension("header", "x-minio-fanout-list", "storing one file under several keys", "501", _always),
    Extension("header", "x-minio-*", "other extensions of MinIO", "501", _always),
    Extension("route", "/minio/health/*", "health checks", "Honoured", None),
    Extension("route", "/minio/admin/*", "`mc admin`", "501", None),
    Extension("route", "/minio/*", "metrics and key management", "An S3 error, as for a bucket named `minio`", None),
)
# Prefixes of the names that may be refused. Other requests need no call of `check_extension`.
HEADER_PREFIXES, PARAMETER_PREFIXES = (
    tuple(it.name.removesuffix("*") for it in EXTENSIONS if it.kind == kind and it.is_refused)
    for kind in ("header", "parameter")
)


def check_extension(kind: str, name: str, use: Use) -> None:
    """Raise `S3Error` if a header or parameter asks for an extension that dfs lacks."""
    extension = next((it for it in EXTENSIONS if it.kind == kind and it.matches(name)), None)
    if extension and extension.is_refused and extension.is_refused(use):
        raise not_implemented(f"{extension.purpose} (the {kind} {name})")
