"""Requests reach their file or directory after other clients have renamed or replaced it.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

import errno
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.client import DfsClient
from dfs.config import MIB
from dfs.mount.fuse import protocol as k
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import MANUAL_FEED, Machine
from tests.support.mount.remote_changes import entries, replace
from tests.support.mount.requests import errno_of, read, resolve

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path) as running:
        yield running


@pytest.fixture
def here(cluster: MemoryCluster) -> Iterator[Machine]:
    machine = Machine(cluster, features=MANUAL_FEED, memory_size=MIB)
    yield machine
    machine.end()


@pytest.mark.guarantee("Writes never reach another file")
@pytest.mark.parametrize(
    ("request_", "left"),
    [
        (k.Unlink("f"), ["d"]),
        (k.Rename("f", 0, "g", 0), ["d", "g"]),
        (k.Create("g", os.O_WRONLY, 0o100644, 0), ["d", "f", "g"]),
        (k.MakeDirectory("g", 0o755, 0), ["d", "f", "g"]),
        (k.MakeSymlink("g", "f"), ["d", "f", "g"]),
        (k.RemoveDirectory("d"), ["f"]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_request_follows_a_directory_that_was_swapped(
    here: Machine, other: DfsClient, request_: Any, left: list[str]
) -> None:
    for tree in ("job", "next"):
        other.put(tree.encode(), f"/{tree}/out/f", parents=True)
        other.make_directory(f"/{tree}/out/d")
    directory = resolve(here, "job/out")
    other.rename("/job", "/old")
    other.rename("/next", "/job")
    assert read(here, here.open_retrying(k.node_of(here.ask(k.Lookup("f"), directory)))) == b"job"
    here.ask(request_._replace(new_parent=directory) if isinstance(request_, k.Rename) else request_, directory)
    assert entries(other, "/job/out") == ["d", "f"]
    assert entries(other, "/old/out") == left


def test_attributes_follow_a_renamed_file_and_directory(here: Machine, other: DfsClient) -> None:
    other.put(b"", "/d/f", parents=True)
    nodes = resolve(here, "d"), resolve(here, "d/f")
    other.rename("/d/f", "/d/g")
    other.rename("/d", "/e")
    for node in nodes:
        here.ask(k.SetAttributes(k.SET_MODE | k.SET_MTIME, 0, 0, 0, 7 * 10**9, 0o700, 0, 0), node)
    for path in ("/e", "/e/g"):
        assert (other.stat(path).mode & 0o777, other.stat(path).mtime_ns) == (0o700, 7 * 10**9)


def test_a_file_that_was_replaced_can_be_renamed_and_deleted_by_name(here: Machine, other: DfsClient) -> None:
    for name in ("a", "b"):
        other.put(b"old", f"/d/{name}", parents=True)
        resolve(here, f"d/{name}")
        replace(other, f"/d/{name}")
    directory = resolve(here, "d")
    here.ask(k.Unlink("a"), directory)
    here.ask(k.Rename("b", directory, "c", 0), directory)
    assert entries(other, "/d") == ["c"]
    assert read(here, here.open(resolve(here, "d/c"))) == b"new"


def test_truncate_by_a_stale_name_is_retried(here: Machine, other: DfsClient) -> None:
    other.put(b"old", "/f")
    node = resolve(here, "f")
    other.rename("/f", "/backup")
    assert errno_of(here, k.SetAttributes(k.SET_SIZE, 0, 0, 0, 0, 0, 0, 0), node) == errno.ESTALE
    assert other.read_file("/backup")[1] == b"old"


def test_a_listing_does_not_hide_a_remote_change_of_an_unreferenced_file(here: Machine, other: DfsClient) -> None:
    other.put(b"1", "/f")
    here.filesystem._feed.poll()
    here.ask(k.ReadDirectory(k.node_of(here.ask(k.OpenDirectory(0))), 0, 4096, is_plus=False))
    other.append(b"2", "/f")
    here.filesystem._feed.poll()
    assert struct.unpack_from("=Q", here.ask(k.Lookup("f")), 48) == (2,)


@pytest.mark.guarantee("Open files outlive their names")
def test_a_deleted_file_can_be_larger_than_the_memory_limit(here: Machine) -> None:
    _, handle = here.create("temporary")
    here.ask(k.Unlink("temporary"))
    for index in range(3):
        here.write(handle, bytes([index]) * MIB, index * MIB)
    assert here.ask(k.Read(handle, 2 * MIB - 1, 2)) == b"\1\2"


@pytest.mark.parametrize(
    ("mode", "expected"), [(0, b"abcd\0\0"), (1, b"abcd"), (3, b"ab\0\0"), (16, b"ab\0\0\0\0"), (17, b"ab\0\0")]
)
def test_fallocate_modes(here: Machine, other: DfsClient, mode: int, expected: bytes) -> None:
    _, handle = here.create("f")
    here.write(handle, b"abcd")
    here.ask(k.Allocate(handle, 2, 4, mode))
    assert read(here, handle) == expected
    here.close(handle)
    assert other.read_file("/f")[1] == expected
