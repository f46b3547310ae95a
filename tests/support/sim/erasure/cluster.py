"""One real master and simulated chunk servers on a virtual clock, without sockets, threads or child processes."""

from __future__ import annotations

import asyncio
import contextlib
import math
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec

from dfs.errors import ChunkNotFound, ConnectionFailed, DfsError
from dfs.feature_level import LEVEL
from dfs.ids import ChunkHandle, new_session_id
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.assembly import Master
from dfs.master.deletion.pins import allocation_times
from dfs.master.raft_state import MasterState
from dfs.master.state import commands as c
from dfs.master.state.cluster.backups import Backups, Pin
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.net.copy_orders import CopyOrder, CopyResult
from dfs.net.parts import CallId, NewChunk, NewExtent
from dfs.raft.storage.checkpoint import read_pieces
from tests.support.doubles.memory_log import MemoryGroup
from tests.support.in_process.healing import QUICK
from tests.support.in_process.masters import MasterTrio
from tests.support.sim.erasure.oracle import Oracle
from tests.support.sim.erasure.servers import CRC, RESERVE, SimServer

SETTINGS = {**QUICK, "compaction_interval_s": 2.0, "compaction_rate": 0, "erasure_rate": 0, "disk_reserve": 2 * RESERVE}
TASKS = (
    *("liveness", "reports", "writers", "options", "trash", "garbage", "history", "groups", "repair", "surplus"),
    *("balance", "eviction", "replaced", "backup", "compaction", "erasure"),
)
STEPS_MAX = 150  # seconds within which a condition must hold


