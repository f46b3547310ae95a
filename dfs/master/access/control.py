"""The stage of a master that every request passes once the cluster has access keys.

For a key, it checks the key, the rights and the limits before the request costs a log entry, and redacts the reply. The
decisive check is `authorize_caller`, which the handlers call when they read or apply. For keys and nodes alike, it
records changes and denials in the audit log.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import asdict, replace

from dfs.errors import (
    IN_PROGRESS,
    OUTSIDE,
    AccessDenied,
    AuthenticationFailed,
    DfsError,
    InvalidArgument,
    Overloaded,
    ProtocolError,
)
from dfs.master.access.audit import DENIALS, AuditLog
from dfs.master.access.feeds import KeyFeeds
from dfs.master.access.limits import KeyLimits
from dfs.master.access.replies import redacted
from dfs.master.access.tokens import KeyTokens
from dfs.master.component import Component
from dfs.master.finishing import finished_by
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.access.append_only import with_denials
from dfs.master.state.access.authorization import check_request, is_known, valid_key
from dfs.master.state.clients.keys import is_crowded
from dfs.master.state.handlers import calendar
from dfs.master.state.handlers.table import MUTATIONS
from dfs.master.state.operations.declarations import OPERATIONS, request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.queries.unfinished import naming_unfinished
from dfs.master.state.tree.key_trash import EarlyExpiry
from dfs.net import messages as m
from dfs.net.aio.server import CONNECTIONS_MAX, DirectFuture, RequestContext
from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import Caller, KeyGate
from dfs.net.security.forwarding import HttpOrigin, is_authentic
from dfs.net.security.port import check_key_connections
from dfs.raft.log import PENDING_COMMANDS_MAX
from dfs.runtime.clock import Clock

KEY_CONNECTIONS_MAX: Final = CONNECTIONS_MAX // 2  # per key and master; 1,000 busy mounts use about 3,000
KEYS_CONNECTIONS_MAX: Final = CONNECTIONS_MAX * 3 // 4  # for all keys; the rest is reserved for nodes
KEY_REQUESTS_MAX: Final = KEY_CONNECTIONS_MAX  # of one key in progress; every mount has a long poll among them
KEY_STALE_MAX_MS: Final = 1000  # a follower must not serve a revoked key for longer
SWEEP_EVERY_S: Final = 0.25  # interval for closing the connections of keys that are no longer valid

type Dispatch = Callable[[m.Message, RequestContext], Awaitable[m.Message]]


class ForwardedContext(RequestContext, frozen=True, gc=False):
    """The metadata of a mutation that a gateway has sent for an HTTP client."""

    origin: HttpOrigin


class AccessControl:
    """Admits the connections and requests of access keys at one master. Not thread-safe."""

    def __init__(
        self,
        state: MasterState,
        leadership: Leadership,
        clock: Clock,
        *,
        tokens: KeyTokens,
        limits: KeyLimits,
        audit: AuditLog,
        check_state: Callable[[m.Message], None],
        require_namespace: Callable[[], None],
        dispatch: Dispatch,
    ) -> None:
        """`check_state` raises while the state's keys cannot be trusted, and `require_namespace` while they may all be
        missing. `dispatch` serves an admitted request."""
        self._check_state, self._require_namespace = check_state, require_namespace
        self._state, self._leadership, self._clock = state, leadership, clock
        self._tokens, self._limits, self._audit, self._dispatch = tokens, limits, audit, dispatch
        self._in_progress: Counter[bytes] = Counter()  # requests by key ID
        self._in_progress_count = 0  # their sum
        # The audited calls in progress, each with what it has applied: the changes of a batch, and then itself.
        self._applied: dict[tuple[bytes, int], list[m.Message]] = {}
        self.gate = KeyGate(self._admit_connection, self._record_refusal)
        self.feeds = KeyFeeds(state, leadership, clock)

    def component(self) -> Component:
        return Component(
            handlers={m.ReportDenials: self.record_denials},
            routines={"keys": self.sweep_forever},
            on_applied=self.record_change,
            on_inode_change=self._record_inodes,
            on_early_expiry=self._record_early_expiry,
            on_leadership=self._limits.reset,
        )

    def _record_inodes(self, session: bytes, changes: list[tuple[int, str, int]]) -> None:
        if self.feeds:
            self.feeds.record_inodes(session, changes)

    def _record_early_expiry(self, expired: EarlyExpiry) -> None:
        if self._leadership.is_leader:
            self._limits.record_early_expiry(expired)

    def valid_key(self, caller: Caller) -> m.KeyRecord:
        """Return the record of a key; raise `AuthenticationFailed` if it is not valid now."""
        parts, wall_ms = self._state.parts, self._clock.wall_ms()
        try:
            return valid_key(parts.keys, caller, parts.calendar_at(wall_ms))
        except AuthenticationFailed:
            key = valid_key(parts.keys, caller, wall_ms)  # raises unless only the cluster time has expired it
            if hint := self._offset_hint(key.expires_ms):
                raise AuthenticationFailed(f"access key {key.name!r} counts as expired, because {hint}") from None
            raise

    def _offset_hint(self, expires_ms: int) -> str:
        """Return an explanation if an expiry time has passed only because the cluster time is ahead, or else ""."""
        wall_ms, calendar_ms = self._clock.wall_ms(), self._state.parts.calendar_ms
        is_cause = wall_ms < expires_ms <= calendar_ms and calendar_ms - wall_ms > calendar.TOLERANCE_MS
        return calendar.offset_hint(calendar_ms - wall_ms) if is_cause else ""

    def _explained(self, request: m.Message, reply: m.Message) -> m.Message:
        """Add the reason to the refusal of an expiry time. The replicated state does not know the wall-clock time."""
        if not isinstance(request, m.CreateKey | m.RotateKey) or not isinstance(reply, m.ErrorReply):
            return reply
        expires_ms, keys = request.expires_ms, self._state.parts.keys
        if expires_ms is None and keys.has_name(request.name):
            expires_ms = keys.named(request.name).expires_ms
        hint = self._offset_hint(expires_ms or 0) if reply.code == InvalidArgument.code else ""
        return replace(reply, text=f"{reply.text}; {hint}") if hint else reply

    # --- connections ------------------------------------------------------------------------------------

    def _admit_connection(self, caller: Caller, own: int, total: int) -> None:
        if (error := self._refusal(caller)) is not None:
            raise error
        check_key_connections("master", own, KEY_CONNECTIONS_MAX, total, KEYS_CONNECTIONS_MAX)

    def _record_refusal(self, caller: Caller, peer: str, error: AuthenticationFailed) -> None:
        self._record(caller, peer, None, m.ErrorReply.of(error))

    def _refusal(self, caller: Caller) -> AuthenticationFailed | None:
        """Return why a key may not be connected. A key that is newer than this master's state may be."""
        try:
            if is_known(self._state.parts.keys, caller):
                self.valid_key(caller)
        except AuthenticationFailed as error:
            return error
        return None

    def sweep(self) -> None:
        """Close the connections of keys that were revoked or rotated or have expired, and do periodic cleanup."""
        if invalid := {caller for caller in self.gate.callers() if self._refusal(caller) is not None}:
            self.gate.close(invalid.__contains__)
        self.feeds.drop_idle()
        self._audit.flush_denials()
        self._limits.log_early_expiries()

    async def sweep_forever(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_EVERY_S)
            self.sweep()

    # --- requests ---------------------------------------------------------------------------------------

    def handle(self, request: m.Message, context: RequestContext) -> Awaitable[m.Message]:
        """Return an awaitable for the reply to a request. A `DfsError` may be raised or be an `ErrorReply`."""
        if context.caller.is_node:
            if not _is_audited(request):
                return self._dispatch(request, context)
            # An administrator must still be able to move the leadership.
            if isinstance(request, m.Mutation) and (backlog := self._audit.backlog_error(request)):
                return _answered(m.ErrorReply.of(backlog))
            self._expect(request)
            answer = self._dispatch(request, context)
            return finished_by(answer, lambda reply: self._audited(request, context, self._explained(request, reply)))
        if not is_known(self._state.parts.keys, context.caller):
            return self._handle_after_barrier(request, context)
        return self._handle_key(request, context)

    async def _handle_after_barrier(self, request: m.Message, context: RequestContext) -> m.Message:
        await self._leadership.barrier(context.deadline)
        if not is_known(self._state.parts.keys, context.caller):
            self._require_namespace()  # the key may be on a missing disk
        return await self._handle_key(request, context)

    def _handle_key(self, request: m.Message, context: RequestContext) -> Awaitable[m.Message]:
        caller, key = context.caller, None
        try:
            key = self.valid_key(caller)
            admitted = self._admit(key, caller, request)
        except DfsError as error:
            refusal = m.ErrorReply.of(error)
            return _answered(
                self._audited(request, context, refusal if key is None else redacted(key, request, refusal))
            )

        def finish(reply: m.Message) -> m.Message:
            self._in_progress[key.key_id] -= 1
            self._in_progress_count -= 1
            if not self._in_progress[key.key_id]:
                del self._in_progress[key.key_id]
            self._limits.record(key, request, reply)
            reply = self._audited(request, context, with_denials(key, request, reply))
            reply = naming_unfinished(self._state.parts, reply, key.grants)
            return self._tokens.restrict(key, redacted(key, request, reply))

        self._expect(request)
        answer = self._dispatch(admitted, context)
        self._in_progress[key.key_id] += 1
        self._in_progress_count += 1
        return finished_by(answer, finish)

    def _admit(self, key: m.KeyRecord, caller: Caller, request: m.Message) -> m.Message:
        """Do the checks that need no log entry, and return the request to serve."""
        own = self._in_progress[key.key_id]  # any of them may be waiting for the log
        if own >= KEY_REQUESTS_MAX or is_crowded(own, self._in_progress_count, PENDING_COMMANDS_MAX):
            raise Overloaded(f"access key {key.name!r} has {own} requests in progress, its limit")
        if not isinstance(request, m.Mutation) or request.call.sequence > 1:  # a first call creates its session
            try:
                check_request(key, request)
            except AccessDenied as error:
                if "right" in error.details:  # a follower may not know of a new grant
                    self._leadership.require()
                raise
        self._check_state(request)
        if (backlog := self._audit.backlog_error(request)) and _is_audited(request):
            raise backlog
        request = self._tokens.admit(caller, request)
        if self._leadership.is_leader:  # the state of a follower may be stale
            self._limits.admit(key, request)
        if getattr(request, "stale_ms", 0) > KEY_STALE_MAX_MS:
            return replace(request, stale_ms=KEY_STALE_MAX_MS)
        return request

    # --- audit ------------------------------------------------------------------------------------------

    def record_change(self, command: m.Message | None) -> None:
        """Note an applied command, whose paths are resolved. None means that the whole state was replaced."""
        if self.feeds:
            self.feeds.record(command)
        if self._applied and isinstance(command, m.Mutation) and _identity(command) in self._applied:
            self._applied[_identity(command)].append(command)

    @request(m.ForwardedMutation, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    def unwrap(
        self, request: m.ForwardedMutation, context: RequestContext, secret: ClusterKey
    ) -> tuple[m.Message, RequestContext]:
        """Return the enclosed mutation, and a context that names its HTTP client; raise a `DfsError`."""
        if not is_authentic(secret, context.caller.key_id, request):
            error = AccessDenied("naming the client of a request requires the cluster secret")
            self._audited(request, context, m.ErrorReply.of(error))
            raise error
        if not m.is_known(request.code):
            raise m.unknown(request.code)
        mutation = m.decode(request.code, request.header)
        if type(mutation) not in MUTATIONS:
            raise ProtocolError(f"{type(mutation).__name__} cannot be forwarded")
        return mutation, ForwardedContext(**asdict(context), origin=HttpOrigin(request.client, request.request_id))

    @request(m.ReportDenials, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=True)
    async def record_denials(self, report: m.ReportDenials, context: RequestContext) -> m.Message:
        """Record what a gateway has denied. A cluster without access keys has no audit log."""
        self._leadership.require()
        for denial in report.denials if self._state.parts.keys else ():
            key = self._state.parts.keys.get(denial.key_id)
            self._audit.record_reported(denial, None if key is None else key.name, context.peer)
        return m.Done()

    def _expect(self, request: m.Message) -> None:
        if isinstance(request, m.Mutation) and _is_audited(request):
            self._applied.setdefault(_identity(request), [])

    def _audited(self, request: m.Message, context: RequestContext, reply: m.Message) -> m.Message:
        if isinstance(reply, m.ErrorReply) and reply.details.get(IN_PROGRESS) == "joined":
            return reply  # the start and the result of a task are recorded
        if isinstance(reply, m.ErrorReply) and reply.details.get(OUTSIDE) == "ancestor" and not _is_audited(request):
            return reply  # clients then ask for each directory below
        if _is_audited(request) or (isinstance(reply, m.ErrorReply) and reply.code in DENIALS):
            applied = self._applied.pop(_identity(request), None) if isinstance(request, m.Mutation) else None
            origin = context.origin if isinstance(context, ForwardedContext) else None
            for one in applied or [request]:
                self._record(context.caller, context.peer, one, reply, origin)
        return reply

    def _record(
        self, caller: Caller, peer: str, request: m.Message | None, reply: m.Message, origin: HttpOrigin | None = None
    ) -> None:
        key = self._state.parts.keys.get(caller.key_id)
        self._audit.record(caller, None if key is None else key.name, peer, request, reply, origin)


def _identity(mutation: m.Mutation) -> tuple[bytes, int]:
    """Return what identifies a call. The other fields of its ID differ between a batch and its changes."""
    return mutation.call.session, mutation.call.sequence


def _answered(reply: m.Message) -> Awaitable[m.Message]:
    future = DirectFuture()
    future.set_result(reply)
    return future


def _is_audited(request: m.Message) -> bool:
    """A request that a master does not serve has no declaration, and is audited."""
    operation = OPERATIONS.get(type(request))
    return operation is None or operation.is_audited
