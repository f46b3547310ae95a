"""What the policies of buckets allow without a signature.

An anonymous request acts as the access key that set the policy. The masters therefore authorize it like any other, and
the policy is in effect only while that key is active and may configure the bucket.

Every refusal is the same 403, so that it does not reveal whether a bucket exists. A missing object gets 404 only if the
policy would allow reading or listing it.
"""

from typing import Final

from dfs import paths
from dfs.errors import NotFound
from dfs.health.checks.buckets import may_configure
from dfs.http.messages import require_thread
from dfs.s3.accounts import Account, Accounts
from dfs.s3.bucket_settings import BucketSettings, SettingTable
from dfs.s3.protocol import bucket_policy as actions
from dfs.s3.protocol.bucket_policy import GET_OBJECT, GET_OBJECT_VERSION, LIST_BUCKET, stored_policy
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import S3Request, parse_copy_source

_ACTIONS: Final = {  # the operations that can be anonymous, and the action that each needs
    "GetObject": GET_OBJECT,
    "HeadObject": GET_OBJECT,
    "HeadBucket": LIST_BUCKET,
    "ListObjects": LIST_BUCKET,
    "ListObjectsV2": LIST_BUCKET,
    "GetBucketLocation": actions.GET_BUCKET_LOCATION,
    "PutObject": actions.PUT_OBJECT,
    "CopyObject": actions.PUT_OBJECT,
    "CreateMultipartUpload": actions.PUT_OBJECT,
    "UploadPart": actions.PUT_OBJECT,
    "UploadPartCopy": actions.PUT_OBJECT,
    "CompleteMultipartUpload": actions.PUT_OBJECT,
    "AbortMultipartUpload": actions.ABORT_UPLOAD,
    "ListParts": actions.LIST_PARTS,
    "ListMultipartUploads": actions.LIST_UPLOADS,
    "DeleteObject": actions.DELETE_OBJECT,
    "DeleteObjects": actions.DELETE_OBJECT,
}


class PublicAccess:
    """A new Allow applies at once, because a refusal never rests on cached settings. Thread-safe."""

    def __init__(self, accounts: Accounts, buckets: BucketSettings, root: str, *, is_tls: bool = False) -> None:
        self._accounts, self._buckets, self._root, self._is_tls = accounts, buckets, root, is_tls

    def for_connection(self, *, is_tls: bool) -> PublicAccess:
        """Return what is allowed on a connection with or without TLS."""
        return PublicAccess(self._accounts, self._buckets, self._root, is_tls=is_tls)

    def authorize(self, request: S3Request, operation: str) -> Account:
        """Return the account that an anonymous request acts as, or raise `S3Error`."""
        action = _ACTIONS.get(operation, "")
        if action == GET_OBJECT and "versionId" in request.query:
            action = GET_OBJECT_VERSION
        name = request.query.get("prefix", "") if operation.startswith("ListObjects") else request.key
        if operation == "DeleteObjects":  # its keys are in the body, and the handler asks `may_delete` for each
            account = self._grantor(request.bucket, action, None)
        else:
            account = self._grantor(request.bucket, action, name) if action else None
        if account is None:
            if action == GET_OBJECT and self._is_visibly_missing(request.bucket, request.key):
                raise S3Error("NoSuchKey", "The key does not exist.")
            raise anonymous_denied()
        if operation in ("CopyObject", "UploadPartCopy") and not self.is_readable(*parse_copy_source(request)[:2]):
            raise anonymous_denied()
        if any(name.startswith("response-") and not _is_attachment(name, text) for name, text in request.query.items()):
            # A link could otherwise make a browser run a stored file as a page.
            raise S3Error(
                "InvalidRequest",
                "An anonymous request must not have response-* parameters, except an attachment's disposition.",
            )
        return account

    def may_delete(self, bucket: str, key: str) -> bool:
        """Whether everyone may delete an object. `authorize` has refreshed the settings."""
        return self._decide(self._buckets.cached(bucket), bucket, actions.DELETE_OBJECT, key) is not None

    def may_read(self, bucket: str, key: str) -> bool:
        """Whether everyone may read an object, by the cached settings, so that a listing can ask for each key."""
        return self._decide(self._buckets.cached(bucket), bucket, GET_OBJECT, key) is not None

    def is_readable(self, bucket: str, key: str) -> bool:
        """Whether everyone may read an object or, if `key` is empty, list the whole bucket."""
        return self._grantor(bucket, GET_OBJECT if key else LIST_BUCKET, key) is not None

    def has_policy(self, bucket: str) -> bool:
        """Whether the bucket has a policy that is in effect and allows something."""
        policy = self._buckets.read(bucket).get("policy")
        return bool(policy and stored_policy(policy.content, bucket).grants and self.actor(policy.key_id, bucket))

    def _is_visibly_missing(self, bucket: str, key: str) -> bool:
        """Whether a key does not exist, and an anonymous listing could show that. A Deny hides it."""
        settings = self._buckets.cached(bucket)
        lister = self._decide(settings, bucket, LIST_BUCKET, key)
        if lister and not stored_policy(settings["policy"].content, bucket).denies(
            GET_OBJECT, key, is_tls=self._is_tls
        ):
            require_thread()
            try:
                lister.client.objects(paths.join(self._root, bucket)).head(key)
            except NotFound:
                return True
        return False

    def _grantor(self, bucket: str, action: str, name: str | None) -> Account | None:
        """Return the account that an allowed action uses; None for `name` means any. A write never uses the cache."""
        settings = {} if action in actions.WRITE_ACTIONS else self._buckets.cached(bucket)
        account = self._decide(settings, bucket, action, name)
        return account or self._decide(self._buckets.read(bucket), bucket, action, name)

    def _decide(self, settings: SettingTable, bucket: str, action: str, name: str | None) -> Account | None:
        if (setting := settings.get("policy")) is None:
            return None
        policy = stored_policy(setting.content, bucket)
        is_allowed = action in policy.grants if name is None else policy.allows(action, name, is_tls=self._is_tls)
        return self.actor(setting.key_id, bucket) if is_allowed else None

    def actor(self, key_id: bytes, bucket: str) -> Account | None:
        """Return the account of a key if a policy of this bucket may act as it."""
        try:
            account = self._accounts.of_key(key_id)
        except S3Error:
            return None
        return account if account.satisfies(lambda key: may_configure(key, paths.join(self._root, bucket))) else None


def _is_attachment(name: str, text: str) -> bool:
    return name == "response-content-disposition" and text.partition(";")[0].strip().lower() == "attachment"


def anonymous_denied() -> S3Error:
    """Return the one refusal of anonymous requests, which does not tell whether a bucket, key or policy exists."""
    return S3Error(
        "AccessDenied",
        "Anonymous access is not allowed; sign the request with credentials from `dfs key create`, or set a bucket "
        "policy that allows it.",
    )
