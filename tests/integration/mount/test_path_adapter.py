"""A mount works on a cluster at feature level 2, and switches to inodes when the upgrade is finished.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

import errno
import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace as with_fields

from dfs.client import DfsClient
from dfs.config import MIB
from dfs.master.state.commands import ExpireTrash
from dfs.mount.fuse import protocol as k
from dfs.mount.legacy.path_adapter import HIDDEN_PREFIX
from dfs.net import messages as m
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Server, begin
from tests.support.mount.machine import MANUAL_FEED, Machine
from tests.support.mount.remote_changes import entries, replace
from tests.support.mount.requests import errno_of, names, read, resolve, stat

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dfs.master.admin.upgrade.LEVEL", 2)
        running = MemoryCluster(tmp_path)
    with running:
        yield running


@pytest.fixture
def here(cluster: MemoryCluster) -> Iterator[Machine]:
    machine = Machine(cluster, features=MANUAL_FEED, memory_size=MIB)
    assert not machine.client.adapter.has_inodes
    yield machine
    machine.end()


def finish_upgrade(cluster: MemoryCluster) -> None:
    master = cluster.masters[0]
    cluster.run(master.upgrade.raise_level("a test"))
    while not master.state.parts.is_indexed:
        cluster.run(master.leadership.propose_or_raise(ExpireTrash(0)))


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_RDWR | os.O_APPEND])
@pytest.mark.parametrize("mover", ["this mount", "another client"])
@pytest.mark.parametrize("moved", ["d/f", "d"])
def test_a_write_follows_its_file(here: Machine, other: DfsClient, moved: str, mover: str, flags: int) -> None:
    other.put(b"old ", "/d/f", parents=True)
    handle = here.open(resolve(here, "d/f"), flags)
    here.write(handle, b"new", 4)
    if mover == "another client":
        other.rename(f"/{moved}", "/moved")
    else:
        here.ask(k.Rename(moved[-1], k.ROOT, "moved", 0), k.ROOT if moved == "d" else resolve(here, "d"))
    other.put(b"unrelated", "/d/f", parents=True)
    here.close(handle)
    assert other.read_file("/moved/f" if moved == "d" else "/moved")[1] == b"old new"
    assert other.read_file("/d/f")[1] == b"unrelated"


def test_a_moved_file_keeps_its_node(here: Machine, other: DfsClient) -> None:
    node, _ = here.create("before")
    other.rename("/before", "/after")
    assert resolve(here, "after") == node


def test_the_lease_follows_open_files_before_the_masters_forget_the_move(
    cluster: MemoryCluster, here: Machine, other: DfsClient
) -> None:
    _, handle = here.create("before")
    other.rename("/before", "/after")
    here.filesystem._lease.renew()
    cluster.masters[0].state._parts.moves.forget(0, 0)
    here.write(handle, b"found")
    here.close(handle)
    assert other.read_file("/after")[1] == b"found"


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_RDWR | os.O_APPEND])
def test_a_write_to_a_file_that_another_client_replaced_fails(here: Machine, other: DfsClient, flags: int) -> None:
    node = here.put("f", b"old")
    handle = here.open(node, flags)
    replace(other, "/f")
    assert read(here, handle) == b"old"
    here.write(handle, b"lost")
    assert errno_of(here, k.Fsync(handle)) == errno.ESTALE
    assert errno_of(here, k.SetXattr("user.a", b"1", 0), node) == errno.ESTALE
    assert (other.read_file("/f")[1], other.listxattr("/f")) == (b"new", [])


@pytest.mark.parametrize("is_upgraded", [False, True])
@pytest.mark.parametrize("removal", [k.Unlink("f"), k.Rename("g", k.ROOT, "f", 0)], ids=["unlink", "rename"])
def test_an_open_file_outlives_a_local_removal(
    cluster: MemoryCluster, here: Machine, other: DfsClient, removal: Any, is_upgraded: bool
) -> None:
    node = here.put("f", b"old")
    handle, inode = here.open(node), stat(here, node)["inode"]
    here.put("g", b"new")
    here.write(handle, b" and", 3)
    here.ask(removal)
    left = "g" if isinstance(removal, k.Unlink) else "f"
    listing = k.ReadDirectory(k.node_of(here.ask(k.OpenDirectory(0))), 2, 4096, is_plus=True)
    assert [name for name, _ in names(here.ask(listing))] == [left]
    if is_upgraded:
        finish_upgrade(cluster)
        here.filesystem._lease.renew()
    here.ask(k.Fsync(handle))
    here.write(handle, b" more", 7)
    assert read(here, handle) == b"old and more"
    assert (stat(here, node)["links"], stat(here, node)["inode"]) == (0, inode)
    here.close(handle)
    assert entries(other, "/") == [left]
    assert other.read_file(f"/{left}")[1] == b"new"


def test_a_failed_removal_leaves_no_hidden_copy(here: Machine, other: DfsClient) -> None:
    _, handle = here.create("f")
    assert errno_of(here, k.Rename("missing", k.ROOT, "f", 0)) == errno.ENOENT
    here.write(handle, b"kept")
    here.ask(k.Fsync(handle))
    assert (entries(other, "/"), other.read_file("/f")[1]) == (["f"], b"kept")


def test_two_files_with_one_inode_stay_apart(here: Machine, other: DfsClient) -> None:
    other.put(b"old", "/d/f", parents=True)
    other.snapshots.create("/d", "s")
    other.rename("/d/f", "/d/g")
    other.snapshots.restore("/d", "s", "f")
    assert other.stat("/d/f").inode == other.stat("/d/g").inode
    handles = {name: here.open(resolve(here, f"d/{name}")) for name in "fg"}
    for name, handle in handles.items():
        here.write(handle, name.encode())
        here.close(handle)
    assert (other.read_file("/d/f")[1], other.read_file("/d/g")[1]) == (b"fld", b"gld")


def test_calls_that_need_inodes_work_as_soon_as_the_upgrade_is_finished(
    cluster: MemoryCluster, here: Machine, other: DfsClient
) -> None:
    source = here.put("a", b"old")
    (target, handle), reader = here.create("b"), here.open(source)
    requests = {
        k.CopyRange(reader, 0, target, handle, 0, 100, 0): errno.EOPNOTSUPP,
        k.Link(source, "c"): errno.EPERM,
        k.Rename("a", k.ROOT, "b", 2): errno.EINVAL,
        k.CreateTemporary(os.O_RDWR, 0o100600, 0): errno.EOPNOTSUPP,
    }
    for request, number in requests.items():
        assert errno_of(here, request) == number
    finish_upgrade(cluster)
    for request in requests:
        here.ask(request)
    other.delete("/a", skip_trash=True)
    here.write(handle, b"new", 3)
    here.ask(k.Fsync(handle))
    assert read(here, handle) == b"oldnew"


def test_a_mounted_directory_survives_being_renumbered(cluster: MemoryCluster, other: DfsClient) -> None:
    other.put(b"", "/d/f", parents=True)
    other.snapshots.create("/", "s")
    other.rename("/d", "/e")
    other.snapshots.restore("/", "s", "d")
    machine = Machine(cluster, features=MANUAL_FEED, path="/d")
    finish_upgrade(cluster)
    machine.filesystem._lease.renew()
    assert stat(machine, k.ROOT)["inode"] == other.stat("/d").inode
    machine.put("g", b"")
    machine.end()
    assert entries(other, "/d") == ["f", "g"]


@pytest.mark.parametrize("removal", [k.Unlink("f"), k.Rename("g", k.ROOT, "f", 0)], ids=["unlink", "rename"])
def test_a_removal_keeps_the_open_file_wherever_the_daemon_dies(
    cluster: MemoryCluster, other: DfsClient, monkeypatch: pytest.MonkeyPatch, removal: Any
) -> None:
    for step in itertools.count(1):
        first, handles = begin(cluster), {}
        for name in "fg":
            handles[name] = first.create(name)[1]
            first.write(handles[name], name.encode())
            first.ask(k.Flush(handles[name]))
        if not first.dies(monkeypatch, step, removal):
            first.end()
            break
        second = first.successor()
        second.ask(removal, again=first.unique)
        for name, handle in handles.items():
            second.write(handle, b"!", 1)
            assert second.read(handle) == name.encode() + b"!"
            second.ask(k.Release(handle))
        second.end()
        assert [other.read_file(f"/{name}")[1] for name in entries(other, "/")] == [b"g!"]
    assert step > 5


@pytest.mark.parametrize("stored", [b"", b"stored "])
def test_a_deleted_file_that_an_earlier_release_held_in_memory_is_taken_over(
    cluster: MemoryCluster, other: DfsClient, monkeypatch: pytest.MonkeyPatch, stored: bytes
) -> None:
    first = Server(cluster)
    _, handle = first.create("f", os.O_RDWR | os.O_APPEND)
    first.write(handle, stored)
    first.ask(k.Flush(handle))
    located = m.encode(other._ask(m.Locate("/f", takes_inline=True), m.LocateReply)) if stored else b""
    other.delete("/f")
    first.write(handle, b"dirty")
    (content,) = first.filesystem._contents.values()
    state = with_fields(content._commit.record(), is_deleted=True, located=located)
    monkeypatch.setattr(content._layers.journal, "_get_state", lambda: state)
    content._layers.journal.save_state()
    third = first.successor().successor()
    assert third.read(handle) == stored + b"dirty"
    third.ask(k.Fsync(handle))
    (hidden,) = entries(other, "/")
    assert hidden.startswith(HIDDEN_PREFIX)
    assert third.read(handle) == stored + b"dirty"
    third.ask(k.Release(handle))
    third.end()
    assert not entries(other, "/")
