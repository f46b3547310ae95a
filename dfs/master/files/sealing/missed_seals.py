"""Recover replicas from the servers that were unreachable while their tail was sealed.

Such a server's tail file is deleted only when the chunk has all its replicas, and one of them has just been verified.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from dfs.master.deletion.orders import TAILS_PER_SLICE, Deletions
from dfs.master.files.sealing.calls import PUBLISH_TIMEOUT_S, SEALS_PER_RUN, TailCalls
from dfs.master.raft_state import MasterState
from dfs.net import messages as m
from dfs.net.parts import HeldTail, ReplicaReport
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.clock import Clock
from dfs.runtime.log import get_logger

MISSED_SEAL_RETRY_S = 2.0  # before a server that missed the seal is asked again to publish its tail; doubles each time
MISSED_SEAL_RETRY_MAX_S = 60.0

log = get_logger(__name__)


class MissedSeals:
    """The reported tails that a sealed chunk needs as replicas. Failed conversions are retried with backoff."""

    def __init__(
        self,
        state: MasterState,
        calls: TailCalls,
        clock: Clock,
        deletions: Deletions,
        list_replica: Callable[[ServerId, ReplicaReport], Awaitable[None]],
    ) -> None:
        self._state, self._calls, self._clock = state, calls, clock
        self._deletions, self._list_replica = deletions, list_replica
        # tail that missed the seal -> (time of the next attempt, pause after it)
        self._missed_seals: dict[tuple[ChunkHandle, ServerId], tuple[float, float]] = {}

    async def record(self, server_id: ServerId, held: Iterable[HeldTail], now_s: float) -> None:
        """Queue those of a server's reported tails that should become replicas."""
        for number, tail in enumerate(held, 1):
            if self._is_needed(tail.handle, server_id):
                self._missed_seals.setdefault((tail.handle, server_id), (now_s, MISSED_SEAL_RETRY_S))
            if number % TAILS_PER_SLICE == 0:
                await asyncio.sleep(0)

    def _is_needed(self, handle: ChunkHandle, server_id: ServerId) -> bool:
        """Return whether a server should turn its tail into a replica, because the sealed chunk has too few.

        A server that is unreachable for two seconds is left out when the chunk is sealed. After a power failure, that
        can be all servers but one.
        """
        chunk = self._state.parts.chunks.view(handle)
        if chunk is None or server_id in chunk.servers:
            return False
        is_spare = self._deletions.is_spare(server_id, handle, counts_late=False)
        return not is_spare and self._deletions.may_convert(server_id, handle)

    async def recover(self) -> None:
        """Have servers that missed the sealing of a chunk turn their copy into a replica, if the chunk has too few."""
        now_s = self._clock.monotonic()
        due: list[tuple[ChunkHandle, ServerId]] = []
        for item in [item for item, (at_s, _) in self._missed_seals.items() if at_s <= now_s][:TAILS_PER_SLICE]:
            if not self._is_needed(*item):
                del self._missed_seals[item]
            elif len(due) < SEALS_PER_RUN:
                due.append(item)
        try:
            await asyncio.gather(*(self._recover_missed_seal(*item) for item in due))
        finally:
            ended_s = self._clock.monotonic()
            for item in filter(self._missed_seals.__contains__, due):
                pause_s = max(self._missed_seals[item][1], ended_s - now_s)  # a hanging disk delays this whole task
                self._missed_seals[item] = ended_s + pause_s, min(2 * pause_s, MISSED_SEAL_RETRY_MAX_S)

    async def _recover_missed_seal(self, handle: ChunkHandle, server_id: ServerId) -> None:
        chunk = self._state.parts.chunks.view(handle)
        if chunk is None:
            return
        publish = m.PublishTail(handle, self._calls.seal_token(handle), chunk.length)
        for _, made in await self._calls.ask_all((server_id,), publish, m.PublishTailReply, PUBLISH_TIMEOUT_S, []):
            await self._list_replica(server_id, ReplicaReport(handle, chunk.length, made.crc))
            if (listed := self._state.parts.chunks.view(handle)) is not None and server_id in listed.servers:
                log.info("tail_taken_after_its_seal", handle=handle, server_id=server_id)
