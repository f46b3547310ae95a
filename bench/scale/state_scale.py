"""Measure a master with a million files: memory, stalls, checkpoints, restart, large commands and chunk reports.

The state is at the current feature level. Event loop stalls are measured in thread CPU time, so that other load does
not distort them. Long operations are measured in wall time, so use an otherwise idle machine.
Usage: python -m bench scale state_scale [files] [files per directory]

Result for a state checksum: the fork takes 22 ms of CPU time, and the child 6 s. The slowest commit meanwhile takes
2 ms.
"""

import asyncio
import gc
import multiprocessing
import os
import random
import statistics
import sys
import tempfile
import time
from array import array
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from msgspec import structs

from bench.harness.machine import noise_checked
from dfs.master.daemon import settle_memory
from dfs.master.deletion.garbage import plan_garbage
from dfs.master.raft_state import MasterState
from dfs.master.servers.chunk_report import HandleColumn
from dfs.master.servers.delete_queue import DeleteOrders
from dfs.master.state.commands import ChangeReplicas, PutServer, RaiseLevel, ReplicaChange, encode_command
from dfs.master.state.queries.listings import list_directory
from dfs.master.state.queries.space import space_status
from dfs.net.messages import (
    COMMIT_CHUNKS_MAX,
    LIST_LIMIT_MAX,
    REPORT_PAGE_MAX,
    CommitFile,
    Copy,
    Delete,
    ErrorReply,
    MakeDirectory,
    Message,
    SetReplication,
)
from dfs.net.parts import CallId, NewChunk, NewExtent, ReplicaReport
from dfs.raft.checksum_child import ChecksumChild
from dfs.raft.storage.checkpoint import (
    CheckpointDirectory,
    CheckpointHead,
    CheckpointWriter,
    Installation,
    read_pieces,
)
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, SessionId
from dfs.runtime.log import configure
from tests.support.in_process.masters import FakeChunkServer, MasterTrio

START_MS = 1_750_000_000_000
SERVERS = 12
NO_CALL = CallId(SessionId(b""), 0, 0)
LENGTH_MAX = 64 * 1024 * 1024
SUBTREE = 24_000  # files in the copied subtree, close to the limit for one command
HEAD = CheckpointHead((b"\x01", 1, 1), (b"\x01", 2, 1))
PAGE_SERVERS, PAGES = 4, 4  # servers, and pages per server, in the chunk report benchmark
PER_DIRECTORY = 1_000


def resident_bytes() -> int:
    fields = Path("/proc/self/statm").read_text().split()
    return int(fields[1]) * 4096


def print_result(what: str, figure: str, limit: str = "") -> None:
    print(f"{what:58} {figure:>34}  {limit}", flush=True)


def ms(seconds: float) -> str:
    return f"{seconds * 1e3:.1f} ms"


class Pauses:
    """Records the longest garbage collector pause of each generation, in seconds."""

    def __init__(self) -> None:
        self.longest = [0.0, 0.0, 0.0]
        self._began_s = 0.0
        gc.callbacks.append(self._on_gc)

    def _on_gc(self, phase: str, info: dict[str, int]) -> None:
        if phase == "start":
            self._began_s = time.thread_time()
        else:
            generation = info["generation"]
            self.longest[generation] = max(self.longest[generation], time.thread_time() - self._began_s)

    def __str__(self) -> str:
        return " / ".join(f"{pause * 1e3:.1f}" for pause in self.longest) + " ms"


class Load:
    """A master state, and one client session that fills it."""

    def __init__(self, server_count: int = SERVERS, level: int = LEVEL) -> None:
        self.rng = random.Random(1)
        self.state = MasterState()
        self.session = SessionId(self.rng.randbytes(16))
        self.servers = [ServerId(self.rng.randbytes(16)) for _ in range(server_count)]
        self.sequence = 0
        self.state.apply(START_MS, RaiseLevel(level))
        assert self.state.level == level, "the feature level was not raised"
        for number, server in enumerate(self.servers):
            self.state.apply(START_MS, PutServer(server, f"c{number}", f"10.0.0.{number}:7000", "r"))

    def chunk(self, length: int) -> NewChunk:
        allocated = (START_MS + self.sequence * 7).to_bytes(6, "big")
        handle = ChunkHandle(self.rng.randbytes(10) + allocated)
        return NewChunk(handle, length, self.rng.getrandbits(32), tuple(self.rng.sample(self.servers, 3)))

    def apply(self, make: Callable[[CallId], Message]) -> float:
        """Decode and apply one log entry. Return the CPU time in seconds."""
        self.sequence += 1
        call = CallId(self.session, self.sequence, self.sequence)
        entry = encode_command(START_MS + self.sequence * 7, make(call))
        began_s = time.thread_time()
        reply = self.state.apply_encoded(entry)
        spent_s = time.thread_time() - began_s
        if isinstance(reply, ErrorReply):
            raise SystemExit(reply.text)
        return spent_s

    def store(self, path: str) -> float:
        chunk = self.chunk(self.rng.randrange(1, LENGTH_MAX))
        return self.apply(lambda call: CommitFile(call, path, (chunk,), (NewExtent(0, 0, chunk.length),), 3))

    def fill(self, files: int, per_directory: int) -> array[float]:
        spent = array("d")
        for number in range(files):
            directory = f"/data/set-{number // per_directory:05d}"
            if number % per_directory == 0:
                self.apply(lambda call, path=directory: MakeDirectory(call, path, True))  # type: ignore[misc]
            spent.append(self.store(f"{directory}/part-{number:08d}.bin"))
        return spent


