"""The leader's side of the chunk server protocol: registrations, heartbeats and full chunk reports.

The replica changes in a heartbeat are first applied to the chunk map and then complete any matching copy or delete
requests (*orders*). The reply carries the requests that are due (dfs.master.healing and
dfs.master.deletion). Replicas are classified by pure code in dfs.master.servers.chunk_report.

All state here is soft and lasts for one leadership term: a new leader asks every server to register and report again.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched

from dfs.config import DATA_DIRS_MAX
from dfs.errors import ConfigError, DfsError, InvalidArgument
from dfs.master.component import Component
from dfs.master.deletion.facts import FactFinder
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.rollback import RollbackGuard
from dfs.master.healing.group_layout import GroupLocations
from dfs.master.healing.orders import MOVE_SOURCES_MAX, Healing
from dfs.master.healing.survey import Work
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.chunk_report import CHANGE_MEMORY_S, HEARTBEATS_AWAITED, ReportReceiver, Verdict, check_handles
from dfs.master.servers.delete_queue import ORDERS_WAITING_MAX, DeleteOrders
from dfs.master.servers.sessions import ServerSession, Sessions
from dfs.master.servers.view import ClusterView, working_disk_count
from dfs.master.state.commands import ChangeReplicas, CommitTail, ForgetGarbage, PutHardware, PutServer, ReplicaChange
from dfs.master.state.operations.declarations import new_chunks_of, request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.queries.groups import is_backed_up
from dfs.net import messages as m
from dfs.net.parts import CopyReplica, GroupLayout, ReplicaReport
from dfs.rules.addresses import split_address
from dfs.rules.feature_level import LEVEL_PREVIOUS, STOP_AND_UPGRADE
from dfs.rules.ids import ID_SIZE, ChunkHandle, ServerId, allocated_ms, id_text
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

SLICE_S = 0.005  # work between two yields to the event loop; short enough not to delay requests noticeably
SLICE_STEPS = 512  # handle lookups between two clock checks: about 0.5 ms
CLASSIFIED_PER_SLICE = 500  # replicas classified between two yields to the event loop: about 2 ms
CHANGES_PER_COMMAND = 1000  # chunk map corrections per log entry, so that applying it is quick
UNCLAIMED = (Verdict.YOUNG, Verdict.GIVEN_UP, Verdict.ORPHAN)  # on disk, but not part of any file
UNKNOWN = (*UNCLAIMED, Verdict.FOREIGN)
NO_PAGE = -1  # pseudo page number for replicas reported in heartbeats
COPIES_LOW = 128  # if a server has fewer copy orders, plan more before replying to its heartbeat
NAME_SIZE_MAX = 64  # maximum characters in a server name or rack name

log = get_logger(__name__)


class Reports:
    """Processes registrations, heartbeats and reports. The healing component resets it when leadership changes."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        sessions: Sessions,
        leadership: Leadership,
        healing: Healing,
        history: RollbackGuard,
        facts: FactFinder,
        deletions: Deletions,
        read_token: Callable[[ChunkHandle], bytes],
    ) -> None:
        self._state, self._view, self.sessions, self._healing = state, view, sessions, healing
        self._leadership, self._config, self._clock = leadership, leadership.config, leadership.clock
        self._history, self._facts, self._deletions, self.read_token = history, facts, deletions, read_token
        self.unclaimed = view.unclaimed
        self._claimed: dict[ChunkHandle, float] = {}  # unclaimed chunk -> when it was first seen committed
        self._is_new_leader = True  # some server has not yet sent this leader a full report
        self._registered_ms = 0  # the state clock at the latest registration of a server

    def component(self) -> Component:
        return Component(
            handlers={
                m.RegisterServer: lambda message, context: self.register(message, context.deadline),
                m.ReportStart: lambda message, _context: self.report_start(message),
                m.Heartbeat: lambda message, _context: self.heartbeat(message),
                m.ChunkReport: lambda message, context: self.report(message, context.deadline),
            },
            on_applied=self.record_change,
        )

    def reset(self) -> None:
        self.sessions.clear()
        self._claimed = {}
        self._is_new_leader = True

    def record_change(self, command: m.Message | None) -> None:
        """Track the chunks of an applied commit if a server has registered since they were allocated.

        That server may have lost its replica unnoticed, during a restart or under another leader, and sent its full
        report before the commit listed it. The allocation times of another leader may come from a fast clock.
        """
        if command is None or not self._leadership.is_leader:
            return
        for chunk in (command,) if isinstance(command, CommitTail) else new_chunks_of(command):
            if chunk.servers and (self._is_new_leader or allocated_ms(chunk.handle) <= self._registered_ms):
                self.unclaimed.watch(chunk.handle)
        if isinstance(command, CommitTail) and command.servers:
            for server_id in self.unclaimed.servers_of(command.handle):
                if server_id not in command.servers:  # it published its replica, but the seal got no reply
                    self.request_report(server_id)

    def delete_queues(self) -> dict[ServerId, DeleteOrders]:
        return {server_id: session.queue for server_id, session in self.sessions.items()}

    def confirmed(self) -> frozenset[ServerId]:
        """Return the servers whose replicas this leader has verified against a full report."""
        return frozenset(server_id for server_id in self.sessions if self.sessions.is_confirmed(server_id))

    def unverified(self) -> frozenset[ServerId]:
        """Return the servers whose replicas may differ from the chunk map, e.g. after a restart with a disk missing."""
        return frozenset(it for it in self._state.parts.servers if not self.sessions.is_verified(it))

    def forget(self, server_id: ServerId) -> None:
        """Drop all soft state of a server that was removed from the registry."""
        self.sessions.pop(server_id, None)
        self._view.damaged.drop_server(server_id)
        self.unclaimed.drop_server(server_id)
        self._healing.forget_server(server_id)

    @property
    def stray_count(self) -> int:
        """The number of replicas that appear to belong to lost or replaced master metadata, and so are not deleted."""
        return sum(session.tally.stray_count for session in self.sessions.values())

    @property
    def orphan_count(self) -> int:
        """The strays that are no sign of lost metadata: this state allocated them, or a history mark would differ."""
        if self._state.parts.history.last is None:
            return 0
        return sum(it.tally.stray_count - it.tally.foreign_count for it in self.sessions.values())

    def recount_strays(self, server_id: ServerId) -> None:
        """Presume that a server has no strays left, and request a full report that confirms it."""
        if (session := self.sessions.get(server_id)) is not None and session.tally.stray_count:
            session.tally.clear_strays()
            session.needs_report = True

    def request_report(self, server_id: ServerId) -> None:
        """Have a server report again, because the chunk map may lack one of its replicas."""
        if (session := self.sessions.get(server_id)) is not None:
            session.needs_report = True

    def has_draining_disk(self, server_id: ServerId) -> bool:
        seen = self._view.get(server_id)
        return seen is not None and any(disk.is_leaving for disk in seen.disks)

    # --- registration -------------------------------------------------------------------------------

    @request(m.RegisterServer, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=True)
    async def register(self, message: m.RegisterServer, deadline: Deadline) -> m.RegisterServerReply:
        """Register a chunk server; raise `InvalidArgument` if the request is invalid or a live server has its ID."""
        self._leadership.require()
        _check_registration(message)
        self._reject_duplicate_id(message)
        known = self._state.parts.servers.get(message.server_id)
        wanted = (message.name, message.address, message.rack)
        if known is None or (known.name, known.address, known.rack) != wanted:
            await self._leadership.barrier(deadline)  # a deposed leader must not answer from a stale registry
            await self._leadership.propose_or_raise(PutServer(message.server_id, *wanted))
            self._leadership.require()  # leadership may have changed during the proposal, which resets the view
            try:
                self._reject_duplicate_id(message)
            except InvalidArgument:
                if known is not None:  # the original registered during the proposal: restore its registry entry
                    await self._leadership.propose_or_raise(
                        PutServer(known.server_id, known.name, known.address, known.rack)
                    )
                raise
        now_s = self._clock.monotonic()
        seen = self._view.register(
            message.server_id,
            message.incarnation,
            message.address,
            message.capacity,
            now_s,
            message.level,
            message.boot_id,
        )
        seen.has_masked_boot_id = message.has_masked_boot_id
        for location in self._state.parts.servers.layout.of([message.server_id]):
            self._view.links.forget(location.machine)
        if message.server_id in self.sessions:  # a scan, which a new leader need not repeat for every server
            self.unclaimed.drop_server(message.server_id)
        self.sessions[message.server_id] = ServerSession()
        self._registered_ms = self._state.parts.clock_at(self._clock.wall_ms())
        self._view.damaged.drop_server(message.server_id)
        self._healing.forget_server(message.server_id)
        log.info("server_registered", server=message.name, address=message.address, id=message.server_id)
        return m.RegisterServerReply(self._config.name)

    @request(m.ReportStart, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
    async def report_start(self, message: m.ReportStart) -> m.Done:
        """Record the progress of a known server that is loading its disks."""
        self._leadership.require()
        if any(server.address == message.address for server in self._state.parts.servers.values()):
            self._view.starts.record(message.address, message.progress, self._clock.monotonic())
        return m.Done()

    async def _record_hardware(self, message: m.Heartbeat) -> None:
        """Tell the state which kernel and disks a server has now. The next heartbeat repeats a failed attempt."""
        server, seen = self._state.parts.servers.get(message.server_id), self._view.get(message.server_id)
        if server is None or seen is None or not seen.boot_id:
            return
        devices = tuple(sorted({disk.device for disk in message.disks if disk.device and disk.state != "failed"}))
        if (server.boot_id, server.devices) != (seen.boot_id, devices):
            with contextlib.suppress(DfsError):
                await self._leadership.propose_or_raise(PutHardware(server.server_id, seen.boot_id, devices))

    def _reject_duplicate_id(self, message: m.RegisterServer) -> None:
        """Refuse a server whose ID is in use. One that has run beside its original stays refused, since it is outdated.

        The server itself remembers that, because the leader may change when the original's machine restarts.
        """
        server_id, twins, now_s = message.server_id, self._view.twins, self._clock.monotonic()
        known, twin = self._state.parts.servers.get(server_id), twins.find(server_id, message.incarnation)
        is_proven = message.is_twin or (twin is not None and twin.is_proven)
        duplicate = self._view.duplicate_of(server_id, message.incarnation, message.address, now_s)
        original = duplicate or (known if is_proven and known and known.address != message.address else None)
        if original is None:
            return
        twins.record(server_id, message.incarnation, f"{message.name} ({message.address})", now_s).is_proven = is_proven
        log.error("server_twin_refused", server=message.name, address=message.address, runs_at=original.address)
        raise InvalidArgument(
            f"chunk server {message.name} at {message.address} has the same ID ({id_text(message.server_id)}) as the "
            f"{'live ' if duplicate else ''}server at {original.address}: a data directory was copied, or one server "
            "was started twice. Stop one of them, and restart this one if it is to stay; a copied data directory must "
            "be emptied before it can be used",
            **({"twin": "yes"} if is_proven else {}),
        )

    # --- heartbeats -----------------------------------------------------------------------------------

    @request(m.Heartbeat, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
    async def heartbeat(self, message: m.Heartbeat) -> m.HeartbeatReply:
        """Apply a heartbeat's changes to the chunk map, and reply with the copy and delete requests that are due."""
        self._leadership.require()
        _check_heartbeat(message)
        await self._history.check(message.server_id, message.mark)
        server_id, now_s = message.server_id, self._clock.monotonic()
        self._clock.record(server_id, message.clock_ms)
        session = self.sessions.get(server_id)
        is_forgotten = self._state.parts.servers.get(server_id) is None  # it may have reconnected while being removed
        if session is None or is_forgotten or not self._view.record_heartbeat(message, now_s):
            return m.HeartbeatReply(
                must_register=True,
                must_report=False,
                masters=self._leadership.changed_addresses,
                level=self._state.level,
                clock_ms=self._clock.wall_ms(),
                revoked=self._state.parts.keys.revocations(),
                reduced=self._state.parts.keys.reductions(self._state.parts.calendar_ms),
                has_groups=self._state.parts.uses_erasure,
            )
        self._view.record_links(message, self._state.parts.servers.layout, now_s)
        session.recent.record((replica.handle for replica in message.added), now_s, is_held=True)
        session.recent.record(message.removed, now_s, is_held=False)
        self._view.damaged.update(server_id, message.damaged, message.damaged_removed)
        for handle in (*message.damaged_removed, *message.removed):
            session.unused_since_ms.pop(handle, None)
        for handle in message.removed:
            if handle in self.unclaimed or self._is_unknown(handle):
                self.unclaimed.remove(server_id, handle)
        if session.is_idle:  # the last page of a report in progress would cancel a request for another
            session.check_expected()
            session.recent.forget_before(now_s - CHANGE_MEMORY_S)
        await self._apply_changes(message, session)
        await self._record_hardware(message)
        has_ended = self._end_copies(message)
        if message.evicting:
            self._healing.evicting[server_id] = message.evicting[: m.EVICTING_MAX]
        if has_ended and self._healing.plan_more and len(self._healing.copies.of(server_id)) < COPIES_LOW:
            await self._healing.plan_more()  # otherwise the server would idle until the next repair run
        copies, rate_max = self._copy_orders(server_id) if self._leadership.is_leader else ((), 0)
        session.heartbeat_count += 1
        link_checks = self._view.take_link_checks(server_id)
        return m.HeartbeatReply(
            must_register=False,
            must_report=session.must_report(now_s),
            revoked=self._state.parts.keys.revocations(),
            reduced=self._state.parts.keys.reductions(self._state.parts.calendar_ms),
            activated=self._state.parts.keys.activations(self._state.parts.calendar_ms),
            orders=self._deletions.replica_orders(server_id, session, self._healing.trims),
            copies=copies,
            copy_rate_max=rate_max,
            mark=self._history.mark_for(server_id),
            masters=self._leadership.changed_addresses,
            damaged_orders=self._deletions.damaged_orders(server_id, session),
            has_groups=self._state.parts.uses_erasure,
            level=self._state.level,
            clock_ms=self._clock.wall_ms(),
            link_checks=tuple(link_checks),
            link_urgencies=tuple(link_checks.items()),
            link_speed=round(self._view.verdict.usual_speed),
        )

    async def _apply_changes(self, message: m.Heartbeat, session: ServerSession) -> None:
        """Apply to the state a server's added and removed replicas, and those missing from its last report."""
        server_id, gone, missing = message.server_id, self._gone(message.server_id, session), session.missing
        changes = self._additions(server_id, session, message.added)
        changes += self._removals(server_id, [*message.removed, *gone])
        session.removing_count += len(gone)
        try:
            await self.correct(server_id, changes)
        except BaseException:
            missing.extendleft(reversed(gone))  # retry with the next heartbeat
            raise
        finally:
            session.removing_count -= len(gone)
        garbage = list(filter(self._state.parts.chunks.is_garbage, (*session.held_losses, *message.removed)))
        held = list(filter(self._facts.is_held, garbage))
        for batch in batches([handle for handle in garbage if not self._facts.is_held(handle)]):
            await self._leadership.propose_or_raise(ForgetGarbage(server_id, tuple(batch)))
        session.held_losses = held
        session.queue.confirm(message.removed)

    def _additions(
        self, server_id: ServerId, session: ServerSession, added: Sequence[ReplicaReport], page: int = NO_PAGE
    ) -> list[ReplicaChange]:
        """Classify a server's reported replicas, queue deletions as needed, and return corrections to the chunk map."""
        changes = []
        verdicts = [self._facts.classify(server_id, replica) for replica in added]
        session.tally.record(page, verdicts)
        for replica, verdict in zip(added, verdicts, strict=True):
            if verdict in UNCLAIMED or replica.handle in self.unclaimed:
                self.unclaimed.record(server_id, replica.handle, replica.length)
            if verdict in UNKNOWN and self._state.parts.kept_copies.may_be_lost(replica.handle):
                session.unused_since_ms.setdefault(replica.handle, self._state.clock_ms)
            if verdict is Verdict.LIST and self._is_unlisted(server_id, replica.handle):
                continue
            if verdict in (Verdict.KEEP, Verdict.LIST):
                session.queue.confirm((replica.handle,))  # a pending order was for a bad replica, since replaced
            if verdict is Verdict.KEEP and not session.recent.was_removed(replica.handle):
                session.expected.pop(replica.handle, None)
            if verdict is Verdict.LIST and not session.recent.was_removed(replica.handle):
                changes.append(ReplicaChange(replica.handle, True, replica.length, replica.crc))
            elif verdict.is_delete:
                self._order_deletion(session, replica, verdict)
                changes += self._removals(server_id, [replica.handle])  # a stale replica stops counting immediately
        if foreign := verdicts.count(Verdict.FOREIGN):
            log.error(
                "foreign_replicas_kept",
                server_id=server_id,
                count=foreign,
                born_ms=self._state.parts.incarnation_start_ms,
            )
        return changes

    def _is_unlisted(self, server_id: ServerId, handle: ChunkHandle) -> bool:
        """Return whether a replica awaits deletion as surplus, and its server was not asked to copy the chunk again."""
        return self._healing.trims.holds(server_id, handle) and not self._healing.copies.is_for(server_id, handle)

    def _removals(self, server_id: ServerId, handles: Iterable[ChunkHandle]) -> list[ReplicaChange]:
        chunks = ((handle, self._state.parts.chunks.view(handle)) for handle in handles)
        return [
            ReplicaChange(handle, False) for handle, chunk in chunks if chunk is not None and server_id in chunk.servers
        ]

    def _gone(self, server_id: ServerId, session: ServerSession) -> list[ChunkHandle]:
        """Dequeue the next batch of replicas that the chunk map lists but the server's last full report lacked.

        Replicas that a heartbeat has added since then are not missing and are skipped.
        """
        if session.heartbeats_awaited > 0:
            session.heartbeats_awaited -= 1
        if session.heartbeats_awaited > 0 or not session.missing:
            return []
        taken = [session.missing.popleft() for _ in range(min(len(session.missing), m.HEARTBEAT_CHANGES_MAX))]
        gone = [handle for handle in taken if not session.recent.was_added(handle)]
        if gone:
            log.warning("replicas_missing", server_id=server_id, count=len(gone))
        return gone

    def begin_fetch(self, server_id: ServerId, handle: ChunkHandle) -> None:
        """Keep the earlier deletion of a replica from unlisting the new one. A later loss still does."""
        session = self.sessions.get(server_id)
        if session is not None and session.is_confirmed and session.recent.was_removed(handle):
            session.recent.record((handle,), self._clock.monotonic(), is_held=True)

    async def list_replica(self, server_id: ServerId, replica: ReplicaReport) -> None:
        """Register a replica that a server has confirmed in a reply, unless it awaits deletion as surplus."""
        if not self._is_unlisted(server_id, replica.handle):
            await self.correct(server_id, [ReplicaChange(replica.handle, True, replica.length, replica.crc)])

    async def correct(self, server_id: ServerId, changes: Sequence[ReplicaChange]) -> None:
        """Apply replica changes to the chunk map.

        A replica can be deleted while the command that adds it is in flight. The heartbeat that reports the deletion
        then finds nothing to remove from the map, so this method checks again afterwards. Likewise, a replica can be
        stored again while its removal is in flight.
        """
        session = self.sessions.get(server_id)
        try:
            for batch in batches(changes):
                await self._leadership.propose_or_raise(ChangeReplicas(server_id, tuple(batch)))
        except BaseException:
            if any(change.is_added for change in changes):
                self.request_report(server_id)  # the additions may still be applied later, without the check below
            raise
        listed = (change.handle for change in changes if change.is_added)
        gone = [] if session is None else [handle for handle in listed if session.recent.was_removed(handle)]
        for batch in batches(self._removals(server_id, gone)):
            await self._leadership.propose_or_raise(ChangeReplicas(server_id, tuple(batch)))
        if session is not None and any(map(session.recent.was_added, gone)):
            self.request_report(server_id)

    # --- queued deletions and uncommitted chunks ------------------------------------------------------

    def _order_deletion(self, session: ServerSession, replica: ReplicaReport, verdict: Verdict) -> None:
        wait_s = self._config.garbage_grace_s if verdict is Verdict.GARBAGE else 0.0
        if wait_s and session.queue.room < ORDERS_WAITING_MAX // 2:
            return  # leave room for orders without a grace period; the garbage task queues this one again
        session.queue.add(replica, self._clock.monotonic() + wait_s)

    async def recheck_unclaimed(self) -> None:
        """Recheck uncommitted chunks: stop tracking committed ones, and queue the deletion of abandoned ones."""
        claimed: dict[ChunkHandle, float] = {}
        now_s = self._clock.monotonic()
        found_by_s = now_s - HEARTBEATS_AWAITED * self._config.heartbeat_interval_s
        if self._is_new_leader:
            verified = self.sessions.keys() - self.unverified()
            self._is_new_leader = not all(server.server_id in verified for server in self._state.parts.servers.all())
        for handles in self.unclaimed.slices(CLASSIFIED_PER_SLICE):
            for handle in handles:
                if (chunk := self._state.parts.chunks.view(handle)) is not None:
                    since_s = self._claimed.get(handle, now_s)
                    if since_s <= found_by_s:  # all of its servers should have reported it by now
                        self._expect_unreported(handle, chunk.servers)
                        self.unclaimed.drop(handle)
                    else:
                        claimed[handle] = since_s
                    continue
                holders, is_abandoned = self.unclaimed.servers_of(handle), self._state.parts.is_abandoned(handle)
                is_over = is_abandoned or allocated_ms(handle) < self._state.parts.horizon_ms
                if self._state.parts.chunks.is_garbage(handle) or (is_over and not holders):
                    self.unclaimed.drop(handle)
                    continue
                replica = ReplicaReport(handle, 0, 0)
                if is_abandoned:  # orphans are left to full reports, which can detect mass orphaning (ReportTally)
                    for server_id in holders:
                        if (session := self.sessions.get(server_id)) is not None:
                            self._order_deletion(session, replica, Verdict.GIVEN_UP)
            await asyncio.sleep(0)
        self._claimed = claimed

    def _is_unknown(self, handle: ChunkHandle) -> bool:
        return self._state.parts.chunks.view(handle) is None and not self._state.parts.chunks.is_garbage(handle)

    def _expect_unreported(self, handle: ChunkHandle, servers: Iterable[ServerId]) -> None:
        """Expect a committed chunk from the servers that are not known to have reported it.

        A commit lists the servers that the chunk was written to, but a disk may have failed since. The server reported
        that loss while the chunk was not yet in the map, so the report had no effect.
        """
        known = self.unclaimed.servers_of(handle)
        for server_id in () if self.unclaimed.is_partial else servers:
            if server_id not in known and (session := self.sessions.get(server_id)) is not None:
                session.expected[handle] = HEARTBEATS_AWAITED

    def layout_of(self, handle: ChunkHandle) -> GroupLayout | None:
        """Return what a chunk server needs to compute a chunk, or None if the chunk is in no erasure group."""
        if (group := self._state.parts.chunks.group_of(handle)) is None:
            return None
        return GroupLocations(self._state.parts, self._view, self._clock.monotonic()).layout(group, self.read_token)

    def is_backup_wanted(self) -> bool:
        """Whether the trim of an erasure group waits for a backup."""
        wanted_ms = self._healing.backup_wanted_ms
        return bool(wanted_ms) and not is_backed_up(self._state.parts, wanted_ms)

    # --- copy orders ----------------------------------------------------------------------------------

    def _end_copies(self, message: m.Heartbeat) -> bool:
        """Record the replica copies that a heartbeat reports as finished or failed; return whether there were any.

        The heartbeat's changes must already be in the chunk map.
        """
        healing, server_id, now_s = self._healing, message.server_id, self._clock.monotonic()
        server = self._state.parts.servers.get(server_id)
        name = "?" if server is None else server.name
        # A mismatched replica makes its copy fail. A new order at once would cancel the deletion of that replica.
        valid = (it.handle for it in message.added if it.handle in healing.copies and not self._is_stale(server_id, it))
        finished = healing.copies.finish(server_id, list(valid))
        for order in finished:
            healing.meter(order).record(order.plan.chunk.length, now_s)
            if order.plan.move_source is not None and len(healing.move_sources) < MOVE_SOURCES_MAX:
                healing.move_sources[order.plan.handle] = order.plan.move_source
            log.debug("copy_done", handle=order.plan.handle, server=name)
        failed = healing.copies.fail(server_id, message.copy_failures, now_s)
        for order in failed:
            healing.meter(order).failed_count += 1
            text = next((f.text for f in message.copy_failures if f.handle == order.plan.handle), "")
            log.warning("copy_failed", handle=order.plan.handle, server=name, reason=text)
        healing.copies.acknowledge(server_id, message.copying, now_s)
        for handle in message.removed:
            healing.trims.drop(server_id, handle)
        return bool(finished or failed)

    def _is_stale(self, server_id: ServerId, replica: ReplicaReport) -> bool:
        return self._facts.classify(server_id, replica) is Verdict.STALE

    def _copy_orders(self, server_id: ServerId) -> tuple[tuple[CopyReplica, ...], int]:
        """Return the copy requests for a server's next heartbeat reply, and their rate limit in bytes per second."""
        orders = self._healing.copies.of(server_id)
        is_low_priority = bool(orders) and not any(order.plan.work is Work.COPY for order in orders)
        disk_count = working_disk_count(self._view.get(server_id))
        rate = self._config.server_rate("balance_rate" if is_low_priority else "repair_rate", disk_count)
        due = []
        for plan in (order.plan for order in self._healing.copies.take_due(server_id)):
            damaged = self._view.damaged.servers_of(plan.handle)  # for the blocks that no listed replica has intact
            sources = map(self._state.parts.servers.get, dict.fromkeys((*plan.sources, *damaged)))
            addresses = tuple(server.address for server in sources if server is not None)
            token, group = self.read_token(plan.handle), self.layout_of(plan.handle)
            due.append(
                CopyReplica(plan.handle, plan.chunk.length, plan.chunk.crc, addresses, token, plan.is_urgent, group)
            )
        return tuple(due), self._view.copy_rate(server_id, rate)

    # --- full reports ----------------------------------------------------------------------------------------

    @request(m.ChunkReport, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
    async def report(self, message: m.ChunkReport, deadline: Deadline) -> m.ChunkReportReply:
        """Process one page of a full chunk report: add valid replicas that the chunk map lacks, and queue deletions."""
        self._leadership.require()
        if len(message.replicas) > m.REPORT_PAGE_MAX:
            raise InvalidArgument(f"a chunk report page may contain at most {m.REPORT_PAGE_MAX} replicas")
        server = self._view.known(message.server_id, message.incarnation)
        session = self.sessions.get(message.server_id)
        if server is None or session is None:
            raise InvalidArgument(
                "this chunk server is not registered with the leader; it must register before it reports"
            )
        now_s = self._clock.monotonic()
        self._view.touch(server, now_s)
        if message.page == 0 and (session.receiver is None or session.receiver.report_id != message.report_id):
            session.receiver = ReportReceiver(message.report_id, now_s)
        if session.receiver is None:
            raise InvalidArgument(f"chunk report {message.report_id} did not begin at page 0; start it again")
        try:
            session.receiver.accept(message, now_s)
        except InvalidArgument:
            session.receiver, session.needs_report = None, True
            raise
        await self._leadership.barrier(deadline)  # only an up-to-date state may classify a chunk as an orphan
        changes: list[ReplicaChange] = []
        session.tally.begin(message.page)
        for part in batched(message.replicas, CLASSIFIED_PER_SLICE):
            changes += self._additions(message.server_id, session, part, message.page)
            await asyncio.sleep(0)
        await self.correct(message.server_id, changes)
        if message.is_last:
            session.needs_report, session.reported_s = False, now_s
        return m.ChunkReportReply(self._deletions.replica_orders(message.server_id, session, self._healing.trims))

    async def compare_next(self) -> bool:
        """Compare all completed reports with the chunk map; return False if there is none.

        The map is scanned once for all of them, in slices. A replica that is in the map but not in the report counts as
        missing only after two more heartbeats.
        """
        sessions = self.sessions.items()
        complete = {known: (it, it.receiver) for known, it in sessions if it.receiver and it.receiver.is_complete}
        if not complete:
            return False
        missing: dict[ServerId, deque[ChunkHandle]] = {server_id: deque() for server_id in complete}
        pause_at = self._clock.monotonic() + SLICE_S
        # A batch takes about 2 ms at a million chunks.
        for replicas in self._state.parts.chunks.replicas_on(complete.keys()):
            for start in range(0, len(replicas) or 1, SLICE_STEPS):
                for server_id, handle in replicas[start : start + SLICE_STEPS]:
                    if handle not in complete[server_id][1].handles:
                        missing[server_id].append(handle)
                if self._clock.monotonic() >= pause_at:
                    await asyncio.sleep(0)
                    pause_at = self._clock.monotonic() + SLICE_S
        for server_id, (session, receiver) in complete.items():
            if session.receiver is receiver:  # no newer report has started in the meantime
                session.receiver = None
                session.missing = missing[server_id]
                session.was_compared = True
                session.heartbeats_awaited = HEARTBEATS_AWAITED
                count = len(receiver.handles)
                log.info("report_compared", server_id=server_id, replicas=count, not_found=len(session.missing))
        return True


def batches[ItemT](items: Sequence[ItemT]) -> Iterator[Sequence[ItemT]]:
    """Split `items` into batches that each fit in one command."""
    for start in range(0, len(items), CHANGES_PER_COMMAND):
        yield items[start : start + CHANGES_PER_COMMAND]


def _check_heartbeat(message: m.Heartbeat) -> None:
    """Raise `InvalidArgument` if a heartbeat exceeds the protocol's limits or contains an invalid handle."""
    if len(message.added) + len(message.removed) > m.HEARTBEAT_CHANGES_MAX:
        raise InvalidArgument(f"a heartbeat carries at most {m.HEARTBEAT_CHANGES_MAX} changes; send the rest later")
    if len(message.disks) > DATA_DIRS_MAX:
        raise InvalidArgument(f"a chunk server has at most {DATA_DIRS_MAX} data directories, not {len(message.disks)}")
    check_handles(replica.handle for replica in message.added)
    check_handles((*message.removed, *message.damaged, *message.damaged_removed))
    if len(message.damaged) + len(message.damaged_removed) > m.DAMAGE_CHANGES_MAX:
        raise InvalidArgument(f"a heartbeat lists at most {m.DAMAGE_CHANGES_MAX} damaged replicas; send the rest later")
    if max(len(message.copying), len(message.copy_failures)) > m.COPIES_WAITING_MAX:
        raise InvalidArgument(f"a heartbeat may list at most {m.COPIES_WAITING_MAX} copy orders; send the rest later")


def _check_registration(message: m.RegisterServer) -> None:
    """Raise `InvalidArgument` unless the registration has a valid level, ID, name, rack, capacity and address."""
    if message.level < LEVEL_PREVIOUS:
        log.error("server_too_old", server=message.name, level=message.level, action=STOP_AND_UPGRADE)
        raise InvalidArgument(
            f"chunk server {message.name} supports only feature level {message.level}, but the masters need "
            f"{LEVEL_PREVIOUS}: {STOP_AND_UPGRADE}"
        )
    if len(message.server_id) != ID_SIZE or not message.incarnation:
        raise InvalidArgument(f"chunk server {message.name!r} sent an invalid ID; check its data directories")
    for what, text in (("name", message.name), ("rack", message.rack)):
        if not 0 < len(text) <= NAME_SIZE_MAX or not text.isprintable():
            raise InvalidArgument(
                f"chunk server {what} must be 1 to {NAME_SIZE_MAX} printable characters, got {text[:NAME_SIZE_MAX]!r}"
            )
    if len(message.boot_id) > NAME_SIZE_MAX or not message.boot_id.isprintable():
        raise InvalidArgument(f"chunk server {message.name} sent an invalid boot ID")
    if message.capacity <= 0:
        raise InvalidArgument(
            f"chunk server {message.name} has no working data directory (capacity 0); check its data_dirs and its log"
        )
    try:
        split_address(message.address)
    except ConfigError as error:
        raise InvalidArgument(f"chunk server {message.name} sent an invalid address: {error}") from None
