"""What the leader reports about the cluster: chunk servers, space, healing, backups and compaction."""

from msgspec.structs import replace

from dfs.master.access.audit import AuditLog
from dfs.master.access.replies import cluster_status
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.compaction.compactor import Compactor
from dfs.master.component import Component
from dfs.master.deletion.rollback import RollbackGuard
from dfs.master.erasure.coordinator import ErasureCoordinator
from dfs.master.files.chunk_locator import server_info
from dfs.master.files.reclamation import SpaceReclaimer
from dfs.master.files.sealing.reports import TailReports
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.protection import protection_status
from dfs.master.healing.reports import Reports
from dfs.master.healing.status import healing_status, server_mode
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness, ServerView, replaced_servers
from dfs.master.state.operations.declarations import read
from dfs.master.state.operations.rights import EVERY_KEY
from dfs.master.state.queries.confinement import Reach
from dfs.master.state.queries.limits import reached_limits
from dfs.master.state.queries.rejections import current_rejections
from dfs.master.state.queries.space import tallied_space
from dfs.master.state.views import RegisteredServer
from dfs.net import messages as m
from dfs.net.parts import ServerStatus
from dfs.rules.ids import ServerId

AVOIDED_AFTER_S = 15.0  # of exclusions by clients; one failure makes a client exclude a server for 10 s


class ClusterStatusReporter:
    """Handles `GetClusterStatus`."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        reports: Reports,
        monitor: ReplicationMonitor,
        backups: BackupCoordinator,
        compactor: Compactor,
        tails: TailReports,
        erasure: ErasureCoordinator,
        history: RollbackGuard,
        reclaimer: SpaceReclaimer,
        audit: AuditLog,
    ) -> None:
        self._audit = audit
        self._state, self._view, self._reports, self._monitor = state, view, reports, monitor
        self._backups, self._compactor, self._tails, self._erasure = backups, compactor, tails, erasure
        self._history, self._reclaimer, self._config, self._clock = history, reclaimer, monitor.config, monitor.clock

    def component(self) -> Component:
        return Component(
            reads={m.GetClusterStatus: self._get_status},
            key_reads={m.GetClusterStatus: self._get_status_for_key},
        )

    @read(m.GetClusterStatus, paths={}, rights=EVERY_KEY, is_counted=False)
    def _get_status(self, _query: m.GetClusterStatus) -> m.Message:
        return self.current()

    def _get_status_for_key(self, key: m.KeyRecord, _query: m.GetClusterStatus) -> m.Message:
        listable = map(Reach(self._state.parts, key.grants).directory, key.grants.roots(m.KeyRights.LIST))
        return cluster_status(key, [it for it in listable if it is not None], self.current())

    def current(self) -> m.GetClusterStatusReply:
        """Return this master's current view of the cluster. It is only meaningful on the leader."""
        state, now_s = self._state, self._clock.monotonic()
        servers, now_ms = state.parts.servers.all(), state.parts.clock_at(self._clock.wall_ms())
        replaced = replaced_servers(servers, self._view)  # hidden, because the same daemon now runs with new disks
        live = self._view.counted(servers, now_s)
        unclaimed, stored_size = self._reports.unclaimed.space(
            lambda handle: state.parts.chunks.view(handle) is not None
        )
        replicated, groups = list(state.parts.chunks.tallies(live)), self._monitor.groups
        space = tallied_space(state.parts, replicated, self._monitor.coded_tallies())
        space = replace(space, unclaimed_count=unclaimed, unclaimed_stored_size=stored_size)
        statuses = tuple(self._server_status(one, now_s) for one in servers if one.server_id not in replaced)
        return m.GetClusterStatusReply(
            statuses,
            space,
            self._config.replication,
            self._config.chunk_size,
            healing_status(state, self._monitor),
            state.level,
            self._reports.stray_count,
            state.parts.writers.is_imported,
            backup=self._backups.status(),
            compaction=self._compactor.status(space),
            rollback=self._history.rollback,
            time_ahead_ms=max(0, state.parts.calendar_ms - self._clock.wall_ms()),
            lost_tail_count=len(self._tails.lost_tails()),
            erasure=self._erasure.status(),
            rejections=tuple(current_rejections(state.parts, now_ms)),
            delegation_count=len(set(state.parts.delegates.holders.values())),
            has_foreign_mark=self._history.has_foreign_marks,
            is_start_accepted=bool(state.parts.history.floor_ms),
            orphan_count=self._reports.orphan_count,
            is_unconfirmed=self._history.is_unconfirmed,
            is_audit_backlogged=self._audit.is_backlogged,
            has_hard_mounts=self._config.hard_mounts,
            reached_limits=reached_limits(state.parts, now_ms),
            needs_compliance_consent=self._config.compliance_consent,
            created_level=state.parts.lineage.created_level,
            expired_trash=self._reclaimer.expired_trash(),
            protection=protection_status(
                state.parts, self._monitor.server_set(), replicated, groups, self._config.replication
            ),
        )

    def depends_on(self, server_id: ServerId) -> bool:
        """Return whether a draining server has needed data that is not in the chunk map."""
        return self._backups.depends_on(server_id) or self._tails.depends_on(server_id)

    def _server_status(self, server: RegisteredServer, now_s: float) -> ServerStatus:
        liveness = self._view.liveness(server.server_id, now_s)
        info = server_info(server, is_alive=liveness is not Liveness.DEAD)
        seen = self._view.get(server.server_id) or ServerView(server.server_id, b"", server.address, now_s, 0)
        age_s = self._view.age_s(server.server_id, now_s)
        survey, wall_ms = self._monitor.survey, self._state.parts.clock_at(self._clock.wall_ms())
        mode = server_mode(self._state, server, survey, wall_ms, self.depends_on)
        left_count, left_size = survey.left.get(server.server_id, (0, 0)) if survey is not None else (0, 0)
        location = self._state.parts.servers.layout[server.server_id]
        limp = self._view.verdict.limping.get(server.server_id)
        return ServerStatus(
            info,
            "slow" if limp and liveness is Liveness.ALIVE else liveness.value,
            age_s,
            seen.capacity,
            seen.free,
            seen.chunk_count,
            seen.disks,
            mode,
            server.maintenance_until_ms - self._state.clock_offset_ms if mode == "maintenance" else 0,
            left_count,
            left_size,
            survey.stored[server.server_id] if survey is not None else 0,
            round(seen.latency.wait_ms),
            seen.unexpected_count,
            seen.level,
            self._clock.ahead_ms(server.server_id),
            probe_failure=seen.probes.failure if liveness is Liveness.ALIVE else "",
            codec_error=seen.codec_error,
            surplus_size=self._monitor.healing.trims.size_on(server.server_id),
            domain=location.domain,
            machine=location.machine,
            start=self._view.starts.progress(server.address, now_s - self._config.dead_after_s),
            scrub_overdue_s=seen.scrub.overdue_s,
            slow_cause=limp.cause if limp else "",
            slow_reason=limp.text if limp else "",
            is_left_out=self._view.is_left_out(server.server_id),
            twin=self._view.twins.text(server.server_id, now_s),
            has_masked_boot_id=seen.has_masked_boot_id,
            is_avoided=seen.exclusions.duration_s(now_s) >= AVOIDED_AFTER_S,
        )
