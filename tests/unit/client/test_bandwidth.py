"""A bandwidth limit paces every byte of a client smoothly, and is not taken for a fault of a server."""

import os
import socket
import time
from dataclasses import replace

import click
import pytest

from dfs.cli.quantities import Rate
from dfs.client import DfsClient
from dfs.client.core import Core
from dfs.client.filesystem import client_of
from dfs.client.rpc.link import EXCUSE_MAX_S, QUEUE_DELAY_S, Link
from dfs.config import KIB, MIB
from dfs.net.blocking.pacing import SLICE_S, Bandwidth, PacedSocket, Pacer
from dfs.runtime.clock import Deadline
from dfs.testing.clock import FakeClock
from dfs.testing.cluster import WAIT_S
from tests.support.in_process.cluster import MemoryCluster
from tests.support.slow_proxy import SlowProxy

RATE = 20 * KIB
DATA = os.urandom(600 * KIB)


@pytest.mark.parametrize(
    ("text", "rate"),
    [("0", 0), ("20", 20 * KIB), ("500K", 500 * KIB), ("1.5m", 3 * MIB // 2), (".5MiB", MIB // 2), ("2048B", 2 * KIB)],
)
def test_a_rate_is_read_as_by_rsync(text, rate):
    assert Rate().convert(text, None, None) == rate


@pytest.mark.parametrize("text", ["", "-1", "fast", "nan", "1e3", "1,5M", "8Mbit", "0.5", "100B", "9" * 400])
def test_an_invalid_rate_is_refused(text):
    with pytest.raises(click.BadParameter):
        Rate().convert(text, None, None)


def test_the_rate_is_exact_and_an_idle_link_saves_up_one_slice():
    clock = FakeClock()
    pacer = Pacer(RATE, clock, clock.advance)
    for _ in range(2):
        clock.advance(3600)
        began_s = clock.monotonic()
        for _ in range(200):
            pacer.consume(KIB)
        assert clock.monotonic() - began_s == pytest.approx(10 - SLICE_S)


def test_concurrent_streams_get_their_slices_in_turn():
    waits = []
    pacer = Pacer(RATE, FakeClock(), waits.append)
    for _ in range(4):
        pacer.consume(pacer.slice_size)
    assert waits[-3:] == pytest.approx([SLICE_S, 2 * SLICE_S, 3 * SLICE_S])


def test_a_limit_that_delays_transfers_prevents_hedging_and_blame_and_excuses_a_late_one(monkeypatch):
    clock = FakeClock()
    monkeypatch.setattr("dfs.client.rpc.link.time", clock)
    link = Link(bandwidth=Bandwidth(RATE, clock, clock.advance))
    for _ in range(3):
        link.record_slow("c1", KIB, 1.0)
        clock.advance(1)
    assert link.may_blame("c1"), "the limit is not the cause yet"
    link.bandwidth.down.consume(30 * RATE)
    now_s = clock.monotonic()
    assert link.is_congested
    assert not link.may_blame("c1")
    assert link.excuse(now_s) == pytest.approx(now_s + QUEUE_DELAY_S)
    assert link.excuse(now_s - EXCUSE_MAX_S) == now_s
    clock.advance(QUEUE_DELAY_S + 1)
    assert not link.is_congested


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path, chunk_size=MIB, is_on_disk=True) as running:
        yield running


def limited(access, monkeypatch):
    """Return a client whose limit takes no time, and the sizes of its transfers by direction."""
    client, sizes = client_of(Core(access, timeout_s=WAIT_S, bandwidth_max=RATE)), {"up": [], "down": []}
    for direction, counted in sizes.items():
        pacer = getattr(client._core.pool.link.bandwidth, direction)
        monkeypatch.setattr(pacer, "consume", lambda size, counted=counted: counted.append(size) or size)
    return client, sizes


@pytest.mark.parametrize("encrypt", [False, True])
def test_all_bytes_are_counted_in_slices(cluster, monkeypatch, encrypt):
    with SlowProxy() as proxy:
        client, sizes = limited(replace(cluster.access(), proxy=proxy.url, encrypt=encrypt), monkeypatch)
        with client:
            for size in (len(DATA), 200 * KIB, 40 * KIB, 3 * KIB):  # a chain, one message, a fan-out, inline
                client.put(DATA[:size], f"/{size}")
                assert client.read_file(f"/{size}")[1] == DATA[:size]
        for direction, counted in sizes.items():
            assert sum(counted) == pytest.approx(proxy.accepted[direction], rel=0.03 if encrypt else 0.001)
            assert max(counted) <= RATE * SLICE_S


def test_a_download_cannot_bypass_the_limit_through_local_replicas_or_a_large_window(cluster, monkeypatch):
    cluster.chunk_servers[0].open_local_socket()
    client, sizes = limited(cluster.access(), monkeypatch)
    with client:
        client.put(DATA, "/file")
        assert client.read_file("/file")[1] == DATA
        assert sum(sizes["down"]) > len(DATA)
        with client._core.pool.channel(cluster.chunk_servers[0].address, Deadline.after(WAIT_S), bulk=True) as channel:
            assert channel._stream._socket.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) < RATE


def test_a_slow_send_to_one_replica_leaves_time_to_connect_to_the_next(cluster, monkeypatch, caplog):
    client, _ = limited(cluster.access(), monkeypatch)
    monotonic, slept = time.monotonic, []
    monkeypatch.setattr("dfs.runtime.clock.time.monotonic", lambda: monotonic() + sum(slept) / RATE)
    with client:
        monkeypatch.setattr(client._core.pool.link.bandwidth.up, "consume", lambda size: slept.append(size) or size)
        client.put(DATA[: 60 * KIB], "/file")
    assert "chunk_not_written" not in caplog.text


def test_without_a_limit_no_socket_is_paced(cluster):
    address = cluster.access().masters[0]
    with DfsClient(cluster.access()) as client, client._core.pool.channel(address, Deadline.after(WAIT_S)) as channel:
        assert not isinstance(channel._stream._socket, PacedSocket)
