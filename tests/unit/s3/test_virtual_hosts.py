"""Virtual-hosted-style requests are refused, and path-style requests to a DNS name are not."""

import pytest

from dfs.http.messages import Request
from dfs.s3.operations import select_operation
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import parse_request
from dfs.s3.protocol.virtual_hosts import bucket_in_host

BUCKETS = {"s3", "photos", "backup", "my.photos", "backup.old", "storage", "storage.example", "node1"}


def request_to(host, target="/backup/x", method="PUT"):
    path, _, query = target.partition("?")
    return parse_request(Request(method, path, query, {"host": host}, iter(())))


@pytest.mark.parametrize(
    ("host", "server_names", "bucket"),
    [
        ("127.0.0.1:9000", (), ""),
        ("[::ffff:127.0.0.1]:9000", (), ""),
        ("photos:9000", (), ""),
        ("s3.example.com", (), ""),
        ("s3.eu.example.com", (), ""),
        ("storage.example.com", (), ""),
        ("backup.eu.example.com", (), ""),
        ("files.eu.example.com", (), ""),
        ("storage.eu.example.com", ("storage.eu.example.com",), ""),
        ("storage.lan", (), ""),
        ("storage.prod:9000", (), ""),
        ("storage.prod.svc", (), ""),
        ("storage.prod.svc.cluster.local:9000", (), ""),
        ("node1.eu.example.com", (), ""),
        ("photos.corp.example.com", (), ""),
        ("photos.example.co.uk", (), ""),
        ("photos.storage.prod.svc.cluster.local", ("other",), "photos"),
        ("photos.node1:9000", (), "photos"),
        ("photos.node1.lan", (), "photos"),
        ("my.photos.localhost", (), "my.photos"),
        ("photos.127.0.0.1:9000", (), "photos"),
        ("photos.localhost:9000", (), "photos"),
        ("Photos.S3.example.com.", ("other",), "photos"),
        ("my.photos.s3.example.com", ("other",), "my.photos"),
        ("backup.old.s3.example.com", ("other",), "backup.old"),
        ("photos.dfs.internal", ("dfs.internal",), "photos"),
        ("missing.s3.example.com", ("s3.example.com",), "missing"),
        ("backup.s3.example.com", ("s3.example.com",), "backup"),
    ],
)
def test_the_bucket_in_a_host_name_is_found(host, server_names, bucket):
    assert bucket_in_host(request_to(host), frozenset(server_names), "node1", BUCKETS.__contains__) == bucket


@pytest.mark.parametrize(
    ("method", "target"),
    [("GET", "/?list-type=2"), ("GET", "/?delimiter=/"), ("PUT", "/"), ("POST", "/?delete"), ("POST", "/k?uploads")],
)
def test_a_path_without_its_bucket_gets_an_error_that_names_the_cause(method, target):
    with pytest.raises(S3Error, match="virtual-hosted"):
        select_operation(request_to("photos.example.com", target, method))


@pytest.mark.parametrize(
    ("target", "bucket"), [("/backup/x", ""), ("/", ""), ("/cat.png", "photos"), ("/d/x", "photos")]
)
def test_a_gateway_without_names_guesses_at_a_foreign_name_only_if_the_path_has_no_bucket(target, bucket):
    request = request_to("photos.s3.example.com", target)
    assert bucket_in_host(request, frozenset(), "node1", BUCKETS.__contains__) == bucket
