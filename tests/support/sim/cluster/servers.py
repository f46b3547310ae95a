"""A simulated chunk server, which follows the protocol of dfs.chunk.heartbeat and dfs.chunk.tails.service."""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Any

from dfs.errors import ChunkCorrupt, ChunkExists, ChunkNotFound, DfsError, DiskFull, NoQuorum, StaleReplica
from dfs.net import messages as m
from dfs.net.parts import (
    ClientTraffic,
    CopyFailure,
    CopyReplica,
    DiskReport,
    GroupMember,
    HeldTail,
    LinkSample,
    ReplicaReport,
    StartProgress,
)
from dfs.rules.addresses import RACK_UNSET
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.deletions import SimDeletions
from tests.support.sim.cluster.disk import BLOCKS, WHOLE, Copy, Disk, Tail, report_of
from tests.support.sim.cluster.network import Node, call
lazy from tests.support.sim.cluster.cluster import SimCluster

CAPACITY = 64 * MIB
RESERVE = 8 * MIB
REPLY_TIMEOUT_S = 3.0
TAIL_REPORT_S = 3.0
SLOW_DISK_S = 0.5  # the time of one operation while a disk is slow
STEPS_MAX = 8  # exchanges with the leader per heartbeat interval


def host_of_machine(letter: str) -> str:
    return f"10.0.2.{ord(letter)}"


