"""Bucket policies: the statements that let everyone read, list, write or delete objects.

A policy with any other statement is refused, because accepting it would promise something that nothing enforces.
"""

from __future__ import annotations

import fnmatch
import json
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from dfs import paths
from dfs.s3.protocol.documents import unique_members
from dfs.s3.protocol.errors import S3Error
from dfs.upload_names import UPLOADS

Extent: TypeAlias = Literal["all", "some", ""]
POLICY_SIZE_MAX: Final = 20 * 1024  # bytes, as in S3
PATTERNS_MAX: Final = 1000  # combinations of an action with a resource or prefix
GET_OBJECT: Final = "s3:GetObject"
GET_OBJECT_VERSION: Final = "s3:GetObjectVersion"
LIST_BUCKET: Final = "s3:ListBucket"
GET_BUCKET_LOCATION: Final = "s3:GetBucketLocation"
LIST_UPLOADS: Final = "s3:ListBucketMultipartUploads"
PUT_OBJECT: Final = "s3:PutObject"
DELETE_OBJECT: Final = "s3:DeleteObject"
ABORT_UPLOAD: Final = "s3:AbortMultipartUpload"
LIST_PARTS: Final = "s3:ListMultipartUploadParts"
WRITE_ACTIONS: Final = (PUT_OBJECT, DELETE_OBJECT, ABORT_UPLOAD)
_OBJECT_ACTIONS: Final = (GET_OBJECT, GET_OBJECT_VERSION, *WRITE_ACTIONS, LIST_PARTS)
_ACTIONS: Final = (*_OBJECT_ACTIONS, LIST_BUCKET, LIST_UPLOADS, GET_BUCKET_LOCATION)
ARN: Final = "arn:aws:s3:::"
_EVERYONE: Final = ("*", {"AWS": "*"}, {"AWS": ["*"]})
_NEVER_PUBLIC: Final = frozenset((paths.SNAPSHOTS, UPLOADS))


@dataclass(frozen=True, slots=True)
class Policy:
    """For each allowed action, the names to which it applies: keys, or the prefixes of listings."""

    grants: dict[str, re.Pattern[str]]
    key_patterns: dict[str, frozenset[str]] = field(default_factory=dict)  # of the actions on objects, with wildcards

    @property
    def allows_writes(self) -> bool:
        return not self.grants.keys().isdisjoint(WRITE_ACTIONS)

    def allows(self, action: str, name: str) -> bool:
        names = self.grants.get(action)
        return names is not None and names.fullmatch(name) is not None and _NEVER_PUBLIC.isdisjoint(name.split("/"))

    def extent_below(self, actions: Collection[str], prefix: str) -> Extent:
        """Return to how many of the possible keys that begin with `prefix` one of the actions may apply."""
        extent: Extent = ""
        for pattern in (it for action in actions for it in self.key_patterns.get(action, ())):
            literal = re.split(r"[*?]", pattern)[0]
            if pattern == literal + "*" and prefix.startswith(literal):
                return "all"
            if literal.startswith(prefix) or (literal != pattern and prefix.startswith(literal)):
                extent = "some"
        return extent


class _Grant(NamedTuple):
    action: str
    names: str  # a regular expression
    key_pattern: str = ""  # the same with wildcards, for an action on objects


@lru_cache(maxsize=256)
def stored_policy(content: bytes, bucket: str) -> Policy:
    """Return what a stored policy allows. That is nothing if its resources name a bucket that has been renamed."""
    try:
        return parse_policy(content, bucket)
    except S3Error:
        return Policy({})


def parse_policy(content: bytes, bucket: str) -> Policy:
    """Parse a policy for `bucket`; raise `S3Error` if it is invalid or has a statement that dfs does not enforce."""
    try:
        policy = json.loads(content, object_pairs_hook=unique_members)
    except (ValueError, RecursionError) as error:
        raise _malformed(f"it is not valid JSON: {error}") from None
    if not isinstance(policy, dict) or not policy.get("Statement") or policy.keys() - {"Version", "Id", "Statement"}:
        raise _malformed("it must have a Statement, and may have a Version and an Id")
    if policy.get("Version", "2012-10-17") not in ("2012-10-17", "2008-10-17"):
        raise _malformed("its Version must be 2012-10-17")
    statements = policy["Statement"] if isinstance(policy["Statement"], list) else [policy["Statement"]]
    grants = {grant for statement in statements for grant in _grants(statement, bucket)}
    if len(grants) > PATTERNS_MAX:
        raise _malformed(f"it has more than {PATTERNS_MAX} combinations of an action with a resource or prefix")
    by_action = {action: sorted(it for it in grants if it.action == action) for action in {it.action for it in grants}}
    return Policy(
        {action: re.compile("|".join(it.names for it in own)) for action, own in by_action.items()},
        {
            action: frozenset(it.key_pattern for it in own)
            for action, own in by_action.items()
            if action in _OBJECT_ACTIONS
        },
    )