class SimCluster:
    """`racks` has one letter for each server. Keywords override the configuration."""

    def __init__(self, racks: str, seed: int = 0, **settings: Any) -> None:
        self.rng, self._racks = Random(seed), racks
        self.trio = MasterTrio(("m1",), **{**SETTINGS, **settings})
        self.servers: list[SimServer] = []
        self.oracle = Oracle(self)
        self.backup = MasterState()  # the content of the newest durable backup
        self.now = self.elected_at = self.write_count = 0
        self.delay_rate = self.wrong_parity_rate = 0.0
        self.is_traced = False
        self.commands: Counter[str] = Counter()
        self.paused: set[str] = set()  # tasks that `step` skips
        self.running: set[str] = set()
        self.after_request: Callable[[object], Awaitable[None]] = lambda _request: asyncio.sleep(0)

    @property
    def master(self) -> Master:
        return self.trio.masters["m1"]

    @property
    def parts(self) -> StateParts:
        return self.master.state.parts

    @property
    def chunks(self) -> ChunkMap:
        return self.parts.chunks

    def run(self, scenario: Callable[[SimCluster], Awaitable[None]]) -> None:
        async def main() -> None:
            await self._start_master(None)
            await self.master.leadership.propose_or_raise(c.RaiseLevel(LEVEL))
            for rack in self._racks:
                self.add_server(rack)
            await self.step(4)
            await scenario(self)
            self.check()

        handles = ChunkMap.handles
        replaced = {
            f"{ChunkMap.__module__}.ChunkMap.handles": lambda *it: filter(None, handles(*it)),  # most shards are empty
            "os.urandom": Random(self.rng.random()).randbytes,
            "asyncio.to_thread": lambda function, *arguments: asyncio.sleep(0, function(*arguments)),
            "dfs.master.backup.copies.connected": self._connected,
            "dfs.master.files.writers.KEEP_WITHIN_S": 30,
            "dfs.master.healing.orders.BACKOFF_MAX_S": 10,
            "dfs.master.compaction.compactor.start_worker": self._start_worker,
        }
        for module in ("dfs.master.compaction.compactor", "dfs.master.erasure.coordinator"):
            replaced |= {f"{module}.fork_state": self._fork_state, f"{module}.SURVEY_DUTY": math.inf}
        with contextlib.ExitStack() as stack:
            self._directory = stack.enter_context(tempfile.TemporaryDirectory())
            for name, value in replaced.items():
                stack.enter_context(patch(name, value))
            asyncio.run(main())

    def trace(self, *items: object) -> None:
        if self.is_traced:
            print(self.now, *map(self._shown, items))

    def _shown(self, item: object) -> str:
        if isinstance(item, bytes):
            return next((str(it) for it in self.servers if it.server_id == item), item.hex()[:6])
        if isinstance(item, msgspec.Struct):
            return type(item).__name__ + self._shown(msgspec.structs.astuple(item))
        return f"({' '.join(map(self._shown, item))})" if isinstance(item, tuple | list) else str(item)

    # --- time

    async def step(self, count: int = 1) -> None:
        """Advance by `count` seconds. A task that is waiting in `after_request` is not started again."""
        for _ in range(count):
            self.now += 1
            self.trio.clock.advance(1)
            for server in self.rng.sample(self.servers, len(self.servers)):
                if server.is_up:
                    await server.tick()
            for name in TASKS:
                if name not in self.paused and name not in self.running:
                    await self._run_task(name)
            assert not self.oracle.violations, f"at {self.now} s, {self.oracle.violations[0]}"

    async def _run_task(self, name: str) -> None:
        self.running.add(name)
        version = self.chunks.groups.version
        with contextlib.suppress(DfsError):  # as `run_periodically`
            await self.master.runner.tasks[name].run_once()
        self.running.remove(name)
        if name == "groups" and version is self.chunks.groups.version and self._has_all_reports():
            self.oracle.check_status(self.master.erasure.status())

    def _has_all_reports(self) -> bool:
        return all(self.is_known_dead(it) or self.master.reports.is_confirmed(it.server_id) for it in self.servers)

    async def settle(self, unfinished: Callable[[], object]) -> None:
        """Advance until `unfinished` returns nothing."""
        for _ in range(STEPS_MAX):
            await self.step()
            if not (left := unfinished()):
                return
        raise AssertionError(f"after {STEPS_MAX} s: {self._shown(left)}")

    def check(self) -> None:
        assert not self.oracle.violations, self.oracle.violations[0]
        assert self.master.state.fault is None, self.master.state.fault
        self.master.state.check_invariants()
        self.master.healing.copies.check_invariants()

    def is_delayed(self) -> bool:
        return self.rng.random() < self.delay_rate

    # --- the master

    async def _start_master(self, pieces: Iterable[bytes] | None) -> None:
        group = self.trio.group = MemoryGroup(("m1",))
        commit = group.commit

        def checked_commit(entry: bytes) -> int:
            command = c.decode_command(entry)[1]
            self.commands[type(command).__name__] += 1
            self.trace(command)
            with self.oracle.command(command):
                index = commit(entry)
            if isinstance(command, c.FinishBackup):
                self.backup.load(read_pieces(self.master.log.checkpoint_file().path))
            return index

        group.commit = checked_commit
        master = await self.trio.start_master("m1")
        master.log.disk = Path(tempfile.mkdtemp(dir=self._directory))
        master.erasure.builder.call = self._call
        if pieces is not None:
            master.state.load(pieces)
        self.elect()

    def elect(self) -> None:
        """Begin a new term, which discards the leader's soft state."""
        self.master.log.step_down()
        self.trio.group.elect("m1")
        self.elected_at = self.now

    async def restart_master(self) -> None:
        """Replace the master with one that has loaded an export of its checkpoint."""
        pieces = list(self.master.state.dump())
        await self._start_master(import_pieces(list(export_lines(pieces, cluster="test", log_index=1))))
        assert list(self.master.state.dump()) == pieces, "the state changed in a checkpoint or an export"

    async def restore(self) -> None:
        """Replace the master with one that has loaded the newest backup, as `dfs admin restore` does."""
        state, newest = MasterState(), self.parts.backups.newest
        state.load(self.backup.dump())
        pin = Pin(newest.taken_ms, max(allocation_times(state)))
        state.replace_backups(Backups(newest, pin, None, state.parts.backups.retired))
        state.begin_new_incarnation()
        self.trio.clock.advance(0.01)
        await self._start_master(state.dump())
        await self._run_task("writers")
        self.trio.clock.advance(0.01)

    # --- clients

    async def change(self, kind: type[m.Mutation], *arguments: Any, **keywords: Any) -> None:
        await self.trio.ask(kind(CallId(new_session_id(), 1, 1), *arguments, **keywords))

    async def put(self, path: str, lengths: list[int], replication: int = 3) -> list[ChunkHandle]:
        place, chunks = await self.trio.expect(m.AllocateReply, m.Allocate(len(lengths), replication, is_kept=True)), []
        chains = [[self._reach(place.servers[index].address) for index in it.chain] for it in place.chunks]
        for chunk, length, chain in zip(place.chunks, lengths, chains, strict=True):
            chunks.append(self._write(chunk.handle, length, chain))
        extents = tuple(NewExtent(index, 0, length) for index, length in enumerate(lengths))
        await self.change(m.CommitFile, path, tuple(chunks), extents, replication, overwrite=True, parents=True)
        return [chunk.handle for chunk in chunks]

    @staticmethod
    def _write(handle: ChunkHandle, length: int, chain: list[SimServer]) -> NewChunk:
        for server in chain:
            server.store(handle, length)
        return NewChunk(handle, length, CRC, tuple(server.server_id for server in chain))

    # --- chunk servers

    def add_server(self, rack: str, number: int = 0) -> SimServer:
        self.servers.append(SimServer(self, number or len(self.servers) + 1, rack))
        return self.servers[-1]

    def is_known_dead(self, server: SimServer) -> bool:
        is_overdue = self.now - max(server.stopped_at, self.elected_at) > self.trio.config.dead_after_s
        return not server.is_up and (is_overdue or server.server_id not in self.parts.servers)

    def holders(self, handle: ChunkHandle) -> list[SimServer]:
        return [it for it in self.servers if handle in it.replicas and not it.is_destroyed]

    def serves(self, addresses: Iterable[str], handle: ChunkHandle) -> bool:
        return any(it.is_up and it.address in addresses for it in self.holders(handle))

    def _reach(self, address: str) -> SimServer:
        for server in self.servers:
            if server.is_up and server.address == address:
                return server
        raise ConnectionFailed(f"{address} is down")

    async def _call(self, address: str, _key: object, request: m.Message, _deadline: object) -> m.Message:
        reply = await self._reach(address).call(request)
        await self.after_request(request)
        return reply

    @contextlib.asynccontextmanager
    async def _connected(self, address: str, *_: object) -> AsyncIterator[SimServer]:
        yield self._reach(address)

    # --- the master's child processes

    @contextlib.asynccontextmanager
    async def _fork_state(self, _leadership: object, produce: Callable[[], Iterator[bytes]]) -> AsyncIterator[object]:
        frames = iter(list(produce()))
        await self.after_request("plan")
        yield SimpleNamespace(receive=lambda: asyncio.sleep(0, next(frames, None)))

    @contextlib.asynccontextmanager
    async def _start_worker(self, *_: object) -> AsyncIterator[object]:
        results = []

        async def send(frame: bytes) -> None:
            order = msgspec.msgpack.decode(frame, type=CopyOrder)
            results.append(msgspec.msgpack.encode(self._compact(order)))
            await self.after_request(order)

        yield SimpleNamespace(send=send, receive=lambda: asyncio.sleep(0, results.pop()))

    def _compact(self, order: CopyOrder) -> CopyResult:
        disks = {it: it.replicas for it in self.servers if it.is_up}
        if any(self.oracle.tolerance(self.chunks, it.handle, disks).servers < 0 for it in order.chunks):
            return CopyResult(error=m.ErrorReply.of(ChunkNotFound("a source cannot be read")))
        try:
            chain = [self._reach(it.address) for it in order.chain]
            return CopyResult(self._write(order.handle, sum(it.length for it in order.ranges), chain))
        except DfsError as error:
            return CopyResult(error=m.ErrorReply.of(error))
