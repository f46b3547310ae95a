"""A request never acts on another file or directory that has taken a path.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Iterator
from typing import Any

import pytest

from dfs import errors
from dfs.client import DfsClient
from dfs.mount import protocol as k
from dfs.mount.feed import ChangeFeed
from tests.integration.test_mount_requests import Machine
from tests.support.in_process.cluster import MemoryCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def other(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as client:
        for entry in client.list("/"):
            client.delete(f"/{entry.path}", recursive=True)
        yield client


@pytest.fixture
def here(cluster: MemoryCluster, other: DfsClient) -> Iterator[Machine]:
    machine = Machine(cluster, features=k.WANTED & ~k.Feature.HAS_EXPIRE_ONLY)  # the tests drive the change feed
    yield machine
    machine.end()


def look(machine: Machine, path: str) -> int:
    node = k.ROOT
    for name in path.split("/"):
        (node,) = struct.unpack_from("=Q", machine.ask(k.Lookup(name), node))
    return node


@pytest.mark.parametrize(
    ("request_", "is_notified"),
    [
        (k.Unlink("f"), False),
        (k.Rename("f", k.ROOT, "g", 0), False),
        (k.Unlink("f"), True),
        (k.Lookup("f"), True),
        (k.Create("g", os.O_WRONLY, 0o100644, 0), True),
        (k.MakeDirectory("g", 0o755, 0), True),
        (k.RemoveDirectory("d"), True),
        (k.OpenDirectory(0), True),
    ],
)
def test_a_directory_that_was_swapped_elsewhere_is_stale(
    here: Machine, other: DfsClient, request_: Any, is_notified: bool
) -> None:
    for tree in ("job", "next"):
        other.put(tree.encode(), f"/{tree}/out/f", parents=True)
        other.make_directory(f"/{tree}/out/d")
    feed = ChangeFeed(here.client, here.folder._nodes, lambda _: None)
    feed.hear()
    directory, _ = look(here, "job/out"), look(here, "job/out/f")
    other.rename("/job", "/old")
    other.rename("/next", "/job")
    if is_notified:
        feed.hear()
    feed.close()
    with pytest.raises(errors.Conflict):
        here.ask(request_, directory)
    assert [entry.path for entry in other.list("/job/out")] == ["d", "f"]


def test_a_file_that_was_replaced_in_the_same_directory_can_be_renamed_and_deleted(
    here: Machine, other: DfsClient
) -> None:
    for name in ("a", "b"):
        other.put(b"old", f"/d/{name}", parents=True)
        look(here, f"d/{name}")
        other.put(b"new", "/new")
        other.rename("/new", f"/d/{name}", overwrite=True)
    directory = look(here, "d")
    here.ask(k.Unlink("a"), directory)
    here.ask(k.Rename("b", directory, "c", 0), directory)
    assert [entry.path for entry in other.list("/d")] == ["c"]


@pytest.mark.parametrize("is_racing", [False, True])
@pytest.mark.parametrize("replaced", ["source", "target"])
def test_copy_file_range_falls_back_when_an_open_file_was_replaced(
    here: Machine, other: DfsClient, monkeypatch: pytest.MonkeyPatch, replaced: str, is_racing: bool
) -> None:
    def replace() -> None:
        other.put(b"new", "/new")
        other.rename("/new", f"/{replaced}", overwrite=True)

    source, (node, target) = here.open(here.put("source", b"old")), here.create("target")
    concat = here.client.concat
    if is_racing:
        monkeypatch.setattr(here.client, "concat", lambda *paths, **named: replace() or concat(*paths, **named))
    else:
        replace()
    with pytest.raises(OSError, match=os.strerror(errno.EOPNOTSUPP)):
        here.ask(k.CopyRange(source, 0, node, target, 0, 100, 0))
    assert other.read_file("/target")[1] == (b"new" if replaced == "target" else b"")


@pytest.mark.parametrize(("flags", "number"), [(0, errno.ENOTEMPTY), (1, errno.EEXIST)])
def test_a_rename_onto_a_directory_with_entries_fails_as_on_a_local_disk(
    here: Machine, other: DfsClient, flags: int, number: int
) -> None:
    other.make_directory("/a")
    other.put(b"", "/b/f", parents=True)
    with pytest.raises(OSError) as raised:  # noqa: PT011 - the errno is checked
        here.ask(k.Rename("a", k.ROOT, "b", flags))
    assert raised.value.errno == number
