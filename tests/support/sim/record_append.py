"""Randomized record append simulation: real tails, seals and state, with lost messages and crashes but no sockets.

A failing seed replays exactly: `python -m tests.support.sim.record_append 17 18`.

Everything runs in one thread. A call can fail in three ways: the request is lost, the reply is lost after the request
took effect, or the receiver crashes in the middle of a write.
"""

import asyncio
import contextlib
import gc
import os
import shutil
import struct
import sys
import tempfile
from collections.abc import Coroutine, Sequence
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from dfs.admin.chaos.records import Acknowledged, check_exactly_once, make_record
from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.storage.store import FileStore
from dfs.chunk.tails import log as tail_log
from dfs.chunk.tails.service import TailService
from dfs.errors import ChunkNotFound, ConnectionFailed, DfsError, NotEnoughServers, OutcomeUnknown, TailClosed
from dfs.master.connections import Connections
from dfs.master.deletion.facts import FactFinder
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.pins import Pins
from dfs.master.deletion.trust import NO_DOUBT
from dfs.master.deletion.verifications import Verifications
from dfs.master.files.chunk_locator import ChunkLocator
from dfs.master.files.tails import TailCoordinator
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.sessions import ServerSession, Sessions
from dfs.master.servers.view import ClusterView
from dfs.master.state.commands import ChangeReplicas, PutServer, ReplicaChange
from dfs.master.state.queries.files import extent_window
from dfs.master.state.queries.listings import stat_path
from dfs.net.messages import (
    Allocate,
    AllocateReply,
    AppendRecords,
    AppendRecordsReply,
    ErrorReply,
    Message,
    OpenTail,
    ReadTail,
    ReadTailReply,
    TailReport,
    VerifyReplica,
    VerifyReplicaReply,
)
from dfs.net.parts import AllocatedChunk, LocatedTail, RecordGroup, ReplicaReport, ServerInfo
from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import NODE
from dfs.rules.checksum import Buffer, crc32c
from dfs.rules.ids import ChunkHandle, ServerId, new_chunk_handle
from dfs.runtime.clock import Deadline
from dfs.testing.clock import FakeClock

PATH = "/log"
SERVERS = 5
STEPS = 120  # per seed
STEPS_TO_SETTLE = 8  # without faults: detect the sealed tail, find the next one full, then append
TIME_MS = 1_700_000_000_000
DEADLINE = Deadline(float("inf"))


class Faults:
    """Decides which calls fail, and how. With a `rate` of 0, only partitions cause failures."""

    def __init__(self, rng: Random, rate: float) -> None:
        self._rng = rng
        self.rate = rate
        self.cut: set[tuple[str, str]] = set()  # partitioned (source, target) pairs

    def strikes(self) -> bool:
        return self._rng.random() < self.rate

    def check_reached(self, source: str, target: str) -> None:
        if (source, target) in self.cut or self.strikes():
            raise ConnectionFailed(f"{source} did not reach {target}", address=target)

    def check_replied(self, source: str, target: str) -> None:
        if (target, source) in self.cut or self.strikes():
            raise ConnectionFailed(f"{target} took effect, its reply to {source} is lost", address=target)


class SimChannel:
    """Replaces the connection from a server to the next server in the chain."""

    def __init__(self, world: TailWorld, source: str, target: str) -> None:
        self.address = target
        self._world, self._source = world, source
        self._reply: Message | DfsError | None = None

    def call(self, message: Message, _deadline: Deadline) -> Message:
        return self._world.call(self._source, self.address, message, b"")[0]

    def send(self, message: Message, _deadline: Deadline, *, payload: bytes = b"") -> None:
        try:
            self._reply = self._world.call(self._source, self.address, message, bytes(payload))[0]
        except DfsError as error:
            self._reply = error

    def receive(self, _deadline: Deadline) -> SimReceived:
        if isinstance(self._reply, DfsError):
            raise self._reply
        assert self._reply is not None, "nothing was sent"
        return SimReceived(self._reply)

    def close(self) -> None:
        """Do nothing: there is no real connection."""


