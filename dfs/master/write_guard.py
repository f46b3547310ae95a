"""Refuse users' changes while the remedy for the masters' state would lose them (docs/admin/recovery.md).

Access keys also wait until the state is confirmed, because a lost state may have revoked them. Masters that may have
lost their whole state answer no lookup, which would report files as missing.
"""

from typing import Final

from msgspec.structs import replace

from dfs.errors import Overloaded, ReadOnly
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.component import Component, Handler, Interceptor
from dfs.master.deletion.rollback import RollbackGuard
from dfs.master.healing.reports import Reports
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import AsKey, ClearRollback, decode_command
from dfs.master.state.operations.declarations import COMMANDS
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.paths import ROOT
from dfs.runtime.log import get_logger

RECHECK_S: Final = 0.2  # the strays of all servers are counted at most this often
STARTING: Final = (
    "the masters have restarted, and wait until the chunk servers have confirmed their state. "
    "Start those, or if they are lost, run `dfs admin accept-rollback`"
)
EMPTIED: Final = (
    "the masters are empty, and wait for every chunk server in cluster.ini. If files are expected, mount the masters' "
    "disks. If the cluster is new, start all chunk servers, or run `dfs admin accept-rollback`"
)
_DECISION: Final = "Run `dfs admin recover`, or keep this state with `dfs admin accept-rollback`"
ROLLED_BACK: Final = f"the cluster is read-only, because the masters went back in time. {_DECISION}"
STATE_MISSING: Final = (
    f"the cluster is read-only, because the masters started empty beside existing data; mount their disks. {_DECISION}"
)
NO_NAMESPACE: Final = f"the masters started empty beside existing data; mount the masters' disks. {_DECISION}"
_LISTINGS: Final = (
    m.ListDirectory,
    m.ListDirectories,
    m.ListObjects,
    m.ListVersions,
    m.ListPast,
    m.ListTree,
    m.ListSnapshots,
    m.ListTrash,
)
_LOOKUPS: Final = (m.Stat, m.Locate, m.LocateMany, m.SurveyFiles, m.DiffDirectories, m.DiffFile, *_LISTINGS)
_STATUS_QUERIES: Final = (m.Ping, m.GetMasterStatus, m.GetClusterStatus, m.ListSchedules, m.GetKey)
_LEASE_REQUESTS: Final = (m.KeepOpen, m.KeepWrites, m.AbandonWrites, m.FollowRecalls, m.FollowTurns)
_NOT_HELD_BACK: Final = (m.Mutation, *_STATUS_QUERIES, *_LEASE_REQUESTS)

log = get_logger(__name__)


