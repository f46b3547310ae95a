"""Requests to BUCKET.DOMAIN name the bucket, and all others stay path-style."""

import pytest

from dfs.errors import ConfigError
from dfs.http.messages import Request
from dfs.s3.operations import select_operation
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.host_names import HostNames, parse_domain
from dfs.s3.protocol.request import parse_request
from dfs.s3.protocol.signature import parse_signature

HOSTS = HostNames(["example.com", "s3.example.com", "localhost"], ["gw.example.com", "localhost"])


def request_to(host, target, method="GET"):
    path, _, query = target.partition("?")
    return parse_request(Request(method, path, query, {"host": host}, iter(())), HOSTS)


@pytest.mark.parametrize(
    ("host", "path", "bucket", "key"),
    [
        ("photos.s3.example.com", "/a/b", "photos", "a/b"),
        ("Photos.S3.Example.com.:9000", "/A%20b", "photos", "A b"),
        ("my.photos.s3.example.com", "/a", "my.photos", "a"),
        ("photos.example.com", "/", "photos", ""),
        ("photos.localhost:9000", "//a", "photos", "a"),
        ("photos.localhost", "/photos/a", "photos", "photos/a"),
        ("s3.example.com", "/a/b", "a", "b"),
        ("example.com", "/", "", ""),
        ("gw.example.com", "/a/b", "a", "b"),
        ("photos.gw.example.com", "/a/b", "a", "b"),  # `VirtualHosts.check` refuses it
        ("photos.notexample.com", "/a/b", "a", "b"),
        ("photos.example.com.other.example", "/a/b", "a", "b"),
        ("127.0.0.1:9000", "/a/b", "a", "b"),
        ("[::1]:9000", "/a/b", "a", "b"),
        ("", "/a/b", "a", "b"),
    ],
)
def test_the_longest_name_of_the_gateway_decides_the_style(host, path, bucket, key):
    request = request_to(host, path)
    assert (request.bucket, request.key) == (bucket, key)


@pytest.mark.parametrize("bucket", ["", ".", "..", ".snapshot", "a/b", "a%2fb", "a..b", "a b", "\xe9", "a" * 250])
def test_a_host_cannot_name_anything_but_a_bucket(bucket):
    with pytest.raises(S3Error) as raised:
        request_to(f"{bucket}.example.com", "/k")
    assert raised.value.code == "InvalidBucketName"


@pytest.mark.parametrize(
    ("method", "target", "name"),
    [("GET", "/?list-type=2", "ListObjectsV2"), ("PUT", "/", "CreateBucket"), ("PUT", "/k", "PutObject")],
)
def test_the_root_of_a_virtual_host_is_the_bucket(method, target, name):
    assert select_operation(request_to("photos.example.com", target, method)).name == name


@pytest.mark.parametrize("path", ["/", "/a%20b"])
def test_a_version_2_signature_covers_the_bucket_in_the_host(path):
    def signed_text(host, path):
        return parse_signature(request_to(host, f"{path}?AWSAccessKeyId=a&Expires=1&Signature=s"), 0).text

    assert signed_text("photos.example.com", path) == signed_text("example.com", f"/photos{path}")
    assert signed_text("photos.example.com", path) != signed_text("backup.example.com", path)


def test_the_path_of_an_object_has_the_style_of_the_request():
    assert request_to("photos.example.com", "/").object_path("a b/c") == "/a%20b/c"
    assert request_to("example.com", "/photos").object_path("a b/c") == "/photos/a%20b/c"


@pytest.mark.parametrize(
    "text", ["", "*.example.com", ".example.com", "https://example.com", "example.com:9000", "10.0.0.1", "a.com,b.com"]
)
def test_a_domain_that_no_host_could_match_is_refused(text):
    with pytest.raises(ConfigError, match="--domain must be one DNS name"):
        parse_domain(text)


def test_a_domain_has_one_spelling():
    assert parse_domain("S3.Example.com.") == "s3.example.com"