class SimReceived:
    """The part of a received message that the chain code uses."""

    def __init__(self, message: Message) -> None:
        self.message = message


class SimPeers:
    """A server's connections to the others."""

    def __init__(self, world: TailWorld, name: str) -> None:
        self._world, self._name = world, name

    def take(self, address: str, _deadline: Deadline) -> SimChannel:
        return SimChannel(self._world, self._name, address)

    def give(self, channel: SimChannel) -> None:
        """Do nothing: connections are not pooled."""


class SimServer:
    """One chunk server. Its disk and its store survive a crash; store crashes are tested elsewhere."""

    def __init__(self, world: TailWorld, name: str, directory: Path) -> None:
        self.name = name
        self.server_id = ServerId(name.encode().ljust(16, b"."))
        self.store = FileStore([directory], "sim", disk_reserve=0, fsync=False, volume_chunk_max=0)
        self.store.server_id = self.store.catalog.server_id = self.server_id
        self._world = world
        self.is_up = True
        self.start()

    def start(self) -> None:
        """Start or restart from the data on disk."""
        peers = cast(PeerConnections, SimPeers(self._world, self.name))
        self.service = TailService(self.store.data_disks, self.store, peers)
        self.is_up = True

    def has_open(self, file: tail_log.TailFile) -> bool:
        """Return whether the current incarnation created this tail."""
        tail = self.service._open.get(file.handle)
        return tail is not None and tail.file is file

    def crash_while_writing(self, rng: Random, tail: tail_log.TailFile, frame: bytes) -> None:
        """Crash, leaving a random prefix of the frame on disk and possibly corrupt data."""
        with contextlib.suppress(FileNotFoundError), tail.path.open("r+b") as file:  # a seal may have renamed it
            if frame and rng.random() < 0.5:
                file.seek(tail.length)
                file.write(b"\0" * rng.randrange(200))
            file.seek(tail.end)
            file.write(frame[: rng.randrange(len(frame) + 1)])
        self.is_up = False


class SimLeadership:
    """A fake log. Proposals apply immediately, but the proposal or its reply may be lost."""

    def __init__(self, state: MasterState, faults: Faults) -> None:
        self._state, self._faults = state, faults

    async def barrier(self, _deadline: Deadline) -> None:
        """Do nothing: the simulation has a single state, which is always current."""

    def now_ms(self) -> int:
        return TIME_MS

    async def propose_or_raise(self, command: Message) -> Message:
        if self._faults.strikes():
            raise OutcomeUnknown("the proposal was lost")
        reply = self._state.apply(TIME_MS, command)
        if self._faults.strikes():
            raise OutcomeUnknown("the proposal was applied, but the reply was lost")
        if isinstance(reply, ErrorReply):
            raise reply.error()
        return reply


class SimAccess:
    """Seeded random placement, without tokens."""

    def __init__(self, world: TailWorld, replication: int) -> None:
        self._world, self._replication = world, replication

    def allocate(self, message: Allocate) -> AllocateReply:
        world = self._world
        names = [name for name, server in world.servers.items() if server.server_id not in message.exclude]
        if len(names) < self._replication:
            raise NotEnoughServers("too few servers are left")
        chain = world.rng.sample(names, self._replication)
        infos = tuple(ServerInfo(world.servers[name].server_id, name, name, "r", True) for name in chain)
        handle = ChunkHandle(world.rng.randbytes(10) + new_chunk_handle(TIME_MS)[10:])
        chunk = AllocatedChunk(handle, b"", tuple(range(len(chain))))
        return AllocateReply((chunk,), infos, world.chunk_size, self._replication, 1000)

    def located_tail(self, tail: Any, table: Any, _rights: Any, _expires_ms: int) -> LocatedTail:
        chain = tuple(table.index(server_id) for server_id in tail.servers)
        return LocatedTail(tail.handle, stat_path(self._world.state.parts, tail.path).size, b"", chain)


