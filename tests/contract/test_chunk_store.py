"""Contract tests for dfs.chunk.storage.replicas.ChunkStore. Every test runs against FileStore and MemoryStore."""

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.chunk.storage.replicas import ChunkStore, Space, checksums_of
from dfs.chunk.storage.store import FileStore
from dfs.errors import ChunkCorrupt, ChunkExists, ChunkNotFound, DiskFull, InvalidArgument
from dfs.rules.checksum import BLOCK_SIZE, block_checksums, crc32c
from dfs.rules.ids import ServerId, new_chunk_handle
from dfs.rules.small_data import VOLUME_CHUNK_MAX
from dfs.testing.replicas import content, put
from tests.support.doubles.memory_store import MemoryStore

pytestmark = pytest.mark.long

CAPACITY = 16 * 1024 * 1024
WAYS = {"volumes": VOLUME_CHUNK_MAX, "files": 0}  # the largest chunk stored in a volume
SIZES = [1, BLOCK_SIZE - 1, BLOCK_SIZE, BLOCK_SIZE + 1, 3 * BLOCK_SIZE + 17, 5 * 1024 * 1024]


@pytest.fixture(params=["volumes", "files", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ChunkStore]:
    """Yield a store with a capacity of `CAPACITY` bytes."""
    opened: ChunkStore
    if request.param != "memory":

        def probe(path: Path) -> Space:
            used = 0
            for file in path.rglob("*"):
                with contextlib.suppress(FileNotFoundError):  # deleted by another thread
                    used += file.stat().st_size if file.is_file() else 0
            return Space(CAPACITY, CAPACITY - used)

        opened = FileStore(
            [tmp_path / "disk"], "test", disk_reserve=0, probe=probe, volume_chunk_max=WAYS[request.param]
        )
    else:
        opened = MemoryStore(ServerId(bytes(16)), CAPACITY)
    yield opened
    opened.close()


@pytest.mark.parametrize("size", SIZES)
def test_published_replica_is_read_back_with_its_checksums(store: ChunkStore, size: int) -> None:
    data = os.urandom(size)
    replica = put(store, data)
    assert (replica.length, replica.crc) == (size, crc32c(data))
    assert content(store, replica.handle) == data
    with store.open(replica.handle) as opened:
        assert opened.footer.checksums == block_checksums(data)
        assert (opened.footer.length, opened.footer.crc) == (size, crc32c(data))
    assert store.replica(replica.handle) == replica


def test_nothing_is_visible_before_publish(store: ChunkStore) -> None:
    handle = new_chunk_handle()
    writer = store.create(handle)
    writer.write(memoryview(b"abc"), block_checksums(b"abc"))
    writer.check(3, crc32c(b"abc"))
    assert store.replica(handle) is None
    assert store.handles() == []
    with pytest.raises(ChunkNotFound):
        store.open(handle)
    writer.publish()
    assert store.handles() == [handle]


def test_batch_publish_stores_all_replicas(store: ChunkStore) -> None:
    contents = {new_chunk_handle(): os.urandom(size) for size in (1, BLOCK_SIZE, VOLUME_CHUNK_MAX + BLOCK_SIZE)}
    writers = []
    for handle, data in contents.items():
        writers.append(store.create(handle))
        writers[-1].write(memoryview(data), block_checksums(data))
        writers[-1].check(len(data), crc32c(data))
    store.publish(writers)
    for writer in writers:
        writer.discard()
    assert {handle: content(store, handle) for handle in store.handles()} == contents
    assert {replica.handle for replica in store.changes.batch(9).added} == contents.keys()


def test_discarded_chunk_leaves_nothing_and_its_handle_is_free_again(store: ChunkStore) -> None:
    handle = new_chunk_handle()
    free = store.space().free
    writer = store.create(handle)
    writer.write(memoryview(b"abc"), block_checksums(b"abc"))
    writer.discard()
    writer.discard()
    assert store.handles() == []
    assert store.space().free == free
    assert put(store, b"again", handle).length == 5


def test_discard_after_publish_keeps_the_replica(store: ChunkStore) -> None:
    replica = put(store, b"data")  # `put` always calls `discard`
    assert content(store, replica.handle) == b"data"


def test_handle_is_never_written_twice(store: ChunkStore) -> None:
    replica = put(store, b"first")
    with pytest.raises(ChunkExists):
        store.create(replica.handle)
    handle = new_chunk_handle()
    writer = store.create(handle)
    with pytest.raises(ChunkExists):
        store.create(handle)
    writer.discard()
    assert content(store, replica.handle) == b"first"


def test_corrupt_piece_is_refused_on_arrival(store: ChunkStore) -> None:
    data = bytearray(os.urandom(3 * BLOCK_SIZE))
    checksums = block_checksums(data)
    data[BLOCK_SIZE + 5] ^= 1
    writer = store.create(new_chunk_handle())
    with pytest.raises(ChunkCorrupt) as caught:
        writer.write(memoryview(data), checksums)
    assert set(caught.value.details) == {"handle", "server"}
    writer.discard()
    assert store.handles() == []


def test_wrong_length_wrong_crc_and_empty_chunk_are_rejected(store: ChunkStore) -> None:
    writer = store.create(new_chunk_handle())
    with pytest.raises(InvalidArgument):
        writer.check(0, 0)
    writer.write(memoryview(b"abc"), block_checksums(b"abc"))
    with pytest.raises(InvalidArgument):
        writer.check(4, crc32c(b"abc"))
    with pytest.raises(ChunkCorrupt):
        writer.check(3, crc32c(b"abd"))
    writer.discard()
    assert store.handles() == []


def test_nothing_follows_a_short_block(store: ChunkStore) -> None:
    writer = store.create(new_chunk_handle())
    writer.write(memoryview(b"abc"), block_checksums(b"abc"))
    with pytest.raises(InvalidArgument):
        writer.write(memoryview(b"def"), block_checksums(b"def"))
    writer.discard()


def test_full_store_rejects_a_write_and_keeps_no_partial_chunk(store: ChunkStore) -> None:
    data = os.urandom(CAPACITY)
    with pytest.raises(DiskFull):
        put(store, data + data)
    assert store.handles() == []
    assert put(store, b"small").length == 5


def test_open_reader_survives_deletion(store: ChunkStore) -> None:
    replica = put(store, b"data")
    with store.open(replica.handle) as opened:
        assert store.delete(replica.handle)
        assert os.pread(opened.fd, 4, opened.start) == b"data"
    assert store.replica(replica.handle) is None
    with pytest.raises(ChunkNotFound):
        store.open(replica.handle)
    with pytest.raises(ChunkNotFound):
        store.verify(replica.handle)


def test_deleting_a_missing_replica_is_reported_as_removed(store: ChunkStore) -> None:
    handle = new_chunk_handle()
    assert not store.delete(handle)
    assert store.changes.batch(10).removed == (handle,)


def test_handles_are_listed_ascending(store: ChunkStore) -> None:
    handles = [put(store, b"x").handle for _ in range(20)]
    assert store.handles() == sorted(handles)


def test_changes_list_added_and_removed_replicas(store: ChunkStore) -> None:
    first, second = put(store, b"first"), put(store, b"second")
    batch = store.changes.batch(10)
    assert batch.added == (first, second)
    store.changes.acknowledge(batch)
    store.delete(first.handle)
    batch = store.changes.batch(10)
    assert (batch.added, batch.removed) == ((), (first.handle,))


def test_intact_replica_is_verified_and_kept(store: ChunkStore) -> None:
    replica = put(store, os.urandom(3 * BLOCK_SIZE + 1))
    assert store.verify(replica.handle)
    assert store.handles() == [replica.handle]


def test_space_and_disk_reports_count_stored_replicas(store: ChunkStore) -> None:
    before = store.space()
    replica = put(store, os.urandom(1024 * 1024))
    after = store.space()
    assert before.capacity == after.capacity == CAPACITY
    assert before.free - after.free >= 1024 * 1024
    (report,) = store.disks()
    assert (report.state, report.chunk_count) == ("ok", 1)
    store.delete(replica.handle)
    assert store.disks()[0].chunk_count == 0


def test_checksums_require_an_aligned_range_within_the_chunk(store: ChunkStore) -> None:
    data = os.urandom(2 * BLOCK_SIZE + 100)
    with store.open(put(store, data).handle) as opened:
        tail = opened.footer
    assert checksums_of(tail, BLOCK_SIZE, BLOCK_SIZE + 100) == block_checksums(data[BLOCK_SIZE:])
    assert checksums_of(tail, 0, BLOCK_SIZE) == block_checksums(data[:BLOCK_SIZE])
    for offset, length in [
        (1, 10),
        (0, 10),
        (0, 0),
        (-BLOCK_SIZE, BLOCK_SIZE),
        (0, 3 * BLOCK_SIZE),
        (3 * BLOCK_SIZE, 1),
    ]:
        with pytest.raises(InvalidArgument):
            checksums_of(tail, offset, length)


def test_concurrent_writes_reads_and_deletes(store: ChunkStore) -> None:
    failures: list[Exception] = []

    def work() -> None:
        try:
            for number in range(10):
                data = os.urandom(1000 + number)
                replica = put(store, data)
                assert content(store, replica.handle) == data
                assert store.verify(replica.handle)
                if number % 2:
                    assert store.delete(replica.handle)
        except Exception as error:  # noqa: BLE001 - shown by the assertion below
            failures.append(error)

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not failures
    assert len(store.handles()) == 20
