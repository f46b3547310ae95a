"""Tests that sealing converts a tail into a complete replica, even if it is interrupted at any step."""

import errno
import itertools
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, cast

import msgspec
import pytest

from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.storage.disk import measure_space
from dfs.chunk.storage.replicas import Space, SpaceProbe
from dfs.chunk.storage.store import FileStore
from dfs.chunk.tails.log import JOURNAL_START, Round
from dfs.chunk.tails.service import TailService
from dfs.errors import ChunkCorrupt, ChunkNotFound, DiskFull, Overloaded, StaleReplica, TailClosed
from dfs.net.messages import (
    AppendRecords,
    CreateTail,
    FenceTail,
    FenceTailReply,
    PublishTail,
    PublishTailReply,
)
from dfs.net.parts import RecordGroup
from dfs.rules.checksum import BLOCK_SIZE, crc32c
from dfs.rules.ids import ChunkHandle
from dfs.testing.replicas import content, path_of

HANDLE = ChunkHandle(bytes(range(16)))
A = b"a" * 16
RECORDS = [Random(number).randbytes(size) for number, size in enumerate((100, 2 * BLOCK_SIZE, 70_000, BLOCK_SIZE))]
SEALED = len(b"".join(RECORDS[:3]))  # excludes the last round, which must not appear in the replica
CALLS = ("pwrite", "pwritev", "write", "ftruncate", "fdatasync", "fsync", "rename")


class _CrashError(Exception):
    """Simulates the death of the process."""


class Server:
    """One incarnation of a chunk server."""

    def __init__(self, directory: Path, volume_chunk_max: int = 0, probe: SpaceProbe = measure_space) -> None:
        self.store = FileStore([directory], "test", disk_reserve=0, volume_chunk_max=volume_chunk_max, probe=probe)
        self.tails = TailService(self.store.data_disks, self.store, cast(PeerConnections, None))

    def fill(self) -> None:
        self.tails.reply(CreateTail(HANDLE, b"", (), 0, 1 << 22, 1 << 20, (), is_head=True), b"")
        for number, record in enumerate(RECORDS, 1):
            self.append(number, record)

    def append(self, number: int, record: bytes) -> None:
        group = RecordGroup(A, number, 1, (len(record),), (crc32c(record),))
        self.tails.reply(AppendRecords(HANDLE, b"", group), record)

    def fence(self) -> FenceTailReply:
        return cast(FenceTailReply, self.tails.reply(FenceTail(HANDLE, b""), b"")[0])

    def publish(self, length: int = SEALED) -> PublishTailReply:
        return cast(PublishTailReply, self.tails.reply(PublishTail(HANDLE, b"", length), b"")[0])

    def check_sealed(self, reply: PublishTailReply) -> None:
        """Assert that the replica is complete, and that no other file remains after the leader drops the tail."""
        data = b"".join(RECORDS[:3])
        assert content(self.store, HANDLE) == data
        assert self.store.verify(HANDLE)
        assert (reply.length, reply.crc) == (len(data), crc32c(data))
        assert [(state.appender, state.last_sequence) for state in reply.appenders] == [(A, 3)]
        self.tails.drop(HANDLE)
        assert self.left() == []
        assert self.tails.held() == ()

    def left(self) -> list[str]:
        return sorted(path.suffix for disk in self.store.data_disks for path in (disk.path / "tails").iterdir())


@contextmanager
def started(directory: Path, **settings: Any) -> Iterator[Server]:
    server = Server(directory, **settings)
    try:
        yield server
    finally:
        server.store.close()


