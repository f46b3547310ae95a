"""The crash-point harness: interrupts a client operation at each step, collects garbage and checks the result.

A step is one message sent by the client. The client, master services, state machine and chunk servers are the real
ones, running in an in-memory cluster, and the real background tasks and heartbeats collect the garbage. An
uninterrupted run counts the steps, so a newly listed operation is covered at every step automatically.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

from dfs.chunk.heartbeat import ClusterFacts, DeletionOrders, Heartbeats, LeaderConnection, ServerRegistration
from dfs.chunk.replication.replicator import Replicator
from dfs.chunk.tails.service import TailReports
from dfs.client import DfsClient, core
from dfs.client.rpc.connections import ChannelPool
from dfs.errors import ConnectionFailed, DfsError
from dfs.master.raft_state import MasterState
from dfs.master.state.queries.space import space_status
from dfs.net.blocking.channel import Channel
from dfs.net.messages import Message, Mutation
from dfs.net.parts import Kind, ScrubStatus
from dfs.runtime.clock import SYSTEM_CLOCK, Clock, Deadline
from tests.support.in_process.cluster import MemoryChunkServer, MemoryCluster
from tests.support.in_process.masters import GENERAL_TASKS, tasks_of

DAY_S = 25 * 3600.0  # longer than any garbage retention period
HOUR_S = 3600.0
SWEEPS_MAX = 12  # garbage collection rounds before a leak is reported
TIMEOUT_S = 20.0
EFFECT_WAIT_S = 1.0  # wait for a reply that will be dropped, so that the request has taken effect
CHUNK_SIZE = 64 * 1024
RECORD_SIZE = CHUNK_SIZE // 4

Tree = dict[str, bytes]


class Fault(Enum):
    """The fault injected at a step."""

    DIES_BEFORE = "the client dies before sending"
    DIES_AFTER = "the client dies after sending"
    ANSWER_LOST = "the reply is lost"
    SERVER_RESTARTS = "a chunk server restarts"
    LEADER_CHANGES = "the leader changes"


class ClientDiedError(Exception):
    """Simulates the death of the client process: no further request is sent or retried."""


class ShiftedClock:
    """The system clock plus an offset that the test controls."""

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def monotonic(self) -> float:
        return SYSTEM_CLOCK.monotonic() + self.ahead_s

    def wall_ms(self) -> int:
        return SYSTEM_CLOCK.wall_ms() + round(self.ahead_s * 1000)


class Steps:
    """Counts the steps of a client and injects the fault at one of them. Thread-safe."""

    def __init__(
        self, step: int = -1, fault: Fault | None = None, world: Callable[[Fault], None] | None = None
    ) -> None:
        self.count = 0
        self._step, self._fault, self._world = step, fault, world
        self.is_dead = False
        self._lock = threading.Lock()

    def send(self, channel: Channel, send: Callable[[], None]) -> bool:
        """Send a message, and return whether its reply must be dropped."""
        with self._lock:
            is_now = self.count == self._step
            self.count += 1
        self.check_alive()
        if not is_now or self._fault is None:
            send()
            return False
        if self._fault is Fault.DIES_BEFORE:
            self._die(channel)
        if self._world is not None and self._fault in (Fault.SERVER_RESTARTS, Fault.LEADER_CHANGES):
            self._world(self._fault)
        send()
        if self._fault is Fault.DIES_AFTER:
            self.is_dead = True  # raised when the client waits for the reply, or at the next step
        return self._fault is Fault.ANSWER_LOST

    def _die(self, channel: Channel) -> None:
        self.is_dead = True
        channel.close()
        self.check_alive()

    def check_alive(self) -> None:
        if self.is_dead:
            raise ClientDiedError("the client is dead")


class _SteppedChannel:
    """A client channel that counts every message as a step."""

    def __init__(self, channel: Channel, steps: Steps) -> None:
        self._channel, self._steps = channel, steps
        self._is_answer_lost = False
        self._is_answered = False
        self._has_mutation = False  # whose reply has not been received

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    @property
    def unwrapped(self) -> Channel:
        return self._channel

    def send(self, *args: Any, **kwargs: Any) -> None:
        if self._steps.send(self._channel, lambda: self._channel.send(*args, **kwargs)):
            self._is_answer_lost = True
        self._has_mutation = isinstance(args[0], Mutation)

    def close(self) -> None:
        """Let a mutation finish if the client has died on another channel, so that it does not race with the checks."""
        if self._has_mutation and self._steps.is_dead:
            self._wait_for_effect(Deadline.after(TIMEOUT_S))
        self._channel.close()

    def wait_readable(self, deadline: Deadline) -> bool:
        """Return at once if `receive` will raise. The reply that `ask` has dropped would never arrive."""
        return self._is_answer_lost or self._steps.is_dead or self._channel.wait_readable(deadline)

    def receive(self, deadline: Deadline) -> Any:
        self._check(deadline)
        self._has_mutation = False
        return self._channel.receive(deadline)

    def call(self, message: Message, deadline: Deadline) -> Message:
        """Wrap `Channel.call`, with fault injection at both the send and the receive."""
        answer: list[Message] = []
        is_lost = self._steps.send(self._channel, lambda: answer.append(self._channel.call(message, deadline)))
        self._is_answer_lost = self._is_answer_lost or is_lost
        self._check(deadline)
        return answer[0]

    def ask(self, *args: Any, **kwargs: Any) -> Any:
        """Wrap `Channel.ask`. For a dropped reply, return None so that the caller's `receive` raises the error."""
        answer: list[Any] = []
        is_lost = self._steps.send(self._channel, lambda: answer.append(self._channel.ask(*args, **kwargs)))
        self._is_answer_lost, self._is_answered = self._is_answer_lost or is_lost, answer[0] is not None
        self._has_mutation = isinstance(args[0], Mutation) and not self._is_answered
        return None if self._is_answer_lost or self._steps.is_dead else answer[0]

    def _wait_for_effect(self, deadline: Deadline) -> None:
        if self._has_mutation:
            self._channel.wait_readable(Deadline.after(TIMEOUT_S))
        elif not self._is_answered:
            self._channel.wait_readable(deadline.no_later_than(EFFECT_WAIT_S))
        self._has_mutation = False
        self._channel.close()

    def _check(self, deadline: Deadline) -> None:
        if self._is_answer_lost:
            self._wait_for_effect(deadline)  # let the request take effect first
            raise ConnectionFailed("the reply was lost", address=self._channel.address)
        try:
            self._steps.check_alive()
        except ClientDiedError:
            self._wait_for_effect(deadline)
            raise


