"""The storage of a chunk server with several disks, for tests of draining."""

import threading
from pathlib import Path
from typing import cast

from dfs.chunk.drain import SEAL_WAIT_S, DiskDrain
from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.storage.replicas import Space
from dfs.chunk.storage.store import FileStore
from dfs.chunk.tails.service import TailService
from dfs.net import messages as m
from dfs.net.parts import DiskReport, RecordGroup
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import content

SMALL_MAX = 1000  # largest chunk stored in a volume


class DrainingServer:
    """One process of a chunk server, whose first disk is the one to drain. `free` overrides a disk's free bytes."""

    def __init__(self, *paths: Path, fsync: bool = False) -> None:
        self.path, self.clock, self.free = paths[0], FakeClock(), dict[Path, int]()
        self.store = FileStore(
            paths,
            "test",
            disk_reserve=0,
            fsync=fsync,
            clock=self.clock,
            probe=lambda path: Space(10**9, self.free.get(path, 10**9)),
            volume_chunk_max=SMALL_MAX,
        )
        self.tails = TailService(self.store.data_disks, self.store, cast(PeerConnections, None))
        self.drain = DiskDrain("c1", self.store, self.tails)

    def set_mode(self, *, is_draining: bool | None) -> DiskReport:
        return self.drain.answer(m.SetDiskMode(b"", str(self.path), is_draining)).disk

    def run(self, passes: int = 3) -> DiskReport:
        """Run the drain, with enough time between its passes for tails to be moved."""
        for _ in range(passes):
            for disk in self.store.data_disks:
                self.drain.run_once(disk, threading.Event())
            self.clock.advance(SEAL_WAIT_S)
        return self.store.disks()[0]

    def append(self, record: bytes) -> ChunkHandle:
        """Open a tail that holds one record."""
        handle = ChunkHandle(b"\0" + new_chunk_handle()[1:])  # in `chunks/00`, which may be the only subdirectory
        self.tails.reply(m.CreateTail(handle, b"", (), 0, 1 << 22, 1 << 20, (), is_head=True), b"")
        group = RecordGroup(b"a" * 16, 1, 1, (len(record),), (crc32c(record),))
        self.tails.reply(m.AppendRecords(handle, b"", group), record)
        return handle

    def seal(self, handle: ChunkHandle) -> bytes:
        """Seal a tail as the leader would, and return its data."""
        length = cast(m.FenceTailReply, self.tails.reply(m.FenceTail(handle, b""), b"")[0]).length
        self.tails.reply(m.PublishTail(handle, b"", length), b"")
        return content(self.store, handle)

    def close(self) -> None:
        self.store.close()
