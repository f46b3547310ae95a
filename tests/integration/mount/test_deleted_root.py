"""A mount whose directory is deleted gives an error, and continues with the next directory at its path."""

import errno
import os
from collections.abc import Callable, Iterator

import pytest

from dfs.client import DfsClient
from dfs.mount.fuse import protocol as k
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import MANUAL_FEED, Machine
from tests.support.mount.requests import errno_of, names, stat

pytestmark = pytest.mark.long

DELETIONS: dict[str, Callable[[DfsClient, str], object]] = {
    "into the trash": lambda client, path: client.delete(path, recursive=True),
    "for good": lambda client, path: client.delete(path, recursive=True, skip_trash=True),
    "with its parent": lambda client, path: client.delete(os.path.dirname(path), recursive=True),  # noqa: PTH120
}


@pytest.fixture
def path(other: DfsClient, request: pytest.FixtureRequest) -> str:
    other.put(b"", f"/{request.node.name}/inbox/old", parents=True)
    return f"/{request.node.name}/inbox"


@pytest.fixture
def here(cluster: MemoryCluster, path: str) -> Iterator[Machine]:
    machine = Machine(cluster, path=path, features=MANUAL_FEED)
    yield machine
    machine.end()


def listing_request(machine: Machine) -> k.ReadDirectory:
    return k.ReadDirectory(k.node_of(machine.ask(k.OpenDirectory(0))), 0, 4096, is_plus=True)


@pytest.mark.parametrize("how", DELETIONS)
def test_a_deleted_root_is_stale_until_it_is_replaced(here: Machine, other: DfsClient, path: str, how: str) -> None:
    DELETIONS[how](other, path)
    assert errno_of(here, listing_request(here)) == errno_of(here, k.Lookup("new")) == errno.ESTALE
    assert here.ask(k.GetAttributes(0, 0))[:12] == bytes(12), "the kernel must not cache the attributes"
    other.put(b"", f"{path}/new", parents=True)
    assert errno_of(here, k.Lookup("new")) == errno.ESTALE, "the kernel has not checked the new permissions"
    assert stat(here, k.ROOT)["inode"] == other.stat(path).inode
    assert [name for name, _ in names(here.ask(listing_request(here)))] == [".", "..", "new"]


def test_the_kernel_never_caches_an_empty_root(cluster: MemoryCluster, other: DfsClient, path: str) -> None:
    other.delete(f"{path}/old")
    machine = Machine(cluster, path=path, has_close_to_open=False)
    try:
        request = listing_request(machine)
        machine.ask(request)
        machine.notifications.clear()
        assert not machine.ask(request._replace(offset=2))
        assert b"".join(k.invalidate_inode(k.ROOT, with_pages=True)) in machine.notifications
    finally:
        machine.end()


def test_a_mounted_snapshot_is_stale_once_it_is_deleted(cluster: MemoryCluster, other: DfsClient, path: str) -> None:
    other.snapshots.create(path, "monday")
    machine = Machine(cluster, path=f"{path}/.snapshot/monday", features=MANUAL_FEED)
    try:
        assert stat(machine, k.ROOT)["links"]
        assert not machine.look("absent")
        other.snapshots.remove(path, "monday")
        assert errno_of(machine, listing_request(machine)) == errno.ESTALE
    finally:
        machine.end()
