"""The leader's task that converts replicated chunks into erasure groups and back, and the status of that work.

The task works in *passes*. A pass makes a plan (dfs.master.erasure.plan) in a forked child, because that reads the
whole state. It then runs the plan's jobs (dfs.master.erasure.builder) one at a time, at a limited rate.

Conversion back needs no job: the pass marks a group's members as *expanding*, and repair then restores their replicas.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Final

import msgspec
from msgspec.structs import replace

from dfs import paths
from dfs.errors import DfsError, NotEnoughServers
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.compaction.compactor import POLL_S, SURVEY_DUTY, SURVEY_TIMEOUT_S, Compactor
from dfs.master.compaction.coverage import Coverage, coverage_fingerprint, member_size_min
from dfs.master.component import Component
from dfs.master.deletion.trust import Doubt
from dfs.master.erasure.builder import GroupBuilder
from dfs.master.erasure.plan import Job, Options, Plan, make_plan
from dfs.master.healing.group_layout import GroupLocations
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.reports import Reports, batches
from dfs.master.healing.server_set import ServerSet
from dfs.master.healing.survey import Work
from dfs.master.host import Host
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView
from dfs.master.state.cluster.erasure_policies import Policy
from dfs.master.state.commands import ExpandMembers
from dfs.master.state.operations.declarations import read, request
from dfs.master.state.operations.effects import find
from dfs.master.state.operations.lookups import LITERAL
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.queries.groups import why_code_is_refused
from dfs.master.state.tree.nodes import Directory
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle
from dfs.rules.protection import domain_limit, why_unplaceable
from dfs.runtime.log import get_logger

PASS_MIN_S: Final = 30.0  # a pass may run jobs for this long, or until a new plan is allowed if that is later
FAILURES_MAX: Final = 8  # failed jobs that end a pass

log = get_logger(__name__)


class ErasureCoordinator:
    """Converts chunks while no repair is in progress, and answers `ListErasure` and `LocateGroup`."""

    name = "erasure"

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        reports: Reports,
        monitor: ReplicationMonitor,
        leadership: Leadership,
        compactor: Compactor,
        backups: BackupCoordinator,
        builder: GroupBuilder,
        host: Host,
    ) -> None:
        self._state = state
        self._view = view
        self._reports = reports
        self._monitor = monitor
        self._leadership = leadership
        self._compactor = compactor
        self._backups = backups
        self.builder = builder
        self._host = host
        self._trust = monitor.trust
        self._config = leadership.config
        self._clock = leadership.clock
        self.interval_s = min(POLL_S, self._config.compaction_interval_s)
        self.reset()

    def component(self) -> Component:
        return Component(
            reads={m.ListErasure: self._list},
            handlers={m.LocateGroup: self._locate},
            tasks=[self],
            on_leadership=self.reset,
        )

    def reset(self) -> None:
        self._policies: dict[str, Policy] = {}  # by path, as of the last plan
        self._usage: dict[str, m.ErasureUsage] = {}  # likewise
        self._idle_inputs: object = None  # the `_plan_inputs` of the last plan, if it had nothing to do
        self._plan_due_s = 0.0  # when the next plan is due, unless a policy changes
        self._plan_allowed_s = 0.0  # no plan starts earlier, which limits the share of CPU time that planning takes
        self._failed: set[Job] = set()  # these jobs run last, so that they cannot starve the others
        self._error = ""  # why the last pass achieved nothing

    # --- requests and status

    @request(m.LocateGroup, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
    async def _locate(self, message: m.LocateGroup, _context: RequestContext) -> m.Message:
        """Return the layout of a chunk's group, from which a server can decode it.

        There is no read barrier: chunks are immutable, so an outdated layout yields the right bytes or none.
        """
        if not message.from_any_master:
            self._leadership.require()
        chunk = self._state.parts.chunks.view(message.handle)
        if chunk is None or chunk.group is None:
            return m.LocateGroupReply(group=None)
        view = self._view if self._leadership.is_leader else None
        locations = GroupLocations(self._state.parts, view, self._clock.monotonic())
        layout = locations.layout(chunk.group, self._reports.read_token)
        return m.LocateGroupReply(layout, is_degraded=bool(locations.decoders(chunk)))

    @read(m.ListErasure, paths={"path": LITERAL}, rights=NODE_ONLY, is_counted=False)
    def _list(self, query: m.ListErasure) -> m.Message:
        """List the policy that governs a path, and those below it."""
        parts = self._state.parts
        top = paths.normalise(query.path)
        problems = self._problems()
        listed = set(parts.erasure_policies.paths_below(top))
        if governing := parts.erasure_policies.nearest(top):
            listed.add(governing)
        with parts.namespace.reading():
            return m.ListErasureReply(tuple([self._describe_policy(path, problems) for path in sorted(listed)]))

    def _describe_policy(self, path: str, problems: Mapping[Code, str]) -> m.ErasurePolicy:
        parts = self._state.parts
        policy = parts.erasure_policies[path]
        is_planned = self._policies.get(path) == policy
        return m.ErasurePolicy(
            path=path,
            code=str(policy.code),
            after_s=policy.after_ms / 1000,
            usage=self._usage.get(path) if is_planned else None,
            problem=problems[policy.code] or self._error,
            is_missing=not isinstance(find(parts, path), Directory),
        )

    def status(self) -> m.ErasureStatus:
        if not self._state.parts.uses_erasure:
            return m.ErasureStatus()
        policies = self._state.parts.erasure_policies
        survey = self._monitor.groups
        group_status = m.ErasureStatus() if survey is None else survey.status()
        problems = [problem for problem in self._problems().values() if problem]
        return replace(
            group_status,
            policy_count=len(policies),
            pending_size=sum([usage.pending_size for path, usage in self._usage.items() if path in policies]),
            problem=problems[0] if problems else self._error,
            is_assessed=self._monitor.are_groups_assessed,
        )

    def _problems(self) -> dict[Code, str]:
        """Return, for the code of each policy, why no new group can be formed; "" if one can."""
        server_set = self._monitor.server_set()
        codes = sorted({policy.code for policy in self._state.parts.erasure_policies.values()})
        return {code: self._problem(code, server_set) for code in codes}

    def _problem(self, code: Code, server_set: ServerSet) -> str:
        """Return why no new group with a code can be formed, or "" if one can."""
        if not self._config.backup_interval_s:
            return "erasure coding needs metadata backups; set backup_interval in cluster.ini and restart the masters"
        if error := self._backups.trim_obstacle():
            return f"conversion waits for a metadata backup, which failed: {error}"
        # Trust is unsettled while another copy of the metadata may replace this one. Each new leader also starts that
        # way (MARKS_UNCHECKED), until the chunk servers have confirmed its state. That is routine and not reported as a
        # problem, but `_may_convert` still waits for it.
        trust = self._trust.current()
        if not trust.is_settled and trust.first_doubt is not Doubt.MARKS_UNCHECKED:
            return "a newer copy of the metadata may exist; start any stopped nodes, and see `dfs admin recover`"
        # The state machine's rule and the leader's are both checked, because they may differ during an upgrade.
        if reason := why_code_is_refused(self._state.parts, code):
            return reason
        if reason := why_unplaceable(code, self._state.parts.servers.layout):
            return reason
        return _why_too_few_are_running(code, server_set)

    # --- passes

    async def run_once(self) -> None:
        """Run a pass, if one is due and may find work."""
        if not self._state.parts.uses_erasure:
            self.reset()
            return
        now_s = self._clock.monotonic()
        if self._state.parts.is_blocked or not self._is_plan_due(now_s):
            return
        server_set = self._monitor.server_set()
        if not _are_replicas_known(server_set):
            return
        inputs = self._plan_inputs(server_set)
        if inputs == self._idle_inputs:
            return

        self._plan_due_s = now_s + self._config.compaction_interval_s
        policies = dict(self._state.parts.erasure_policies)  # they can change while the child plans
        plan = await self.plan_in_child()
        self._policies = policies
        self._usage = plan.usage
        self._idle_inputs = inputs if plan.is_idle else None

        await self._set_expanding(plan.expanded, is_expanding=True)  # for example, their policy was removed
        await self._set_expanding(plan.retained, is_expanding=False)  # it was set again before they left their groups
        await self._run_jobs(plan.jobs)

    def _is_plan_due(self, now_s: float) -> bool:
        if now_s < self._plan_allowed_s:
            return False
        return now_s >= self._plan_due_s or not self._is_plan_current()

    def _is_plan_current(self) -> bool:
        """Return whether the policies are still those of the last plan."""
        return self._policies == self._state.parts.erasure_policies

    def _plan_inputs(self, server_set: ServerSet) -> object:
        """Return a value that changes whenever a new plan could differ from the last."""
        parts = self._state.parts
        return (
            server_set.fingerprint(),
            self._monitor.is_space_short(),
            self._problems(),
            coverage_fingerprint(parts, self._clock.wall_ms()),
            parts.chunks.groups.change_token,
        )

    def plan(self) -> Plan:
        """Plan a pass. This takes time in proportion to the whole state."""
        options = Options(
            server_set=self._monitor.server_set(),
            placeable={code for code, problem in self._problems().items() if not problem},
            size_min=member_size_min(self._config.chunk_size),
            released_by_ms=self._monitor.released_by_ms(),
            is_space_short=self._monitor.is_space_short(),
            rewritten=cache(self._compactor.chunks_to_rewrite),
        )
        coverage = Coverage(self._state.parts, self._clock.wall_ms())
        return make_plan(self._state.parts, coverage, options)

    async def plan_in_child(self) -> Plan:
        """Plan a pass in a forked child, and postpone the next plan in proportion to the CPU time that this takes."""

        def produce() -> Iterator[bytes]:
            plan = self.plan()
            yield msgspec.msgpack.encode((plan, time.process_time()))

        began_s = self._clock.monotonic()
        async with self._host.fork_state(self._leadership, produce) as fork, asyncio.timeout(SURVEY_TIMEOUT_S):
            encoded = await fork.receive()
            plan, cpu_s = msgspec.msgpack.decode(encoded or b"", type=tuple[Plan, float])
        self._plan_allowed_s = began_s + cpu_s / SURVEY_DUTY
        return plan

    async def _set_expanding(self, handles: Sequence[ChunkHandle], *, is_expanding: bool) -> None:
        for batch in batches(handles):
            await self._leadership.propose_or_raise(ExpandMembers(tuple(batch), is_expanding))

    async def _run_jobs(self, jobs: Sequence[Job]) -> None:
        """Run jobs until the pass ends. The next plan finds the remaining ones again."""
        end_s = max(self._plan_allowed_s, self._clock.monotonic() + PASS_MIN_S)
        failure_count = 0
        last_error = ""
        has_progress = False
        self._failed.intersection_update(jobs)
        failed_last = sorted(jobs, key=self._failed.__contains__)  # False sorts first, and the order is otherwise kept
        for job in failed_last:
            began_s = self._clock.monotonic()
            if began_s > end_s or failure_count >= FAILURES_MAX or not self._may_convert():
                break
            coded_size = None  # stays None if the job fails, is outdated or must wait
            try:
                coded_size = await self.builder.run(job)
            except NotEnoughServers as error:  # the cluster lacks room, which does not count as a failure of the job
                last_error = error.message
            except DfsError as error:
                self._leadership.require()  # the job is not to blame if this master is no longer the leader
                self._failed.add(job)
                log.warning("groups_not_formed", code=error.code, reason=error.message)
                failure_count += 1
                last_error = error.message
            if coded_size is not None:
                has_progress = True
                self._plan_due_s = 0.0  # the new groups may make more work
                self._error = ""
            await self._pause(until_s=began_s + self._duration_min_s(coded_size))
        self._error = "" if has_progress else last_error

    def _may_convert(self) -> bool:
        is_repairing = any(order.plan.work is Work.COPY for order in self._monitor.healing.copies)
        return self._is_plan_current() and not is_repairing and self._trust.current().is_settled

    def _duration_min_s(self, coded_size: int | None) -> float:
        """Return how long a job must take to stay within `erasure_rate`."""
        if not coded_size or not self._config.erasure_rate:
            return 0.0
        return coded_size / self._config.erasure_rate

    async def _pause(self, until_s: float) -> None:
        """Let other tasks run, and wait until a time or until a policy changes."""
        await asyncio.sleep(0)
        while True:
            left_s = until_s - self._clock.monotonic()
            if left_s <= 0 or not self._is_plan_current():
                return
            await asyncio.sleep(min(left_s, POLL_S))


def _are_replicas_known(server_set: ServerSet) -> bool:
    """Return whether this leader knows the state of every server, and has a full report from each live one."""
    return server_set.is_complete and all(server.is_verified for server in server_set if server.availability.is_live)


def _why_too_few_are_running(code: Code, server_set: ServerSet) -> str:
    """Return why the servers that are running now cannot hold a full group, or "" if they can."""
    running = [server for server in server_set if server.is_staying and server.availability.is_live]
    counts_by_domain = Counter([server.domain for server in running if server.has_codec])
    domain_max = domain_limit(server_set.domain_sizes, code.parity_count, code.width)
    home_count = sum([min(count, domain_max) for count in counts_by_domain.values()])
    if home_count >= code.width:
        return ""
    codec = "" if all(server.has_codec for server in running) else " with a working codec"
    return f"too few chunk servers are running{codec} to place a {code} group"
