"""Three real masters and simulated chunk servers on a virtual clock, without sockets or child processes."""

import asyncio
import contextlib
import hashlib
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextvars import Context
from itertools import cycle, zip_longest
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import msgspec

from dfs.config import ClusterConfig, MasterConfig
from dfs.errors import DfsError, NoQuorum, Overloaded
from dfs.master import write_guard
from dfs.master.assembly import Master
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.net.security.auth import ClusterKey
from dfs.rules.addresses import host_of
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, new_session_id
from dfs.runtime.log import unexpected
from tests.support.doubles.virtual_loop import VirtualLoop
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.clients import Clients
from tests.support.sim.cluster.disk import Copy
from tests.support.sim.cluster.log import Replication
from tests.support.sim.cluster.masters import SimMaster
from tests.support.sim.cluster.metadata import Image
from tests.support.sim.cluster.network import Links, Node, call
from tests.support.sim.cluster.oracle import Oracle
from tests.support.sim.cluster.recovery import Recovery
from tests.support.sim.cluster.servers import RESERVE, SimServer, host_of_machine
from tests.support.sim.cluster.version_model import DAY_MS

SETTINGS = {  # a history of two minutes passes each of these periods several times
    "chunk_size": MIB,
    "replicas_min": 1,
    "wait_for_chunk_servers": True,
    "dead_after_s": 4.0,
    "repair_after_s": 10.0,
    "garbage_grace_s": 5.0,
    "orphan_grace_s": 20.0,
    "export_keep_s": 40.0,
    "balance": False,
    "compaction_interval_s": 2.0,
    "compaction_rate": 0,
    "erasure_rate": 0,
    "disk_reserve": 2 * RESERVE,
}
UPLOAD_KEPT_S = 10
LIMITS = {  # the periods that have no setting
    "dfs.master.files.writers.KEEP_WITHIN_S": 30,
    "dfs.master.files.tails.IDLE_S": 30,
    "dfs.master.files.sealing.missed_seals.MISSED_SEAL_RETRY_MAX_S": 10,
    "dfs.master.files.sealing.sealer.SEARCH_EVERY_S": 10,
    "dfs.master.healing.orders.BACKOFF_MAX_S": 10,
    "dfs.master.compaction.compactor.UNREADABLE_S": 10,
    "dfs.master.backup.schedule.PAUSE_MAX_S": 10,
    "dfs.master.files.version_expiry.REST_FACTOR": 2,
    "dfs.master.files.upload_expiry.KEPT_S": UPLOAD_KEPT_S,
    "dfs.master.files.upload_expiry.FIRST_REST_RUNS": 2,
    "dfs.master.files.upload_expiry.REST_RUNS": 2,
    "dfs.master.files.upload_expiry.STEP_MAX": 10,
    "dfs.master.state.versions.keeper.SETTLE_US": 5_000_000,
    "dfs.master.state.versions.rule.SETTLE_US": 5_000_000,
    "dfs.net.messages.versions.DAY_MS": DAY_MS,
}
CONVERTING = ("the masters are converting", "the masters are starting")
EPOCH_MS = 1_700_000_000_000
STEPS_MAX = 150  # seconds within which a condition must hold


class VirtualClock:
    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop

    def monotonic(self) -> float:
        return 1000 + self._loop.now_s

    def wall_ms(self) -> int:
        return EPOCH_MS + int(1000 * self._loop.now_s)


