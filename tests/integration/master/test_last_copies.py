"""A real cluster keeps possible last copies of data: damaged replicas, and chunks that rolled-back masters lack."""

import json
import os

import pytest

from dfs.chunk.storage.marks import MARK_FILE
from dfs.testing.cluster import ClusterUnderTest, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]
WAIT_S = 60.0
DATA = os.urandom(400_000)
SETTINGS = {"garbage_grace": "1 s", "scrub_period": "0 s", "heartbeat_interval": "0.2 s", "replication": "2"}


@pytest.mark.guarantee("Damaged replicas are kept and used")
def test_damage_is_told_from_loss_and_repaired_block_by_block() -> None:
    with ClusterUnderTest(masters=1, chunk_servers=2, settings=SETTINGS) as cluster, cluster.client() as client:
        for path, places in (("/repairable", (0.1, 0.9)), ("/damaged", (0.0, 0.0))):
            client.put(DATA, path)
            for name, place in zip(("c1", "c2"), places, strict=True):
                next(it for it in cluster.replicas(name) if it.data() == DATA).damage(place)
        assert cluster.run_cli("fsck", "--verify").returncode == 7

        def is_salvaged() -> bool:
            status = client.cluster_status()
            if not status.healing.copied_count:  # the counts below also match while only one chunk is reported
                return False
            counts = [server.disks[0].quarantined_count for server in status.servers]
            return (counts, status.healing.damaged_count, status.healing.salvage_count) == ([1, 1], 1, 1)

        wait_until(is_salvaged, WAIT_S, "one chunk is rebuilt, and only the damaged replicas of the other remain")
        assert b"".join(client.read("/repairable")) == DATA
        assert b"".join(client.read("/damaged", offset=65536)) == DATA[65536:]
        report = json.loads(cluster.run_cli("fsck", "--json").stdout)
        summary, (file,) = report["summary"], report["files"]
        assert (summary["damaged_chunks"], summary["missing_chunks"], summary["bad_file_count"]) == (1, 1, 1)
        assert file["problems"] == file["chunks"][0]["problems"] == ["missing", "damaged", "corrupt"]
        status = str(cluster.run_cli("status").stdout)
        assert "1 chunk with only damaged replicas" in status
        assert "without any live replica" not in status
        assert "DAMAGED: no intact replica" in str(cluster.run_cli("explain", "/damaged").stdout)


@pytest.mark.guarantee("Damaged replicas are kept and used")
def test_surplus_replica_is_kept_if_the_remaining_one_is_corrupt() -> None:
    with ClusterUnderTest(masters=1, chunk_servers=2, settings=SETTINGS) as cluster, cluster.client() as client:
        client.put(DATA, "/f")
        for name, place in (("c1", 0.1), ("c2", 0.9)):
            cluster.replicas(name)[0].damage(place)
        client.set_replication("/f", 1)

        def is_repaired() -> bool:
            try:
                return [replica.data() for name in ("c1", "c2") for replica in cluster.replicas(name)] == [DATA]
            except FileNotFoundError:  # a replica was deleted after it was listed
                return False

        wait_until(is_repaired, WAIT_S, "one intact replica remains")


@pytest.mark.guarantee("A rollback of the masters deletes nothing")
def test_rollback_is_reported_until_it_is_accepted() -> None:
    with ClusterUnderTest(masters=1, chunk_servers=2, settings=SETTINGS) as cluster, cluster.client() as client:
        state, mark = cluster.config.masters[0].data_dir, cluster.config.chunk_servers[0].data_dirs[0] / MARK_FILE
        client.put(DATA, "/old")
        wait_until(lambda: mark.exists() and bool(mark.read_bytes()), WAIT_S, "the chunk server stores a mark")
        cluster.stop("m1")
        image = {path: path.read_bytes() for path in state.rglob("*") if path.is_file()}
        old_epoch = json.loads(mark.read_bytes())[0]
        cluster.restart("m1")
        client.put(DATA, "/new")
        wait_until(lambda: json.loads(mark.read_bytes())[0] != old_epoch, WAIT_S, "the mark of the new leader")
        for name in cluster.names():
            cluster.stop(name)
        for path in {path for path in state.rglob("*") if path.is_file()} - image.keys():
            path.unlink()
        for path, content in image.items():
            path.write_bytes(content)
        cluster.up()
        wait_until(lambda: client.cluster_status().rollback is not None, WAIT_S, "the leader records the rollback")
        for command in ("status", "doctor"):
            result = cluster.run_cli(command)
            assert result.returncode != 0
            assert "the masters went back in time" in str(result.stdout)
            assert "accept-rollback" in str(result.stdout)
        assert "accepted" in str(cluster.run_cli("admin", "accept-rollback").stdout)
        assert client.cluster_status().rollback is None
        assert len(cluster.replicas("c1")) == 2
