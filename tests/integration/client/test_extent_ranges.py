"""Reads of files with many extents: their cost, and their behaviour beside writers, compaction and elections."""

import io
import os
import random

import pytest

from dfs.client.parallel import Cancellation
from dfs.errors import Conflict
from dfs.master.files import retained_extents
from dfs.master.state.commands import ForgetGarbage
from dfs.master.state.file_extents import extents_in
from dfs.master.state.handlers.relocation import ChunkRange, RelocateExtents, SurveyedHolder
from dfs.master.state.queries.files import regular_file
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from dfs.net.parts import NewExtent
from dfs.rules.checksum import crc32c
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.counting import CountedMachine
from tests.support.mount.machine import Machine

pytestmark = pytest.mark.long

BLOCK = 4096


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path, masters=3, chunk_servers=1, replication=1) as running:
        yield running


@pytest.fixture
def client(cluster):
    with cluster.client() as connected:
        yield connected


@pytest.fixture
def short_pages(monkeypatch):
    monkeypatch.setattr(m, "LOCATE_EXTENTS_MAX", 8)


def store(client, data):
    return client._upload.store_pack(memoryview(data), "/f", 1, Cancellation())


def fragmented(client, count, length=BLOCK, path="/f"):
    """Create a file of `count` extents from random ranges of one chunk; return a function that reads its content."""
    data, rng = os.urandom(64 * 1024), random.Random(count)
    offsets = [rng.randrange(len(data) - length) for _ in range(count)]
    for start in range(0, count, 50_000):
        new = (store(client, data),), tuple(NewExtent(0, offset, length) for offset in offsets[start : start + 50_000])
        client._change(lambda call, new=new: m.AppendExtents(call, path, *new, create=True), m.StatReply)
    return lambda first=0, stop=count: b"".join(data[offset : offset + length] for offset in offsets[first:stop])


def propose(cluster, command):
    leader = next(master for master in cluster.masters if master.leadership.is_leader)
    cluster.run(leader.leadership.propose_or_raise(command))


def collect_garbage(cluster):
    (server,) = cluster.chunk_servers
    handles = tuple(cluster.masters[0].state.parts.chunks.garbage_handles())
    assert handles
    for handle in handles:
        server.store.delete(handle)
    propose(cluster, ForgetGarbage(server.store.server_id, handles))


def compact(cluster, client, path="/f"):
    """Move a file into a new chunk as the compactor does; then delete the old chunks."""
    state = cluster.masters[0].state
    file, data = regular_file(state.parts, path), b"".join(map(bytes, client.read(path)))
    sources = tuple(ChunkRange(*extent) for _, extent in extents_in(state.parts.chunks, file))
    holder = SurveyedHolder(file.inode, "", file.ctime_us, ((0, file.size),))
    propose(cluster, RelocateExtents(store(client, data), True, sources, (holder,)))
    collect_garbage(cluster)


def appended(client, count, path="/f"):
    parts = [os.urandom(5000 + number) for number in range(count)]
    for part in parts:
        client.append(io.BytesIO(part), path)
    return b"".join(parts)


def replies_of(cluster, monkeypatch):
    """Return a list that receives the size of each `LocateReply` of the first master."""
    locator, sizes = cluster.masters[0].locator, []

    def locate(message, real=locator.locate, **options):
        reply = real(message, **options)
        sizes.append(len(m.encode(reply)))
        return reply

    monkeypatch.setattr(locator, "locate", locate)
    return sizes


@pytest.mark.guarantee("Small reads and writes do not slow down with fragmentation")
@pytest.mark.parametrize("count", [1_000, 100_000])
def test_small_reads_and_writes_cost_the_same_at_any_extent_count(cluster, client, monkeypatch, count):
    content, sizes = fragmented(client, count), replies_of(cluster, monkeypatch)
    machine = CountedMachine(cluster, monkeypatch)
    try:
        handle, far = machine.open(machine.look("f")), count - 100
        assert machine.ask(k.Read(handle, far * BLOCK, BLOCK)) == content(far, far + 1)
        assert len(sizes) == 2
        assert sum(sizes) < 12_000
        sizes.clear()
        machine.write(handle, b"x" * BLOCK, (far + 2) * BLOCK)
        machine.ask(k.Fsync(handle))
        assert machine.ask(k.Read(handle, (far + 1) * BLOCK, BLOCK)) == content(far + 1, far + 2)
        assert not sizes, "the mount keeps its extents across its own commit"
        assert machine.ask(k.Read(handle, (far + 2) * BLOCK, BLOCK)) == b"x" * BLOCK
        assert b"".join(client.read("/f", offset=far * BLOCK, length=BLOCK)) == content(far, far + 1)
        assert len(sizes) == 2
        assert sum(sizes) < 12_000
        assert client.stat("/f").extent_count == count, "a commit merges nothing"
        machine.close(handle)
    finally:
        machine.end()


@pytest.mark.guarantee("Small reads and writes do not slow down with fragmentation")
@pytest.mark.usefixtures("short_pages")
def test_mount_reads_although_another_client_writes_before_each_request(cluster, client, monkeypatch):
    content, machine = fragmented(client, 200), Machine(cluster)

    def call(message, *arguments, real=machine.client.tap.ask, **options):
        if isinstance(message, m.Locate):
            client.write_at("/f", 0, b"new")
        return real(message, *arguments, **options)

    try:
        handle = machine.open(machine.look("f"))
        monkeypatch.setattr(machine.client.tap, "ask", call)
        assert machine.ask(k.Read(handle, 100 * BLOCK, 30 * BLOCK)) == content(100, 130)
        machine.close(handle)
    finally:
        machine.end()


