"""Derive the facts for the real `decide` from a model state, as dfs.master.deletion.facts does from a real one."""

from functools import cache

from dfs.master.deletion.rule import Facts, Form, Membership
from dfs.master.deletion.trust import NO_DOUBT, Doubt
from dfs.master.servers.chunk_report import Verdict, classify
from dfs.master.state.views import ChunkView
from dfs.net.parts import ReplicaReport
from dfs.rules.ids import ServerId, new_chunk_handle
from tests.support.sim.deletion_model.state import Copy, State

ALLOCATED_MS, LENGTH, CRC = 100, 10, 7
HANDLE, SERVER_ID = new_chunk_handle(ALLOCATED_MS), ServerId(bytes(16))
FORMS = {"tail": Form.TAIL, "damaged replica": Form.DAMAGED}
# Only `delete-strays` looks for these doubts.
STRAY_DOUBTS = (Doubt.STATE_MISSING, Doubt.REPORTS_PENDING, Doubt.BACKUPS_UNLISTED, Doubt.CHUNKS_MISSING)


def gather(state: State, index: int, copy: Copy, *, has_consent: bool) -> Facts:
    """Return the facts about one copy. They depend on nothing that the leader cannot know."""
    server, form, is_used = state.servers[index], FORMS.get(copy, Form.REPLICA), state.status == "used"
    trust = NO_DOUBT
    if state.doubt is not None and (has_consent or state.doubt not in STRAY_DOUBTS):
        trust = trust.doubting(state.doubt, "")
    return Facts(
        form=form,
        verdict=_verdict(copy, state.status, is_listed=server.is_listed, is_earlier=state.is_earlier),
        trust=trust,
        is_pinned=(state.is_earlier and trust.is_replaceable) or (bool(state.backup) and not is_used),
        is_released=server.trim == "due" if is_used else not state.has_client,
        is_mass_orphan=state.is_mass_orphan,
        reliable_count=len(reliable_servers(state, index)) if is_used else 0,
        goal=state.effective_goal if is_used else 0,
        membership=_membership(state),
        adds_domain=False,  # the model has no domains
        has_consent=has_consent,
        may_hold_records=form is Form.TAIL and (state.has_records or not has_consent),
    )


def reliable_servers(state: State, but: int) -> list[int]:
    return [index for index, it in enumerate(state.servers) if index != but and it.role != "partner" and it.is_reliable]


def verifiers(state: State, but: int) -> list[int]:
    """Return the servers that the leader may ask to verify their replica: the home, or else any reliable one."""
    reliable = reliable_servers(state, but)
    return [index for index in reliable if state.servers[index].role == "home"] or reliable


def _membership(state: State) -> Membership:
    if not state.is_coded:
        return Membership.NONE
    is_protected = state.backup == "chunk and parity" and all(it.is_reliable for it in state.servers if it.role)
    return Membership.PROTECTED if is_protected else Membership.UNPROTECTED


@cache
def _verdict(copy: Copy, status: str, *, is_listed: bool, is_earlier: bool) -> Verdict:
    if status == "open tail":
        return Verdict.YOUNG
    length = 0 if copy in FORMS else LENGTH + (copy == "mismatched replica")
    return classify(
        ReplicaReport(HANDLE, length, CRC),
        SERVER_ID,
        ChunkView(LENGTH, CRC, 1, (SERVER_ID,) * is_listed, 1) if status == "used" else None,
        is_garbage=status == "garbage",
        began_ms=ALLOCATED_MS + (1 if is_earlier else -1),
        horizon_ms=ALLOCATED_MS + (-1 if status in ("uncommitted", "abandoned") else 1),
        is_abandoned=status == "abandoned",
    )
