"""Transfers over a slow link wait while bytes move, and send each byte once."""

import math
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest

from dfs.client import DfsClient
from dfs.client.read.chunks import ReplicaReader
from dfs.config import KIB, MIB
from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.rules.addresses import split_address
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryCluster
from tests.support.slow_proxy import SlowProxy

pytestmark = [pytest.mark.full, pytest.mark.guarantee("A transfer fails only if no byte moves")]

STALL_S = 3.0  # of clients and servers
TRANSFER_S = 5.0  # of a single message
DATA = os.urandom(MIB)
SMALL = DATA[: 200 * KIB]
TINY = DATA[: 60 * KIB]


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    for name in ("replication.chain.STALL_MAX_S", "serving.service.STALL_MAX_S", "tails.service.PAYLOAD_TIMEOUT_S"):
        monkeypatch.setattr(f"dfs.chunk.{name}", STALL_S)
    monkeypatch.setattr("dfs.chunk.replication.chain.STALL_STEP_S", 0.0)
    monkeypatch.setattr("dfs.client.appender.APPEND_TIMEOUT_S", STALL_S)
    with MemoryCluster(tmp_path, chunk_size=4 * MIB, is_on_disk=True) as running:
        yield running


@contextmanager
def behind(cluster, rate, timeout_s=2 * STALL_S, slow_ports=None):
    with (
        SlowProxy(rate, slow_ports) as proxy,
        DfsClient(replace(cluster.access(), proxy=proxy.url), timeout_s=timeout_s) as client,
    ):
        yield proxy, client


def read_ahead(client):
    with client.open("/single") as file:
        return b"".join(iter(lambda: file.read(512 * KIB), b""))


def read_range(client):
    client.read_file("/tiny")  # the fast path needs an idle connection
    return client.read_file("/small")[1]


def ping(client):
    """The whole request is in the header of one frame to a master."""
    client._core.ask(m.Ping(DATA), m.Pong)
    return DATA


def list_attributes(client):
    return b"".join(entry.xattrs[0][1] for entry in client.list("/marked", with_xattrs=True))


def put(data, path):
    return lambda client: client.put(data, path) and data


def append(client):
    with client.appender("/log") as appender:
        appender.append(SMALL).result(WAIT_S)
    return SMALL


# name -> (the transfer, its direction, its data, the bytes that it must move)
TRANSFERS = {
    "chain": (put(DATA, "/chain"), "up", DATA, len(DATA)),
    "one message": (put(SMALL, "/message"), "up", SMALL, len(SMALL)),
    "fan-out": (put(TINY, "/fan"), "up", TINY, 3 * len(TINY)),
    "append": (append, "up", SMALL, len(SMALL)),
    "request": (ping, "up", DATA, len(DATA)),
    "reply": (list_attributes, "down", TINY, len(TINY)),
    "stream": (lambda client: b"".join(client.read("/single")), "down", DATA, len(DATA)),
    "readahead": (read_ahead, "down", DATA, len(DATA)),
    "range": (read_range, "down", SMALL, len(SMALL) + 10 * KIB),
    "tail": (lambda client: client.read_file("/records")[1], "down", SMALL, len(SMALL)),
}


@both_credentials
@pytest.mark.no_pauses(reason="a pause is a stall")
def test_every_kind_of_transfer_outlasts_its_timeout_and_moves_each_byte_once(cluster):
    def run(name):
        transfer, direction, data, size = TRANSFERS[name]
        with behind(cluster, size / TRANSFER_S) as (proxy, client):
            assert transfer(client) == data, name
            assert size <= proxy.accepted[direction] < 1.05 * size + 16 * KIB, name

    with cluster.client() as near, near.appender("/records") as appender:
        for path, data in (("/single", DATA), ("/small", SMALL), ("/tiny", DATA[: 10 * KIB])):
            near.put(data, path, replication=1)
        for number in range(4):
            near.put(b"", f"/marked/{number}", parents=True)
            near.setxattr(f"/marked/{number}", "user.part", TINY[number * 15 * KIB :][: 15 * KIB])
        appender.append(SMALL).result(WAIT_S)
        with ThreadPoolExecutor(len(TRANSFERS)) as pool:
            list(pool.map(run, TRANSFERS))
        stored = {"/chain": DATA, "/message": SMALL, "/fan": TINY, "/log": SMALL}
        assert {path: near.read_file(path)[1] for path in stored} == stored


@pytest.mark.no_pauses(reason="a pause is a stall")
def test_a_slow_link_gets_two_streams(cluster, tmp_path, monkeypatch):
    data, counts = DATA[: 300 * KIB], []
    with cluster.client() as near:
        near.put(data, "/file", replication=1)
    with behind(cluster, 200 * KIB, WAIT_S) as (_, client), ThreadPoolExecutor(4) as pool:
        link, record = client._reader.link, client._reader.link.record_slow
        monkeypatch.setattr(link, "record_slow", lambda *how: (counts.append(link._stream_count), record(*how)))
        list(pool.map(lambda number: client.get("/file", tmp_path / str(number)), range(4)))
        assert max(counts) == 2
        assert all((tmp_path / str(number)).read_bytes() == data for number in range(4))


