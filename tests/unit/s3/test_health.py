"""Which requests are health checks, and when a gateway is ready."""

import threading
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest

from dfs.errors import NoQuorum
from dfs.http.messages import Request
from dfs.s3 import health
from dfs.s3.context import Settings
from dfs.s3.health import ANSWER_AGE_MAX_S, Health, Readiness, is_probe
from dfs.s3.protocol.host_names import HostNames


def request(target, method="GET", **headers):
    path, _, query = target.partition("?")
    return Request(method, path, query, {"host": "s3.example.com", **headers}, iter(()))


def status(*servers):
    """Each server is its state, followed by those of its disks."""
    return SimpleNamespace(
        servers=[
            SimpleNamespace(state=state, disks=[SimpleNamespace(state=disk) for disk in disks])
            for state, *disks in map(str.split, servers)
        ]
    )


@pytest.mark.parametrize(
    ("http", "expected"),
    [
        (request("/-/live"), True),
        (request("/-/ready", "HEAD"), True),
        (request("/minio/health/cluster?maintenance=true"), True),
        (request("/minio/health/cluster/read", host="10.0.0.1:9000"), True),
        (request("/-/ready", "PUT"), False),
        (request("/minio/health/other"), False),
        (request("/minio/health/live", authorization="AWS4-HMAC-SHA256 ..."), False),
        (request("/-/live?X-Amz-Algorithm=a&X-Amz-Signature=0"), False),
        (request("/-/live?AWSAccessKeyId=a&Expires=1&Signature=s"), False),
        (request("/minio/health/live", host="photos.s3.example.com"), False),
        (request("/-/live?%ff"), False),
    ],
)
def test_only_an_unsigned_path_style_read_is_a_probe(http, expected):
    assert is_probe(http, HostNames(["s3.example.com"])) is expected


def test_readiness_follows_the_cluster_but_outlasts_an_election():
    node, now_s = mock.Mock(), 0.0
    readiness = Readiness(node, lambda: now_s)
    for elapsed_s, answer, problem in [
        (0, NoQuorum("down"), "no leader answers"),
        (1, status(), "no chunk server is running"),
        (1, status("dead", "slow"), ""),
        (ANSWER_AGE_MAX_S, NoQuorum("election"), ""),
        (1, NoQuorum("down"), "no leader answers"),
        (1, status("alive"), ""),
        (1, status("alive failed failed", "dead ok"), "all disks have failed"),
        (1, status("alive failed", "alive failed full"), ""),
        (1, status("dead", "late"), "no chunk server is running"),
    ]:
        now_s += elapsed_s
        node.cluster_status.side_effect = [answer]
        readiness.run_once()
        assert readiness.problem() == problem


def test_probes_neither_wait_for_nor_load_masters_that_hang(monkeypatch):
    monkeypatch.setattr(health, "POLL_EVERY_S", 0.01)
    asked, released = threading.Event(), threading.Event()

    def hang():
        asked.set()
        released.wait()
        return status("alive")

    node = mock.Mock(cluster_status=mock.Mock(side_effect=hang))
    try:
        with closing(Health(node, Settings("/"))) as checks:
            asked.wait()
            assert {checks.answer(request(path)).status for path in health.LIVENESS_PATHS} == {200}
            assert {checks.answer(request(path)).status for path in health.READINESS_PATHS} == {503}
            assert (checks.answer(request("/bucket/key")), node.cluster_status.call_count) == (None, 1)
    finally:
        released.set()
