"""Short-lived connections from a master to another node."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator

from dfs.clock import Deadline
from dfs.net.aio.channel import AioChannel
from dfs.net.messages import Message
from dfs.net.security.auth import ClusterKey


@contextlib.asynccontextmanager
async def connected(address: str, key: ClusterKey, deadline: Deadline) -> AsyncIterator[AioChannel]:
    """Yield a new connection and close it when the block ends. `deadline` applies only to connecting."""
    channel = await AioChannel.connect(address, key, deadline)
    try:
        yield channel
    finally:
        await channel.close()


async def call_once(address: str, key: ClusterKey, request: Message, deadline: Deadline) -> Message:
    """Send one request over a new connection and return the reply; raise `DfsError` if it fails."""
    async with connected(address, key, deadline) as channel:
        return await channel.call(request, deadline)
