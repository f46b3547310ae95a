"""Large reads use every near replica by load, and transfer each byte once."""

import os
import threading
from collections import Counter

import pytest
from msgspec.structs import replace

from dfs.chunk.serving.service import ChunkService
from dfs.client import DfsClient, ReadRules
from dfs.client.read.balance import PIECE_SIZE_MIN
from dfs.client.read.chunks import ReplicaReader
from dfs.config import MIB
from dfs.net import messages as m
from dfs.rules.checksum import block_checksums
from dfs.testing.cluster import WAIT_S
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

CHUNK = os.urandom(5 * MIB)
DATA = CHUNK[: 4 * MIB]


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path, chunk_size=len(CHUNK), is_on_disk=True) as running:
        yield running


@pytest.fixture
def client(cluster, monkeypatch):
    """A client that takes the servers for other machines, and its link for one of 100 Mbit/s."""
    monkeypatch.setattr("dfs.client.read.chunks.is_own_address", lambda _: False)
    monkeypatch.setattr(ReplicaReader, "_record_speed", lambda *_: None)
    with DfsClient(cluster.access(), reads=ReadRules(local=False, hedged=False)) as connected:
        connected.put(CHUNK, "/file")
        connected._reader._balancer.piece_size_min = PIECE_SIZE_MIN
        connected._reader.link._probe_until_s = 0.0
        yield connected


def count_reads(monkeypatch, before=lambda _name: None):
    """Return the bytes that each server is asked for."""
    sizes, answer, lock = Counter(), ChunkService._answer, threading.Lock()

    def counting(service, channel, received, partial):
        if isinstance(request := received.message, m.ReadChunk | m.ReadRanges):
            with lock:
                sizes[service._name] += request.length if isinstance(request, m.ReadChunk) else sum(request.lengths)
            before(service._name)
        answer(service, channel, received, partial)

    monkeypatch.setattr(ChunkService, "_answer", counting)
    return sizes


def get(client, tmp_path, offset=0, length=4 * MIB):
    client.get("/file", tmp_path / "copy", offset=offset, length=length)
    return (tmp_path / "copy").read_bytes()


def stream(client, _tmp_path, offset=0, length=4 * MIB):
    return b"".join(client.read("/file", offset=offset, length=length))


def read_at(client, _tmp_path, offset=0, length=4 * MIB):
    """As the mount and the gateway read."""
    with client.open("/file") as file:
        return file.read_at(offset, length)


READS = pytest.mark.parametrize("read", [get, stream, read_at])


@both_credentials
@READS
def test_a_busy_replica_leaves_the_pieces_to_the_others(client, read, tmp_path, monkeypatch):
    all_asked = threading.Event()

    def hold_first(name):
        if sizes.total() >= len(DATA):
            all_asked.set()
        if name == "c1":
            all_asked.wait(WAIT_S)

    sizes = count_reads(monkeypatch, hold_first)
    assert read(client, tmp_path) == DATA
    assert sizes.total() == len(DATA)
    assert sizes["c1"] <= 2 * PIECE_SIZE_MIN, "two threads can choose at the same moment"
    assert len(sizes) > 1


@READS
def test_pieces_cover_unaligned_ranges_across_chunks(client, read, tmp_path):
    client.append(DATA[: MIB + 7], "/file")
    for offset, length in ((1, 3 * MIB), (MIB - 1, MIB + 2), (4 * MIB + 12_345, 4 * MIB), (0, 6 * MIB + 7)):
        assert read(client, tmp_path, offset=offset, length=length) == (CHUNK + DATA[: MIB + 7])[offset:][:length]


@READS
def test_only_the_nearest_replicas_are_used(client, read, tmp_path, monkeypatch):
    monkeypatch.setattr(client._reader, "_distance", lambda server: 2 if server.name == "c1" else 1)
    sizes = count_reads(monkeypatch)
    assert read(client, tmp_path) == DATA
    assert "c1" not in sizes


@READS
def test_a_range_on_this_machine_is_not_split(client, read, tmp_path, monkeypatch):
    monkeypatch.setattr(client._reader, "_distance", lambda _: 0)
    sizes = count_reads(monkeypatch)
    assert read(client, tmp_path, length=2 * MIB) == DATA[: 2 * MIB]
    assert list(sizes.values()) == [2 * MIB]


@READS
def test_a_dead_replica_fails_no_piece(cluster, client, read, tmp_path):
    cluster.chunk_server("c2").stop()
    assert read(client, tmp_path) == DATA


@pytest.mark.parametrize(("read", "size"), [(get, len(CHUNK)), (get, 2 * MIB), (stream, 2 * MIB), (read_at, 2 * MIB)])
def test_a_whole_chunk_is_compared_with_its_crc(client, read, size, tmp_path, monkeypatch):
    """The blocks of the first replica that is read match their own checksums."""
    client.put(CHUNK[:size], "/file", overwrite=True)
    send_blocks, wrong = ChunkService._send_blocks, []

    def sending(service, channel, received, opened, reply, offset, length):
        if service._name != (wrong or [service._name])[0]:
            return send_blocks(service, channel, received, opened, reply, offset, length)
        wrong.append(service._name)
        reply = replace(reply, checksums=block_checksums(bytes(length)))
        return channel.send(reply, received.deadline(WAIT_S), request_id=received.request_id, payload=bytes(length))

    monkeypatch.setattr(ChunkService, "_send_blocks", sending)
    assert read(client, tmp_path, length=size) == CHUNK[:size]
    assert wrong


@READS
def test_a_read_measures_its_replica(cluster, read, tmp_path):
    with DfsClient(cluster.access(), reads=ReadRules(local=False)) as client:
        client.put(DATA, "/file")
        assert read(client, tmp_path) == DATA
        assert client._reader._balancer._speeds
        assert not client._reader._balancer._outstanding.total()
