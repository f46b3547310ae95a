"""A client that has reached its cluster waits for the network or for a restart, and says so once."""

import errno
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from dfs.client import DfsClient
from dfs.client.parallel import Cancellation
from dfs.client.plan import Located
from dfs.client.read.requests import RangeReading, Slice
from dfs.client.rpc import connections
from dfs.client.unpacking import UnpackEvents, UnpackItem
from dfs.client.write.pack_builder import PackBuilder
from dfs.config import KIB, MIB
from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError, NotFound
from dfs.net.blocking.channel import Channel, Received
from dfs.net.blocking.stream import SocketStream
from dfs.net.messages import AbandonWrites, Done, ReadRangesReply
from dfs.net.parts import LocatedExtent, PackedFile
from dfs.net.sockets import connect_error
from dfs.rules.checksum import EDGES_SIZE
from dfs.rules.ids import new_chunk_handle
from dfs.runtime.clock import Deadline, StallTimeout
from dfs.testing.clock import FakeClock
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryCluster
from tests.support.slow_proxy import SlowProxy

DATA = os.urandom(256 * KIB)  # one chunk
ATTEMPTS = 12  # a call that fails early makes one


def failure_of(cause):
    """Return the error with which a connection fails if the system raises `cause`."""
    if isinstance(cause, socket.gaierror):
        return connect_error("node:1", cause)
    with mock.patch.object(socket.socket, "connect", side_effect=cause), pytest.raises(DfsError) as caught:
        SocketStream.connect("127.0.0.1:1", Deadline.after(WAIT_S), is_bulk=False)
    return caught.value


NO_ROUTE = failure_of(OSError(errno.ENETUNREACH, "unreachable"))
REFUSED = failure_of(ConnectionRefusedError(errno.ECONNREFUSED, "refused"))
FAILURES = {
    "restart": REFUSED,
    "no route": NO_ROUTE,
    "interface down": failure_of(OSError(errno.ENETDOWN, "down")),
    "no address": failure_of(OSError(errno.EADDRNOTAVAIL, "no address")),
    "no gateway": failure_of(OSError(errno.EHOSTUNREACH, "no host")),
    "no name service": failure_of(socket.gaierror(socket.EAI_AGAIN, "temporary failure")),
    "dropped packets": failure_of(TimeoutError()),
}


class Network:
    """The network of one client, whose early failure takes no time. Other clients and the nodes are unaffected."""

    def __init__(self, client):
        self.masters, self.pool = client._core.masters, client._core.pool
        self.failure, self.attempts, self.notices = None, 0, []
        self._connect, self.pool._connect = self.pool._connect, self.connect
        self.masters._unreachable_grace_s = 0.0
        self.masters.outage.on_wait = self.notices.append

    def connect(self, *arguments):
        if self.failure is None:
            return self._connect(*arguments)
        self.attempts += 1
        raise type(self.failure)(self.failure.message, **self.failure.details)

    def fail(self, failure):
        self.failure, self.attempts = failure, 0
        self.pool._close_idle()

    def interrupt(self, failure, *tasks):
        """Run the tasks at once in an outage that outlasts several attempts, and return their results."""
        self.fail(failure)
        with ThreadPoolExecutor(len(tasks)) as threads:
            futures = [threads.submit(task) for task in tasks]
            attempts = ATTEMPTS * len(tasks)
            wait_until(lambda: self.attempts > attempts or futures[0].done(), WAIT_S, "several attempts have failed")
            self.failure = None
            return [future.result(WAIT_S) for future in futures]


@pytest.fixture(autouse=True)
def no_delays(monkeypatch):
    monkeypatch.setattr("dfs.client.rpc.outage.NOTICE_AFTER_S", 0.0)
    monkeypatch.setattr("dfs.client.plan.BACKOFF_MAX_S", 0.01)
    monkeypatch.setattr("dfs.client.write.upload.RESTART_S", 0.0)


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path, is_on_disk=True) as running:
        yield running


@pytest.fixture
def client(cluster):
    with cluster.client(timeout_s=WAIT_S, reads=connections.ReadRules(local=False)) as connected:
        yield connected


@pytest.mark.parametrize("cause", FAILURES)
def test_a_call_waits_for_the_network_and_each_outage_is_announced_once(client, cause):
    network = Network(client)
    with suppress(NotFound):  # an error also shows that the cluster can be reached
        client.stat("/missing")
    for count in (1, 2):
        assert network.interrupt(FAILURES[cause], *3 * [lambda: client.exists("/")]) == 3 * [True]
        assert len(network.notices) == count


def append(client):
    with client.appender("/log") as appender:
        appender.append(DATA[:KIB]).result(WAIT_S)
    return client.read_file("/log")[1] == DATA[:KIB]


TRANSFERS = {
    "chain": lambda client: client.put(DATA[: 200 * KIB], "/new").size == 200 * KIB,
    "fan-out": lambda client: client.put(DATA[: 40 * KIB], "/new").size == 40 * KIB,
    "append": append,
}


@both_credentials
@pytest.mark.parametrize("name", TRANSFERS)
@pytest.mark.parametrize("cause", ["no route", "restart"])
def test_a_write_outlasts_an_outage(client, name, cause):
    network = Network(client)
    for number in range(4):  # fills the reserve, so that a write begins at a chunk server
        client.put(DATA[: 40 * KIB], f"/{number}")
    assert network.interrupt(FAILURES[cause], lambda: TRANSFERS[name](client)) == [True]


@both_credentials
@pytest.mark.parametrize("cause", ["no route", "restart"])
def test_a_read_outlasts_an_outage(client, cause):
    network = Network(client)
    client.put(DATA, "/file")
    with client.open("/file") as file:
        assert network.interrupt(FAILURES[cause], file.read) == [DATA]


