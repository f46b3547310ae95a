"""Read requests to the leader from an event loop, as a fast path beside `Masters`.

The channel never searches for the leader and never retries. It connects to the leader that `Masters` has found, and
makes one attempt. If that yields no final answer, the caller repeats the request through `Masters`, in a thread.
"""

import asyncio
import time
from contextlib import suppress
from typing import Final

from dfs.client.rpc.masters import ATTEMPT_TIMEOUT_S, LEADER_POLL_DIVISOR, Masters
from dfs.errors import DeadlineExceeded, DfsError, NotFound
from dfs.net import messages as m
from dfs.net.aio.channel import AioChannel
from dfs.net.security.auth import ClusterKey
from dfs.runtime.clock import Deadline

REPLY_TIMEOUT_S: Final = ATTEMPT_TIMEOUT_S / LEADER_POLL_DIVISOR  # after which `Masters` looks for another leader too
RECONNECT_S: Final = 1.0  # between the starts of two connection attempts


class LeaderChannel:
    """One connection that concurrent requests share. Only `close` may be called outside the event loop."""

    def __init__(self, masters: Masters, key: ClusterKey) -> None:
        self._masters, self._key = masters, key
        self._loop = asyncio.get_running_loop()
        self._channel: AioChannel | None = None
        self._task: asyncio.Task[None] | None = None  # ends with the connection
        self._connect_at_s = 0.0

    async def ask[T: m.Message](self, message: m.Message, reply: type[T]) -> T | None:
        """Return the leader's reply, or raise its `NotFound`. Return None for any other outcome."""
        channel, leader = self._channel, self._masters.current_leader()
        if leader is None or self._key.proxy:  # only the blocking transport supports a proxy
            return None
        if channel is None or channel.address != leader or channel.is_broken:
            self._reconnect(leader)
            return None
        try:
            answer = await channel.call(message, Deadline.after(REPLY_TIMEOUT_S))
        except NotFound:
            raise
        except DeadlineExceeded:
            channel.abort()  # a leader that hangs must not delay the following requests too
            return None
        except DfsError:
            return None
        return answer if isinstance(answer, reply) else None

    def close(self) -> None:
        if self._task is not None:
            with suppress(RuntimeError):  # the event loop has been closed, and has cancelled the task
                self._loop.call_soon_threadsafe(self._task.cancel)

    def _reconnect(self, address: str) -> None:
        """Connect in the background, so that no request waits for a handshake."""
        if self._task is not None and not self._task.done():
            if self._channel is not None:  # to a former leader
                self._channel.abort()
        elif time.monotonic() >= self._connect_at_s:
            self._connect_at_s = time.monotonic() + RECONNECT_S
            self._task = self._loop.create_task(self._hold_connection(address))

    async def _hold_connection(self, address: str) -> None:
        try:
            channel = self._channel = await AioChannel.connect(address, self._key, Deadline.after(ATTEMPT_TIMEOUT_S))
        except DfsError:  # `Masters` reports a failure that lasts
            return
        try:
            await channel.wait_closed()
        finally:
            self._channel = None
            channel.abort()
