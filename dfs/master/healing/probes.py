"""Probe the chunk servers that send heartbeats, to find those that cannot be reached (see dfs.net.probes).

Heartbeats use a connection that the chunk server opened, and they are small. They therefore keep arriving when a
firewall closes the server's port or when the network drops large packets.

The replicas of a server that fails its probes still count as live, because clients may reach it. It gets new chunks
only if the other servers are fewer than `replicas_min`, is chosen last for reads and repair, and loses its surplus
replicas first. Paths between two chunk servers are not probed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dfs.errors import DfsError
from dfs.master.connections import Connections
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness, ServerView
from dfs.net.probes import PROBE_PINGS, PROBE_TIMEOUT_S, probe_failure
from dfs.runtime.clock import Clock, Deadline
from dfs.runtime.log import get_logger

PROBES_MAX: Final = 32  # per run, so that the handshakes do not stall the event loop

log = get_logger(__name__)


async def probe(connections: Connections, address: str, timeout_s: float = PROBE_TIMEOUT_S) -> str:
    """Probe a chunk server over a new connection, which a stateful firewall does not exempt; return the failure."""
    deadline, ping = Deadline.after(timeout_s), None
    try:
        async with connections.open(address, deadline) as channel:
            for ping in PROBE_PINGS:
                await channel.call(ping, deadline)
    except DfsError as error:
        return probe_failure(error, ping)
    return ""


class ProbeTask:
    """Probes the live chunk servers whose turn has come. `send` probes an address and returns the failure or ""."""

    name = "probes"
    interval_s = 1.0

    def __init__(
        self, state: MasterState, view: ClusterView, clock: Clock, send: Callable[[str], Awaitable[str]]
    ) -> None:
        self._state, self._view, self._clock, self._send = state, view, clock, send

    async def run_once(self) -> None:
        now_s = self._clock.monotonic()
        due = [
            (server.name, seen)
            for server in self._state.parts.servers.all()
            if (seen := self._view.get(server.server_id)) is not None
            and seen.probes.due_s <= now_s
            and self._view.liveness(server.server_id, now_s) is Liveness.ALIVE
        ]
        due.sort(key=lambda item: item[1].probes.due_s)
        await asyncio.gather(*(self._probe(name, seen) for name, seen in due[:PROBES_MAX]))

    async def _probe(self, name: str, seen: ServerView) -> None:
        before = seen.probes.failure
        seen.probes.record(await self._send(seen.address), self._clock.monotonic())
        if (failure := seen.probes.failure) == before:
            return
        if failure:
            log.error("server_unreachable", server=name, address=seen.address, failure=failure)
        else:
            log.info("server_reachable", server=name, address=seen.address)
