"""Gather the facts for dfs.master.deletion.rule. This module has the only definition of a reliable server."""

from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.deletion.pins import Pins
from dfs.master.deletion.rule import Facts, Form, Membership, is_stray
from dfs.master.raft_state import MasterState
from dfs.master.servers.chunk_report import Verdict, classify
from dfs.master.servers.sessions import Sessions
from dfs.master.servers.view import ClusterView, Liveness
from dfs.master.state.queries.groups import is_protecting
from dfs.master.state.views import ChunkView
from dfs.net.parts import ReplicaReport
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.rules.protection import DOMAINS_PROMISED, group_losses
from dfs.runtime.clock import Clock


class FactFinder:
    """Answers questions about one copy of a chunk on one server, from the state and the servers' reports."""

    def __init__(
        self, state: MasterState, view: ClusterView, sessions: Sessions, trust: TrustAssessor, pins: Pins, clock: Clock
    ) -> None:
        self._state, self._view, self._sessions = state, view, sessions
        self._trust, self._pins, self._clock = trust, pins, clock

    def gather(
        self, server_id: ServerId, replica: ReplicaReport, form: Form, *, is_released: bool, counts_late: bool
    ) -> Facts:
        """Return the facts about a copy, without an administrator's consent.

        `counts_late` gives the facts as they will be if all late servers return. No deletion may rely on those.
        """
        chunk, verdict = self._state.parts.chunks.view(replica.handle), self.classify(server_id, replica)
        others = () if chunk is None else (it for it in chunk.servers if it != server_id)
        return Facts(
            form=form,
            verdict=verdict,
            trust=self._trust.current(),
            is_pinned=self._is_pinned(server_id, replica.handle, form, verdict),
            is_released=is_released,
            is_mass_orphan=verdict is Verdict.ORPHAN and self._is_mass_orphan(server_id, form),
            reliable_count=sum(self._is_reliable(it, counts_late) for it in others),
            goal=0 if chunk is None else chunk.goal,
            membership=self._membership(chunk, counts_late),
            adds_domain=form is Form.REPLICA and self._adds_domain(server_id, replica.handle, counts_late),
            has_consent=False,
            may_hold_records=form is Form.TAIL,
        )

    def classify(self, server_id: ServerId, replica: ReplicaReport) -> Verdict:
        """Return how a copy relates to the current state. A length of 0 means that only the handle is known."""
        parts = self._state.parts
        if parts.tails.of_handle(replica.handle) is not None:
            return Verdict.YOUNG  # the tail is open, or was published and the commit is pending
        return classify(
            replica,
            server_id,
            parts.chunks.view(replica.handle),
            is_garbage=parts.chunks.is_garbage(replica.handle),
            began_ms=parts.incarnation_start_ms,
            horizon_ms=parts.horizon_ms,
            is_abandoned=parts.is_abandoned(replica.handle),
        )

    def is_stray(self, server_id: ServerId, handle: ChunkHandle) -> bool:
        """Return whether a chunk appears to belong to lost or replaced metadata."""
        verdict = self.classify(server_id, ReplicaReport(handle, 0, 0))
        return is_stray(verdict, is_mass_orphan=self._is_mass_orphan(server_id, Form.REPLICA))

    def verifier(self, handle: ChunkHandle, *, but: ServerId) -> str:
        """Return the address of the reliable server that should verify its replica: the home, or the last heard."""
        chunk = self._state.parts.chunks.view(handle)
        assert chunk is not None, "the rule has found a reliable replica"
        reliable = (it for it in chunk.servers if it != but and self._is_reliable(it, counts_late=False))
        seen = filter(None, map(self._view.get, reliable))
        return max(seen, key=lambda it: (it.server_id == chunk.home, it.last_seen_s)).address

    def _is_reliable(self, server_id: ServerId, counts_late: bool) -> bool:
        """Return whether a server is registered, staying and alive, and its full report is in the chunk map."""
        server = self._state.parts.servers.get(server_id)
        if server is None or server.is_leaving or not self._sessions.is_confirmed(server_id):
            return False
        liveness = self._view.liveness(server_id, self._clock.monotonic())
        return liveness is Liveness.ALIVE or (counts_late and liveness is Liveness.LATE)

    def _adds_domain(self, server_id: ServerId, handle: ChunkHandle, counts_late: bool) -> bool:
        """The other replicas may have been lost and replaced, or their servers moved, since this one was trimmed."""
        parts = self._state.parts
        chunk, server = parts.chunks.view(handle), parts.servers.get(server_id)
        if (
            chunk is None
            or server is None
            or server.is_leaving
            or chunk.is_inline
            or not (chunk.group or chunk.goal > 1)
        ):
            return False
        views = {handle: chunk} if chunk.group is None else parts.chunks.member_views(chunk.group)
        layout = parts.servers.layout
        places = {
            member: layout.of(it for it in view.servers if self._is_reliable(it, counts_late))
            for member, view in views.items()
        }
        count = chunk.group.code.parity_count if chunk.group else 0
        if group_losses(list(places.values()), count).domains >= DOMAINS_PROMISED:
            return False
        places[handle].append(layout[server_id])
        return group_losses(list(places.values()), count).domains >= DOMAINS_PROMISED

    def _membership(self, chunk: ChunkView | None, counts_late: bool) -> Membership:
        if chunk is None or chunk.group is None:
            return Membership.NONE
        parts = self._state.parts
        are_homes_reliable = all(self._is_reliable(it.home, counts_late) for it in parts.chunks.members(chunk.group))
        is_protected = are_homes_reliable and is_protecting(parts, chunk.group)
        return Membership.PROTECTED if is_protected else Membership.UNPROTECTED

    def _is_mass_orphan(self, server_id: ServerId, form: Form) -> bool:
        """A replica is counted as its report arrives. A tail or a damaged replica waits for the whole report."""
        session = self._sessions.get(server_id)
        if session is None or (form is not Form.REPLICA and not session.was_compared):
            return True
        return session.tally.has_too_many_orphans

    def is_held(self, handle: ChunkHandle) -> bool:
        """Return whether a hold keeps a garbage chunk. The state would not record the loss of its last replica."""
        garbage = self._state.parts.chunks.garbage_of(handle)
        return garbage is not None and self._pins.is_held(garbage.since_ms)

    def _is_pinned(self, server_id: ServerId, handle: ChunkHandle, form: Form, verdict: Verdict) -> bool:
        parts = self._state.parts
        if (garbage := parts.chunks.garbage_of(handle)) is not None:
            return self._pins.covers(handle, garbage.since_ms)
        # A chunk that had no registered replica left no garbage record, so its release time is unknown.
        is_unknown = verdict in (Verdict.ORPHAN, Verdict.GIVEN_UP, Verdict.FOREIGN)
        if is_unknown and (form is Form.DAMAGED or parts.kept_copies.may_be_lost(handle)):
            session = self._sessions.get(server_id)
            unused_since_ms = {} if session is None else session.unused_since_ms
            return self._pins.covers(handle, unused_since_ms.setdefault(handle, self._state.clock_ms))
        return self._pins.is_earlier(handle)
