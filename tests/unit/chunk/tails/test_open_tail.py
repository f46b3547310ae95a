"""Tests for open tails: only the head orders records, any failure closes the tail, and only healthy disks are used."""

import errno
import gc
import os
from pathlib import Path
from typing import cast

import pytest

from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.identity import DataDirectory
from dfs.chunk.storage.replicas import Space
from dfs.chunk.tails.log import JOURNAL_START, TAIL_SUFFIX, TailFile, TailLog, TailStart
from dfs.chunk.tails.open_tail import Forward, OpenTail, PendingAck
from dfs.chunk.tails.service import TAIL_DIRECTORY, TAIL_PAYLOAD_MAX, TailService
from dfs.errors import (
    ChunkCorrupt,
    ChunkNotFound,
    DfsError,
    DiskFailed,
    DiskFull,
    InvalidArgument,
    LimitExceeded,
    ProtocolError,
    TailClosed,
)
from dfs.net.blocking.channel import Channel, Received
from dfs.net.blocking.stream import SMALL_SIZE, BufferPool
from dfs.net.messages import (
    AppendRecords,
    AppendRecordsReply,
    CreateTail,
    FenceTail,
    Message,
    PublishTail,
    ReplicateRecords,
    ReplicateRecordsReply,
)
from dfs.net.parts import RecordGroup
from dfs.rules.checksum import Buffer, crc32c
from dfs.rules.ids import ChunkHandle, ServerId, id_text, new_chunk_handle
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline
from tests.support.doubles.memory_store import MemoryStore

HANDLE = ChunkHandle(bytes(range(16)))
START = TailStart(0, 10_000, 2_500, ())
A = b"a" * 16
TAIL = HANDLE.hex() + TAIL_SUFFIX


def group(sequence: int, data: bytes) -> RecordGroup:
    return RecordGroup(A, sequence, sequence, (len(data),), (crc32c(data),))


def appended(sequence: int, data: bytes, handle: ChunkHandle = HANDLE) -> AppendRecords:
    return AppendRecords(handle, b"token", group(sequence, data))


def replicated(offset: int, sequence: int, data: bytes) -> ReplicateRecords:
    return ReplicateRecords(HANDLE, b"token", offset, (group(sequence, data),))


def tail_in(directory: Path, forward: Forward | None = None, *, is_head: bool = True) -> OpenTail:
    return OpenTail(TailFile.create(directory / TAIL, HANDLE, START), START.sequencer(), forward, is_head=is_head)


# --- ordering - -------------------------------------------------------------------------------------------


def test_head_rejects_replicated_rounds(tmp_path: Path) -> None:
    """Every appender has the token, so the head must reject rounds that would interleave with its own."""
    tail = tail_in(tmp_path)
    with pytest.raises(InvalidArgument):
        tail.replicate(replicated(0, 1, b"forged"), b"forged")
    assert tail.append(appended(1, b"one"), b"one").offsets == (0,)
    with pytest.raises(InvalidArgument):
        tail.replicate(replicated(3, 2, b"forged"), b"forged")
    assert tail.append(appended(2, b"two"), b"two").offsets == (3,)
    assert TailLog(tmp_path / TAIL, HANDLE).content(tail.fence()) == b"onetwo"


def test_downstream_server_rejects_appends(tmp_path: Path) -> None:
    """This holds for the very first message too, because the master assigns the head."""
    tail = tail_in(tmp_path, is_head=False)
    with pytest.raises(InvalidArgument):
        tail.append(appended(1, b"forged"), b"forged")
    tail.replicate(replicated(0, 1, b"one"), b"one")
    with pytest.raises(InvalidArgument):
        tail.append(appended(1, b"forged"), b"forged")
    assert tail.replicate(replicated(3, 2, b"two"), b"two") == 6
    assert TailLog(tmp_path / TAIL, HANDLE).content(tail.fence()) == b"onetwo"


def test_corrupt_round_is_rejected_and_not_stored(tmp_path: Path) -> None:
    service = service_on(disk_at(tmp_path / "a"))
    message = CreateTail(HANDLE, b"", (), 0, 10_000, 2_500, (), is_head=False)
    service.reply(message, b"")
    service.reply(replicated(0, 1, b"one"), b"one")
    with pytest.raises(ChunkCorrupt, match="checksum"):
        service.reply(replicated(3, 2, b"two"), b"twO")
    assert service.reply(replicated(3, 2, b"two"), b"two")[0] == ReplicateRecordsReply(6)


