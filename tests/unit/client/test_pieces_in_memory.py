"""Tests that the pieces read from the page cache and the remaining plan cover exactly the requested range."""

import os
import random

import pytest

from dfs.client.local_files import SharedFd
from dfs.client.plan import ReadPlan, plan_reads
from dfs.client.read import local_replicas as local_reads
from dfs.client.read.local_replicas import PIECE_SIZE, LocalReplica, pieces_in_memory
from dfs.net.blocking.stream import BufferPool
from dfs.net.messages import LocateReply
from dfs.net.parts import FileStatus, Kind, LocatedExtent, ServerInfo
from dfs.rules.checksum import BLOCK_SIZE, block_checksums, crc32c
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.system.syscalls import memfd_create

SIZE = 3 * PIECE_SIZE + BLOCK_SIZE + 77
DATA = random.Random(1).randbytes(SIZE)
SERVER = ServerInfo(ServerId(b"s" * 16), "c1", "127.0.0.1:1", "", is_alive=True)
EXTENT = LocatedExtent(ChunkHandle(b"h" * 16), 0, SIZE, SIZE, crc32c(DATA), b"", (0,))


class PartlyCached(LocalReplica):
    """A replica of DATA that misses the page cache from offset `known`."""

    __slots__ = ("known",)

    def __init__(self, known: int = SIZE) -> None:
        fd = memfd_create("replica")
        os.write(fd, DATA)
        super().__init__(SERVER, SharedFd(fd), SIZE, EXTENT.chunk_crc, block_checksums(DATA), 0.0)
        self.known = known

    def read(self, offset: int, buffer: memoryview) -> bool:
        return offset + len(buffer) <= self.known and super().read(offset, buffer)


@pytest.fixture(autouse=True)
def all_is_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable RWF_NOWAIT, which in-memory files do not support."""
    monkeypatch.setattr(local_reads, "READ_FLAGS", 0)


def plan_of(start: int, end: int) -> ReadPlan:
    page = LocateReply(FileStatus("/f", Kind.FILE, SIZE, SIZE, 0, 1, 1, 1, 1), 0, (EXTENT,), (SERVER,), has_more=False)
    (plan,) = plan_reads(page, 0, start=start, end=end, piece_size=SIZE + BLOCK_SIZE)
    return plan


def taken(plan: ReadPlan, replica: LocalReplica) -> tuple[bytes, ReadPlan | None]:
    """Return the bytes yielded for a plan, and the remaining plan."""
    pieces = pieces_in_memory(plan, replica, BufferPool(PIECE_SIZE, 4))
    found = bytearray()
    while True:
        try:
            found += next(pieces)
        except StopIteration as end:
            return bytes(found), end.value


@pytest.mark.parametrize("seed", range(20))
def test_pieces_and_the_rest_are_the_wanted_bytes_each_once(seed: int) -> None:
    chance = random.Random(seed)
    start, end = sorted(chance.sample(range(SIZE + 1), 2))
    found, left = taken(plan_of(start, end), PartlyCached(chance.randrange(SIZE)))
    if left is not None:
        assert left.block_offset % BLOCK_SIZE == 0
        assert left.file_offset == left.chunk_offset == start + len(found)
        rest, nothing = taken(left, PartlyCached())
        assert nothing is None
        found += rest
    assert found == DATA[start:end]


def test_buffers_are_reused_only_after_release() -> None:
    buffers = BufferPool(PIECE_SIZE, 4)
    kept = [*pieces_in_memory(plan_of(0, SIZE), PartlyCached(), buffers)]
    assert max(map(len, kept)) == PIECE_SIZE
    assert b"".join(kept) == DATA
    buffers, addresses = BufferPool(PIECE_SIZE, 4), set()
    for piece in pieces_in_memory(plan_of(0, SIZE), PartlyCached(), buffers):
        addresses.add(id(piece.obj))
        del piece
    assert len(addresses) == 1


@pytest.mark.parametrize("at", [0, BLOCK_SIZE, PIECE_SIZE + 5, SIZE - 1])
def test_corrupt_block_is_not_yielded_and_stays_in_the_plan(at: int) -> None:
    replica = PartlyCached()
    os.pwrite(replica.file.fd, bytes([DATA[at] ^ 1]), at)
    found, left = taken(plan_of(0, SIZE), replica)
    assert left is not None
    assert left.chunk_offset == len(found) <= at
    assert found == DATA[: len(found)]
    assert left.length == SIZE - len(found)