@contextmanager
def stepped_client(cluster: MemoryCluster, steps: Steps) -> Iterator[DfsClient]:
    """Yield a client whose messages are steps."""

    class SteppedPool(ChannelPool):
        def take(self, address: str, deadline: Deadline, *, bulk: bool = False, verify=None) -> Any:
            channel: Any = super().take(address, deadline, bulk=bulk, verify=verify)
            return channel if isinstance(channel, _SteppedChannel) else _SteppedChannel(channel, steps)

        def take_idle(self, address: str, *, bulk: bool = False) -> Any:
            steps.check_alive()
            channel = super().take_idle(address, bulk=bulk)
            return None if channel is None else _SteppedChannel(channel, steps)

        def give(self, address: str, channel: Any, *, bulk: bool = False) -> None:
            super().give(address, channel.unwrapped, bulk=bulk)

        def find_route(self, *_arguments: object) -> bool:
            return False  # it runs in a thread, whose messages would be no deterministic steps

    module_globals = vars(core)
    before, module_globals["ChannelPool"] = module_globals["ChannelPool"], SteppedPool
    try:
        client = cluster.client(timeout_s=TIMEOUT_S, parallel=1)
    finally:
        module_globals["ChannelPool"] = before
    with client:
        yield client


class Scope(Enum):
    """The unit of atomicity of an operation."""

    ALL = "the whole operation"
    FILE = "each file"
    RECORD = "each appended record of RECORD_SIZE bytes"


