"""Assembles a master from its components. The daemon and the tests differ only in the log, the clock and the host.

To add a request handler, a background task or an observer, return it from the `component` method of its class. A new
class also needs an entry in `Master.components`.
"""

import random
from collections.abc import Callable
from functools import partial
from zlib import crc32

from dfs.config import ClusterConfig
from dfs.master.access.audit import AuditFile, AuditLog
from dfs.master.access.control import AccessControl
from dfs.master.access.key_requests import KeyRequests
from dfs.master.access.limits import KeyLimits
from dfs.master.access.tokens import KeyTokens
from dfs.master.admin.administration import MasterAdmin, ServerAdministration
from dfs.master.admin.cluster_status import ClusterStatusReporter
from dfs.master.admin.diagnosis import Diagnosis
from dfs.master.admin.disk_calls import DiskCalls
from dfs.master.admin.disks import DiskAdministration
from dfs.master.admin.master_status import MasterStatusReporter
from dfs.master.admin.members import MemberAdministration
from dfs.master.admin.snapshot_space import SnapshotMeasurer
from dfs.master.admin.statistics import Statistics
from dfs.master.admin.strays import StrayAdministration
from dfs.master.admin.tasks import AdminTasks
from dfs.master.admin.time_reset import TimeReset
from dfs.master.admin.upgrade import UpgradeCoordinator
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.cluster_clock import ClocksTask, ClusterClock
from dfs.master.compaction.compactor import Compactor
from dfs.master.compaction.mover import Mover
from dfs.master.component import Component
from dfs.master.conversion import Conversion
from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.deletion.facts import FactFinder
from dfs.master.deletion.newer_copies import NewerCopies
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.pins import Pins
from dfs.master.deletion.rollback import RollbackGuard
from dfs.master.deletion.verifications import Verifications
from dfs.master.dispatcher import Dispatcher
from dfs.master.erasure.builder import GroupBuilder
from dfs.master.erasure.coordinator import ErasureCoordinator
from dfs.master.files.chunk_locator import ChunkLocator
from dfs.master.files.chunk_requests import ChunkRequests
from dfs.master.files.delegate_tracker import DelegateTracker
from dfs.master.files.delegation_policy import DelegationPolicy
from dfs.master.files.inline import InlineChunks
from dfs.master.files.lock_queues import LockQueues
from dfs.master.files.open_inodes import OpenInodes
from dfs.master.files.pacing import Pacer
from dfs.master.files.queries import NamespaceQueries
from dfs.master.files.recalls import Recalls
from dfs.master.files.recent_changes import RecentChanges
from dfs.master.files.recent_relocations import RecentRelocations
from dfs.master.files.reclamation import SpaceReclaimer
from dfs.master.files.schedules import ScheduleTask
from dfs.master.files.sealing.lost_tails import LostTails
from dfs.master.files.tails import TailCoordinator
from dfs.master.files.upload_expiry import UploadExpiryTask
from dfs.master.files.version_expiry import VersionExpiryTask
from dfs.master.files.version_sweeps import SweepDriver
from dfs.master.files.writers import OpenWrites
from dfs.master.first_proposals import FirstProposals
from dfs.master.healing.component import healing_component
from dfs.master.healing.group_encoder import GroupEncoder
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.orders import Healing
from dfs.master.healing.reports import Reports
from dfs.master.healing.suspicion import SuspicionTask
from dfs.master.host import Host, this_host
from dfs.master.housekeeping import housekeeping_component
from dfs.master.leadership import Leadership
from dfs.master.meter import MasterMeter
from dfs.master.mutations import Mutations
from dfs.master.observers import Observers
from dfs.master.proposals import ProposalQueue, ReadIndexQueue
from dfs.master.raft_state import MasterState
from dfs.master.servers.sessions import Sessions
from dfs.master.servers.view import ClusterView
from dfs.master.service import MasterService
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.tasks import TaskRunner, run_periodically
from dfs.master.write_guard import WriteGuard
from dfs.net.security.auth import ClusterKey
from dfs.raft.replicated_log import ReplicatedLog
from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.runtime.log import get_logger

# Returns an unstarted log that applies commands to the state and reports each change of leadership to the callback.
type OpenLog = Callable[[MasterState, Callable[[bool], None]], ReplicatedLog]

log = get_logger(__name__)