def slowest(steps: Iterator[Any]) -> tuple[float, float]:
    """Exhaust `steps`. Return the CPU time of the slowest step and the total wall time, in seconds."""
    longest_s, began_s = 0.0, time.perf_counter()
    while True:
        step_s = time.thread_time()
        if next(steps, steps) is steps:
            return longest_s, time.perf_counter() - began_s
        longest_s = max(longest_s, time.thread_time() - step_s)


@contextmanager
def measured(what: str, limit: str = "") -> Iterator[None]:
    began_s = time.thread_time()
    yield
    print_result(what, ms(time.thread_time() - began_s), limit)


def memory_per_file(files: int) -> float:
    """Return a master's resident bytes per single-chunk file, measured in a fresh interpreter."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_memory_per_file, files).result()


def _memory_per_file(files: int) -> float:
    settle_memory()
    load = Load()
    before = resident_bytes()
    load.fill(files, PER_DIRECTORY)
    gc.collect()
    return (resident_bytes() - before) / files


def measure_memory(files: int, per_directory: int) -> Load:
    load, pauses = Load(), Pauses()
    gc.collect()
    before = resident_bytes()
    spent = load.fill(files, per_directory)
    gc.collect()
    print_result(
        f"resident, {files} files with one chunk", f"{(resident_bytes() - before) / files:.0f} B per file", "400"
    )
    last = spent[-100_000:]
    print_result("one commit, decoded and applied, at the end", f"{statistics.median(last) * 1e6:.1f} us (median)")
    print_result("slowest commit of all", ms(max(spent)), "100 ms")
    print_result("garbage collector, longest pause by generation", str(pauses), "50 ms")
    with measured("full garbage collection", "50 ms"):
        gc.collect()
    return load


def measure_inline(size: int) -> None:
    """Measure memory after filling the state with inline chunks up to their quota."""
    load, count = Load(), 0
    gc.collect()
    before = resident_bytes()
    while load.state.parts.chunks.inline.has_room(1, size):
        content = load.rng.randbytes(size)
        chunk = structs.replace(load.chunk(size), servers=(), content=content)
        file = CommitFile(NO_CALL, f"/{count}", (chunk,), (NewExtent(0, 0, size),), 3)
        load.apply(lambda call, file=file: structs.replace(file, call=call))  # type: ignore[misc]
        count += 1
    gc.collect()
    grown = (resident_bytes() - before) / 2**20
    print_result(
        f"resident, {count} inline files of {size} B", f"{grown:.0f} MiB", f"{64 + count * 400 / 2**20:.0f} MiB"
    )


def measure_checkpoint(load: Load, directory: CheckpointDirectory) -> Path:
    """Write a checkpoint in a forked child, as a master does, while applying commands."""
    writer = CheckpointWriter(directory)
    gc.freeze()
    began_s = time.perf_counter()
    with measured("checkpoint: stall by the fork", "50 ms"):
        writer.start(HEAD, load.state.dump)
    longest_s, count = 0.0, 0
    while (done := writer.poll()) is None:
        longest_s = max(longest_s, load.store(f"/meanwhile-{count}"))
        count += 1
    spent_s = time.perf_counter() - began_s
    if not done:
        raise SystemExit("the checkpoint failed")
    path = directory.path(HEAD.index)
    print_result("checkpoint: written after", f"{spent_s:.1f} s, {path.stat().st_size / 1e6:.0f} MB")
    print_result("checkpoint: slowest commit meanwhile", ms(longest_s), "50 ms")
    print_result("checkpoint: commits meanwhile", f"{count / spent_s:,.0f} per second")
    return path


def measure_checksum(load: Load) -> None:
    """Compute the state checksum in a forked child, as a master does, while applying commands."""
    child = ChecksumChild()
    began_s, before = time.perf_counter(), os.times()
    with measured("checksum: stall by the fork", "50 ms"):
        child.start(load.state.canonical_dump)
    longest_s, count = 0.0, 0
    while (checksum := child.poll()) is None:
        longest_s = max(longest_s, load.store(f"/during-checksum-{count}"))
        count += 1
        time.sleep(0.001)
    spent_s = time.perf_counter() - began_s
    child.close()
    if not checksum:
        raise SystemExit("the checksum failed")
    cpu_s = sum(os.times()[2:4]) - sum(before[2:4])
    print_result("checksum: computed after", f"{spent_s:.1f} s, {cpu_s:.1f} s of CPU time")
    print_result("checksum: slowest commit meanwhile", ms(longest_s), "50 ms")


def measure_restart(path: Path) -> MasterState:
    before = resident_bytes()
    began_s = time.perf_counter()
    state = MasterState()
    state.load(read_pieces(path))
    settle_memory()
    spent_s = time.perf_counter() - began_s
    print_result("restart from the checkpoint", f"{spent_s:.1f} s", "15 s")
    grown = resident_bytes() - before
    print_result("resident after it", f"{grown / space_status(state.parts, None).file_count:.0f} B per file", "400")
    return state


def measure_installation(path: Path, follower: MasterState) -> None:
    """Load a checkpoint alongside a state of the same size, swap the two and free the old one."""
    installation = Installation(path, follower).loading
    longest_s, spent_s = slowest(iter(installation.step, True))
    print_result("installation on a follower: slowest step", ms(longest_s), "50 ms")
    print_result("installation on a follower: all steps", f"{spent_s:.1f} s")
    with measured("installation on a follower: the exchange", "50 ms"):
        installation.install()
    longest_s, spent_s = slowest(iter(installation.step, True))
    print_result("installation on a follower: old state, slowest step", ms(longest_s), "50 ms")


def measure_commands(load: Load) -> None:
    """Measure the largest permitted commands on the full state."""
    chunks = tuple(load.chunk(1000) for _ in range(COMMIT_CHUNKS_MAX))
    extents = tuple(NewExtent(number, 0, 1000) for number in range(COMMIT_CHUNKS_MAX))

    def run(what: str, make: Callable[[CallId], Message]) -> None:
        gc.collect()
        print_result(what, ms(load.apply(make)), "100 ms")

    run(f"commit of {COMMIT_CHUNKS_MAX} chunks", lambda call: CommitFile(call, "/big", chunks, extents, 3))
    run("cp of that file", lambda call: Copy(call, "/big", "/big-copy"))
    run("setrep of that file", lambda call: SetReplication(call, "/big", 5))
    load.apply(lambda call: MakeDirectory(call, "/subtree"))
    for number in range(SUBTREE):
        load.store(f"/subtree/{number:05d}")
    run(f"cp -r of {SUBTREE} files", lambda call: Copy(call, "/subtree", "/subtree-copy", recursive=True))
    run("setrep -R of them", lambda call: SetReplication(call, "/subtree-copy", 2, recursive=True))
    run("rm -r of all files", lambda call: Delete(call, "/data", recursive=True, skip_trash=True))
    longest_s, count = 0.0, 0
    while load.state.parts.next_trash_expiry_ms() is not None:
        longest_s = max(longest_s, load.apply(lambda call, n=count: MakeDirectory(call, f"/x-{n}")))  # type: ignore[misc]
        count += 1
    print_result(f"releasing them, slowest of {count} commands", ms(longest_s), "50 ms")


def measure_walks(load: Load) -> None:
    """Measure the scans of the leader's background tasks."""
    state, server = load.state, load.servers[0]
    column = HandleColumn()
    column.extend(sorted(handle for handles in state.parts.chunks.handles_on(server) for handle in handles))

    def compare() -> Iterator[int]:
        for handles in state.parts.chunks.handles_on(server):
            yield sum(handle not in column for handle in handles)

    longest_s, spent_s = slowest(compare())
    print_result("comparing a full report with the map, slowest piece", ms(longest_s), "50 ms")
    print_result("comparing a full report with the map, all", ms(spent_s))
    with measured("space, all servers alive", "50 ms"):
        space_status(state.parts, set(load.servers))
    with measured("list, a full page", "50 ms"):
        list_directory(state.parts, "/data/set-00000", "", LIST_LIMIT_MAX)