class _Config:
    chunk_size = 4096
    token_lifetime_s = 60.0


class SimConnections(Connections):
    """Routes a master's calls to chunk servers through the simulation."""

    def __init__(self, world: TailWorld, name: str) -> None:
        super().__init__(ClusterKey.from_secret(b"x" * 32, "sim"))
        self._world, self._name = world, name

    async def call(self, address: str, request: Message, deadline: Deadline) -> Message:
        if isinstance(request, VerifyReplica):
            self._world.faults.check_reached(self._name, address)
            server = self._world.servers[address]
            return VerifyReplicaReply(server.is_up and server.store.verify(request.handle))
        return self._world.call(self._name, address, request, b"")[0]


class SimCoordinator(TailCoordinator):
    """The real tail coordinator and deletion rule of a master that trusts its state and all servers."""

    def __init__(self, world: TailWorld, name: str, replication: int) -> None:
        state, config, clock, connections = world.state, cast(Any, _Config), FakeClock(), SimConnections(world, name)
        view, sessions = ClusterView(heartbeat_interval_s=1e6, dead_after_s=1e9), Sessions()
        for server in world.servers.values():
            view.register(server.server_id, b"", server.name, 1, clock.monotonic())
            sessions[server.server_id] = ServerSession()
            sessions[server.server_id].needs_report = False
        trust = cast(Any, SimpleNamespace(current=lambda: NO_DOUBT))
        pins = Pins(state, trust)
        facts = FactFinder(state, view, sessions, trust, pins, clock)
        super().__init__(
            config=config,
            state=state,
            view=view,
            leadership=cast(Leadership, SimLeadership(state, world.faults)),
            access=cast(ChunkLocator, SimAccess(world, replication)),
            connections=connections,
            clock=clock,
            deletions=Deletions(state, view, facts, trust, Verifications(config, connections, clock), clock),
            pins=pins,
            list_replica=self._list,
        )

    async def _list(self, server_id: ServerId, replica: ReplicaReport) -> None:
        change = ReplicaChange(replica.handle, True, replica.length, replica.crc)
        await self._leadership.propose_or_raise(ChangeReplicas(server_id, (change,)))


class SimAppender:
    """An appender that retries lost requests, moves on to new tails, and occasionally crashes."""

    def __init__(self, world: TailWorld, number: int) -> None:
        self._world, self.number = world, number
        self.identity = struct.pack("<I", number).ljust(16, b"\1")
        self._next = 1
        self._pending: list[bytes] = []
        self._tail: tuple[ChunkHandle, str] | None = None
        self._must_resume = False

    @property
    def is_settled(self) -> bool:
        """Whether all of its records are acknowledged."""
        return not self._pending and not self._must_resume

    def crash(self) -> None:
        """Lose all state except the appender's identity."""
        self._pending, self._tail, self._must_resume = [], None, True

    def step(self) -> None:
        """Make one attempt to append the pending batch, or a new batch if none is pending."""
        rng = self._world.rng
        if self._world.is_appending:
            return  # single thread: a nested append would deadlock with the round in progress
        if self._must_resume:
            self._resume()
            return
        if not self._pending:
            count = rng.randrange(1, 5)
            self._pending = [make_record(self.number, self._next + n, rng.randrange(30, 200)) for n in range(count)]
        reply = self._send(self._next, self._pending)
        if reply is None:
            return
        for index, offset in enumerate(reply.offsets):
            self._world.acknowledged.append(Acknowledged(self.number, self._next + index, offset))
        self._next += len(self._pending)
        self._pending = []

    def _resume(self) -> None:
        opened = self._open(b"")
        if opened is None or self._open(opened[0]) is None:
            return
        reply = self._send(1, [])
        if reply is not None:
            self._next, self._must_resume = reply.last_sequence + 1, False

    def _send(self, first: int, records: Sequence[bytes]) -> AppendRecordsReply | None:
        tail = self._tail or self._open(b"")
        if tail is None:
            return None
        lengths, crcs = tuple(map(len, records)), tuple(map(crc32c, records))
        group = RecordGroup(self.identity, first, first, lengths, crcs)
        self._world.is_appending = True
        try:
            answer, _ = self._world.call("client", tail[1], AppendRecords(tail[0], b"", group), b"".join(records))
        except TailClosed, ConnectionFailed:
            self._world.is_appending = False
            self._tail = None
            self._open(tail[0])
            return None
        finally:
            self._world.is_appending = False
        assert isinstance(answer, AppendRecordsReply)
        return answer

    def _open(self, broken: bytes) -> tuple[ChunkHandle, str] | None:
        reply = self._world.open(ChunkHandle(broken))
        self._tail = None if reply is None else (reply.tail.handle, reply.servers[reply.tail.chain[0]].address)
        return self._tail


