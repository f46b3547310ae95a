"""The properties of a deletion. They read the true state of the model, and use neither the rule nor its facts."""

from tests.support.sim.deletion_model.state import VALID_LOOKING, Copy, Order, State

LAST_COPY = "the last copy of needed bytes is deleted"
BELOW_GOAL = "the chunk is left with less protection than it should have"
STILL_READ = "a copy is deleted while a client may read or commit it"
NOT_COLLECTED = "an unneeded copy is kept"

_EITHER_LENGTH = ("tail", "mismatched replica")  # these may hold records of both sealed versions


def check_decision(state: State, index: int, copy: Copy, *, deletes: bool) -> str:
    """Return the property that the leader's decision violates, or ""."""
    server = state.servers[index]
    if not deletes:
        return NOT_COLLECTED if _is_unneeded(state, index, copy) else ""
    is_offered = state.status == "used" and copy in VALID_LOOKING and (server.is_listed or server.trim != "due")
    return STILL_READ if is_offered or state.has_client else ""


def check_deletion(after: State, index: int, copy: Copy, order: Order) -> str:
    """Return the property that the execution of an order has violated, or ""."""
    stored = {it for server in after.servers if server.role != "partner" for it in (server.replica, server.extra)}
    needed = _needed(after) & ({"replica", "mismatched replica"} if copy in _EITHER_LENGTH else {"replica"})
    if needed - stored and "tail" not in stored and not order.has_loss_since_verified:
        return LAST_COPY
    protected_nothing = copy == "mismatched replica" or after.servers[index].replica in VALID_LOOKING
    if after.status != "used" or protected_nothing or order.has_fault_since_sent:
        return ""
    return "" if _is_protected(after, index) else BELOW_GOAL


def _needed(state: State) -> set[str]:
    """Return the versions of the chunk that any kept metadata, any client or any acknowledged record needs."""
    is_needed = state.status in ("used", "open tail") or state.backup or state.has_client or state.has_records
    return {"replica" if is_needed else "", state.other_state} - {""}


def _is_protected(state: State, but: int) -> bool:
    """Return whether the other servers protect the chunk fully. Corruption that nobody has noticed is excused."""
    holders = [it for it in state.others(but) if it.link != "silent" and it.replica in VALID_LOOKING]
    if len(holders) >= state.goal:
        return True
    is_whole = all(it.link != "silent" and it.replica in VALID_LOOKING for it in state.servers if it.role)
    return state.is_coded and is_whole and state.backup == "chunk and parity" and not state.other_state


def _is_unneeded(state: State, index: int, copy: Copy) -> bool:
    """Return whether the leader has no excuse for keeping a copy."""
    server = state.servers[index]
    if state.doubt is not None or any(it.link != "reported" or it.order for it in state.servers):
        return False
    if state.status != "used":
        return not _needed(state)
    if copy in VALID_LOOKING and (server.is_listed or server.trim != "due"):
        return False
    listed = state._replace(servers=tuple(it if it.is_listed else it._replace(replica="") for it in state.servers))
    if copy == "mismatched replica":
        return any(it.replica for it in listed.others(index))
    return server.is_listed or _is_protected(listed, index)
