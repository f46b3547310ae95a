"""A commit of many scattered ranges needs few chunks and calls, and is applied exactly once."""

import itertools
import random
from collections.abc import Iterator
from typing import Any

import pytest

from dfs.client import DfsClient
from dfs.mount.commit import commit_plan
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Killed, Server, begin, copy
from tests.support.mount.machine import Machine

pytestmark = pytest.mark.full

KIB, MIB = 1024, 1024 * 1024
FAR = 70_000  # a stride whose gaps are not filled


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=8 * MIB) as running:
        yield running


@pytest.fixture
def mount(cluster: MemoryCluster) -> Iterator[Server]:
    server = begin(cluster)
    yield server
    server.end()


def commits_of(mount: Server) -> list[Any]:
    """Return a list to which the mount's calls that store data are added."""
    sent, send = [], mount.client.tap.send

    def recording(message: m.Message, deadline: Any) -> Any:
        if isinstance(message, m.WriteRange | m.CommitFile):
            sent.append(message)
        return send(message, deadline)

    mount.client.tap.send = recording
    return sent


def opened(mount: Server, size: int) -> int:
    """Return a handle of the file /f, which is a hole of `size` bytes."""
    _, handle = mount.create("f")
    mount.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, size, 0, 0, 0, 0, 0))
    mount.ask(k.Flush(handle))
    return handle


def scatter(mount: Server, handle: int, offsets: Any, size: int) -> dict[int, bytes]:
    rng = random.Random(size)
    written = {offset: rng.randbytes(size) for offset in offsets}
    for offset, data in written.items():
        mount.write(handle, data, offset)
    return written


def check(client: DfsClient, written: dict[int, bytes]) -> None:
    """Check the written ranges, and that a zero precedes each."""
    with client.open("/f") as file:
        found = file.read_ranges([(offset - 1, 1 + len(data)) for offset, data in written.items()])
    assert found == [b"\0" + data for data in written.values()]


def content_of(written: dict[int, bytes], size: int = 0) -> bytearray:
    content = bytearray(max(size, *(offset + len(data) for offset, data in written.items())))
    for offset, data in written.items():
        content[offset : offset + len(data)] = data
    return content


@pytest.mark.parametrize(
    ("count", "size", "stride", "is_new", "calls_max", "chunks_max"),
    [
        (200, 16 * KIB, MIB, True, 1, 1),
        (200, 16 * KIB, MIB, False, 4, 4),
        (60, 100 * KIB, MIB, False, 1, 2),
        (640, 100, FAR, True, 1, 1),
        (640, 100, FAR, False, 10, 10),
        (640, 100, 60_000, True, 1, 1),  # filling these gaps would store 38 MB
        (640, 100, 60_000, False, 10, 10),
        (640, 100, 1000, False, 1, 1),
    ],
)
def test_scattered_writes_share_chunks_and_calls(
    mount: Server, other: DfsClient, count: int, size: int, stride: int, is_new: bool, calls_max: int, chunks_max: int
) -> None:
    handle = opened(mount, 0 if is_new else count * stride)
    sent = commits_of(mount)
    written = scatter(mount, handle, range(1, count * stride, stride), size)
    mount.ask(k.Flush(handle))
    chunks = [chunk for call in sent for chunk in call.chunks]
    assert len(sent) <= calls_max
    assert len(chunks) <= chunks_max
    assert sum(chunk.length for chunk in chunks) < count * (size + 4 * KIB)
    check(other, written)


def test_dense_groups_that_are_far_apart_share_a_call(mount: Server, other: DfsClient) -> None:
    handle = opened(mount, 50 * FAR)
    sent = commits_of(mount)
    written = scatter(mount, handle, (group * FAR + 1 + 20 * one for group in range(50) for one in range(6)), 10)
    mount.ask(k.Flush(handle))
    assert [len(call.extents) for call in sent] == [99]
    assert other.read_file("/f")[1] == content_of(written, 50 * FAR)


