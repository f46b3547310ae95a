"""The leader's conversion task, which plans in a forked child and runs the jobs at a limited rate, and its status."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator, Sequence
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
from dfs.rules.protection import domain_limit, why_unplaceable
from dfs.runtime.log import get_logger

PASS_MIN_S: Final = 30.0  # a pass ends after this time, once the duty cycle allows a new plan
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
        self._trust, self._host = monitor.trust, host
        self._state, self._view, self._reports, self._monitor = state, view, reports, monitor
        self._leadership, self._compactor, self._backups, self.builder = leadership, compactor, backups, builder
        self._config, self._clock = leadership.config, leadership.clock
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
        self._policies: dict[str, Policy] = {}  # as of the last plan
        self._usage: dict[str, m.ErasureUsage] = {}
        self._settled: object = None  # what the last plan was made from, if it had nothing to do
        self._due_s = self._allowed_s = 0.0  # of the next plan: by the interval, and by the duty cycle
        self._failed: set[Job] = set()  # they run last, so that they cannot starve the others
        self._error = ""

    # --- requests and status

    @request(m.LocateGroup, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
    async def _locate(self, message: m.LocateGroup, _context: RequestContext) -> m.Message:
        """There is no read barrier: chunks are immutable, so an outdated layout yields the right bytes or none."""
        if not message.from_any_master:
            self._leadership.require()
        chunk = self._state.parts.chunks.view(message.handle)
        if chunk is None or chunk.group is None:
            return m.LocateGroupReply(None)
        view = self._view if self._leadership.is_leader else None
        locations = GroupLocations(self._state.parts, view, self._clock.monotonic())
        return m.LocateGroupReply(
            locations.layout(chunk.group, self._reports.read_token), bool(locations.decoders(chunk))
        )

    @read(m.ListErasure, paths={"path": LITERAL}, rights=NODE_ONLY, is_counted=False)
    def _list(self, query: m.ListErasure) -> m.Message:
        parts, top, problems = self._state.parts, paths.normalise(query.path), self._problems()
        inherited, found = parts.erasure_policies.nearest(top), []
        listed = sorted({*parts.erasure_policies.paths_below(top), *filter(None, [inherited])})
        with parts.namespace.reading():
            for path in listed:
                policy = parts.erasure_policies[path]
                usage = self._usage.get(path) if self._policies.get(path) == policy else None
                is_missing = not isinstance(find(parts, path), Directory)
                problem = problems[policy.code] or self._error
                found.append(
                    m.ErasurePolicy(path, str(policy.code), policy.after_ms / 1000, usage, problem, is_missing)
                )
        return m.ListErasureReply(tuple(found))

    def status(self) -> m.ErasureStatus:
        policies, survey = self._state.parts.erasure_policies, self._monitor.groups
        if not self._state.parts.uses_erasure:
            return m.ErasureStatus()
        return replace(
            m.ErasureStatus() if survey is None else survey.status(),
            policy_count=len(policies),
            pending_size=sum([usage.pending_size for path, usage in self._usage.items() if path in policies]),
            problem=next(filter(None, self._problems().values()), self._error),
            is_assessed=self._monitor.are_groups_assessed,
        )

    def _problems(self) -> dict[Code, str]:
        """Return, for the code of each policy, why no new group can be formed; "" if one can."""
        server_set = self._monitor.server_set()
        codes = sorted({policy.code for policy in self._state.parts.erasure_policies.values()})
        return {code: self._problem(code, server_set) for code in codes}

    def _problem(self, code: Code, server_set: ServerSet) -> str:
        if not self._config.backup_interval_s:
            return "erasure coding needs metadata backups; set backup_interval in cluster.ini and restart the masters"
        if error := self._backups.trim_obstacle():
            return f"conversion waits for a metadata backup, which failed: {error}"
        if not (trust := self._trust.current()).is_settled and trust.first_doubt is not Doubt.MARKS_UNCHECKED:
            return "a newer copy of the metadata may exist; start any stopped nodes, and see `dfs admin recover`"
        parts = self._state.parts  # before the upgrade is finished, the state and the leader may judge differently
        if reason := why_code_is_refused(parts, code) or why_unplaceable(code, parts.servers.layout):
            return reason
        running = [it for it in server_set if it.is_staying and it.availability.is_live]
        sizes = Counter([it.domain for it in running if it.has_codec]).values()
        domain_max = domain_limit(server_set.domain_sizes, code.parity_count, code.width)
        if sum([min(size, domain_max) for size in sizes]) < code.width:
            codec = "" if all(it.has_codec for it in running) else " with a working codec"
            return f"too few chunk servers are running{codec} to place a {code} group"
        return ""

    # --- passes

    async def run_once(self) -> None:
        parts, now_s = self._state.parts, self._clock.monotonic()
        if not parts.uses_erasure:
            self.reset()
            return
        if parts.is_blocked or now_s < self._allowed_s or (now_s < self._due_s and self._is_plan_current()):
            return
        server_set = self._monitor.server_set()
        if not (server_set.is_complete and all(it.is_verified for it in server_set if it.availability.is_live)):
            return
        servers = server_set.fingerprint(), self._monitor.is_space_short(), self._problems()
        seen = coverage_fingerprint(parts, self._clock.wall_ms()), parts.chunks.groups.change_token, servers
        if seen == self._settled:
            return
        self._due_s = now_s + self._config.compaction_interval_s
        policies, plan = dict(parts.erasure_policies), await self.plan_in_child()
        self._policies, self._usage = policies, plan.usage
        self._settled = None if plan.jobs or plan.expanded or plan.retained or plan.is_waiting else seen
        for handles, is_expanding in ((plan.expanded, True), (plan.retained, False)):
            for batch in batches(handles):
                await self._leadership.propose_or_raise(ExpandMembers(tuple(batch), is_expanding))
        await self._run_jobs(plan.jobs)

    def _is_plan_current(self) -> bool:
        return self._policies == self._state.parts.erasure_policies

    def plan(self) -> Plan:
        """Plan a pass. This takes time in proportion to the whole state."""
        options = Options(
            self._monitor.server_set(),
            {code for code, problem in self._problems().items() if not problem},
            member_size_min(self._config.chunk_size),
            self._monitor.released_by_ms(),
            self._monitor.is_space_short(),
            cache(self._compactor.chunks_to_rewrite),
        )
        return make_plan(self._state.parts, Coverage(self._state.parts, self._clock.wall_ms()), options)

    async def plan_in_child(self) -> Plan:
        def produce() -> Iterator[bytes]:
            yield msgspec.msgpack.encode((self.plan(), time.process_time()))

        began_s = self._clock.monotonic()
        async with self._host.fork_state(self._leadership, produce) as fork, asyncio.timeout(SURVEY_TIMEOUT_S):
            plan, cpu_s = msgspec.msgpack.decode(await fork.receive() or b"", type=tuple[Plan, float])
        self._allowed_s = began_s + cpu_s / SURVEY_DUTY
        return plan

    async def _run_jobs(self, jobs: Sequence[Job]) -> None:
        end_s, failure_count, error_text = max(self._allowed_s, self._clock.monotonic() + PASS_MIN_S), 0, ""
        has_progress = False
        self._failed.intersection_update(jobs)
        for job in sorted(jobs, key=self._failed.__contains__):
            began_s = self._clock.monotonic()
            if began_s > end_s or failure_count >= FAILURES_MAX or not self._may_convert():
                break
            try:
                size = await self.builder.run(job)
            except NotEnoughServers as error:
                size, error_text = None, error.message
            except DfsError as error:
                self._leadership.require()
                self._failed.add(job)
                log.warning("groups_not_formed", code=error.code, reason=error.message)
                size, failure_count, error_text = None, failure_count + 1, error.message
            if size is not None:
                has_progress, self._due_s, self._error = True, 0.0, ""
            await self._pause(began_s + (size / self._config.erasure_rate if size and self._config.erasure_rate else 0))
        self._error = "" if has_progress else error_text

    def _may_convert(self) -> bool:
        is_repairing = any(order.plan.work is Work.COPY for order in self._monitor.healing.copies)
        return self._is_plan_current() and not is_repairing and self._trust.current().is_settled

    async def _pause(self, until_s: float) -> None:
        await asyncio.sleep(0)
        while (left_s := until_s - self._clock.monotonic()) > 0 and self._is_plan_current():  # noqa: ASYNC110
            await asyncio.sleep(min(left_s, POLL_S))