class TailWorld:
    """Servers, masters and appenders of one seed."""

    chunk_size = _Config.chunk_size

    def __init__(self, seed: int, directory: Path, *, appenders: int = 4, replication: int = 3) -> None:
        self.rng = Random(seed)
        self.state = MasterState()
        self.faults = Faults(self.rng, self.rng.choice([0.0, 0.01, 0.05, 0.1]))
        self.crash_rate = self.rng.choice([0.0, 0.005, 0.02])
        self.interleave_rate = self.rng.choice([0.0, 0.02, 0.1])
        self.servers = {
            f"c{number}": SimServer(self, f"c{number}", directory / f"c{number}") for number in range(SERVERS)
        }
        for server in self.servers.values():
            self.state.apply(TIME_MS, PutServer(server.server_id, server.name, server.name, "r"))
        # One acts as a deposed leader.
        self.coordinators = [SimCoordinator(self, name, replication) for name in ("m1", "m2")]
        self.appenders = [SimAppender(self, number + 1) for number in range(appenders)]
        self.acknowledged: list[Acknowledged] = []
        self.is_appending = False
        self._is_sealing = self._is_interleaved = False
        self.seen = b""  # the longest content that a reader ever saw

    # --- calls ------------------------------------------------------------------------------------------------

    def call(self, source: str, target: str, message: Message, payload: bytes) -> tuple[Message, bytes | None]:
        """Deliver a call to a server, injecting network faults and crashes."""
        server = self.servers[target]
        self.interleave()
        self.faults.check_reached(source, target)
        if not server.is_up:
            raise ConnectionFailed(f"{target} is down", address=target)
        service = server.service
        try:
            answer = service.reply(message, payload)
        except _CrashedError:
            raise ConnectionFailed(f"{target} crashed", address=target) from None
        if server.service is not service or not server.is_up:
            raise ConnectionFailed(f"{target} crashed", address=target)
        self.interleave()
        self.faults.check_replied(source, target)
        return answer

    def interleave(self) -> None:
        """Randomly run a concurrent event in the middle of a call: a seal during a round, or a round during a seal."""
        if self._is_interleaved or self.rng.random() >= self.interleave_rate:
            return
        self._is_interleaved = True
        try:
            tail = self.state.parts.tails.at(PATH)
            if self._is_sealing:
                self.rng.choice(self.appenders).step()
            elif tail is not None and self.rng.random() < 0.7:
                self.seal(tail.handle)
            else:
                self.restart(self.rng.choice(list(self.servers)))
        finally:
            self._is_interleaved = False

    def open(self, broken: ChunkHandle) -> Any:
        """Ask a random master for the open tail; return None on failure."""
        if self._is_sealing:
            return None  # no nested event loops: during a seal, the appender keeps its current tail
        coordinator = self.rng.choice(self.coordinators)
        return self._on_loop(coordinator.open(OpenTail(PATH, True, broken), DEADLINE, NODE))

    def seal(self, handle: ChunkHandle) -> None:
        """Have a random master try to seal a tail."""
        self._on_loop(self.rng.choice(self.coordinators).seal(PATH, handle))

    def _on_loop(self, work: Coroutine[Any, Any, Any]) -> Any:
        self._is_sealing = True
        try:
            return asyncio.run(work)
        except DfsError:
            return None
        finally:
            self._is_sealing = False

    # --- steps ------------------------------------------------------------------------------------------------

    def run(self, steps: int) -> None:
        """Run `steps` random steps."""
        with _disk_crashes(self):
            for _ in range(steps):
                self.step()

    def step(self) -> None:
        choice = self.rng.random()
        if choice < 0.80:
            self.rng.choice(self.appenders).step()
        elif choice < 0.85:
            self.read()
        elif choice < 0.88:
            self.restart(self.rng.choice(list(self.servers)))
        elif choice < 0.90:
            self.rng.choice(self.appenders).crash()
        elif choice < 0.93:
            names = ["client", "m1", "m2", *self.servers]
            self.faults.cut = {tuple(self.rng.sample(names, 2)) for _ in range(self.rng.randrange(4))}  # type: ignore[misc]
        elif choice < 0.96:
            tail = self.state.parts.tails.at(PATH)
            if tail is not None:
                self.open(tail.handle)  # a client wrongly reports a healthy tail as broken
        elif choice < 0.98:
            self.report(self.rng.choice(list(self.servers.values())))
        else:
            for server in self.servers.values():
                if not server.is_up:
                    server.start()

    def report(self, server: SimServer) -> None:
        """Send a server's tail report to a master and drop tails as told. Some tails may become replicas."""
        if not server.is_up:
            return
        coordinator = self.rng.choice(self.coordinators)
        reply = self._on_loop(coordinator.reports.report(TailReport(server.server_id, server.service.held()), DEADLINE))
        for handle in () if reply is None else reply.drops:
            server.service.drop(handle)
        self._on_loop(coordinator.missed_seals.recover())

    def restart(self, name: str) -> None:
        self.servers[name].start()

    def read(self) -> None:
        """Read the sealed extents and then the tail, like a client. Data that was read once must never change."""
        content = self.content()
        tail = self.state.parts.tails.at(PATH)
        if tail is not None:
            head = next(name for name, server in self.servers.items() if server.server_id == tail.servers[0])
            base = len(content)
            while True:
                request = ReadTail(tail.handle, b"", len(content) - base, 1 << 20)
                try:
                    reply, payload = self.call("client", head, request, b"")
                except ConnectionFailed, TailClosed, ChunkNotFound:
                    return
                assert isinstance(reply, ReadTailReply)
                if not reply.lengths:
                    break
                content += payload or b""
        for record in self.acknowledged:
            assert record.offset < len(content), f"{record} was acknowledged, a later reader sees {len(content)} bytes"
        assert content[: len(self.seen)] == self.seen, "what a reader saw has changed"
        self.seen = content

    @property
    def sealed_count(self) -> int:
        """The number of sealed tails in the file."""
        return stat_path(self.state.parts, PATH).extent_count

    def content(self) -> bytes:
        """Return the sealed content, asserting that all replicas of each chunk are identical."""
        try:
            view = extent_window(self.state.parts, PATH, 0, 1000, 0)
        except DfsError:
            return b""
        pieces = []
        for extent in view.extents:
            chunk = self.state.parts.chunks.view(extent.handle)
            assert chunk is not None
            copies = set()
            for server in self.servers.values():
                if server.server_id in chunk.servers:
                    with server.store.open(extent.handle) as opened:
                        copies.add(os.pread(opened.fd, opened.footer.length, opened.start))
            assert len(copies) == 1, f"replicas of {extent.handle.hex()} differ"
            pieces.append(copies.pop())
            assert len(pieces[-1]) == extent.length
        return b"".join(pieces)

    def close(self) -> None:
        """Close the chunk stores."""
        for server in self.servers.values():
            server.store.close()

    def heal(self) -> bytes:
        """End all faults, let every appender finish, seal, and return the content."""
        self.faults.rate, self.faults.cut, self.crash_rate, self.interleave_rate = 0.0, set(), 0.0, 0.0
        for server in self.servers.values():
            if not server.is_up:
                server.start()
        for appender in self.appenders:
            steps = 0
            while not appender.is_settled or not steps:
                appender.step()
                steps += 1
                assert steps < STEPS_TO_SETTLE, f"appender {appender.number} makes no progress without faults"
        self.read()
        tail = self.state.parts.tails.at(PATH)
        if tail is not None:
            self.seal(tail.handle)
        assert self.state.parts.tails.at(PATH) is None, "a tail cannot be sealed although nothing fails"
        self.state.check_invariants()
        content = self.content()
        assert content[: len(self.seen)] == self.seen, "what a reader saw is not in the file"
        return content


