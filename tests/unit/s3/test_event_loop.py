"""The event loop answers a read exactly as a thread does, and leaves whatever is unusual to a thread."""

import asyncio
import json
import threading
from contextlib import closing
from dataclasses import dataclass, replace
from unittest import mock

import pytest
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest

from dfs.client.objects import adopt_file
from dfs.client.rpc import leader_channel
from dfs.errors import Conflict
from dfs.http.messages import Request, Response, ShareFull
from dfs.http.pieces import PIECE_SIZE
from dfs.master.files.chunk_locator import ChunkLocator
from dfs.s3 import accounts, bucket_settings
from dfs.s3.context import Settings
from dfs.s3.gateway import Gateway
from dfs.s3.handlers.reads import REOPEN_SIZE
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.frontends.s3 import REGION, new_credentials
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

SMALL = b"0123456789"
ORIGIN = "https://example.test"


@dataclass(frozen=True)
class Answer:
    status: int
    headers: dict[str, str]
    body: bytes
    needed_thread: bool


class Worker:
    """A gateway and its event loop, without HTTP. The test's own thread runs the continuations."""

    def __init__(self, cluster, client, runner):
        self.cluster, self.client, self.run = cluster, client, runner.run
        self.credentials, self.counters = new_credentials(client, "web"), mock.Mock()
        self.gateway = Gateway(cluster.client(), Settings("/", cors_origins=(ORIGIN,)), self.counters, 0)

    def request(self, target, method="GET", headers=None, *, signer=S3SigV4Auth, body=b"", host="127.0.0.1"):
        signed = AWSRequest(method, f"http://{host}{target}", headers or {}, body)
        if signer is not None:
            signer(self.credentials, "s3", REGION).add_auth(signed)
        path, _, query = signed.url.removeprefix(f"http://{host}").partition("?")
        table = {"host": host} | {name.lower(): value for name, value in signed.headers.items()}
        return Request(method, path, query, table, iter([body]), id="fixed")

    def begin(self, request):
        return self.run(self.gateway.begin(request))

    def ask(self, *arguments, **keywords):
        outcome = self.begin(self.request(*arguments, **keywords))
        is_response = isinstance(outcome, Response)
        return answer_of(outcome if is_response else outcome(), needed_thread=not is_response)

    def ask_in_thread(self, *arguments, **keywords):
        return answer_of(self.gateway.handle(self.request(*arguments, **keywords)), needed_thread=True)

    def wait_for_fast_path(self):
        wait_until(lambda: not self.ask("/b/small").needed_thread, WAIT_S, "the event loop answers")


def answer_of(response, *, needed_thread):
    body = response.body if isinstance(response.body, bytes) else b"".join(response.body)
    return Answer(response.status, response.headers, body, needed_thread)


@pytest.fixture
def worker(tmp_path, monkeypatch):
    """No cache expires and no reply is late, so only a test's own fault makes a request need a thread."""
    monkeypatch.setattr(accounts, "RECORD_AGE_MAX_S", 1e6)
    monkeypatch.setattr(bucket_settings, "CACHE_AGE_MAX_S", 1e6)
    monkeypatch.setattr("dfs.client.rpc.masters.REFRESH_S", 1e6)
    monkeypatch.setattr(leader_channel, "REPLY_TIMEOUT_S", WAIT_S)
    monkeypatch.setattr(leader_channel, "RECONNECT_S", 0.0)
    with (
        MemoryCluster(tmp_path, masters=3, chunk_servers=1, replication=1, chunk_size=2**20) as cluster,
        cluster.client() as client,
        asyncio.Runner() as runner,
        closing((made := Worker(cluster, client, runner)).gateway),
    ):
        client.put(SMALL, "/b/small", parents=True)
        made.wait_for_fast_path()
        yield made


def count_lookups():
    return mock.patch.object(ChunkLocator, "locate", autospec=True, side_effect=ChunkLocator.locate)


