"""Where compaction, pins, draining and conversions meet, on an in-process cluster."""

import io
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.errors import NotEnoughServers
from dfs.master.backup.offline_exports import REQUEST_FILE, request_pin, send_request
from dfs.master.cluster_clock import ClusterClock
from dfs.master.compaction.compactor import Compactor
from dfs.master.state.commands import (
    ChangeReplicas,
    HoldFile,
    KeepNewerCopies,
    RecordRollback,
    ReplicaChange,
)
from dfs.master.state.queries.files import extent_window, regular_file
from dfs.net import messages as m
from tests.support.in_process.backups import BackupCluster
from tests.support.in_process.cluster import CAPACITY
from tests.support.in_process.compaction import after_copy

pytestmark = pytest.mark.long

GRACE_S = 600


@pytest.fixture(autouse=True)
def without_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _: None)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[BackupCluster]:
    with BackupCluster(tmp_path, compaction_min_gain=1, compaction_rate=0) as running:
        yield running


@pytest.fixture
def client(cluster: BackupCluster) -> Iterator[DfsClient]:
    with cluster.client() as connected:
        yield connected


def mostly_dead(client: DfsClient, replication: int = 3) -> None:
    client.put(os.urandom(200_000), "/f", replication=replication)
    client.truncate("/f", 50_000)


def compactor(cluster: BackupCluster) -> Compactor:
    found = cluster.leader.compactor
    found._due_s = 0  # skip the pause after a survey
    return found


def compacts(cluster: BackupCluster) -> bool:
    """Run a background pass; return whether it moved `/f`."""
    before = regular_file(cluster.leader.state.parts, "/f").extents
    cluster.run(compactor(cluster).run_once())
    return regular_file(cluster.leader.state.parts, "/f").extents != before


def test_locate_by_extent_index_holds_no_file_and_a_stored_hold_delays_no_compaction(
    cluster: BackupCluster, client: DfsClient
) -> None:
    mostly_dead(client)
    status = client._ask(m.Locate("/f", takes_inline=True, knows_holes=True), m.LocateReply).status
    assert not cluster.leader.state.parts.holds
    hold = HoldFile(status.inode, status.version, cluster.clock.wall_ms() + 86_400_000)
    cluster.run(cluster.leader.leadership.propose_or_raise(hold))
    assert compacts(cluster)


@pytest.mark.guarantee("A recent export stays readable")
def test_conversion_waits_for_a_confirmed_clock_and_pins_earlier_exports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("dfs.master.conversion.LEVEL_PREVIOUS", 2)
        cluster = BackupCluster(tmp_path, level=2, compaction_min_gain=1)
        with cluster.client() as client:
            mostly_dead(client)
    with cluster, cluster.client() as client:
        cluster.clock.advance(2 * cluster.config.export_keep_s)  # the cluster is stopped for longer than the pin lasts
        with monkeypatch.context() as patch:
            patch.setattr(ClusterClock, "is_trusted", False)
            cluster.run(cluster.leader.conversion.run_once())
            assert cluster.leader.state.level == 2
        cluster.run(cluster.leader.conversion.run_once())
        cluster.pass_time(1)
        assert client.repack("/").chunk_count == 1
        cluster.pass_time(GRACE_S + 1)
        assert cluster.replica_count() == 6
        cluster.pass_time(cluster.config.export_keep_s)
        cluster.pass_time(1)
        assert cluster.replica_count() == 3


@pytest.mark.guarantee("A recent export stays readable")
def test_export_of_a_stopped_master_is_pinned_when_it_starts(cluster: BackupCluster, tmp_path: Path) -> None:
    cluster.put("/f")
    follower, data_dir = cluster.master("m2"), tmp_path / "stopped"
    (data_dir / REQUEST_FILE).parent.mkdir(parents=True)
    request_pin(follower.state, data_dir, cluster.clock.wall_ms())
    cluster.delete("/f")
    cluster.run(send_request(data_dir, follower.leadership, follower.connections))
    cluster.pass_time(GRACE_S + 1)
    assert (cluster.replica_count(), (data_dir / REQUEST_FILE).exists()) == (3, False)
    cluster.pass_time(cluster.config.export_keep_s)
    assert cluster.replica_count() == 0


