"""Build the messages that make a chunk server delete data. No other module does, and each follows from `decide`."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from typing import Final

from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.deletion.facts import FactFinder
from dfs.master.deletion.rule import Decision, Facts, Form, Membership, decide, is_redundant
from dfs.master.deletion.surplus import SurplusReplicas
from dfs.master.deletion.trust import Trust
from dfs.master.deletion.verifications import RecentTails, Verifications
from dfs.master.raft_state import MasterState
from dfs.master.servers.chunk_report import Verdict
from dfs.master.servers.sessions import ServerSession
from dfs.master.servers.view import ClusterView
from dfs.net import messages as m
from dfs.net.parts import DeleteReplica, ReplicaReport
from dfs.rules.ids import ChunkHandle, ServerId, allocated_ms
from dfs.runtime.clock import Clock

DAMAGED_PER_BEAT: Final = 200  # damaged replicas considered for deletion per heartbeat: about 2 ms
TAILS_PER_SLICE: Final = 200  # tails decided between two yields to the event loop: about 2 ms


class Deletions:
    """Decides at the last moment, so that a chunk that was committed or pinned since it was queued is kept."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        facts: FactFinder,
        trust: TrustAssessor,
        verifications: Verifications,
        clock: Clock,
    ) -> None:
        self._state, self._view, self._facts, self._trust = state, view, facts, trust
        self._verifications, self._clock = verifications, clock
        self._converted = RecentTails(clock)

    def is_spare(self, server_id: ServerId, handle: ChunkHandle, *, counts_late: bool) -> bool:
        """Return whether a chunk of the current state can do without this server. This permits no deletion."""
        replica = ReplicaReport(handle, 0, 0)
        facts = self._facts.gather(server_id, replica, Form.REPLICA, is_released=False, counts_late=counts_late)
        return facts.verdict in (Verdict.KEEP, Verdict.LIST) and is_redundant(facts)

    def _gather(self, server_id: ServerId, handle: ChunkHandle, form: Form, *, is_released: bool) -> Facts:
        replica = ReplicaReport(handle, 0, 0)
        return self._facts.gather(server_id, replica, form, is_released=is_released, counts_late=False)

    def _keeper(self, server_id: ServerId, handle: ChunkHandle, decision: Decision) -> tuple[str, bytes]:
        """Return the address of the server that must verify its replica first, and a token for that."""
        if decision is not Decision.VERIFY_OTHER:
            return "", b""
        return self._facts.verifier(handle, but=server_id), self._verifications.read_token(handle)

    # --- replicas

    def replica_orders(
        self, server_id: ServerId, session: ServerSession, trims: SurplusReplicas
    ) -> tuple[DeleteReplica, ...]:
        """Return the orders that are due in a server's queue, and cancel those that must be queued again."""
        if not len(session.queue) or self._trust.current().is_unknown:
            return ()  # the queue is kept as it is
        now_s, decisions = self._clock.monotonic(), dict[ChunkHandle, Decision]()

        def is_wanted(replica: ReplicaReport) -> bool | None:
            handle = replica.handle
            is_released = handle not in self._state.parts.chunks or trims.is_due(server_id, handle, now_s)
            facts = self._facts.gather(server_id, replica, Form.REPLICA, is_released=is_released, counts_late=False)
            if facts.verdict is Verdict.YOUNG:  # its garbage record is gone, and did not list this server
                self._view.unclaimed.record(server_id, handle, replica.length)
            decision = decisions[handle] = decide(facts)
            return None if decision is Decision.TOO_FEW else decision.deletes

        due = session.queue.take_due(now_s, m.ORDERS_MAX, is_wanted)
        return tuple(DeleteReplica(handle, *self._keeper(server_id, handle, decisions[handle])) for handle in due)

    def damaged_orders(self, server_id: ServerId, session: ServerSession) -> tuple[m.DeleteDamaged, ...]:
        """Return the orders for the next of a server's damaged replicas. Those of garbage wait for the intact ones."""
        if not (self._view.damaged and session.is_confirmed):
            return ()
        orders = []
        for handle in self._view.damaged.next_on(server_id, DAMAGED_PER_BEAT):
            is_released = not self._state.parts.chunks.is_garbage(handle)
            decision = decide(self._gather(server_id, handle, Form.DAMAGED, is_released=is_released))
            if decision.deletes:
                is_replaced = decision is Decision.VERIFY_OWN
                orders.append(m.DeleteDamaged(handle, is_replaced, *self._keeper(server_id, handle, decision)))
        return tuple(orders)

    # --- tails

    async def tail_drops(self, server_id: ServerId, handles: Sequence[ChunkHandle]) -> m.TailReportReply:
        """Return the tails that a server should delete. The reply names no keeper, so the leader has one verified."""
        keepers = {handle: keeper async for handle, keeper in self._deletable_tails(server_id, handles)}
        await self._verifications.verify(server_id, {handle: keeper for handle, keeper in keepers.items() if keeper})
        drops = [  # the facts may have changed during the verifications
            handle
            async for handle, keeper in self._deletable_tails(server_id, list(keepers))
            if keeper is None or self._verifications.is_verified(server_id, handle)
        ]
        return m.TailReportReply(tuple(drops))

    async def _deletable_tails(
        self, server_id: ServerId, handles: Sequence[ChunkHandle]
    ) -> AsyncIterator[tuple[ChunkHandle, str | None]]:
        """Yield each tail that may be deleted, and the address of the server that must verify its replica first."""
        for number, handle in enumerate(handles, 1):
            match decide(self._gather(server_id, handle, Form.TAIL, is_released=True)):
                case Decision.DELETE:
                    yield handle, None
                case Decision.VERIFY_OWN if (seen := self._view.get(server_id)) is not None:
                    yield handle, None if (server_id, handle) in self._converted else seen.address
                case Decision.VERIFY_OTHER:
                    yield handle, self._facts.verifier(handle, but=server_id)
            if number % TAILS_PER_SLICE == 0:
                await asyncio.sleep(0)

    def record_converted(self, handle: ChunkHandle, servers: Iterable[ServerId]) -> None:
        """Record that servers have just turned their tail into a replica, which verifies that replica."""
        for server_id in servers:
            self._converted.add((server_id, handle))

    def may_convert(self, server_id: ServerId, handle: ChunkHandle) -> bool:
        """Return whether a tail may be truncated to the length of the sealed chunk. A newer state may need another."""
        facts = self._gather(server_id, handle, Form.TAIL, is_released=False)
        return not (facts.trust.is_unknown or facts.is_pinned)

    # --- strays

    def deletable_strays(
        self, server_id: ServerId, chunks: Iterable[m.StoredChunk], trust: Trust, empty_tails: Collection[ChunkHandle]
    ) -> list[m.StoredChunk]:
        """Return the strays that an administrator's request would delete, once they can no longer be committed."""
        return [it for it in chunks if self._is_deletable(server_id, it, trust, empty_tails, is_released=True)]

    def stray_order(
        self,
        server_id: ServerId,
        chunks: Iterable[m.StoredChunk],
        trust: Trust,
        empty_tails: Collection[ChunkHandle],
        token: bytes,
    ) -> m.DeleteStored:
        """Return the order that deletes strays at an administrator's request."""
        handles = []
        for chunk in chunks:
            is_fenced = allocated_ms(chunk.handle) < self._state.parts.horizon_ms
            if self._is_deletable(server_id, chunk, trust, empty_tails, is_released=is_fenced):
                handles.append(chunk.handle)
        return m.DeleteStored(token, tuple(handles))

    def _is_deletable(
        self,
        server_id: ServerId,
        chunk: m.StoredChunk,
        trust: Trust,
        empty_tails: Collection[ChunkHandle],
        *,
        is_released: bool,
    ) -> bool:
        form = Form.TAIL if chunk.is_tail else Form.DAMAGED if chunk.is_damaged else Form.REPLICA
        facts = self._gather(server_id, chunk.handle, form, is_released=is_released)._replace(
            trust=trust, has_consent=True, may_hold_records=chunk.is_tail and chunk.handle not in empty_tails
        )
        return self._facts.is_stray(server_id, chunk.handle) and decide(facts) is Decision.DELETE


def backup_order(
    backup: m.BackupFile, sign: Callable[[], bytes], trust: Trust, *, is_obsolete: bool, is_newer_copy: bool
) -> m.DeleteBackup | None:
    """Return the order to delete a copy of a metadata backup, or None if it stays. Retention decides `is_obsolete`."""
    facts = Facts(
        form=Form.BACKUP,
        verdict=Verdict.GARBAGE if is_obsolete else Verdict.KEEP,
        trust=trust,
        is_pinned=is_newer_copy,
        is_released=True,
        is_mass_orphan=False,
        reliable_count=0,
        goal=0,
        membership=Membership.NONE,
        adds_domain=False,
        has_consent=False,
        may_hold_records=False,
    )
    return m.DeleteBackup(sign(), backup) if decide(facts) is Decision.DELETE else None
