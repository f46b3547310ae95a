"""Parsing of an HTTP request into bucket, key, parameters and headers."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, unquote

from dfs import paths
from dfs.errors import InvalidName
from dfs.http.messages import Request
from dfs.net.stamps import is_version_id
from dfs.rules.partial_names import is_saved_upload
from dfs.rules.upload_names import UPLOADS
from dfs.s3.protocol import checksums
from dfs.s3.protocol.errors import S3Error, not_implemented
from dfs.s3.protocol.host_names import NO_NAMES, HostNames

# The query parameters that select an operation or a feature of S3.
SUBRESOURCES: Final = frozenset(
    {
        *("abac", "accelerate", "acl", "analytics", "annotation", "attributes", "cors", "delete", "encryption"),
        *("intelligent-tiering", "inventory", "legal-hold", "lifecycle", "location", "logging", "metrics"),
        *("metadataAnnotationTable", "metadataConfiguration", "metadataInventoryTable", "metadataJournalTable"),
        *("metadataTable", "notification", "object-lock", "ownershipControls", "partNumber", "policy", "policyStatus"),
        *("publicAccessBlock", "renameObject", "replication", "requestPayment", "restore", "retention", "select"),
        *("session", "tagging", "torrent", "uploadId", "uploads", "versionId", "versioning", "versions", "website"),
        *("default-storage-class", "part"),
    }
)
_NUMBER: Final = re.compile(r"[0-9]{1,18}")
_NEW_BUCKET: Final = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")
_NOT_BUCKET: Final = re.compile(r"\.\.|\.-|-\.|^[0-9]+(\.[0-9]+){3}$")


@dataclass(slots=True)
class S3Request:
    """`bucket` and `key` are decoded, and empty if the request names none.

    `headers` includes the `x-amz-*` query parameters, which is where presigned URLs carry such headers.
    """

    method: str
    raw_path: str
    bucket: str
    key: str
    query: dict[str, str]
    headers: dict[str, str]
    body: Iterator[bytes]
    is_virtual_hosted: bool = False  # the bucket is in the Host header, and the path is the key
    has_client_left: Callable[[], bool] = lambda: False

    @property
    def version_id(self) -> str:
        return self.query.get("versionId", "")

    def object_path(self, key: str) -> str:
        """Return the percent-encoded path of an object of the bucket, for a URL with the host of this request."""
        return quote(f"/{key}" if self.is_virtual_hosted else f"/{self.bucket}/{key}")

    def number(self, name: str, default: int) -> int:
        """Return a query parameter that must be a non-negative integer."""
        return parse_number(self.query[name], name) if name in self.query else default


def parse_request(request: Request, hosts: HostNames = NO_NAMES) -> S3Request:
    if not request.path.startswith("/"):
        raise S3Error("InvalidURI", "The request path must begin with a slash.")
    hosted, path = hosts.bucket_of(request.headers), decoded(request.path[1:])
    bucket, _, key = (hosted, "", path) if hosted else path.partition("/")
    query: dict[str, str] = {}
    for pair in filter(None, request.query.split("&")):
        name, _, value = pair.replace("+", " ").partition("=")
        if (name := decoded(name)) in query:
            if name == "events":  # the one parameter that clients repeat, as in `mc watch`
                raise not_implemented("notifications")
            raise S3Error("InvalidArgument", f"Duplicate query parameter {name!r}.")
        query[name] = decoded(value)
    target = request.path, bucket, normalized_key(key), query
    return S3Request(request.method, *target, request.headers, request.body, bool(hosted), request.has_client_left)


def adopt_query_headers(request: S3Request) -> None:
    """Move the `x-amz-*` and `x-minio-*` parameters of an authenticated request to its headers.

    The checksum of an empty body is dropped. The AWS SDK for JavaScript adds it to every presigned upload URL, because
    it signs the URL without the body.
    """
    for name in [name for name in request.query if name.lower().startswith(("x-amz-", "x-minio-"))]:
        value = request.query.pop(name)
        if (name.lower(), value) not in checksums.empty_body_headers():
            request.headers[name.lower()] = value.encode().decode("latin-1")


def decoded(text: str) -> str:
    """Decode percent-encoded UTF-8."""
    if "%" not in text and text.isascii():
        return text
    try:
        return unquote(text if text.isascii() else text.encode("latin-1").decode(), errors="strict")
    except UnicodeError:
        raise S3Error("InvalidURI", "The request URI is not valid UTF-8.") from None


def parse_number(text: str, name: str) -> int:
    if not _NUMBER.fullmatch(text):
        raise S3Error("InvalidArgument", f"{name} must be a non-negative integer, got {text[:40]!r}.")
    return int(text)


def check_bucket(name: str) -> None:
    """Accept the name of any directory, so that directories made through other interfaces are buckets too."""
    try:
        paths.check_name(name)
    except InvalidName as error:
        raise S3Error("InvalidBucketName", error.message) from None
    if name in (UPLOADS, paths.SNAPSHOTS) or is_saved_upload(name):
        raise S3Error("InvalidBucketName", f"The name {name!r} is reserved.")


def is_dns_compatible(name: str) -> bool:
    """Whether a bucket name follows S3's rules, so that a client can put it into a host name."""
    return bool(_NEW_BUCKET.fullmatch(name)) and not _NOT_BUCKET.search(name)


