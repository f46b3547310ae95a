"""What a bucket policy allows, and which policies are refused."""

import json

import pytest

from dfs.s3.protocol.bucket_policy import GET_OBJECT, LIST_BUCKET, parse_policy, stored_policy
from dfs.s3.protocol.errors import S3Error

BUCKET = "arn:aws:s3:::b"
READ = {"Effect": "Allow", "Principal": "*", "Action": GET_OBJECT, "Resource": f"{BUCKET}/*"}
LIST = READ | {"Action": LIST_BUCKET, "Resource": BUCKET}


def text(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


def parsed(*statements):
    return parse_policy(text(*statements).encode(), "b")


@pytest.mark.parametrize(
    ("pattern", "allowed", "denied"),
    [
        ("pub/*", ["pub/a", "pub/d/e", "pub/\n"], ["pub", "pubx", "x/pub/a", "PUB/a"]),
        ("a.txt", ["a.txt"], ["a.txt2", "a.txt\n", "abtxt"]),
        ("*/img-?.png", ["u/img-1.png", "u/v/img-é.png"], ["img-1.png", "u/img-12.png"]),
        ("[a-z]+/*", ["[a-z]+/k"], ["a+/k", "abc/k"]),
        ("*", ["k", "a.snapshot/k"], [".snapshot/s/k", "d/.snapshot/s/k", ".s3-uploads/u/1"]),
        (".snapshot/*", [], [".snapshot/s/k"]),
        ("*a" * 200 + "b", ["a" * 200 + "b"], ["a" * 1000]),
    ],
)
def test_a_resource_selects_keys(pattern, allowed, denied):
    policy = parsed(READ | {"Resource": f"{BUCKET}/{pattern}"})
    assert [key for key in allowed + denied if policy.allows(GET_OBJECT, key)] == allowed


def test_listing_is_a_separate_grant():
    assert not parsed(READ).allows(LIST_BUCKET, "")
    assert not parsed(LIST).allows(GET_OBJECT, "k")
    both = parsed(READ | {"Action": ["S3:GETOBJECT", LIST_BUCKET], "Resource": [BUCKET, f"{BUCKET}/pub/*"]})
    assert [both.allows(LIST_BUCKET, ""), both.allows(GET_OBJECT, "pub/k"), both.allows(GET_OBJECT, "k")] == [1, 1, 0]


@pytest.mark.parametrize(
    ("operator", "allowed"), [("StringEquals", ["a/", "b/*"]), ("StringLike", ["a/", "b/*", "b/c"])]
)
def test_a_condition_selects_the_prefixes_of_listings(operator, allowed):
    policy = parsed(LIST | {"Condition": {operator: {"s3:prefix": ["a/", "b/*"]}}})
    prefixes = ["", "a", "a/", "a/b", "b/*", "b/c", "b/.snapshot/"]
    assert [prefix for prefix in prefixes if policy.allows(LIST_BUCKET, prefix)] == allowed


@pytest.mark.parametrize(
    "statement",
    [
        READ | {"Effect": "Deny"},
        READ | {"Principal": {"AWS": ["*", "arn:aws:iam::1:root"]}},
        READ | {"Action": [GET_OBJECT, "s3:PutBucketPolicy"]},
        READ | {"Action": "s3:Describe*"},
        READ | {"NotResource": f"{BUCKET}/secret/*"},
        READ | {"Resource": BUCKET + "/${aws:username}/*"},
        READ | {"Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}},
        READ | {"Condition": {"StringEquals": {"s3:prefix": "a/"}}},
        LIST | {"Condition": {"StringEquals": {"s3:prefix": "a/", "s3:delimiter": "/"}}},
        LIST | {"Condition": {"StringEquals": {"s3:prefix": "a/"}, "Bool": {"aws:SecureTransport": "true"}}},
        LIST | {"Condition": []},
    ],
)
def test_a_statement_that_is_not_enforced_is_refused(statement):
    with pytest.raises(S3Error, match="NotImplemented"):
        parsed(READ, statement)


@pytest.mark.parametrize(
    "content",
    [
        "",
        "[" * 20_000,
        text(),
        text("statement"),
        text({"Effect": "Allow"}),
        text(READ | {"Resource": BUCKET}),
        text(LIST | {"Resource": f"{BUCKET}/*"}),
        text(READ | {"Resource": f"{BUCKET}2/*"}),
        text(READ | {"Resource": [1]}),
        text(READ | {"Resource": f"{BUCKET}//pub/*"}),
        text(READ | {"Resource": [f"{BUCKET}/{number}" for number in range(1001)]}),
        text(READ).replace('"Effect"', '"Effect": "Deny", "Effect"'),
    ],
    ids=lambda content: content[-40:],
)
def test_an_invalid_policy_is_refused(content):
    with pytest.raises(S3Error, match="MalformedPolicy"):
        parse_policy(content.encode(), "b")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_policy_may_have_a_byte_order_mark(encoding):
    assert parse_policy(text(READ).encode(encoding), "b").allows(GET_OBJECT, "k")


def test_a_wildcard_can_stand_for_the_bucket():
    everything, some = (parsed(READ | {"Resource": f"arn:aws:s3:::{it}"}) for it in ("*", "*/pub/*"))
    assert [policy.allows(GET_OBJECT, key) for policy in (everything, some) for key in ("pub/k", "k")] == [1, 1, 1, 0]


def test_the_policy_of_a_renamed_bucket_allows_nothing():
    assert [stored_policy(text(READ).encode(), name).allows(GET_OBJECT, "k") for name in ("b", "c")] == [True, False]


def test_a_wildcard_stands_for_the_actions_that_apply_to_the_resources():
    assert set(parsed(READ | {"Action": "s3:get*"}).grants) == {GET_OBJECT, "s3:GetObjectVersion"}
    assert [parsed(READ | {"Action": name}).allows_writes for name in ("s3:Get*", "s3:*")] == [False, True]


@pytest.mark.parametrize(
    ("pattern", "extents"),
    [
        ("*", ["all", "all", "all"]),
        ("pub*", ["some", "all", ""]),
        ("pub/a.txt", ["some", "some", ""]),
        ("*.png", ["some", "some", "some"]),
    ],
)
def test_the_extent_of_a_grant_below_a_directory(pattern, extents):
    policy = parsed(READ | {"Resource": f"{BUCKET}/{pattern}"})
    assert [policy.extent_below([GET_OBJECT], prefix) for prefix in ("", "pub/", "other/")] == extents
