"""The leader's figures for the dashboard that the cluster status lacks."""

from dfs.net.messages.base import Message, message
from dfs.net.parts import ClientTraffic, Part

__all__ = ["ChunkGroup", "GetStatistics", "GetStatisticsReply"]


class ChunkGroup(Part, frozen=True, array_like=True):
    """The chunks that should have `wanted` replicas and have `live` of them on live servers."""

    wanted: int
    live: int
    chunk_count: int
    size: int  # bytes, without replicas


@message(0x07C8)
class GetStatistics(Message, frozen=True, array_like=True):
    """Return the chunks by wanted and live replicas, and the totals of client requests. Only the leader answers."""


@message(0x07C9)
class GetStatisticsReply(Message, frozen=True, array_like=True):
    groups: tuple[ChunkGroup, ...]  # sorted; without inline chunks, which the masters store
    request_count: int  # since this master started, without heartbeats, status requests and long polls
    request_s: float  # the sum of their latencies
    traffic: ClientTraffic | None = None  # only differences within one term are meaningful