class WriteGuard:
    """Call `check` before each proposal. Only the chunk servers can reveal a wrong state, so it waits for them."""

    def __init__(
        self,
        state: MasterState,
        history: RollbackGuard,
        reports: Reports,
        backups: BackupCoordinator,
        leadership: Leadership,
    ) -> None:
        self._state, self._history, self._reports, self._backups = state, history, reports, backups
        self._leadership, self._config, self._clock = leadership, leadership.config, leadership.clock
        self._open_until_s = 0.0

    def component(self) -> Component:
        early = Interceptor((m.Allocate, m.OpenTail), lambda _: not self._is_open(), self._check_request)
        accept = Interceptor((m.AcceptRollback,), lambda _: True, self._accept)
        lookup = Interceptor(_LOOKUPS, self._needs_namespace, self._check_lookup)
        return Component(interceptors=[early, accept, lookup], on_leadership=self._reset)

    async def _accept(self, message: m.AcceptRollback, context: RequestContext, serve: Handler) -> m.Message:
        """Let an administrator keep an unconfirmed or empty start too. The old chunks and backups stay."""
        reply = await serve(message, context)
        if not isinstance(reply, m.AcceptRollbackReply):
            return reply
        if self._history.is_unconfirmed:
            self._history.confirm()
            log.warning("unconfirmed_state_accepted", asked_by=context.peer)
            reply = replace(reply, was_unconfirmed=True)
        if not self._is_state_missing():
            return reply
        await self._leadership.propose_or_raise(ClearRollback())
        log.warning("empty_start_accepted", asked_by=context.peer)
        return replace(reply, is_empty_start=True)

    def _reset(self) -> None:
        self._open_until_s = 0.0

    def check(self, command: m.Message) -> None:
        """Raise `ReadOnly`, or `Overloaded` while servers are awaited, if the command is a user's change."""
        if self._is_open() or not self._leadership.is_leader:  # a follower hears no server, and refers to the leader
            return
        key_id = b""
        if isinstance(command, AsKey):
            key_id, command = command.key_id, decode_command(command.entry)[1]
        if isinstance(command, m.Mutation) and self._state.parts.sessions.has_result(command.call, key_id):
            return  # a refusal would tell the client that its earlier attempt was not applied
        if (declared := COMMANDS.get(type(command))) is not None and declared.is_user_change:
            self._require_writable()

    def check_key_request(self, request: m.Message) -> None:
        """Raise if an access key must wait for the answer to a query. `check` decides on mutations."""
        if not self._config.wait_for_chunk_servers or isinstance(request, _NOT_HELD_BACK):
            return
        if self._history.is_unconfirmed and not self._state.parts.is_untouched:
            self._leadership.require()  # only the leader hears the chunk servers
            raise Overloaded(STARTING)

    def require_namespace(self) -> None:
        """Raise `Overloaded` if the masters have no file, but should or may have some."""
        if self._state.parts.is_untouched:
            self._leadership.require()  # only the leader hears the chunk servers
            if self._is_state_missing():
                raise Overloaded(NO_NAMESPACE)
            if self._history.is_unconfirmed:
                raise Overloaded(EMPTIED)

    def _needs_namespace(self, lookup: m.Message) -> bool:
        """`dfs up` and `dfs serve` read the owner of the root before any chunk server may have reported."""
        return self._state.parts.is_untouched and not (isinstance(lookup, m.Stat) and lookup.path == ROOT)

    async def _check_lookup(self, message: m.Message, context: RequestContext, serve: Handler) -> m.Message:
        self.require_namespace()
        return await serve(message, context)

    async def _check_request(self, message: m.Message, context: RequestContext, serve: Handler) -> m.Message:
        """Spare a client the transfer of data that it could not commit."""
        self._leadership.require()
        self._require_writable()
        return await serve(message, context)

    def _is_open(self) -> bool:
        return self._history.rollback is None and self._clock.monotonic() < self._open_until_s

    def _require_writable(self) -> None:
        if self._history.rollback is not None:
            raise ReadOnly(ROLLED_BACK)
        if self._is_state_missing():
            raise ReadOnly(STATE_MISSING)
        if self._state.parts.is_untouched and self._history.is_unconfirmed:
            raise Overloaded(EMPTIED)
        if self._awaits_servers():
            raise Overloaded(STARTING)
        self._open_until_s = 0.0 if self._state.parts.is_untouched else self._clock.monotonic() + RECHECK_S

    def _is_state_missing(self) -> bool:
        """As `GetClusterStatusReply.is_state_missing`, without the cost of a status."""
        parts = self._state.parts
        if parts.is_start_decided:
            return False
        if self._reports.stray_count - self._reports.orphan_count > len(parts.chunks):
            return True
        return self._history.has_foreign_marks or (parts.is_untouched and self._backups.status().foreign is not None)

    def _awaits_servers(self) -> bool:
        """Whether the chunk servers have yet to rule out a rollback or an empty start."""
        parts, history = self._state.parts, self._history
        if not parts.is_untouched:
            return history.is_unconfirmed
        if parts.is_start_decided or history.heard_count >= len(self._config.chunk_servers):
            return False
        return history.are_reports_due
