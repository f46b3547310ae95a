"""The simulated environment in which the masters' real Raft code runs.

Real: the node, the engine with pysyncobj, the message filter, the transport, links with their handshake and MACs, the
journal, checkpoint files and the state machine. Virtual: time, random numbers, sockets and files. Because the
simulation has one thread, the journal's writer thread becomes delayed callbacks, and the checkpoint's forked child
becomes an immediate dump that is written later with the real functions.
"""

import contextlib
import queue
import random
import threading
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from dfs.errors import DfsError
from dfs.master.raft_state import MasterState
from dfs.master.state.checkpoint import checkpoint
from dfs.master.state.clients import sessions
from dfs.net.security.auth import ClusterKey
from dfs.raft import checksums, engine, link, membership, message_filter, node, reconfiguration, transport
from dfs.raft import log as raft_log
from dfs.raft.log import RaftLog
from dfs.raft.storage import checkpoint as raft_checkpoint
from dfs.raft.storage import identity, records
from dfs.raft.storage import journal as raft_journal
from dfs.raft.storage.checkpoint import CheckpointHead, CheckpointWriter, write_checkpoint
from dfs.raft.storage.journal import Journal
from dfs.raft.wire import AgeQuery, AgeReply, Ping, RaftMessage
from dfs.system import descriptors, files
from tests.support.doubles.virtual_disk import Files, VirtualDisk, VirtualOs
from tests.support.doubles.virtual_loop import Machine, MachineDied, VirtualLoop, current_machine
from tests.support.doubles.virtual_net import VirtualNet, VirtualTransport

RAFT_PORT = 7100
FAST_DISK_SHARE = 0.4  # share of the time during which the disk is fast enough for inline writes
SLOW_SYNC_S = 0.5  # mean duration of a journal write on a slow disk
HANG_POLL_S = 0.1  # a hang can end early
_NO_MACHINE = Context()  # for messages in transit, which belong to no machine
# Staleness queries are numbered per process, and rely on the link to keep those of different processes apart.
_NEVER_DUPLICATED = (Ping, AgeQuery, AgeReply)
_LIBRARY: Any = vars(engine)["library"]  # only dfs.raft.engine imports it
_LIBRARY_NODE: Any = engine.MasterHandle.__mro__[1]
WALL_START_MS = 1_700_000_000_000
KEY = ClusterKey.from_secret(b"a secret of thirty-two bytes, ok", "simulation")


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftLimits:
    """The limits of the Raft code, scaled down so that a run of a few seconds reaches them."""

    segment_size: int  # bytes
    slice_entries: int
    keep_entries: int
    checkpoint_entries: int
    piece_size: int  # bytes
    disk_delay_s: float  # typical latency of one batch
    election_timeout_s: tuple[float, float]
    backlog: int  # bytes