class SimCluster:
    """`racks` has one letter for each server, or "-" if its label is missing. Keywords override the configuration.

    `machines` has one letter for each server too, and the masters then run on the first machines. Without it, each
    node has its own. `level` is the highest feature level that the nodes support, and so that of the new cluster.
    """

    def __init__(self, racks: str, seed: int = 0, *, machines: str = "", level: int = LEVEL, **settings: Any) -> None:
        self.machines, self.boot_count = machines, 0
        self.rng, self.level, self._racks, self._settings = Random(seed), level, racks, {**SETTINGS, **settings}
        self.limits = dict(LIMITS)
        self.loop = VirtualLoop()
        self.clock, self.key = VirtualClock(self.loop), ClusterKey.from_secret(b"0" * 64, "test")
        self.nodes: dict[str, Node] = {}  # by address
        self.servers: list[SimServer] = []
        self.links = Links(self)
        self.checkpoints: dict[tuple[int, int], Image] = {}  # by size and checksum
        self.oracle = Oracle(self)
        self.clients, self.recovery = Clients(self), Recovery(self)
        self.commit_s = 0.005
        self.reply_loss_rate = self.outcome_loss_rate = self.wrong_parity_rate = 0.0
        self.unanswered: set[str] = set()  # the commands that are committed, but fail with `OutcomeUnknown`
        self.is_traced = False
        self.write_count = 0
        self.commands: Counter[str] = Counter()
        self.events: Counter[str] = Counter()
        self.paused: set[str] = set()  # background tasks that are skipped
        self.running: Counter[str] = Counter()
        self.after_request: Callable[[object], Awaitable[None]] = lambda _request: asyncio.sleep(0)
        self._digest = hashlib.sha256()

    def run(self, scenario: Callable[[SimCluster], Awaitable[None]]) -> None:
        """Start the cluster, and run a scenario. Raise `AssertionError` if the oracle finds a violation."""

        async def main() -> None:
            self.replication = Replication(self, Image())
            self.masters = [SimMaster(self, it, self.replication) for it in self.config.masters]
            for node in self.masters:
                node.start()
            for rack, place in zip_longest(self._racks, self.machines, fillvalue=""):
                self.add_server(rack, place=place)
            await self.step(5)
            await scenario(self)
            self.check()

        with tempfile.TemporaryDirectory() as directory, self._virtualized():
            self.directory, self._unexpected = Path(directory), unexpected()
            self.config = self._configuration()
            try:
                self.loop.run(main())
            finally:
                self.loop.close()

    def _configuration(self) -> ClusterConfig:
        hosts = [*dict.fromkeys(map(host_of_machine, self.machines.lower()))] or [f"10.0.0.{n}" for n in (1, 2, 3)]
        masters = tuple(
            MasterConfig(
                name=f"m{n}",
                address=f"{host}:{7400 + n * bool(self.machines)}",
                raft_address=f"{host}:{7410 + n * bool(self.machines)}",
                data_dir=self.directory / f"m{n}",
            )
            for n, host in zip((1, 2, 3), cycle(hosts))
        )
        places = {"source": Path("cluster.ini"), "secret_file": self.directory / "secret", "run_dir": self.directory}
        return ClusterConfig(name="test", masters=masters, chunk_servers=(), **places, **self._settings)

    @contextlib.contextmanager
    def _virtualized(self) -> Iterator[None]:
        """Replace the sources of time and randomness of the process."""
        handles = ChunkMap.handles
        replaced = {
            "time.monotonic": self.clock.monotonic,
            "time.process_time": lambda: 0.0,
            "os.urandom": Random(self.rng.random()).randbytes,
            "os.fsync": lambda _fd: None,
            "socket.gethostname": lambda: "sim",
            f"{ChunkMap.__module__}.ChunkMap.handles": lambda *it: filter(None, handles(*it)),  # most shards are empty
        }
        with contextlib.ExitStack() as stack:
            for name, value in (replaced | self.limits).items():
                stack.enter_context(patch(name, value))
            yield

    # --- the masters

    @property
    def leader(self) -> SimMaster | None:
        return None if self.replication.leader is None else self.replication.leader.node

    @property
    def master(self) -> Master:
        assert self.leader is not None, "there is no leader"
        return self.leader.master

    @property
    def parts(self) -> StateParts:
        return self.replication.parts

    @property
    def chunks(self) -> ChunkMap:
        return self.parts.chunks

    def elect(self) -> None:
        """Begin a new term, which discards the leader's soft state."""
        if self.leader is not None:
            self.replication.elect(self.rng.choice(self.replication.connected()))

    async def ask(self, request: m.Message, timeout_s: float = 10) -> Any:
        """Send a request to the leader, as a client with the cluster secret. Wait for starting masters."""
        self.oracle.files.record_request(request)
        end_s = self.now + timeout_s
        while self.leader is not None:
            try:
                return await call(self, None, self.leader.address, request, timeout_s)
            except Overloaded as error:
                is_starting = error.message in (write_guard.STARTING, write_guard.EMPTIED)
                if not (is_starting or error.message.startswith(CONVERTING)) or self.now > end_s:
                    raise
            await asyncio.sleep(0.1)
        raise NoQuorum("there is no leader")

    async def change(self, kind: type[m.Mutation], *arguments: Any, **keywords: Any) -> None:
        await self.ask(kind(CallId(new_session_id(), 1, 1), *arguments, **keywords))

    async def put(self, path: str, lengths: list[int], replication: int = 3) -> list[ChunkHandle]:
        return await self.clients.put(path, lengths, replication, 0)

    # --- the chunk servers

    def add_server(self, rack: str, number: int = 0, place: str = "") -> SimServer:
        self.servers.append(SimServer(self, number or len(self.servers) + 1, rack, place))
        return self.servers[-1]

    def nodes_on(self, computer: str) -> list[Node]:
        """Return the masters and chunk servers of a machine."""
        host = host_of_machine(computer) if len(computer) == 1 else ""
        masters = [it for it in self.masters if host_of(it.address) == host]
        return [*masters, *(it for it in self.servers if it.computer == computer)]

    async def cut_power(self, lost: str) -> list[Node]:
        """Stop all nodes, and start them again except on the machine `lost`. Return the nodes that stay down."""
        nodes, down = [it for it in (*self.masters, *self.servers) if it.is_up], self.nodes_on(lost)
        for node in nodes:
            node.stop()
        self.boot_count += 1
        await asyncio.sleep(1)
        for node in nodes:
            if not (node in down or node.is_up or getattr(node, "is_destroyed", False)):
                node.start()
        return [it for it in nodes if it in down]

    def server_of(self, server_id: ServerId) -> SimServer:
        return self.servers[server_id[0] - 1]

    def holders(self, handle: ChunkHandle) -> list[SimServer]:
        return [it for it in self.servers if handle in it.replicas]

    def responsive(self) -> list[SimServer]:
        return [it for it in self.servers if it.is_up and not it.is_cut_off and it.hangs_until_s <= self.now]

    def readable_copies(self, handle: ChunkHandle) -> list[Copy]:
        return [copy for it in self.responsive() for copy in it.disk.copies(handle) if not copy.is_tail]

    def read(self, reader: SimServer, addresses: Iterable[str], handle: ChunkHandle, length: int) -> int:
        """Return the blocks that these servers can supply. The reader reports the corruption that it meets."""
        blocks = 0
        for server in (it for it in self.responsive() if it.address in addresses and self.links.can_call(reader, it)):
            for copy in server.disk.copies(handle):
                blocks |= 0 if copy.is_tail else copy.blocks_at(length)
            if handle in server.replicas:
                server.verify(handle)
        return blocks

    def loses_reply(self) -> bool:
        return bool(self.reply_loss_rate) and self.rng.random() < self.reply_loss_rate

    def loses_outcome(self) -> bool:
        return bool(self.outcome_loss_rate) and self.rng.random() < self.outcome_loss_rate

    # --- time

    @property
    def now(self) -> float:
        return self.loop.now_s

    def soon(self, delay_s: float, callback: Callable[[], object]) -> None:
        """Schedule a callback that belongs to no machine."""
        self.loop.call_later(delay_s, callback, context=Context())

    def spawn(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[None]:
        """Start the work of a client or an operator, which may be refused."""
        return self.watch(self.loop.create_task(work, context=Context()))

    def watch(self, task: asyncio.Task[Any]) -> asyncio.Task[Any]:
        """Have `step` raise any exception of a task except a `DfsError`."""

        def check(_: object) -> None:
            if isinstance(error := None if task.cancelled() else task.exception(), DfsError):
                self.trace("refused:", error.message)
            elif error is not None:
                self.loop.errors.append(error)

        task.add_done_callback(check, context=Context())
        return task

    async def step(self, seconds: float = 1) -> None:
        await asyncio.sleep(seconds)
        self._check_errors()

    async def settle(self, unfinished: Callable[[], object]) -> None:
        """Advance until `unfinished` returns nothing."""
        for _ in range(STEPS_MAX):
            await self.step()
            if not (left := unfinished()):
                return
        raise AssertionError(f"after {STEPS_MAX} s: {self.shown(left)}")

    def _check_errors(self) -> None:
        if self.loop.errors:
            raise self.loop.errors[0]
        assert not self.oracle.violations, self.oracle.violations[0]

    def check(self) -> None:
        self.oracle.files.check(self.replication, "in a periodic check")
        self._check_errors()
        assert unexpected() == self._unexpected, "a master has logged an unexpected exception"
        assert self.replication.state.fault is None, self.replication.state.fault
        self.replication.state.check_invariants()
        if self.leader is not None:
            self.master.healing.copies.check_invariants()

    # --- the record of a run

    def count(self, event: str, *details: object) -> None:
        self.events[event] += 1
        self.trace(event.upper(), *details)

    def trace(self, *items: object) -> None:
        self._digest.update(f"{self.now!r} {type(items[0]).__name__} {items[1:]}".encode())
        if self.is_traced:
            print(f"{self.now:8.3f}", *map(self.shown, items))

    def digest(self) -> str:
        """Return a checksum of everything that happened, and when."""
        return self._digest.hexdigest()

    def shown(self, item: object) -> str:
        if isinstance(item, bytes):
            names = (f"{it}/{item[0]}" for it in self.servers if it.server_id == item)
            return next(names, item[:4].hex())
        if isinstance(item, msgspec.Struct):
            return type(item).__name__ + self.shown(msgspec.structs.astuple(item))
        return f"({' '.join(map(self.shown, item))})" if isinstance(item, tuple | list) else str(item)
