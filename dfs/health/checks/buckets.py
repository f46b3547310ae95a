"""The check of the S3 bucket settings that act as an access key."""

from collections.abc import Iterator
from typing import Final

from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import BucketSetting, Observation
from dfs.net.messages import KeyRecord, KeyRights
from dfs.rules.formatting import NAMES_MAX, count_text, names_text

OWNER_RIGHTS: Final = KeyRights.READ | KeyRights.LIST | KeyRights.WRITE
_EFFECTS: Final = {  # the name of a setting, and the consequence if it has no effect
    "policy": ("bucket policy", "anonymous requests to the bucket are denied"),
    "lifecycle": ("lifecycle configuration", "objects in the bucket do not expire"),
}
_TODO: Final = "set it again with an active key, or delete it; see `dfs key enable` and `dfs key rotate`"


def check_bucket_settings(seen: Observation) -> Iterator[Finding]:
    """Check that the key behind each policy and lifecycle configuration can use the bucket, and who may write."""
    bad = [(setting, cause) for setting in seen.bucket_settings if (cause := why_inactive(setting))]
    for setting, cause in bad[:NAMES_MAX]:
        name, why = _EFFECTS[setting.kind]
        yield problem(Code.BUCKET_SETTING_INACTIVE, setting.bucket, f"the {name} has no effect: {cause}", why, _TODO)
    if len(bad) > NAMES_MAX:
        what = f"{count_text(len(bad), 'bucket setting')} in total have no effect"
        why = "their keys cannot use the buckets"
        yield problem(Code.BUCKET_SETTING_INACTIVE, "cluster", what, why, "fix those above and run `dfs doctor` again")
    if writable := [it.bucket for it in seen.bucket_settings if it.allows_writes and not why_inactive(it)]:
        what = "the bucket policy lets everyone write or delete objects, without credentials"
        why = "anyone who can reach a gateway can replace or delete these objects, and fill the cluster"
        todo = "if that is intended, set a quota on the bucket; otherwise run `mc anonymous set download`, or `none`"
        yield problem(Code.BUCKET_PUBLICLY_WRITABLE, names_text(writable), what, why, todo)
    if seen.bucket_settings and not bad:
        yield ok("s3", "cluster", f"{count_text(len(seen.bucket_settings), 'bucket setting')} with an active key")


def why_inactive(setting: BucketSetting) -> str:
    """Return why a setting has no effect, or "" if it has."""
    if (key := setting.key) is None:
        return "the access key that set it no longer exists"
    if (status := key.status(setting.now_ms)) != "active":
        return f"the access key {key.name!r} that set it is {status}"
    if not may_configure(key, setting.bucket):
        return f"the access key {key.name!r} that set it no longer has read, list and write on the bucket"
    return ""


def may_configure(key: KeyRecord, bucket: str) -> bool:
    """Whether a key has the rights on a bucket's directory without which its settings have no effect."""
    return OWNER_RIGHTS in KeyRights(key.grants.rights_at(bucket))
