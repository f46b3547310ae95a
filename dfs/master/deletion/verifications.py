"""Have a replica verified before a tail of the same chunk is deleted. For other copies, the chunk server does that."""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from itertools import takewhile
from typing import Final

from dfs.config import ClusterConfig
from dfs.errors import DfsError
from dfs.master.connections import Connections
from dfs.net import messages as m
from dfs.net.blocking.channel import expect
from dfs.net.security.auth import Rights, sign_token
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.clock import Clock, Deadline
from dfs.runtime.log import get_logger

VERIFY_TIMEOUT_S: Final = 60.0  # for a busy disk to read a whole chunk
WAIT_S: Final = 1.0  # within one tail report; a slower verification serves the server's next report
VALID_S: Final = 5.0  # how long a result counts: longer than the interval between two tail reports
RUNNING_MAX: Final = 8  # concurrent verifications for the tails of one server; the others wait in order

log = get_logger(__name__)


class RecentTails:
    """A set of tails, each identified by its server and handle, that forgets a member after `VALID_S`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._added_s: dict[tuple[ServerId, ChunkHandle], float] = {}  # oldest first

    def __contains__(self, tail: tuple[ServerId, ChunkHandle]) -> bool:
        added_s = self._added_s.get(tail)
        return added_s is not None and self._clock.monotonic() - added_s <= VALID_S

    def add(self, tail: tuple[ServerId, ChunkHandle]) -> None:
        for expired in list(takewhile(lambda it: it not in self, self._added_s)):
            del self._added_s[expired]
        self._added_s.pop(tail, None)
        self._added_s[tail] = self._clock.monotonic()


class Verifications:
    """Remembers, for the tail of a chunk on a server, that an intact replica of the chunk was just found."""

    def __init__(self, config: ClusterConfig, connections: Connections, clock: Clock) -> None:
        self._config, self._connections, self._clock = config, connections, clock
        self._verified = RecentTails(clock)
        self._slots = defaultdict[ServerId, asyncio.Semaphore](lambda: asyncio.Semaphore(RUNNING_MAX))
        self._keepers: dict[ServerId, Mapping[ChunkHandle, str]] = {}  # as of the last report of each server
        self._running: dict[ServerId, dict[ChunkHandle, asyncio.Task[None]]] = {}

    def read_token(self, handle: ChunkHandle) -> bytes:
        """Return a token with which a node reads or verifies a chunk on a chunk server."""
        expires_ms = self._clock.wall_ms() + round(self._config.token_lifetime_s * 1000)
        return sign_token(self._connections.key, handle, Rights.READ, expires_ms)

    def is_verified(self, server_id: ServerId, handle: ChunkHandle) -> bool:
        return (server_id, handle) in self._verified

    async def verify(self, server_id: ServerId, keepers: Mapping[ChunkHandle, str]) -> None:
        """Ask the given address about each of a server's tails that lacks a result, and wait briefly."""
        running, self._keepers[server_id] = self._running.setdefault(server_id, {}), keepers
        for handle in keepers:
            if handle not in running and not self.is_verified(server_id, handle):
                running[handle] = asyncio.create_task(self._verify(server_id, handle), name="verify")
        if running:
            await asyncio.wait(running.values(), timeout=WAIT_S)

    async def _verify(self, server_id: ServerId, handle: ChunkHandle) -> None:
        try:
            async with self._slots[server_id]:
                address = self._keepers[server_id].get(handle)  # the keeper may have changed during the wait
                if address is not None and await self._is_intact(address, handle):
                    self._verified.add((server_id, handle))
        finally:
            del self._running[server_id][handle]

    async def _is_intact(self, address: str, handle: ChunkHandle) -> bool:
        request = m.VerifyReplica(handle, self.read_token(handle))
        try:
            reply = await self._connections.call(address, request, Deadline.after(VERIFY_TIMEOUT_S))
            return expect(reply, m.VerifyReplicaReply).is_good
        except DfsError as error:
            log.warning("source_not_verified", handle=handle, source=address, reason=error.message)
            return False