@contextmanager
def crash_at(step: int, *, is_torn: bool, patch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Yield a log of the calls that modify the disk. The selected call crashes, possibly after a partial write."""
    done: list[str] = []

    def wrap(name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*args: Any, **kwargs: Any) -> Any:
            done.append(name)
            if len(done) - 1 >= step:
                if is_torn and name in ("pwrite", "write") and len(done) - 1 == step:
                    call(args[0], args[1][: len(args[1]) // 2], *args[2:])
                raise _CrashError
            return call(*args, **kwargs)

        return counted

    with patch.context() as within:
        for name in CALLS:
            within.setattr(os, name, wrap(name, getattr(os, name)))
        within.setattr(Path, "rename", wrap("rename", Path.rename))
        yield done


@pytest.mark.parametrize("volume_chunk_max", [0, 1 << 22])
def test_masters_restored_to_before_the_seal_find_the_replica(tmp_path: Path, volume_chunk_max: int) -> None:
    """After an import, the masters see the tail as open although its servers dropped it. Sealing must still work."""
    with started(tmp_path / "d", volume_chunk_max=volume_chunk_max) as server:
        server.fill()
        server.fence()
        crc = server.publish().crc
        server.tails.drop(HANDLE)
        again = server.fence()
        assert (again.length, again.is_fresh, again.published_length) == (SEALED, False, SEALED)
        reply = server.publish()
        assert (reply.length, reply.crc, reply.appenders, reply.closed) == (SEALED, crc, (), ())
        with pytest.raises(StaleReplica):
            server.publish(SEALED - 1)
        server.store.delete(HANDLE)
        for ask in (server.fence, server.publish):
            with pytest.raises(ChunkNotFound):
                ask()


def test_tail_is_sealed_in_place_by_truncate_and_rename(tmp_path: Path) -> None:
    with started(tmp_path / "d") as server:
        server.fill()
        (tail,) = (tmp_path / "d" / "tails").iterdir()
        inode, size = tail.stat().st_ino, tail.stat().st_size
        assert size > JOURNAL_START
        reply = server.publish()
        replica = path_of(tmp_path / "d", HANDLE).stat()
        assert (replica.st_ino, server.left()) == (inode, [".seal"])
        assert replica.st_size < SEALED + 100
        assert server.publish() == reply
        with pytest.raises(StaleReplica):
            server.publish(SEALED - len(RECORDS[2]))
        with pytest.raises(TailClosed):
            server.append(5, b"late")
        assert (server.fence().published_length, server.fence().is_fresh) == (SEALED, True)
        server.check_sealed(reply)


def test_sealed_tail_keeps_no_preallocated_space(tmp_path: Path) -> None:
    records = [Random(number).randbytes(300_000) for number in range(3)]
    with started(tmp_path / "d") as server:
        server.tails.reply(CreateTail(HANDLE, b"", (), 0, 1 << 22, 1 << 20, (), is_head=True), b"")
        for number, record in enumerate(records, 1):
            server.append(number, record)
        (tail,) = (tmp_path / "d" / "tails").iterdir()
        assert tail.stat().st_blocks * 512 > 900_000
        server.publish(900_000)
        assert path_of(tmp_path / "d", HANDLE).stat().st_blocks * 512 < 900_000 + 2 * BLOCK_SIZE
        assert content(server.store, HANDLE) == b"".join(records)


def test_a_small_tail_goes_into_a_volume(tmp_path: Path) -> None:
    with started(tmp_path / "d", volume_chunk_max=1 << 20) as server:
        server.fill()
        server.check_sealed(server.publish())
        assert not path_of(tmp_path / "d", HANDLE).exists()


@pytest.mark.guarantee("Disk failures are isolated")
def test_a_small_tail_is_sealed_on_a_full_disk(tmp_path: Path) -> None:
    """While the tail is open, neither its file nor any parent directory can be deleted."""
    free = [10**9]
    with started(tmp_path / "d", volume_chunk_max=1 << 20, probe=lambda _: Space(10**9, free[0])) as server:
        server.fill()
        free[0] = 0
        server.check_sealed(server.publish())
    with started(tmp_path / "d", volume_chunk_max=1 << 20) as server:
        assert content(server.store, HANDLE) == b"".join(RECORDS[:3])


def test_a_tail_without_records_leaves_no_replica(tmp_path: Path) -> None:
    with started(tmp_path / "d") as server:
        server.fill()
        assert server.publish(0) == server.publish(0)
        assert server.store.replica(HANDLE) is None
        assert server.fence().published_length == 0


@pytest.mark.guarantee("Interrupted operations leave no partial state")
@pytest.mark.parametrize("is_torn", [False, True])
def test_sealing_interrupted_at_any_step_completes_after_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_torn: bool
) -> None:
    """Once the seal is written, the length is fixed. Before that, any length is possible, as for any tail."""
    directory, step, lengths = tmp_path / "d", 0, set()
    while True:
        with started(directory) as server:
            server.fill()
            with crash_at(step, is_torn=is_torn, patch=monkeypatch) as done:
                try:
                    server.publish()
                except _CrashError:
                    pass
                else:
                    break
        with started(directory) as server:
            fenced = server.fence()
            lengths.add(fenced.published_length)
            assert fenced.published_length in (-1, SEALED)
            assert fenced.length == (SEALED if fenced.published_length >= 0 else len(b"".join(RECORDS)))
            server.check_sealed(server.publish())
            server.store.delete(HANDLE)
        step += 1
    assert len(done) == step >= 10, f"steps: {done}"
    assert lengths == {-1, SEALED}


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENOSPC])
def test_sealing_can_be_retried_after_a_transient_error_at_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """After each failure the tail still contains the data, even if the server does not restart."""
    for step in itertools.count():
        with started(tmp_path / str(step)) as server:
            server.fill()
            with failing_at(step, number, monkeypatch) as done:
                try:
                    server.publish()
                except DiskFull, Overloaded:
                    assert server.store.replica(HANDLE) is None
                else:
                    break
            server.check_sealed(server.publish())
    assert len(done) == step >= 14, f"steps: {done}"


@contextmanager
def failing_at(step: int, number: int, patch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Yield a log of the calls that modify the disk or open a file. The selected call fails once."""
    done: list[str] = []

    def wrap(name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*args: Any, **kwargs: Any) -> Any:
            done.append(name)
            if len(done) - 1 == step:
                raise OSError(number, os.strerror(number))
            return call(*args, **kwargs)

        return counted

    with patch.context() as within:
        for name in (*CALLS, "open"):
            within.setattr(os, name, wrap(name, getattr(os, name)))
        within.setattr(Path, "rename", wrap("rename", Path.rename))
        yield done


def test_replica_found_at_startup_is_fsynced_before_it_is_reported_published(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process may have died between the rename and the directory fsync, and the leader next drops the seal."""
    with started(tmp_path / "d") as server:
        server.fill()
        server.publish()
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    with started(tmp_path / "d") as server:
        server.check_sealed(server.publish())
        assert path_of(tmp_path / "d", HANDLE).parent.stat().st_ino in synced


def test_data_corrupted_after_the_seal_is_not_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with started(tmp_path / "d") as server:
        server.fill()
        with crash_at(5, is_torn=False, patch=monkeypatch) as done, pytest.raises(_CrashError):
            server.publish()
        steps = ["pwrite", "ftruncate", "fdatasync", "fsync", "pwrite"]
        assert done[:5] == steps, "the seal exists, but the file is not renamed yet"
    (tail,) = (tmp_path / "d" / "tails").glob("*.tail")
    with tail.open("r+b") as file:
        file.seek(50)
        file.write(b"?")
    with started(tmp_path / "d") as server, pytest.raises(ChunkCorrupt):
        server.publish()


def test_data_corrupted_before_the_seal_is_not_published(tmp_path: Path) -> None:
    with started(tmp_path / "d") as server:
        server.fill()
        (tail,) = (tmp_path / "d" / "tails").iterdir()
        with tail.open("r+b") as file:
            file.seek(SEALED - 1)
            file.write(bytes([RECORDS[2][-1] ^ 1]))
        with pytest.raises(ChunkCorrupt):
            server.publish()
        assert (server.left(), server.store.handles()) == ([".tail"], [])
        assert server.publish(len(RECORDS[0])).crc == crc32c(RECORDS[0]), "the data before the corruption is intact"


def test_format_1_tail_is_sealed_by_copying(tmp_path: Path) -> None:
    with started(tmp_path / "d"):
        pass
    frames, offset = [frame_of_format_1(msgspec.msgpack.encode((0, 1 << 22, 1 << 20, ())), b"")], 0
    for number, record in enumerate(RECORDS, 1):
        item = Round(offset, (RecordGroup(A, number, 1, (len(record),), (crc32c(record),)),))
        frames.append(frame_of_format_1(msgspec.msgpack.encode(item), record))
        offset += len(record)
    (tmp_path / "d" / "tails" / HANDLE.hex()).write_bytes(b"".join(frames))
    with started(tmp_path / "d") as server:
        assert (server.fence().length, server.fence().published_length) == (offset, -1)
        reply = server.publish()
        assert server.publish() == reply
        assert server.fence().published_length == SEALED
        server.check_sealed(reply)


def frame_of_format_1(head: bytes, data: bytes) -> bytes:
    sizes = struct.pack("<II", len(head), len(data))
    return HANDLE + sizes + struct.pack("<I", crc32c(head, crc32c(sizes))) + head + data


@pytest.mark.parametrize("is_restarted", [False, True])
def test_seal_record_ends_with_its_replica(tmp_path: Path, is_restarted: bool) -> None:
    """A leader could take the record for a lost tail, and save it as a file that can never be sealed."""
    server = Server(tmp_path)
    server.fill()
    server.publish()
    assert [tail.handle for tail in server.tails.held()] == [HANDLE]
    server.store.delete(HANDLE)
    if is_restarted:
        server.store.close()
        server = Server(tmp_path)
    assert (server.tails.held(), list((tmp_path / "tails").iterdir())) == ((), [])
    server.store.close()


def test_sealed_tails_neither_use_the_limit_nor_hide_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader keeps them for as long as a backup or an export may refer to their chunks."""
    monkeypatch.setattr("dfs.chunk.tails.service.TAILS_MAX", 1)
    monkeypatch.setattr("dfs.net.messages.TAIL_REPORT_MAX", 1)
    server, other = Server(tmp_path), ChunkHandle(b"another handle..")
    server.fill()
    server.publish()
    server.tails.reply(CreateTail(other, b"", (), 0, 1 << 22, 1 << 20, (), is_head=True), b"")
    assert {tail.handle for _ in range(2) for tail in server.tails.held()} == {HANDLE, other}
    server.tails.drop(other)
    server.store.close()