class MasterHost:
    """One computer, whose disk persists across restarts of its master. `process` is the current process.

    `name` identifies the master and `computer` the machine, since a replaced machine may run next to its replacement.
    `file` holds the Raft addresses in its cluster.ini, of which `listed` keeps only some; empty means all.
    """

    def __init__(self, world: RaftWorld, name: str, *, computer: str = "") -> None:
        self.name, self.computer = name, computer or name
        self.is_replaced = bool(computer)
        self.address = f"10.0.{int(self.is_replaced)}.{int(name[1:])}"
        self.rng = random.Random(f"{world.seed} {self.computer}")
        self.directory_count = 0  # incremented whenever the data directory is replaced
        self.use_disk(VirtualDisk(self.rng))
        self.listed: frozenset[str] = frozenset()
        self.file: dict[str, str] | None = None  # None: the masters with which the cluster started
        self.has_joined = False  # it has been seen as a member since it last lost its state
        self.highest_index = 0  # the highest log index that it has ever held
        self.wall_ahead_ms = 0
        self.slowness = self.rng.choice((0.2, 1.0, 1.0, 5.0))  # of the disk
        self.slow_until_s = self.hangs_until_s = 0.0  # faults of the disk, during which the event loop keeps running
        self.process: Incarnation | None = None
        self._world = world

    def use_disk(self, disk: VirtualDisk) -> None:
        """Replace the disk."""
        self.directory_count += 1
        self.disk = disk
        self.disk.on_power_cut = lambda: self.die(with_power=True)

    def put_back(self, files: Files) -> None:
        """Replace the data directory with a copy."""
        self.directory_count += 1
        self.disk.put_back(files)

    @property
    def is_disk_limping(self) -> bool:
        return self._world.loop.now_s < max(self.slow_until_s, self.hangs_until_s)

    @property
    def raft_address(self) -> str:
        return f"{self.address}:{RAFT_PORT}"

    @property
    def peers(self) -> dict[str, str]:
        """The Raft addresses in this host's cluster.ini."""
        own = {self.name: self.raft_address}
        others = (self._world.peers if self.file is None else self.file).items()
        return {name: address for name, address in others if not self.listed or name in self.listed} | own

    async def start(self) -> bool:
        """Start a master process; return False if it died during startup. Startup errors are raised."""
        world = self._world
        world.net.dark.discard(self.computer)
        machine = Machine(
            world.loop,
            self.computer,
            clock_rate=self.rng.choice((1.0, 1.0, self.rng.uniform(0.95, 1.05))),
            clock_start_s=self.rng.uniform(0, 1e6),
        )
        process = self.process = Incarnation(self, world, machine)
        try:
            await machine.spawn(process.log.start())
            process.is_started = machine.is_alive
        except MachineDied:
            assert self.process is not process
        except DfsError:
            self.die(with_power=False)
            raise
        return process.is_started

    def die(self, *, with_power: bool) -> None:
        """End the master process, by SIGKILL or by a power loss."""
        process, self.process = self.process, None
        if process is None:
            return
        if with_power:
            if process.writer is not None and process.writer.jobs and self.disk.operations_left > 0:
                process.writer.be_interrupted(self.rng)
            self._world.net.dark.add(self.computer)
        process.machine.kill()
        self._world.net.drop_machine(process.machine, silently=with_power)
        if with_power:
            self.disk.lose_power()
        self.disk.on_power_cut = lambda: self.die(with_power=True)
        self._world.on_death(self, with_power)

    def wall_ms(self) -> int:
        return WALL_START_MS + self.wall_ahead_ms + int(self._world.loop.time() * 1000)


class Incarnation:
    """One incarnation of a master process, plus what the invariant checker has observed of it."""

    def __init__(self, host: MasterHost, world: RaftWorld, machine: Machine) -> None:
        self.host, self.machine = host, machine
        self.is_started = False
        self.writer: VirtualWriter | None = None
        self.seen_commit = self.seen_applied = self.led_term = 0
        self.seen_sequence = -1
        self.seen_vote: tuple[int, str | None] = (0, None)
        self.new_ends: deque[tuple[int, int, int]] = deque()  # not yet on disk: journal record, log index, term
        self.new_votes: deque[tuple[int, int, str]] = deque()  # not yet on disk: journal record, term, candidate
        self.seen_terms: dict[int, int] = {}  # by log index
        self.state = MasterState()
        self._world = world
        self.log = RaftLog(
            name=host.name,
            peers=host.peers,
            data_dir=host.disk.root(),  # type: ignore[arg-type]  # a path on another disk
            key=KEY,
            machine=self.state,
            election_timeout_s=world.limits.election_timeout_s,
            fsync=True,
            on_leadership=lambda _leads: None,
            on_failure=self._fail,
        )

    @property
    def engine(self) -> engine.Engine:
        return self.log.node.engine

    def receive_duplicate(self, peer: str, message: RaftMessage) -> None:
        """Deliver a duplicated message the way the transport would."""
        message_filter.MessageFilter.received(self.log.node.filter, peer, message)
        self.log.node.messages_handled()

    def _fail(self, error: DfsError) -> None:
        """End the process after a fatal error, as `os._exit` does in a real master."""
        self._world.on_failure(self.host, error)
        self.host.die(with_power=False)
        raise MachineDied


