"""The master's RPC service, which dispatches each request to its handler.

Reads are linearizable: a read barrier confirms leadership and that the local state is current, and the state is then
read without awaiting (dfs.master.proposals). A read that allows staleness is served by any master whose state is fresh
enough. A mutation message is itself the log command, and its result is stored in the replicated state.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias
from zlib import crc32

import msgspec

import dfs
from dfs.clock import SYSTEM_CLOCK, Clock
from dfs.config import ClusterConfig
from dfs.errors import DfsError, InvalidArgument, LimitExceeded, NotFound, ProtocolError, Unsupported
from dfs.feature_level import LEVEL, LEVEL_ATTRIBUTES, LEVEL_ID_SKIPS, LEVEL_INODES
from dfs.ids import ID_SIZE, ServerId
from dfs.log import get_logger, unexpected
from dfs.master.access import replies as key_replies
from dfs.master.access.audit import AuditFile, AuditLog
from dfs.master.access.control import AccessControl
from dfs.master.access.grants import KeyGrants
from dfs.master.access.limits import KeyLimits
from dfs.master.admin.administration import MasterAdmin, ServerAdministration
from dfs.master.admin.diagnosis import Diagnosis, disk_space
from dfs.master.admin.disks import DiskAdministration
from dfs.master.admin.members import MemberAdministration
from dfs.master.admin.state_summary import summarize_state
from dfs.master.admin.statistics import Statistics
from dfs.master.admin.time_reset import TimeReset
from dfs.master.admin.upgrade import UpgradeCoordinator
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.cluster_clock import ClocksTask, ClusterClock
from dfs.master.compaction.compactor import Compactor
from dfs.master.compaction.mover import Mover
from dfs.master.component import BackgroundTask
from dfs.master.files.chunk_locator import ChunkLocator, server_info
from dfs.master.files.inline import InlineChunks, InlineTask
from dfs.master.files.lock_queues import LockQueues
from dfs.master.files.lost_tails import LostTails
from dfs.master.files.recalls import Recalls
from dfs.master.files.recent_changes import RecentChanges
from dfs.master.files.recent_relocations import RecentRelocations
from dfs.master.files.schedules import ScheduleTask
from dfs.master.files.tails import TailCoordinator
from dfs.master.files.writers import OpenWrites
from dfs.master.first_proposals import FirstProposals
from dfs.master.healing.eviction import EvictionTask
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.orders import Healing
from dfs.master.healing.reports import Reports
from dfs.master.healing.salvage import SalvageTask
from dfs.master.healing.servers import ClusterView, Liveness, ServerView, replaced_servers
from dfs.master.healing.status import healing_status, server_mode
from dfs.master.healing.tasks import BalanceTask, CopyScheduler, RepairTask, ReplacedServersTask, SurplusTask
from dfs.master.leadership import Leadership
from dfs.master.legacy.released_readers import ReleasedReaders
from dfs.master.meter import MasterMeter
from dfs.master.proposals import ProposalQueue, ReadIndexQueue
from dfs.master.raft_state import MUTATIONS, SINCE, MasterState
from dfs.master.state.handlers.put_checks import check_put
from dfs.master.state.tree.attributes import without_attributes, without_nanoseconds
from dfs.master.state.tree.key_trash import EarlyExpiry
from dfs.master.state.views import RegisteredServer
from dfs.net import messages as m
from dfs.net.aio.server import DirectFuture, RequestContext
from dfs.net.parts import FileStatus, MasterStatus, ServerStatus
from dfs.net.security.auth import ClusterKey
from dfs.raft.replicated_log import ReplicatedLog

Handler: TypeAlias = Callable[[Any, RequestContext], Awaitable[m.Message]]

log = get_logger(__name__)


class MasterService:
    """The request handlers of one master. `handle` may serve many requests concurrently on one event loop."""

    def __init__(
        self,
        *,
        config: ClusterConfig,
        name: str,
        state: MasterState,
        replicated: ReplicatedLog,
        key: ClusterKey,
        clock: Clock = SYSTEM_CLOCK,
        rng: random.Random | None = None,
        audit_file: AuditFile | None = None,
    ) -> None:
        self.name, self.state, self.replicated = name, state, replicated
        self._config, self._key = config, key
        self._clock = clock = ClusterClock(clock)
        self._began_s = clock.monotonic()
        self._rng = rng = rng or random.Random()  # noqa: S311 - used for load balancing, not for secrets
        self.meter = MasterMeter()
        self.leadership = leadership = Leadership(replicated, config, name, clock, state)
        self.view = view = ClusterView(
            heartbeat_interval_s=config.heartbeat_interval_s, dead_after_s=config.dead_after_s
        )
        self.healing = healing = Healing()
        self.reports = reports = Reports(state, view, leadership, healing, key)
        self.history = reports.history
        leadership.before_proposal = FirstProposals(state, leadership, self.history, rng).precede
        self.monitor = monitor = ReplicationMonitor(state, view, reports, healing, leadership)
        self.backups = backups = BackupCoordinator(state, view, reports, leadership, replicated, key)
        self.administration = ServerAdministration(state, view, monitor, reports, leadership, self._depends_on)
        self._access = access = ChunkLocator(config, state, view, key, clock, rng, lambda: leadership.masters)
        self.tails = TailCoordinator(config, state, view, leadership, access, key, clock, reports.is_lost_and_pinned)
        lost_tails = LostTails(state, leadership, self.tails)
        self.disks = DiskAdministration(
            state, view, reports, leadership, self.administration, key, self.cluster_view, backups, lost_tails
        )
        self.schedules = ScheduleTask(state, leadership, self.tails)
        self.inline = InlineChunks(state, access, leadership, key, clock, reports)
        self.compactor = Compactor(state, leadership, Mover(state, view, access, leadership, key))
        self._released_readers = ReleasedReaders(state, leadership, key)
        self._diagnosis = Diagnosis(state, view, reports, leadership, key)
        self._time_reset = TimeReset(state, view, leadership, key)
        self.upgrade = UpgradeCoordinator(config, state, view, leadership, replicated)
        feed = (crc32(name.encode()) & 0xFFFFF) << 43 | clock.own_ms()  # unique to this master process
        self._changes = RecentChanges(feed, leadership, clock)
        self._recalls = Recalls(state, leadership, clock)
        self._lock_queues = LockQueues(state, leadership, clock, self._recalls.start)
        self._relocations = RecentRelocations()
        state.on_change, state.on_inode_change = self._record_change, self._record_inodes
        self.writers = OpenWrites(state, reports, leadership, clock)
        self._read_queue = ReadIndexQueue(leadership, self.meter, state.authorize)
        self._proposals = ProposalQueue(leadership, self.tails, state, self.meter)
        self._knows_level = False  # whether this leader has applied all entries from earlier terms
        self._reads = self._make_reads()
        self._handlers = self._make_handlers(MasterAdmin(replicated, leadership))
        self._key_limits = KeyLimits(state, reports.unclaimed, self.writers, clock)
        state.on_early_expiry = self._record_early_expiry
        self.access_control = AccessControl(
            state,
            leadership,
            clock,
            grants=KeyGrants(key, clock, config.token_lifetime_s),
            limits=self._key_limits,
            audit=AuditLog(audit_file, clock),
            dispatch=self._dispatch,
            reads=frozenset(self._reads),
        )
        self.fast_paths = {  # for the most frequent client requests
            kind.type_code: self._read_queue.fast_path(kind, self._reads[kind], self._is_fast_path_eligible)
            for kind in (m.Stat, m.Locate)
        }

    def _make_reads(self) -> dict[type[m.Message], Callable[[Any], m.Message]]:
        """Return the read handlers by message type. Each computes its reply from the state without awaiting."""
        return {
            m.GetClusterStatus: lambda _: self.cluster_view(),
            m.Stat: self._stat,
            m.ListDirectory: self._list_directory,
            m.ListTree: lambda message: self._listed(
                message.path, *self.state.list_tree(message.path, message.after, message.limit)
            ),
            m.ListDirectories: lambda message: m.ListDirectoriesReply(
                *self.state.list_directories(message.path, message.start)
            ),
            m.ListObjects: self._list_objects,
            m.CheckPut: lambda message: check_put(self.state.parts, message),
            m.ListTrash: self._list_trash,
            m.ListSnapshots: lambda message: m.ListSnapshotsReply(
                *self.state.list_snapshots(message.path, (message.after_directory, message.after_name))
            ),
            m.ListSchedules: self.schedules.list_schedules,
            m.ListQuotas: lambda message: m.ListQuotasReply(
                *self.state.list_quotas(message.path, message.after, is_effective=message.is_effective)
            ),
            m.GetKey: self._get_key,
            m.ListKeys: lambda message: m.ListKeysReply(
                *self.state.keys.page(message.after), self.state.calendar_at(self._clock.wall_ms())
            ),
            m.GetLock: self._lock_queues.get_lock,
            m.ListLocks: self.state.list_locks,
            m.FindFiles: self.state.find_files,
            m.TraceExtents: self._relocations.trace,
            m.CheckVersion: self.state.check_version,
            m.Locate: lambda message: self._access.locate(message, has_heartbeats=self.leadership.is_leader),
            m.LocateMany: lambda message: self._access.locate_many(message, has_heartbeats=self.leadership.is_leader),
            m.LocateFiles: lambda message: self._access.locate_files(message, has_heartbeats=self.leadership.is_leader),
        }

    def _make_handlers(self, admin: MasterAdmin) -> dict[type[m.Message], Handler]:
        """Return the table from message type to handler."""
        members = MemberAdministration(self.state, self.leadership, self.replicated, self._key)
        return {
            m.Ping: self._ping,
            m.GetMasterStatus: self._master_status,
            m.SummarizeState: lambda _message, _context: summarize_state(self.state, self.leadership),
            m.Allocate: self._allocate,
            m.OpenTail: lambda message, context: self.tails.open(message, context.deadline, context.caller),
            m.CloseTail: lambda message, context: self.tails.close(message, context.deadline, context.caller),
            m.EndTail: lambda message, context: self.tails.end(message, context.deadline, asked_by=context.peer),
            m.TailReport: lambda message, context: self.tails.report(message, context.deadline),
            m.RegisterServer: lambda message, context: self.reports.register(message, context.deadline),
            m.Heartbeat: lambda message, _: self.reports.heartbeat(message),
            m.ChunkReport: lambda message, context: self.reports.report(message, context.deadline),
            m.TransferLeadership: admin.transfer,
            m.ChangeMembers: members.change,
            m.VerifyMasters: members.verify,
            m.WriteCheckpoint: lambda message, context: self.backups.checkpoint(message, context, admin.write),
            m.TakeBackup: self.backups.take_now,
            m.KeepExport: self.backups.keep_export,
            m.RemoveBackup: self.backups.remove,
            m.ListNewerCopies: self.backups.newer.list_requested,
            m.ReadCheckpoint: admin.read,
            m.DecommissionServer: self.administration.decommission,
            m.SetMaintenance: self.administration.maintenance,
            m.RemoveServer: self.administration.remove,
            m.BalanceServers: self.administration.balance,
            m.DrainDisk: self.disks.drain,
            m.DeleteStrays: self.disks.delete_strays,
            m.FinishUpgrade: self.upgrade.finish,
            m.AcceptRollback: self.backups.newer.accept,
            m.ResetTime: self._time_reset.reset,
            m.SurveyFiles: self._survey,
            m.Compact: self.compactor.compact,
            m.SurveySpace: self._survey_space,
            m.GetReport: self._diagnosis.report,
            m.GetStatistics: Statistics(self.state, self.view, self.leadership, self.meter).reply,
            m.ReportDenials: lambda message, context: self.access_control.record_denials(message, context),  # noqa: PLW0108
            m.KeepOpen: self._keep_open,
            m.KeepWrites: self.writers.keep,
            m.AbandonWrites: self.writers.abandon,
            m.FollowChanges: self._follow_changes,
            m.FollowRecalls: self._recalls.follow,
            m.FollowTurns: self._lock_queues.follow,
        }

    @property
    def allowed(self) -> frozenset[type[m.Message]]:
        """The message types that a master accepts. Any other type is a protocol error."""
        return frozenset((*self._reads, *MUTATIONS, *self._handlers, m.ForwardedMutation))

    def _record_change(self, command: m.Message | None) -> None:
        self._changes.record(command)
        self._time_reset.record_change(command)
        self._recalls.record_change(command)
        self._lock_queues.record_change(command)
        self._relocations.record(command)
        self.reports.record_change(command)
        self.compactor.record_change(command)
        self.access_control.record_change(command)

    def _record_inodes(self, session: bytes, changes: list[tuple[int, str, int]]) -> None:
        self._changes.record_inodes(session, changes)
        if self.access_control.feeds:
            self.access_control.feeds.record_inodes(session, changes)

    def _record_early_expiry(self, expired: EarlyExpiry) -> None:
        if self.leadership.is_leader:
            self._key_limits.record_early_expiry(expired)

    def on_leadership(self, is_leader: bool) -> None:
        """Reset the soft state about chunk servers and writers when this master gains or loses leadership."""
        log.info("leadership_gained" if is_leader else "leadership_lost", term=self.leadership.status().term)
        self.meter.leaderships += is_leader
        self._knows_level = False
        self.view.reset(self._clock.monotonic())
        self.reports.reset()
        self.healing.reset()
        self.monitor.reset()
        self.backups.reset()
        self.writers.reset()
        self._recalls.reset()
        self._lock_queues.reset()
        self._key_limits.reset()

    def healing_tasks(
        self,
    ) -> list[BackgroundTask]:
        """Return the leader's healing and inline chunk tasks, followed by the clock polling task."""
        state, monitor, leadership = self.state, self.monitor, self.leadership
        scheduler = CopyScheduler(state, monitor, self._rng)
        return [
            RepairTask(state, monitor, scheduler),
            SalvageTask(state, self.view, monitor),
            SurplusTask(state, monitor, self.reports, leadership),
            BalanceTask(state, monitor, leadership, scheduler),
            EvictionTask(state, monitor, scheduler, self._rng),
            ReplacedServersTask(self._config, state, self.view, self.administration.removal, self._clock),
            self.history,
            InlineTask(self.inline, state),
            ClocksTask(lambda: leadership.masters, self.name, self._key, self._clock),
        ]

    def handle(self, message: m.Message, context: RequestContext) -> Awaitable[m.Message]:
        """Return an awaitable for the reply to a request. A failure is an `ErrorReply` or a raised `DfsError`."""
        if type(message) is m.ForwardedMutation:
            try:
                message, context = self.access_control.unwrap(message, context, self._key)
            except DfsError as error:
                refused = DirectFuture()
                refused.fail(error)
                return refused
        if context.caller.key_id or self.state.keys or type(message) is m.CreateKey:
            return self.access_control.handle(message, context)
        return self._dispatch(message, context)

    def _dispatch(self, message: m.Message, context: RequestContext) -> Awaitable[m.Message]:
        if isinstance(message, m.LockFile | m.GetLock) and self._recalls.is_needed(message):
            return self._serve_after_recall(message, context)
        return self._serve(message, context)

    async def _serve_after_recall(self, message: m.LockFile | m.GetLock, context: RequestContext) -> m.Message:
        await self._recalls.recall(message, context)
        return await self._serve(message, context)

    def _serve(self, message: m.Message, context: RequestContext) -> Awaitable[m.Message]:
        read = self._reads.get(type(message))
        if read is not None:
            if context.caller.key_id:
                read = self._read_for_key(message, self._key_of(context)) or read
            elif self._released_readers.is_sender_of(message):  # such a client has no access key
                return self._released_readers.locate(lambda: self._read(message, read, context), context.deadline)
            return self._read(message, read, context)
        if isinstance(message, m.Mutation) and type(message) in MUTATIONS:
            if self._knows_level or self.state.level >= LEVEL:
                return self._propose(message, context)
            return self._propose_by_level(message, context)
        return self._act(message, context)

    def _read(
        self, message: m.Message, read: Callable[[Any], m.Message], context: RequestContext
    ) -> Awaitable[m.Message]:
        if not getattr(message, "takes_inline", True):
            return self.inline.without_inline(
                lambda: self._read_queue.wait(message, read, context.deadline, context.caller), context.deadline
            )
        return self._read_queue.wait(message, read, context.deadline, context.caller)

    def _list_trash(self, query: m.ListTrash) -> m.ListTrashReply:
        if query.newest_of:
            return self.state.subtree("/").list_trash(query)
        return m.ListTrashReply(*self.state.list_trash(query.after, m.LIST_LIMIT_MAX))

    def _read_for_key(self, message: m.Message, key: m.KeyRecord) -> Callable[[Any], m.Message] | None:
        """Return the handler of a read that names no path and must be filtered by the key's directory."""
        match message:
            case m.ListTrash():
                return lambda query: self.state.subtree(key.root).list_trash(query)
            case m.FindFiles():
                return lambda query: self.state.subtree(key.root).find_files(query)
            case m.GetClusterStatus():
                return lambda _: key_replies.cluster_status(
                    key, self.state.subtree(key.root).directory(), self.cluster_view()
                )
        return None

    def _key_of(self, context: RequestContext) -> m.KeyRecord:
        """Return the record of the access key of an admitted request."""
        key = self.state.keys.get(context.caller.key_id)
        assert key is not None, "the request was not admitted"
        return key

    def _propose(self, message: m.Mutation, context: RequestContext) -> Awaitable[m.Message]:
        if (
            isinstance(message, m.CommitFile | m.CommitMany | m.CommitTogether | m.ComposeFile)
            and not message.replication
        ):
            # Resolve the default here: the state machine must not depend on local configuration.
            message = msgspec.structs.replace(message, replication=self._config.replication)
        if self.state.level < LEVEL_ATTRIBUTES and type(message) not in SINCE:
            message = without_attributes(message)
        if self.state.level < LEVEL_INODES:
            message = without_nanoseconds(message)
        if self.state.level < LEVEL_ID_SKIPS and isinstance(message, m.AppendExtents):
            message = msgspec.structs.replace(message, seen=None)  # an older master stops at an unknown field
        if isinstance(message, m.LockFile):
            message = self._lock_queues.with_turn(message, context.caller)
        message = self.inline.with_handles(message)
        return self._proposals.wait(message, context.deadline, context.caller)

    async def _propose_by_level(self, message: m.Mutation, context: RequestContext) -> m.Message:
        """Propose after a read barrier, because a new leader may not have applied a feature level increase yet."""
        await self.leadership.barrier(context.deadline)
        self._knows_level = True
        return await self._propose(message, context)

    def _is_fast_path_eligible(self, message: m.Stat | m.Locate) -> bool:
        """Return whether a read can take the fast path, which only confirms leadership and reads the state.

        Clients without inline support never can, because inline chunks may be committed during the confirmation.
        """
        is_plain = not message.stale_ms and getattr(message, "takes_inline", True)
        return is_plain and not self._released_readers.is_sender_of(message)

    async def _act(self, message: m.Message, context: RequestContext) -> m.Message:
        name, code = type(message).__name__, ""
        handler = self._handlers.get(type(message))
        if handler is None:
            raise ProtocolError(
                f"a master does not handle {name} messages; the request may be meant for a chunk server"
            )
        begun_s = self.meter.begin(name)
        try:
            reply = await handler(message, context)
            if isinstance(reply, m.ErrorReply):
                code = reply.code
        except DfsError as error:
            code = error.code
            raise
        finally:
            self.meter.end(name, begun_s, code)
        return reply

    # --- any master -----------------------------------------------------------------------------------

    async def _ping(self, _message: m.Ping, _context: RequestContext) -> m.Message:
        return m.Pong(self.name, "master", dfs.__version__, self._clock.own_ms())

    async def _master_status(self, _message: m.GetMasterStatus, _context: RequestContext) -> m.Message:
        return m.GetMasterStatusReply(self.own_status(), self._config.name, self.leadership.member_list())

    def own_status(self) -> MasterStatus:
        status, (capacity, free) = self.leadership.status(), disk_space(self._config, self.name)
        uptime_s, checksums = self._clock.monotonic() - self._began_s, self.replicated.checksum_status
        checkpoint, stale_s = self.replicated.checkpoint_file(), self.replicated.staleness_s()
        return MasterStatus(
            self.name,
            status.role,
            status.term,
            status.applied_index,
            status.commit_index,
            status.leader or "",
            dfs.__version__,
            uptime_s,
            checkpoint.index if checkpoint else 0,
            checkpoint.size if checkpoint else 0,
            checkpoint.age_s if checkpoint else -1.0,
            -1.0 if stale_s is None else stale_s,
            sum(unexpected().values()),
            LEVEL,
            self.state.level,
            self._clock.own_ms(),
            excluded=status.excluded,
            disk_capacity=capacity,
            disk_free=free,
            checksum_index=checksums.index,
            checksum=checksums.checksum,
            checksum_pending=checksums.pending_index,
            checksum_dispute=checksums.dispute,
            is_checksum_unconfirmed=checksums.is_unconfirmed,
        )

    # --- reads --------------------------------------------------------------------------------------------

    def _stat(self, message: m.Stat) -> m.Message:
        status = self.state.stat(message.path, with_xattrs=message.with_xattrs)
        return m.StatReply(status, is_open=self.state.tails.at(message.path) is not None)

    def _get_key(self, message: m.GetKey) -> m.Message:
        if not message.key_id:
            raise NotFound("this client uses the cluster secret, not an access key")
        if (key := self.state.keys.get(message.key_id)) is None:
            raise NotFound(f"there is no access key with the ID {message.key_id.hex()[:64]}")
        return m.KeyReply(key)

    def _list_directory(self, message: m.ListDirectory) -> m.Message:
        if not 1 <= message.limit <= m.LIST_LIMIT_MAX:
            raise InvalidArgument(
                f"listing limit must be between 1 and {m.LIST_LIMIT_MAX} entries, got {message.limit}"
            )
        page = self.state.list_directory(message.path, message.after, message.limit, with_xattrs=message.with_xattrs)
        return self._listed(message.path, *page)

    def _list_objects(self, message: m.ListObjects) -> m.Message:
        page = self.state.list_objects(message)
        if message.with_tails:
            return page
        return msgspec.structs.replace(page, entries=self.tails.with_tail_sizes(message.path, page.entries))

    def _listed(self, path: str, entries: tuple[FileStatus, ...], has_more: bool) -> m.Message:
        return m.ListDirectoryReply(self.tails.with_tail_sizes(path, entries), has_more)

    async def _follow_changes(self, message: m.FollowChanges, context: RequestContext) -> m.Message:
        if context.caller.is_node:
            return await self._changes.follow(message, context.deadline)
        reply = await self.access_control.feeds.follow(self._key_of(context).root, message, context.deadline)
        self.access_control.valid_key(context.caller)  # it may have expired during the wait
        self.state.authorize(message, context.caller)
        return reply

    async def _survey_space(self, message: m.SurveySpace, context: RequestContext) -> m.Message:
        """A key does not see the result, so it must not cause the work."""
        return await self.compactor.survey_space(message, context) if context.caller.is_node else m.Done()

    async def _survey(self, message: m.SurveyFiles, context: RequestContext) -> m.Message:
        if message.takes_inline:
            return await self._diagnosis.survey(message, context)
        return await self.inline.without_inline(lambda: self._diagnosis.survey(message, context), context.deadline)

    def cluster_view(self) -> m.GetClusterStatusReply:
        """Return this master's current view of the cluster. It is only meaningful on the leader."""
        now_s = self._clock.monotonic()
        servers = self.state.servers()
        live = self.view.offered((server.server_id for server in servers), now_s)
        replaced = replaced_servers(servers, self.view)  # hidden, because the same daemon now runs with new disks
        unclaimed, stored_size = self.reports.unclaimed.space(lambda handle: self.state.chunk(handle) is not None)
        space = msgspec.structs.replace(
            self.state.space(live), unclaimed_count=unclaimed, unclaimed_stored_size=stored_size
        )
        statuses = tuple(self._server_status(one, now_s) for one in servers if one.server_id not in replaced)
        return m.GetClusterStatusReply(
            statuses,
            space,
            self._config.replication,
            self._config.chunk_size,
            healing_status(self.state, self.monitor),
            LEVEL if self.state.is_untouched else self.state.level,  # a new cluster has no upgrade to finish
            self.reports.stray_count,
            self.state.is_imported,
            backup=self.backups.status(),
            compaction=self.compactor.status(space),
            rollback=self.history.rollback,
            time_ahead_ms=max(0, self.state.calendar_ms - self._clock.wall_ms()),
            lost_tail_count=len(self.tails.lost_tails()),
        )

    def _depends_on(self, server_id: ServerId) -> bool:
        """Return whether a draining server has needed data that is not in the chunk map."""
        return self.backups.depends_on(server_id) or self.tails.depends_on(server_id)

    def _server_status(self, server: RegisteredServer, now_s: float) -> ServerStatus:
        liveness = self.view.liveness(server.server_id, now_s)
        info = server_info(server, is_alive=liveness is not Liveness.DEAD)
        seen = self.view.get(server.server_id) or ServerView(server.server_id, b"", server.address, now_s, 0)
        age_s = self.view.age_s(server.server_id, now_s)
        survey, wall_ms = self.monitor.survey, self.state.clock_at(self._clock.wall_ms())
        mode = server_mode(self.state, server, survey, wall_ms, self._depends_on)
        left_count, left_size = survey.left.get(server.server_id, (0, 0)) if survey is not None else (0, 0)
        is_slow = liveness is Liveness.ALIVE and self.view.is_slow(server.server_id)
        return ServerStatus(
            info,
            "slow" if is_slow else liveness.value,
            age_s,
            seen.capacity,
            seen.free,
            seen.chunk_count,
            seen.disks,
            mode,
            server.maintenance_until_ms - self.state.clock_offset_ms if mode == "maintenance" else 0,
            left_count,
            left_size,
            survey.stored[server.server_id] if survey is not None else 0,
            round(seen.latency.wait_ms),
            seen.unexpected_count,
            seen.level,
            self._clock.ahead_ms(server.server_id),
            probe_failure=seen.probes.failure if liveness is Liveness.ALIVE else "",
        )

    # --- writes ---------------------------------------------------------------------------------------------

    async def _keep_open(self, message: m.KeepOpen, context: RequestContext) -> m.Message:
        """Handle a mount's list of open inodes, so that deleted files are kept while they are open.

        A command is logged only for inodes that have no name left, and to renew the mounts' lease.
        """
        if len(message.inodes) > m.OPEN_INODES_MAX:
            raise LimitExceeded(f"request names {len(message.inodes)} inodes, the limit is {m.OPEN_INODES_MAX}")
        if len(message.holder) not in (0, ID_SIZE):
            raise InvalidArgument(f"the ID of a mount must be {ID_SIZE} bytes, got {len(message.holder)}")
        await self.leadership.barrier(context.deadline)
        if not self.state.is_indexed:
            raise Unsupported("inodes cannot be addressed until `dfs admin finish-upgrade` has built the inode index")
        message = self.state.authorize(message, context.caller)
        if (command := self.state.plan_pins(message.inodes, message.holder)) is not None:
            await self.leadership.propose_or_raise(command)
        return m.Done()

    async def _allocate(self, message: m.Allocate, _context: RequestContext) -> m.Message:
        """Allocate chunks without confirming leadership, because an allocation guarantees nothing.

        A deposed leader that does not know it yet can allocate safely. Handles are random, so they do not collide.
        Tokens are signed with the key that all masters share. Placement uses heartbeats from within `dead_after`, as on
        the real leader, and the client retries a failed chain elsewhere. The chunks are invisible until their commit,
        which the real leader validates against its own state: it rejects unregistered servers and chunks allocated more
        than `orphan_grace` ago (docs/internals/healing.md). A round trip to the other masters would add nothing.
        """
        self.leadership.require()
        return self._access.allocate(message)