class _CrashedError(Exception):
    """Simulates the death of a server process."""


class _disk_crashes:  # noqa: N801 - used like a function
    """While active, a server may crash in the middle of a tail write. A crashed server writes nothing more."""

    def __init__(self, world: TailWorld) -> None:
        self._world = world

    def __enter__(self) -> None:
        world, before, stage = self._world, tail_log.TailFile.append, tail_log.TailFile.stage
        self._before = before, stage

        def staging(file: tail_log.TailFile, *parts: Buffer) -> None:
            self._check_running(file)
            stage(file, *parts)

        def append(file: tail_log.TailFile, item: tail_log.Round) -> None:
            if world.rng.random() >= world.crash_rate:
                world.interleave()
                self._check_running(file)
                before(file, item)
                world.interleave()
                if world.rng.random() >= world.crash_rate:
                    return
                self._server(file).is_up = False  # after the fsync, before the acknowledgement
                raise _CrashedError
            self._check_running(file)
            self._server(file).crash_while_writing(world.rng, file, tail_log.encode_batch(file.handle, item))
            raise _CrashedError

        tail_log.TailFile.append = cast(Any, append)  # type: ignore[method-assign]
        tail_log.TailFile.stage = cast(Any, staging)  # type: ignore[method-assign]

    def _check_running(self, file: tail_log.TailFile) -> None:
        """Raise if the incarnation that created this tail has crashed."""
        if not self._server(file).has_open(file):
            raise _CrashedError

    def _server(self, file: tail_log.TailFile) -> SimServer:
        return self._world.servers[file.path.parent.parent.name]

    def __exit__(self, *_: object) -> None:
        tail_log.TailFile.append, tail_log.TailFile.stage = self._before  # type: ignore[method-assign]


def run_seed(seed: int, steps: int = STEPS) -> tuple[TailWorld, int]:
    """Run and check one seed; return its world and the number of records in the file."""
    memory = Path("/dev/shm")
    directory = Path(tempfile.mkdtemp(prefix="dfs-tails-", dir=memory if memory.is_dir() else None))
    try:
        for number in range(SERVERS):
            (directory / f"c{number}").mkdir()
        world = TailWorld(seed, directory)
        with contextlib.closing(world):
            world.run(steps)
            return world, len(check_exactly_once(world.heal(), world.acknowledged))
    except BaseException as error:
        error.add_note(f"seed {seed}")
        raise
    finally:
        shutil.rmtree(directory)
        gc.collect()  # the world has reference cycles that keep tail files open


def main() -> None:
    """Run the seeds from the first argument up to, but excluding, the second."""
    first, end = map(int, sys.argv[1:3])
    records = seals = 0
    for seed in range(first, end):
        world, count = run_seed(seed)
        records += count
        seals += world.sealed_count
    print(f"{end - first} seeds: {records} records exactly once, {seals} tails sealed")


if __name__ == "__main__":
    main()
