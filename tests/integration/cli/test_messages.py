"""Errors and reports name what the user typed, use the units of the other commands, and warn about surprises."""

from dataclasses import replace
from unittest import mock

import msgspec
import pytest

from dfs.net.messages.compaction import SpaceUsage
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long


@pytest.fixture
def client(tmp_path):
    with MemoryCluster(tmp_path) as cluster, cluster.client() as made:
        made.put(bytes(102_400), "/data/f", parents=True)
        yield made


@pytest.mark.parametrize("command", ["ls", "du"])
def test_the_error_for_a_dangling_link_names_the_link(client, command):
    dfs = Dfs(client)
    dfs("ln", "-s", "gone", "/data/link")
    result = dfs._run((command, "data/link"))
    assert result.exit_code == 3
    assert "'data/link' is a dangling symbolic link" in result.stderr
    assert "gone" in result.stderr
    assert "link" not in dfs.error(command, "/data/gone")


def test_quota_errors_use_the_units_of_quota_set(client, tmp_path):
    dfs = Dfs(client)
    assert b"400.0 KiB" in dfs("quota", "set", "/data", "--bytes", "400K")
    (tmp_path / "large").write_bytes(bytes(2 << 20))
    for command in (("cp", "/data/f"), ("put", str(tmp_path / "large"))):
        error = dfs.error(*command, "/data/g")
        assert "is 400.0 KiB" in error
        assert "300.0 KiB are used" in error


def test_a_key_file_with_loopback_addresses_comes_with_a_warning(client, tmp_path):
    output = "--output", str(tmp_path / "key"), "--force"
    result = Dfs(client)._run(("key", "create", "alice", "--path", "/data", "--rights", "read", *output))
    assert "only on this machine" in result.stderr
    assert "only on this machine" not in result.stdout
    remote = replace(client.keys.key_file(next(iter(client.keys.list()))), masters=("m1.example:7401",))
    with mock.patch.object(type(client.keys), "key_file", return_value=remote):
        result = Dfs(client)._run(("key", "rotate", "alice", *output))
    assert (result.exit_code, result.stderr) == (0, "")


def test_df_explains_unlinked_files(client):
    status = client.cluster_status()
    space = msgspec.structs.replace(status.space, unlinked_count=2)
    compaction = msgspec.structs.replace(status.compaction, usage=SpaceUsage(1, 2, 3, 4))
    status = msgspec.structs.replace(status, space=space, compaction=compaction)
    with mock.patch.object(client, "cluster_status", return_value=status):
        shown = " ".join(Dfs(client)("df").decode().split())
    assert "2 deleted entries, freed after about a minute unless open on a mount" in shown
    assert "in trash" not in shown
    assert "deleted files (trash and unlinked)" in shown


def test_key_ls_warns_about_keys_whose_secret_was_dropped(client):
    kept = client.keys.create("alice", "/data", "read")
    orphan = msgspec.structs.replace(kept, name="bob", secret_number=7)
    assert not Dfs(client)._run(("key", "ls")).stderr
    with mock.patch.object(type(client.keys), "list", return_value=[kept, orphan]):
        result = Dfs(client)._run(("key", "ls"))
    assert result.exit_code == 0
    assert "the secret of bob is not in the secret file" in result.stderr
