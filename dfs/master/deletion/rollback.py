"""Detect that the masters went back in time, and suspend all deletions until an administrator has decided.

The leader hands the latest mark of the state's history (dfs.master.state.cluster.history) to the chunk servers, and
checks the mark that each of them presents. A mark is sent only after it is committed, so every later leader has it,
unless the masters' disks were rolled back.

With `wait_for_chunk_servers`, all chunk servers must confirm the state or, after a wait, a majority, or all but one
failure domain (`is_enough_to_start`).
"""

import os

from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness, replaced_servers
from dfs.master.state.cluster.history import EPOCH_ID_MAX
from dfs.master.state.commands import AddMark, ClearRollback, RecordRollback
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.rules.ids import ServerId, id_text, new_nonzero_id
from dfs.rules.protection import is_enough_to_start
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

BARRIER_TIMEOUT_S = 2.0  # less than a chunk server waits for the reply to a heartbeat
SERVER_WAIT_S = 10.0  # for a running chunk server to find a new leader; well within a client's timeout
CLOCK_SKEW_MS = 5000  # a mark from further in the future does not show when it was added
EPOCH_MIN_S = 60.0  # between two epochs that one leader begins because a server stopped responding

log = get_logger(__name__)


class RollbackGuard:
    """Checks and issues history marks; also a background task. Call `reset` when leadership begins or ends."""

    name = "history"

    def __init__(self, state: MasterState, view: ClusterView, leadership: Leadership) -> None:
        self.interval_s = leadership.config.heartbeat_interval_s
        self._state, self._view, self._leadership, self._clock = state, view, leadership, leadership.clock
        self._started_s = self._clock.monotonic()
        self._connection_count = 0
        self.reset()

    def reset(self) -> None:
        self._found: m.RollbackStatus | None = None  # detected, but not in the replicated state yet
        self._checked: set[ServerId] = set()
        self._heard: set[ServerId] = set()  # the same, with those that are not registered
        self._witnesses: set[ServerId] = set()  # the same, if their mark is in the history
        self._strangers: set[ServerId] = set()  # the same, if their mark is from before this state began
        self._is_confirmed = False
        self._is_caught_up = False  # this leader has applied all entries from earlier terms
        self._has_checked_all = False
        self.has_seen_mark = False
        self._begin_epoch()

    def _begin_epoch(self) -> None:
        self._epoch = int.from_bytes(os.urandom(8), "big") % EPOCH_ID_MAX + 1
        self._epoch_s = self._clock.monotonic()
        self._holders: set[ServerId] = set()  # the servers that were sent a mark of this epoch
        self._has_changed = True

    @property
    def rollback(self) -> m.RollbackStatus | None:
        return self._state.parts.history.rollback or self._found

    @property
    def has_checked_marks(self) -> bool:
        """Whether this master leads, and has checked the mark of every server that is not dead."""
        return self._leadership.is_leader and (self._has_checked_all or self._state.parts.history.last is None)

    @property
    def are_servers_new(self) -> bool:
        """Whether chunk servers have reported to this leader, and none has a mark from any state."""
        return bool(self._checked) and not self.has_seen_mark

    @property
    def heard_count(self) -> int:
        """The number of chunk servers whose mark this leader has checked."""
        return len(self._heard)

    @property
    def is_first_report_due(self) -> bool:
        """Whether no chunk server has reported to this leader, and a running one could still be on its way."""
        return not self._heard and self._is_starting

    @property
    def _is_starting(self) -> bool:
        wait_s = min(self._leadership.config.dead_after_s, SERVER_WAIT_S)
        return self._clock.monotonic() - self._view.began_s < wait_s

    @property
    def are_reports_due(self) -> bool:
        """Whether any running chunk server could still be on its way to this leader."""
        return self.is_first_report_due or self._view.is_new_leader(self._clock.monotonic())

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the state may be a rollback or an empty start, which only the chunk servers can reveal.

        An unconfirmed leader adds no mark, so its successor is unconfirmed too. Without `wait_for_chunk_servers`, the
        leader trusts its state once the running servers have had time to report.
        """
        parts, config, now_s = self._state.parts, self._leadership.config, self._clock.monotonic()
        last = parts.history.last
        if self._is_confirmed or not (config.wait_for_chunk_servers or self.are_reports_due):
            return False
        if last is None:
            if not (config.wait_for_chunk_servers and parts.is_untouched) or parts.is_start_decided:
                return False
            listed = {server.name for server in config.chunk_servers}
            self._is_confirmed = bool(self._heard) and listed <= self._heard_names()  # even if one is removed later
            return not self._is_confirmed
        age_ms = self._clock.wall_ms() + parts.clock_offset_ms - last.time_ms
        if -CLOCK_SKEW_MS <= age_ms <= 1000 * (now_s - self._started_s):
            return False
        servers = [*parts.servers.all()]
        if not servers or last.time_ms <= parts.incarnation_start_ms:  # the operator has chosen a restored state
            return self.is_first_report_due
        names = self._heard_names()  # a new disk keeps the name
        awaited = {it.server_id for it in servers if it.server_id in self._heard or it.name not in names}
        awaited -= replaced_servers(servers, self._view)
        # A server may have been rolled back with the masters, or have stopped then, so every running one gets its turn.
        self._is_confirmed = awaited <= self._heard or (not self._is_starting and self._has_enough_witnesses(awaited))
        return not self._is_confirmed

    def _has_enough_witnesses(self, awaited: set[ServerId]) -> bool:
        """A decommissioned server does not count as absent, because its operator was told to power it off."""
        servers, masters = self._state.parts.servers, [it.address for it in self._leadership.masters]
        decommissioned = {server.server_id for server in servers.all() if server.is_leaving}
        absent = awaited - self._heard - decommissioned
        is_majority = 2 * len(self._witnesses) > len(absent) + len(awaited & self._heard)
        return is_majority or is_enough_to_start(servers.layout.of(self._witnesses), servers.layout.of(absent), masters)

    def _heard_names(self) -> set[str]:
        return {server.name for server in self._state.parts.servers.all() if server.server_id in self._heard}

    def confirm(self) -> None:
        """Trust the state without the chunk servers, at an administrator's request."""
        self._is_confirmed = True

    @property
    def has_foreign_marks(self) -> bool:
        """Whether the chunk servers have served a state that these masters lack, although nobody has replaced it."""
        parts = self._state.parts
        if parts.is_start_decided or self.rollback is not None:
            return False
        if parts.is_untouched:
            return self.has_seen_mark
        return 2 * len(self._strangers) >= max(1, len(parts.servers))

    def record_change(self, command: m.Message | None) -> None:
        if not isinstance(command, AddMark):
            self._has_changed = True

    async def check(self, server_id: ServerId, mark: m.HistoryMark | None) -> None:
        """Check the mark in a heartbeat. Raise like `Leadership.barrier` if this master is no longer the leader."""
        self.has_seen_mark |= mark is not None
        is_known = mark is None or mark in self._state.parts.history or self.rollback is not None
        if mark is not None and not is_known and (self._is_lost(mark) or not self._is_caught_up):
            # A deposed leader, or a new one that is still applying its log, also lacks the mark.
            await self._leadership.barrier(Deadline.after(BARRIER_TIMEOUT_S))
            self._is_caught_up = True
            if self._is_lost(mark) and self.rollback is None:
                server = self._state.parts.servers.get(server_id)
                name = id_text(server_id) if server is None else server.name
                self._found = m.RollbackStatus(name, mark.time_ms, self._state.parts.clock_at(self._clock.wall_ms()))
                log.error("masters_rolled_back", server=name, lost_ms=mark.time_ms, action="see `dfs status`")
                await self._record()
        was_unconfirmed = self.is_unconfirmed
        self._heard.add(server_id)
        if mark is not None and not self._is_confirmed and mark in self._state.parts.history:
            self._witnesses.add(server_id)
        if mark is not None and mark.time_ms < self._state.parts.began_ms and mark not in self._state.parts.history:
            self._strangers.add(server_id)
        else:
            self._strangers.discard(server_id)
        if self._state.parts.servers.get(server_id) is not None:
            self._checked.add(server_id)
        if was_unconfirmed and not self.is_unconfirmed:
            await self.run_once()  # changes begin now, so this heartbeat's reply must have a mark of the new epoch

    def _is_lost(self, mark: m.HistoryMark) -> bool:
        """Return whether the history should contain a mark but does not. One from before an import does not count."""
        history = self._state.parts.history
        return mark not in history and mark.time_ms > max(self._state.parts.incarnation_start_ms, history.floor_ms)

    async def _record(self) -> None:
        if self._found is not None:
            found = self._found
            await self._leadership.propose_or_raise(RecordRollback(found.server, found.lost_ms, new_nonzero_id()))
            self._found = None

    def mark_for(self, server_id: ServerId) -> m.HistoryMark | None:
        """Return the mark that a server should store, after `check` has accepted its current one.

        After a rollback or an empty start, servers keep their marks, which the newer state accepts if it is restored.
        """
        if self.rollback is not None or self.has_foreign_marks or self.is_unconfirmed:
            return None
        if server_id in self._strangers and not self._has_checked_all:
            return None
        self._holders.add(server_id)
        return self._state.parts.history.last

    async def run_once(self) -> None:
        await self._record()
        now_s, state = self._clock.monotonic(), self._state
        if not self._has_checked_all:
            await self._leadership.barrier(Deadline.after(BARRIER_TIMEOUT_S))
            unchecked = (
                server.server_id for server in state.parts.servers.all() if server.server_id not in self._checked
            )
            self._has_checked_all = not self._view.offered(unchecked, now_s)
        # The leader issues no marks until a file or directory has been created. The masters may have started empty
        # because their disks are not mounted, and their real state would take such a mark as evidence of a rollback.
        if state.parts.is_untouched or self.rollback is not None or self.is_unconfirmed:
            return
        # A leader resumed from a VM snapshot continues its epoch, and must not count past an absent server's mark.
        is_old = now_s - self._epoch_s >= EPOCH_MIN_S
        if is_old and any(self._view.liveness(holder, now_s) is not Liveness.ALIVE for holder in self._holders):
            self._begin_epoch()
        # Without a mark from after its start, a follower would take a failover for a start of all masters.
        if (count := self._leadership.status().connection_count) != self._connection_count:
            self._connection_count = count
            self._begin_epoch()  # resumed masters reconnect too, and must not count up to the servers' mark
        if self._has_changed:
            self._has_changed = False
            try:
                await self._leadership.propose_or_raise(AddMark(self._epoch))
            except BaseException:
                self._has_changed = True
                raise

    async def accept(self, _message: m.AcceptRollback, context: RequestContext) -> m.Message:
        """End the suspension of deletions at an administrator's request."""
        await self._leadership.barrier(context.deadline)
        await self._record()
        if (rollback := self.rollback) is not None:
            await self._leadership.propose_or_raise(ClearRollback())
            self._begin_epoch()
            log.warning("rollback_accepted", lost_ms=rollback.lost_ms, asked_by=context.peer)
        return m.AcceptRollbackReply(rollback)