@pytest.fixture
def first_port(cluster, monkeypatch):
    """The port of the chunk server that every read tries first."""
    monkeypatch.setattr(ReplicaReader, "_order", lambda _, __, servers, *___: sorted(servers, key=lambda it: it.name))
    return split_address(cluster.chunk_server("c1").address)[1]


@pytest.mark.parametrize(("slow_until_s", "hedged"), [(0.0, 1), (math.inf, 0)])
def test_a_late_reply_is_hedged_unless_the_link_is_slow(cluster, first_port, monkeypatch, slow_until_s, hedged):
    with cluster.client() as near:
        near.put(SMALL, "/file")
    with behind(cluster, None, WAIT_S, {first_port}) as (proxy, client):
        assert client.read_file("/file")[1] == SMALL  # connects
        reader, before = client._reader, client._reader.counts.hedged
        reader.link.slow_until_s = slow_until_s
        proxy.flowing.clear()
        monkeypatch.setattr(reader._hedging, "answered", lambda *_: proxy.flowing.set())  # once the reply is late
        assert client.read_file("/file")[1] == SMALL
        assert reader.counts.hedged - before == hedged


@pytest.mark.no_pauses(reason="a pause is a stall")
@pytest.mark.parametrize("read", [lambda client: b"".join(client.read("/single")), read_ahead], ids=["stream", "ahead"])
def test_a_read_leaves_one_slow_server(cluster, first_port, read, monkeypatch):
    with cluster.client() as near:
        near.put(DATA, "/single")
    with behind(cluster, 50 * KIB, slow_ports={first_port}) as (proxy, client):
        link, on_slow, errors = client._reader.link, client._reader._on_slow, []
        link._has_proxy = False  # the proxy stands for a slow server here

        def speed_up_once_left(*arguments):
            try:
                on_slow(*arguments)
            except DfsError as error:
                errors.append(error.message)
                proxy.rate = None
                raise

        monkeypatch.setattr(client._reader, "_on_slow", speed_up_once_left)
        assert read(client) == DATA
        assert f":{first_port} transfers only" in errors[0]
        if read is not read_ahead:
            assert proxy.accepted["down"] < 2 * len(DATA) - 64 * KIB, "the second server sent only the rest"


@pytest.mark.no_pauses(reason="a pause is a stall")
def test_a_write_leaves_a_slow_server_only_after_a_fast_write(cluster, monkeypatch):
    monkeypatch.setattr("dfs.client.write.chunks.WRITE_STALL_S", STALL_S)

    def count_attempts(was_fast):
        with behind(cluster, len(DATA) / TRANSFER_S) as (proxy, client):
            if was_fast:
                client._upload._writer._fast_at_s = time.monotonic()
            client.put(DATA, f"/{was_fast}")
            return round(proxy.accepted["up"] / len(DATA))

    with cluster.client() as near:
        wait_until(
            lambda: near.put(DATA[: 300 * KIB], "/fast", overwrite=True) and near._upload._writer._fast_at_s > 0,
            WAIT_S,
            "a write is fast",
        )
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(count_attempts, (False, True))) == [1, 2]


@pytest.mark.no_pauses(reason="a pause is a stall")
def test_a_request_waits_for_its_turn_while_another_transfer_moves(cluster, first_port, monkeypatch):
    """`ssh` queues the replies of all connections behind each other."""
    with cluster.client() as near:
        near.put(DATA, "/file")
    with behind(cluster, None, 2.0, {first_port}) as (proxy, client):
        assert client.read_file("/file")[1] == DATA  # connects
        link, excuses, excuse = client._reader.link, [], client._reader.link.excuse
        proxy.flowing.clear()

        def excuse_after_progress(due_s):
            for _ in range(2):
                link.record_slow("another:1", 1000, 1.0)
            excuses.append(due_s)
            proxy.flowing.set()
            return excuse(due_s)

        monkeypatch.setattr(link, "excuse", excuse_after_progress)
        link.slow_until_s, targets = math.inf, len(proxy.targets)
        assert client.read_file("/file")[1] == DATA
        assert excuses
        assert len(proxy.targets) == targets, "no other replica was tried"


@pytest.mark.parametrize("direction", ["up", "down"])
def test_a_transfer_fails_when_the_link_stops(cluster, direction, monkeypatch):
    for module in ("connections", "link"):
        monkeypatch.setattr(f"dfs.client.rpc.{module}.QUEUE_DELAY_S", 1.0)
    with cluster.client() as near:
        near.put(DATA, "/file")
    with behind(cluster, 10 * KIB, timeout_s=STALL_S) as (proxy, client), ThreadPoolExecutor(1) as pool:
        transfer = pool.submit(put(DATA, "/new") if direction == "up" else lambda it: it.read_file("/file")[1], client)
        wait_until(lambda: proxy.accepted[direction] >= len(DATA), WAIT_S, "it is in transit")
        assert not transfer.done()
        proxy.flowing.clear()
        assert isinstance(transfer.exception(WAIT_S), DfsError)
