"""A probe tells a closed port from a path that drops large messages, from the leader and from a client."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.admin.local.ports import free_ports
from dfs.chunk.serving.service import ChunkService
from dfs.client import ClusterAccess, DfsClient
from dfs.master.connections import Connections
from dfs.master.healing.probes import probe
from dfs.net.messages import Message, Ping, Pong, encode
from dfs.net.probes import CONNECTION, LARGE_PACKETS
from dfs.net.security.auth import ClusterKey
from dfs.system.files import Sync, publish_file
from dfs.testing.cluster import wait_until
from tests.support.in_process.chunk_server import KEY, loopback_servers

pytestmark = pytest.mark.long

Probe = Callable[[str, float], str]
PASSED_SIZE_MAX = 9000  # bytes in a jumbo frame


@pytest.fixture(params=["leader", "client"])
def send(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Probe]:
    if request.param == "leader":
        yield lambda address, timeout_s: asyncio.run(probe(Connections(KEY), address, timeout_s))
        return
    publish_file(tmp_path / "secret", b"0" * 64, Sync.FULL)
    with DfsClient(ClusterAccess("test", (f"127.0.0.1:{free_ports(1)[0]}",), tmp_path / "secret")) as client:
        yield lambda address, timeout_s: client.inspection.probe({"c1": address}, timeout_s).get("c1", "")


def test_only_a_running_server_passes(send: Probe, tmp_path: Path) -> None:
    with loopback_servers(tmp_path, "c1") as (server,):
        assert send(server.address, 20) == ""
    assert send(server.address, 20) == CONNECTION


@pytest.mark.parametrize("lost", [Ping, Pong])
def test_loss_of_large_messages_is_found_in_both_directions(
    send: Probe, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lost: type[Message]
) -> None:
    is_over, reply_to = threading.Event(), ChunkService._reply

    def lossy(service: ChunkService, request: Message) -> Message:
        reply = reply_to(service, request)
        if any(isinstance(it, lost) and len(encode(it)) > PASSED_SIZE_MAX for it in (request, reply)):
            is_over.wait()
        return reply

    monkeypatch.setattr(ChunkService, "_reply", lossy)
    with loopback_servers(tmp_path, "c1") as (server,):
        try:
            wait_until(lambda: send(server.address, 0.3) == LARGE_PACKETS, 60, "only the padded ping times out")
        finally:
            is_over.set()


def test_server_that_rejects_the_secret_is_not_unreachable(tmp_path: Path) -> None:
    with loopback_servers(tmp_path, "c1") as (server,):
        assert asyncio.run(probe(Connections(ClusterKey.from_secret(b"1" * 64, "test")), server.address, 20)) == ""
