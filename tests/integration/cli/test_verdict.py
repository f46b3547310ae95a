"""`status`, `df`, `fsck` and `doctor` name what is unprotected, and show no figure that they do not have."""

import dataclasses
import json
import re
from unittest.mock import Mock

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.errors import AccessDenied, NoQuorum, ReadOnly
from dfs.health.observation import Observation
from dfs.master.files.schedules import Failure
from dfs.master.metrics import findings_family
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path) as made:
        yield made


@pytest.fixture
def admin(cluster):
    with cluster.client() as made:
        made.put(bytes(100_000), "/data/f", parents=True)
        yield made


def unwrapped(text):
    return " ".join(text.split())


def test_a_failing_schedule_is_degraded(cluster, admin):
    dfs = Dfs(admin)
    dfs("snapshot", "schedule", "set", "/data", "--hourly", "1")
    assert dfs("status").startswith(b"healthy\n")
    cluster.masters[0].schedules._failures[admin.stat("/data").inode, "hourly"] = Failure("a path is too long", 0.0)
    result = dfs._run(("status",))
    assert result.exit_code == 1
    assert result.stdout.startswith("degraded: the hourly snapshot of '/data' cannot be taken: a path is too long")


def test_all_commands_and_the_metrics_name_a_master_whose_disk_hangs(cluster, admin, monkeypatch):
    master, dfs = cluster.masters[0], Dfs(admin)
    status = master.log.status
    monkeypatch.setattr(master.log, "status", lambda: dataclasses.replace(status(), disk_wait_s=30.0))
    assert dfs._run(("status",)).stdout.startswith("degraded: the disk of master m1 hangs")
    assert "m1: its disk hangs" in dfs.error("admin", "masters")
    assert json.loads(dfs._run(("admin", "masters", "--json")).stdout)[0]["disk_wait_ms"] == 30_000
    (hanging,) = (
        it
        for it in findings_family(Observation([master.master_status.current()])).samples
        if it.labels["code"] == "master_disk_hanging"
    )
    assert hanging.value == 1


def test_one_copy_is_named_with_its_remedy_and_changes_no_exit_code(admin):
    dfs = Dfs(admin)
    assert re.search("protection: .*All data survives .* of 2 servers", unwrapped(dfs("status").decode()))
    admin.put(bytes(100_000), "/data/single", replication=1)
    verdict, note, *_ = dfs("status").decode().splitlines()
    assert (verdict, "only one copy" in note, "dfs setrep -R 3" in note) == ("healthy", True, True)
    result = dfs._run(("fsck", "/"))
    assert (result.exit_code, "1 file has only one copy: /data/single" in result.stderr) == (0, True)


def keep_single_copies(admin):
    """Leave data with one copy in a snapshot and in the trash, but in no live file."""
    admin.put(bytes(100_000), "/data/old", replication=1)
    admin.snapshots.create("/data", "s")
    admin.put(bytes(100_000), "/data/old", overwrite=True)
    admin.put(bytes(100_000), "/data/deleted", replication=1)
    admin.delete("/data/deleted")


def test_printed_remedy_covers_snapshots_and_the_trash(admin):
    dfs = Dfs(admin)
    keep_single_copies(admin)
    assert "2 chunks of snapshots or deleted files have only one copy" in unwrapped(dfs._run(("fsck", "/")).stderr)
    dfs("setrep", "-R", "3", "/")
    assert admin.cluster_status().protection.single_copy_count == 2, "an irreversible change needs the option"
    (remedy,) = re.findall("`dfs (setrep.*?)`", unwrapped(dfs("status").decode()))
    admin.put_many({"/data/low": b"", "/data/high": b""}, replication=1)
    admin.set_replication("/data/high", 4)
    dfs(*remedy.split())
    assert [admin.stat(f"/data/{name}").replication for name in ("low", "high")] == [3, 4]
    status = admin.cluster_status()
    assert (status.protection.single_copy_count, status.space.under_replicated) == (0, 2)
    result = dfs._run(("fsck", "/"))
    assert (result.exit_code, "`dfs fsck --snapshots` checks" in unwrapped(result.stderr)) == (0, True)
    assert "/data/.snapshot/s/old" in dfs._run(("fsck", "--snapshots", "/")).stdout
    assert "only be raised" in unwrapped(dfs.error("setrep", "1", "/data/.snapshot/s/old"))
    assert admin.set_replication("/data/.snapshot/s", 3, recursive=True) == 2


@pytest.mark.parametrize("path", ["/", "/data"])
def test_setrep_waits_for_the_replicas_of_snapshots(admin, monkeypatch, path):
    keep_single_copies(admin)
    sleep = Mock(side_effect=NoQuorum("waiting"))  # the servers of this cluster carry out no repairs
    monkeypatch.setattr("dfs.cli.files.attributes.time", Mock(sleep=sleep))
    assert "waiting" in Dfs(admin).error("setrep", "-R", "--retained", "--wait", "3", path)


def test_a_key_changes_the_factor_of_live_files_only(admin):
    keep_single_copies(admin)
    with admin.as_key(admin.keys.create("alice", "/data", "read,list,write,append")) as client:
        client.set_replication("/data", 3, recursive=True)
        with pytest.raises(AccessDenied, match="cluster secret"):
            client.set_replication("/data", 3, recursive=True, retained=True)
        with pytest.raises(ReadOnly):
            client.set_replication("/data/.snapshot/s/old", 3)
    assert admin.cluster_status().protection.single_copy_count == 2


@pytest.mark.parametrize("rights", ["read,list", "append"])
def test_a_key_is_told_what_was_not_checked(admin, tmp_path, rights):
    admin.keys.key_file(admin.keys.create("alice", "/data", rights)).write(tmp_path / "key")
    with DfsClient(ClusterAccess.from_key_file(tmp_path / "key")) as client:
        dfs = Dfs(client)
        text, status, df = dfs("status").decode(), json.loads(dfs("status", "--json")), json.loads(dfs("df", "--json"))
        assert b"garbage" not in dfs("df")
    assert text.startswith("healthy (not checked with an access key: the protection of the data")
    assert ("missing" in text, "1 file" in text) == (False, "list" in rights)
    assert ("snapshot schedules" in status["unchecked"]) == ("list" not in rights)
    withheld = (
        status["space"]["missing"],
        status["healing"]["waiting"]["none"],
        status["chunk_servers"][0]["chunk_count"],
    )
    assert {*withheld, df["garbage_stored_size"], status["backup"]["state"]} == {None}
    assert status["space"]["file_count"] == df["file_count"] == (1 if "list" in rights else None)


def test_the_parts_of_df_add_up_to_the_used_space(cluster, admin):
    for seen in cluster.masters[0].view._servers.values():
        seen.free -= 1 << 20
        seen.disks = ()
    df = json.loads(Dfs(admin)("df", "--json"))
    parts = [f"{name}_stored_size" for name in ("chunk", "garbage", "unclaimed", "surplus", "backup")]
    assert (
        sum(df[name] for name in (*parts, "quarantined_size", "reserved_size", "other_size")) == df["used"] == 3 << 20
    )


def test_retained_factors_can_be_raised_in_a_cluster_that_never_had_a_file(tmp_path):
    with MemoryCluster(tmp_path) as cluster, cluster.client() as admin:
        assert admin.set_replication("/", 3, recursive=True, retained=True) == 0