def test_a_batch_of_small_files_waits_for_the_network_and_stays_a_batch(client, tmp_path):
    client.put_many({f"/d/{number}": DATA[: 20 * KIB] for number in range(10)}, parents=True)
    (page,) = client.locate_many("/d")
    items = [UnpackItem(file, f"/d/{file.path}", tmp_path / f"copy-{file.path}") for file in page.files]
    events = UnpackEvents(mock.Mock(), mock.Mock(), mock.Mock())
    Network(client).interrupt(NO_ROUTE, lambda: client.get_many([(page, items)], events))
    assert (events.fetched.call_count, events.left_over.call_count) == (10, 0)


def test_a_pack_that_expired_in_an_outage_is_stored_again(client, monkeypatch):
    upload, size = client._core.upload, 40 * KIB
    store_packs = upload.store_packs

    def store_and_expire(*arguments):
        monkeypatch.setattr(upload, "store_packs", store_packs)
        (chunk,) = store_packs(*arguments)
        client._core.ask(AbandonWrites(chunk.handle, chunk.receipt), Done)
        return (chunk,)

    monkeypatch.setattr(upload, "store_packs", store_and_expire)
    pack = PackBuilder(MIB)
    files = [PackedFile("/small", pack.add(DATA[:size]))]
    assert not upload.store_files(pack.data, files, 0, Cancellation(), overwrite=True)
    assert client.read_file("/small")[1] == DATA[:size]


def test_a_cluster_that_was_never_reached_fails_early_without_the_advice_to_start_it(client):
    network = Network(client)
    network.fail(NO_ROUTE)
    with pytest.raises(ConnectionFailed, match="check this machine's network") as caught:
        client.stat("/")
    assert "dfs up" not in str(caught.value)
    assert network.attempts < ATTEMPTS
    assert not network.notices


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_a_stopped_cluster_fails_early_if_it_was_never_reached_or_the_wait_is_abandoned(client, is_abandoned):
    network = Network(client)
    if is_abandoned:
        client.stat("/")
        network.masters.outage.is_abandoned = True
    network.fail(REFUSED)
    with pytest.raises(ConnectionFailed, match="dfs up"):
        client.stat("/")
    assert network.attempts < ATTEMPTS


@pytest.mark.parametrize("cause", ["no route", "dropped packets"])
def test_an_abandoned_wait_ends_without_the_advice_to_start_the_cluster(client, cause):
    network = Network(client)
    client.stat("/")
    network.fail(FAILURES[cause])
    network.masters.outage.is_abandoned = True
    with pytest.raises(ConnectionFailed, match="check this machine's network"):
        client.stat("/")
    assert network.attempts < ATTEMPTS


def test_the_loss_of_a_proxy_is_announced(cluster):
    with SlowProxy() as proxy, DfsClient(replace(cluster.access(), proxy=proxy.url), timeout_s=WAIT_S) as client:
        network = Network(client)
        client.stat("/")
        assert network.interrupt(REFUSED, lambda: client.exists("/")) == [True]
        assert len(network.notices) == 1


STALE = {**TRANSFERS, "call": lambda client: client.exists("/"), "read": lambda it: it.read_file("/file")[1] == DATA}


@pytest.mark.parametrize("name", STALE)
def test_one_timeout_discards_the_connections_of_a_former_address(cluster, client, monkeypatch, name):
    """A request on such a connection gets no reply, so trying each of them would use up the timeout."""
    pool, timeouts = client._core.pool, []
    client.put(DATA, "/file")
    pool._close_idle()
    bulk = name != "call"
    addresses = [it.address for it in cluster.chunk_servers] if bulk else client.access.masters
    stale = [pool.take(address, Deadline.after(WAIT_S), bulk=bulk) for address in 3 * addresses]
    for channel in stale:
        pool.give(channel.address, channel, bulk=bulk)
    send, ask = Channel.send, Channel.ask

    def time_out(channel, *arguments, **options):
        if channel not in stale:
            return send(channel, *arguments, **options)
        timeouts.append(channel)
        raise DeadlineExceeded("no reply")

    def ask_unless_stale(channel, *arguments, **options):
        if channel in stale:
            raise ConnectionFailed("use the slow path")
        return ask(channel, *arguments, **options)

    monkeypatch.setattr(Channel, "send", time_out)
    monkeypatch.setattr(Channel, "ask", ask_unless_stale)
    monkeypatch.setattr(connections, "SUSPECT_AGE_S", 0.0)
    assert STALE[name](client)
    assert len(timeouts) == 1
    assert all(channel.is_broken for channel in stale)


def test_the_time_in_which_a_lost_reply_arrived_does_not_count_against_the_timeout(monkeypatch):
    clock, size = FakeClock(), 100 * KIB
    monkeypatch.setattr("dfs.runtime.clock.time", clock)

    def receive_slowly_and_fail(_buffer, timeout):
        clock.advance(100)
        timeout.received(1)
        clock.advance(5)
        raise DeadlineExceeded("no progress")

    reply = Received(ReadRangesReply(size, 0, b"", bytes(EDGES_SIZE)), 0, 0, size)
    channel = SimpleNamespace(address="c1:1", receive=lambda _: reply, receive_into=receive_slowly_and_fail)
    located = Located(0, 0, LocatedExtent(new_chunk_handle(), 0, size, size, 0, b"", ()), ())
    reading = RangeReading(located.plan(0, size), Cancellation(), [Slice(0, memoryview(bytearray(size)))])
    reading.deadline = Deadline.after(30)
    reading.timeout = lambda *_, **__: StallTimeout(clock.monotonic() + 5, 5, set_s=clock.monotonic())
    with pytest.raises(DeadlineExceeded):
        reading.receive(channel)
    assert reading.deadline.remaining_s() == 25