@pytest.mark.parametrize("stride", [100, FAR])
@pytest.mark.parametrize("size", [0, 1, 128], ids=["new", "beyond the end", "overwritten"])
def test_writes_of_another_client_between_the_ranges_survive(
    mount: Server, other: DfsClient, stride: int, size: int
) -> None:
    handle = opened(mount, size * stride)
    sent = commits_of(mount)
    written = scatter(mount, handle, range(1, 128 * stride, stride), 10)
    for offset in 50, 70 * stride + 50:
        written[offset] = b"theirs"
        other.write_at("/f", offset, b"theirs")
    mount.ask(k.Flush(handle))
    assert len(sent) <= 4
    assert other.read_file("/f")[1] == content_of(written, size * stride)


@pytest.mark.parametrize("before", ["new", "kept", "emptied", "emptied, and appended to"])
def test_a_commit_with_more_extents_than_one_call_takes_is_split(
    mount: Server, other: DfsClient, monkeypatch: pytest.MonkeyPatch, before: str
) -> None:
    monkeypatch.setattr(m, "COMMIT_CHUNKS_MAX", 16)
    monkeypatch.setattr(commit_plan, "HOLES_MAX", 4)
    monkeypatch.setattr(commit_plan, "KEPT_EXTENTS_MAX", 4)
    other.put(b"" if before == "new" else b"\0" if before == "kept" else b"old content", "/f")
    node = mount.node("f")
    handle = k.node_of(mount.ask(k.Open(2), node))
    if before.startswith("emptied"):
        mount.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 0, 0, 0, 0, 0, 0), node)
    expected = content_of(scatter(mount, handle, range(FAR, 30 * FAR, FAR), 10))
    if before.endswith("appended to"):
        expected += b"theirs"
        other.append(b"theirs", "/f")
    mount.ask(k.SetAttributes(k.SET_MODE | k.SET_MTIME, 0, 0, 0, 7 * 10**9, 0o600, 0, 0), node)
    mount.ask(k.Flush(handle))
    status, content = other.read_file("/f")
    assert content == expected
    assert (status.mode & 0o777, status.mtime_us) == (0o600, 7_000_000)


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("size", [0, 5 * FAR], ids=["new", "existing"])
def test_a_successor_that_plans_other_calls_applies_each_range_once(
    cluster: MemoryCluster, other: DfsClient, monkeypatch: pytest.MonkeyPatch, is_applied: bool, size: int
) -> None:
    for fatal in itertools.count(1):
        first = begin(cluster)
        handle = opened(first, size)
        written = scatter(first, handle, range(1, 10 * FAR, FAR), 10)
        sent, send = commits_of(first), first.client.tap.send

        def dying(message: m.Message, deadline: Any, first=first, sent=sent, send=send, fatal=fatal) -> Any:
            if len(sent) + 1 < fatal:
                return send(message, deadline)
            if is_applied:
                send(message, deadline)
            first.left = copy(first.handover.records)
            raise Killed

        first.client.tap.send = dying
        with monkeypatch.context() as patch:
            patch.setattr(commit_plan, "KEPT_EXTENTS_MAX", 1)
            patch.setattr(commit_plan, "HOLES_MAX", 2)
            try:
                first.ask(k.Flush(handle))
            except Killed:
                pass
        if not first.left:
            first.end()
            break
        content = other.read_file("/f")[1]
        for offset, data in written.items():  # a second application would undo these writes
            if content[offset : offset + len(data)] == data:
                written[offset] = b"theirs...."
                other.write_at("/f", offset, written[offset])
        second = first.successor()
        second.ask(k.Flush(handle))
        second.end()
        assert other.read_file("/f")[1] == content_of(written), fatal
    assert fatal > 4


def test_tiny_overwrites_do_not_accumulate_handover_records(mount: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.mount.handover.file_journal.WASTE_MAX", 16 * KIB)
    handle = opened(mount, 0)
    before = mount.handover.records._end
    for _ in range(5000):
        mount.write(handle, b"x", 1)
    assert mount.handover.records._end - before < 16 * KIB


def test_tiny_ranges_count_towards_the_memory_limit(cluster: MemoryCluster, other: DfsClient) -> None:
    machine = Machine(cluster, memory_size=64 * KIB)
    try:
        _, handle = machine.create("tiny")
        for offset in range(0, 2000, 2):  # 1,000 bytes of data
            machine.write(handle, b"x", offset)
        assert other.stat("/tiny").size > 1000
        machine.close(handle)
    finally:
        machine.end()