class RaftWorld:
    """The hosts, network and clock of one run. Wrap all use of the Raft code in `installed()`."""

    def __init__(
        self, seed: int, size: int, limits: RaftLimits, *, net_delay_s: float, duplicate_rate: float = 0.0
    ) -> None:
        self.seed, self.limits, self.duplicate_rate = seed, limits, duplicate_rate
        self.loop = _NetLoop()  # type: ignore[abstract]  # the missing methods are unused
        self.net = VirtualNet(self.loop, random.Random(f"{seed} net"), delay_s=net_delay_s)
        self.loop.net = self.net
        names = [f"m{number}" for number in range(1, size + 1)]
        self.hosts = {name: MasterHost(self, name) for name in names}
        self.computers = dict(self.hosts)  # includes replaced machines
        self.peers = {name: f"{host.address}:{RAFT_PORT}" for name, host in self.hosts.items()}
        for host in self.hosts.values():
            self.net.name_host(host.address, host.name)
        self.on_failure: Callable[[MasterHost, DfsError], None] = lambda _host, _error: None
        self.on_death: Callable[[MasterHost, bool], None] = lambda _host, _with_power: None
        self.synced_s = 0.0  # the clock by which journals measure their syncs; only `_JournalOs` advances it
        self.waited_s = 0.0  # for how long the journal write that is now being performed has waited for its disk
        self._rng = random.Random(f"{seed} outside")
        self._echo_rng = random.Random(f"{seed} echo")

    def add_host(self, name: str) -> MasterHost:
        host = self.hosts[name] = self.computers[name] = MasterHost(self, name)
        self.net.name_host(host.address, name)
        return host

    def move(self, host: MasterHost) -> None:
        """Give a stopped host an address that it has never had."""
        host.address = f"10.{int(host.address.split('.')[1]) + 1}.0.{host.name[1:]}"
        self.net.name_host(host.address, host.name)

    def switch_on_replaced(self, name: str, disk: VirtualDisk) -> MasterHost:
        """Return a master's replaced machine with its old disk, as a separate computer with its own address."""
        computer = f"old {name}"
        host = self.computers.get(computer) or MasterHost(self, name, computer=computer)
        self.computers[computer] = host
        self.net.name_host(host.address, computer)
        host.use_disk(disk)
        return host

    def process_of(self, machine: Machine) -> Incarnation | None:
        host = self.computers.get(machine.name)
        process = host.process if host is not None else None
        return process if process is not None and process.machine is machine else None

    def rng_of(self, machine: Machine | None) -> random.Random:
        return self._rng if machine is None else self.computers[machine.name].rng

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Patch the Raft modules to use the virtual environment for the duration of a run."""
        changes = self._patches()
        before = [(owner, name, getattr(owner, name)) for owner, name, _ in changes]
        try:
            for owner, name, value in changes:
                setattr(owner, name, value)
            yield
        finally:
            for owner, name, value in before:
                setattr(owner, name, value)
            VirtualOs.forget()

    def _patches(self) -> list[tuple[Any, str, Any]]:
        limits = self.limits
        time = SimpleNamespace(monotonic=self._monotonic)
        system = VirtualOs(self.rng_of)
        journal_time = SimpleNamespace(monotonic=self._monotonic, perf_counter=lambda: self.synced_s)

        def uniform() -> float:
            return self.rng_of(current_machine()).random()

        return [
            (node, "time", time),
            (raft_log, "time", time),
            (reconfiguration, "time", time),
            (raft_log, "boot_s", self._boot_s),
            (node, "os", system),
            (node, "fcntl", SimpleNamespace(flock=lambda *_: None, LOCK_EX=0, LOCK_NB=0)),
            (node, "Journal", self._make_journal),
            (node, "keep_superseded", lambda directory, **_: directory),  # no master reads the copy
            (checksums, "time", time),
            (node, "MessageFilter", self._make_filter),
            (node, "CHECKPOINT_ENTRIES", limits.checkpoint_entries),
            (engine, "time", time),
            (raft_checkpoint, "CheckpointWriter", self._make_checkpoint_writer),
            (engine, "MasterHandle", _Node),
            (engine, "KEEP_ENTRIES", limits.keep_entries),
            (engine, "BACKLOG_HIGH", limits.backlog),
            (engine, "BACKLOG_LOW", min(engine.BACKLOG_LOW, limits.backlog // 2)),
            (engine, "CHECKPOINT_BACKLOG", min(engine.CHECKPOINT_BACKLOG, limits.backlog)),
            (_LIBRARY, "monotonicTime", self._monotonic),
            (_LIBRARY, "random", SimpleNamespace(random=uniform)),
            (message_filter, "time", time),
            (link, "time", time),
            (link, "os", system),
            (transport, "time", time),
            (transport, "random_fraction", uniform),
            (membership, "os", system),
            (raft_journal, "os", _JournalOs(self)),
            (raft_journal, "time", journal_time),
            (files, "os", system),
            (descriptors, "os", system),
            (identity, "os", system),
            (records, "file_handle", system.file_handle),
            (raft_journal, "threading", SimpleNamespace(Thread=_InstantThread, Lock=threading.Lock)),
            (raft_journal, "SLICE_ENTRIES_MAX", limits.slice_entries),
            (raft_checkpoint, "os", system),
            (raft_checkpoint, "time", time),
            (raft_checkpoint, "PIECE_SIZE", limits.piece_size),
            (checkpoint, "PIECE_SIZE", limits.piece_size),  # small pieces make a load take many turns
            (sessions, "SESSION_ROW_SIZE", limits.piece_size),
        ]

    def _monotonic(self) -> float:
        machine = current_machine()
        return self.loop.now_s if machine is None else machine.monotonic()

    def _boot_s(self) -> float:
        machine = current_machine()
        return self.loop.now_s if machine is None else machine.boot_s()

    def _make_journal(self, directory: Any, *, name: str, fsync: bool) -> Journal:
        machine = current_machine()
        assert machine is not None
        journal = _VirtualJournal(directory, name=name, fsync=fsync, segment_size=self.limits.segment_size)
        process = self.process_of(machine)
        assert process is not None
        journal.virtual_writer = process.writer = VirtualWriter(self, machine, journal)
        journal.pace_rng = random.Random(f"{self.seed} {machine.name} {self.loop.now_s}")
        return journal

    def _make_filter(self, *arguments: Any) -> message_filter.MessageFilter:
        machine = current_machine()
        assert machine is not None
        filter_ = _DuplicatingFilter(*arguments)
        filter_.world, filter_.host = self, self.computers[machine.name]
        return filter_

    def duplicate_later(self, peer: str, host: MasterHost, message: RaftMessage) -> None:
        """Occasionally schedule a second delivery of a message, to whichever process the host runs by then."""
        if self._echo_rng.random() < self.duplicate_rate and not isinstance(message, _NEVER_DUPLICATED):
            delay_s = self._echo_rng.choice((0.01, 0.1, 0.5, 1.5)) * self._echo_rng.random()
            directory_count = self.hosts[peer].directory_count
            self.loop.call_later(delay_s, self._echo, peer, directory_count, host, message, context=_NO_MACHINE)

    def _echo(self, peer: str, directory_count: int, host: MasterHost, message: RaftMessage) -> None:
        process = host.process
        if directory_count != self.hosts[peer].directory_count:
            return  # the join protocol assumes that no message from the sender's previous disk is in transit
        if self.duplicate_rate and process is not None and process.is_started and self.net.is_open(peer, host.computer):
            self.loop.call_soon(process.receive_duplicate, peer, message, context=process.machine.context.copy())

    def _make_checkpoint_writer(self, directory: raft_checkpoint.CheckpointDirectory) -> CheckpointWriter:
        return _VirtualCheckpointWriter(self, directory)


class _DuplicatingFilter(message_filter.MessageFilter):
    """A message filter that receives some messages a second time, late and out of order.

    Real links cannot do this, because the MAC covers each frame's counter, but Raft's safety must not depend on that.
    """

    world: RaftWorld
    host: MasterHost

    def received(self, peer: str, message: RaftMessage) -> None:
        self.world.duplicate_later(peer, self.host, message)
        super().received(peer, message)


class _NetLoop(VirtualLoop):
    """A virtual loop with asyncio's `create_server` and `create_connection`."""

    net: VirtualNet

    async def create_server(  # type: ignore[override]  # the one form that is used
        self, make_protocol: Callable[[], Any], host: str, port: int
    ) -> Any:
        return self.net.listen((host, port), make_protocol)

    async def create_connection(  # type: ignore[override]  # the one form that is used
        self, make_protocol: Callable[[], Any], host: str, port: int
    ) -> tuple[VirtualTransport, Any]:
        return await self.net.connect((host, port), make_protocol)


