"""Peers without the cluster secret cannot connect or cause harm on any port of a real cluster."""

import contextlib
import os
import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dfs.errors import AuthenticationFailed, DfsError, Unsupported
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.local import LocalChannel
from dfs.net.messages import Message, Ping
from dfs.net.security.auth import ClusterKey
from dfs.rules.addresses import split_address
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import ClusterUnderTest

pytestmark = [pytest.mark.long, pytest.mark.guarantee("All peers are authenticated"), pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path_factory.mktemp("hostile")) as running:
        yield running


def ports(cluster: ClusterUnderTest) -> list[str]:
    config = cluster.config
    return [
        *(master.address for master in config.masters),
        *(master.raft_address for master in config.masters),
        *(server.address for server in config.chunk_servers),
    ]


def assert_unharmed(cluster: ClusterUnderTest, name: str) -> None:
    with cluster.client() as client:
        client.make_directory(f"/{name}")
        assert client.exists(f"/{name}")


def attack(cluster: ClusterUnderTest, payload: bytes) -> None:
    """Send `payload` to every port concurrently, then read until the connection closes or times out."""

    def send(address: str) -> None:
        with socket.create_connection(split_address(address), timeout=60) as sock:
            sock.settimeout(2)
            try:
                sock.sendall(payload)
                while sock.recv(65536):
                    pass
            except OSError:
                pass

    addresses = ports(cluster)
    with ThreadPoolExecutor(len(addresses)) as threads:
        list(threads.map(send, addresses))


def test_wrong_secret_is_refused_on_every_port_with_advice(cluster: ClusterUnderTest) -> None:
    key = ClusterKey.from_secret(b"not the secret of this cluster!!", cluster.config.name)
    for address in [*(m.address for m in cluster.config.masters), *(c.address for c in cluster.config.chunk_servers)]:
        with pytest.raises(AuthenticationFailed, match="secret"):
            Channel.connect(address, key, Deadline.after(60))
    assert_unharmed(cluster, "after-wrong-secret")


def test_refused_peers_are_logged(cluster: ClusterUnderTest) -> None:
    key = ClusterKey.from_secret(b"not the secret of this cluster!!", cluster.config.name)
    with pytest.raises(DfsError):
        Channel.connect(cluster.config.masters[0].address, key, Deadline.after(60))
    assert "127.0.0.1" in cluster.log_of(cluster.config.masters[0].name)


@pytest.mark.parametrize("size", [1, 36, 4096, 1 << 20])
def test_random_bytes_on_any_port_are_harmless(cluster: ClusterUnderTest, size: int) -> None:
    attack(cluster, os.urandom(size))
    assert_unharmed(cluster, f"after-random-{size}")


def test_oversized_lengths_are_refused_before_they_are_buffered(cluster: ClusterUnderTest) -> None:
    huge = struct.pack("<4sBBHQIIII", b"DFSf", 1, 0, 0x100, 1, 0, 0xFFFFFFFF, 0xFFFFFFFF, 0) + bytes(4)
    attack(cluster, huge + bytes(1 << 16))
    assert_unharmed(cluster, "after-oversized")


@pytest.mark.guarantee("Idle connections cannot starve other peers")
def test_idle_connections_do_not_block_other_clients(cluster: ClusterUnderTest) -> None:
    silent = [socket.create_connection(split_address(a), timeout=60) for a in ports(cluster) for _ in range(30)]
    try:
        assert_unharmed(cluster, "beside-silent")
        key = ClusterKey.load(cluster.config.secret_file, cluster.config.name)
        for address in (cluster.config.masters[0].address, cluster.config.chunk_servers[0].address):
            channel = Channel.connect(address, key, Deadline.after(60))
            channel.call(Ping(), Deadline.after(60))
            channel.close()
    finally:
        for sock in silent:
            sock.close()


class OfANewerVersion(Message, frozen=True, array_like=True):
    """A request type that this version does not know."""

    type_code = 0x7FF1
    path: str


def test_unknown_request_gets_unsupported_on_every_port_and_local_socket(cluster: ClusterUnderTest) -> None:
    key = ClusterKey.load(cluster.config.secret_file, cluster.config.name)
    with cluster.client() as client:
        server_ids = [server.info.server_id for server in client.cluster_status().servers]
    config = cluster.config
    with contextlib.ExitStack() as stack:
        channels = [
            stack.enter_context(Channel.connect(address, key, Deadline.after(60)))
            for address in [*(m.address for m in config.masters), *(c.address for c in config.chunk_servers)]
        ]
        channels += [stack.enter_context(LocalChannel.enter(door, key, Deadline.after(60))) for door in server_ids]
        for channel in channels:
            for _ in range(2):  # the connection stays usable
                with pytest.raises(Unsupported, match="0x7ff1"):
                    channel.call(OfANewerVersion("/"), Deadline.after(60))
    assert len(channels) == len(config.masters) + 2 * len(config.chunk_servers)


def test_daemons_listen_on_the_configured_address_only(cluster: ClusterUnderTest) -> None:
    """In /proc/net/tcp, all listening sockets of the cluster must be bound to 127.0.0.1."""
    wanted = {split_address(address)[1] for address in ports(cluster)}
    seen: set[int] = set()
    for table in (Path("/proc/net/tcp"), Path("/proc/net/tcp6")):
        for line in table.read_text().splitlines()[1:]:
            fields = line.split()
            host, port = fields[1].split(":")
            if fields[3] == "0A" and int(port, 16) in wanted:
                assert host == "0100007F", line
                seen.add(int(port, 16))
    assert seen == wanted