class SimServer(Node):
    """One server ID with its disk. A server that gets new disks is replaced by another object at the same address."""

    def __init__(self, cluster: SimCluster, number: int, rack: str, place: str) -> None:
        """`place` is the letter of its machine, or "" for one of its own. A capital letter gives it another address."""
        address = f"{host_of_machine(place.lower())}:{7500 + number}" if place.islower() else f"10.0.1.{number}:7500"
        super().__init__(cluster, f"c{number}", address)
        self.place, self.computer = place, place.lower() or self.name
        self.number, self.rack, self.server_id = number, rack, ServerId(bytes([len(cluster.servers) + 1]) * 16)
        self.disk, self.capacity, self.home_rack = Disk(), CAPACITY, rack
        self.is_destroyed = False
        self.heard_s = 0.0  # when a leader last accepted its heartbeat or registration, or received its report
        self.answered_s = 0.0  # when the current leader last answered its heartbeat, and so checked its history mark
        self.sends_reports = True
        self.page_size = m.REPORT_PAGE_MAX
        self.disk_s = 0.001  # the time of one disk operation
        self.hangs_until_s = 0.0  # the disk does not respond, but heartbeats continue
        self.slow_until_s = self.slow_link_until_s = 0.0
        self.evicting: tuple[ChunkHandle, ...] = ()
        self.lost: set[ChunkHandle] = set()  # replicas whose loss the leader cannot know of yet
        self.start()

    def start(self) -> None:
        """Start a new process, which has neither orders nor unreported changes."""
        self.boot()
        self.incarnation, self._report_id, self._must_report = self.cluster.rng.randbytes(8), 0, False
        self._leader: Node | None = None
        self._probed_s = self.cluster.now  # when the latest test write began
        self._changed: dict[ChunkHandle, ReplicaReport | None] = {}
        self._damage: dict[ChunkHandle, bool] = {}
        self._failures: list[CopyFailure] = []
        self._link_samples: tuple[LinkSample, ...] = ()
        self._copying: dict[ChunkHandle, CopyReplica] = {}
        self._drafts: dict[m.BackupFile, bytes] = {}
        self._deletions = SimDeletions(self)
        self.doomed: set[ChunkHandle] = set()  # replicas whose deletion was ordered, and not cancelled
        for tail in self.disk.tails.values():
            tail.is_fresh = tail.is_open = False
        self.spawn(self._send_heartbeats())
        self.spawn(self._send_tail_reports())

    async def start_slowly(self, seconds: int, *, advances: bool = True) -> None:
        """Load the disk for this long before starting, and report the progress."""
        for second in range(seconds):
            if self.is_up or self.is_destroyed:
                return
            progress = StartProgress(second * advances, second * advances / seconds)
            with contextlib.suppress(DfsError):
                await self._ask_leader(m.ReportStart(self.name, self.address, progress))
            await asyncio.sleep(1)
        if not (self.is_up or self.is_destroyed):
            self.start()

    @property
    def label(self) -> str:
        return RACK_UNSET if self.rack == "-" else self.rack

    @property
    def replicas(self) -> dict[ChunkHandle, Copy]:
        return self.disk.replicas

    @property
    def used(self) -> int:
        return self.disk.used

    # --- the disk

    @property
    def _latency_s(self) -> float:
        return max(self.disk_s, SLOW_DISK_S if self.cluster.now < self.slow_until_s else 0)

    def _probe_disk(self) -> int:
        """Return the milliseconds that a test write takes. One that hangs counts with its time so far."""
        if self.hangs_until_s <= self.cluster.now:
            self._probed_s = self.cluster.now
        return round(1000 * max(self._latency_s, self.cluster.now - self._probed_s))

    async def use_disk(self) -> None:
        await asyncio.sleep(self._latency_s * self.cluster.rng.uniform(0, 2))
        while (left_s := self.hangs_until_s - self.cluster.now) > 0:  # noqa: ASYNC110 - a hang can end early
            await asyncio.sleep(min(1.0, left_s + 0.001))

    def store(self, handle: ChunkHandle, length: int) -> ReplicaReport:
        if handle not in self.replicas:
            if self.used + length > self.capacity + RESERVE:
                raise DiskFull(f"{self} is full")
            self._publish(handle, length)
        self._changed[handle] = report = report_of(handle, self.replicas[handle].length)
        return report

    def _publish(self, handle: ChunkHandle, length: int) -> None:
        self.cluster.write_count += 1
        self.cluster.trace("stored", self, handle, length)
        self.lost.discard(handle)
        self.replicas[handle], self._changed[handle] = Copy(length), report_of(handle, length)

    def _remove(self, handle: ChunkHandle) -> None:
        if self.replicas.pop(handle, None) is not None:
            self.lost.add(handle)
        self._changed[handle] = None
        self.evicting = tuple(it for it in self.evicting if it != handle)

    def verify(self, handle: ChunkHandle) -> bool:
        """Read a replica, and move it to the quarantine if it is corrupt."""
        if (replica := self.replicas.get(handle)) is None:
            raise ChunkNotFound(f"{self} has no such replica")
        if replica.intact != WHOLE:
            self.cluster.count("replica quarantined", self, handle)
            self._remove(handle)
            self.disk.damaged.setdefault(handle, []).append(replica)
            self._damage[handle] = True
        return replica.intact == WHOLE

    # --- faults

    def destroy(self) -> None:
        self.stop()
        for handle in self.disk.handles():
            self.cluster.oracle.record_fault(handle, self.disk.copies(handle))
        self.lost.update(self.replicas)
        self.is_destroyed, self.disk = True, Disk()

    def lose(self, handle: ChunkHandle) -> None:
        """Lose a replica with one of several disks."""
        self.cluster.trace("lost", self, handle)
        self.cluster.oracle.record_fault(handle, self.disk.copies(handle))
        self._remove(handle)

    def corrupt(self, handle: ChunkHandle, block: int) -> None:
        self.cluster.trace("corrupted", self, handle, block)
        self.cluster.oracle.record_fault(handle, self.disk.copies(handle))
        self.replicas[handle] = self.replicas[handle]._replace(intact=self.replicas[handle].intact & ~block)

    # --- messages to the leader

    async def _ask_leader(self, request: m.Message) -> Any:
        """Like the real server, stay with the last leader until it refuses."""
        for leader in dict.fromkeys((self._leader, self.cluster.leader)):
            self._leader = leader
            try:
                if leader is not None:
                    reply = await call(self.cluster, self, leader.address, request, REPLY_TIMEOUT_S)
                    if not self.cluster.loses_reply():
                        return reply
                    raise NoQuorum("the reply was lost")
            except DfsError:
                if leader is self.cluster.leader:
                    raise
        raise NoQuorum("no leader was found")

    async def _send_heartbeats(self) -> None:
        interval_s = self.cluster.config.heartbeat_interval_s
        await asyncio.sleep(self.cluster.rng.uniform(0, 0.2))
        while True:
            begun_s, pause_s = self.cluster.now, interval_s
            try:
                await self._beat()
            except DfsError:
                pause_s = 0.25
            await asyncio.sleep(max(0.01, begun_s + pause_s - self.cluster.now))

    async def _beat(self) -> None:
        has_reported = False
        for _ in range(STEPS_MAX):
            reply = await self._heartbeat()
            if reply.must_register:
                await self._register()
            elif (reply.must_report or self._must_report) and self.sends_reports and not has_reported:
                await self._report()
                has_reported = True
            else:
                return

    async def _heartbeat(self) -> m.HeartbeatReply:
        free, count, sent_s = max(0, self.capacity - self.used), len(self.replicas), self.cluster.now
        disks = [DiskReport("/data", self.capacity, free, count, "ok" if free else "full", device=self.number)]
        disks += [DiskReport("/old", 0, 0, 0, "draining")] if self.evicting else []
        changed, damage, failures = dict(self._changed), dict(self._damage), tuple(self._failures)
        heartbeat = m.Heartbeat(
            *(self.server_id, self.incarnation, self.capacity, free, count, 0, tuple(disks)),
            added=tuple(filter(None, changed.values())),
            removed=tuple(handle for handle, replica in changed.items() if replica is None),
            copying=tuple(self._copying),
            copy_failures=failures,
            disk_wait_ms=self._probe_disk(),
            damaged=tuple(handle for handle, is_damaged in damage.items() if is_damaged),
            damaged_removed=tuple(handle for handle, is_damaged in damage.items() if not is_damaged),
            mark=self.disk.mark,
            evicting=self.evicting,
            traffic=ClientTraffic(read_size=round(sent_s)),  # the leader checks the links only while clients are active
            link_samples=self._link_samples,
        )
        reply = await self._ask_leader(heartbeat)
        self._link_samples = tuple(map(self._check_link, reply.link_checks))
        if not reply.must_register:
            self._changed = {handle: it for handle, it in self._changed.items() if changed.get(handle, 0) is not it}
            self._damage = {handle: it for handle, it in self._damage.items() if damage.get(handle) != it}
            del self._failures[: len(failures)]
        self.disk.mark = reply.mark or self.disk.mark
        self._deletions.receive(reply, sent_s)
        return reply

    def _check_link(self, address: str) -> LinkSample:
        other = self.cluster.nodes[address]
        is_slow = self.cluster.now < max(self.slow_link_until_s, other.slow_link_until_s)
        is_reached = other.is_up and not other.is_cut_off and self.cluster.links.can_call(self, other)
        return LinkSample(address, is_reached * (10 if is_slow else 100), is_check=True)

    async def _register(self) -> None:
        self._deletions.clear()
        self.doomed.clear()
        self._damage = dict.fromkeys(self.disk.damaged, True)
        place, boot_id = (self.name, self.address, self.label), f"{self.computer}/{self.cluster.boot_count}"
        await self._ask_leader(
            m.RegisterServer(self.server_id, *place, self.incarnation, self.capacity, self.cluster.level, boot_id)
        )
        self.cluster.oracle.record_registration(self)

    async def _report(self) -> None:
        self._report_id, self._must_report, handles = self._report_id + 1, True, sorted(self.replicas)
        starts = range(0, max(1, len(handles)), self.page_size)
        for page, start in enumerate(starts):
            held = (it for it in handles[start : start + self.page_size] if it in self.replicas)
            replicas, sent_s = tuple(report_of(it, self.replicas[it].length) for it in held), self.cluster.now
            report = self.server_id, self.incarnation, self._report_id, page, start == starts[-1], replicas
            self._deletions.receive(await self._ask_leader(m.ChunkReport(*report)), sent_s)
        self._must_report = False

    async def _send_tail_reports(self) -> None:
        await asyncio.sleep(self.cluster.rng.uniform(0, TAIL_REPORT_S))
        while True:
            for handle in list(self.disk.tails):
                if not self.disk.copies(handle):
                    del self.disk.tails[handle]
            held = tuple(HeldTail(it, tail.length if tail.is_fresh else -1) for it, tail in self.disk.tails.items())
            with contextlib.suppress(DfsError):
                sent_s = self.cluster.now
                for handle in (await self._ask_leader(m.TailReport(self.server_id, held))).drops if held else ():
                    await self.use_disk()
                    with self.cluster.oracle.deletion(self, handle, "tail", sent_s):
                        self.disk.tails.pop(handle, None)
            await asyncio.sleep(TAIL_REPORT_S)

    # --- orders

    async def delete(self, handle: ChunkHandle, ordered_s: float) -> bool:
        existed = handle in self.replicas
        with self.cluster.oracle.deletion(self, handle, "replica", ordered_s):
            self._remove(handle)
        await self.use_disk()
        return existed

    async def delete_damaged(self, handle: ChunkHandle, ordered_s: float, *, is_replaced: bool) -> None:
        await self.use_disk()
        if not is_replaced or (handle in self.replicas and self.verify(handle)):
            with self.cluster.oracle.deletion(self, handle, "damaged replica", ordered_s):
                self.disk.damaged.pop(handle, None)
            self._damage[handle] = False

    def start_copies(self, orders: Iterable[CopyReplica]) -> None:
        for order in orders:
            self.doomed.discard(order.handle)
            if self._copying.setdefault(order.handle, order) is order:
                self.spawn(self._run_copy(order))

    def cancel_copies(self, handles: Iterable[ChunkHandle]) -> None:
        for handle in handles:
            self._copying.pop(handle, None)

    async def _run_copy(self, order: CopyReplica) -> None:
        await self.use_disk()
        if self._copying.get(order.handle) is order:
            del self._copying[order.handle]
            try:
                self._copy(order)
            except DfsError as error:
                self._failures.append(CopyFailure(order.handle, error.code, error.message))

    def _copy(self, order: CopyReplica) -> ReplicaReport:
        if order.handle not in self.replicas:
            found = self.cluster.read(self, (self.address, *order.sources), order.handle, order.length)
            if (group := order.group) is not None and found != WHOLE:
                members = [self._read_member(it) for it in group.data + group.parity if it.handle != order.handle]
                found |= sum(it for it in BLOCKS if sum(bool(it & blocks) for blocks in members) >= len(group.data))
                self.cluster.count("member decoded", self, order.handle, found)
            if found != WHOLE:
                raise (ChunkCorrupt if found else ChunkNotFound)("the sources do not have the whole chunk")
        if (report := self.store(order.handle, order.length)).length != order.length:
            raise ChunkExists("this server holds the chunk with another length")
        return report

    def _read_member(self, member: GroupMember) -> int:
        if member.handle in self.cluster.oracle.wrong_parity:
            return 0
        return self.cluster.read(self, member.sources + member.fallbacks, member.handle, member.length)

    # --- requests

    async def serve(self, request: m.Message, timeout_s: float) -> m.Message:
        ordered_s = self.cluster.now - self.delay_s
        await self.use_disk()
        match request:
            case m.VerifyReplica():
                if is_good := self.verify(request.handle):
                    self.cluster.oracle.record_verification(request.handle)
                return m.VerifyReplicaReply(is_good)
            case m.FetchReplica() | m.EncodeParity() | m.VerifyGroup():
                return self._convert(request)
            case m.StoreMany():
                for chunk in request.chunks:
                    self.store(chunk.handle, chunk.length)
                return m.StoreManyReply(self.server_id, tuple(chunk.handle for chunk in request.chunks))
            case m.CreateTail():
                return await self._create_tail(request, timeout_s)
            case m.FenceTail():
                return self._fence(request.handle)
            case m.PublishTail():
                return self._publish_tail(request.handle, request.length, ordered_s)
            case m.ListStored():
                return m.ListStoredReply(tuple(map(self._stored, self.disk.handles())), b"")
            case m.DeleteStored():
                for handle in request.handles:
                    with self.cluster.oracle.deletion(self, handle, "stray", ordered_s):
                        self.disk.tails.pop(handle, None)
                        self._remove(handle)
                        if self.disk.damaged.pop(handle, None):
                            self._damage[handle] = False
                return m.DeleteStoredReply(())
        return self._serve_backups(request, ordered_s)

    def _serve_backups(self, request: m.Message, ordered_s: float) -> m.Message:
        match request:
            case m.ListBackups():
                backups = tuple(sorted(self.disk.backups, key=lambda it: -it.taken_ms))
                return m.ListBackupsReply(self.server_id, backups, request.verify in backups)
            case m.WriteBackup():
                self._drafts = {request.backup: request.data}
            case m.PublishBackup():
                if request.backup not in self._drafts:
                    raise ChunkNotFound("there is no such draft")
                self.disk.backups[request.backup] = self._drafts[request.backup]
            case m.DeleteBackup():
                if self.disk.backups.pop(request.backup, None) is not None:
                    self.cluster.oracle.check_backup_deletion(self, request.backup, ordered_s)
            case _:
                raise AssertionError(f"a simulated chunk server cannot serve {request}")
        return m.Done()

    def _stored(self, handle: ChunkHandle) -> m.StoredChunk:
        is_tail, size = handle in self.disk.tails, sum(it.length for it in self.disk.copies(handle))
        return m.StoredChunk(handle, size, is_damaged=not (is_tail or handle in self.replicas), is_tail=is_tail)

    def _convert(self, request: m.FetchReplica | m.EncodeParity | m.VerifyGroup) -> m.Message:
        if isinstance(request, m.FetchReplica):
            return m.ReplicaStored(self._copy(request.order))
        group, oracle = request.group, self.cluster.oracle
        needed = group.data if isinstance(request, m.EncodeParity) else group.data + group.parity
        if any(self._read_member(member) != WHOLE for member in needed):
            raise ChunkCorrupt("a member cannot be read, or the parity does not decode")
        if isinstance(request, m.VerifyGroup):
            return m.Done()
        oracle.encoded[request.handle] = tuple(it.handle for it in group.data + group.parity)
        if self.cluster.rng.random() < self.cluster.wrong_parity_rate:
            oracle.wrong_parity.add(request.handle)
        return m.ReplicaStored(self.store(request.handle, max(it.length for it in group.data) + 100))

    # --- tails

    async def _create_tail(self, request: m.CreateTail, timeout_s: float) -> m.Message:
        size_max = request.size_max if request.size_max < self.cluster.config.chunk_size else 0
        self.disk.tails[request.handle], others = Tail(size_max=size_max), ()
        if request.chain:
            forwarded = m.CreateTail(request.handle, b"", request.chain[1:], 0, 0, 0, (), is_head=False)
            try:
                others = (await call(self.cluster, self, request.chain[0], forwarded, 0.8 * timeout_s)).servers
            except DfsError as error:
                raise ChunkNotFound(error.message, failed=error.details.get("failed", request.chain[0])) from None
        return m.CreateTailReply((self.server_id, *others))

    def _fence(self, handle: ChunkHandle) -> m.Message:
        tail, replica = self.disk.tails.get(handle), self.replicas.get(handle)
        if tail is None:
            if replica is None:
                raise ChunkNotFound("there is no such tail", server=id_text(self.server_id))
            return m.FenceTailReply(self.server_id, replica.length, False, replica.length)
        tail.is_open = False
        published = tail.length if tail.is_sealed else -1 if replica is None else replica.length
        return m.FenceTailReply(self.server_id, tail.length, tail.is_fresh, published)

    def _publish_tail(self, handle: ChunkHandle, length: int, ordered_s: float) -> m.Message:
        tail, replica = self.disk.tails.get(handle), self.replicas.get(handle)
        if (replica is not None and replica.length != length) or (tail and tail.is_sealed and tail.length != length):
            raise StaleReplica("the tail was sealed at another length")
        if tail is None and replica is None:
            raise ChunkNotFound("there is no such tail", server=id_text(self.server_id))
        if tail is not None and replica is None:
            if tail.length < length or not tail.has_data:
                raise ChunkCorrupt("the tail does not have that much data")
            self.cluster.oracle.files.check_seal(handle, length)
            with self.cluster.oracle.conversion(self, handle, ordered_s):
                tail.length, tail.is_open, tail.is_sealed = length, False, True
                if length:
                    self._publish(handle, length)
            self.cluster.oracle.record_verification(handle)
        return m.PublishTailReply(self.server_id, length, report_of(handle, length).crc, (), ())