@dataclass(frozen=True, slots=True)
class Operation:
    """An operation under test: `prepare` sets up a directory, and `act` runs the operation in it.

    `scope` is the unit that must change atomically. `acknowledged` returns the bytes of records acknowledged to the
    last `act`.
    """

    prepare: Callable[[DfsClient, str], None]
    act: Callable[[DfsClient, str], object]
    scope: Scope = Scope.ALL
    acknowledged: Callable[[], int] = lambda: 0


class CrashWorld:
    """An in-memory cluster whose garbage collection is driven explicitly by the test."""

    def __init__(self, directory: Path, *, is_on_disk: bool = False) -> None:
        self.clock = ShiftedClock()
        self.cluster = MemoryCluster(
            directory, masters=2, chunk_servers=4, chunk_size=CHUNK_SIZE, clock=self.clock, is_on_disk=is_on_disk
        )
        self._restarts = 0

    def close(self) -> None:
        self.cluster.close()

    def disturb(self, fault: Fault) -> None:
        """Restart the next chunk server in round-robin order, or change the leader."""
        if fault is Fault.LEADER_CHANGES:
            self.lead_other()
            return
        self._restart(self.cluster.chunk_servers[self._restarts % len(self.cluster.chunk_servers)])
        self._restarts += 1

    @staticmethod
    def _restart(server: MemoryChunkServer) -> None:
        server.stop()
        server.start()

    @property
    def leader(self) -> Any:
        return self.cluster.master(self.cluster.group.leader or "m1")

    def lead_other(self) -> None:
        """Transfer leadership to the other master."""
        self.cluster.lead("m2" if self.leader.name == "m1" else "m1")

    # --- garbage --------------------------------------------------------------------------------------------

    def collect(self) -> None:
        """Advance the clock and run the background tasks until all garbage is collected; fail if any remains."""
        left: list[str] = []
        for sweep in range(SWEEPS_MAX):
            self.clock.ahead_s += DAY_S if sweep == 0 else HOUR_S
            self._sweep()
            left = self.leaks()
            if not left:
                break
        assert not left, f"leaks remain after {SWEEPS_MAX} sweeps: {'; '.join(left[:5])}"
        for master in self.cluster.masters:
            self.cluster.run(self._check_space_usage(master.state))

    def _sweep(self) -> None:
        servers = [_ServerTasks(self.cluster, server, self.clock) for server in self.cluster.chunk_servers]
        for tasks in servers:
            tasks.beat()
        for task in tasks_of(self.leader, *GENERAL_TASKS, "tails", "writers", "repair"):
            self.cluster.run(task.run_once())
        for tasks in servers:
            tasks.beat()
            tasks.close()

    async def _check_space_usage(self, state: MasterState) -> None:
        """Assert that the usage reported by `dfs df` matches what the chunk servers store."""
        state.check_invariants()
        space = space_status(state.parts, None)
        held = [
            server.store.replica(handle) for server in self.cluster.chunk_servers for handle in server.store.handles()
        ]
        stored_size = sum(replica.length for replica in held if replica is not None)
        counted = (space.chunk_stored_size, space.garbage_count, space.garbage_stored_size)
        assert counted == (stored_size, 0, 0), f"the master reports {space}, but {stored_size} bytes are stored"

    def leaks(self) -> list[str]:
        """Describe the chunks and tails that still exist although no file, snapshot or trash entry needs them."""
        state, found = self.leader.state, []
        if state.parts.chunks.garbage_handles():
            found.append(f"{len(state.parts.chunks.garbage_handles())} chunks are garbage")
        if state.parts.tails.all():
            found.append(f"{len(state.parts.tails.all())} tails are open")
        for server in self.cluster.chunk_servers:
            for handle in server.store.handles():
                chunk = state.parts.chunks.view(handle)
                if chunk is None or server.store.server_id not in chunk.servers:
                    found.append(f"{server.name} holds chunk {handle.hex()}, which no file references")
            found += [f"{server.name} holds tail {tail.handle.hex()}" for tail in server.service.tails.held()]
        return found


