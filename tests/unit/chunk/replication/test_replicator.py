"""Tests for re-replication: a chunk is copied completely or not at all, and errors name the failed server.

The sources are real chunk services with memory stores, on loopback. Each copy is one call of `run_once`.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from dfs.chunk.replication.replicator import IN_FLIGHT_MAX, PIECE_SIZE, CopyJob, Replicator
from dfs.errors import DiskFailed, DiskFull
from dfs.net.blocking.channel import Channel, expect
from dfs.net.messages import ErrorReply, ReadChunk, ReadChunkReply
from dfs.net.parts import CopyReplica
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.rules.checksum import BLOCK_SIZE, crc32c
from dfs.rules.ids import ChunkHandle, ServerId, new_chunk_handle
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import WAIT_S, wait_until
from dfs.testing.replicas import content, put
from tests.support.doubles.memory_store import MemoryReplicaWriter, MemoryStore
from tests.support.in_process.cluster import MemoryChunkServer

KEY = ClusterKey.from_secret(b"0" * 64, "test")
SIZES = [1, BLOCK_SIZE, BLOCK_SIZE + 1, PIECE_SIZE, (IN_FLIGHT_MAX + 2) * PIECE_SIZE + 12_345]
CAPACITY = 10**9
DATA = os.urandom(3 * BLOCK_SIZE + 5)
OWN = "127.0.0.1:9"


def order(
    handle: ChunkHandle,
    *sources: MemoryChunkServer,
    data: bytes = DATA,
    urgent: bool = False,
    lifetime_s: float = 60.0,
) -> CopyReplica:
    token = sign_token(KEY, handle, Rights.READ, int((time.time() + lifetime_s) * 1000))
    addresses = tuple(source.address for source in sources)
    return CopyReplica(handle, len(data), crc32c(data), addresses, token, urgent)


def recorded(asked: list[str]) -> Callable[[Channel], bool]:
    """Return an interceptor that records each connection and lets it through."""

    def record(channel: Channel) -> bool:
        asked.append(channel.address)
        return True

    return record


@pytest.fixture
def sources() -> Iterator[list[MemoryChunkServer]]:
    with ExitStack() as stack:
        made = []
        for name in ("a", "b"):
            made.append(MemoryChunkServer(name, KEY))
            stack.callback(made[-1].stop)
        yield made


@pytest.fixture
def store() -> Iterator[MemoryStore]:
    made = MemoryStore(ServerId(bytes(16)), CAPACITY)
    yield made
    assert not made._being_written, "every writer has finished"
    made.close()


@pytest.fixture
def replicator(store: MemoryStore) -> Iterator[Replicator]:
    made = Replicator(store, KEY, OWN)
    yield made
    made.close()


def only_failure(replicator: Replicator) -> tuple[str, str]:
    (failure,) = replicator.queue.status().failures
    return failure.code, failure.text


def added(store: MemoryStore) -> list[ChunkHandle]:
    return [replica.handle for replica in store.changes.batch(100).added]


@pytest.mark.parametrize("size", SIZES)
def test_chunk_arrives_whole_and_is_reported(
    store: MemoryStore, replicator: Replicator, sources: list[MemoryChunkServer], size: int
) -> None:
    handle, data = new_chunk_handle(), os.urandom(size)
    put(sources[0].store, data, handle)
    replicator.queue.add([order(handle, sources[0], data=data)])
    assert replicator.queue.status().copying == (handle,)
    assert replicator.run_once() == 1
    assert content(store, handle) == data
    assert added(store) == [handle]
    assert replicator.queue.status() == type(replicator.queue.status())((), ())


def test_corrupt_source_is_skipped_and_asked_to_verify(
    store: MemoryStore, replicator: Replicator, sources: list[MemoryChunkServer]
) -> None:
    handle = new_chunk_handle()
    for source in sources:
        put(source.store, DATA, handle)
    sources[0].damage(handle, offset=2 * BLOCK_SIZE)
    replicator.queue.add([order(handle, *sources)])
    assert replicator.run_once() == 1
    assert content(store, handle) == DATA
    assert sources[0].store.replica(handle) is None, "the source's own check found the corruption"
    assert sources[1].store.replica(handle) is not None


@pytest.mark.parametrize("stale", [DATA[:-1], bytes(len(DATA))], ids=["other length", "other bytes"])
def test_intact_replica_with_a_different_crc_is_rejected(
    store: MemoryStore, replicator: Replicator, sources: list[MemoryChunkServer], stale: bytes
) -> None:
    handle = new_chunk_handle()
    put(sources[0].store, stale, handle)
    replicator.queue.add([order(handle, sources[0])])
    assert replicator.run_once() == 0
    assert only_failure(replicator)[0] == "stale_replica"
    put(sources[1].store, DATA, handle)
    replicator.queue.add([order(handle, *sources)])
    assert replicator.run_once() == 1
    assert content(store, handle) == DATA


def test_order_fails_with_every_reason_when_no_source_has_the_chunk(
    store: MemoryStore, replicator: Replicator, sources: list[MemoryChunkServer]
) -> None:
    handle = new_chunk_handle()
    sources[0].stop()
    replicator.queue.add([order(handle, *sources)])
    assert replicator.run_once() == 0
    code, text = only_failure(replicator)
    assert code == "chunk_not_found"
    assert all(source.address in text for source in sources)
    assert store.handles() == []
    sources[0].start()


def test_order_with_only_this_server_as_source_fails(store: MemoryStore, replicator: Replicator) -> None:
    token = sign_token(KEY, handle := new_chunk_handle(), Rights.READ, 1 << 50)
    replicator.queue.add([CopyReplica(handle, len(DATA), crc32c(DATA), (OWN,), token)])
    assert replicator.run_once() == 0
    assert only_failure(replicator)[0] == "chunk_not_found"


def test_expired_token_is_not_retried_on_other_sources(
    replicator: Replicator, sources: list[MemoryChunkServer]
) -> None:
    handle = new_chunk_handle()
    asked: list[str] = []
    for source in sources:
        put(source.store, DATA, handle)
        source.intercept = recorded(asked)
    replicator.queue.add([order(handle, *sources, lifetime_s=-1.0)])
    assert replicator.run_once() == 0
    assert only_failure(replicator)[0] == "token_expired"
    assert len(asked) == 1


def test_already_stored_chunk_is_confirmed_without_a_source(store: MemoryStore, replicator: Replicator) -> None:
    handle = put(store, DATA).handle
    store.changes.acknowledge(store.changes.batch(100))
    replicator.queue.add([order(handle)])
    assert replicator.run_once() == 0
    assert added(store) == [handle]
    assert replicator.queue.status().failures == ()


def test_conflicting_local_replica_is_kept_and_reported(store: MemoryStore, replicator: Replicator) -> None:
    put(store, b"other bytes", handle := new_chunk_handle())
    replicator.queue.add([order(handle)])
    assert replicator.run_once() == 0
    assert only_failure(replicator)[0] == "chunk_exists"
    assert content(store, handle) == b"other bytes"


@pytest.mark.parametrize("moment", ["create", "write", "publish"])
def test_local_disk_error_does_not_try_other_sources(
    store: MemoryStore,
    replicator: Replicator,
    sources: list[MemoryChunkServer],
    monkeypatch: pytest.MonkeyPatch,
    moment: str,
) -> None:
    handle = new_chunk_handle()
    put(sources[0].store, DATA, handle)
    asked: list[str] = []
    sources[1].intercept = recorded(asked)
    if moment == "create":
        monkeypatch.setattr(store, "_capacity", 0)
    elif moment == "write":
        monkeypatch.setattr(store, "_capacity", 10)
    else:

        def publish(_writer: MemoryReplicaWriter) -> None:
            raise DiskFailed("it smokes")

        monkeypatch.setattr(MemoryReplicaWriter, "publish", publish)
    replicator.queue.add([order(handle, *sources)])
    assert replicator.run_once() == 0
    assert only_failure(replicator)[0] == ("disk_failed" if moment == "publish" else "disk_full")
    assert asked == []
    assert store.handles() == []
    assert store.space().free in (0, 10, CAPACITY), "the space was released"


def test_full_source_disk_is_not_mistaken_for_a_local_error(
    store: MemoryStore, replicator: Replicator, sources: list[MemoryChunkServer]
) -> None:
    handle = new_chunk_handle()
    put(sources[1].store, DATA, handle)

    def refuse(channel: Channel) -> bool:
        received = channel.receive(Deadline.after(30))
        channel.send(ErrorReply.of(DiskFull("mine")), Deadline.after(30), request_id=received.request_id)
        return False

    sources[0].intercept = refuse
    replicator.queue.add([order(handle, *sources)])
    assert replicator.run_once() == 1
    assert content(store, handle) == DATA


def test_unexpected_exception_is_reported_and_the_worker_survives(
    store: MemoryStore,
    replicator: Replicator,
    sources: list[MemoryChunkServer],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    handles = [new_chunk_handle() for _ in range(2)]
    for handle in handles:
        put(sources[0].store, DATA, handle)
    check = Replicator._check_not_cancelled

    def raise_bug(self: Replicator, job: CopyJob) -> None:
        if job.order.handle == handles[0]:
            raise ZeroDivisionError
        check(self, job)

    monkeypatch.setattr(Replicator, "_check_not_cancelled", raise_bug)
    replicator.queue.add([order(handle, sources[0]) for handle in handles])
    assert replicator.run_once() == 1
    assert only_failure(replicator)[0] == "internal"
    assert store.handles() == [handles[1]]


# --- copies in progress -------------------------------------------------------------------------------------


def in_thread(replicator: Replicator, stop: threading.Event) -> threading.Thread:
    thread = threading.Thread(target=replicator.run, args=(stop,), daemon=True)
    thread.start()
    return thread


def test_chunk_deleted_during_the_copy_is_not_published(
    store: MemoryStore, replicator: Replicator, sources: list[MemoryChunkServer]
) -> None:
    handle = put(sources[0].store, DATA).handle

    def delete(_channel: Channel) -> bool:
        replicator.queue.cancel([handle])
        return True

    sources[0].intercept = delete
    replicator.queue.add([order(handle, *sources)])
    assert replicator.run_once() == 0
    assert only_failure(replicator)[0] == "chunk_not_found"
    assert store.handles() == []


@pytest.mark.parametrize("how", ["unresponsive source", "rate limit"])
def test_close_aborts_a_copy_and_leaves_no_data(
    store: MemoryStore, replicator: Replicator, sources: list[MemoryChunkServer], how: str
) -> None:
    handle, data = new_chunk_handle(), os.urandom(2 * PIECE_SIZE)
    put(sources[0].store, data, handle)
    reached = threading.Event()

    def watch(channel: Channel) -> bool:
        reached.set()
        if how == "unresponsive source":
            channel.wait_readable(Deadline.after(30))
            channel.receive(Deadline.after(30))  # never reply
            channel.wait_readable(Deadline.after(30))
        return how != "unresponsive source"

    sources[0].intercept = watch
    if how == "rate limit":
        replicator.limit_rate(1)  # at one byte per second, the second piece would take days
    replicator.queue.add([order(handle, sources[0], data=data)])
    thread = in_thread(replicator, threading.Event())
    assert reached.wait(30)
    replicator.close()
    thread.join(30)
    assert not thread.is_alive()
    assert store.handles() == []


def test_rate_limit_applies_only_to_non_urgent_copies(
    store: MemoryStore, replicator: Replicator, sources: list[MemoryChunkServer]
) -> None:
    handles = [new_chunk_handle() for _ in range(3)]
    for handle in handles:
        put(sources[0].store, DATA, handle)
    stop = threading.Event()
    replicator.limit_rate(1)
    replicator.queue.add([order(handles[0], sources[0])])
    assert replicator.run_once() == 1  # the bucket was not in debt yet
    replicator.queue.add([order(handles[1], sources[0])])
    thread = in_thread(replicator, stop)
    wait_until(lambda: replicator._channels != set(), WAIT_S, "the copy has connected")
    replicator.queue.add([order(handles[2], sources[0], urgent=True)])
    assert replicator.run_once() == 1, "the urgent copy bypasses the limit"
    assert store.replica(handles[1]) is None
    replicator.queue.add([order(handles[1], sources[0], urgent=True)])  # promotes the throttled copy
    wait_until(lambda: store.replica(handles[1]) is not None, WAIT_S, "the replica is stored")
    stop.set()
    replicator.queue.close()
    thread.join(30)
    assert not thread.is_alive()


def test_removing_the_rate_limit_resumes_a_throttled_copy(
    store: MemoryStore, replicator: Replicator, sources: list[MemoryChunkServer]
) -> None:
    handle, data = new_chunk_handle(), os.urandom(3 * PIECE_SIZE)
    put(sources[0].store, data, handle)
    stop = threading.Event()
    replicator.limit_rate(1)
    replicator.queue.add([order(handle, sources[0], data=data)])
    thread = in_thread(replicator, stop)
    wait_until(lambda: replicator._channels != set(), WAIT_S, "the copy has connected")
    replicator.limit_rate(0)
    wait_until(lambda: store.replica(handle) is not None, WAIT_S, "the replica is stored")
    stop.set()
    replicator.queue.close()
    thread.join(30)
    assert content(store, handle) == data


def test_copy_reads_are_not_client_load_and_yield_to_clients(
    store: MemoryStore, sources: list[MemoryChunkServer]
) -> None:
    handle = new_chunk_handle()
    data = os.urandom(3 * PIECE_SIZE)
    put(sources[0].store, data, handle)
    rests: list[float] = []

    class Closing(threading.Event):
        def wait(self, timeout: float | None = None) -> bool:
            rests.append(timeout or 0.0)
            return self.is_set()

    replicator = Replicator(store, KEY, OWN, is_serving_clients=lambda device: device == 0)
    replicator._closing = Closing()
    try:
        for urgent, count in ((True, 0), (False, 2)):  # no pause for urgent copies or after the last piece
            replicator.queue.add([order(handle, sources[0], data=data, urgent=urgent)])
            assert replicator.run_once() == 1
            assert len(rests) == count
            assert not sources[0].service.meter.is_serving_clients(0), "a copy is not client load"
            store.delete(handle)
    finally:
        replicator.close()
    with Channel.connect(sources[0].address, KEY, Deadline.after(30)) as channel:
        token = order(handle, sources[0], data=data).token
        channel.send(ReadChunk(handle, token, 0, BLOCK_SIZE), Deadline.after(30))
        expect(channel.receive(Deadline.after(30)).message, ReadChunkReply)
        channel.skip_payload(BLOCK_SIZE, Deadline.after(30))
        wait_until(lambda: sources[0].service.meter.is_serving_clients(0), WAIT_S, "the source serves a client")
        assert not sources[0].service.meter.is_serving_clients(1), "its other disks do not"
