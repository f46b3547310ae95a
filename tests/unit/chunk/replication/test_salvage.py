"""Tests that reads and repair combine the good blocks of damaged replicas, and that a killed repair loses nothing."""

import itertools
import os
import random
import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path

import pytest

from dfs.chunk.replication.replicator import Replicator
from dfs.chunk.storage.store import FileStore
from dfs.errors import ChunkCorrupt
from dfs.net.parts import CopyReplica
from dfs.net.security.auth import Rights
from dfs.rules.checksum import BLOCK_SIZE, crc32c
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from dfs.testing.replicas import content, flip, path_of, put, quarantined, small_volumes, stored_in
from tests.support.doubles.power_cut_disk import Disk, KilledError
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, loopback_servers, token
from tests.support.in_process.cluster import MemoryCluster
from tests.support.waiting import wait_for_error

pytestmark = pytest.mark.guarantee("Damaged replicas are kept and used")


SMALL, LARGE = (random.Random(count).randbytes(count * BLOCK_SIZE + 5) for count in (3, 6))
BOTH = pytest.mark.parametrize("data", [SMALL, LARGE], ids=["in a volume", "own file"])
HANDLE = new_chunk_handle()


@pytest.fixture
def peers(tmp_path: Path) -> Iterator[list[LoopbackChunkServer]]:
    with loopback_servers(tmp_path, "a", "b") as servers:
        yield servers


def damage(disk: Path, *blocks: int) -> None:
    (replica,) = stored_in(disk)
    for block in blocks:
        flip(replica.path, replica.start + block * BLOCK_SIZE + 1)


def put_damaged(store: FileStore, data: bytes, *blocks: int) -> None:
    put(store, data, HANDLE)
    damage(store.data_disks[0].path, *blocks)


def repair(store: FileStore, data: bytes, peers: Sequence[LoopbackChunkServer], handle: ChunkHandle = HANDLE) -> bool:
    sources = tuple(peer.address for peer in peers)
    with closing(Replicator(store, KEY, "127.0.0.1:9")) as replicator:
        replicator.queue.add([CopyReplica(handle, len(data), crc32c(data), sources, token(handle, Rights.READ))])
        return bool(replicator.run_once())


@BOTH
def test_copy_combines_two_sources_whose_damage_was_unknown(
    tmp_path: Path, peers: list[LoopbackChunkServer], data: bytes
) -> None:
    put_damaged(peers[0].store, data, 0, 2)
    put_damaged(peers[1].store, data, 1, 3)
    with small_volumes(tmp_path / "own") as store:
        assert repair(store, data, peers)
        assert content(store, HANDLE) == data
    assert all(peer.store.damaged_files(HANDLE) for peer in peers)


@BOTH
def test_block_that_is_corrupt_everywhere_fails_the_repair_and_deletes_nothing(
    tmp_path: Path, peers: list[LoopbackChunkServer], data: bytes
) -> None:
    with small_volumes(tmp_path / "own") as own:
        stores = [own, *(peer.store for peer in peers)]
        for store in stores:
            put_damaged(store, data, 1)
        own.verify(HANDLE)
        assert not repair(own, data, peers)
        assert all(store.replica(HANDLE) is None and store.damaged_files(HANDLE) for store in stores)


@pytest.mark.parametrize(("kept", "peer_count"), [(len(LARGE) + 3, 0), (2 * BLOCK_SIZE + 9, 1)])
def test_replica_without_its_checksum_list_is_used(
    tmp_path: Path, peers: list[LoopbackChunkServer], kept: int, peer_count: int
) -> None:
    put_damaged(peers[0].store, LARGE, 1)
    with small_volumes(tmp_path / "own") as store:
        put_damaged(store, LARGE, *range(peer_count))
        os.truncate(path_of(tmp_path / "own", HANDLE), kept)
        assert not store.verify(HANDLE)
        assert repair(store, LARGE, peers[:peer_count])
        assert content(store, HANDLE) == LARGE


def test_unverifiable_blocks_are_not_published_if_the_chunk_crc_differs(tmp_path: Path) -> None:
    with small_volumes(tmp_path) as store:
        put_damaged(store, LARGE, 1)
        os.truncate(path_of(tmp_path, HANDLE), len(LARGE))
        assert not store.verify(HANDLE)
        assert not repair(store, LARGE, ())
        assert store.handles() == []


@pytest.mark.long
@BOTH
@pytest.mark.parametrize("loses_power", [False, True], ids=["kill", "power failure"])
def test_repair_killed_at_every_step_loses_nothing(
    tmp_path: Path, peers: list[LoopbackChunkServer], data: bytes, loses_power: bool
) -> None:
    """Only the server that is killed has block 0, so the chunk is lost if that server ever drops its replica early."""
    for peer, block in zip(peers, (2, 3), strict=True):
        put_damaged(peer.store, data, 0, block)
        peer.store.verify(HANDLE)
    own = tmp_path / "own"

    def heal() -> None:
        with small_volumes(own, fsync=True) as store:
            store.verify(HANDLE)
            store.compactor.run_once()
            repair(store, data, peers)
            store.delete_damaged(HANDLE, is_replaced=True)
            assert (content(store, HANDLE), quarantined(own)) == (data, [])

    for step in itertools.count():
        shutil.rmtree(own, ignore_errors=True)
        with pytest.MonkeyPatch.context() as patch:
            with small_volumes(own, fsync=True) as store:
                put_damaged(store, data, 1)
                if loses_power and data is LARGE:  # the disk model, unlike a file system, can tear a rename
                    store.verify(HANDLE)
                disk = Disk(own, patch, random.Random(step))
                disk.calls_left = step
                with suppress(KilledError):
                    store.verify(HANDLE)
                    repair(store, data, peers)
                    store.delete_damaged(HANDLE, is_replaced=True)
                    store.save_index(store.data_disks[0])
                store.data_disks[0].index.close()  # a killed process does not save it
            was_killed, disk.calls_left = disk.calls_left < 0, None
            if loses_power:
                disk.lose_power()
            heal()
        if not was_killed:
            break
    assert step > 5


@BOTH
@pytest.mark.parametrize("is_known", [False, True], ids=["found by the reader", "quarantined"])
def test_reader_takes_each_block_from_a_replica_that_has_it(tmp_path: Path, data: bytes, is_known: bool) -> None:
    with MemoryCluster(tmp_path, chunk_size=1 << 20, is_on_disk=True) as cluster, cluster.client() as client:
        client.put(data, "/f")
        for server, good in zip(cluster.chunk_servers, (1, 0, 2), strict=True):
            server.open_local_socket()
            damage(server.disk, *(block for block in range(len(data) // BLOCK_SIZE + 1) if block % 3 != good))
            if is_known:
                server.store.verify(server.store.handles()[0])
        with client.open("/f") as file:
            assert file.read_at(BLOCK_SIZE - 7, BLOCK_SIZE + 20) == data[BLOCK_SIZE - 7 : 2 * BLOCK_SIZE + 13]
        assert b"".join(client.read("/f")) == data
        for path in (cluster.chunk_servers[1].disk / "quarantine").iterdir():
            flip(path, 2)

        with cluster.client(timeout_s=0.5) as impatient:
            wait_for_error(lambda: b"".join(impatient.read("/f")), ChunkCorrupt)
        assert b"".join(client.read("/f", offset=BLOCK_SIZE)) == data[BLOCK_SIZE:]
