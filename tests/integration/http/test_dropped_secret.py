"""Dashboard sessions, login links, S3 credentials and their transfers end when their cluster secret is dropped."""

import itertools
import json
import secrets
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest

from dfs.client import DfsClient
from dfs.http.messages import Request
from dfs.net.security.secret_file import Secret, SecretState, format_secrets, read_secrets, replace_secrets
from dfs.s3 import accounts
from dfs.s3.protocol.errors import S3Error
from dfs.system.files import Sync, publish_file
from dfs.testing.cluster import ClusterUnderTest
from dfs.web.dashboard import Dashboard
from dfs.web.errors import WebError
from dfs.web.links import LoginLinks

pytestmark = pytest.mark.long

ADDRESS = "127.0.0.1:1"
_numbers = itertools.count(1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ClusterUnderTest(tmp_path_factory.mktemp("dropped"), masters=1, chunk_servers=3) as made:
        with made.client() as client:
            client.put(b"0123456789", "/data/f", parents=True)
        yield made


class OtherSecret:
    """A secret that the cluster accepts beside its current one, and an administrator who uses it."""

    def __init__(self, cluster, folder):
        self._file = cluster.config.secret_file
        self._current = read_secrets(self._file)[0]
        self._secret = Secret(next(_numbers), secrets.token_bytes(32), SecretState.CURRENT)
        self.become(SecretState.ACCEPTED)
        publish_file(folder / "secret", format_secrets([self._secret]), Sync.FULL)
        self.access = replace(cluster.access, secret_file=folder / "secret")

    def become(self, state):
        replace_secrets(self._file, [self._current, *([replace(self._secret, state=state)] if state else [])])

    def new_key(self):
        with DfsClient(self.access) as client:
            return client.keys.key_file(client.keys.create(f"user{next(_numbers)}", "/data", "read,list,write"))


@pytest.fixture
def other(cluster, tmp_path):
    return OtherSecret(cluster, tmp_path)


@pytest.fixture
def dashboard(cluster, other):
    with closing(Dashboard(cluster.client(), None, ADDRESS, "")) as made:
        yield made


class Browser:
    def __init__(self, dashboard, **credential):
        self._dashboard, self._headers = dashboard, {"host": ADDRESS, "origin": f"http://{ADDRESS}"}
        self.login = self.send("POST", "login", [json.dumps(credential).encode()])
        if self.login.status == 200:
            self._headers["cookie"] = self.login.headers["Set-Cookie"].split(";")[0]
            self._headers["x-dfs-token"] = json.loads(self.login.body)["token"]

    def send(self, method, name, body=(), **query):
        headers = {**self._headers, "transfer-encoding": "chunked"}
        return self._dashboard.handle(Request(method, f"/api/{name}", urlencode(query), headers, iter(body)))


def operator(dashboard, access):
    made = Browser(dashboard, code=LoginLinks(access, ADDRESS).create())
    assert made.login.status == 200
    return made


@pytest.mark.parametrize("state", [None, SecretState.KEYS])
def test_operator_session_and_login_link_end_with_their_secret(cluster, other, dashboard, state):
    old, current = operator(dashboard, other.access), operator(dashboard, cluster.access)
    unused = LoginLinks(other.access, ADDRESS).create()
    assert old.send("GET", "stat", path="/data/f").status == 200
    other.become(state)
    assert old.send("GET", "stat", path="/data/f").status == old.send("GET", "cluster").status == 401
    assert Browser(dashboard, code=unused).login.status == 401
    assert current.send("GET", "stat", path="/data/f").status == 200


def test_key_session_lasts_as_long_as_its_secret_is_valid_for_keys(other, dashboard):
    key = other.new_key().to_text()
    user = Browser(dashboard, key_file=key)
    other.become(SecretState.KEYS)
    assert user.send("GET", "stat", path="/data/f").status == 200
    other.become(None)
    assert user.send("GET", "stat", path="/data/f").status == 401
    assert Browser(dashboard, key_file=key).login.status == 401


def test_download_in_progress_ends_with_its_secret(other, dashboard, monkeypatch):
    monkeypatch.setattr("dfs.http.pieces.PIECE_SIZE", 2)
    pieces = operator(dashboard, other.access).send("GET", "file", path="/data/f").body
    assert next(pieces) + next(pieces) == b"0123"
    other.become(None)
    with pytest.raises(WebError, match="was dropped"):
        next(pieces)


def test_upload_in_progress_ends_with_its_secret(cluster, other, dashboard):
    def body():
        yield b"all of the content"
        other.become(None)

    assert operator(dashboard, other.access).send("PUT", "file", body(), path="/data/new").status == 401
    with cluster.client() as client:
        assert not client.exists("/data/new")


def test_s3_credentials_and_their_downloads_end_with_their_secret(cluster, other, monkeypatch):
    monkeypatch.setattr(accounts, "RECORD_AGE_MAX_S", 0)
    key = other.new_key().key
    signature = SimpleNamespace(key_id=key.id.hex().upper(), verify=key.secret.hex().__eq__)
    with cluster.client() as node, closing(accounts.Accounts(node)) as known:
        account = known.authenticate(signature)
        other.become(SecretState.KEYS)
        account.check_active()
        other.become(None)
        for check in (account.check_active, lambda: known.authenticate(signature)):
            with pytest.raises(S3Error, match="cluster secret"):
                check()
