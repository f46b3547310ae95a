"""Applies the rule of dfs.master.servers.suspects on the leader, and tells Raft who is fit to lead."""

import math
from collections.abc import Mapping
from functools import partial
from typing import Final

from dfs.master.component import Component, Handler, Interceptor
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.suspects import DISK, LINK, LOSS, Leaders, Verdict, judge
from dfs.master.servers.view import ClusterView, Liveness
from dfs.master.tasks import run_periodically
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.raft.fitness import CAMPAIGN_LAST_S, Fitness
from dfs.rules.addresses import host_of
from dfs.rules.ids import ServerId
from dfs.runtime.log import get_logger

IN_USE_S: Final = 30.0  # the links are checked for this long after clients have moved data, and while one is bad
STRANDED_AFTER_S: Final = 3.0  # a server that a follower has redirected for this long cannot reach the leader
REDIRECT_GAP_MAX_S: Final = 5.0  # between its attempts, each of which first waits for the leader

log = get_logger(__name__)


class SuspicionTask:
    """Judges the chunk servers after each heartbeat interval, and orders the checks of their links."""

    name = "suspicion"

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        monitor: ReplicationMonitor,
        leadership: Leadership,
        fitness: Fitness,
    ) -> None:
        self.interval_s = leadership.config.heartbeat_interval_s
        self._state, self._view, self._monitor = state, view, monitor
        self._leadership, self._fitness, self._clock = leadership, fitness, leadership.clock
        self._moved_size, self._moved_s = 0, -math.inf
        self._redirects = Redirects(state, leadership, fitness)

    def component(self) -> Component:
        return Component(
            tasks=[self],
            routines={self._redirects.name: partial(run_periodically, self._redirects)},
            interceptors=[Interceptor((m.Heartbeat,), lambda _: not self._leadership.is_leader, self._redirects.serve)],
            on_leadership=self._reset,
        )

    def _reset(self) -> None:
        self._fitness.suspects, self._fitness.has_bad_link = frozenset(), False
        self._fitness.heard_count = len(self._state.parts.servers)

    async def run_once(self) -> None:
        view, servers, now_s = self._view, self._state.parts.servers, self._clock.monotonic()
        machines = {host_of(it.address): servers.layout[it.server_id].machine for it in servers.values()}
        masters = {it.name: machines.get(host_of(it.address), "") for it in self._leadership.masters}
        view.links.expire(now_s)
        before, vitals = view.verdict, view.vitals(servers.layout, now_s)
        view.verdict = verdict = judge(vitals, view.links, now_s, before, self._leaders(masters, now_s))
        self._log_changes(before, verdict)
        self._update_catch_up(now_s)
        self._order_checks(now_s)
        self._update_fitness(masters, now_s)

    def _leaders(self, masters: Mapping[str, str], now_s: float) -> Leaders:
        """Return the machines of the leaders. A master's last report outlives it, so only a new leader heeds any."""
        reports = self._fitness.reports if now_s - self._view.began_s < CAMPAIGN_LAST_S else {}
        yielded = [masters.get(name, "") for name, report in reports.items() if report.has_bad_link]
        return Leaders(masters.get(self._leadership.name, ""), yielded)

    def _update_fitness(self, masters: Mapping[str, str], now_s: float) -> None:
        """Tell Raft which masters are on a suspect machine, given the machine of each.

        A chunk server's disk says nothing about that of the master beside it. Delays are no reason to yield: Raft
        replaces a leader that is away, and under overload the leader's machine is the worst, whichever it is.
        """
        view, servers, fitness = self._view, self._state.parts.servers, self._fitness
        causes = {servers.layout[it].machine: view.verdict.limping[it].cause for it in view.verdict.suspects}
        unfit = [name for name, machine in masters.items() if causes.get(machine, DISK) != DISK]
        fitness.suspects = frozenset(unfit if len(unfit) < len(masters) else ())
        fitness.has_bad_link = causes.get(masters.get(self._leadership.name, "")) in (LINK, LOSS)
        fitness.heard_count = sum(view.liveness(it, now_s) is Liveness.ALIVE for it in servers)

    def _log_changes(self, before: Verdict, after: Verdict) -> None:
        for server_id in sorted(before.limping.keys() ^ after.limping.keys()):
            if (server := self._state.parts.servers.get(server_id)) is None:
                continue
            if (limp := after.limping.get(server_id)) is not None:
                log.warning("server_slow", server=server.name, address=server.address, reason=limp.text)
            else:
                log.warning("server_prompt_again", server=server.name, address=server.address)

    def _update_catch_up(self, now_s: float) -> None:
        if (survey := self._monitor.survey) is None:
            return
        catch_up, verdict = self._view.catch_up, self._view.verdict
        was_behind, has_suspect = catch_up.is_behind, any(not verdict.limping[it].is_failing for it in verdict.suspects)
        catch_up.update(now_s, sum(survey.waiting), self._monitor.healing.repairs.count, has_suspect=has_suspect)
        if catch_up.is_behind and has_suspect and not was_behind:
            log.warning("repair_behind", waiting=sum(survey.waiting), action="writes wait for the slow servers again")

    def _order_checks(self, now_s: float) -> None:
        """Have one server of each machine run the checks that are due, preferably one that the leader can reach."""
        view, servers = self._view, self._state.parts.servers
        alive = [it for it in map(view.get, servers) if it and view.liveness(it.server_id, now_s) is Liveness.ALIVE]
        moved_size = view.client_read_size + view.client_written_size
        if moved_size != self._moved_size or any(it.active_streams for it in alive):  # a slow chunk takes minutes
            self._moved_size, self._moved_s = moved_size, now_s
        has_bad_link = any(limp.cause in (LINK, LOSS) for limp in view.verdict.limping.values())
        if now_s - self._moved_s > IN_USE_S and not has_bad_link:
            return
        alive.sort(key=lambda it: not view.is_unreachable(it.server_id))
        chosen = {servers.layout[it.server_id].machine: it for it in alive}
        for (machine, other), urgency in view.links.due_checks(sorted(chosen), now_s).items():
            chosen[machine].link_checks[chosen[other].address] = urgency


class Redirects:
    """On a follower, counts the chunk servers that keep sending it heartbeats although there is a leader."""

    name = "redirects"
    interval_s = 0.5

    def __init__(self, state: MasterState, leadership: Leadership, fitness: Fitness) -> None:
        self._state, self._leadership, self._fitness, self._clock = state, leadership, fitness, leadership.clock
        self._times_s: dict[ServerId, tuple[float, float]] = {}  # of the first and the last redirect to `_leader`
        self._leader: tuple[int, str | None] = 0, None

    async def serve(self, message: m.Heartbeat, context: RequestContext, handler: Handler) -> m.Message:
        if message.server_id in self._state.parts.servers:
            now_s = self._clock.monotonic()
            self._times_s[message.server_id] = self._times_s.get(message.server_id, (now_s,))[0], now_s
        return await handler(message, context)

    async def run_once(self) -> None:
        status, now_s = self._leadership.status(), self._clock.monotonic()
        if status.leader is None or (status.term, status.leader) != self._leader:
            self._times_s, self._leader = {}, (status.term, status.leader)
        self._times_s = {key: it for key, it in self._times_s.items() if now_s - it[1] <= REDIRECT_GAP_MAX_S}
        count = sum(last_s - first_s >= STRANDED_AFTER_S for first_s, last_s in self._times_s.values())
        self._fitness.stranded = status.term, count
