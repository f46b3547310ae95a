"""The survey of bucket settings for `dfs doctor` and saved settings, which have no other way to find the buckets.

A gateway records its root in an extended attribute of `/`. The survey lists those directories and nothing below them.
"""

import hashlib
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.client.status import entry_status
from dfs.errors import DfsError, InvalidName, LinkLoop, NotADirectory, NotFound
from dfs.health.observation import BucketSetting
from dfs.net.parts import BUCKET_XATTRS, FileStatus
from dfs.runtime.log import get_logger
from dfs.s3.bucket_settings import Setting, settings_of
from dfs.s3.protocol.bucket_policy import stored_policy
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.lifecycle import enabled_rules

ENTRIES_MAX: Final = 20_000  # that one survey lists, in all roots together
_ROOT_PREFIX: Final = BUCKET_XATTRS + "root."  # one attribute for each root, so that concurrent gateways lose none
ACTING: Final = ("policy", "lifecycle")  # the settings that act as their key

log = get_logger(__name__)


def record_root(node: DfsClient, root: str) -> None:
    """Make the buckets in `root` known to the survey. A failure does not keep the gateway from serving."""
    value = paths.encode_name(root)
    try:
        if root not in gateway_roots(node):
            node.setxattr(paths.ROOT, _ROOT_PREFIX + hashlib.sha256(value).hexdigest()[:16], value)
    except DfsError as error:
        log.warning("root_not_recorded", reason=error.message, action="`dfs doctor` will not check these buckets")


def survey_settings(node: DfsClient) -> list[BucketSetting]:
    """Return the policies and lifecycle rules of all buckets, with their keys. `node` holds the cluster secret."""
    found = [
        (bucket, kind, setting)
        for bucket, status in islice(root_entries(node), ENTRIES_MAX)
        for kind, setting in settings_of(status).items()
        if kind in ACTING
    ]
    if not found:
        return []
    keys, now_ms = {key.key_id: key for key in node.keys.list()}, node.keys.now_ms()
    return [
        BucketSetting(
            bucket,
            kind,
            keys.get(it.key_id),
            now_ms,
            kind == "policy" and _allows_writes(it, bucket),
            expires_versions=kind == "lifecycle" and _expires_versions(it),
        )
        for bucket, kind, it in found
    ]


def settings_of_keys(node: DfsClient, key_ids: set[bytes]) -> list[BucketSetting]:
    """Return the settings that act as one of these access keys, and so end with it."""
    return [it for it in survey_settings(node) if it.key and it.key.key_id in key_ids]


def _allows_writes(policy: Setting, bucket: str) -> bool:
    return stored_policy(policy.content, paths.basename(bucket)).allows_writes


def _expires_versions(rules: Setting) -> bool:
    try:
        return any(rule.noncurrent_days for rule in enabled_rules(rules.content))
    except S3Error:  # the rules of a later release
        return False


def gateway_roots(node: DfsClient) -> list[str]:
    """Return the recorded roots and, last because it may hold many files, the default root."""
    xattrs = entry_status(node, paths.ROOT, with_xattrs=True).xattrs
    recorded = {paths.decode_name(value) for name, value in xattrs if name.startswith(_ROOT_PREFIX)}
    return [*sorted(recorded - {paths.ROOT}), paths.ROOT]


def root_entries(node: DfsClient) -> Iterator[tuple[str, FileStatus]]:
    """Yield the path and status of each entry of the gateways' roots. The directories among them are the buckets."""
    for root in gateway_roots(node):
        with suppress(InvalidName, NotFound, NotADirectory, LinkLoop):  # the directory is no longer a root
            for entry in node.list(root, with_xattrs=True):
                yield paths.join(root, entry.path), entry