def test_both_paths_give_the_same_responses(worker):
    worker.client.put(b"", "/b/empty")
    worker.client.put(bytes(100_000), "/b/medium")
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/*"}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]}).encode()
    assert worker.ask("/b?policy", "PUT", body=policy).status == 204
    cases = [
        ("/b/small", "GET", {"Origin": ORIGIN}, 200),
        ("/b/small", "GET", {"Range": "bytes=2-4"}, 206),
        ("/b/small", "GET", {"Range": "bytes=20-"}, 416),
        ("/b/small", "GET", {"If-Match": "other", "Origin": ORIGIN}, 412),
        ("/b/small?partNumber=0", "GET", {}, 400),
        ("/b/empty", "GET", {}, 200),
        ("/b/medium", "GET", {"If-None-Match": "*"}, 304),
        ("/b/medium", "HEAD", {}, 200),
    ]
    for signer in (S3SigV4Auth, S3SigV4QueryAuth, None):
        for *request, status in cases:
            expected = worker.ask_in_thread(*request, signer=signer)
            worker.counters.reset_mock()
            assert worker.ask(*request, signer=signer) == replace(expected, needed_thread=False)
            assert expected.status == status
            assert ("Origin" in request[2]) == (ORIGIN in expected.headers.values())
            assert [call.args[2] for call in worker.counters.record.call_args_list] == [status]
    assert worker.ask("/b/small", headers={"Range": "bytes=2-4"}).body == b"234"


def test_a_thread_answers_for_whatever_is_not_a_sealed_regular_file(worker):
    worker.client.symlink("/b/small", "/b/link")
    worker.client.symlink("/b", "/b/up")
    worker.client.make_directory("/b/folder")
    missing = ["/b/link", "/b/up/small", "/b/folder", "/b/small/", "/b/small/below", "/b/nothing", "/nothing/k"]
    for method in ("GET", "HEAD"):
        for target in missing:
            assert worker.ask(target, method) == worker.ask_in_thread(target, method)
            assert worker.ask(target, method).status == 404
        assert worker.ask("/b/folder/", method).status == 200
    with worker.client.appender("/b/log") as log:
        for size, method in enumerate(("GET", "HEAD"), 1):
            log.append(b"x").result()
            assert worker.ask("/b/log", method).headers["Content-Length"] == str(size)


@pytest.mark.parametrize("size", [None, 100_000, REOPEN_SIZE, 2 * PIECE_SIZE + 1])
def test_a_download_takes_one_lookup(worker, size):
    content = bytes(range(251)) * ((size or 0) // 251 + 1)
    if size is not None:
        worker.client.put(content, "/b/k")
    with count_lookups() as lookups:
        answer = worker.ask("/b/k")
    assert lookups.call_count == 1
    assert answer.status == 404 if size is None else answer.body == content


@pytest.mark.guarantee("S3 clients have only the rights of their key")
def test_the_cluster_secret_reads_only_the_file_that_the_key_opened(worker):
    """Files that are stored together share a chunk, so the cluster secret must look them up."""
    client = worker.client
    with client.transaction() as transaction:
        transaction.put(b"m" * 10_000, "/b/mine")
        transaction.put(b"s" * 10_000, "/secret")
    record = client.keys.create("narrow", "/b", "read")
    with client.as_key(record) as narrow, narrow.open("/b/mine") as file:
        assert adopt_file(client, file).read_at(0, 20_000) == b"m" * 10_000
        client.delete("/b/mine")
        client.symlink("/secret", "/b/mine")
        with pytest.raises(Conflict):
            adopt_file(client, file).read_at(0, 1)


def test_a_request_in_the_event_loop_counts_towards_its_share(worker):
    request = worker.request("/b/small")
    request.claim = mock.Mock(side_effect=ShareFull("web"))
    with pytest.raises(ShareFull):
        worker.begin(request)


def test_a_presigned_request_is_still_valid_when_a_thread_admits_it_again(worker):
    answer = worker.ask("/b/small", signer=S3SigV4QueryAuth, host="unseen.s3.example.test")
    assert (answer.needed_thread, answer.body) == (True, SMALL)


@pytest.mark.guarantee("S3 clients have only the rights of their key")
@pytest.mark.parametrize("end", ["revoke", "rotate"])
def test_the_end_of_a_key_applies_to_the_next_request(worker, end):
    getattr(worker.client.keys, end)("web")
    assert [worker.ask("/b/small", method).status for method in ("GET", "HEAD")] == [403, 403]


@pytest.mark.parametrize("fault", ["stopped", "deposed"])
def test_a_read_after_a_failover_is_current(worker, fault):
    cluster = worker.cluster
    if fault == "stopped":
        cluster.stop_master("m1")
    cluster.lead("m2")
    worker.client.put(b"new", "/b/small", overwrite=True)
    assert worker.ask("/b/small").body == b"new"
    worker.wait_for_fast_path()


def test_a_leader_that_hangs_delays_only_one_request(worker, monkeypatch):
    hanging, released = threading.Event(), threading.Event()

    async def hang():
        hanging.set()
        released.wait(WAIT_S)

    blocker = threading.Thread(target=worker.cluster.run, args=(hang(),))
    blocker.start()
    try:
        assert hanging.wait(WAIT_S)
        with monkeypatch.context() as patch:
            patch.setattr(leader_channel, "REPLY_TIMEOUT_S", 0.01)
            first = worker.begin(worker.request("/b/small"))
        second = worker.begin(worker.request("/b/small"))
        assert blocker.is_alive(), "the second request has not waited for the leader"
    finally:
        released.set()
        blocker.join()
    assert [continuation().body for continuation in (first, second)] == [SMALL, SMALL]
    worker.wait_for_fast_path()


ENABLE = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


def test_the_event_loop_reads_an_old_version_with_one_lookup(worker):
    assert worker.ask("/b?versioning", "PUT", body=ENABLE).status == 200
    old, _ = (
        worker.ask("/b/k", "PUT", {"content-length": "3"}, body=it).headers["x-amz-version-id"]
        for it in (b"old", b"new")
    )
    for method, body in (("HEAD", b""), ("GET", b"old")):
        with count_lookups() as locate:
            answer = worker.ask(f"/b/k?versionId={old}", method)
        assert (answer.body, answer.needed_thread, locate.call_count) == (body, False, int(method == "GET"))
        assert replace(answer, needed_thread=True) == worker.ask_in_thread(f"/b/k?versionId={old}", method)
