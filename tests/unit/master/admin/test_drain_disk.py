"""`dfs admin drain-disk`, from the command through the leader to a chunk server."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from dfs.testing.replicas import put
from tests.support.in_process.backups import BackupCluster
from tests.support.in_process.commands import Dfs
from tests.support.in_process.draining import DrainingServer


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[DrainingServer]:
    """Two disks, of which the first holds one replica."""
    with closing(DrainingServer(tmp_path / "a", tmp_path / "b")) as disks:
        put(disks.store, bytes(2048))
        yield disks


@pytest.fixture
def cluster(tmp_path: Path, disks: DrainingServer) -> Iterator[BackupCluster]:
    with BackupCluster(tmp_path) as cluster:
        cluster.chunk_server("c1").service.drain = disks.drain
        yield cluster


def test_drain_is_planned_cancelled_and_awaited_across_a_leader_change(
    cluster: BackupCluster, disks: DrainingServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with cluster.client() as client:
        dfs, command = Dfs(client), ("admin", "drain-disk", "c1", str(disks.path))
        assert b"1 replica (2.0 KiB) to move" in dfs(*command, "--plan")
        assert disks.run().state == "ok"
        assert b"is draining" in dfs(*command)
        assert b"stays in service" in dfs(*command, "--cancel")
        assert disks.run().state == "ok"
        steps = iter([lambda: cluster.lead("m2"), disks.run])
        monkeypatch.setattr("dfs.cli.admin.disks.sleep", lambda _: next(steps)())
        result = json.loads(dfs(*command, "--wait", "--json"))
        assert (result["state"], result["left_count"]) == ("drained", 0)
        assert b"safe to remove" in dfs(*command)


def test_drain_without_room_is_refused_unless_another_server_can_take_the_chunks(
    cluster: BackupCluster, disks: DrainingServer, tmp_path: Path
) -> None:
    disks.free[tmp_path / "b"] = 0
    cluster.put("/everywhere")
    with cluster.client() as client:
        dfs, command = Dfs(client), ("admin", "drain-disk", "c1", str(disks.path))
        assert "add a disk or a server first" in dfs.error(*command)
        assert disks.run().state == "ok"
        server_id = cluster.chunk_server("c1").store.server_id
        cluster.free["c2"] = 0
        cluster.pass_time(0)
        cluster.put("/not on c2")
        assert len(cluster.leader.state.parts.chunks.sets_on(server_id)) == 2
        cluster.free.clear()
        cluster.pass_time(0)
        assert b"the rest to other servers" in dfs(*command)