def _grants(statement: object, bucket: str) -> Iterator[_Grant]:
    """Yield what a statement allows. A wildcard in an action stands for the actions that dfs can allow."""
    if not isinstance(statement, dict):
        raise _malformed("a statement must be an object")
    if unknown := statement.keys() - {"Sid", "Effect", "Principal", "Action", "Resource", "Condition"}:
        raise _not_enforced(f"the element {min(unknown)[:40]!r}")
    if not statement.keys() >= {"Effect", "Principal", "Action", "Resource"}:
        raise _malformed("a statement needs Effect, Principal, Action and Resource")
    if statement["Effect"] != "Allow":
        raise _not_enforced("an Effect other than Allow")
    if statement["Principal"] not in _EVERYONE:
        raise _not_enforced("a Principal other than *")
    resources = {rest for resource in _strings(statement["Resource"], "Resource") for rest in _below(bucket, resource)}
    condition = statement.get("Condition", {})
    for name in _strings(statement["Action"], "Action"):
        actions = [action for action in _ACTIONS if re.fullmatch(_wildcards(name.lower()), action.lower())]
        if not actions:
            raise _not_enforced(f"the action {name[:60]!r}")
        grants = [grant for action in actions for grant in _grants_of(action, resources, condition)]
        if not grants:
            needed = f"{ARN}{bucket}/*" if actions[0] in _OBJECT_ACTIONS else ARN + bucket
            raise _malformed(f"{actions[0]} applies to no resource of its statement; it needs one such as {needed}")
        yield from grants


def _grants_of(action: str, resources: set[str], condition: object) -> list[_Grant]:
    if condition != {} and action != LIST_BUCKET:
        raise _not_enforced(f"a Condition for {action}")
    if action in _OBJECT_ACTIONS:
        return [_Grant(action, _wildcards(resource[1:]), resource[1:]) for resource in resources if resource[1:]]
    return [_Grant(action, names) for names in _prefixes(condition)] if "" in resources else []


def _below(bucket: str, resource: str) -> tuple[str, ...]:
    """Return what follows the bucket in a resource: nothing, a slash and a pattern for keys, or both."""
    if resource == ARN + "*":
        return "", "/*"
    head, slash, keys = resource.partition("/")
    if head not in (ARN + bucket, ARN + "*"):
        raise _malformed(f"the resource {resource[:100]!r} is not {ARN}{bucket} or below it")
    if keys.startswith("/") or "//" in keys:
        raise _malformed(f"the resource {resource[:100]!r} has two slashes in a row, so it matches no key")
    return (slash + keys,)


def _prefixes(condition: object) -> list[str]:
    match condition:
        case {**operators} if not operators:
            return [_wildcards("*")]
        case {"StringEquals": {"s3:prefix": values, **keys}, **operators} if not keys and not operators:
            return [re.escape(prefix) for prefix in _strings(values, "s3:prefix")]
        case {"StringLike": {"s3:prefix": values, **keys}, **operators} if not keys and not operators:
            return [_wildcards(prefix) for prefix in _strings(values, "s3:prefix")]
    raise _not_enforced("a Condition other than one StringEquals or StringLike on s3:prefix")


def _wildcards(pattern: str) -> str:
    """Translate `*` and `?` to a regular expression that does not backtrack exponentially."""
    return fnmatch.translate(pattern.replace("[", "[[]"))


def _strings(value: object, name: str) -> list[str]:
    values: list[Any] = value if isinstance(value, list) else [value]
    if not values or not all(isinstance(text, str) for text in values):
        raise _malformed(f"{name} must be a string or a list of strings")
    if any("${" in text for text in values):
        raise _not_enforced("policy variables")
    return values


def _malformed(reason: str) -> S3Error:
    return S3Error("MalformedPolicy", f"The policy is invalid: {reason}.")


def _not_enforced(feature: str) -> S3Error:
    actions = ", ".join(_ACTIONS)
    return S3Error(
        "NotImplemented",
        f"dfs does not implement {feature} in a bucket policy, which can only allow everyone {actions}.",
    )
