"""The tags of objects and buckets."""

from __future__ import annotations

from dfs.s3.handlers import configurations

get_object_tagging = configurations.get_object_tagging
get_bucket_tagging = configurations.get_bucket_configuration
put_object_tagging = put_bucket_tagging = configurations.put_configuration
delete_object_tagging = delete_bucket_tagging = configurations.delete_configuration