class PayloadChannel:
    """A fake channel that delivers a payload."""

    def __init__(self, payload: bytes) -> None:
        self.rest = payload

    def receive_into(self, buffer: memoryview, _deadline: Deadline) -> None:
        buffer[:], self.rest = self.rest[: len(buffer)], self.rest[len(buffer) :]


class ReplyChannel(PayloadChannel):
    """A fake channel that also accepts replies."""

    is_broken = False

    def __init__(self, payload: bytes) -> None:
        super().__init__(payload)
        self.answers: list[Message] = []

    def payload_timeout(self, _request: Received, stall_s: float) -> Deadline:
        return Deadline.after(stall_s)

    def send(self, message: Message, _deadline: Deadline, **_wait_for_next_beat: object) -> None:
        self.answers.append(message)


def test_receive_buffers_for_large_records_are_reused(tmp_path: Path) -> None:
    service = service_on(disk_at(tmp_path / "a"))
    size = 100_000
    service.reply(CreateTail(HANDLE, b"", (), 0, 1 << 22, 1 << 20, (), is_head=True), b"")
    for number in range(5):
        record = bytes([number]) * size
        channel = ReplyChannel(record)
        service.answer(cast(Channel, channel), Received(appended(number + 1, record), 1, 0, size))
        assert channel.answers == [AppendRecordsReply((number * size,), number + 1)]
    assert len(service._buffers._buffers) == 1, "no view of the buffer is retained"
    service.reply(FenceTail(HANDLE, b""), b"")
    tail = TailLog(next((tmp_path / "a" / "tails").iterdir()), HANDLE)
    assert tail.content(5 * size) == b"".join(bytes([number]) * size for number in range(5))


def test_unexpected_exception_in_a_round_closes_the_tail(tmp_path: Path) -> None:
    """The round's records have offsets but are not in the file, so later records would get wrong offsets."""

    def crashing(_message: ReplicateRecords, _data: Buffer) -> PendingAck:
        raise RuntimeError("a bug")

    tail = tail_in(tmp_path, crashing)
    with pytest.raises(RuntimeError):
        tail.append(appended(1, b"one"), b"one")
    tail._forward = None
    with pytest.raises(TailClosed, match="bug"):
        tail.append(appended(2, b"two"), b"two")
    assert tail.fence() == 0


# --- disks -----------------------------------------------------------------------------------------------


def disk_at(path: Path, free: int = 10**9) -> Disk:
    path.mkdir()
    probe = Space(10**9, free)
    return Disk(DataDirectory(path), reserve=1000, probe=lambda _: probe, clock=SYSTEM_CLOCK, on_failed=lambda _: None)


def service_on(*disks: Disk) -> TailService:
    store = MemoryStore(ServerId(bytes(16)), 1 << 40)
    return TailService(disks, store, cast(PeerConnections, None))


def create(service: TailService) -> ChunkHandle:
    handle = new_chunk_handle()
    service.reply(CreateTail(handle, b"", (), 0, 10_000, 2_500, (), is_head=True), b"")
    return handle


def test_tails_are_not_created_on_failed_or_full_disks(tmp_path: Path) -> None:
    good, full, failed, late = (
        disk_at(tmp_path / "good"),
        disk_at(tmp_path / "full", 10_500),
        disk_at(tmp_path / "failed"),
        disk_at(tmp_path / "late"),
    )
    failed.fail("broken before the start")
    service = service_on(good, full, failed, late)
    late.fail("broken since")
    for _ in range(5):
        create(service)
    assert not (failed.path / TAIL_DIRECTORY).exists()  # the path may now be a bare mount point
    assert [len(list((disk.path / TAIL_DIRECTORY).iterdir())) for disk in (good, full, late)] == [5, 0, 0]
    good.fail("broken at last")
    with pytest.raises(DiskFull):
        create(service)
    full.fail("broken, too")
    with pytest.raises(DiskFailed):
        create(service)


