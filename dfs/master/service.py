"""The master's RPC service: it passes each request through access control, if that applies, to the dispatcher."""

from collections.abc import Awaitable, Mapping

from dfs.errors import DfsError
from dfs.master.access.control import AccessControl
from dfs.master.conversion import Conversion
from dfs.master.dispatcher import Dispatcher
from dfs.master.files.ctime_replies import serve_with_ctimes
from dfs.master.finishing import finished_by
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.operations.declarations import COMMANDS
from dfs.master.state.queries.confinement import EVERYTHING
from dfs.master.state.queries.unfinished import naming_unfinished
from dfs.net import messages as m
from dfs.net.aio.server import AioServer, DirectFuture, FastPath, RequestContext
from dfs.net.security.auth import ClusterKey


class MasterService:
    """The client port of one master. `handle` may serve many requests concurrently on one event loop."""

    def __init__(
        self,
        state: MasterState,
        key: ClusterKey,
        access_control: AccessControl,
        dispatcher: Dispatcher,
        leadership: Leadership,
        conversion: Conversion,
    ) -> None:
        self._state, self._key, self._leadership = state, key, leadership
        self._access_control, self._dispatcher, self._conversion = access_control, dispatcher, conversion

    @property
    def allowed(self) -> frozenset[type[m.Message]]:
        """The message types that a master accepts. Any other type is a protocol error."""
        return frozenset((*self._dispatcher.routes, m.ForwardedMutation))

    @property
    def fast_paths(self) -> Mapping[int, FastPath]:
        """The handlers that the port tries before `handle`, by type code."""
        return self._dispatcher.fast_paths

    async def listen(self, address: str, advertised: str = "") -> AioServer:
        """Serve requests at `host:port` until the result is closed; raise `ConfigError` on failure."""
        gate = self._access_control.gate
        return await AioServer.start(
            address,
            self._key,
            self.handle,
            allowed=self.allowed,
            fast_paths=self.fast_paths,
            gate=gate,
            advertised=advertised,
            relay_target=self._followed_leader,
        )

    def _followed_leader(self) -> str | None:
        """Return the client address to which this master redirects, if any."""
        return self._leadership.refusal().details.get("leader")

    def handle(self, message: m.Message, context: RequestContext) -> Awaitable[m.Message]:
        """Return an awaitable for the reply to a request. A failure is an `ErrorReply` or a raised `DfsError`."""
        if self._conversion.holds_back(message):
            return self._conversion.serve_afterwards(message, context, self.handle)
        try:
            if type(message) is m.ForwardedMutation:
                message, context = self._access_control.unwrap(message, context, self._key)
            if (declared := COMMANDS.get(type(message))) is not None and not isinstance(declared.batch, str):
                message = declared.batch.screened(self._state.parts, message)
        except DfsError as error:
            refused = DirectFuture()
            refused.fail(error)
            return refused
        if isinstance(message, m.Mutation) and message.call.wants_versions:
            return serve_with_ctimes(self._state, message, context, self._admit)
        return self._admit(message, context)

    def _admit(self, message: m.Message, context: RequestContext) -> Awaitable[m.Message]:
        if context.caller.key_id:
            return self._access_control.handle(message, context)
        if self._state.parts.keys or type(message) is m.CreateKey:
            answer = self._access_control.handle(message, context)
        else:
            answer = self._dispatcher.dispatch(message, context)
        if self._state.parts.quotas and isinstance(message, m.Mutation | m.CheckPut):
            return finished_by(answer, lambda reply: naming_unfinished(self._state.parts, reply, EVERYTHING))
        return answer
