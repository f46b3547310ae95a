"""Generated histories of file changes, administration and faults, after which the cluster must converge."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from dfs.errors import DfsError
from dfs.ids import ChunkHandle, allocated_ms, id_text
from dfs.master.state.commands import BALANCE_ASKED
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.erasure.cluster import SimCluster
from tests.support.sim.erasure.oracle import factor_of, used_chunks
from tests.support.sim.erasure.servers import CAPACITY, SimServer

TOPOLOGIES = (  # the rack of each server, and the codes
    ("aabbcc", ("4+2", "3+2", "2+1")),
    ("aaabbbccc", ("4+2", "2+2", "5+3")),
    ("abcd", ("2+1", "3+1", "2+2")),
    ("aaaaaa", ("3+2", "2+3", "4+1")),
    ("aaabb", ("2+2",)),
    ("abcdefg", ("4+2", "2+1", "3+3")),
    ("aabbccd", ("4+2", "3+1")),
)
DIRECTORIES = ("/cold", "/archive", "/hot")  # the last never has a policy
PATHS = [f"{directory}/{n}" for directory, count in zip(DIRECTORIES, (8, 3, 2), strict=True) for n in range(count)]
SNAPSHOTS = ("one", "two")
WEIGHTS = {
    "put": 10,
    "delete": 5,
    "truncate": 3,
    "rename": 3,
    "copy": 1,
    "setrep": 3,
    "snapshot": 3,
    "policy": 3,
    "drain": 3,
    "evict": 2,
    "balance": 1,
    "maintenance": 1,
    "remove": 2,
    "add": 1,
    "fill": 1,
    "stop": 3,
    "start": 5,
    "wipe": 1,
    "lose": 3,
    "elect": 1,
    "restart_master": 1,
    "restore": 1,
    "lose_proposal": 1,
}
STEPS = 120
IDLE_STEPS = 15  # without a write, after which the cluster counts as converged
SERVERS_MAX = 12
LOSS_PAUSE = 15  # seconds between losses of data, so that the master notices one before the next


class History:
    """Each seed uses a random subset of the events, at its own rate."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._racks, self._codes = TOPOLOGIES[seed % len(TOPOLOGIES)]
        self.cluster = SimCluster(self._racks, seed, balance=bool(seed % 2))
        self._rng = rng = self.cluster.rng
        self._weights = {
            name: weight for name, weight in WEIGHTS.items() if name in ("put", "start") or rng.random() < 0.75
        }
        self._rate = rng.choice((0.3, 0.6, 1.0))
        self._is_interrupting = self._was_restored = False
        self._lost_at = 0

    def run(self) -> SimCluster:
        try:
            self.cluster.run(self._run)
        except BaseException as error:
            error.add_note(f"trace: python -m tests.support.sim.erasure {self._seed}")
            raise
        return self.cluster

    async def _run(self, cluster: SimCluster) -> None:
        for directory in DIRECTORIES:
            await cluster.change(m.MakeDirectory, directory)
        await cluster.change(m.SetErasure, "/cold", self._codes[0], 0)
        for _ in range(8):
            await self._put()
        cluster.delay_rate, cluster.wrong_parity_rate = self._rng.choice((0, 0.1, 0.3)), self._rng.choice((0, 0.05))
        cluster.after_request = self._interrupt
        while cluster.now < STEPS:
            if self._rng.random() < self._rate:
                await self._happen()
            await cluster.step()
            if not cluster.now % 10:
                cluster.check()
        cluster.delay_rate = cluster.wrong_parity_rate = self._rate = 0
        await self._converge()
        await self._delete_everything()

    async def _interrupt(self, _request: object) -> None:
        """Let events happen and time pass in the middle of a job, or between a plan and its jobs."""
        if not self._is_interrupting and self._rng.random() < self._rate / 8:
            self._is_interrupting = True
            await self._happen()
            await self.cluster.step(self._rng.choice((0, 1, 2, 7)))
            self._is_interrupting = False

    async def _happen(self) -> None:
        (name,) = self._rng.choices(list(self._weights), list(self._weights.values()))
        self.cluster.trace("EVENT", name)
        with contextlib.suppress(DfsError):
            await getattr(self, f"_{name}")()

    # --- clients

    def _path(self) -> str:
        return self._rng.choice(PATHS)

    async def _put(self) -> None:
        lengths = [MIB] * self._rng.randrange(3) + [self._rng.choice((MIB, MIB, MIB // 2, MIB // 5))]
        await self.cluster.put(self._path(), lengths, self._rng.choice((2, 3)))

    async def _delete(self) -> None:
        await self.cluster.change(m.Delete, self._path(), skip_trash=self._rng.random() < 0.8)

    async def _truncate(self) -> None:
        """Leave most of a chunk unused, so that the compactor rewrites it."""
        await self.cluster.change(m.Truncate, self._path(), self._rng.choice((MIB // 3, MIB // 6)))

    async def _rename(self) -> None:
        await self.cluster.change(m.Rename, self._path(), self._path(), overwrite=True)

    async def _copy(self) -> None:
        await self.cluster.change(m.Copy, self._path(), self._path())

    async def _setrep(self) -> None:
        await self.cluster.change(m.SetReplication, self._path(), self._rng.choice((2, 3, 4)))

    async def _snapshot(self) -> None:
        kind = self._rng.choice((m.CreateSnapshot, m.CreateSnapshot, m.RestoreSnapshot, m.RemoveSnapshot))
        await self.cluster.change(kind, "/cold", self._rng.choice(SNAPSHOTS))

    # --- administrators

    def _server(self) -> SimServer:
        server = self._rng.choice([it for it in self.cluster.servers if not it.is_destroyed])
        self.cluster.trace("EVENT on", server)
        return server

    async def _policy(self) -> None:
        path = self._rng.choice(DIRECTORIES[:2])
        if self._rng.random() < 0.25:
            await self.cluster.change(m.UnsetErasure, path)
        else:
            await self.cluster.change(m.SetErasure, path, self._rng.choice(self._codes), 0)

    async def _drain(self) -> None:
        await self.cluster.trio.ask(m.DecommissionServer(self._server().name, is_cancel=self._rng.random() < 0.3))

    async def _evict(self) -> None:
        server = self._server()
        server.evicting = tuple(server.replicas)[::2]

    async def _balance(self) -> None:
        await self.cluster.trio.ask(m.BalanceServers("start", 0.03))

    async def _maintenance(self) -> None:
        await self.cluster.trio.ask(m.SetMaintenance(self._server().name, self._rng.choice((10.0, 40.0))))

    async def _remove(self) -> None:
        if stopped := [it for it in self.cluster.servers if not it.is_up]:
            await self.cluster.trio.ask(m.RemoveServer(id_text(self._rng.choice(stopped).server_id)))

    async def _add(self) -> None:
        if len(self.cluster.servers) < SERVERS_MAX:
            self.cluster.add_server(self._rng.choice(self._racks))

    # --- faults

    async def _fill(self) -> None:
        server = self._server()
        server.capacity = server.used + MIB // 2 if server.capacity == CAPACITY else CAPACITY

    async def _stop(self) -> None:
        server, is_rack = self._server(), self._rng.random() < 0.2
        for other in self.cluster.servers:
            if other is server or (is_rack and other.rack == server.rack):
                other.stop()

    async def _start(self) -> None:
        for server in self.cluster.servers:
            if not (server.is_up or server.is_destroyed):
                server.start()

    def _may_lose(self, server: SimServer, handles: list[ChunkHandle]) -> bool:
        cluster, disks = self.cluster, self.cluster.oracle.actual_disks()
        disks[server] -= set(handles)
        if cluster.now < self._lost_at + LOSS_PAUSE or cluster.oracle.weakest(cluster.chunks, disks) < 0:
            return False
        self._lost_at = cluster.now
        return True

    async def _wipe(self) -> None:
        server = self._server()
        if self._may_lose(server, list(server.replicas)):
            server.destroy()
            self.cluster.add_server(server.rack, server.number)

    async def _lose(self) -> None:
        server = self._server()
        handles = [it for it in server.replicas if self._rng.random() < 0.5]
        for handle in handles if self._may_lose(server, handles) else ():
            server.lose(handle)

    async def _lose_proposal(self) -> None:
        setattr(self.cluster.master.log, self._rng.choice(("lose_next_reply", "lose_next_command")), True)

    async def _elect(self) -> None:
        self.cluster.elect()

    async def _restart_master(self) -> None:
        if not self.cluster.running:
            await self.cluster.restart_master()

    async def _restore(self) -> None:
        cluster, oracle = self.cluster, self.cluster.oracle
        is_intact = oracle.weakest(cluster.backup.parts.chunks, oracle.actual_disks()) >= 0
        if is_intact and cluster.parts.backups.newest and not cluster.running:
            self._was_restored = True
            await cluster.restore()

    # --- the end

    async def _converge(self) -> None:
        cluster = self.cluster
        cluster.trace("EVENT end of faults")
        cluster.master.log.lose_next_reply = cluster.master.log.lose_next_command = False
        await self._start()
        for server in list(cluster.servers):
            server.capacity = CAPACITY
            if not server.is_destroyed and self._is_leaving(server):
                cluster.add_server(server.rack)  # a later setrep may need as many servers as before
        write_counts = []

        def unfinished() -> object:
            write_counts.append(cluster.write_count)
            if write_counts.count(cluster.write_count) < IDLE_STEPS:
                return "the servers still write"
            return next(self._chunk_problems(), None) or next(self._cluster_problems(), None)

        await cluster.settle(unfinished)

    def _is_leaving(self, server: SimServer) -> bool:
        return getattr(self.cluster.parts.servers.get(server.server_id), "is_leaving", False)

    def _chunk_problems(self) -> Iterator[object]:
        cluster, chunks, oracle = self.cluster, self.cluster.chunks, self.cluster.oracle
        for handle, _ in chunks.chunks():
            chunk, holders = chunks.view(handle), cluster.holders(handle)
            staying = tuple(it.server_id for it in holders if not self._is_leaving(it))
            if len(staying) != (1 if chunk.group else chunk.replication) or not set(staying) <= set(chunk.servers):
                yield "wrong replicas", handle, holders, chunk
            if chunk.group and (chunk.servers != staying or len(holders) > 1):
                yield "not drained or trimmed", handle, holders, chunk
            if chunk.group and handle in chunk.group.data and not chunk.reference_count:
                yield "held", handle, chunk
        disks = oracle.actual_disks()
        for handle in filter(chunks.group_of, used_chunks(chunks)):
            found, parity_count = oracle.tolerance(chunks, handle, disks), len(chunks.group_of(handle).parity)
            if found.servers < max(parity_count, factor_of(chunks, handle) - 1):
                yield "degraded", handle, found
            if found.racks < oracle.can_span_racks(handle):
                yield "crowded", handle, found

    def _cluster_problems(self) -> Iterator[object]:
        cluster, status = self.cluster, self.cluster.master.erasure.status()
        if status.pending_size or status.problem or status.stored_size != status.coded_size + status.parity_size:
            yield status
        if cluster.master.healing.move_sources or cluster.parts.balance[0] == BALANCE_ASKED:
            yield "balancing has not ended"
        if cluster.chunks.groups and not cluster.parts.erasure_policies:
            yield "groups remain without a policy"

    async def _delete_everything(self) -> None:
        cluster = self.cluster
        for name in SNAPSHOTS:
            with contextlib.suppress(DfsError):
                await cluster.change(m.RemoveSnapshot, "/cold", name)
        for directory in DIRECTORIES:
            await cluster.change(m.Delete, directory, recursive=True, skip_trash=True)
        await cluster.change(m.EmptyTrash)
        await cluster.settle(lambda: list(cluster.chunks.groups) or len(cluster.chunks))
        await cluster.settle(lambda: cluster.chunks.garbage_count)
        if self._remaining_replicas():
            cluster.elect()  # only a full report finds a trimmed replica whose chunk was released before its deletion
        await cluster.settle(self._remaining_replicas)

    def _remaining_replicas(self) -> list[object]:
        """A restored master keeps the chunks that the lost one wrote after its backup."""
        began_ms = self.cluster.parts.incarnation_start_ms if self._was_restored else 0
        disks = self.cluster.oracle.actual_disks()
        return [(server, it) for server in disks for it in server.replicas if allocated_ms(it) > began_ms]
