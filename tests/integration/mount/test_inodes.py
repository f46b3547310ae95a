"""A descriptor or a working directory refers to its file, whatever other clients rename, replace, delete or restore.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

import errno
import os
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest

from dfs import errors, paths
from dfs.client import DfsClient
from dfs.client.read.open_file import DfsFile
from dfs.config import MIB
from dfs.mount.cache.freshness import Freshness
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import MANUAL_FEED, Machine
from tests.support.mount.remote_changes import entries, replace
from tests.support.mount.requests import errno_of, names, read, resolve, stat

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def other(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as client:
        for snapshot in list(client.snapshots.list("/")):
            client.snapshots.remove(snapshot.directory, snapshot.name)
        for entry in client.list("/"):
            client.delete(f"/{entry.path}", recursive=True)
        yield client


@pytest.fixture
def here(cluster: MemoryCluster, other: DfsClient) -> Iterator[Machine]:
    machine = Machine(cluster, features=MANUAL_FEED, memory_size=MIB)
    yield machine
    machine.end()


# --- remote changes


@pytest.mark.guarantee("Writes never reach another file")
def test_a_write_does_not_reach_the_file_that_was_restored_under_its_name(here: Machine, other: DfsClient) -> None:
    other.put(b"old", "/d/f", parents=True)
    other.snapshots.create("/d", "s")
    node = resolve(here, "d/f")
    handle = here.open(node)
    other.rename("/d/f", "/d/g")
    other.snapshots.restore("/d", "s", "f")
    here.write(handle, b"new")
    here.ask(k.Fsync(handle))
    assert (other.read_file("/d/f")[1], other.read_file("/d/g")[1]) == (b"old", b"new")


def test_a_restored_file_has_its_own_inode_and_locks(here: Machine, other: DfsClient) -> None:
    other.put(b"old", "/d/f", parents=True)
    other.snapshots.create("/d", "s")
    other.rename("/d/f", "/d/g")
    other.snapshots.restore("/d", "s", "f")
    nodes = resolve(here, "d/f"), resolve(here, "d/g")
    assert stat(here, nodes[0])["inode"] != stat(here, nodes[1])["inode"]
    for owner, node in enumerate(nodes):
        here.ask(k.SetLock(here.open(node), owner, 0, 99, k.EXCLUSIVE, 1, is_flock=True, is_waiting=False), node)


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_WRONLY | os.O_TRUNC])
@pytest.mark.parametrize("is_linked", [False, True])
def test_an_open_through_a_stale_name_is_retried(here: Machine, other: DfsClient, flags: int, is_linked: bool) -> None:
    other.put(b"old", "/f")
    node = resolve(here, "f")
    if is_linked:
        here.ask(k.Link(node, "link"))
    other.rename("/f", "/backup")
    other.put(b"new", "/f")
    assert errno_of(here, k.Open(flags), node) == errno.ESTALE
    assert other.read_file("/backup")[1] == b"old"
    assert read(here, here.open(resolve(here, "f"), os.O_RDONLY)) == b"new"


def test_a_log_that_was_deleted_elsewhere_is_not_reopened_for_appending(here: Machine, other: DfsClient) -> None:
    other.put(b"old", "/log")
    node, flags = resolve(here, "log"), os.O_WRONLY | os.O_APPEND
    here.close(here.open(node, flags))
    other.delete("/log", skip_trash=True)
    assert errno_of(here, k.Open(flags), node) == errno.ESTALE, "the kernel must look the name up, and create it"


def test_the_retry_of_an_open_succeeds_although_the_name_was_replaced_again(here: Machine, other: DfsClient) -> None:
    other.put(b"first", "/f")
    node = resolve(here, "f")
    replace(other, "/f", b"second")
    assert errno_of(here, k.Open(os.O_RDONLY), node) == errno.ESTALE
    node = resolve(here, "f")
    replace(other, "/f", b"third")
    assert read(here, here.open(node, os.O_RDONLY)) == b"second"


def test_an_open_sees_remote_writes_although_the_file_is_dirty(here: Machine, other: DfsClient) -> None:
    node = here.put("f", b"....")
    here.write(here.open(node), b"a")
    other.write_at("/f", 3, b"bc")
    reply = here.ask(k.Open(os.O_RDONLY), node)
    assert not reply[8] & k.OPEN_KEEP_CACHE
    assert read(here, k.node_of(reply)) == b"a..bc"


def test_a_read_is_retried_while_other_clients_keep_replacing_the_version(
    here: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    handle, readinto_at, conflicts = here.open(here.put("f", b"data")), DfsFile.readinto_at, [1, 2, 3]

    def conflicting(*arguments: Any) -> int:
        if conflicts and conflicts.pop():
            raise errors.Conflict("the version was replaced")
        return readinto_at(*arguments)

    monkeypatch.setattr(DfsFile, "readinto_at", conflicting)
    assert read(here, handle) == b"data"
    assert not conflicts


@pytest.mark.parametrize("replaced", ["source", "target"])
def test_copy_file_range_uses_the_open_files(here: Machine, other: DfsClient, replaced: str) -> None:
    source, (node, target) = here.open(here.put("source", b"old")), here.create("target")
    replace(other, f"/{replaced}")
    assert here.ask(k.CopyRange(source, 0, node, target, 0, 100, 0)) == k.written(3)
    assert read(here, target) == b"old"
    assert other.read_file(f"/{replaced}")[1] == b"new"


def test_a_new_snapshot_becomes_visible(here: Machine, other: DfsClient) -> None:
    other.put(b"old", "/d/f", parents=True)
    other.snapshots.create("/d", "first")
    here.filesystem._feed.poll()
    for _ in range(2):  # caches the listing
        assert not resolve(here, "d/.snapshot/second")
    other.snapshots.create("/d", "second")
    here.filesystem._feed.poll()
    node = resolve(here, "d/.snapshot/second/f")
    other.rename("/d", "/e")
    assert read(here, here.open(node, os.O_RDONLY)) == b"old"
    assert errno_of(here, k.Link(node, "link")) == errno.EXDEV


@pytest.mark.parametrize(("path", "inner"), [("/d/.snapshot/s", "f"), ("/d/.snapshot", "s/f")])
def test_a_mounted_snapshot_is_not_the_live_directory(
    cluster: MemoryCluster, other: DfsClient, path: str, inner: str
) -> None:
    other.put(b"old", "/d/f", parents=True)
    other.snapshots.create("/d", "s")
    other.write_at("/d/f", 0, b"new")
    machine = Machine(cluster, features=MANUAL_FEED, path=path)
    try:
        assert read(machine, machine.open(resolve(machine, inner), os.O_RDONLY)) == b"old"
        assert errno_of(machine, k.Unlink(inner[0])) == errno.EROFS
    finally:
        machine.end()


# --- files without a name


@pytest.mark.guarantee("Open files outlive their names")
@pytest.mark.parametrize("how", ["unlink", "rename", "remote delete", "remote rename"])
def test_an_open_file_outlives_its_name(here: Machine, other: DfsClient, how: str) -> None:
    node = here.put("f", b"old")
    handle = here.open(node)
    here.put("g", b"new")
    removals: dict[str, Callable[[], object]] = {
        "unlink": lambda: here.ask(k.Unlink("f")),
        "rename": lambda: here.ask(k.Rename("g", k.ROOT, "f", 0)),
        "remote delete": lambda: other.delete("/f", skip_trash=True),
        "remote rename": lambda: replace(other, "/f"),
    }
    removals[how]()
    here.write(handle, b" and more", 3)
    here.ask(k.Fsync(handle))
    here.ask(k.SetXattr("user.a", b"1", 0), node)
    here.ask(k.Allocate(handle, 0, 1, 3))
    found = stat(here, node)
    assert (found["links"], found["size"]) == (0, 12)
    assert other.read_file(paths.at_inode(found["inode"]))[1] == b"\0ld and more"
    assert here.ask(k.GetXattr("user.a", 10), node) == b"1"
    assert here.ask(k.StatFs(), node)


def test_the_lease_reports_files_and_directories_while_they_are_in_use(
    here: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reported() -> set[int]:
        sent.clear()
        here.filesystem._lease.renew()
        return {inode for report in sent for inode in report}

    sent: list[Sequence[int]] = []
    ask = here.client.keep_open
    monkeypatch.setattr(m, "OPEN_INODES_MAX", 2)
    monkeypatch.setattr(here.client, "keep_open", lambda inodes, *rest: sent.append(inodes) or ask(inodes, *rest))
    (opened, handle), referenced = here.create("open"), here.put("referenced", b"")
    here.put("closed", b"")
    directory = k.node_of(here.ask(k.OpenDirectory(0)))
    here.ask(k.Unlink("referenced"))
    assert reported() == {stat(here, node)["inode"] for node in (k.ROOT, opened, referenced)}
    here.close(handle)
    here.ask(k.ReleaseDirectory(directory))
    here.filesystem.forget(k.Forget(((referenced, 1),)))
    assert not reported()
    assert sent, "the lease is renewed even without open files"


def test_a_temporary_file_is_linked_with_its_content(here: Machine, other: DfsClient) -> None:
    reply = here.ask(k.CreateTemporary(os.O_RDWR, 0o100666, 0o027))
    node = k.node_of(reply)
    here.write(k.node_of(reply[-16:]), b"complete")
    assert (stat(here, node)["links"], entries(other, "/")) == (0, [])
    assert k.node_of(here.ask(k.Link(node, "f"))) == node
    status, content = other.read_file("/f")
    assert (content, status.mode, stat(here, node)["links"]) == (b"complete", 0o100640, 1)


# --- POSIX


def test_hard_links_share_a_node_and_count_their_names(here: Machine, other: DfsClient) -> None:
    here.filesystem._feed.poll()
    node = here.put("a", b"old")
    here.ask(k.Link(node, "b"))
    here.filesystem.forget(k.Forget(((node, 2),)))
    node = resolve(here, "a")
    assert resolve(here, "b") == node
    handle = here.open(node, os.O_RDWR | os.O_TRUNC)
    here.write(handle, b"longer")
    assert stat(here, node)["links"] == 2
    here.ask(k.Unlink("a"))
    assert stat(here, node)["links"] == 1, "also while the file is dirty"
    here.close(handle)
    assert other.read_file("/b")[1] == b"longer"
    assert struct.unpack_from("=Q", here.ask(k.Lookup("b")), 48) == (6,)


def test_too_many_links_give_emlink(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(m, "LINKS_MAX", 2)
    node = here.put("a", b"")
    here.ask(k.Link(node, "b"))
    assert errno_of(here, k.Link(node, "c")) == errno.EMLINK


def test_rename_exchange_swaps_a_file_and_a_directory(here: Machine, other: DfsClient) -> None:
    file, directory = here.put("a", b"file"), k.node_of(here.ask(k.MakeDirectory("b", 0o755, 0)))
    here.ask(k.Rename("a", k.ROOT, "b", 2))
    assert (resolve(here, "a"), resolve(here, "b")) == (directory, file)
    assert other.read_file("/b")[1] == b"file"
    assert errno_of(here, k.Rename("a", k.ROOT, "b", 6)) == errno.EINVAL  # with RENAME_WHITEOUT


@pytest.mark.parametrize(("flags", "number"), [(0, errno.ENOTEMPTY), (1, errno.EEXIST)])
def test_a_rename_onto_a_directory_with_entries_fails(here: Machine, other: DfsClient, flags: int, number: int) -> None:
    other.make_directory("/a")
    other.put(b"", "/b/f", parents=True)
    assert errno_of(here, k.Rename("a", k.ROOT, "b", flags)) == number


def test_a_name_can_have_any_bytes(here: Machine) -> None:
    name = b"caf\xe9" * 63
    body = name + b"\0"
    _, request = k.parse(memoryview(struct.pack("=IIQQIIIHH", 40 + len(body), 1, 2, 1, 0, 0, 0, 0, 0) + body))
    here.put(request[0], b"")
    assert name in here.ask(k.ReadDirectory(k.node_of(here.ask(k.OpenDirectory(0))), 0, 4096, is_plus=False))
    assert errno_of(here, k.Lookup(paths.decode_name(b"\xe9" * 256))) == errno.ENAMETOOLONG
    assert errno_of(here, k.MakeDirectory(".snapshot", 0o755, 0)) == errno.EPERM


@pytest.mark.parametrize("is_dirty", [False, True])
def test_an_mtime_keeps_its_nanoseconds(here: Machine, other: DfsClient, is_dirty: bool) -> None:
    (node, handle), mtime_ns = here.create("f"), 10**18 + 123_456_789
    if is_dirty:
        here.write(handle, b"x")
    here.ask(k.SetAttributes(k.SET_MTIME, 0, 0, 0, mtime_ns, 0, 0, 0), node)
    assert stat(here, node)["mtime_ns"] == mtime_ns
    here.close(handle)
    assert stat(here, node)["mtime_ns"] == other.stat("/f").mtime_ns == mtime_ns


def test_holes_are_reported_and_use_no_blocks(here: Machine) -> None:
    def seek(offset: int, whence: int) -> int:
        return k.node_of(here.ask(k.Seek(handle, offset, whence)))

    node, handle = here.create("sparse")
    here.write(handle, b"x" * 512, MIB)
    here.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 3 * MIB, 0, 0, 0, 0, 0), node)
    for _ in ("dirty", "committed"):
        assert stat(here, node)["blocks"] == 1
        assert [seek(0, os.SEEK_HOLE), seek(0, os.SEEK_DATA), seek(MIB + 5, os.SEEK_DATA)] == [0, MIB, MIB + 5]
        assert [seek(MIB, os.SEEK_HOLE), seek(2 * MIB, os.SEEK_HOLE)] == [MIB + 4096, 2 * MIB]
    for offset, whence in (2 * MIB, os.SEEK_DATA), (3 * MIB, os.SEEK_HOLE):
        assert errno_of(here, k.Seek(handle, offset, whence)) == errno.ENXIO


def test_statfs_counts_inodes_and_honors_a_quota(here: Machine, other: DfsClient) -> None:
    def inodes(node: int) -> tuple[int, ...]:
        return struct.unpack_from("=QQ", here.ask(k.StatFs(), node), 24)

    total, free = inodes(k.ROOT)
    other.put(b"", "/d/f", parents=True)
    assert inodes(k.ROOT) == (total, free - 2)
    other.quotas.set("/d", names=10)
    assert inodes(resolve(here, "d")) == (10, 9)


def test_readdirplus_shares_the_node_of_a_hard_link(here: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Freshness, "is_current", lambda _nodes, asked_s: asked_s > 0)
    node = here.put("a", b"")
    here.ask(k.Link(node, "b"))
    listed = names(here.ask(k.ReadDirectory(k.node_of(here.ask(k.OpenDirectory(0))), 2, 4096, is_plus=True)))
    assert listed == [("a", node), ("b", node)]
