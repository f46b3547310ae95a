"""The events of the model other than deletions. Each function yields every (description, next state) of one kind."""

from collections.abc import Iterator

from dfs.master.deletion.trust import Doubt
from tests.support.sim.deletion_model.state import VALID_LOOKING, Server, State

Steps = Iterator[tuple[str, State]]
NAMES = ("c1", "c2", "c3", "c4")


def unlist(state: State, index: int) -> State:
    """Remove a server from the chunk map. A garbage record ends with its last server."""
    state = state.with_server(index, is_listed=False)
    if state.status == "garbage" and not any(it.is_listed for it in state.servers):
        return state._replace(status="unknown")
    return state


def _fault(state: State, *, is_loss: bool) -> State:
    """Record in each pending order that a fault has happened which the leader could not take into account."""
    for index, server in enumerate(state.servers):
        if order := server.order:
            has_loss = order.has_loss_since_verified or (is_loss and order.is_verified and order.keeper is not None)
            order = order._replace(has_fault_since_sent=True, has_loss_since_verified=has_loss)
            state = state.with_server(index, order=order)
    return state


def _cancel(state: State, index: int) -> State:
    """Drop an order that its server has not executed yet."""
    order = state.servers[index].order
    return state.with_server(index, order=None) if order and order.is_cancellable else state


# --- servers


def outages(state: State) -> Steps:
    """A silent server may be stopped or only cut off from the leader, so it can still execute its order."""
    for index, server in enumerate(state.servers):
        if server.link != "silent":
            yield f"{NAMES[index]} falls silent", _fault(state.with_server(index, link="silent"), is_loss=False)


def reports(state: State) -> Steps:
    for index, server in enumerate(state.servers):
        if server.link == "silent":
            yield f"{NAMES[index]} returns", state.with_server(index, link="unreported", trim="")
        elif server.link == "unreported":
            after = _cancel(state, index).with_server(index, link="reported")
            if server.replica not in VALID_LOOKING:
                after = unlist(after, index)
            elif state.status == "used":
                after = after.with_server(index, is_listed=True)
            yield f"{NAMES[index]} registers and reports", after


def lost_disks(state: State) -> Steps:
    for index, server in enumerate(state.servers):
        if server.link == "silent" and (server.replica or server.extra):
            after = state.with_server(index, replica="", extra="", order=None)
            yield f"{NAMES[index]} loses its disk", _fault(after, is_loss=True)


def removals(state: State) -> Steps:
    for index, server in enumerate(state.servers):
        if server.link == "silent" and server.is_listed:
            yield f"{NAMES[index]} is removed from the cluster", unlist(state, index)


def corruption(state: State) -> Steps:
    for index, server in enumerate(state.servers):
        if server.replica == "replica" and server.role != "partner":
            after = state.with_server(index, replica="corrupt replica")
            yield f"the replica on {NAMES[index]} is corrupted", _fault(after, is_loss=True)


def scrubs(state: State) -> Steps:
    for index, server in enumerate(state.servers):
        if server.replica == "corrupt replica" and server.link == "reported" and not server.extra:
            after = unlist(state.with_server(index, replica="", extra="damaged replica", trim=""), index)
            yield f"{NAMES[index]} quarantines its replica", _fault(after, is_loss=False)


# --- healing


def repairs(state: State) -> Steps:
    """A copy order cancels a queued deletion. A server that has the replica keeps it, and its trim entry remains."""
    for index, server in enumerate(state.servers):
        if state.status != "used" or server.link != "reported" or server.is_listed:
            continue
        if server.replica in VALID_LOOKING:
            yield (
                f"{NAMES[index]} is told to keep its replica",
                _cancel(state, index).with_server(index, is_listed=True),
            )
        elif not server.replica and any(it.is_reliable and it.replica == "replica" for it in state.others(index)):
            after = _cancel(state, index).with_server(index, replica="replica", is_listed=True)
            yield f"{NAMES[index]} copies the chunk", after


def trims(state: State) -> Steps:
    """Only the count in the chunk map is checked, so that the rule must be safe without the other guards of a trim."""
    if state.status != "used":
        return
    has_surplus = sum(it.is_listed and it.role != "partner" for it in state.servers) > state.effective_goal
    for index, server in enumerate(state.servers):
        if has_surplus and server.is_reliable and not server.role:
            yield f"{NAMES[index]} is trimmed", state.with_server(index, is_listed=False, trim="waiting")
        elif server.trim == "waiting":
            yield f"the grace period on {NAMES[index]} ends", state.with_server(index, trim="due")


def _new_leader(state: State) -> tuple[Server, ...]:
    return tuple(it._replace(link="silent" if it.link == "silent" else "unreported", trim="") for it in state.servers)