def check_new_bucket(name: str) -> None:
    if not is_dns_compatible(name):
        raise S3Error(
            "InvalidBucketName",
            "A bucket name has 3 to 63 lower-case letters, digits, hyphens and dots, begins and ends with a letter or "
            "digit, and is not an IP address.",
        )


def normalized_key(key: str) -> str:
    """Drop leading slashes, as MinIO does. A key of nothing but slashes stays invalid, and never names the bucket."""
    return key.lstrip("/") or key


def check_key(key: str, *, is_read: bool = False) -> None:
    """Refuse a key that is not a normalized relative path, because two such keys could name the same file."""
    if paths.is_in_trash(f"/{key}"):  # the Deny statements of a policy would not apply to it
        raise S3Error("InvalidArgument", "The key leads into the trash, which S3 does not serve; use `dfs undelete`.")
    for name in key.removesuffix("/").split("/"):
        if len(paths.encode_name(name)) > paths.NAME_SIZE_MAX:
            raise S3Error("KeyTooLongError", f"A part of the key between slashes exceeds {paths.NAME_SIZE_MAX} bytes.")
        if name in ("", ".", "..") or "\0" in name:
            raise S3Error(
                "InvalidArgument",
                "The key is not a valid path: it must not contain NUL, or a part between slashes that is empty, '.' or "
                "'..'.",
            )
        if name == UPLOADS or is_saved_upload(name) or (name == paths.SNAPSHOTS and not is_read):
            purposes = {UPLOADS: "unfinished multipart uploads", paths.SNAPSHOTS: "read-only snapshots"}
            purpose = purposes.get(name, "unfinished uploads")
            raise S3Error("InvalidArgument", f"The key has the part {name!r}, which is reserved for {purpose}.")


def check_version_id(version_id: str | None) -> None:
    if version_id is not None and not is_version_id(version_id):
        raise S3Error("InvalidArgument", "Invalid version ID: it must be null or 16 hexadecimal digits.")


def parse_copy_source(request: S3Request) -> tuple[str, str, str]:
    """Return the bucket, key and version ID or "" in x-amz-copy-source. As in S3, `+` is a space."""
    path, has_query, query = request.headers["x-amz-copy-source"].partition("?")
    version_id = query.removeprefix("versionId=")
    check_version_id(version_id if has_query else None)
    bucket, _, key = decoded(path.replace("+", " ")).removeprefix("/").partition("/")
    if not key:
        raise S3Error("InvalidArgument", "x-amz-copy-source must have the form BUCKET/KEY.")
    if bucket.startswith("arn:"):
        raise not_implemented("access points")
    check_bucket(bucket)
    check_key(key := normalized_key(key), is_read=True)
    return bucket, key, version_id
