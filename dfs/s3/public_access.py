"""What the policies of buckets allow without a signature.

An anonymous request acts as the access key that set the policy. The masters therefore authorize it like any other, and
the policy is in effect only while that key is active.
"""

from __future__ import annotations

from typing import Final

from dfs import paths
from dfs.errors import NotFound
from dfs.http.messages import require_thread
from dfs.s3.accounts import Account, Accounts
from dfs.s3.bucket_settings import BucketSettings, SettingTable
from dfs.s3.protocol.bucket_policy import (
    GET_BUCKET_LOCATION,
    GET_OBJECT,
    GET_OBJECT_VERSION,
    LIST_BUCKET,
    stored_policy,
)
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import S3Request

_ACTIONS: Final = {  # the operations that can be anonymous, and the action that each needs
    "GetObject": GET_OBJECT,
    "HeadObject": GET_OBJECT,
    "HeadBucket": LIST_BUCKET,
    "ListObjects": LIST_BUCKET,
    "ListObjectsV2": LIST_BUCKET,
    "GetBucketLocation": GET_BUCKET_LOCATION,
}


class PublicAccess:
    """A new policy applies at once, because a refusal never rests on cached settings. Thread-safe."""

    def __init__(self, accounts: Accounts, buckets: BucketSettings, root: str) -> None:
        self._accounts, self._buckets, self._root = accounts, buckets, root

    def authorize(self, request: S3Request, operation: str) -> Account:
        """Return the account that an anonymous request acts as, or raise `S3Error`."""
        action = _ACTIONS.get(operation, "")
        if action == GET_OBJECT and "versionId" in request.query:
            action = GET_OBJECT_VERSION
        name = request.query.get("prefix", "") if operation.startswith("ListObjects") else request.key
        account = self._grantor(request.bucket, action, name) if action else None
        if account is None:
            if action == GET_OBJECT and self._is_visibly_missing(request.bucket, request.key):
                raise S3Error("NoSuchKey", "The key does not exist.")
            raise anonymous_denied()
        if any(parameter.startswith("response-") for parameter in request.query):
            # A link could otherwise make a browser run a stored file as a page.
            raise S3Error("InvalidRequest", "An anonymous request must not have response-* parameters.")
        return account

    def is_readable(self, bucket: str, key: str) -> bool:
        """Whether everyone may read an object or, if `key` is empty, list the whole bucket."""
        return self._grantor(bucket, GET_OBJECT if key else LIST_BUCKET, key) is not None

    def has_policy(self, bucket: str) -> bool:
        """Whether the bucket has a policy that is in effect."""
        policy = self._buckets.read(bucket).get("policy")
        return bool(policy and stored_policy(policy.content, bucket).grants and self._active(policy.key_id))

    def _is_visibly_missing(self, bucket: str, key: str) -> bool:
        """Whether a key does not exist, and an anonymous listing could show that."""
        if lister := self._decide(self._buckets.cached(bucket), bucket, LIST_BUCKET, key):
            require_thread()
            try:
                lister.client.objects(paths.join(self._root, bucket)).stat(key)
            except NotFound:
                return True
        return False

    def _grantor(self, bucket: str, action: str, name: str) -> Account | None:
        account = self._decide(self._buckets.cached(bucket), bucket, action, name)
        return account or self._decide(self._buckets.read(bucket), bucket, action, name)

    def _decide(self, settings: SettingTable, bucket: str, action: str, name: str) -> Account | None:
        policy = settings.get("policy")
        if policy is None or not stored_policy(policy.content, bucket).allows(action, name):
            return None
        return self._active(policy.key_id)

    def _active(self, key_id: bytes) -> Account | None:
        try:
            return self._accounts.of_key(key_id)
        except S3Error:
            return None


def anonymous_denied() -> S3Error:
    """Return the one refusal of anonymous requests, which does not tell whether a bucket, key or policy exists."""
    return S3Error(
        "AccessDenied",
        "Anonymous access is not allowed; sign the request with credentials from `dfs key create`, or set a bucket "
        "policy that allows it.",
    )