@pytest.mark.guarantee("A recent export stays readable")
def test_full_cluster_keeps_the_pin_of_an_export_that_is_the_only_copy_of_the_metadata(tmp_path: Path) -> None:
    with BackupCluster(tmp_path, backup_interval_s=0.0) as cluster, cluster.client() as client:
        cluster.put("/f", 262_144)
        client.admin.fetch_state(io.BytesIO())
        cluster.delete("/f")
        cluster.free = dict.fromkeys(("c1", "c2", "c3"), 0)
        for _ in range(3):
            cluster.pass_time(60)
        assert cluster.replica_count() == 3
        object.__setattr__(cluster.leader.leadership.config, "export_keep_s", 0.0)
        cluster.pass_time(1)
        assert cluster.replica_count() == 0


@pytest.mark.guarantee("Compaction is invisible")
def test_compaction_does_not_reduce_data_to_one_replica_while_servers_are_down(
    cluster: BackupCluster, client: DfsClient
) -> None:
    mostly_dead(client)
    cluster.down = {"c1", "c2"}
    cluster.pass_time(11, runs_backups=False)
    with pytest.raises(NotEnoughServers):
        compacts(cluster)


def test_compaction_does_not_undo_replication_that_was_raised_during_the_copy(
    cluster: BackupCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    mostly_dead(client, replication=1)
    state = cluster.leader.state
    (old,) = extent_window(state.parts, "/f", 0, 1, 0).extents

    def replicate() -> None:
        client.set_replication("/f", 3)
        chunk = state.parts.chunks.view(old.handle)
        assert chunk is not None
        for server in state.parts.servers.all():
            change = ReplicaChange(old.handle, True, chunk.length, chunk.crc)
            cluster.run(cluster.leader.leadership.propose_or_raise(ChangeReplicas(server.server_id, (change,))))

    after_copy(monkeypatch, replicate)
    assert not compacts(cluster)


@pytest.mark.parametrize("command", [RecordRollback("c1", 1, 99), KeepNewerCopies((m.NewerCopy("an export", 1),))])
def test_no_background_compaction_after_a_rollback(
    cluster: BackupCluster, client: DfsClient, command: m.Message
) -> None:
    mostly_dead(client)
    cluster.run(cluster.leader.leadership.propose_or_raise(command))
    assert not compacts(cluster)


@pytest.mark.guarantee("Decommissioning is safe")
@pytest.mark.parametrize("pin", ["backup", "export", "copy of the backup"])
def test_server_is_not_drained_while_a_backup_or_export_depends_on_it(tmp_path: Path, pin: str) -> None:
    def mode() -> str:
        for _ in range(3):
            cluster.pass_time(1, runs_backups=False)
        return client.servers.decommission(name).mode

    with BackupCluster(tmp_path, chunk_servers=4) as cluster, cluster.client() as client:
        client.put(os.urandom(100_000), "/f", replication=1)
        name = next(server.name for server in cluster.chunk_servers if server.store.handles())
        if pin == "copy of the backup":
            cluster.delete("/f")
        client.admin.fetch_state(io.BytesIO()) if pin == "export" else cluster.take_backup()
        if pin == "copy of the backup":
            name = min(cluster.stored_backups())
        else:
            cluster.delete("/f")
        client.servers.decommission(name)
        assert mode() == "draining"
        for _ in range(3):
            cluster.pass_time(3)
        if pin == "export":
            assert mode() == "draining"
            cluster.pass_time(cluster.config.export_keep_s)
            cluster.pass_time(3)
            cluster.pass_time(3)
        assert mode() == "drained"


def test_grace_period_shrinks_gradually_as_a_server_fills(cluster: BackupCluster) -> None:
    cluster.put("/f")
    cluster.delete("/f")
    watermark = min(CAPACITY // 10, 16 << 30)
    cluster.free = {"c1": watermark // 2, "c2": watermark * 3 // 4, "c3": watermark}
    for seconds, counts in ((3, [0, 1, 1]), (GRACE_S / 2, [0, 0, 1]), (GRACE_S / 2, [0, 0, 0])):
        cluster.pass_time(seconds, runs_backups=False)
        assert [len(server.store.handles()) for server in cluster.chunk_servers] == counts
