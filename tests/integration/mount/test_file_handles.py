"""A file handle opens its own file or fails with ESTALE, whatever the kernel and the daemon have forgotten."""

import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from dfs import errors
from dfs.client import DfsClient
from dfs.mount.fuse import protocol as k
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Server
from tests.support.mount.fuse_mounts import mounted_pair
from tests.support.mount.machine import Machine

pytestmark = pytest.mark.long

PROGRAM = """
import ctypes, errno, os, sys
libc = ctypes.CDLL(None, use_errno=True)
if sys.argv[1] == "encode":
    for path in sys.argv[2:]:
        handle = ctypes.create_string_buffer((12).to_bytes(4, sys.byteorder), 20)
        assert libc.name_to_handle_at(-100, path.encode(), handle, ctypes.byref(ctypes.c_int()), 0) == 0
        print(handle.raw.hex())
else:
    for handle in sys.argv[2:]:
        fd = libc.open_by_handle_at(-100, bytes.fromhex(handle), os.O_RDONLY)
        if fd < 0:
            print(errno.errorcode[ctypes.get_errno()])
        else:
            print(os.path.relpath(os.readlink(f"/proc/self/fd/{fd}")) if os.path.isdir(fd) else os.read(fd, 9).decode())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def client(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as found:
        yield found


def node_at(mount: Machine | Server, path: str) -> int:
    node = k.ROOT
    for name in path.split("/"):
        node = k.node_of(mount.ask(k.Lookup(name), node))
    return node


@pytest.mark.skipif(os.geteuid() != 0, reason="open_by_handle_at requires root")
def test_handles_work_on_a_mount_that_has_not_seen_their_files(tmp_path: Path) -> None:
    with mounted_pair(tmp_path.resolve()) as pair:
        pair.shell("mkdir -p a/b/c; echo -n kept > a/kept; echo -n old > a/replaced")
        handles = pair.run(sys.executable, "-c", PROGRAM, "encode", "a/kept", "a/replaced", "a/b/c").split()
        pair.shell("mv a z; echo -n new > new; mv new z/replaced")
        found = pair.run(sys.executable, "-c", PROGRAM, "open", *handles, cwd=pair.second)
        assert found.split() == ["kept", "ESTALE", "z/b/c"]


def test_a_handle_does_not_leave_the_mounted_directory(cluster: MemoryCluster, client: DfsClient) -> None:
    client.put_many({"/top/in/d/file": b"", "/top/inner/file": b""}, parents=True)
    wide, narrow = Machine(cluster), Machine(cluster, path="/top/in")
    try:
        directory, outside = node_at(wide, "top/in/d"), node_at(wide, "top/inner/file")
        client.rename("/top", "/moved")
        assert k.node_of(narrow.ask(k.Lookup("."), directory)) == directory
        assert k.node_of(narrow.ask(k.Lookup(".."), directory)) == k.ROOT
        assert k.node_of(narrow.ask(k.Lookup(".."))) == k.ROOT
        client.rename("/moved/in/d", "/moved/d")
        for name, node in (".", outside), (".", directory), ("..", directory), (".", 2), (".", 2**64 - 1):
            with pytest.raises(errors.Conflict):
                narrow.ask(k.Lookup(name), node)
    finally:
        wide.end()
        narrow.end()


def test_a_handle_does_not_leave_the_directory_of_a_key(
    cluster: MemoryCluster, client: DfsClient, tmp_path: Path
) -> None:
    client.put_many({"/ada/file": b"", "/bob/file": b""}, parents=True)
    client.keys.key_file(client.keys.create("ada", "/ada", "read,list")).write(tmp_path / "key")
    access = replace(cluster.access(), secret_file=None, key_file=tmp_path / "key")
    wide, narrow = Machine(cluster), Machine(SimpleNamespace(access=lambda: access), path="/ada")
    try:
        own = node_at(wide, "ada/file")
        assert k.node_of(narrow.ask(k.Lookup("."), own)) == own
        with pytest.raises(errors.Conflict):
            narrow.ask(k.Lookup("."), node_at(wide, "bob/file"))
    finally:
        wide.end()
        narrow.end()


def test_a_handle_in_a_snapshot_never_opens_another_file(cluster: MemoryCluster, client: DfsClient) -> None:
    client.put_many({"/kept/a": b"", "/kept/b": b""}, parents=True)
    client.snapshots.create("/kept", "monday")
    first, second = Machine(cluster), Machine(cluster)
    try:
        node = node_at(first, "kept/.snapshot/monday/a")
        assert node not in (node_at(second, "kept/.snapshot/monday/b"), node_at(second, "kept/a"))
        with pytest.raises(errors.Conflict):
            second.ask(k.Lookup("."), node)
    finally:
        first.end()
        second.end()


def test_a_node_from_a_handle_survives_a_late_forget_and_a_restart(cluster: MemoryCluster, client: DfsClient) -> None:
    client.put(b"data", "/late")
    server = Server(cluster)
    node = server.node("late")
    server.filesystem.forget(k.Forget(((node, 1),)))
    for _ in range(2):  # the kernel evicts the inode in between
        assert k.node_of(server.ask(k.Lookup("."), node)) == node
    server.filesystem.forget(k.Forget(((node, 1),)))
    server = server.successor()
    try:
        assert server.read(k.node_of(server.ask(k.Open(os.O_RDONLY), node))) == b"data"
        assert server.node("late") == node
    finally:
        server.end()
