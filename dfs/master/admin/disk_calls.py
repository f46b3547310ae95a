"""The leader's calls to a chunk server about its disks and strays (dfs.net.messages.disks)."""

from typing import Final

from dfs import errors
from dfs.master.connections import Connections
from dfs.master.state.views import RegisteredServer
from dfs.net import messages as m
from dfs.net.blocking.channel import expect
from dfs.net.security.auth import Rights, sign_token
from dfs.runtime.clock import Clock, Deadline

CALL_TIMEOUT_S: Final = 5.0  # for a chunk server to answer a question
DELETE_TIMEOUT_S: Final = 20.0  # for it to delete one page of strays; also the lifetime of the tokens
NOT_REACHED: Final = (errors.ConnectionFailed, errors.DeadlineExceeded, errors.AuthenticationFailed)


class DiskCalls:
    def __init__(self, connections: Connections, clock: Clock) -> None:
        self._connections, self._clock = connections, clock

    def token(self) -> bytes:
        expires_ms = self._clock.wall_ms() + round(1000 * DELETE_TIMEOUT_S)
        return sign_token(self._connections.key, m.DISKS_HANDLE, Rights.SEAL, expires_ms)

    async def call[T: m.Message](
        self, server: RegisteredServer, request: m.Message, reply: type[T], timeout_s: float = CALL_TIMEOUT_S
    ) -> T:
        return expect(await self._connections.call(server.address, request, Deadline.after(timeout_s)), reply)
