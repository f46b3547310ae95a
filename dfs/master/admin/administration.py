"""Handlers for administrative requests.

They cover chunk servers (decommission, maintenance, removal, balancing) and masters (leadership transfer, checkpoints).
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from dfs.config.settings import DiskRate
from dfs.errors import Conflict, InvalidArgument, NotFound, Overloaded
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.component import Component
from dfs.master.deletion.pins import Pins
from dfs.master.healing.balance import plan_balance
from dfs.master.healing.group_health import why_indispensable
from dfs.master.healing.group_repair import count_dependents
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.reports import Reports
from dfs.master.healing.server_set import Availability, ServerSet
from dfs.master.healing.status import balance_status, seconds, server_mode
from dfs.master.healing.tasks import Removal
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import NEVER_SEEN_S, ClusterView, Liveness, working_disk_count
from dfs.master.state.commands import BALANCE_ASKED, BALANCE_STOPPED, SetBalance, SetServerMode
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.views import RegisteredServer
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.parts import CheckpointStatus, PlannedMove
from dfs.raft.replicated_log import ReplicatedLog
from dfs.rules.formatting import shell_quote
from dfs.rules.ids import ServerId, id_text
from dfs.runtime.log import get_logger

UNKNOWN_SHOWN_MAX = 8  # maximum number of servers listed in an error message

log = get_logger(__name__)


class ServerAdministration:
    """Handles administrative requests about chunk servers on the leader."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        monitor: ReplicationMonitor,
        reports: Reports,
        pins: Pins,
        leadership: Leadership,
        copies_depend_on: Callable[[ServerId], bool],
    ) -> None:
        self._copies_depend_on = copies_depend_on
        self._state, self._view, self._monitor, self._reports = state, view, monitor, reports
        self._leadership, self._config, self._clock = leadership, leadership.config, leadership.clock
        self.removal = Removal(
            state, view, pins, leadership, lambda server: self._is_dead(server, self._clock.monotonic())
        )

    def component(self) -> Component:
        return Component(
            handlers={
                m.DecommissionServer: self.decommission,
                m.SetMaintenance: self.maintenance,
                m.RemoveServer: self.remove,
                m.BalanceServers: self.balance,
            }
        )

    @request(m.DecommissionServer, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def decommission(self, message: m.DecommissionServer, context: RequestContext) -> m.Message:
        """Start, plan or cancel the draining of a chunk server. The request is idempotent."""
        await self._leadership.barrier(context.deadline)
        server = self.find(message.name)
        server_set = self.known_servers()
        left = [member for member in server_set if member.room > 0 and member.server_id != server.server_id]
        count, size = self._to_copy(server.server_id, server_set)
        if not message.is_cancel and not server.is_leaving:
            self._check_enough_servers(server, len(left))
            self._check_erasure_codes(server, server_set)
            self._check_enough_space(server, size, sum(member.free for member in left))
        if not message.is_plan and server.is_leaving == message.is_cancel:
            await self._leadership.propose_or_raise(
                SetServerMode(server.server_id, not message.is_cancel, server.maintenance_until_ms)
            )
            event = "draining_cancelled" if message.is_cancel else "draining_begins"
            log.info(event, server=server.name, chunks=count, size=size, asked_by=context.peer)
        survey = await self._monitor.refresh()
        mode = server_mode(
            self._state, self.find(id_text(server.server_id)), survey, self._wall_ms(), self._copies_depend_on
        )
        eta_s = seconds(size, self._total_rate("repair_rate", [member.server_id for member in left]))
        return m.DecommissionServerReply(server.name, mode, count, size, len(left), eta_s)

    def known_servers(self) -> ServerSet:
        """Return a snapshot of all servers; raise `Overloaded` while a new leader does not know which are alive."""
        server_set = self._monitor.server_set()
        if not server_set.is_complete:
            names = ", ".join(member.name for member in server_set.unknown[:UNKNOWN_SHOWN_MAX])
            raise Overloaded(
                f"the new leader has not yet received a heartbeat from {len(server_set.unknown)} of the chunk servers "
                f"({names}); retry in at most {self._config.dead_after_s:g} s"
            )
        return server_set

    def _to_copy(self, server_id: ServerId, server_set: ServerSet) -> tuple[int, int]:
        """Return the number and total size of the chunks that would be under-replicated without this server."""
        count = size = 0
        for row in self._state.parts.chunks.sets_on(server_id):
            others = [member for member in server_set.members_of(row.servers) if member.server_id != server_id]
            if sum(member.availability is Availability.PRESENT for member in others) < row.goal:
                count, size = count + row.count, size + row.size
        coded = [row for row in self._state.parts.chunks.coded_sets() if row.servers == (server_id,)]
        return count + sum(row.count for row in coded), size + sum(row.size for row in coded)

    def _check_erasure_codes(self, server: RegisteredServer, server_set: ServerSet) -> None:
        parts = self._state.parts
        if parts.chunks.groups and not self._config.backup_interval_s:
            raise Conflict(
                f"cannot drain chunk server {server.name}: moving erasure-coded data needs metadata backups; set "
                "backup_interval in cluster.ini and restart the masters"
            )
        widths = {(shape.code, len(shape.slots)) for shape in parts.chunks.groups.shapes()}
        widths |= {(policy.code, policy.code.width) for policy in parts.erasure_policies.values()}
        if reason := why_indispensable(server.server_id, widths, server_set):
            raise Conflict(
                f"cannot drain chunk server {server.name}: {reason}; add a server in its place first, or "
                "set a smaller code (dfs erasure set) and wait for the conversion"
            )

    def _check_enough_servers(self, server: RegisteredServer, left: int) -> None:
        """Raise `Conflict` if draining `server` would leave too few servers for a replication factor now met."""
        present = left + 1
        goals = [row.goal for row in self._state.parts.chunks.sets_on(server.server_id) if row.goal <= present]
        goal = max([*goals, min(self._config.replication, present)])
        if left < goal:
            raise Conflict(
                f"cannot drain chunk server {server.name}: chunks need {goal} replicas, but only {left} of the other "
                "servers can accept chunks; add a server first, or lower the replication of the files (dfs setrep)"
            )

    @staticmethod
    def _check_enough_space(server: RegisteredServer, size: int, free: int) -> None:
        if size > free:
            raise Conflict(
                f"cannot drain chunk server {server.name}: {size} bytes must be moved, but the other servers have "
                f"only {free} bytes free; add disks or servers, or delete files and their snapshots"
            )

    @request(m.SetMaintenance, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def maintenance(self, message: m.SetMaintenance, context: RequestContext) -> m.Message:
        if not 0 <= message.duration_s <= m.MAINTENANCE_MAX_S:
            raise InvalidArgument(
                f"maintenance duration must be between 0 and {m.MAINTENANCE_MAX_S:g} s, got {message.duration_s:g} s; "
                "for a longer outage, drain the server (dfs admin decommission)"
            )
        await self._leadership.barrier(context.deadline)
        server = self.find(message.name)
        if message.duration_s:
            self.known_servers()  # the reply counts the chunks that will have no other live replica
        until_ms = self._wall_ms() + round(message.duration_s * 1000) if message.duration_s else 0
        await self._leadership.propose_or_raise(SetServerMode(server.server_id, server.is_leaving, until_ms))
        log.info("maintenance_set", server=server.name, until_ms=until_ms, asked_by=context.peer)
        server_set = self._monitor.server_set()
        live = {member.server_id for member in server_set if member.availability.is_live}
        single = await count_dependents(self._state, server.server_id, live)
        for row in self._state.parts.chunks.sets_on(server.server_id):
            others = [member for member in server_set.members_of(row.servers) if member.server_id != server.server_id]
            single += 0 if any(member.availability.is_live for member in others) else row.count
        return m.SetMaintenanceReply(server.name, until_ms and until_ms - self._state.clock_offset_ms, single)

    @request(m.RemoveServer, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def remove(self, message: m.RemoveServer, context: RequestContext) -> m.Message:
        await self._leadership.barrier(context.deadline)
        now_s = self._clock.monotonic()
        dead = [server for server in self._named(message.name) if self._is_dead(server, now_s)]
        server = dead[0] if len(dead) == 1 else self.find(message.name)
        if not self._is_dead(server, now_s):
            age_s = self._view.age_s(server.server_id, now_s)
            if age_s == NEVER_SEEN_S:
                raise Overloaded(
                    f"the new leader does not yet know whether chunk server {server.name} is running; retry in at "
                    f"most {self._config.dead_after_s:g} s"
                )
            raise Conflict(
                f"chunk server {server.name} sent a heartbeat {age_s:.0f} s ago and would register again; drain it "
                f"(dfs admin decommission {shell_quote(server.name)}), stop it, and remove it "
                f"{self._config.dead_after_s:g} s later"
            )
        try:
            count, lost = await self.removal.forget(server.server_id, is_forced=message.is_forced)
        except Conflict as error:
            hint = "" if message.is_forced or not self._is_dead(server, self._clock.monotonic()) else " (--force)"
            raise Conflict(f"chunk server {server.name} cannot be removed: {error.message}{hint}") from None
        finally:
            if not self._is_dead(
                server, self._clock.monotonic()
            ):  # the map may have lost replicas that it has reported
                self._reports.sessions.pop(server.server_id, None)
        self._view.forget(server.server_id)
        self._reports.forget(server.server_id)
        return m.RemoveServerReply(server.name, id_text(server.server_id), count, lost)

    def _is_dead(self, server: RegisteredServer, now_s: float) -> bool:
        return self._view.liveness(server.server_id, now_s) is Liveness.DEAD

    @request(m.BalanceServers, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def balance(self, message: m.BalanceServers, context: RequestContext) -> m.Message:
        """Plan, start or stop balancing. Starting it while it is running only changes the threshold."""
        if message.action not in ("plan", "start", "stop"):
            raise InvalidArgument(f"invalid balance action {message.action!r}; expected plan, start or stop")
        if not 0 < message.threshold <= 1:
            raise InvalidArgument(f"balance threshold must be greater than 0 and at most 1, got {message.threshold:g}")
        await self._leadership.barrier(context.deadline)
        if message.action != "stop":
            self.known_servers()
        threshold_ppm = max(1, round(message.threshold * 1_000_000))
        if message.action != "plan":
            mode = BALANCE_ASKED if message.action == "start" else BALANCE_STOPPED
            await self._leadership.propose_or_raise(SetBalance(mode, threshold_ppm if mode == BALANCE_ASKED else 0))
            log.info("balance_set", action=message.action, threshold=message.threshold, asked_by=context.peer)
        await self._monitor.refresh()
        flows = plan_balance(self._monitor.fills(), message.threshold)
        moves = tuple(
            PlannedMove(self._name(flow.source), self._name(flow.target), flow.size)
            for flow in flows[: m.MOVES_SHOWN_MAX]
        )
        targets = {flow.target for flow in flows}
        eta_s = seconds(sum(flow.size for flow in flows), self._total_rate("balance_rate", targets))
        status = balance_status(self._state, self._monitor)
        return m.BalanceServersReply(status, moves, eta_s)

    def _total_rate(self, key: DiskRate, targets: Iterable[ServerId]) -> int:
        return sum(self._config.server_rate(key, working_disk_count(self._view.get(it))) for it in targets)

    def _named(self, name: str) -> list[RegisteredServer]:
        return [
            server for server in self._state.parts.servers.all() if name in (server.name, id_text(server.server_id))
        ]

    def find(self, name: str) -> RegisteredServer:
        """Return the server with this name or ID. If several share the name, prefer the one that is not dead."""
        found = self._named(name)
        now_s = self._clock.monotonic()
        if len(found) > 1:
            found = [server for server in found if not self._is_dead(server, now_s)] or found
        if len(found) == 1:
            return found[0]
        if found:
            listed = ", ".join(f"{id_text(server.server_id)} at {server.address}" for server in found)
            raise InvalidArgument(f"{len(found)} chunk servers are named {name!r}; specify one by its ID: {listed}")
        known = ", ".join(sorted({server.name for server in self._state.parts.servers.all()})[:20])
        raise NotFound(f"no chunk server is named {name!r}; known names: {known or 'none'}")

    def _name(self, server_id: ServerId) -> str:
        server = self._state.parts.servers.get(server_id)
        return id_text(server_id) if server is None else server.name

    def _wall_ms(self) -> int:
        return self._state.parts.clock_at(self._clock.wall_ms())


class MasterAdmin:
    """Handles administrative requests addressed to one master: leadership transfer and checkpoints."""

    def __init__(self, replicated: ReplicatedLog, leadership: Leadership, backups: BackupCoordinator) -> None:
        self._log, self._leadership, self._backups = replicated, leadership, backups

    def component(self) -> Component:
        return Component(
            handlers={m.TransferLeadership: self.transfer, m.WriteCheckpoint: self.write, m.ReadCheckpoint: self.read}
        )

    @request(m.TransferLeadership, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def transfer(self, message: m.TransferLeadership, context: RequestContext) -> m.Message:
        """Transfer leadership to the target master. The request is idempotent."""
        await self._leadership.barrier(context.deadline)
        if message.target != self._leadership.name:
            log.info("leadership_handing_over", target=message.target, asked_by=context.peer)
            await self._leadership.hand_over(message.target, context.deadline)
        return m.TransferLeadershipReply(message.target)

    @request(m.WriteCheckpoint, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=False)
    async def write(self, message: m.WriteCheckpoint, context: RequestContext) -> m.Message:
        """Write a checkpoint. If it is for an export, its chunks are pinned."""
        return await self._backups.checkpoint(message, context, self._write)

    async def _write(self, message: m.WriteCheckpoint, context: RequestContext) -> m.Message:
        if message.is_current:
            await self._leadership.barrier(context.deadline)
        begun_s = time.monotonic()
        written = await self._log.write_checkpoint(context.deadline.check("writing a checkpoint"))
        return m.WriteCheckpointReply(
            CheckpointStatus(written.index, written.size, written.age_s, time.monotonic() - begun_s)
        )

    @request(m.ReadCheckpoint, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=True)
    async def read(self, message: m.ReadCheckpoint, _context: RequestContext) -> m.Message:
        file = self._log.checkpoint_file(message.index)
        if file is None:
            raise Conflict(
                f"checkpoint {message.index} of master {self._leadership.name} was replaced by a newer one; start again"
            )
        if not 0 <= message.offset <= file.size:
            raise InvalidArgument(f"offset {message.offset} is outside the checkpoint, which has {file.size} bytes")
        data = await asyncio.to_thread(_read, file.path, message.offset)
        return m.ReadCheckpointReply(data, message.offset + len(data) >= file.size)


def _read(path: Path, offset: int) -> bytes:
    try:
        with path.open("rb") as file:
            file.seek(offset)
            return file.read(m.CHECKPOINT_PIECE_MAX)
    except FileNotFoundError:
        raise Conflict(f"checkpoint {path.name} was replaced by a newer one; start again") from None