def elections(state: State) -> Steps:
    yield "a new leader is elected", state._replace(servers=_new_leader(state))


# --- files


def puts(state: State) -> Steps:
    if state.status == "uncommitted":
        servers = tuple(it._replace(is_listed=bool(it.replica)) for it in state.servers)
        yield "the put commits", state._replace(servers=servers, status="used", has_client=False)
        yield "the put is abandoned", state._replace(status="abandoned", has_client=False)
        yield "the put expires", state._replace(status="unknown", has_client=False)


def seals(state: State) -> Steps:
    """A tail becomes a replica when it is sealed, when its server returns, or when `delete-strays` saves it."""
    if state.status in ("open tail", "used") or (state.has_records and state.doubt is None):
        for index, server in enumerate(state.servers):
            if server.extra == "tail" and server.link == "reported" and not (server.replica or server.order):
                after = state.with_server(index, replica="replica", extra="", is_listed=True)
                yield f"{NAMES[index]} turns its tail into a replica", after._replace(status="used", has_records=False)


def file_deletions(state: State) -> Steps:
    if state.status == "used":
        status = "garbage" if any(it.is_listed for it in state.servers) else "unknown"
        servers = tuple(it._replace(trim="") for it in state.servers)
        yield "the file is deleted", state._replace(servers=servers, status=status, has_client=True)
    elif state.has_client and state.status != "uncommitted":
        yield "the grace period ends, and commits are fenced", state._replace(has_client=False)


def backups(state: State) -> Steps:
    backup = "" if state.status != "used" else "chunk and parity" if state.is_coded else "chunk"
    yield "a backup is taken", state._replace(backup=backup)


def conversions(state: State) -> Steps:
    if not state.is_coded and all(it.is_reliable for it in state.servers if it.role):
        yield "the erasure group is formed", state._replace(is_coded=True)


# --- other states of the masters


def _replaced(state: State, doubt: Doubt, *, knows_chunk: bool) -> State:
    """Return the cluster with an older state of the masters. The state that it replaces is kept."""
    servers = tuple(it._replace(is_listed=knows_chunk) for it in _new_leader(state))
    return state._replace(
        servers=servers,
        status="used" if knows_chunk else "unknown",
        has_client=state.status == "uncommitted",
        backup=state.backup if knows_chunk else "",
        other_state="replica" if state.status in ("used", "open tail") else "",
        doubt=doubt,
        is_earlier=True,
        was_replaced=True,
    )


def restores(state: State) -> Steps:
    if not state.was_replaced:
        yield "a state without the chunk is restored", _replaced(state, Doubt.SEARCHING, knows_chunk=False)
        if state.backup:
            yield "the backup is restored", _replaced(state, Doubt.SEARCHING, knows_chunk=True)


def rollbacks(state: State) -> Steps:
    """The incarnation changes only when the rollback is detected, so a newer chunk looks like an orphan until then."""
    if not state.was_replaced and state.status != "uncommitted":
        for knows_chunk in (False, True) if state.status == "used" else (False,):
            after = _replaced(state, Doubt.MARKS_UNCHECKED, knows_chunk=knows_chunk)._replace(is_earlier=False)
            yield f"the masters go back to a state {'with' if knows_chunk else 'without'} the chunk", after


LOSSES = {
    "the masters start empty": Doubt.STATE_MISSING,
    "a state is restored while a master runs with another": Doubt.OTHER_STATE,
    "a state is restored while a server has an unlisted backup": Doubt.BACKUPS_UNLISTED,
    "a state is restored whose own copy of the data was compacted away": Doubt.REPORTS_PENDING,
}


def lost_states(state: State) -> Steps:
    """Make the chunk a stray that only the refusals of `delete-strays` protect."""
    if not state.was_replaced:
        for event, doubt in LOSSES.items():
            yield event, _replaced(state, doubt, knows_chunk=False)
        if state.status != "uncommitted":
            after = _replaced(state, Doubt.STATE_MISSING, knows_chunk=False)
            yield "the masters start empty with a lagging clock", after._replace(is_earlier=False, is_mass_orphan=True)


DISCOVERIES = {
    Doubt.SEARCHING: ("the leader finds the newer copy", Doubt.NEWER_COPY),
    Doubt.MARKS_UNCHECKED: ("a server presents a mark that the state lacks", Doubt.ROLLBACK),
    Doubt.REPORTS_PENDING: ("the reports show that chunks are missing", Doubt.CHUNKS_MISSING),
}


def doubts(state: State) -> Steps:
    if state.doubt in DISCOVERIES:
        event, doubt = DISCOVERIES[state.doubt]
        yield event, state._replace(doubt=doubt, is_earlier=True)
    elif state.doubt is not None:
        yield "an administrator gives up the other state", state._replace(doubt=None, other_state="")
