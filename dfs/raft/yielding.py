"""Carries out the decisions of dfs.raft.fitness: a limping leader hands over, and a limping master campaigns last."""

import asyncio
import math
from typing import Final

from dfs.errors import DfsError
from dfs.raft.fitness import CAMPAIGN_LAST_S, Disk, Fitness, FollowerReport, Handover
from dfs.raft.node import HANDOVER_S, RaftNode
from dfs.raft.wire import AgeQuery
from dfs.runtime.log import get_logger

CHECK_EVERY_S: Final = 0.5
RETRY_S: Final = 3.0  # after a failed handover, during which proposals had to wait
CAMPAIGN_DELAY: Final = 2  # the longest election timeouts that a limping master lets pass in addition

log = get_logger(__name__)


class Yielding:
    """The part of one master in yielding. It runs on the event loop."""

    def __init__(self, node: RaftNode) -> None:
        self.fitness = Fitness()
        self._node = node
        self._limps_until_s = self._bad_link_until_s = self._check_at_s = -math.inf
        self._now_s = 0.0  # as of the latest timer
        self._task: asyncio.Task[None] | None = None

    @property
    def _disk(self) -> Disk:
        return Disk(tuple(self._node.journal.syncs_s), self._node.journal.disk_wait_s)

    def run_timers(self, now_s: float) -> None:
        node, self._now_s = self._node, now_s
        if now_s < self._check_at_s:
            return
        self._check_at_s = now_s + CHECK_EVERY_S
        node.engine.campaign_delay_s = CAMPAIGN_DELAY * node.timeouts_s[1] if now_s < self._limps_until_s else 0.0
        if not node.is_leader:
            self.fitness.reports.clear()
        if not node.is_leader or node.is_handing_over:
            return
        stored = node.journal.durable_index
        followers = {peer: node.filter.acknowledged_index(peer) > stored for peer in node.engine.other_voters}
        quorum = (len(followers) + 1) // 2 + 1
        if (handover := self.fitness.handover(self._disk, followers, quorum, now_s)) is not None:
            self._check_at_s = now_s + RETRY_S
            self._task = node.loop.create_task(self._hand_over(handover), name="raft-yield")

    async def _hand_over(self, handover: Handover) -> None:
        log.warning("leader_yields", successor=handover.successor, reason=handover.reason)
        self.campaign_last()
        if self.fitness.has_bad_link:
            self._bad_link_until_s = self._limps_until_s
        try:
            await self._node.hand_over(handover.successor, HANDOVER_S)
        except DfsError as error:
            log.info("master_cannot_take_over", other=handover.successor, code=error.code, reason=error.message)

    def campaign_last(self) -> None:
        """Let the other masters campaign first. This one still does if they cannot win, as with a shorter log."""
        self._limps_until_s = self._now_s + CAMPAIGN_LAST_S
        self._node.engine.campaign_delay_s = CAMPAIGN_DELAY * self._node.timeouts_s[1]

    def query(self, number: int) -> AgeQuery:
        """Return a follower's periodic query, which also carries its report."""
        node, disk, (term, stranded_count) = self._node, self._disk, self.fitness.stranded
        return AgeQuery(
            node.journal.term,
            number,
            node.disk_level,
            worst_sync_ms=round(1000 * disk.worst_s),
            usual_sync_ms=round(1000 * disk.usual_s),
            stranded_count=stranded_count if term == node.journal.term else 0,
            campaigns_last=self._now_s < self._limps_until_s,
            has_bad_link=self._now_s < self._bad_link_until_s,
        )

    def record_query(self, peer: str, query: AgeQuery) -> bool:
        """Record a follower's report on the leader, and return whether that follower limps."""
        worst_s, usual_s = query.worst_sync_ms / 1000, query.usual_sync_ms / 1000
        self.fitness.reports[peer] = FollowerReport(
            self._now_s, worst_s, usual_s, query.stranded_count, query.campaigns_last, query.has_bad_link
        )
        return self.fitness.is_limping(peer, self._disk)
