"""A master in process with any number of files, and workloads on it. Each returns how many items it has processed."""

import gc
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from dfs.master.daemon import settle_memory
from dfs.net.messages import (
    LIST_LIMIT_MAX,
    LOCATE_FILES_MAX,
    PACKED_FILES_MAX,
    CommitFile,
    CommitMany,
    CommitManyReply,
    ErrorReply,
    ListDirectory,
    ListDirectoryReply,
    LocateMany,
    LocateManyReply,
    MakeDirectory,
)
from dfs.net.parts import NewChunk, NewExtent, PackedFile
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.masters import MIB, FakeChunkServer, MasterTrio

SERVERS = 12
REPLICAS = 3
PER_DIRECTORY = 1_000
PUT_FILES = 10_000
SIZE, CRC = 4096, 7
ROUNDS_MAX = 5_000  # repair passes before the workload fails


@dataclass
class Filled:
    """A populated master and its chunk servers. The directory `/flat` has one entry for each file under `/deep`."""

    trio: MasterTrio
    servers: list[FakeChunkServer]
    rng: random.Random
    count: int = 0
    spent: dict[str, float] = field(default_factory=dict)  # microseconds per item

    @classmethod
    async def fill(cls, count: int) -> Filled:
        trio = await MasterTrio(["m1"], dead_after_s=3.0, repair_after_s=10.0, balance=False, repair_rate=0).start()
        servers = [FakeChunkServer(trio, number, free=4 * count * MIB) for number in range(1, SERVERS + 1)]
        for server in servers:
            await server.join()
        filled = cls(trio, servers, random.Random(5))
        filled.add(count)
        for server in servers:
            await server.report()
        gc.collect()
        settle_memory()
        return filled

    def chunk(self, length: int) -> NewChunk:
        handle = ChunkHandle(self.rng.randbytes(10) + self.trio.clock.wall_ms().to_bytes(6, "big"))
        chosen = self.rng.sample(self.servers, REPLICAS)
        for server in chosen:
            server.put(handle, length, CRC)
        return NewChunk(handle, length, CRC, tuple(server.server_id for server in chosen))

    def add(self, count: int) -> None:
        """Create the files by applying commands directly to the state."""
        state, now_ms = self.trio.leader.state, self.trio.clock.wall_ms()
        must(state.apply(now_ms, MakeDirectory(self.trio.call(), "/flat")))
        for number in range(count):
            directory = f"/deep/{number // PER_DIRECTORY:05d}"
            if number % PER_DIRECTORY == 0:
                must(state.apply(now_ms, MakeDirectory(self.trio.call(), directory, True)))
            chunk, extents = self.chunk(SIZE), (NewExtent(0, 0, SIZE),)
            path = f"{directory}/{number:08d}"
            must(state.apply(now_ms, CommitFile(self.trio.call(), path, (chunk,), extents, REPLICAS)))
            must(state.apply(now_ms, CommitFile(self.trio.call(), f"/flat/{number:08d}", (), (), REPLICAS)))
        self.count = count


def must(reply: object) -> None:
    if isinstance(reply, ErrorReply):
        raise SystemExit(f"cannot populate the state: {reply.text}")


async def list_flat(filled: Filled) -> int:
    """List one directory that holds everything."""
    found, after = 0, ""
    while True:
        reply = await filled.trio.expect(ListDirectoryReply, ListDirectory("/flat", after, LIST_LIMIT_MAX))
        found += len(reply.entries)
        if not reply.has_more:
            return found
        after = reply.entries[-1].path


async def list_deep(filled: Filled) -> int:
    """List directories of a thousand files."""
    found = 0
    for number in range(-(-filled.count // PER_DIRECTORY)):
        message = ListDirectory(f"/deep/{number:05d}", "", LIST_LIMIT_MAX)
        found += len((await filled.trio.expect(ListDirectoryReply, message)).entries)
    return found


async def locate(filled: Filled) -> int:
    """Locate all files, as `get -r` does."""
    found, after = 0, ""
    while True:
        reply = await filled.trio.expect(LocateManyReply, LocateMany("/deep", after, LOCATE_FILES_MAX))
        found += len(reply.files)
        if not reply.has_more:
            return found
        after = reply.files[-1].path


async def put(filled: Filled) -> int:
    """Commit additional files in batches of 1,000, as `put -r` does."""
    for start in range(0, PUT_FILES, PACKED_FILES_MAX):
        chunk = filled.chunk(PACKED_FILES_MAX * SIZE)
        files = tuple(
            PackedFile(f"/new/{start:06d}/{number:06d}", (NewExtent(0, number * SIZE, SIZE),))
            for number in range(PACKED_FILES_MAX)
        )
        call = filled.trio.call()
        reply = await filled.trio.expect(CommitManyReply, CommitMany(call, (chunk,), files, REPLICAS, parents=True))
        assert not reply.failures, reply.failures[0]
    return PUT_FILES


async def repair(filled: Filled) -> int:
    """Lose a server and re-replicate until every chunk has enough replicas."""
    trio, lost, rest = filled.trio, filled.servers[0], filled.servers[1:]
    task = trio.leader.runner.tasks["repair"]
    for _ in range(15):  # until the master considers the server lost
        trio.clock.advance(1)
        for server in rest:
            await server.beat()
    for _ in range(ROUNDS_MAX):
        await task.run_once()
        survey = trio.leader.monitor.survey
        if survey is not None and sum(survey.waiting) == 0:
            return len(lost.replicas)
        trio.clock.advance(1)
        for server in rest:
            await server.work()
    raise SystemExit(f"the repair did not finish within {ROUNDS_MAX} passes: {survey}")


WORKS: dict[str, Callable[[Filled], Awaitable[int]]] = {
    "ls of one directory with all": list_flat,
    "ls of directories of 1,000": list_deep,
    "locate, as for get -r": locate,
    "put -r of 10,000 more": put,
    "repair of a lost server": repair,
}
