"""The lifecycle rules of buckets."""

from __future__ import annotations

from dfs.http.messages import Response
from dfs.s3.context import Context
from dfs.s3.handlers import configurations
from dfs.s3.protocol.errors import not_implemented

get_bucket_lifecycle = configurations.get_bucket_configuration
delete_bucket_lifecycle = configurations.delete_configuration


def put_bucket_lifecycle(_context: Context) -> Response:
    raise not_implemented("lifecycle rules")
