"""Tests that a restarted server does not trust page cache data whose fsync failed.

The tests simulate Linux: a failed fsync marks the pages clean, and the next fsync succeeds without writing them.
"""

import errno
import os
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest

from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.storage.store import FileStore
from dfs.chunk.storage.volumes.volumes import VOLUME_SIZE
from dfs.chunk.tails.log import TailLog
from dfs.chunk.tails.service import TailService
from dfs.errors import DiskFailed, TailClosed
from dfs.net.messages import AppendRecords, CreateTail, FenceTail, FenceTailReply, PublishTail
from dfs.net.parts import RecordGroup
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle
from dfs.rules.small_data import VOLUME_CHUNK_MAX
from dfs.testing.replicas import put
from tests.support.doubles.raced_lock import RacedLock

pytestmark = pytest.mark.guarantee("Data is not trusted after a failed fsync")


HANDLE = ChunkHandle(bytes(range(16)))
RECORDS = (os.urandom(300_000), os.urandom(100_000))


class KilledError(BaseException):
    """Simulates the death of the process; the code under test does not catch it."""


class Kernel:
    """Tracks which ranges of each file are dirty, and which are clean but not on disk."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.fails_with: BaseException | None = None  # raised once, by the next fdatasync
        self.lost: dict[int, list[tuple[int, int]]] = defaultdict(list)
        self._dirty: dict[int, list[tuple[int, int]]] = defaultdict(list)
        for name in ("pwrite", "pwritev"):
            patch.setattr(os, name, self._recording(getattr(os, name)))
        self._sync = os.fdatasync
        patch.setattr(os, "fdatasync", self.fdatasync)

    def _recording(self, write: Callable[..., int]) -> Callable[..., int]:
        def recorded(fd: int, data: Any, offset: int) -> int:
            count, inode = write(fd, data, offset), os.fstat(fd).st_ino
            self._dirty[inode].append((offset, offset + count))
            return count

        return recorded

    def fdatasync(self, fd: int) -> None:
        inode = os.fstat(fd).st_ino
        synced = self._dirty.pop(inode, [])
        if self.fails_with is not None:
            error, self.fails_with = self.fails_with, None
            self.lost[inode] += synced
            raise error
        self._sync(fd)
        for start, end in synced:
            self.lost[inode] = [piece for lost in self.lost[inode] for piece in _without(lost, start, end)]

    def lose_power(self, directory: Path) -> None:
        """Zero the ranges that never reached the disk."""
        for path in directory.rglob("*"):
            if path.is_file() and self.lost.get(path.stat().st_ino):
                with path.open("r+b") as file:
                    size = file.seek(0, os.SEEK_END)
                    for start, end in self.lost[path.stat().st_ino]:
                        file.seek(start)
                        file.write(bytes(max(0, min(end, size) - start)))


def _without(lost: tuple[int, int], start: int, end: int) -> list[tuple[int, int]]:
    pieces = [(lost[0], min(lost[1], start)), (max(lost[0], end), lost[1])]
    return [piece for piece in pieces if piece[0] < piece[1]]


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Kernel:
    return Kernel(monkeypatch)


FAILURES = pytest.mark.parametrize(
    "failure", [OSError(errno.EIO, "Input/output error"), KilledError()], ids=["error", "killed during fsync"]
)


def store_on(directory: Path, *, volume_size: int = VOLUME_SIZE, volume_chunk_max: int = VOLUME_CHUNK_MAX) -> FileStore:
    return FileStore([directory], "test", disk_reserve=0, volume_size=volume_size, volume_chunk_max=volume_chunk_max)


def simulate_kill(store: FileStore) -> None:
    """Simulate a killed process: release the locks without any other cleanup."""
    for disk in store.data_disks:
        disk.release()


def tails_on(directory: Path) -> tuple[FileStore, TailService]:
    store = store_on(directory, volume_chunk_max=0)
    return store, TailService(store.data_disks, store, cast(PeerConnections, None))


def append(tails: TailService, number: int) -> None:
    record = RECORDS[number]
    group = RecordGroup(b"a" * 16, number + 1, 1, (len(record),), (crc32c(record),))
    tails.reply(AppendRecords(HANDLE, b"", group), record)


@FAILURES
def test_unsynced_round_is_not_published_from_the_page_cache(
    tmp_path: Path, kernel: Kernel, failure: BaseException
) -> None:
    store, tails = tails_on(tmp_path)
    tails.reply(CreateTail(HANDLE, b"", (), 0, 1 << 22, 1 << 20, (), is_head=True), b"")
    append(tails, 0)
    kernel.fails_with = failure
    with pytest.raises((TailClosed, KilledError)):
        append(tails, 1)
    simulate_kill(store)
    store, tails = tails_on(tmp_path)
    fenced = cast(FenceTailReply, tails.reply(FenceTail(HANDLE, b""), b"")[0])
    assert fenced.length == len(RECORDS[0]) + (len(RECORDS[1]) if isinstance(failure, KilledError) else 0)
    assert not any(kernel.lost.values()) or isinstance(failure, OSError), "the masters now rely on this length"
    tails.reply(PublishTail(HANDLE, b"", fenced.length), b"")
    kernel.lose_power(tmp_path)
    assert store.verify(HANDLE)
    store.close()


@FAILURES
@pytest.mark.parametrize("volume_size", [10**6, 1000], ids=["active volume", "full volume"])
def test_unsynced_record_is_not_trusted_from_the_page_cache(
    tmp_path: Path, kernel: Kernel, failure: BaseException, volume_size: int
) -> None:
    store = store_on(tmp_path, volume_size=volume_size)
    put(store, b"first" * 100)
    kernel.fails_with = failure
    with pytest.raises((DiskFailed, KilledError)):
        put(store, b"second" * 100)
    simulate_kill(store)
    store = store_on(tmp_path, volume_size=volume_size)
    assert len(store.handles()) == (2 if isinstance(failure, KilledError) else 1)
    kernel.lose_power(tmp_path)
    assert all(map(store.verify, store.handles()))
    store.close()


def test_tail_is_not_rewritten_while_it_is_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One leader fences while another publishes. The journal must not be rewritten after the replica's trailer."""
    store, tails = tails_on(tmp_path)
    tails.reply(CreateTail(HANDLE, b"", (), 0, 1 << 22, 1 << 20, (), is_head=True), b"")
    append(tails, 0)
    simulate_kill(store)
    store, tails = tails_on(tmp_path)
    publish = partial(tails.reply, PublishTail(HANDLE, b"", len(RECORDS[0])), b"")
    publishing = RacedLock(tails, "_publishing")
    make_durable = TailLog.make_durable

    def interrupted(found: TailLog) -> None:
        monkeypatch.setattr(TailLog, "make_durable", make_durable)
        publishing.race(publish)
        make_durable(found)

    monkeypatch.setattr(TailLog, "make_durable", interrupted)
    fenced = cast(FenceTailReply, tails.reply(FenceTail(HANDLE, b""), b"")[0])
    publishing.join()
    assert fenced.length == len(RECORDS[0])
    assert store.verify(HANDLE)
    store.close()
