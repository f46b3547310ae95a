"""Is what a process could not sync believed by the next one, which finds it in memory as if it were on the disk?

The kernel's rule is played: after a failed sync the pages are clean, and the next sync says 0 without them.
"""

from __future__ import annotations

import errno
import os
import threading
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest

from dfs.checksum import crc32c
from dfs.chunk.chain import PeerConnections
from dfs.chunk.store import FileStore
from dfs.chunk.tails.log import TailLog
from dfs.chunk.tails.service import TailService
from dfs.chunk.volumes.volumes import VOLUME_CHUNK_MAX, VOLUME_SIZE
from dfs.errors import DiskFailed, TailClosed
from dfs.ids import ChunkHandle
from dfs.net.messages import AppendRecords, CreateTail, FenceTail, FenceTailReply, PublishTail
from dfs.net.parts import RecordGroup
from dfs.testing.replicas import put

HANDLE = ChunkHandle(bytes(range(16)))
RECORDS = (os.urandom(300_000), os.urandom(100_000))


class KilledError(BaseException):
    """The process ends here: nothing catches it."""


class Kernel:
    """Remembers which ranges of a file are dirty, and which are clean but not on the disk."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.fails_with: BaseException | None = None  # at the next sync of a file, once
        self.lost: dict[int, list[tuple[int, int]]] = defaultdict(list)
        self._dirty: dict[int, list[tuple[int, int]]] = defaultdict(list)
        for name in ("pwrite", "pwritev"):
            patch.setattr(os, name, self._noting(getattr(os, name)))
        self._sync = os.fdatasync
        patch.setattr(os, "fdatasync", self.fdatasync)

    def _noting(self, write: Callable[..., int]) -> Callable[..., int]:
        def noted(fd: int, data: Any, offset: int) -> int:
            count, inode = write(fd, data, offset), os.fstat(fd).st_ino
            self._dirty[inode].append((offset, offset + count))
            return count

        return noted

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

    def lose_power(self, folder: Path) -> None:
        """Leave zeros where the disk has never got the bytes."""
        for path in folder.rglob("*"):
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
    "failure", [OSError(errno.EIO, "Input/output error"), KilledError()], ids=["error", "killed before it heard"]
)


def store_on(folder: Path, *, volume_size: int = VOLUME_SIZE, volume_chunk_max: int = VOLUME_CHUNK_MAX) -> FileStore:
    return FileStore([folder], "test", disk_reserve=0, volume_size=volume_size, volume_chunk_max=volume_chunk_max)


def let_go(store: FileStore) -> None:
    """End as a killed process does: the locks are free, nothing else is done."""
    for disk in store.data_disks:
        disk.release()


def tails_on(folder: Path) -> tuple[FileStore, TailService]:
    store = store_on(folder, volume_chunk_max=0)
    return store, TailService(store.data_disks, store, cast(PeerConnections, None), lambda *_: None)


def append(tails: TailService, number: int) -> None:
    record = RECORDS[number]
    group = RecordGroup(b"a" * 16, number + 1, 1, (len(record),), (crc32c(record),))
    tails.reply(AppendRecords(HANDLE, b"", group), record)


@FAILURES
def test_a_round_that_was_never_synced_is_not_published_from_memory(
    tmp_path: Path, kernel: Kernel, failure: BaseException
) -> None:
    store, tails = tails_on(tmp_path)
    tails.reply(CreateTail(HANDLE, b"", (), 0, 1 << 22, 1 << 20, (), is_head=True), b"")
    append(tails, 0)
    kernel.fails_with = failure
    with pytest.raises((TailClosed, KilledError)):
        append(tails, 1)
    let_go(store)
    store, tails = tails_on(tmp_path)
    fenced = cast(FenceTailReply, tails.reply(FenceTail(HANDLE, b""), b"")[0])
    assert fenced.length == len(RECORDS[0]) + (len(RECORDS[1]) if isinstance(failure, KilledError) else 0)
    assert not any(kernel.lost.values()) or isinstance(failure, OSError), "masters rely on this length from here on"
    tails.reply(PublishTail(HANDLE, b"", fenced.length), b"")
    kernel.lose_power(tmp_path)
    assert store.verify(HANDLE)
    store.close()


@FAILURES
@pytest.mark.parametrize("volume_size", [10**6, 1000], ids=["present volume", "full volume"])
def test_a_record_that_was_never_synced_is_not_held_from_memory(
    tmp_path: Path, kernel: Kernel, failure: BaseException, volume_size: int
) -> None:
    store = store_on(tmp_path, volume_size=volume_size)
    put(store, b"first" * 100)
    kernel.fails_with = failure
    with pytest.raises((DiskFailed, KilledError)):
        put(store, b"second" * 100)
    let_go(store)
    store = store_on(tmp_path, volume_size=volume_size)
    assert len(store.handles()) == (2 if isinstance(failure, KilledError) else 1)
    kernel.lose_power(tmp_path)
    assert all(map(store.verify, store.handles()))
    store.close()


def test_a_tail_is_not_written_anew_while_it_becomes_a_replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One leader fences, another one publishes: the journal must not come back behind the replica."""
    store, tails = tails_on(tmp_path)
    tails.reply(CreateTail(HANDLE, b"", (), 0, 1 << 22, 1 << 20, (), is_head=True), b"")
    append(tails, 0)
    let_go(store)
    store, tails = tails_on(tmp_path)
    publisher = threading.Thread(target=tails.reply, args=(PublishTail(HANDLE, b"", len(RECORDS[0])), b""))
    make_durable = TailLog.make_durable

    def interrupted(found: TailLog) -> None:
        if publisher.ident is None:
            publisher.start()
            publisher.join(0.5)  # it would be through by then
        make_durable(found)

    monkeypatch.setattr(TailLog, "make_durable", interrupted)
    fenced = cast(FenceTailReply, tails.reply(FenceTail(HANDLE, b""), b"")[0])
    publisher.join(20)
    assert fenced.length == len(RECORDS[0])
    assert store.verify(HANDLE)
    store.close()
