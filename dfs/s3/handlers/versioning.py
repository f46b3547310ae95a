"""The versioning and the object lock configuration of buckets. The masters store and enforce both.

A gateway caches neither: the status that a commit or a lookup returns has the version's ID and lock. A bucket below a
versioned directory reports that directory's settings. One that only contains a versioned directory reports none.
"""

from contextlib import suppress
from typing import Final

from dfs.errors import Conflict, NotFound
from dfs.health.checks.buckets import may_configure
from dfs.http.messages import Response
from dfs.net.messages import DefaultRetention, VersioningState
from dfs.net.stamps import NULL_ID, stamp_of, version_path
from dfs.s3.context import Context
from dfs.s3.protocol.documents import DOCUMENT_SIZE_MAX, document, fields, malformed, parse_document
from dfs.s3.protocol.errors import S3Error, not_implemented
from dfs.s3.protocol.object_lock import CONFIGURATION, configuration_elements, parse_configuration
from dfs.s3.public_access import anonymous_denied

_ROOT: Final = "VersioningConfiguration"
_STATES: Final = {"Enabled": VersioningState.ENABLED, "Suspended": VersioningState.SUSPENDED}
_DEFAULTS: Final = {("MfaDelete", "Disabled"), ("ExcludeFolders", "false")}


def get_bucket_versioning(context: Context) -> Response:
    context.require_bucket()
    state = context.versioning().state
    if not state and "suspended" in context.buckets.read(context.request.bucket):
        state = VersioningState.SUSPENDED
    return document(_ROOT, fields(Status=state.name.capitalize() if state else None))


def put_bucket_versioning(context: Context) -> Response:
    inode = context.require_bucket().inode
    requested, old = _requested_state(context.payload.read(DOCUMENT_SIZE_MAX)), context.versioning().state
    if requested is VersioningState.SUSPENDED and not old:
        # Programs send this for buckets that need no versions. It must neither fail nor lead to delete markers.
        if may_configure(context.account.reload(), context.bucket.root):
            context.store_setting("suspended", b"")
    elif requested not in (None, old):
        set_versioning(context, inode, requested)
    return Response()


def _requested_state(content: bytes) -> VersioningState | None:
    state = None
    for child in parse_document(content, _ROOT):
        text = (child.text or "").strip()
        if child.tag == "Status":
            if (state := _STATES.get(text)) is None:
                raise malformed("the Status must be Enabled or Suspended")
        elif (child.tag, text) not in _DEFAULTS:
            raise not_implemented(f"the versioning option {child.tag[:40]}")
    return state


def get_object_lock_configuration(context: Context) -> Response:
    context.require_bucket()
    if not (settings := context.versioning()).has_locks:
        raise S3Error("ObjectLockConfigurationNotFoundError", "The bucket has no object-lock configuration.")
    return document(CONFIGURATION, configuration_elements(settings.retention))


def put_object_lock_configuration(context: Context) -> Response:
    inode = context.require_bucket().inode
    retention, old = parse_configuration(context.payload.read(DOCUMENT_SIZE_MAX)), context.versioning()
    if not old.has_locks or retention != old.retention:  # a bucket may inherit these from a directory above it
        set_versioning(context, inode, enable_locks=True, retention=retention)
    return Response()


def set_versioning(
    context: Context,
    inode: int,
    state: VersioningState | None = None,
    *,
    enable_locks: bool = False,
    retention: DefaultRetention | None = None,
) -> None:
    """Change the settings of the bucket. S3 has no bypass header for this, so the govern right suffices."""
    bypass = retention is not None and context.may_govern
    try:
        context.client.versioning.set(
            context.bucket.root, state, enable_locks=enable_locks, retention=retention, bypass=bypass, inode=inode
        )
    except Conflict as error:
        raise S3Error("InvalidBucketState", error.message) from None


def protect_old_null(context: Context) -> None:
    """Refuse an anonymous write that would replace an old version `null`, which suspended versioning permits."""
    key = context.request.key
    if context.is_anonymous and not key.endswith("/") and context.versioning().state is VersioningState.SUSPENDED:
        with suppress(NotFound):
            context.bucket.head(version_path(key, NULL_ID))
            if (current := context.find()) is None or not stamp_of(current).is_null:
                raise anonymous_denied()
