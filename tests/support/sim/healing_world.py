"""Randomized healing simulation: file churn, server outages, disk loss, leader changes and delayed orders.

A failing seed replays exactly: `python -m tests.support.sim.healing_world 17 18`.

The masters are real and the chunk servers are fakes with known contents, against which the chunk map is checked.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Iterable
from random import Random
from unittest.mock import patch

import msgspec

from dfs.errors import DfsError
from dfs.feature_level import LEVEL
from dfs.ids import ID_SIZE, ChunkHandle, ServerId, SessionId
from dfs.master.state.commands import RaiseLevel
from dfs.net.messages import (
    Allocate,
    AllocateReply,
    ChunkReportReply,
    CommitFile,
    DecommissionServer,
    Delete,
    RemoveServer,
    SetMaintenance,
    SetReplication,
)
from dfs.net.parts import CallId, CopyFailure, CopyReplica, DeleteReplica, NewChunk, NewExtent, ReplicaReport
from tests.support.in_process.healing import QUICK
from tests.support.in_process.masters import HEALING_TASKS, FakeChunkServer, MasterTrio, tasks_of

SERVERS = 6
RACKS = 3
SIZE = 1000  # bytes of each chunk
STEPS = 150  # simulated seconds per seed
NO_CALL = CallId(SessionId(b""), 0, 0)  # placeholder until the put commits
QUIET_STEPS_MAX = 200  # seconds without faults within which the cluster must heal


class LateServer(FakeChunkServer):
    """A chunk server that executes orders after a random delay and may lose heartbeat replies."""

    def __init__(self, world: HealingWorld, number: int) -> None:
        super().__init__(world.trio, number, rack=f"r{number % RACKS}")
        self._world = world
        self.is_up = True
        self.began(self.incarnation)

    def began(self, incarnation: bytes) -> None:
        """Restart the server. Unreported changes are dropped; the full report covers them."""
        self.is_up, self.incarnation = True, incarnation
        self._changed: dict[ChunkHandle, ReplicaReport | None] = {}
        self._failures: list[CopyFailure] = []
        self._to_copy: dict[ChunkHandle, CopyReplica] = {}
        self._to_delete: dict[ChunkHandle, None] = {}

    def wipe(self) -> None:
        """Restart with empty disks, as a new server ID at the same address."""
        self.server_id = ServerId(self._world.rng.randbytes(ID_SIZE))
        self.replicas.clear()
        self.began(self._world.rng.randbytes(8))

    def take(self, handle: ChunkHandle) -> None:
        self._changed.pop(handle, None)
        self._changed[handle] = self.put(handle, SIZE, 7)

    def lose(self, handle: ChunkHandle) -> None:
        self.replicas.pop(handle, None)
        self._changed.pop(handle, None)
        self._changed[handle] = None

    def keeps(self, handle: ChunkHandle) -> bool:
        return handle in self.replicas and handle not in self._to_delete

    async def tick(self) -> None:
        """Send a heartbeat, then execute some of the pending orders."""
        with contextlib.suppress(DfsError):  # the next heartbeat repeats the same changes
            await self._talk()
        self._copy_some()
        for handle in list(self._to_delete)[: self._world.rng.choice((0, 0, 1, 5, 100))]:
            del self._to_delete[handle]
            was_there = handle in self.replicas
            self.lose(handle)
            if was_there:
                self._world.check_left(handle, self.name)

    async def _talk(self) -> None:
        changed, failures = dict(self._changed), list(self._failures)
        added = [replica for replica in changed.values() if replica is not None]
        removed = [handle for handle, replica in changed.items() if replica is None]
        reply = await self.beat(added, removed, list(self._to_copy), failures)
        if self._world.rng.random() < self._world.loss_rate:
            return
        if reply.must_register:
            await self.register()
            self._to_delete.clear()
            return
        self._changed = {
            handle: change for handle, change in self._changed.items() if changed.get(handle, 0) is not change
        }
        self._failures = []
        if reply.must_report:
            for page in self.pages(self._world.rng.choice((1, 3, 5000))):
                self._delete((await self.trio.expect(ChunkReportReply, page)).orders)
        self._delete(reply.orders)
        for order in reply.copies:
            self._to_delete.pop(order.handle, None)
            self._to_copy[order.handle] = order

    def _delete(self, orders: Iterable[DeleteReplica]) -> None:
        for order in orders:
            self._to_copy.pop(order.handle, None)
            self._to_delete[order.handle] = None

    def _copy_some(self) -> None:
        for handle in list(self._to_copy)[: self._world.rng.randrange(4)]:
            order = self._to_copy.pop(handle)
            sources = (server for server in self._world.servers if server.is_up and server.address in order.sources)
            if handle in self.replicas or any(handle in server.replicas for server in sources):
                self.take(handle)
            else:
                self._failures.append(CopyFailure(handle, "chunk_not_found", "no source has it"))


class HealingWorld:
    """The masters, chunk servers and files of one seed."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.loss_rate = rng.choice((0.0, 0.05, 0.2))  # of heartbeat replies
        self.trio = MasterTrio(**{**QUICK, "balance": rng.random() < 0.5, "replicas_min": 0})
        self.servers = [LateServer(self, number) for number in range(1, SERVERS + 1)]
        self.files: dict[str, list[ChunkHandle]] = {}
        self._puts: list[tuple[int, CommitFile]] = []  # (commit step, commit) of puts in progress
        self._step = 0
        self._is_quiet = False

    async def start(self) -> HealingWorld:
        await self.trio.start()
        for server in self.servers:
            await server.join()
        if self.rng.random() < 0.8:
            await self.trio.leader.leadership.propose_or_raise(RaiseLevel(LEVEL))
        return self

    # --- time -------------------------------------------------------------------------------------------------

    async def step(self) -> None:
        """Advance the simulation by one second."""
        self._step += 1
        self.trio.clock.advance(1)
        for _ in range(0 if self._is_quiet else self.rng.randrange(3)):
            with contextlib.suppress(DfsError):  # rejected: too few servers, or the leader is too new
                await self._happen()
        for server in self.rng.sample(self.servers, len(self.servers)):
            if server.is_up:
                await server.tick()
        for task in tasks_of(self.trio.leader, "liveness", "reports", "writers", "garbage", "options", *HEALING_TASKS):
            with contextlib.suppress(DfsError):  # as `run_periodically`
                await task.run_once()
        self.trio.leader.healing.copies.check_invariants()

    async def _happen(self) -> None:
        rng, choice = self.rng, self.rng.random()
        server, path = rng.choice(self.servers), rng.choice(list(self.files) or [""])
        if choice < 0.35:
            await self._begin_put()
        elif choice < 0.45 and path:
            await self.trio.ask(Delete(self.trio.call(), path, skip_trash=True))
            del self.files[path]
        elif choice < 0.52 and path:
            await self.trio.ask(SetReplication(self.trio.call(), path, rng.choice((1, 2, 3))))
        elif choice < 0.60:
            server.is_up = server.is_up and not all(other.is_up for other in self.servers)  # one at a time
        elif choice < 0.72:
            self._bring_back()
        elif choice < 0.84:
            self._lose_replicas(server)
        elif choice < 0.89:
            self.trio.group.elect(rng.choice(self.trio.group.names))
        elif choice < 0.94:
            await self.trio.ask(DecommissionServer(server.name, is_cancel=rng.random() < 0.6))
        elif choice < 0.955:
            await self.trio.ask(SetMaintenance(server.name, float(rng.choice((0, 10, 40)))))
        elif choice < 0.97:
            await self.trio.ask(RemoveServer(server.name))
        elif choice < 0.985 and all(self._may_lose(server, handle) for handle in server.replicas):
            server.wipe()
        elif self._is_left_without(server):
            server.is_up = False  # even if another server is already down
        await self._end_puts(self._step)

    async def _begin_put(self) -> None:
        """Write the chunks of a put, and schedule its commit for now or much later."""
        wanted = self.rng.choice((2, 3))
        place = await self.trio.expect(AllocateReply, Allocate(self.rng.randrange(1, 4), wanted, is_kept=True))
        by_id = {server.server_id: server for server in self.servers}
        chunks = []
        for chunk in place.chunks:
            chain: tuple[ServerId, ...] = tuple(place.servers[index].server_id for index in chunk.chain)
            if not all(server_id in by_id and by_id[server_id].is_up for server_id in chain):
                return  # this put never commits
            for server_id in chain:
                by_id[server_id].take(chunk.handle)
            chunks.append(NewChunk(chunk.handle, SIZE, 7, chain))
        extents = tuple(NewExtent(index, 0, SIZE) for index in range(len(chunks)))
        file = CommitFile(NO_CALL, f"/{self._step}.{len(self._puts)}", tuple(chunks), extents, wanted)
        self._puts.append((self._step + self.rng.choice((0, 0, 1, 3, 10, 40)), file))

    async def _end_puts(self, until: int) -> None:
        for item in [item for item in self._puts if item[0] <= until]:
            self._puts.remove(item)
            with contextlib.suppress(DfsError):  # the put has expired
                await self.trio.ask(msgspec.structs.replace(item[1], call=self.trio.call()))
                self.files[item[1].path] = [chunk.handle for chunk in item[1].chunks]

    def _bring_back(self) -> None:
        for server in self.servers:
            if not server.is_up:
                server.began(self.rng.randbytes(8))

    def _lose_replicas(self, server: LateServer) -> None:
        """Simulate a disk failure, sparing last replicas and chunks with a replication goal of 1."""
        for handle in list(server.replicas):
            if self._may_lose(server, handle) and self.rng.random() < 0.5:
                server.lose(handle)

    def _may_lose(self, server: LateServer, handle: ChunkHandle) -> bool:
        chunk = self.trio.leader.state.parts.chunks.view(handle)
        return self._is_left_without(server, handle) and (chunk is None or chunk.goal > 1)

    def _is_left_without(self, server: LateServer, *handles: ChunkHandle) -> bool:
        """Return whether other live servers keep these chunks (by default all) and are not about to delete them."""
        others = [other for other in self.servers if other.is_up and other is not server]
        return all(
            any(other.keeps(handle) for other in others)
            for handle in handles or (handle for file in self.files.values() for handle in file)
        )

    # --- checks ---------------------------------------------------------------------------------------

    def check_left(self, handle: ChunkHandle, name: str) -> None:
        """Assert that a server did not just delete the last replica of a referenced chunk."""
        if self.trio.leader.state.parts.chunks.view(handle) is not None:
            assert any(handle in server.replicas for server in self.servers), f"{name} deleted the last {handle.hex()}"

    async def heal(self) -> None:
        """Stop all faults, and assert that every chunk reaches its goal on the servers that the chunk map lists."""
        self._is_quiet, self.loss_rate = True, 0.0
        self._bring_back()
        await self._end_puts(self._step + STEPS)
        for _ in range(QUIET_STEPS_MAX):
            await self.step()
            for server in self.trio.leader.state.parts.servers.all():
                with contextlib.suppress(DfsError):  # a new leader rejects it at first
                    await self.trio.ask(DecommissionServer(server.name, is_cancel=True))
            if not (wrong := self._wrong()):
                break
        assert not wrong, wrong
        self.trio.check_invariants()

    def _wrong(self) -> str:
        for path, handles in self.files.items():
            for handle in handles:
                chunk = self.trio.leader.state.parts.chunks.view(handle)
                held = {server.server_id for server in self.servers if handle in server.replicas}
                if chunk is None or len(chunk.servers) != chunk.goal or not held.issuperset(chunk.servers):
                    return f"{path}: {handle.hex()} is on {held}, the masters say {chunk}"
        return ""


async def _run(seed: int) -> HealingWorld:
    world = await HealingWorld(seed).start()
    for _ in range(STEPS):
        await world.step()
    await world.heal()
    return world


def run_seed(seed: int) -> HealingWorld:
    """Run and check one seed; return its world."""
    with patch.object(os, "urandom", Random(seed).randbytes):  # makes generated IDs deterministic
        try:
            return asyncio.run(_run(seed))
        except BaseException as error:
            error.add_note(f"seed {seed}")
            raise


def main() -> None:
    """Run the seeds from the first argument up to, but excluding, the second."""
    first, end = map(int, sys.argv[1:3])
    count = sum(len(run_seed(seed).files) for seed in range(first, end))
    print(f"{end - first} seeds: {count} files healed")


if __name__ == "__main__":
    main()
