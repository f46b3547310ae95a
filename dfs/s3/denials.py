"""What the Deny statements of bucket policies forbid, for signed and anonymous requests.

A Deny only removes rights, so unlike an Allow it outlasts the access key that set it, and a rename of the bucket. It is
read from the cached settings, so a bucket costs each worker at most one lookup per second.

The lists of actions err on the side of refusing: a Deny of an action also covers its variant for versions, because the
current version has an ID too.
"""

import re
from collections.abc import Iterator
from typing import Final

from dfs import paths
from dfs.net.messages import KeyRecord, KeyRights
from dfs.net.stamps import VERSION_INFIX
from dfs.s3.bucket_settings import BucketSettings, SettingTable
from dfs.s3.protocol.bucket_policy import stored_policy
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import S3Request, parse_copy_source

_ACTIONS: Final = {  # without "s3:"; any other operation has the name of its action
    "HeadBucket": ("ListBucket",),
    "ListObjects": ("ListBucket",),
    "ListObjectsV2": ("ListBucket",),
    "ListObjectVersions": ("ListBucket", "ListBucketVersions"),
    "ListMultipartUploads": ("ListBucketMultipartUploads",),
    "ListParts": ("ListMultipartUploadParts",),
    "HeadObject": ("GetObject",),
    "GetObjectAttributes": ("GetObject", "GetObjectAttributes"),
    "GetBucketLifecycle": ("GetLifecycleConfiguration",),
    "PutBucketLifecycle": ("PutLifecycleConfiguration",),
    "DeleteBucketLifecycle": ("PutLifecycleConfiguration",),
    "DeleteBucketCors": ("PutBucketCors", "DeleteBucketCors"),
    "DeleteBucketTagging": ("PutBucketTagging",),
    "GetObjectLockConfiguration": ("GetBucketObjectLockConfiguration",),
    "PutObjectLockConfiguration": ("PutBucketObjectLockConfiguration",),
    "UploadPart": ("PutObject",),
    "UploadPartCopy": ("PutObject",),
    "CompleteMultipartUpload": ("PutObject",),
    "DeleteObjects": (),  # its keys are in the body, and the handler checks each
}
_UPLOADS: Final = ("PutObject", "PostObject", "CopyObject", "CreateMultipartUpload")
_UPLOAD_HEADERS: Final = {  # the further action of an upload with this header
    "x-amz-acl": "PutObjectAcl",
    "x-amz-tagging": "PutObjectTagging",
    "x-amz-object-lock-mode": "PutObjectRetention",
    "x-amz-object-lock-legal-hold": "PutObjectLegalHold",
}
_CONFIGURATIONS: Final = {  # the noun of the actions on each subresource of dfs.s3.handlers.configurations
    "encryption": "EncryptionConfiguration",
    "logging": "BucketLogging",
    "notification": "BucketNotification",
    "publicAccessBlock": "BucketPublicAccessBlock",
    "replication": "ReplicationConfiguration",
    "website": "BucketWebsite",
}
_ON_POLICY: Final = frozenset(("GetBucketPolicy", "GetBucketPolicyStatus", "PutBucketPolicy", "DeleteBucketPolicy"))
_SNAPSHOT: Final = re.compile(rf"(?<![^/]){re.escape(paths.SNAPSHOTS)}/[^/]+/")


class Denials:
    """What is denied to one request, which acts as the access key `key`. Actions are named without "s3:"."""

    def __init__(self, buckets: BucketSettings, root: str, key: KeyRecord, *, is_tls: bool) -> None:
        self._buckets, self._root, self._key, self._is_tls = buckets, root, key, is_tls
        self._current: dict[str, SettingTable] = {}

    def check(self, request: S3Request, operation: str) -> None:
        """Raise `S3Error` if an operation, or the reading of its copy source, is denied."""
        if request.bucket and "policy" in self._buckets.cached(request.bucket):
            name = request.query.get("prefix", "") if operation.startswith("ListObject") else request.key
            for action in _actions_of(request, operation):
                self.require(action, request.bucket, name, request.version_id)
        if operation in ("CopyObject", "UploadPartCopy"):
            self.require("GetObject", *parse_copy_source(request))

    def require(self, action: str, bucket: str, name: str, version_id: str = "") -> None:
        """Raise `S3Error` if `is_denied`."""
        if self.is_denied(action, bucket, name, version_id):
            raise S3Error("AccessDenied", f"A Deny in the bucket policy forbids s3:{action} for this request.")

    def is_denied(self, action: str, bucket: str, name: str, version_id: str = "") -> bool:
        """Whether an action is denied for a key, or for the prefix of a listing. No refusal rests on the cache."""
        if not self._denies(self._buckets.cached(bucket), bucket, action, name, version_id):
            return False
        if bucket not in self._current:
            self._current[bucket] = self._buckets.read(bucket)
        return self._denies(self._current[bucket], bucket, action, name, version_id)

    def _denies(self, settings: SettingTable, bucket: str, action: str, name: str, version_id: str) -> bool:
        setting = settings.get("policy")
        if setting is None or not setting.bucket:
            return False
        if action in _ON_POLICY and (
            self._key.key_id == setting.key_id
            or self._key.grants.rights_at(paths.join(self._root, bucket)) & KeyRights.GOVERN
        ):
            return False  # so that no policy locks out its author or the administrator
        original = _SNAPSHOT.sub("", name.partition(VERSION_INFIX)[0])  # snapshots and versions have keys of their own
        actions = {action, action.replace("Object", "ObjectVersion")} if version_id or original != name else {action}
        policy = stored_policy(setting.content, setting.bucket, is_signed=True)
        return any(
            policy.denies(f"s3:{candidate}", spelling, is_tls=self._is_tls)
            for candidate in actions
            for spelling in {name, original}
        )


def _actions_of(request: S3Request, operation: str) -> Iterator[str]:
    if operation in _UPLOADS:
        yield "PutObject"
        yield from (action for header, action in _UPLOAD_HEADERS.items() if request.headers.get(header))
    elif operation.endswith("BucketConfiguration"):
        verb = "Get" if request.method == "GET" else "Put"
        yield from (verb + noun for subresource, noun in _CONFIGURATIONS.items() if subresource in request.query)
    else:
        yield from _ACTIONS.get(operation, (operation,))
