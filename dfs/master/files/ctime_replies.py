"""Adds the ctimes of its directories to the reply to a mutation that asks for them.

Neither the question nor the ctimes are in the log or in the stored result of the call, so they need no feature level.
"""

from collections.abc import Awaitable

from msgspec.structs import replace

from dfs.errors import Retry
from dfs.master.component import Handler
from dfs.master.finishing import finished_by
from dfs.master.raft_state import MasterState
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.rules.feature_level import LEVEL_ACTORS


def serve_with_ctimes(
    state: MasterState, message: m.Mutation, context: RequestContext, serve: Handler
) -> Awaitable[m.Message]:
    """Serve a mutation that has `wants_versions`."""
    uid = message.call.uid if state.level >= LEVEL_ACTORS else None
    call = replace(message.call, wants_versions=False, uid=uid)  # as it is logged

    def finish(reply: m.Message) -> m.Message:
        ctimes = state.awaited_ctimes.pop(call, ())
        if not ctimes or (isinstance(reply, m.ErrorReply) and reply.error().retry is not Retry.NEVER):
            return reply
        return m.VersionedReply(reply.type_code, m.encode(reply), ctimes)

    state.awaited_ctimes[call] = ()
    try:
        return finished_by(serve(replace(message, call=call), context), finish)
    except BaseException:
        state.awaited_ctimes.pop(call, None)
        raise
