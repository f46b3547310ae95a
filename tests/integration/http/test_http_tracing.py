"""Requests to a real gateway and dashboard can be traced in the request log and the audit log."""

import http.client
import json
import socket
from contextlib import closing
from urllib.parse import urlsplit

import pytest
from botocore.credentials import Credentials

from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.frontends.s3 import new_credentials, running_gateway
from tests.support.frontends.web import Visitor, running_dashboard

pytestmark = pytest.mark.long

WAIT_S = 30
PROXY = "--trusted-proxy", "127.0.0.1"
CLIENT = "192.0.2.1"
FORWARDED = {"X-Forwarded-For": CLIENT}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ClusterUnderTest(tmp_path_factory.mktemp("tracing"), masters=1, chunk_servers=3) as made:
        yield made


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as made:
        yield made


def assert_audited(cluster, *expected):
    """Wait for a line about `CLIENT` for each tuple of key, request, paths, outcome and `authenticated`."""
    path, fields = cluster.config.masters[0].data_dir / "audit.jsonl", ("key", "request", "paths", "outcome")

    def is_recorded():
        records = map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else ())
        found = [(*map(one.get, fields), one.get("authenticated")) for one in records if one.get("client") == CLIENT]
        return all(one in found for one in expected)

    wait_until(is_recorded, WAIT_S, f"{path} has {expected}")


def send_raw(address, text):
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), WAIT_S) as sock:
        sock.sendall(text.encode())
        return int(sock.recv(12)[9:])


def test_gateway_requests_are_logged_and_audited(cluster, client, capfd):
    team = new_credentials(client, "team", "/team")
    with running_gateway(cluster, *PROXY) as gateway:

        def send(credentials, method, target, body=b""):
            headers = gateway.signed_headers(credentials, method, target, body) | FORWARDED
            return gateway.send(method, target, body, headers)[:2]

        with gateway.boto3(team, signature_version="s3v4") as s3:
            url = urlsplit(s3.generate_presigned_url("put_object", {"Bucket": "team", "Key": "java"}))
        head = f"PUT {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n"
        assert send_raw(url.netloc, f"{head}Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n") == 200
        assert send_raw(url.netloc, f"{head}\r\n") == 411
        assert send(team, "PUT", "/team/a%0Ab%E2%80%AE", b"abc") == (200, "")
        assert send(team, "GET", "/team/java") == (200, "")
        assert send(team, "GET", "/other/x") == (403, "AccessDenied")
        assert send(Credentials(team.access_key, "0" * 64), "GET", "/team/x") == (403, "SignatureDoesNotMatch")
        assert send(Credentials(team.secret_key, team.access_key), "GET", "/team/y") == (403, "InvalidAccessKeyId")
        client.put(b"x", "/team/endless")
        client.truncate("/team/endless", 2**40)
        with closing(http.client.HTTPConnection(gateway.address, timeout=WAIT_S)) as download:
            download.request(
                "GET", "/team/endless", None, gateway.signed_headers(team, "GET", "/team/endless") | FORWARDED
            )
            with download.getresponse() as response:
                client.keys.revoke("team")
                while response.read(2**20):
                    pass
        wait_until(lambda: send(team, "DELETE", "/team/z")[1] == "InvalidAccessKeyId", WAIT_S, "it is refused")
        assert_audited(
            cluster,
            ("team", "CommitFile", ["/team/a\nb\u202e"], "ok", None),
            ("team", "GetObject", ["/other/x"], "denied", True),
            ("team", "GetObject", ["/team/x"], "denied", False),
            (None, "GetObject", ["/team/y"], "denied", False),
            ("team", "GetObject", ["/team/endless"], "denied", True),
            ("team", "DeleteObject", ["/team/z"], "denied", True),
        )
    log = capfd.readouterr().err
    who = f"client={CLIENT} key=team key_id={team.access_key.lower()}"
    for line in (
        f'{who} operation=PutObject bucket=team object="a\\nb\\u202e" status=200 received=3 sent=0 duration_s=',
        f"{who} operation=GetObject bucket=team object=java status=200 received=0 sent=5 ",
        f"{who} operation=GetObject bucket=team object=endless status=200 error=InvalidAccessKeyId ",
        f"{who} operation=DeleteObject bucket=team object=z status=403 error=InvalidAccessKeyId ",
    ):
        assert line in log
    assert url.query.partition("X-Amz-Signature=")[2][:64] not in log
    assert team.secret_key not in log
    with client.open("/team/java") as file:
        assert file.read() == b"hello"


def test_dashboard_requests_are_audited(cluster, client):
    key = client.keys.key_file(client.keys.create("ada", "/ada", "read,list,write"))
    with running_dashboard(cluster, *PROXY) as dashboard:
        ada, operator, stranger = (Visitor(dashboard.url, dict(FORWARDED)) for _ in range(3))
        assert ada.log_in(key_file=key.to_text()).status == operator.log_in(code=dashboard.code).status == 200
        assert ada.send("POST", "/api/directory", headers=FORWARDED, path="/ada/d").status == 200
        assert operator.send("POST", "/api/directory", headers=FORWARDED, path="/made").status == 200
        assert ada.get("cluster", headers=FORWARDED).status == 403
        assert stranger.log_in(key_id=key.key.id.hex(), secret="0" * 64).status == 401

        address = dashboard.url.partition("://")[2]
        headers = {**ada.headers, "Host": address, "Origin": dashboard.url, "Connection": "Upgrade", "Upgrade": "h2c"}
        head = "PUT /api/file?path=/ada/f HTTP/1.1\r\n" + "".join(f"{n}: {v}\r\n" for n, v in headers.items())
        assert send_raw(address, f"{head}\r\n") == 411
        assert send_raw(address, f"{head}Content-Length: 5\r\n\r\nhello") == 200
        assert ada.get("file", path="/ada/f").body == b"hello"

        client.keys.revoke("ada")
        assert stranger.log_in(key_file=key.to_text()).status == 401
        assert_audited(
            cluster,
            ("ada", "MakeDirectory", ["/ada/d"], "ok", None),
            (None, "MakeDirectory", ["/made"], "ok", None),
            ("ada", "GET /api/cluster", [], "denied", True),
            ("ada", "POST /api/login", [], "denied", False),
            ("ada", "POST /api/login", [], "denied", True),
        )
