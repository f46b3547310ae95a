"""Short-lived connections from a master to another node."""

import contextlib
from collections.abc import AsyncIterator

from dfs.net.aio.channel import AioChannel
from dfs.net.messages import Message
from dfs.net.security.auth import ClusterKey
from dfs.runtime.clock import Deadline


class Connections:
    """Opens all connections of a master, except those of Raft."""

    def __init__(self, key: ClusterKey) -> None:
        self.key = key

    @contextlib.asynccontextmanager
    async def open(self, address: str, deadline: Deadline) -> AsyncIterator[AioChannel]:
        """Yield a new connection and close it when the block ends. `deadline` applies only to connecting."""
        channel = await AioChannel.connect(address, self.key, deadline)
        try:
            yield channel
        finally:
            await channel.close()

    async def call(self, address: str, request: Message, deadline: Deadline) -> Message:
        """Send one request over a new connection and return the reply; raise `DfsError` if it fails."""
        async with self.open(address, deadline) as channel:
            return await channel.call(request, deadline)
