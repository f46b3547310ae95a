"""The CORS rules of buckets, preflight requests, and the CORS headers of responses."""

from __future__ import annotations

from dfs.http.messages import Response
from dfs.s3.bucket_settings import BucketSettings
from dfs.s3.context import Context, Settings
from dfs.s3.handlers import configurations
from dfs.s3.protocol.errors import not_implemented
from dfs.s3.protocol.request import S3Request

get_bucket_cors = configurations.get_bucket_configuration
delete_bucket_cors = configurations.delete_configuration


def put_bucket_cors(_context: Context) -> Response:
    raise not_implemented("CORS")


def preflight(_request: S3Request, _buckets: BucketSettings, _settings: Settings) -> Response:
    raise not_implemented("CORS")


def add_headers(_request: S3Request, _response: Response, _buckets: BucketSettings, _settings: Settings) -> None:
    """Add the CORS headers to any response. This must not block, so it uses `BucketSettings.last_known`."""
