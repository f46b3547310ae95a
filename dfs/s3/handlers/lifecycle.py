"""The operations on the lifecycle rules of buckets. They only store the rules; dfs.s3.expiry applies them."""

from contextlib import suppress
from urllib.parse import quote

from dfs import paths
from dfs.errors import DfsError
from dfs.http.messages import Response
from dfs.net.parts import TIME_MS_MAX, FileStatus
from dfs.net.stamps import split_version
from dfs.s3.context import Context
from dfs.s3.protocol.conditions import http_date
from dfs.s3.protocol.documents import document
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.lifecycle import LIFECYCLE_SIZE_MAX, ROOT, enabled_rules, expiry_of, normalized, rule_elements


def get_bucket_lifecycle(context: Context) -> Response:
    if (stored := context.setting("lifecycle")) is None:
        raise S3Error("NoSuchLifecycleConfiguration", "The bucket has no lifecycle rules.")
    return document(ROOT, rule_elements(stored))


def put_bucket_lifecycle(context: Context) -> Response:
    context.store_setting("lifecycle", normalized(context.payload.read(LIFECYCLE_SIZE_MAX)))
    return Response()


def delete_bucket_lifecycle(context: Context) -> Response:
    context.delete_setting("lifecycle")
    return Response(204)


def expiration_header(context: Context, status: FileStatus) -> dict[str, str]:
    """Return x-amz-expiration if a rule will expire the request's object. A failure omits only the header."""
    key = context.request.key
    with suppress(DfsError, S3Error):
        setting = context.buckets.cached(context.request.bucket).get("lifecycle")
        if setting is None or paths.SNAPSHOTS in key.split("/") or split_version(status.path):
            return {}
        if expiry := expiry_of(enabled_rules(setting.content), key, status):
            date = http_date(min(expiry[0], TIME_MS_MAX) // 1000)
            return {"x-amz-expiration": f'expiry-date="{date}", rule-id="{quote(expiry[1].id)}"'}
    return {}