def build_master(
    config: ClusterConfig,
    name: str,
    key: ClusterKey,
    open_log: OpenLog,
    *,
    state: MasterState | None = None,
    clock: Clock = SYSTEM_CLOCK,
    rng: random.Random | None = None,
    audit_file: AuditFile | None = None,
    host: Host | None = None,
) -> Master:
    """Return a master that is ready to be started: first its `log`, then `service.listen`, then its `runner`."""
    state = MasterState() if state is None else state
    rng = rng or random.Random()  # noqa: S311 - used for load balancing, not for secrets
    master = Master(config, name, key, open_log, state, ClusterClock(clock), rng, audit_file, host or this_host(key))
    components = master.components()
    master.dispatcher.install(components)
    master.runner.install(components)
    master.observers.install(components)
    return master


class Master:
    """The parts of one master. Create it with `build_master`, which connects them."""

    def __init__(
        self,
        config: ClusterConfig,
        name: str,
        key: ClusterKey,
        open_log: OpenLog,
        state: MasterState,
        clock: ClusterClock,
        rng: random.Random,
        audit_file: AuditFile | None,
        host: Host,
    ) -> None:
        self.config, self.name, self.key, self.state, self.clock, self.rng = config, name, key, state, clock, rng
        self.connections = connections = host.connections
        self.observers = Observers(state)
        self.log = open_log(state, self.on_leadership)
        self.leadership = leadership = Leadership(self.log, config, name, clock, state)
        self.meter = MasterMeter()
        self.pacer = Pacer(self.meter)
        self.conversion = conversion = Conversion(state, leadership, self.log, self._reset_components)
        self.runner = TaskRunner(lambda: leadership.is_leader and not conversion.is_pending)

        # Chunk servers
        self.view = view = ClusterView(
            heartbeat_interval_s=config.heartbeat_interval_s, dead_after_s=config.dead_after_s
        )
        sessions = Sessions()

        # Deletion
        self.history = history = RollbackGuard(state, view, leadership)
        self.newer = newer = NewerCopies(state, history, leadership, connections)
        self.trust = trust = TrustAssessor(history, newer)
        self.pins = pins = Pins(state, trust)
        facts, verifications = (
            FactFinder(state, view, sessions, trust, pins, clock),
            Verifications(config, connections, clock),
        )
        self.deletions = deletions = Deletions(state, view, facts, trust, verifications, clock)

        # Healing and backups
        self.healing = Healing()
        self.reports = reports = Reports(
            state, view, sessions, leadership, self.healing, history, facts, deletions, verifications.read_token
        )
        self.monitor = ReplicationMonitor(state, view, reports, self.healing, trust, leadership)
        self.backups = BackupCoordinator(state, view, reports, leadership, self.log, connections, trust, pins, newer)
        self.upgrade = UpgradeCoordinator(state, view, leadership, self.log)
        self.write_guard = WriteGuard(state, history, reports, self.backups, leadership)
        leadership.before_proposal = self.write_guard.check, FirstProposals(state, leadership, history, rng).precede

        # Files
        self.locator = locator = ChunkLocator(config, state, view, key, clock, rng, lambda: leadership.masters)
        self.reclaimer = SpaceReclaimer(state, locator, reports, self.monitor, trust, leadership)
        self.tails = TailCoordinator(
            config, state, view, leadership, locator, connections, clock, deletions, pins, reports.list_replica
        )
        self.schedules = ScheduleTask(state, leadership, self.tails)
        self.inline = InlineChunks(state, locator, leadership, connections, clock, reports, view)
        self.writers = OpenWrites(state, reports, leadership, clock)
        encoder = GroupEncoder(state, view, reports, leadership, connections, rng)
        mover = Mover(state, view, locator, leadership, key, self.healing, encoder)
        self.compactor = Compactor(state, leadership, mover, trust, host)
        self.snapshot_space = SnapshotMeasurer(state, leadership, host)
        builder = GroupBuilder(state, view, self.monitor, locator, leadership, encoder, rng)
        self.erasure = ErasureCoordinator(
            state, view, reports, self.monitor, leadership, self.compactor, self.backups, builder, host
        )
        feed = (crc32(name.encode()) & 0xFFFFF) << 43 | clock.own_ms()  # unique to this master process
        self.changes = RecentChanges(feed, leadership, clock)
        self.recalls = Recalls(state, leadership, clock)
        self.delegates = DelegateTracker(state, leadership, self.recalls)
        self.lock_queues = LockQueues(state, leadership, clock, self.recalls.start)

        # Administration
        self.master_status = MasterStatusReporter(state, leadership, self.log, host)
        self.cluster_status = ClusterStatusReporter(
            state,
            view,
            reports,
            self.monitor,
            self.backups,
            self.compactor,
            self.tails.reports,
            self.erasure,
            history,
            self.reclaimer,
            audit := AuditLog(audit_file, clock),
        )
        self.administration = ServerAdministration(
            state, view, self.monitor, reports, pins, leadership, self.cluster_status.depends_on
        )
        disk_calls = DiskCalls(connections=connections, clock=clock)
        self.disks = DiskAdministration(state, leadership, self.administration, disk_calls)
        self.strays = StrayAdministration(
            state,
            view,
            reports,
            leadership,
            servers=self.administration,
            calls=disk_calls,
            status=self.cluster_status.current,
            backups=self.backups,
            lost_tails=LostTails(state, view, leadership, self.tails.calls, self.tails.seal, self.tails.propose_sealed),
            newer=newer,
            trust=trust,
            facts=facts,
            deletions=deletions,
        )

        # The request path
        proposals = ProposalQueue(leadership, self.tails, state, self.meter)
        self.mutations = Mutations(state, leadership, proposals, self.lock_queues, self.inline)
        reads = ReadIndexQueue(
            leadership, self.meter, lambda message, caller: authorize_caller(state.parts, message, caller)
        )
        self.dispatcher = Dispatcher(state, reads, self.mutations.handle, self.meter)
        self.key_limits = KeyLimits(state, reports.unclaimed, self.writers, clock)
        self.access_control = AccessControl(
            state,
            leadership,
            clock,
            tokens=KeyTokens(key, clock, config.token_lifetime_s),
            limits=self.key_limits,
            audit=audit,
            check_state=self.write_guard.check_key_request,
            require_namespace=self.write_guard.require_namespace,
            dispatch=self.dispatcher.dispatch,
        )
        self.service = MasterService(state, key, self.access_control, self.dispatcher, leadership, conversion)

    def components(self) -> list[Component]:
        """Return all components, in the order in which their observers and interceptors are called."""
        state, view, reports, leadership, key = self.state, self.view, self.reports, self.leadership, self.key
        clocks = ClocksTask(lambda: leadership.masters, self.name, self.connections, self.clock)
        return [
            # Components that observe the log or leadership
            self.conversion.component(),
            self.changes.component(),
            TimeReset(state, view, leadership, self.connections).component(),
            self.mutations.component(),
            healing_component(
                state,
                view,
                reports,
                self.monitor,
                self.deletions,
                self.pins,
                self.administration.removal,
                leadership,
                self.connections,
                self.rng,
            ),
            SuspicionTask(state, view, self.monitor, leadership, self.log.fitness).component(),
            self.trust.component(),
            self.backups.component(),
            AdminTasks(state, self.backups, self.administration.removal).component(),
            self.write_guard.component(),
            self.writers.component(),
            self.recalls.component(),
            DelegationPolicy(state, leadership, self.recalls, self.locator).component(),
            self.delegates.component(),
            self.lock_queues.component(),
            SweepDriver(state, leadership, self.pacer).component(),
            RecentRelocations().component(),
            reports.component(),
            self.compactor.component(),
            self.erasure.component(),
            self.access_control.component(),
            self.reclaimer.component(),
            # Components that only serve requests or run tasks
            self.inline.component(),
            NamespaceQueries(state, self.tails.reports).component(),
            ChunkRequests(self.locator, leadership).component(),
            OpenInodes(state, leadership).component(),
            self.tails.component(),
            self.schedules.component(),
            VersionExpiryTask(state, leadership, self.pacer).component(),
            UploadExpiryTask(state, leadership, self.connections).component(),
            KeyRequests(state, self.access_control, self.changes, self.clock).component(),
            self.master_status.component(),
            self.cluster_status.component(),
            self.administration.component(),
            self.disks.component(),
            self.strays.component(),
            self.snapshot_space.component(),
            self.upgrade.component(),
            MasterAdmin(self.log, leadership, self.backups).component(),
            MemberAdministration(leadership, self.log, self.connections).component(),
            Diagnosis(state, view, reports, leadership, key, monitor=self.monitor).component(),
            Statistics(state, view, leadership, self.meter, self.monitor).component(),
            housekeeping_component(state, leadership),
            Component(routines={clocks.name: partial(run_periodically, clocks)}),
        ]

    def on_leadership(self, is_leader: bool) -> None:
        """Reset the soft state of all components when this master gains or loses leadership."""
        log.info("leadership_gained" if is_leader else "leadership_lost", term=self.leadership.status().term)
        self.meter.leaderships += is_leader
        self._reset_components()

    def _reset_components(self) -> None:
        self.observers.on_leadership()
        self.runner.on_elected()
