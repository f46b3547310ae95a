"""Tests that the masters of a real cluster are added, removed and moved under load, and that everyone follows."""

import contextlib
import io
import json
from pathlib import Path

import pytest

from dfs.chunk.master_addresses import ADDRESS_FILE
from dfs.client import DfsClient
from dfs.errors import Conflict, DeadlineExceeded, NotFound
from dfs.net.address_file import load_addresses
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.member_cluster import Masters, content_of, roles, under_load
from tests.support.timeouts import PATIENT_ELECTIONS

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Masters change without an outage")]


def key_holder(key_file: Path) -> DfsClient:
    """Return a client of another user, who shares no stored addresses with the administrator."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DFS_SETTINGS", str(key_file.parent / "holder" / "metadata.json"))
        return DfsClient.connect(key_file=key_file)


@pytest.mark.full
@pytest.mark.timeout(600)
def test_all_masters_are_replaced_and_resized_under_load_without_a_failed_call(tmp_path: Path) -> None:
    settings = {"replication": "2", **PATIENT_ELECTIONS}  # the single master is joined by others
    with (
        ClusterUnderTest(tmp_path, masters=1, chunk_servers=2, settings=settings) as cluster,
        contextlib.closing(Masters(cluster)) as masters,
        cluster.client() as client,
    ):
        voters, key_file = ["m1"], tmp_path / "old.key"
        client.keys.key_file(client.keys.create("reader", "/", "read,list")).write(key_file)

        def add(name: str) -> None:
            found = client.admin.add_master(name, *(masters.addresses.get(name) or masters.start(name, *voters)))
            voters.append(name)
            assert [member.name for member in found.members if member.is_voter] == voters
            load.advance()

        def remove(name: str) -> None:
            voters.remove(name)
            assert [member.name for member in client.admin.remove_master(name).members] == voters
            load.advance()

        with under_load(cluster) as load:
            with pytest.raises(Conflict, match=r"lists only m1; add the \[master:m2\] section"):
                add("m2")
            masters.add_section("m2")
            for name in ("m2", "m3", "m4", "m5"):
                add(name)
            client.admin.transfer_leadership("m1")
            remove("m1")
            remove("m2")
            masters.runners["m2"].stop("m2")
            with key_holder(key_file) as holder:  # its file lists only m1, which redirects
                assert holder.exists(load.written[0])
            assert {one["name"] for one in masters.admin("masters")} == {"m3", "m4", "m5"}
            for new, old in (("a6", "m3"), ("a7", "m4"), ("a8", "m5")):
                add(new)
                remove(old)
            with key_holder(key_file) as holder:
                assert holder.exists(load.written[0])
            assert {one["name"] for one in masters.admin("masters")} == set(voters)
            for name in ("m1", "m3", "m4", "m5"):
                masters.runners[name].stop(name)

        wanted = tuple(masters.addresses[name][0] for name in voters)
        stored = cluster.config.chunk_server("c1").data_dirs[0] / ADDRESS_FILE
        wait_until(lambda: load_addresses(stored) == wanted, WAIT_S, "c1 has stored the addresses")
        cluster.kill("c2")
        cluster.restart("c1")  # its cluster.ini lists only m1 and m2
        cluster.restart("c2")
        with cluster.client() as restarted:
            restarted.put(io.BytesIO(content_of("/last-1")), "/last-1")
            load.check(restarted)
        with key_holder(key_file) as holder:
            assert holder.read_file("/last-1")[1] == content_of("/last-1")
        assert cluster.run_cli("admin", "repack", "/").returncode == 0  # runs in a worker process of the leader
        assert cluster.run_cli("admin", "masters", "--ini").stdout.decode().count("[master:a") == 3
        findings = json.loads(cluster.run_cli("doctor", "--json").stdout)["findings"]
        assert [one for one in findings if "lacks [master:a6]" in one["what"]], findings
        assert not [one for one in findings if one["level"].upper() == "FAIL" and "m1" in one["where"]], findings


@pytest.mark.timeout(300)
def test_commands_add_move_and_refuse(tmp_path: Path) -> None:
    with (
        ClusterUnderTest(tmp_path, masters=2, chunk_servers=1, settings={"replication": "1"}) as cluster,
        contextlib.closing(Masters(cluster)) as masters,
        cluster.client() as client,
    ):
        client.put(io.BytesIO(b"kept"), "/file")
        with pytest.raises(NotFound, match="the masters are m1, m2"):
            client.admin.remove_master("m9")
        with pytest.raises(Conflict, match="is c1, not master m3"):
            client.admin.add_master("m3", cluster.config.chunk_server("c1").address, masters.addresses["m1"][1])
        assert not list(Path.home().rglob("masters-*")), "nothing is stored until the membership changes"

        address, raft_address = masters.start("m3", "m1", "m2")
        added = masters.admin("add-master", "m3", "--address", address, "--raft-address", raft_address)
        assert [one["name"] for one in added["masters"] if one["is_voter"]] == ["m1", "m2", "m3"]
        assert client.admin.add_master("m3", address, raft_address).version == added["version"]
        refused = cluster.run_cli("admin", "masters", "--ini", "--json")
        assert (refused.returncode, refused.stdout) == (2, b"")

        masters.runners["m3"].stop("m3")
        wait_until(lambda: "raft_link_down" in cluster.log_of(cluster.leader()), WAIT_S, "the leader notices")
        refused = cluster.run_cli("admin", "remove-master", "m2")
        assert refused.returncode != 0
        assert "removing master m2 would lose the quorum" in refused.stderr.decode()

        moved = masters.start("m3", "m1", "m2")
        wait_until(lambda: "m3" in cluster.log_of("m3").partition(moved[0])[2], WAIT_S, "m3 has started")
        masters.admin("move-master", "m3", "--address", moved[0], "--raft-address", moved[1])
        wait_until(lambda: roles(client).get("m3") in ("follower", "leader"), WAIT_S, "m3 is found at its address")
        with pytest.raises(DeadlineExceeded, match="is running, but not at"):
            client.admin.move_master(cluster.leader(), address, raft_address, wait_s=0.1)
        cluster.kill("m1")
        client.put(io.BytesIO(b"with the moved master"), "/second")
        assert client.read_file("/file")[1] == b"kept"
