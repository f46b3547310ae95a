"""Tests that ordered deletions share an fsync, without weakening the checks before each."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from dfs.chunk.heartbeat import DeletionOrders
from dfs.chunk.storage.store import DELETION_WAIT_S, FileStore
from dfs.errors import ChunkNotFound
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import put, small_volumes


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FileStore]:
    with small_volumes(tmp_path, fsync=True, volume_size=10**6, volume_chunk_max=100) as opened:
        opened.clock = FakeClock()
        yield opened


@pytest.fixture
def orders(store: FileStore) -> DeletionOrders:
    return DeletionOrders(store, store.delete_all)


def test_deletions_share_one_fsync(store: FileStore, orders: DeletionOrders, tmp_path: Path) -> None:
    orders.add([put(store, bytes(size)).handle for size in (*[10] * 100, 1000)])
    with mock.patch.object(os, "fdatasync") as sync:
        assert (orders.run_once(), sync.call_count, store.handles()) == (101, 1, [])
    store.close()
    with small_volumes(tmp_path) as again:
        assert again.handles() == []


@pytest.mark.guarantee("Needed replicas are never removed")
def test_each_deletion_of_a_batch_is_checked_and_can_be_cancelled(store: FileStore, orders: DeletionOrders) -> None:
    first, unkept, cancelled, later, last = (put(store, b"small").handle for _ in range(5))
    orders.add([first])
    orders.add([unkept], lambda: False)
    orders.add([cancelled], lambda: orders.cancel([cancelled, later]) is None)
    orders.add([later, last])
    assert (orders.run_once(), store.handles()) == (2, sorted([unkept, cancelled, later]))


@pytest.mark.guarantee("Needed replicas are never removed")
def test_replica_that_waits_for_its_tombstone_is_no_keeper(store: FileStore, orders: DeletionOrders) -> None:
    first, second = (put(store, b"small").handle for _ in range(2))
    store.changes.acknowledge(store.changes.batch(10))

    def check_meanwhile() -> bool:
        assert store.changes.batch(10).removed == (), "the deletion is not durable yet"
        with pytest.raises(ChunkNotFound):
            store.verify(first)
        return True

    orders.add([first])
    orders.add([second], check_meanwhile)
    assert orders.run_once() == 2


@pytest.mark.guarantee("Needed replicas are never removed")
@pytest.mark.parametrize("is_new_leader", [False, True])
def test_deletion_can_be_cancelled_while_it_waits_for_the_batch(
    store: FileStore, orders: DeletionOrders, is_new_leader: bool
) -> None:
    first, second = (put(store, b"small").handle for _ in range(2))
    orders.add([first])
    orders.add([second], lambda: (orders.clear() if is_new_leader else orders.cancel([first])) is None)
    assert orders.run_once() == (0 if is_new_leader else 1)
    assert store.verify(first)


def test_slow_checks_end_a_batch(store: FileStore, orders: DeletionOrders) -> None:
    held_counts = []

    def check_slowly() -> bool:
        held_counts.append(len(store.handles()))
        store.clock.advance(DELETION_WAIT_S / 2)
        return True

    orders.add([put(store, b"small").handle for _ in range(4)], check_slowly)
    assert (orders.run_once(), held_counts) == (4, [4, 4, 2, 2])


def test_failed_batch_keeps_its_replicas_and_can_be_repeated(store: FileStore, orders: DeletionOrders) -> None:
    handles = sorted(put(store, b"small").handle for _ in range(3))
    orders.add(handles)
    with mock.patch.object(os, "pwritev", side_effect=OSError(errno.ENOMEM, "no memory")):
        assert (orders.run_once(), store.handles()) == (0, handles)
    orders.add(handles)
    assert orders.run_once() == 3