class _Node(_LIBRARY_NODE):  # type: ignore[misc]  # the library has no types
    """A node with a deterministic hash, because the library iterates over sets of nodes."""

    def __init__(self, id: Any, **rest: Any) -> None:  # noqa: A002 - the library's name
        super().__init__(id, **rest)
        self._hash = zlib.crc32(str(id).encode())

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return bool(super().__eq__(other))


class _InstantThread:
    """A fake thread that runs its target synchronously in `start`."""

    def __init__(self, *, target: Callable[[], None], name: str, daemon: bool) -> None:
        del name, daemon
        self._target = target

    def start(self) -> None:
        self._target()

    def join(self) -> None:
        """Do nothing: the target has already finished."""


class _JournalOs(VirtualOs):
    """A simulated write waits first and is then performed at once. This attributes the wait to its fdatasync."""

    def __init__(self, world: RaftWorld) -> None:
        super().__init__(world.rng_of)
        self._world = world

    def fdatasync(self, descriptor: int) -> None:
        self._world.synced_s += self._world.waited_s
        super().fdatasync(descriptor)


class _VirtualJournal(Journal):
    """A journal with a simulated writer thread, on a disk that is sometimes fast enough for inline writes."""

    virtual_writer: VirtualWriter
    pace_rng: random.Random
    _quick_left = 0  # reads of `is_disk_fast` until its value is chosen again
    _is_quick_now = False

    @property
    def is_disk_fast(self) -> bool:
        if self.virtual_writer.is_limping:
            return False
        if not self._quick_left:
            self._is_quick_now = self.pace_rng.random() < FAST_DISK_SHARE
            self._quick_left = self.pace_rng.randint(1, 200)
        self._quick_left -= 1
        return self._is_quick_now

    def _write_inline(self, batch: Any) -> bool:
        """Write inline, and pause the machine for the duration of the disk latency."""
        is_done = super()._write_inline(batch)
        if is_done:
            self.virtual_writer.hold_up()
        return is_done

    def attach(
        self, post: raft_journal.Post, on_durable: Callable[[], None], on_failure: Callable[[DfsError], None]
    ) -> None:
        self._post, self._on_durable, self._on_failure = post, on_durable, on_failure
        self._queue = self.virtual_writer  # type: ignore[assignment]  # it is both the queue and the thread
        self._writer = self.virtual_writer  # type: ignore[assignment]


