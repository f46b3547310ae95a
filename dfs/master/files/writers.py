"""Reclaim the space of uploads that will never commit because the client aborted, crashed or was partitioned.

An upload (a *writer*) expires after `KEEP_WITHIN_S` without a keepalive, but only once the leader has been running for
that long; a new or paused leader restarts the count. Wall-clock time is not used: a chunk is old enough to expire if
the replicated state's clock passed its allocation time at least `KEEP_WITHIN_S` ago.
"""

import asyncio
from collections import deque

from dfs.errors import Conflict, Overloaded
from dfs.master.component import Component
from dfs.master.files.chunk_locator import KEEP_WITHIN_S
from dfs.master.healing.reports import CLASSIFIED_PER_SLICE, Reports
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.clients.sessions import WRITERS_MAX
from dfs.master.state.commands import BeginIncarnation, FenceWriters
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import APPEND, on_root
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.rules.ids import allocated_ms, new_nonzero_id
from dfs.runtime.clock import Clock
from dfs.runtime.log import get_logger

CLOCK_LATE_MAX_MS = 10_000  # maximum lag of the state clock while uncommitted chunks are waiting to expire
PAUSE_DETECTION_RUNS = 3  # missed runs after which the master assumes that it may have missed keepalives too

log = get_logger(__name__)


class OpenWrites:
    """Tracks the keepalives of puts in progress."""

    def __init__(self, state: MasterState, reports: Reports, leadership: Leadership, clock: Clock) -> None:
        self._state, self._reports, self._leadership, self._clock = state, reports, leadership, clock
        self._last_keepalive_s: dict[int, float] = {}

    def component(self) -> Component:
        return Component(
            handlers={m.KeepWrites: self.keep, m.AbandonWrites: self.abandon},
            tasks=[WritersTask(self, self._state, self._reports, self._leadership)],
            on_leadership=self.reset,
        )

    def __len__(self) -> int:
        return len(self._last_keepalive_s)

    def reset(self) -> None:
        self._last_keepalive_s.clear()

    @request(m.KeepWrites, paths={}, rights=on_root(APPEND), is_audited=False, is_counted=True)
    async def keep(self, message: m.KeepWrites, context: RequestContext) -> m.Message:
        """Record a keepalive for a put. The read barrier keeps a deposed leader from acknowledging it."""
        self._leadership.require()
        writer = self._state.parts.writers.writer_of(message.first)
        if writer is not None:
            if writer not in self._last_keepalive_s and len(self._last_keepalive_s) >= WRITERS_MAX:
                raise Overloaded(f"too many long-running puts (the limit is {WRITERS_MAX}); try again later")
            self._last_keepalive_s[writer] = self._clock.monotonic()
        await self._leadership.barrier(context.deadline)
        is_known = writer is None or self._state.parts.chunks.view(message.first) is not None
        if not is_known and self._state.parts.is_abandoned(message.first):
            raise Conflict(
                "this put has expired because the client sent no keepalive for several minutes; write the data again",
                given_up="yes",
            )
        return m.Done()

    @request(m.AbandonWrites, paths={}, rights=on_root(APPEND), is_audited=False, is_counted=True)
    async def abandon(self, message: m.AbandonWrites, _context: RequestContext) -> m.Message:
        """Abandon a put at its client's request."""
        writer = self._state.parts.writers.writer_of(message.first)
        if writer is not None:
            await self._leadership.propose_or_raise(FenceWriters((writer,)))
            await self._reports.recheck_unclaimed()
        return m.Done()

    def active_writers(self, now_s: float) -> tuple[int, ...]:
        """Return the IDs of the uploads with a recent keepalive, and forget the others."""
        self._last_keepalive_s = {
            writer: at_s for writer, at_s in self._last_keepalive_s.items() if now_s - at_s <= KEEP_WITHIN_S
        }
        return tuple(self._last_keepalive_s)


class WritersTask:
    """Expires uploads whose client stopped sending keepalives, and has their uncommitted chunks deleted."""

    name = "writers"
    interval_s = 5.0

    def __init__(self, writes: OpenWrites, state: MasterState, reports: Reports, leadership: Leadership) -> None:
        self._writes, self._state, self._reports = writes, state, reports
        self._leadership, self._clock = leadership, leadership.clock  # the clock that timestamps commands
        self._term = 0
        self._samples: deque[tuple[float, int]] = deque()  # (monotonic time, state clock) at each run

    async def run_once(self) -> None:
        await self._reports.recheck_unclaimed()
        state, now_s = self._state, self._clock.monotonic()
        horizon_ms, active_writers = self._horizon_ms(now_s), frozenset(self._writes.active_writers(now_s))
        # There is no incarnation after an import, or if the leader failed right after raising the feature level.
        if not state.parts.writers.incarnation:
            await self._leadership.propose_or_raise(BeginIncarnation(new_nonzero_id()))
        expired, is_waiting = await self._count_expired(horizon_ms, active_writers)
        if expired or state.parts.writers.has_stale(horizon_ms, active_writers):
            await self._leadership.propose_or_raise(FenceWriters((), horizon_ms, tuple(sorted(active_writers))))
            if expired:
                log.warning("silent_writers_given_up", chunks=expired, silent_s=KEEP_WITHIN_S)
                await self._reports.recheck_unclaimed()
        elif is_waiting and self._leadership.now_ms() - state.clock_ms > CLOCK_LATE_MAX_MS:
            await self._leadership.propose_or_raise(FenceWriters(()))  # any command advances the state clock

    def _horizon_ms(self, now_s: float) -> int:
        """Return the allocation time before which the chunks of uploads without keepalives expire.

        This is the replicated state's clock as of `KEEP_WITHIN_S` ago, or 0 if this master has not been leading without
        a pause for that long.
        """
        samples, term = self._samples, self._leadership.status().term
        if term != self._term or (samples and now_s - samples[-1][0] > PAUSE_DETECTION_RUNS * self.interval_s):
            samples.clear()
        self._term = term
        samples.append((now_s, self._state.clock_ms))
        while len(samples) > 1 and now_s - samples[1][0] >= KEEP_WITHIN_S:
            samples.popleft()
        since_s, clock_ms = samples[0]
        return clock_ms if now_s - since_s >= KEEP_WITHIN_S else 0

    async def _count_expired(self, horizon_ms: int, active_writers: frozenset[int]) -> tuple[int, bool]:
        """Count the uncommitted chunks that inactive clients allocated before `horizon_ms`.

        Also return whether inactive clients have newer chunks, which must wait.
        """
        expired, is_waiting = 0, False
        for handles in self._reports.unclaimed.slices(CLASSIFIED_PER_SLICE):
            for handle in handles:
                writer = self._state.parts.writers.writer_of(handle)
                is_held = (
                    bool(self._reports.unclaimed.servers_of(handle)) and self._state.parts.chunks.view(handle) is None
                )
                if writer is None or writer in active_writers or self._state.parts.is_abandoned(handle) or not is_held:
                    continue
                is_old = allocated_ms(handle) < horizon_ms
                expired += is_old
                is_waiting |= not is_old
            await asyncio.sleep(0)
        return expired, is_waiting
