"""The leader's side of `dfs admin reset-time`: check that all clocks agree, then propose the reset."""

import asyncio
import contextlib

from dfs.errors import Conflict, DfsError
from dfs.master.cluster_clock import TOLERANCE_MS, poll_clock
from dfs.master.component import Component
from dfs.master.connections import Connections
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness
from dfs.master.state.commands import SetCalendar
from dfs.master.state.handlers.calendar import plan_reset
from dfs.master.state.operations.declarations import read, request
from dfs.master.state.operations.levels import require_level
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.runtime.log import get_logger

NAMES_SHOWN_MAX = 10

log = get_logger(__name__)


class TimeReset:
    """Answers `ResetTime` and `GetTime`."""

    def __init__(self, state: MasterState, view: ClusterView, leadership: Leadership, connections: Connections) -> None:
        self._state, self._view, self._leadership, self._connections = state, view, leadership, connections
        self._clock = leadership.clock

    def component(self) -> Component:
        return Component(
            reads={m.GetTime: self._get_time}, handlers={m.ResetTime: self.reset}, on_applied=self.record_change
        )

    def record_change(self, command: m.Message | None) -> None:
        """Drop samples from before the clocks were corrected. They would move the time ahead again on a new leader."""
        if type(command) is SetCalendar or (command is None and self._state.clock_offset_ms):
            self._clock.forget_ahead()

    @read(m.GetTime, paths={}, rights=NODE_ONLY, is_counted=False)
    def _get_time(self, _query: m.GetTime) -> m.Message:
        """Unlike the leader's clock, this time does not follow a jump that no other node has confirmed."""
        return m.GetTimeReply(self._leadership.now_ms() - self._state.clock_offset_ms)

    @request(m.ResetTime, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def reset(self, message: m.ResetTime, context: RequestContext) -> m.Message:
        await self._leadership.barrier(context.deadline)
        await self._require_agreement()
        self._clock.forget_ahead()
        plan = plan_reset(self._state.parts, self._clock.own_ms())
        if not plan.ahead_ms:
            return plan
        command = SetCalendar(plan.time_ms)
        require_level(self._state.level, command)
        if message.is_plan:
            return plan
        reply = await self._leadership.propose_or_raise(command)
        log.warning("cluster_time_reset", ahead_s=round(plan.ahead_ms / 1000), asked_by=context.peer)
        return reply

    async def _require_agreement(self) -> None:
        """Raise `Conflict` if the clock of a running master or chunk server differs from that of this machine."""
        clock, name = self._clock, self._leadership.name
        offsets_ms: dict[str, int] = {}

        async def ask(master: str, address: str) -> None:
            with contextlib.suppress(DfsError):  # a master that is down issues no timestamps
                await poll_clock(master, address, self._connections, clock)
                offsets_ms[f"master {master}"] = clock.ahead_of_own_ms(master)

        await asyncio.gather(*(ask(it.name, it.address) for it in self._leadership.masters if it.name != name))
        now_s = clock.monotonic()
        for server in self._state.parts.servers.all():
            if self._view.liveness(server.server_id, now_s) is Liveness.ALIVE:
                offsets_ms[f"chunk server {server.name}"] = clock.ahead_of_own_ms(server.server_id)
        wrong = [f"{node} by {ms / 1000:+.0f} s" for node, ms in sorted(offsets_ms.items()) if abs(ms) > TOLERANCE_MS]
        if wrong:
            listed = ", ".join(wrong[:NAMES_SHOWN_MAX]) + (", …" if len(wrong) > NAMES_SHOWN_MAX else "")
            raise Conflict(
                f"the clocks disagree, and nothing was changed; these differ from the clock of master {name}: {listed};"
                " run NTP on all machines and try again"
            )
