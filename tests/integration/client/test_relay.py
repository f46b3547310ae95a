"""A client that cannot reach the leader works through a follower, and its errors name the leader."""

import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from dfs.admin.health_collector import Extra, observe
from dfs.client import DfsClient
from dfs.config import MIB
from dfs.errors import Conflict, ConnectionFailed, DeadlineExceeded, DfsError, NoQuorum, Overloaded
from dfs.health.codes import Code
from dfs.health.diagnosis import diagnose
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.stream import SocketStream
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.credentials import both_credentials, key_access
from tests.support.in_process.cluster import MemoryCluster
from tests.support.slow_proxy import SlowProxy
from tests.support.waiting import wait_for_error

pytestmark = pytest.mark.long


class Firewall:
    """Blocks the direct connections of blocking clients to one address. The masters connect with asyncio."""

    def __init__(self, patch: pytest.MonkeyPatch, address: str) -> None:
        self.address = address
        self.error: type[DfsError] | None = None
        self._streams: list[SocketStream] = []
        self._held = ExitStack()
        connect = SocketStream.connect

        def filtered(address: str, deadline: Deadline, **options) -> SocketStream:
            if address == self.address and self.error is not None:
                raise self.error(f"cannot connect to {address}: blocked")
            stream = connect(address, deadline, **options)
            if address == self.address:
                self._streams.append(stream)
            return stream

        patch.setattr(SocketStream, "connect", filtered)

    def block(self, error: type[DfsError] = ConnectionFailed) -> None:
        """Fail new connections with `error`, and silently drop what is sent on the open ones."""
        self.error = error
        for stream in self._streams:
            if not stream.is_closed:
                near, _far = (self._held.enter_context(end) for end in socket.socketpair())
                os.dup2(near.fileno(), stream.fileno())
                stream._waits_s = dict.fromkeys(stream._waits_s, (float("inf"), 0.0))  # the new socket has no timeouts


@pytest.fixture
def cluster(tmp_path) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path, masters=3) as cluster:
        yield cluster


@pytest.fixture
def firewall(cluster, monkeypatch) -> Iterator[Firewall]:
    firewall = Firewall(monkeypatch, address(cluster, "m1"))
    with firewall._held:
        yield firewall


def address(cluster: MemoryCluster, name: str) -> str:
    return cluster.config.master(name).address


def relayed(cluster: MemoryCluster, key=None) -> Channel:
    return Channel.connect(
        address(cluster, "m1"), key or cluster.key, Deadline.after(WAIT_S), via=address(cluster, "m2")
    )


def answering_master(channel: Channel) -> str:
    return channel.call(m.GetMasterStatus(), Deadline.after(WAIT_S)).master.name


def close_port(cluster: MemoryCluster, name: str) -> None:
    cluster.run(cluster.ports.pop(name).close())


@both_credentials
@pytest.mark.parametrize("error", [ConnectionFailed, DeadlineExceeded])
@pytest.mark.guarantee("A client that reaches any master can work")
def test_a_client_that_reaches_only_followers_works(cluster, firewall, error):
    firewall.block(error)
    with cluster.client() as client:
        client.put(data := os.urandom(600_000), "/file")
        assert client.read_file("/file")[1] == data
        assert list(client.inspection.relays()) == [firewall.address]


def test_a_relay_replaces_open_connections_that_drop_packets(cluster, firewall):
    with cluster.client() as client:
        client.make_directory("/before")
        firewall.block(DeadlineExceeded)
        client.make_directory("/after")
        assert client.exists("/after")


@pytest.mark.parametrize("encrypt", [False, True])
def test_a_relay_works_through_a_proxy(cluster, firewall, encrypt):
    firewall.block()
    with SlowProxy() as proxy, DfsClient(replace(cluster.access(), proxy=proxy.url, encrypt=encrypt)) as client:
        assert client.exists("/")
        assert firewall.address not in proxy.targets


def test_the_client_returns_to_the_direct_route(cluster, firewall, monkeypatch):
    monkeypatch.setattr("dfs.client.rpc.masters.REFRESH_S", 0.0)
    firewall.block()
    with cluster.client() as client:
        assert client.exists("/")
        firewall.error = None
        wait_until(lambda: client.exists("/") and not client.inspection.relays(), WAIT_S, "the relay is given up")


def test_another_follower_takes_over_the_relay(cluster, firewall):
    firewall.block()
    with cluster.client() as client:
        assert client.exists("/")
        first = client.inspection.relays()[firewall.address]
        close_port(cluster, "m2" if first == address(cluster, "m2") else "m3")
        client.make_directory("/after")
        assert client.inspection.relays()[firewall.address] != first


def test_a_follower_that_cannot_relay_is_skipped(cluster, firewall):
    cluster.ports["m2"].relay_target = None
    firewall.block()
    with cluster.client() as client:
        assert client.exists("/")
        assert client.inspection.relays() == {firewall.address: address(cluster, "m3")}


