"""`status`, `df`, `fsck` and `doctor` name what is unprotected, and show no figure that they do not have."""

import json

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.master.files.schedules import Failure
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path) as made:
        yield made


@pytest.fixture
def admin(cluster):
    with cluster.client() as made:
        made.put(bytes(100_000), "/data/f", parents=True)
        yield made


def test_a_failing_schedule_is_degraded(cluster, admin):
    dfs = Dfs(admin)
    dfs("snapshot", "schedule", "set", "/data", "--hourly", "1")
    assert dfs("status").startswith(b"healthy\n")
    cluster.masters[0].schedules._failures[admin.stat("/data").inode, "hourly"] = Failure("a path is too long", 0.0)
    result = dfs._run(("status",))
    assert result.exit_code == 1
    assert result.stdout.startswith("degraded: the hourly snapshot of '/data' cannot be taken: a path is too long")


def test_one_copy_is_named_with_its_remedy_and_changes_no_exit_code(admin):
    dfs = Dfs(admin)
    assert b"protection: all data survives the loss of 2 servers" in dfs("status")
    admin.put(bytes(100_000), "/data/single", replication=1)
    verdict, note, *_ = dfs("status").decode().splitlines()
    assert (verdict, "only one copy" in note, "dfs setrep -R 3" in note) == ("healthy", True, True)
    result = dfs._run(("fsck", "/"))
    assert (result.exit_code, "1 file has only one copy: /data/single" in result.stderr) == (0, True)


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
