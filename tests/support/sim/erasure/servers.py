"""A simulated chunk server. Replicas have no bytes, so decoding succeeds if enough correct members can be read."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

from dfs.errors import ChunkCorrupt, ChunkNotFound, DfsError, DiskFull
from dfs.feature_level import LEVEL
from dfs.ids import ChunkHandle, ServerId
from dfs.net import messages as m
from dfs.net.parts import CopyFailure, CopyReplica, DeleteReplica, DiskReport, GroupMember, ReplicaReport
from tests.support.in_process.masters import MIB, FakeChunkServer

if TYPE_CHECKING:
    from tests.support.sim.erasure.cluster import SimCluster

CAPACITY = 64 * MIB
RESERVE = 8 * MIB
CRC = 7


class SimServer(FakeChunkServer):
    """One server ID with its disk. A server that gets new disks is replaced by another object at the same address."""

    def __init__(self, cluster: SimCluster, number: int, rack: str) -> None:
        super().__init__(cluster.trio, number, rack=rack)
        self._cluster, self.number, self.capacity = cluster, number, CAPACITY
        self.server_id = ServerId(bytes([len(cluster.servers) + 1]) * 16)
        self.is_destroyed = False
        self.sends_reports = True
        self.stopped_at = 0
        self.lost: set[ChunkHandle] = set()  # replicas whose loss the master cannot know of yet
        self.backups: dict[m.BackupFile, None] = {}
        self.start()

    def __repr__(self) -> str:
        return f"{self.name}{self.rack}"

    def start(self) -> None:
        """Start a new process, which has neither orders nor unreported changes."""
        self.is_up, self.incarnation = True, self._cluster.rng.randbytes(8)
        self._changed: dict[ChunkHandle, ReplicaReport | None] = {}
        self._failures: list[CopyFailure] = []
        self._to_copy: dict[ChunkHandle, CopyReplica] = {}
        self.to_delete: dict[ChunkHandle, DeleteReplica] = {}

    def stop(self) -> None:
        if self.is_up:
            self.is_up, self.stopped_at = False, self._cluster.now

    def destroy(self) -> None:
        self.stop()
        self.is_destroyed = True

    @property
    def used(self) -> int:
        return sum(replica.length for replica in self.replicas.values())

    def kept(self) -> set[ChunkHandle]:
        return self.replicas.keys() - self.to_delete.keys()

    def store(self, handle: ChunkHandle, length: int) -> ReplicaReport:
        if handle not in self.replicas and self.used + length > self.capacity + RESERVE:
            raise DiskFull(f"{self} is full")
        self._cluster.write_count += 1
        self._cluster.trace("stored", self, handle)
        self.lost.discard(handle)
        self.evicting = tuple(it for it in self.evicting if it != handle)
        self._changed[handle] = self.put(handle, length, CRC)
        return self.replicas[handle]

    def lose(self, handle: ChunkHandle) -> None:
        if handle in self.kept():
            self.lost.add(handle)
        self._remove(handle)

    def _remove(self, handle: ChunkHandle) -> None:
        self._cluster.trace("removed", self, handle)
        self.replicas.pop(handle, None)
        self._changed[handle] = None
        self.evicting = tuple(it for it in self.evicting if it != handle)

    # --- heartbeats and orders

    async def tick(self) -> None:
        """Send a heartbeat, and execute the orders that are not delayed."""
        with contextlib.suppress(DfsError):
            await self._heartbeat()
        for order in [it for it in self._to_copy.values() if not self._cluster.is_delayed()]:
            del self._to_copy[order.handle]
            try:
                self._copy(order)
            except DfsError as error:
                self._failures.append(CopyFailure(order.handle, error.code, error.message))
        for deletion in [it for it in self.to_delete.values() if not self._cluster.is_delayed()]:
            del self.to_delete[deletion.handle]
            if not deletion.keeper or self._cluster.serves([deletion.keeper], deletion.handle):
                self._remove(deletion.handle)

    async def _heartbeat(self) -> None:
        free, count, identity = (
            max(0, self.capacity - self.used),
            len(self.replicas),
            (self.server_id, self.incarnation),
        )
        disks = [DiskReport("/data", self.capacity, free, count, "ok" if free else "full")]
        disks += [DiskReport("/old", 0, 0, 0, "draining")] if self.evicting else []
        added = tuple(filter(None, self._changed.values()))
        removed = tuple(handle for handle, replica in self._changed.items() if replica is None)
        progress = added, removed, tuple(self._to_copy), tuple(self._failures)
        beat = m.Heartbeat(*identity, self.capacity, free, count, 0, tuple(disks), *progress, evicting=self.evicting)
        reply = await self.trio.expect(m.HeartbeatReply, beat)
        if self._cluster.is_delayed():
            return  # the reply was lost
        if reply.must_register:
            self.to_delete.clear()
            place = self.name, self.address, self.rack
            await self.trio.ask(m.RegisterServer(self.server_id, *place, self.incarnation, self.capacity, LEVEL))
            return
        self._changed, self._failures = {}, []
        self._queue_deletions(reply.orders)
        for order in reply.copies:
            self.to_delete.pop(order.handle, None)
            self._to_copy[order.handle] = order
        if reply.must_report and self.sends_reports:
            for page in await self.report():
                self._queue_deletions(page.orders)

    def _queue_deletions(self, orders: Iterable[DeleteReplica]) -> None:
        for order in orders:
            self._to_copy.pop(order.handle, None)
            with self._cluster.oracle.deletion(self, order.handle):
                self.to_delete[order.handle] = order

    def _copy(self, order: CopyReplica) -> ReplicaReport:
        if not self._cluster.serves((self.address, *order.sources), order.handle):
            group = order.group
            if group is None or sum(map(self._can_read, group.data + group.parity)) < len(group.data):
                raise ChunkNotFound("no source has the chunk")
        return self.store(order.handle, order.length)

    def _can_read(self, member: GroupMember) -> bool:
        is_correct = member.handle not in self._cluster.oracle.wrong_parity
        return is_correct and self._cluster.serves(member.sources + member.fallbacks, member.handle)

    # --- requests of the leader

    async def call(self, request: m.Message, _deadline: object = None) -> m.Message:
        match request:
            case m.FetchReplica():
                return m.ReplicaStored(self._copy(request.order))
            case m.EncodeParity(group=group):
                if not all(map(self._can_read, group.data)):
                    raise ChunkNotFound("a data member cannot be read")
                self._cluster.oracle.encoded[request.handle] = tuple(it.handle for it in group.data + group.parity)
                if self._cluster.rng.random() < self._cluster.wrong_parity_rate:
                    self._cluster.oracle.wrong_parity.add(request.handle)
                return m.ReplicaStored(self.store(request.handle, max(it.length for it in group.data) + 100))
            case m.VerifyGroup(group=group):
                if not all(map(self._can_read, group.data + group.parity)):
                    raise ChunkCorrupt("the parity does not decode")
            case m.ListBackups():
                return m.ListBackupsReply(self.server_id, tuple(self.backups)[::-1], request.verify in self.backups)
            case m.PublishBackup():
                self.backups[request.backup] = None
            case m.DeleteBackup():
                self.backups.pop(request.backup, None)
        return m.Done()
