"""The leader's requests to the chunk servers of a tail."""

import asyncio
from collections.abc import Sequence

from dfs import errors
from dfs.master.connections import Connections
from dfs.master.files.sealing.stragglers import gather_without_stragglers
from dfs.master.raft_state import MasterState
from dfs.master.state.tree.tails import TailRecord
from dfs.net import messages as m
from dfs.net.security.auth import Rights, sign_token
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.runtime.clock import Clock, Deadline
from dfs.runtime.log import get_logger

FENCE_TIMEOUT_S = 2.0  # per server; a slower server is excluded from the sealed replicas
PUBLISH_TIMEOUT_S = 30.0  # covers reading, verifying, writing and fsyncing a whole chunk
SEAL_TOKEN_MS = 600_000
SEALS_PER_RUN = 20  # the rest wait for the next run

log = get_logger(__name__)


class TailCalls:
    """Sends requests about tails, and checks that the intended servers have answered."""

    def __init__(self, state: MasterState, connections: Connections, clock: Clock) -> None:
        self._state, self._connections, self._clock = state, connections, clock

    async def ask[T: m.Message](self, address: str, message: m.Message, reply: type[T], timeout_s: float) -> T:
        """Send one request to a chunk server; raise its error reply or the connection error."""
        deadline = Deadline.after(timeout_s)
        answer = await self._connections.call(address, message, deadline)
        if not isinstance(answer, reply):
            raise errors.ProtocolError(f"{address} answered {type(message).__name__} with {type(answer).__name__}")
        return answer

    async def ask_all[S: (m.FenceTailReply, m.PublishTailReply)](
        self,
        servers: Sequence[ServerId],
        message: m.Message,
        reply: type[S],
        timeout_s: float,
        reasons: list[str] | None,
    ) -> list[tuple[ServerId, S]]:
        """Send a message to all `servers` concurrently, and return the successful replies in order.

        Failures are logged and appended to `reasons`, unless that is None. A server that is much slower than the first
        to succeed is left out, so that one hanging disk does not block the appenders.
        """

        async def ask(server_id: ServerId) -> S | None:
            server = self._state.parts.servers.get(server_id)
            if server is None:
                return None
            try:
                answer = await self.ask(server.address, message, reply, timeout_s)
                if answer.server_id != server_id:
                    raise errors.ChunkNotFound(
                        f"a different chunk server (ID {id_text(answer.server_id)}) now uses this server's address"
                    )
                return answer
            except errors.DfsError as error:
                if reasons is None:
                    return None
                log.warning("tail_server_left_out", server=server.name, code=error.code, reason=error.message)
                reasons.append(f"{server.name} ({server.address}): {error.message}")
                return None
            except asyncio.CancelledError:
                log.warning("tail_server_left_out", server=server.name, reason="it did not answer in time")
                raise

        answers = await gather_without_stragglers(map(ask, servers), self._clock)
        return [(server_id, item) for server_id, item in zip(servers, answers, strict=True) if item is not None]

    async def why_may_have_tail(self, tail: TailRecord, server_id: ServerId, *, ignores_corrupt: bool = False) -> str:
        """Return why this server may still have the unsealed chunk, or "" if it confirms that it does not."""
        server = self._state.parts.servers.get(server_id)
        if server is None:
            return ""
        try:
            fence = m.FenceTail(tail.handle, self.seal_token(tail.handle))
            await self.ask(server.address, fence, m.FenceTailReply, FENCE_TIMEOUT_S)
        except errors.ChunkNotFound as error:
            if error.details.get("server") == id_text(server_id):
                return ""
            return f"{server.name} ({server.address}): a different server answers at that address"
        except errors.DfsError as error:
            if ignores_corrupt and isinstance(error, errors.ChunkCorrupt):
                return ""
            return f"{server.name} ({server.address}): {error.message}"
        return f"{server.name} ({server.address}): it has the tail but could not publish it"

    def seal_token(self, handle: ChunkHandle) -> bytes:
        return sign_token(self._connections.key, handle, Rights.SEAL, self._clock.wall_ms() + SEAL_TOKEN_MS)
