"""Bring a state below `LEVEL_PREVIOUS` to a feature level that this release serves, before a leader does anything else.

Such a state is the empty one of a new cluster, or was stored, backed up or exported by an older release. No other
component ever acts on it: requests and background tasks wait, and then begin as if the leader had just been elected.

Each step is a log entry, and the state records what remains. After a crash, the next leader therefore continues. No
step adds a history mark, so the chunk servers can still reveal a rollback or an empty start afterwards.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from dfs.errors import DeadlineExceeded, DiskFailed, Overloaded
from dfs.master.component import Component, Handler, Interceptor
from dfs.master.dispatcher import FAST_PATH_READS
from dfs.master.leadership import BARRIER_TIMEOUT_S, Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import BeginIncarnation, RaiseLevel
from dfs.master.tasks import run_and_log_errors
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.raft.replicated_log import ReplicatedLog
from dfs.rules.feature_level import LEVEL_PREVIOUS
from dfs.rules.ids import new_nonzero_id
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

REQUEST_WAIT_S: Final = 1.0  # enough for a new cluster, and less than a chunk server waits for a reply
CHECKPOINT_WAIT_S: Final = 600.0
# A master answers these about itself, and `dfs admin recover` needs them without a quorum.
_ALWAYS_SERVED: Final = (m.Ping, m.GetMasterStatus, m.SummarizeState, m.ListNewerCopies)

log = get_logger(__name__)


class Conversion:
    """Converts the state on the leader. It calls `on_finished` when the other components may begin."""

    name = "conversion"
    interval_s = 0.2  # between attempts

    def __init__(
        self, state: MasterState, leadership: Leadership, replicated: ReplicatedLog, on_finished: Callable[[], None]
    ) -> None:
        self._state, self._leadership, self._log, self._on_finished = state, leadership, replicated, on_finished
        self._due, self._finished = asyncio.Event(), asyncio.Event()
        self._old_level = 0  # the level that this master began to convert; 0 if it has not, or the cluster is new

    def component(self) -> Component:
        return Component(
            interceptors=[Interceptor(FAST_PATH_READS, self.holds_back, self.serve_afterwards)],
            routines={self.name: self._run_when_due},
            on_leadership=self._reset,
        )

    @property
    def is_pending(self) -> bool:
        """Whether this master must serve nothing yet. The state of a new leader may only be behind its log."""
        return self._due.is_set() or not self._is_converted

    @property
    def _is_converted(self) -> bool:
        return self._state.level >= LEVEL_PREVIOUS and self._state.parts.index_build is None

    def _reset(self) -> None:
        if self._leadership.is_leader and not self._is_converted:
            self._finished.clear()
            self._due.set()
        else:
            self._due.clear()

    def holds_back(self, message: m.Message) -> bool:
        return self.is_pending and not isinstance(message, _ALWAYS_SERVED)

    async def serve_afterwards(self, message: m.Message, context: RequestContext, serve: Handler) -> m.Message:
        """Serve a request if the conversion ends soon. Otherwise raise `Overloaded`, or redirect to the leader."""
        await self._leadership.barrier(context.deadline)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(REQUEST_WAIT_S, context.deadline.remaining_s() / 2)):
                await self._finished.wait()
        if not self.is_pending:
            return await serve(message, context)
        if self._old_level:
            text = f"the masters are converting data of format {self._old_level}; try again in a moment"
            raise Overloaded(text, old_level=str(self._old_level))
        raise Overloaded("the masters are starting; try again in a moment")

    async def _run_when_due(self) -> None:
        while await self._due.wait():
            await run_and_log_errors(self)
            await asyncio.sleep(self.interval_s)

    async def run_once(self) -> None:
        """Convert the state if necessary. After an error, or while the clock is unconfirmed, it remains pending."""
        await self._leadership.barrier(Deadline.after(BARRIER_TIMEOUT_S))  # until now, the level may be outdated
        if self._state.is_new:
            # A master of the previous release would stop at a level that it does not support.
            await self._leadership.propose_or_raise(RaiseLevel(min(self._log.levels.values())))
        if not self._is_converted:
            self._old_level = self._old_level or self._state.level
            if self._leadership.is_time_withheld:
                return  # the pin for earlier exports would begin at the state's old time, and expire at once
            await self._convert()
        if not self._state.parts.writers.incarnation:
            await self._leadership.propose_or_raise(BeginIncarnation(new_nonzero_id()))
        if self._old_level:
            await self._write_checkpoint()
            log.info("conversion_finished", old_level=self._old_level, level=self._state.level)
            self._old_level = 0
        if self._due.is_set():
            self._due.clear()
            self._on_finished()
            self._finished.set()

    async def _convert(self) -> None:
        log.info("conversion_started", old_level=self._old_level, level=LEVEL_PREVIOUS)
        export_keep_ms = 0 if self._state.parts.is_untouched else round(1000 * self._leadership.config.export_keep_s)
        while not self._is_converted:  # every command also does one step of the inode index build
            await self._leadership.propose_or_raise(RaiseLevel(LEVEL_PREVIOUS, export_keep_ms))

    async def _write_checkpoint(self) -> None:
        """Spare the next start a replay of the old journal. It would succeed, so a failure here stops nothing."""
        try:
            await self._log.write_checkpoint(CHECKPOINT_WAIT_S)
        except (DiskFailed, DeadlineExceeded) as error:
            log.warning("conversion_checkpoint_failed", reason=error.message)