def measure_garbage(load: Load) -> None:
    books = {server: DeleteOrders() for server in load.servers}
    count = space_status(load.state.parts, None).garbage_count
    with measured(f"planning garbage, the first of {count}", "50 ms"):
        plan_garbage(
            load.state.parts.chunks.garbage(),
            books,
            load.servers,
            collect_until_ms=1 << 60,
            start_at=0,
            is_pinned=lambda *_: False,
        )
    start_at = max(0, count - 1000)
    with measured("planning garbage, the last of them", "50 ms"):
        plan_garbage(
            load.state.parts.chunks.garbage(start_at),
            books,
            load.servers,
            collect_until_ms=1 << 60,
            start_at=start_at,
            is_pinned=lambda *_: False,
        )


def measure_replica_sets(files: int) -> None:
    """Measure with 100 servers, where nearly every chunk has a distinct replica set."""
    load = Load(100)
    gc.collect()
    before = resident_bytes()
    load.fill(files, 1000)
    gc.collect()
    print_result(
        f"resident, 100 servers, {files} files", f"{(resident_bytes() - before) / files:.0f} B per file", "600"
    )
    with measured("space, 100 servers, one of them dead", "50 ms"):
        space_status(load.state.parts, set(load.servers[1:]))


async def measure_reports() -> None:
    """Measure full chunk reports from servers with the same chunks, including replicas unknown to the chunk map."""
    trio = await MasterTrio(["m1"]).start()
    servers = [FakeChunkServer(trio, number) for number in range(1, PAGE_SERVERS + 1)]
    for server in servers:
        await server.register()
        await server.beat()
    state, rng, now_ms = trio.leader.state, random.Random(1), trio.clock.wall_ms()
    count = PAGES * REPORT_PAGE_MAX
    ids = tuple(server.server_id for server in servers)
    for start in range(0, count, 10_000):
        chunks = tuple(
            NewChunk(ChunkHandle(rng.randbytes(10) + now_ms.to_bytes(6, "big")), 100, 7, ids) for _ in range(10_000)
        )
        extents = tuple(NewExtent(number, 0, 100) for number in range(10_000))
        await trio.ask(CommitFile(trio.call(), f"/f{start}", chunks, extents, PAGE_SERVERS))
    handles = sorted(handle for handle, _ in state.parts.chunks.chunks())
    for server in servers:
        server.replicas = {handle: ReplicaReport(handle, 100, 7) for handle in handles}
    unknown = servers[-1]
    for start in range(0, count, 5 * 1000):
        lost = tuple(ReplicaChange(handle, False) for handle in handles[start : start + 5 * 1000 : 5])
        state.apply(now_ms, ChangeReplicas(unknown.server_id, lost))
    for server, what in ((servers[0], "all known"), (unknown, "a fifth unknown")):
        pages = server.pages(REPORT_PAGE_MAX)
        began_s = time.thread_time()
        for page in pages:
            await trio.ask(page)
        per_page_s = (time.thread_time() - began_s) / len(pages)
        print_result(f"report page of {REPORT_PAGE_MAX} replicas, {what}", ms(per_page_s), "20 ms")


