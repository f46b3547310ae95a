"""Reads that were planned from the same outdated locations, such as the pieces of a stream, fail over only once."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from dfs import errors
from dfs.client import batch_reads
from dfs.client.plan import Located, ServerHealth
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.local_replicas import LocalReplicas
from dfs.client.rpc.connections import ChannelPool
from dfs.net.blocking.channel import Channel
from dfs.net.parts import LocatedExtent, ServerInfo
from dfs.testing.cluster import WAIT_S
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, info, loopback_servers
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.groups import store_member


@dataclass
class Scene:
    reader: ReplicaReader
    health: ServerHealth
    extent: LocatedExtent
    former: LoopbackChunkServer
    current: LoopbackChunkServer
    has_masters: bool = True
    lookups: int = 0

    def relocate(self, *_: object) -> tuple[LocatedExtent, tuple[ServerInfo, ...]]:
        self.lookups += 1
        if not self.has_masters:
            raise errors.NoQuorum("no leader")
        return self.extent, (info(self.current),)

    def read_thrice(self, *servers: LoopbackChunkServer) -> None:
        for _ in range(3):
            located, view = Located(0, 0, self.extent, tuple(map(info, servers))), memoryview(bytearray(4))
            self.reader.read_range(located, 0, view, relocate=self.relocate, path="/f")
            assert view == b"data"


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[Scene]:
    with loopback_servers(tmp_path, "former", "current") as (former, current), closing(ChannelPool(KEY)) as pool:
        it, health = store_member(current, b"data"), ServerHealth(WAIT_S)
        reader = ReplicaReader(pool, health, LocalReplicas(KEY, is_used=False), WAIT_S, is_hedged=False)
        yield Scene(reader, health, LocatedExtent(it.handle, 0, 4, 4, it.crc, it.token, (0,)), former, current)


def test_failed_home_is_tried_once(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scene.former.service, "handle", Channel.close)
    scene.read_thrice(scene.former)
    assert scene.former.connections == 1


def test_former_decoder_is_tried_once(scene: Scene) -> None:
    scene.read_thrice(scene.former)
    assert scene.former.service.meter.refused.values() == {"chunk_not_found": 1}


def test_trimmed_replica_is_tried_once(scene: Scene) -> None:
    scene.read_thrice(scene.former, scene.current)
    assert scene.former.service.meter.refused.values() == {"chunk_not_found": 1}
    assert not scene.lookups


def test_recovered_server_is_read_without_the_masters(scene: Scene) -> None:
    scene.health.failed(info(scene.current), float("inf"))
    scene.has_masters = False
    scene.read_thrice(scene.current)
    assert scene.lookups <= 1


def test_batch_waits_for_a_failed_server_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []

    def time_out(*arguments: object) -> None:
        attempts.append(arguments)
        raise errors.ConnectionFailed("the server sent nothing")

    monkeypatch.setattr(batch_reads, "read_run", time_out)
    monkeypatch.setattr(batch_reads, "CONCURRENT_READS", 1)
    monkeypatch.setattr("dfs.client.unpacking.SKIP_FACTOR", 10**9)
    files = {f"/{number}": bytes([number]) * 100_000 for number in range(3)}
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as cluster, cluster.client() as client:
        for path, data in files.items():
            client.put(data, path)
        assert dict(client.read_many(files)) == files
    assert len(attempts) == 1
