"""The bucket settings that the dashboard's forms can express, to and from their stored form. Pure; raises `S3Error`."""

import json
from collections.abc import Sequence
from typing import Final

from dfs.documents import Json
from dfs.s3.protocol import bucket_policy as actions
from dfs.s3.protocol import cors, lifecycle
from dfs.s3.protocol.bucket_policy import Policy, parse_policy, stored_policy
from dfs.s3.protocol.documents import element, fields
from dfs.s3.protocol.errors import S3Error

_UPLOAD: Final = (*actions.WRITE_ACTIONS, actions.LIST_PARTS)
ACCESS: Final = {  # the actions on objects and on the bucket; all but the first are those of `mc anonymous set`
    "read": ((actions.GET_OBJECT,), ()),
    "download": ((actions.GET_OBJECT,), (actions.GET_BUCKET_LOCATION, actions.LIST_BUCKET)),
    "upload": (_UPLOAD, (actions.GET_BUCKET_LOCATION, actions.LIST_UPLOADS)),
    "public": (
        (actions.GET_OBJECT, *_UPLOAD),
        (actions.GET_BUCKET_LOCATION, actions.LIST_BUCKET, actions.LIST_UPLOADS),
    ),
}


def _check_prefix(prefix: str) -> None:
    if "*" in prefix or "?" in prefix or "//" in f"/{prefix}":
        raise S3Error("InvalidArgument", "Enter the start of the names, such as logs/, without *, ? or extra slashes.")


def policy_content(access: str, bucket: str, prefix: str) -> bytes:
    """Return the policy that allows everyone one kind of `ACCESS` to the keys that begin with `prefix`."""
    if access not in ACCESS:
        raise S3Error("InvalidArgument", f"The access must be one of {', '.join(ACCESS)}.")
    _check_prefix(prefix)
    (on_objects, on_bucket), arn = ACCESS[access], actions.ARN + bucket

    def allow(names: Sequence[str], resource: str, **more: object) -> Json:
        return {"Effect": "Allow", "Principal": {"AWS": ["*"]}, "Action": names, "Resource": [resource], **more}

    statements = [allow(on_objects, f"{arn}/{prefix}*")]
    if prefix and actions.LIST_BUCKET in on_bucket:
        statements.append(allow([actions.LIST_BUCKET], arn, Condition={"StringLike": {"s3:prefix": [f"{prefix}*"]}}))
    if whole := [name for name in on_bucket if not prefix or name == actions.GET_BUCKET_LOCATION]:
        statements.append(allow(whole, arn))
    content = json.dumps({"Version": "2012-10-17", "Statement": statements}).encode()
    parse_policy(content, bucket)
    return content


def describe_policy(content: bytes | None, bucket: str) -> Json:
    """Return the `access` and `prefix` from which `policy_content` makes an equivalent policy, or else "custom"."""
    if content is None:
        return {"access": "private", "prefix": "", "document": None}
    policy, document = stored_policy(content, bucket), content.decode(errors="replace")
    prefix = next((it.removesuffix("*") for patterns in policy.key_patterns.values() for it in patterns), "")
    access = next((name for name in ACCESS if _is_preset(policy, name, bucket, prefix)), "custom")
    described: Json = {"access": access, "prefix": "" if access == "custom" else prefix, "document": document}
    return described | ({"has_deny": True} if "Deny" in policy.effects else {})


def _is_preset(policy: Policy, access: str, bucket: str, prefix: str) -> bool:
    try:
        return policy == stored_policy(policy_content(access, bucket, prefix), bucket)
    except S3Error:
        return False


def cors_content(origins: tuple[str, ...]) -> bytes:
    """Return the rules that allow every request from these origins, as `dfs s3 --cors` does."""
    cors.parse_rules(content := element(cors.ROOT, map(cors.rule_element, cors.default_rules(origins))).encode())
    return content


def describe_cors(content: bytes | None) -> Json:
    """Return the origins of all rules, and whether the rules differ from those that `cors_content` makes of them."""
    rules = () if content is None else cors.parse_rules(content)
    origins = tuple(dict.fromkeys(origin for rule in rules for origin in rule.origins))
    return {"origins": origins, "is_custom": rules != cors.default_rules(origins)}


def with_expiry(content: bytes | None, prefix: str, days: str) -> bytes:
    """Return lifecycle rules with one more."""
    _check_prefix(prefix)
    rule = (
        fields(Status="Enabled") + element("Filter", fields(Prefix=prefix)) + element("Expiration", fields(Days=days))
    )
    rules = ("" if content is None else lifecycle.rule_elements(content)) + element("Rule", rule)
    return lifecycle.normalized(element(lifecycle.ROOT, rules).encode(errors="surrogatepass"))


def describe_rules(content: bytes | None) -> list[Json]:
    """Return the enabled lifecycle rules."""
    return [
        {
            "id": rule.id,
            "prefix": rule.prefix,
            "days": None if rule.date_ms else rule.days,
            "date_ms": rule.date_ms or None,
            "upload_days": rule.upload_days,
            "noncurrent_days": rule.noncurrent_days,
            "noncurrent_count": rule.noncurrent_count,
            "expires_markers": rule.expires_markers,
            "tags": dict(rule.tags),
            "has_size_filter": rule.has_size_filter,
        }
        for rule in (() if content is None else lifecycle.enabled_rules(content))
    ]
