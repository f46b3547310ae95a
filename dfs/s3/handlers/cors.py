"""The CORS rules of buckets, preflight requests, and the CORS headers of responses."""

from contextlib import suppress
from functools import lru_cache
from typing import Final

from dfs.errors import DfsError
from dfs.http.messages import Response, WouldBlock
from dfs.s3.bucket_settings import CACHED_MAX, BucketSettings
from dfs.s3.context import Context, Settings
from dfs.s3.protocol import cors
from dfs.s3.protocol.documents import document
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import S3Request

VARY: Final = "Origin, Access-Control-Request-Headers, Access-Control-Request-Method"


def put_bucket_cors(context: Context) -> Response:
    content = context.payload.read(cors.CONFIGURATION_SIZE_MAX)
    cors.parse_rules(content)
    context.store_setting("cors", content)
    return Response()


def get_bucket_cors(context: Context) -> Response:
    content = context.setting("cors")
    if content is None:
        raise S3Error("NoSuchCORSConfiguration", "The bucket has no cors configuration.")
    return document(cors.ROOT, *map(cors.rule_element, _stored_rules(content)))


def delete_bucket_cors(context: Context) -> Response:
    context.delete_setting("cors")
    return Response(204)


def preflight(request: S3Request, buckets: BucketSettings, settings: Settings) -> Response:
    """Answer an OPTIONS request. It has no signature, so a missing bucket is treated like one without rules."""
    return Response(headers=cors.preflight_headers(_rules(request.bucket, buckets, settings), request.headers))


def add_headers(request: S3Request, response: Response, buckets: BucketSettings, settings: Settings) -> None:
    """Add the CORS headers to any response. This does not block in the event loop, or for a server error.

    Every response has `Vary`. Otherwise a cache would reuse the response to an <img>, which sends no origin, for a
    script that needs the CORS headers. This also holds for a bucket that gets its rules later.
    """
    response.headers["Vary"] = VARY
    if "origin" in request.headers and request.method != "OPTIONS":
        if request.bucket and response.status < 500:
            with suppress(WouldBlock, DfsError):
                buckets.cached(request.bucket)  # during a long upload, other buckets may have evicted the rules
        rules = _rules(request.bucket, buckets, settings)
        response.headers.update(cors.response_headers(rules, request.method, request.headers))


def _rules(bucket: str, buckets: BucketSettings, settings: Settings) -> tuple[cors.Rule, ...]:
    """Return the rules that `Admission.route` has looked up, or the last known ones if the request got no slot."""
    setting = buckets.last_known(bucket).get("cors")
    return cors.default_rules(settings.cors_origins) if setting is None else _stored_rules(setting.content)


@lru_cache(maxsize=CACHED_MAX)
def _stored_rules(content: bytes) -> tuple[cors.Rule, ...]:
    """Parse a stored document. One that this release cannot parse allows nothing."""
    try:
        return cors.parse_rules(content)
    except S3Error:
        return ()