class VirtualWriter:
    """The journal's queue and writer thread, which runs the journal's real write step after a disk delay.

    The journal's own measurements see only the delays of a slow or hanging disk.
    """

    def __init__(self, world: RaftWorld, machine: Machine, journal: Journal) -> None:
        self.jobs: deque[Any] = deque()
        self._world, self._machine, self._journal = world, machine, journal
        self._timer: Any = None
        self._is_broken = False
        self._is_waiting = False  # a write is in progress on a slow or hanging disk
        self._is_marking = False  # that write is a MARK, which began when the queue was empty

    @property
    def is_limping(self) -> bool:
        return self._is_waiting or self._host.is_disk_limping

    @property
    def _host(self) -> MasterHost:
        return self._world.computers[self._machine.name]

    def put(self, job: Any) -> None:
        self.jobs.append(job)
        if len(self.jobs) == 1 and not self._is_waiting:
            self._work_after(self._delay_s())

    def get(self, timeout: float | None = None) -> Any:
        del timeout
        is_marking, self._is_marking = self._is_marking, False
        if is_marking or not self.jobs:
            raise queue.Empty
        return self.jobs.popleft()

    def join(self) -> None:
        """Run all remaining jobs immediately."""
        while self.jobs and not self._is_broken:
            self._step()

    def hold_up(self) -> None:
        """Pause the machine for one disk latency."""
        machine = self._machine
        if not machine.is_paused:
            machine.pause()
            self._world.loop.call_later(self._delay_s(), machine.resume, context=_NO_MACHINE)

    def be_interrupted(self, rng: random.Random) -> None:
        """Simulate a power loss during the current job by running only its first few operations."""
        disk = self._host.disk
        disk.on_power_cut = lambda: None
        disk.operations_left = rng.randint(0, 3)
        with contextlib.suppress(MachineDied):
            self._machine.run(self._step)

    def _delay_s(self) -> float:
        host = self._host
        rng = host.rng
        slow = host.slowness * (20.0 if rng.random() < 0.02 else 1.0)
        return self._world.limits.disk_delay_s * slow * (0.5 + rng.random())

    def _work_after(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._world.loop.call_later(delay_s, self._work, context=self._machine.context.copy())

    def _work(self) -> None:
        host, now_s = self._host, self._world.loop.now_s
        is_write = not isinstance(self.jobs[0], raft_journal._MarkDue) if self.jobs else self._journal._needs_mark
        if is_write and host.is_disk_limping:
            self._is_waiting, self._is_marking = True, not self.jobs
            self._journal._progress_s, self._journal._is_working = self._machine.monotonic(), True
            sync_s = SLOW_SYNC_S * host.rng.uniform(0.8, 1.2) if now_s < host.slow_until_s else 0.0
            self._world.loop.call_later(sync_s, self._wait_for_disk, now_s)
        else:
            self._complete()

    def _wait_for_disk(self, began_s: float) -> None:
        world = self._world
        if world.loop.now_s < self._host.hangs_until_s:
            world.loop.call_later(HANG_POLL_S, self._wait_for_disk, began_s)
            return
        self._is_waiting, world.waited_s = False, world.loop.now_s - began_s
        try:
            self._complete()
        finally:
            world.waited_s = 0.0

    def _complete(self) -> None:
        self._step()
        if self._is_broken:
            return
        if self.jobs:
            self._work_after(self._delay_s())
        elif self._journal._needs_mark:
            self._work_after(raft_journal._MARK_DELAY_S)

    def _step(self) -> None:
        """Run one iteration of the writer thread's loop."""
        journal = self._journal
        try:
            journal._write_next()
        except OSError as error:
            self._is_broken = True
            doing = "writing the Raft journal"
            journal._report(journal._failed, raft_journal.disk_error(error, journal.directory, doing))


class _VirtualCheckpointWriter(CheckpointWriter):
    """A checkpoint writer that captures the state immediately, like a fork, and writes it after a delay."""

    def __init__(self, world: RaftWorld, directory: raft_checkpoint.CheckpointDirectory) -> None:
        super().__init__(directory)
        self._world = world
        self._status: int | None = None
        self._attempt = 0

    def start(self, head: CheckpointHead, dump: Callable[[], Iterator[bytes]]) -> None:
        assert not self._child, "a checkpoint is already being written"
        self._attempt += 1
        self.index, self._child, self._status = head.index, 1, None
        rng = self._world.rng_of(current_machine())
        self._world.loop.call_later(rng.random() * 0.2, self._write, self._attempt, head, list(dump()))

    def _write(self, attempt: int, head: CheckpointHead, pieces: list[bytes]) -> None:
        if attempt != self._attempt or not self._child:
            return
        if self._world.loop.now_s < self._world.computers[current_machine().name].hangs_until_s:
            self._world.loop.call_later(HANG_POLL_S, self._write, attempt, head, pieces)
            return
        draft = self._draft(head.index)
        try:
            write_checkpoint(draft, head, pieces, fsync=self._directory.fsync)
            self._directory.publish(draft, head.index)
            self._status = 0
        except OSError as error:
            self._status = error.errno

    def poll(self) -> bool | None:
        if not self._child or self._status is None:
            return None
        self._child = 0
        return not self._status

    def stop(self) -> None:
        child, self._child = self._child, 0
        if child:
            self._draft(self.index).unlink(missing_ok=True)
