"""Tests of how clients and chunk servers remember the masters' addresses."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from dfs.chunk import master_addresses as chunk
from dfs.client.api.admin import ClusterAdmin
from dfs.client.plan import MASTERS_MAX
from dfs.client.rpc.master_addresses import MasterAddresses, address_file
from dfs.errors import ConnectionFailed
from dfs.net.messages import GetMasterStatusReply, MasterMember, MemberList
from dfs.net.parts import MasterStatus

OLD, NEW = ("a:1", "b:1"), ("c:1", "d:1")


def listed(version: int, addresses: tuple[str, ...]) -> MemberList:
    return MemberList(version, tuple(MasterMember(address[0], address, address + "0") for address in addresses))


def client() -> MasterAddresses:
    return MasterAddresses(OLD, address_file("demo", OLD))


def test_client_remembers_only_the_leaders_list_and_keeps_the_configured_addresses() -> None:
    idle, active = client(), client()
    active.learn(listed(9, NEW), is_leader=False)
    assert (active.current, client().current) == ((*OLD, *NEW), OLD)
    active.learn(listed(9, NEW), is_leader=True)
    assert (client().current, client().fallback()) == (NEW, OLD)
    assert idle.fallback() == NEW, "a client that was idle finds what another process has stored"
    assert MasterAddresses(OLD, address_file("other", OLD)).current == OLD


def test_master_that_restarts_at_its_configured_address_is_found_before_it_is_moved() -> None:
    members, running = listed(9, ("a:1", "b:2")), {"a:1": "leader"}

    def ask(address: str, *_) -> GetMasterStatusReply:
        if address not in running:
            raise ConnectionFailed("connection refused")
        status = MasterStatus(address[0], running[address], 1, 1, 1, "a", "1", 1.0)
        return GetMasterStatusReply(status, "demo", members)

    admin = ClusterAdmin(SimpleNamespace(known=client(), ask=ask), None, 60.0)
    assert [answer.address for answer in admin.masters()] == ["a:1", "b:2"]
    running["b:1"] = "follower"
    assert [answer.address for answer in admin.masters()] == ["a:1", "b:1"]


def test_client_forgets_the_list_when_the_cluster_is_restored_from_its_config() -> None:
    client().learn(listed(9, NEW), is_leader=True)
    client().learn(listed(0, OLD), is_leader=True)
    assert not address_file("demo", OLD).exists()


def test_client_with_an_outdated_config_keeps_the_masters_after_a_restore() -> None:
    client().learn(listed(9, NEW), is_leader=True)
    running = client()
    running.learn(listed(0, NEW), is_leader=True)
    assert (running.current, client().current) == (NEW, NEW)


def test_chunk_server_with_an_outdated_config_keeps_the_masters_after_a_restore(tmp_path: Path) -> None:
    known = chunk.MasterAddresses(OLD, lambda: [tmp_path])
    for addresses in (NEW, ()):
        known.learn(addresses)
        known.save()
    assert known.all == chunk.MasterAddresses(OLD, lambda: [tmp_path]).all == (*NEW, *OLD)


def test_client_keeps_following_redirects_at_the_limit() -> None:
    known = client()
    for number in range(3 * MASTERS_MAX):
        known.add([f"host{number}:1"])
        assert known.current[-1] == f"host{number}:1"
    assert (len(known.current), known.current[:2]) == (MASTERS_MAX, OLD)


@pytest.mark.parametrize("content", [b"", b"\xff", b'{"masters": 1}', b'{"masters": ["no port"]}'])
def test_damaged_address_file_is_ignored(content: bytes, tmp_path: Path) -> None:
    (tmp_path / chunk.ADDRESS_FILE).write_bytes(content)
    assert chunk.MasterAddresses(OLD, lambda: [tmp_path]).all == OLD


def test_chunk_server_saves_the_addresses_again_after_a_disk_error(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    known = chunk.MasterAddresses(OLD, lambda: [disk])
    known.learn(NEW)
    known.save()
    disk.mkdir()
    known.save()
    assert chunk.MasterAddresses(OLD, lambda: [disk]).all == (*NEW, *OLD)