class _ServerTasks:
    """Runs the heartbeats, deletions, copies and tail reports of one chunk server step by step."""

    def __init__(self, cluster: MemoryCluster, server: MemoryChunkServer, clock: Clock) -> None:
        masters = [master.address for master in cluster.config.masters]
        self._orders = DeletionOrders(server.store, server.store.delete_all)
        self._leader = LeaderConnection(masters, cluster.key)
        self._replicator = Replicator(server.store, cluster.key, server.address)
        self._heartbeats = Heartbeats(
            store=server.store,
            leader=self._leader,
            orders=self._orders,
            replicator=self._replicator,
            card=ServerRegistration(server.name, server.address, "default", os.urandom(16)),
            cluster=ClusterFacts(),
            interval_s=HOUR_S,
            active_streams=lambda: 0,
            disk_wait_ms=lambda: 0,
            scrub=ScrubStatus,
            clock=clock,
        )
        self._tails = TailReports(server.service.tails, server.store.server_id, masters, cluster.key)

    def beat(self) -> None:
        self._heartbeats.beat()
        self._orders.run_once()
        self._replicator.run_once()
        self._heartbeats.beat()
        self._tails.report()

    def close(self) -> None:
        self._replicator.close()
        self._leader.close()
        self._tails.close()


# --- inspection ---------------------------------------------------------------------------------------------------


def visible_state(client: DfsClient, directory: str) -> Tree:
    """Return the user-visible state of a directory: files, subdirectories, snapshots and trash entries."""
    found = _content(client, directory)
    for snapshot in client.snapshots.list(directory):
        name = f".snapshot/{snapshot.name}"
        found[name] = b"snapshot"
        found |= {f"{name}/{path}": data for path, data in _content(client, f"{directory}/{name}").items()}
    for entry in client.list_trash():
        if entry.path.startswith(directory + "/"):
            found[f"trash:{entry.path[len(directory) :]}"] = b"%d" % entry.size
    return found


def _content(client: DfsClient, directory: str) -> Tree:
    found: Tree = {}
    for path, status in client.walk(directory):
        name = path[len(directory) + 1 :]
        found[name] = b"".join(client.read(path)) if status.kind is Kind.FILE else b"directory"
        found[f"{name} replication"] = b"%d" % status.replication
        found[f"{name} attributes"] = repr((status.mode, status.uid, status.gid, status.link)).encode()
    return found


def check_quota_usage(client: DfsClient, directory: str) -> None:
    """Assert that the quota usage of a directory matches its content exactly."""
    quota = next(quota for quota in client.quotas.effective(directory) if quota.path == directory)
    names = stored_size = 0
    for _, status in client.walk(directory):
        names += 1
        stored_size += status.size * status.replication if status.kind is Kind.FILE and not status.link else 0
    assert (quota.names_used, quota.stored_size_used) == (names, stored_size), (
        f"{quota} should count {names} names and {stored_size} bytes"
    )


# --- one operation ------------------------------------------------------------------------------------------------


