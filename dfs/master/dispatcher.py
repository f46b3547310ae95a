"""Routes an admitted request to its handler, by message type.

Reads are linearizable: a read barrier confirms leadership and that the local state is current, and the state is then
read without awaiting (dfs.master.proposals). A read that allows staleness is served by any master whose state is fresh
enough. A mutation message is itself the log command, and its result is stored in the replicated state.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from dfs.errors import DfsError, ProtocolError
from dfs.master.component import Component, Handler, Interceptor, KeyRead, Read
from dfs.master.meter import MasterMeter
from dfs.master.proposals import ReadIndexQueue
from dfs.master.raft_state import MasterState
from dfs.master.state.access.outline import OutlinedParts, is_outlined
from dfs.master.state.handlers.table import MUTATIONS
from dfs.master.state.operations.declarations import COMMANDS, OPERATIONS
from dfs.net import messages as m
from dfs.net.aio.server import FastPath, RequestContext

FAST_PATH_READS: Final = (m.Stat, m.Locate)  # the most frequent client requests


class Dispatcher:
    """The routing table of one master. It is empty until `install`, because some components need `dispatch`."""

    def __init__(self, state: MasterState, reads: ReadIndexQueue, propose: Handler, meter: MasterMeter) -> None:
        """`propose` serves all mutations."""
        self._state, self._reads, self._propose, self._meter = state, reads, propose, meter
        self.routes: dict[type[m.Message], Handler] = {}
        self.fast_paths: dict[int, FastPath] = {}  # by type code

    def install(self, components: Sequence[Component]) -> None:
        """Build the table. The interceptor of an earlier component sees a request first."""
        reads = _table(item for component in components for item in component.reads.items())
        key_reads = _table(item for component in components for item in component.key_reads.items())
        handlers = _table(item for component in components for item in component.handlers.items())
        interceptors = [interceptor for component in components for interceptor in component.interceptors]
        self.routes = _table(
            [
                *((kind, self._propose) for kind in MUTATIONS),
                *((kind, self._read_handler(read, key_reads.get(kind))) for kind, read in reads.items()),
                *((kind, partial(self._metered, handler)) for kind, handler in handlers.items()),
            ]
        )
        unmatched = {*reads, *handlers} ^ (OPERATIONS.keys() - COMMANDS.keys() - {m.ForwardedMutation})
        assert not unmatched, f"lacks a declaration or a handler: {sorted(kind.__name__ for kind in unmatched)}"
        for interceptor in reversed(interceptors):
            for kind in interceptor.kinds:
                self.routes[kind] = _intercepted(interceptor, self.routes[kind])
        for kind in FAST_PATH_READS:
            is_eligible = _fast_path_test([one.applies for one in interceptors if kind in one.kinds])
            self.fast_paths[kind.type_code] = self._reads.fast_path(kind, reads[kind], is_eligible)

    def dispatch(self, message: m.Message, context: RequestContext) -> Awaitable[m.Message]:
        return self.routes.get(type(message), _refuse)(message, context)

    def _read_handler(self, read: Read, key_read: KeyRead | None) -> Handler:
        def read_as_key(key_id: bytes, query: Any) -> m.Message:
            parts = self._state.parts
            key = parts.keys.get(key_id)
            assert key is not None, "the request was not authorized"
            if key_read is not None:
                return key_read(key, query)
            if not is_outlined(key, query, getattr(query, "path", "")):
                return read(query)
            with self._state.seen_as(OutlinedParts(parts, key, query, query.path)):
                return read(query)

        def serve(message: m.Message, context: RequestContext) -> Awaitable[m.Message]:
            caller = context.caller
            chosen = partial(read_as_key, caller.key_id) if caller.key_id else read
            return self._reads.wait(message, chosen, context.deadline, caller)

        return serve

    async def _metered(self, handler: Handler, message: m.Message, context: RequestContext) -> m.Message:
        name, code = type(message).__name__, ""
        begun_s = self._meter.begin(name)
        try:
            reply = await handler(message, context)
            if isinstance(reply, m.ErrorReply):
                code = reply.code
        except DfsError as error:
            code = error.code
            raise
        finally:
            self._meter.end(name, begun_s, code)
        return reply


def _table[T](items: Iterable[tuple[type[m.Message], T]]) -> dict[type[m.Message], T]:
    table: dict[type[m.Message], T] = {}
    for kind, handler in items:
        assert kind not in table, f"{kind.__name__} has two handlers"
        table[kind] = handler
    return table


def _intercepted(interceptor: Interceptor, handler: Handler) -> Handler:
    _, applies, intercept = interceptor

    def serve(message: m.Message, context: RequestContext) -> Awaitable[m.Message]:
        return intercept(message, context, handler) if applies(message) else handler(message, context)

    return serve


def _fast_path_test(exceptions: Sequence[Callable[[Any], bool]]) -> Callable[[Any], bool]:
    """Return the test for whether a read can take the fast path, which only confirms leadership and reads the state."""

    def is_eligible(message: m.Stat | m.Locate) -> bool:
        for applies in exceptions:
            if applies(message):
                return False
        return not message.stale_ms

    return is_eligible


async def _refuse(message: m.Message, _context: RequestContext) -> m.Message:
    raise ProtocolError(
        f"a master does not handle {type(message).__name__} messages; the request may be meant for a chunk server"
    )
