"""The leader's side of a membership change: query the masters, append the next configuration, wait for its commit.

dfs.raft.change_plan decides the steps.
"""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from dfs.errors import Conflict, NoQuorum, NotLeader, Overloaded
from dfs.raft import change_plan
from dfs.raft.change_plan import LeadershipTransfer, MemberChange, PeerReport, Wait
from dfs.raft.configuration import Configuration, Member
from dfs.raft.membership import PeerStatus
from dfs.raft.node import HANDOVER_S, POLL_INTERVAL_S, RaftNode
from dfs.raft.wire import JoinQuery
from dfs.runtime.log import get_logger

SURVEY_MAX_S: Final = 0.5  # how long the masters have to answer, and a learner to reach the end of the log
RETRY_S: Final = 0.05  # between two surveys

_log = get_logger(__name__)


class Reconfiguration:
    """Runs membership changes on the leader. `addresses` holds the masters' client addresses from cluster.ini."""

    def __init__(self, node: RaftNode, addresses: Mapping[str, str]) -> None:
        self._node, self._addresses = node, addresses
        self._numbers = itertools.count(1)

    async def advance(self, change: MemberChange, wait_s: float) -> str:
        """Work on a change for about `wait_s`. Return "" if it is complete, or else what it is waiting for."""
        node, deadline_s = self._node, time.monotonic() + wait_s
        reason = "the change is not committed yet"
        while time.monotonic() < deadline_s:
            self._check_leader()
            if not self._may_append():
                await asyncio.sleep(POLL_INTERVAL_S)
                continue
            term, before = node.journal.term, node.engine.configurations.latest
            peers = await self._survey()
            self._check_leader()
            if not self._is_unchanged(term, before):
                continue
            # No `await` from here to the append, so that the checks still hold.
            step = change_plan.next_step(self._current(), change, node.name, peers)
            if step is None:
                return ""
            if isinstance(step, Wait):
                if change.action == "add" and change.name in node.filter.peers.foreign:
                    node.filter.peers.foreign.discard(change.name)
                    raise Conflict(change_plan.foreign_state_text(change.name))
                reason = step.reason
                await asyncio.sleep(RETRY_S)
            elif isinstance(step, LeadershipTransfer):
                reason = f"master {node.name} is transferring its leadership"
                await self._hand_over(step.successors)
            else:
                reason = "the change is not committed yet"
                self._append(step)
        return reason

    def _check_leader(self) -> None:
        if not self._node.is_leader:
            raise NotLeader(f"master {self._node.name} is not the leader")

    def _may_append(self) -> bool:
        return self._is_own_term_committed() and self._is_latest_committed() and not self._node.is_handing_over

    def _is_own_term_committed(self) -> bool:
        """Until then, an earlier leader's competing change, which this log lacks, could still be committed.

        A single voter commits its first entry before its vote is on disk, and would reuse that term after a crash.
        """
        journal = self._node.journal
        return self._node.engine.is_leader_ready and journal.durable >= journal.vote_sequence

    def _is_latest_committed(self) -> bool:
        """Quorums overlap only between consecutive configurations, so only one may be uncommitted."""
        engine = self._node.engine
        return engine.configurations.latest_index <= engine.commit_index

    def _is_unchanged(self, term: int, before: Configuration) -> bool:
        node = self._node
        return node.journal.term == term and node.engine.configurations.latest is before and self._may_append()

    def _current(self) -> Configuration:
        """Return the configuration in effect, with the addresses from cluster.ini if it is version 0."""
        latest = self._node.engine.configurations.latest
        if latest.version:
            return latest
        listed = self._node.peers.items()
        return Configuration(0, tuple(Member(name, self._addresses.get(name, ""), raft) for name, raft in listed))

    async def _survey(self) -> dict[str, PeerReport]:
        """Ask the connected masters for their status, and give learners time to reach the current end of the log."""
        node, number = self._node, next(self._numbers)
        engine, peers, goal = node.engine, node.filter.peers, node.journal.last_index
        deadline_s = time.monotonic() + min(SURVEY_MAX_S, node.timeouts_s[0])
        standings = peers.surveys[number] = {}
        node.transport.broadcast(JoinQuery(node.journal.term, number))
        node.wake()

        def is_pending(name: str) -> bool:
            return name not in standings or (name in engine.learners and engine.match_index(name) < goal)

        try:
            while any(map(is_pending, node.transport.connected)) and time.monotonic() < deadline_s:  # noqa: ASYNC110
                await asyncio.sleep(POLL_INTERVAL_S / 2)
        finally:
            del peers.surveys[number]
        reports = {
            name: PeerReport(
                disk=introduction.disk,
                has_answered=name in standings,
                may_vote=standings.get(name, PeerStatus.EMPTY) != PeerStatus.EMPTY,
                lag=max(0, goal - engine.match_index(name)),
            )
            for name, introduction in peers.introductions.items()
        }
        return reports | {node.name: PeerReport(node.identity.disk)}

    async def _hand_over(self, successors: tuple[str, ...]) -> None:
        node = self._node
        with contextlib.suppress(NoQuorum, Overloaded):  # the caller plans again
            await node.hand_over(max(successors, key=node.engine.match_index), HANDOVER_S)
        await asyncio.sleep(POLL_INTERVAL_S)

    def _append(self, wanted: Configuration) -> None:
        """Append a configuration with the voters' current disk IDs, from which new masters learn them."""
        node = self._node
        disks = node.identity.disks | {node.name: (node.identity.generation, node.identity.disk)}

        def with_disk(member: Member) -> Member:
            generation, disk = disks.get(member.name, (0, ""))
            is_newer = member.is_voter and generation >= member.generation
            return replace(member, disk=disk, generation=generation) if is_newer else member

        node.engine.append_configuration(replace(wanted, members=tuple(map(with_disk, wanted.members))))
        learners = ",".join(member.name for member in wanted.members if not member.is_voter)
        _log.info("members_changing", version=wanted.version, voters=",".join(wanted.voters), learners=learners)
        node.wake()