def test_leadership_can_be_moved_from_an_unreachable_leader(cluster, firewall):
    firewall.block()
    with cluster.client() as client:
        assert client.admin.transfer_leadership("m2").old == "m1"


@pytest.mark.parametrize(("via", "target"), [("m2", "m3"), ("m2", "m2"), ("m2", "c1"), ("m1", "m1")])
def test_only_the_leader_can_be_the_target(cluster, via, target):
    wanted = cluster.chunk_server(target).address if target == "c1" else address(cluster, target)
    with pytest.raises(Conflict, match="only to the leader"):
        Channel.connect(wanted, cluster.key, Deadline.after(WAIT_S), via=address(cluster, via))


@pytest.mark.parametrize("is_upload", [True, False])
def test_a_relay_stops_reading_while_the_receiver_does_not_read(cluster, is_upload):
    data, follower = os.urandom(32 * MIB), cluster.ports["m2"]
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        target = f"127.0.0.1:{listener.getsockname()[1]}"
        follower.relay_target = lambda: target
        pool = stack.enter_context(ThreadPoolExecutor(1))
        stream = Channel._dial_through(address(cluster, "m2"), target, cluster.key, Deadline.after(WAIT_S))
        ends = [stream, SocketStream(listener.accept()[0], "follower")]
        sender, receiver = (stack.enter_context(closing(end)) for end in (ends if is_upload else ends[::-1]))
        sent = pool.submit(sender.send, data, Deadline.after(WAIT_S))
        (connection,) = follower._authenticated
        wait_until(lambda: connection._relay is not None, WAIT_S, "the connection is relayed")
        source = connection._transport if is_upload else connection._relay.transport
        wait_until(lambda: not source.is_reading(), WAIT_S, "the relay has paused")
        assert receiver.receive(len(data), Deadline.after(WAIT_S)) == data
        sent.result(WAIT_S)


@pytest.mark.parametrize("closed", ["client", "m1", "m2"])
def test_a_relay_ends_with_any_of_its_parties(cluster, closed):
    ports = dict(cluster.ports)
    with relayed(cluster) as channel:
        assert answering_master(channel) == "m1"
        channel.close() if closed == "client" else close_port(cluster, closed)
        assert channel.wait_readable(Deadline.after(WAIT_S))
        wait_until(lambda: not any(port.connection_count for port in ports.values()), WAIT_S, "all are closed")


def test_a_relay_counts_at_the_follower_and_is_evicted_only_when_idle(cluster, monkeypatch):
    key, follower = key_access(cluster).load_key(), cluster.ports["m2"]
    monkeypatch.setattr("dfs.net.security.port.IDLE_MIN_S", 0.0)
    follower.port._connections_max = 1
    with relayed(cluster, key) as first:
        assert len(follower.gate.callers()) == 1
        first.send(m.Ping(), Deadline.after(WAIT_S), request_id=1)
        first.receive(Deadline.after(WAIT_S))
        with relayed(cluster, key) as second:
            assert first.wait_readable(Deadline.after(WAIT_S))
            second._stream.send(b"D", Deadline.after(WAIT_S))  # a request has begun
            (entry,) = follower.port._entries.values()
            wait_until(lambda: entry.eviction.idle_since_s() == float("inf"), WAIT_S, "the relay is busy")
            with pytest.raises(Overloaded):
                relayed(cluster, key)


def test_the_error_names_a_leader_that_no_route_reaches(cluster):
    leader = f"master m1 at {address(cluster, 'm1')}"
    close_port(cluster, "m1")
    with cluster.client(timeout_s=1) as client:
        error = wait_for_error(lambda: client.stat("/"), NoQuorum, "cannot reach the leader", leader)
    assert "no leader" not in error.message
    assert "start masters" not in error.message


@pytest.mark.parametrize("has_config", [True, False])
def test_status_is_degraded_and_names_a_relayed_leader(cluster, firewall, has_config):
    firewall.block()
    with cluster.client() as client:
        found = diagnose(observe(client, cluster.config if has_config else None, Extra.PINGS))
    assert found.verdict == "degraded"
    assert "master m1 is the leader, but cannot be reached from this machine" in found.problems
    assert not found.select({Code.NO_LEADER, Code.CONFIG_LACKS_LEADER})
    assert "m1" not in found.seen.pings


@pytest.mark.parametrize("has_config", [True, False])
def test_status_names_a_leader_that_no_route_reaches(cluster, has_config):
    close_port(cluster, "m1")
    with cluster.client(timeout_s=2) as client:
        found = diagnose(observe(client, cluster.config if has_config else None))
    assert "the leader, m1, responds neither directly nor through another master" in found.problems
    assert not found.select({Code.NO_LEADER, Code.CONFIG_LACKS_LEADER})