class CrashPoints:
    """Runs one operation with a fault at each step, checks each result and collects the garbage of all runs."""

    def __init__(self, world: CrashWorld, name: str, operation: Operation) -> None:
        self._world, self._name, self._operation = world, name, operation
        self._count = 0
        self._seen: dict[str, tuple[Tree, str]] = {}  # directory -> its state and a description of the fault
        with world.cluster.client(timeout_s=TIMEOUT_S) as client:
            directory = self._ready(client)
            self._before = visible_state(client, directory)
            steps = Steps()
            with stepped_client(world.cluster, steps) as acting:
                operation.act(acting, directory)
            self._after = visible_state(client, directory)
        assert steps.count, f"{name} sends no messages"
        assert self._after != self._before, f"{name} has no visible effect"
        self.steps = steps.count

    def _ready(self, client: DfsClient) -> str:
        self._count += 1
        directory = f"/{self._name}-{self._count}"
        client.make_directory(directory)
        client.quotas.set(directory, names=1000, stored_size=1 << 40)
        self._operation.prepare(client, directory)
        return directory

    def run(self, fault: Fault, step: int, *, collects: bool = False) -> None:
        """Inject a fault at one step, and raise AssertionError if a guarantee is violated.

        With `collects`, also collect garbage and check again. Otherwise a later `collect` does so for all runs.
        """
        where = f"{self._name}, step {step} of {self.steps}: {fault.value}"
        with self._world.cluster.client(timeout_s=TIMEOUT_S) as client:
            directory = self._ready(client)
            steps = Steps(step, fault, self._world.disturb)
            error: DfsError | None = None
            try:
                with stepped_client(self._world.cluster, steps) as acting:
                    self._operation.act(acting, directory)
            except DfsError as raised:
                error = raised
            except ClientDiedError:
                pass
            seen = visible_state(client, directory)
            self._check_result(seen, error, steps.is_dead, where)
            check_quota_usage(client, directory)
            self._seen[directory] = (seen, where)
        if collects:
            self.collect()

    def collect(self) -> None:
        """Collect all garbage, and check that the visible state of every earlier run is unchanged."""
        self._world.collect()
        with self._world.cluster.client(timeout_s=TIMEOUT_S) as client:
            for directory, (seen, where) in self._seen.items():
                now = visible_state(client, directory)
                assert now == seen, f"{where}: garbage collection changed: {_difference(now, seen)}"
                check_quota_usage(client, directory)
                self._remove(client, directory)
            self._seen.clear()
        self._world.collect()  # removing the directories must leak nothing either

    def _remove(self, client: DfsClient, directory: str) -> None:
        for snapshot in list(client.snapshots.list(directory)):
            client.snapshots.remove(directory, snapshot.name)
        for entry in list(client.list_trash()):
            if entry.path.startswith(directory + "/"):
                client.empty_trash(entry.trash_id)
        client.delete(directory, recursive=True, skip_trash=True)

    def _check_result(self, seen: Tree, error: DfsError | None, is_dead: bool, where: str) -> None:
        if error is None and not is_dead:
            assert seen == self._after, f"{where}: acknowledged changes are missing: {_difference(seen, self._after)}"
            return
        if self._operation.scope is Scope.ALL:
            assert seen in (self._before, self._after), (
                f"{where}: partial result visible: {_difference(seen, self._after)}"
            )
        for path in seen.keys() | self._before.keys() | self._after.keys():
            before, after, now = (tree.get(path) for tree in (self._before, self._after, seen))
            if self._operation.scope is Scope.RECORD and before and after and now and before != after:
                assert _is_between(before, now, after), f"{where}: {path} ends in a partial or unknown record"
                least = len(before) + self._operation.acknowledged()
                assert len(now) >= least, f"{where}: {path} has {len(now)} bytes, {least} were acknowledged"
            else:
                assert now in (before, after), f"{where}: {path} matches neither the old nor the new state"
        is_whole = self._operation.scope is Scope.ALL  # otherwise some of the files or records may exist
        if error is not None and is_whole and not is_dead and not error.may_have_happened:
            assert seen == self._before, (
                f"{where}: the operation failed definitively but had an effect ({error.message})"
            )


def _is_between(before: bytes, now: bytes, after: bytes) -> bool:
    """Return whether `now` is `before` plus a whole number of the records in `after`."""
    return now.startswith(before) and after.startswith(now) and (len(now) - len(before)) % RECORD_SIZE == 0


def _difference(seen: Tree, wanted: Tree) -> str:
    return ", ".join(sorted(path for path in seen.keys() | wanted.keys() if seen.get(path) != wanted.get(path)))