def test_mount_reads_its_own_random_writes(cluster, client):
    expected, machine, rng = bytearray(fragmented(client, 300, 1000)()), Machine(cluster), random.Random(1)
    try:
        handle = machine.open(machine.look("f"))
        for _ in range(60):
            for _ in range(rng.randrange(1, 4)):
                offset, data = rng.randrange(len(expected) + 1), rng.randbytes(rng.randrange(1, 9000))
                machine.write(handle, data, offset)
                expected[offset : offset + len(data)] = data
            machine.ask(k.Fsync(handle))
            offset = max(0, offset - 20_000)
            assert machine.ask(k.Read(handle, offset, 40_000)) == expected[offset : offset + 40_000]
        assert machine.ask(k.Read(handle, 0, 1 << 20)) == expected
        machine.close(handle)
    finally:
        machine.end()


@pytest.mark.guarantee("A library reader sees one version")
@pytest.mark.usefixtures("short_pages")
@pytest.mark.parametrize("change", ["overwrite", "replace", "rename"])
def test_reader_of_a_long_file_keeps_its_version(cluster, client, change):
    appended(client, 30)
    client.write_at("/f", 140_000, b"inline")
    expected = b"".join(map(bytes, client.read("/f")))
    with client.open("/f") as file:
        stream = client.read("/f")
        client.write_at("/f", 100_000, os.urandom(50_000))
        if change == "replace":
            client.put(b"other", "/f", overwrite=True)
        elif change == "rename":
            client.rename("/f", "/g")
        assert file.read_at(139_000, 2000) == expected[139_000:141_000]
        assert file.read() == b"".join(map(bytes, stream)) == expected


@pytest.mark.guarantee("A library reader sees one version")
@pytest.mark.usefixtures("short_pages")
@pytest.mark.parametrize("reason", ["collected", "expired", "evicted", "election"])
def test_reader_gets_conflict_once_its_version_is_gone(cluster, client, monkeypatch, reason):
    expected = appended(client, 30)
    if reason == "expired":
        monkeypatch.setattr(retained_extents, "RETAIN_S", 0)
    with client.open("/f") as file:
        client.write_at("/f", 100_000, os.urandom(50_000))
        if reason == "collected":
            collect_garbage(cluster)
            assert file.read_at(70_000, 30_000) == expected[70_000:100_000], "unchanged data stays readable"
        elif reason == "evicted":
            monkeypatch.setattr(retained_extents, "EXTENTS_MAX", 40)
            client.open("/f").close()
        elif reason == "election":
            cluster.lead("m2")
        with pytest.raises(Conflict, match="changed"):
            file.read_at(120_000, 10)
        assert file.read_at(0, 30_000) == expected[:30_000], "located extents stay readable"


@pytest.mark.guarantee("A library reader sees one version")
@pytest.mark.usefixtures("short_pages")
def test_new_leader_retains_a_version_that_is_still_current(cluster, client):
    expected = appended(client, 30)
    with client.open("/f") as file:
        cluster.lead("m2")
        assert file.read_at(50_000, 10) == expected[50_000:50_010]
        client.put(b"other", "/f", overwrite=True)
        assert file.read() == expected


@pytest.mark.guarantee("A library reader sees one version")
@pytest.mark.usefixtures("short_pages")
@pytest.mark.parametrize("count", [1, 20])
def test_readers_continue_after_compaction_and_garbage_collection(cluster, client, monkeypatch, tmp_path, count):
    expected, machine = appended(client, count), Machine(cluster)
    try:
        handle = machine.open(machine.look("f"))
        files, stream = [client.open("/f") for _ in range(3)], client.read("/f")
        versions = [client._download.current("/f") for _ in range(2)]
        assert files[0].read(0) == b""  # the next read is sequential
        compact(cluster, client)
        assert files[0].read() == b"".join(map(bytes, stream)) == expected
        assert files[1].read_at(100, 200) == expected[100:300]
        assert files[2].read_ranges([(4000, 3000), (10, 5)]) == [expected[4000:7000], expected[10:15]]
        assert machine.ask(k.Read(handle, 0, 1 << 20)) == expected
        monkeypatch.setattr(type(client._download), "current", lambda *_: versions.pop())
        counted = []
        client.get("/f", tmp_path / "copy", progress=counted.append)
        assert ((tmp_path / "copy").read_bytes(), sum(counted)) == (expected, len(expected))
        assert client.checksum("/f").value == f"{crc32c(expected):08x}"
        machine.close(handle)
    finally:
        machine.end()


@pytest.mark.guarantee("A library reader sees one version")
def test_client_that_pages_by_index_never_mixes_two_layouts(cluster, client):
    def locate(index=0, version=0):
        return client._ask(m.Locate("/f", index, version, takes_inline=True), m.LocateReply)

    appended(client, 5)
    before = locate().status
    compact(cluster, client)
    assert client.stat("/f").version == before.version
    for index in (0, 3):
        with pytest.raises(Conflict):
            locate(index, before.version)
    seen = locate().status.version
    assert len(locate(0, seen).extents) == 1
    assert client.write_at("/f", 0, b"x", version=seen).version > seen
    with pytest.raises(Conflict):
        client.write_at("/f", 0, b"y", version=seen)