def test_tail_is_reported_missing_only_if_all_disks_are_healthy(tmp_path: Path) -> None:
    handle = new_chunk_handle()
    good, failed = disk_at(tmp_path / "good"), disk_at(tmp_path / "failed")
    with pytest.raises(ChunkNotFound) as caught:
        service_on(good).reply(FenceTail(handle, b""), b"")
    assert caught.value.details == {"server": id_text(bytes(16))}
    service = service_on(good, failed)
    failed.fail("broken since")
    with pytest.raises(DiskFailed, match=r"tail .* is not on the healthy disks of this server"):
        service.reply(FenceTail(handle, b""), b"")
    with pytest.raises(DiskFailed):
        service_on(good, failed).reply(PublishTail(handle, b"", 3), b"")
    unreadable = disk_at(tmp_path / "unreadable")
    (unreadable.path / TAIL_DIRECTORY).touch()
    with pytest.raises(DiskFailed):
        service_on(good, unreadable).reply(FenceTail(handle, b""), b"")


def test_failed_sync_of_a_round_fails_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = disk_at(tmp_path / "a")
    service = service_on(disk)
    handle = create(service)

    def broken(_fd: int) -> None:
        raise OSError(errno.EIO, "input/output error")

    monkeypatch.setattr(os, "fdatasync", broken)
    with pytest.raises(TailClosed):
        service.reply(appended(1, b"one", handle), b"one")
    assert disk.has_failed


def test_full_disk_closes_the_tail_but_does_not_fail_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = disk_at(tmp_path / "a")
    service = service_on(disk)
    handle = create(service)
    service.reply(appended(1, b"one", handle), b"one")
    pwrite = os.pwrite

    def full(fd: int, data: memoryview, offset: int) -> int:
        written = pwrite(fd, data, offset)  # a partial write
        if offset >= JOURNAL_START:
            raise OSError(errno.ENOSPC, "no space")
        return written

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", full)
        with pytest.raises(TailClosed):
            service.reply(appended(2, b"two", handle), b"two")
    assert not disk.has_failed
    with pytest.raises(DiskFull):
        create(service)  # the disk counts as full for FULL_RETRY_S
    service.reply(FenceTail(handle, b""), b"")
    service.reply(PublishTail(handle, b"", 3), b"")


def test_tail_does_not_use_the_disk_reserve(tmp_path: Path) -> None:
    """Sealing and deletions need the reserved space."""
    free = [10**9]
    (tmp_path / "a").mkdir()
    disk = Disk(
        DataDirectory(tmp_path / "a"),
        reserve=1000,
        probe=lambda _: Space(10**9, free[0]),
        clock=SYSTEM_CLOCK,
        on_failed=lambda _: None,
    )
    service = service_on(disk)
    handle = create(service)
    free[0] = 1003
    service.reply(appended(1, b"one", handle), b"one")
    free[0] = 1002
    with pytest.raises(TailClosed, match="reserve"):
        service.reply(appended(2, b"two", handle), b"two")
    service.reply(FenceTail(handle, b""), b"")
    service.reply(PublishTail(handle, b"", 3), b"")


def test_tails_directory_is_durable_before_the_first_tail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    disk = disk_at(tmp_path / "a")
    service_on(disk)
    assert disk.path.stat().st_ino in synced


def test_rejected_record_is_freed_immediately(tmp_path: Path) -> None:
    """Its buffer is large, is reused, and counts against the budget only during the request."""
    service, pool = service_on(disk_at(tmp_path / "a")), BufferPool(2 * SMALL_SIZE, 1)
    handle = create(service)

    def refused(cls: type[DfsError]) -> object:
        data = pool.take(2 * SMALL_SIZE)
        with pytest.raises(cls) as caught:
            service.reply(appended(1, bytes(data), handle), data)
        del caught
        return data.obj

    gc.disable()  # the cycle collector would hide a reference cycle
    try:
        memory = refused(LimitExceeded)
        assert refused(LimitExceeded) is memory
        service.reply(FenceTail(handle, b""), b"")
        assert refused(TailClosed) is memory
        assert refused(TailClosed) is memory
    finally:
        gc.enable()


# --- invalid input ---------------------------------------------------------------------------------------


def test_excess_payload_is_rejected_before_it_is_read(tmp_path: Path) -> None:
    service = service_on(disk_at(tmp_path / "a"))
    size = TAIL_PAYLOAD_MAX + 1
    message: Message = ReplicateRecords(HANDLE, b"", 0, (RecordGroup(A, 1, 1, (size,), (0,)),))
    with pytest.raises(ProtocolError):
        service.answer(cast(Channel, None), Received(message, 1, 0, size))