def measure_state(files: int, per_directory: int, directory: Path) -> None:
    load = measure_memory(files, per_directory)
    measure_walks(load)
    measure_checkpoint(load, CheckpointDirectory(directory, fsync=True))
    measure_checksum(load)
    measure_commands(load)
    measure_garbage(load)


def measure_loading(directory: Path) -> None:
    path = CheckpointDirectory(directory, fsync=True).path(HEAD.index)
    measure_installation(path, measure_restart(path))


def main() -> None:
    """Run each part in its own process, because memory freed by one part would hide the next part's growth."""
    arguments = [int(argument) for argument in sys.argv[1:3]]
    files, per_directory = (*arguments, *(1_000_000, PER_DIRECTORY)[len(arguments) :])
    print_result("", "measured", "goal")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name) / "checkpoints"
        parts: tuple[Callable[[], object], ...] = (
            lambda: asyncio.run(measure_reports()),
            lambda: measure_state(files, per_directory, directory),
            lambda: measure_loading(directory),
            lambda: measure_replica_sets(files // 5),
            lambda: measure_inline(4096),
            lambda: measure_inline(100),
        )
        for part in parts:
            child = os.fork()
            if not child:
                configure("bench", "state", "error", None)
                settle_memory()
                part()
                sys.stdout.flush()
                os._exit(0)
            if os.waitpid(child, 0)[1]:
                raise SystemExit("a part of the measurement failed")


if __name__ == "__main__":
    with noise_checked("state_scale"):
        main()
