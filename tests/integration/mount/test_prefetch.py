"""With `nocto`, a mount prefetches the files of a directory that is read in name order."""

import os
import random
from collections.abc import Iterator
from typing import Any

import pytest

from dfs import errors
from dfs.mount.data import prefetch
from dfs.mount.fuse import protocol as k
from dfs.net.parts import NewAttributes
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.counting import CountedMachine
from tests.support.mount.machine import CHUNK, Machine

pytestmark = pytest.mark.long

FILES = {f"f{number:02}": random.Random(number).randbytes(5000 + number) for number in range(12)}


@pytest.fixture
def here(
    cluster: MemoryCluster, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[CountedMachine]:
    """A mount of a new directory whose files share a chunk."""
    path = f"/{os.urandom(8).hex()}"
    with cluster.client() as other:
        other.make_directory(path)
        other.put_many({f"{path}/{name}": data for name, data in FILES.items()})
    machine = CountedMachine(cluster, monkeypatch, path=path, has_close_to_open=getattr(request, "param", False))
    yield machine
    machine.end()


def path_of(machine: Machine, name: str) -> str:
    return machine.filesystem._nodes.root.name + f"/{name}"


def read(machine: Machine, node: int) -> bytes:
    handle = machine.open(node, os.O_RDONLY)
    try:
        return machine.ask(k.Read(handle, 0, 4 * CHUNK))
    finally:
        machine.close(handle)


def start_window(machine: Machine) -> dict[str, int]:
    """Read the first two files, which prefetches the others. Return the nodes by name."""
    nodes = {name: machine.look(name) for name in FILES}
    for name in "f00", "f01":
        assert read(machine, nodes[name]) == FILES[name]
    return nodes


@pytest.mark.parametrize(
    ("here", "sent"),
    [(False, {"Locate": 1, "ListDirectory": 1, "LocateFiles": 1}), (True, {"Locate": len(FILES)})],
    indirect=["here"],
)
def test_only_nocto_prefetches(here: CountedMachine, sent: dict[str, int]) -> None:
    nodes = {name: here.look(name) for name in FILES}
    here.calls.clear()
    assert {name: read(here, node) for name, node in nodes.items()} == FILES
    assert here.calls == sent


def test_files_that_share_a_chunk_are_read_together_and_prefill_the_page_cache(here: CountedMachine) -> None:
    nodes = start_window(here)
    here.close(here.open(nodes["f05"], os.O_RDONLY))
    assert b"".join(k.store(nodes["f05"], FILES["f05"])) in here.notifications


def test_the_next_window_starts_where_a_reply_was_cut(here: CountedMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.master.files.chunk_locator.LOCATE_MANY_EXTENTS_MAX", 4)
    nodes = {name: here.look(name) for name in FILES}
    here.calls.clear()
    assert {name: read(here, node) for name, node in nodes.items()} == FILES
    assert here.calls == {"Locate": 1, "ListDirectory": 3, "LocateFiles": 3}


def test_files_of_any_layout_are_read_correctly(cluster: MemoryCluster, here: CountedMachine) -> None:
    expected = FILES | {"f03": b"", "f04": b"x", "f05": os.urandom(2 * CHUNK + 1), "f06": FILES["f06"] + bytes(9000)}
    for name in "f03", "f04", "f05":
        here.client.put(expected[name], path_of(here, name), overwrite=True)
    here.client.truncate(path_of(here, "f06"), len(expected["f06"]))
    with cluster.client() as other, other.appender(path_of(here, "f07")) as log:
        log.append(b"record").result()
        expected["f07"] += b"record"
        assert {name: read(here, here.look(name)) for name in FILES} == expected


def test_a_local_change_invalidates_a_prefetched_file(here: CountedMachine) -> None:
    nodes = start_window(here)
    here.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o600, 0, 0), nodes["f02"])
    here.filesystem.forget(k.Forget(((nodes["f02"], 1),)))
    assert read(here, node := here.look("f02")) == FILES["f02"]
    assert here.filesystem._nodes.cached(here.filesystem._nodes[node])[0].mode & 0o777 == 0o600
    handle = here.open(nodes["f03"], os.O_WRONLY | os.O_TRUNC)
    here.write(handle, b"own")
    here.close(handle)
    assert read(here, nodes["f03"]) == b"own"


def test_the_change_feed_invalidates_a_prefetched_file(cluster: MemoryCluster, here: CountedMachine) -> None:
    nodes = start_window(here)
    with cluster.client() as other:
        other.put(b"remote", path_of(here, "f02"), overwrite=True, attributes=NewAttributes(mode=0o644))
    here.poll_feed()
    assert read(here, nodes["f02"]) == b"remote"


def test_a_lock_revalidates_a_prefetched_file_without_the_change_feed(here: CountedMachine) -> None:
    node = start_window(here)["f02"]
    handle = here.open(node, os.O_RDONLY)
    here.client.put(b"new", path_of(here, "f02"), overwrite=True)  # the feed omits the mount's own session
    here.filesystem._contents[here.filesystem._nodes[node]].revalidate()
    assert here.ask(k.Read(handle, 0, 100)) == b"new"
    here.close(handle)


def test_a_failed_shared_read_is_tried_once(here: CountedMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    tries = []

    def failing(*arguments: Any) -> memoryview:
        tries.append(arguments)
        raise errors.ChunkCorrupt("a block of a neighbor is damaged")

    monkeypatch.setattr(prefetch, "read_run", failing)
    assert {name: read(here, here.look(name)) for name in FILES} == FILES
    assert len(tries) == 1


def test_random_access_backs_off(here: CountedMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefetch, "SKIPPED_MAX", 0)
    nodes = {name: here.look(name) for name in FILES}
    here.calls.clear()
    for number in 9, 11, 6, 8, 3, 5, 0, 2:
        read(here, nodes[f"f{number:02}"])
    assert here.calls == {"Locate": 8, "ListDirectory": 1}
