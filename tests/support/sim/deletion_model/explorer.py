"""Explore every history of a world breadth first, with the real `decide` as the only source of deletions."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from dfs.master.deletion.rule import Decision, Form, decide, is_stray
from tests.support.sim.deletion_model import leader, properties
from tests.support.sim.deletion_model.events import NAMES, Steps, unlist
from tests.support.sim.deletion_model.state import Copy, Order, State


class World(NamedTuple):
    """The initial states and the kinds of events of one exploration.

    `timing` says how orders are executed. *Immediate:* decision, verification and deletion are one step. *Delayed:*
    they are three. *Irrevocable:* likewise, but an order cannot be cancelled after its verification.
    """

    starts: Mapping[str, State]
    events: tuple[Callable[[State], Steps], ...]
    timing: Literal["immediate", "delayed", "irrevocable"] = "immediate"


class Violation(AssertionError):
    """A property does not hold. The message has a shortest history that shows it."""

    def __init__(self, claim: str, trace: list[str]) -> None:
        super().__init__("\n  ".join([f"{claim}:", *trace]))
        self.claim, self.trace = claim, trace


@dataclass
class Coverage:
    state_count: int = 0
    decisions: set[Decision] = field(default_factory=set)
    deletions: set[tuple[Copy, Decision]] = field(default_factory=set)  # those that were executed


class _Step(NamedTuple):
    event: str
    after: State
    violated: str = ""


def explore(world: World) -> Coverage:
    """Visit all reachable states, and raise `Violation` at the first that breaks a property."""
    return _Explorer(world).run()


class _Explorer:
    def __init__(self, world: World) -> None:
        self._world, self._coverage = world, Coverage()
        self._parents: dict[State, State | None] = {it.canonical(): None for it in world.starts.values()}

    def run(self) -> Coverage:
        parents, queue = self._parents, deque(self._parents)
        while queue:
            state = queue.popleft()
            for _, after, violated in self._steps(state):
                if violated:
                    raise Violation(violated, self._trace(state, violated))
                if after not in parents and (canonical := after.canonical()) not in parents:
                    parents[canonical] = state
                    queue.append(canonical)
        self._coverage.state_count = len(parents)
        return self._coverage

    def _trace(self, last: State, violated: str) -> list[str]:
        """Replay the path to a state without symmetry reduction, so that each server keeps its name."""
        path = [last]
        while (parent := self._parents[path[-1]]) is not None:
            path.append(parent)
        first = path.pop()
        histories = [(start, [name]) for name, start in self._world.starts.items() if start.canonical() == first]
        for wanted in reversed(path):
            reached = {
                step.after: [*trace, step.event]
                for state, trace in histories
                for step in self._steps(state)
                if sorted(it[:-1] for it in step.after.servers) == [it[:-1] for it in wanted.servers]
                and step.after[1:] == wanted[1:]
            }
            histories = list(reached.items())
        endings = ((trace, step) for state, trace in histories for step in self._steps(state))
        return next([*trace, step.event] for trace, step in endings if step.violated == violated)

    def _steps(self, state: State) -> Iterator[_Step]:
        for index, server in enumerate(state.servers):
            if server.order:
                yield self._advance(state, index)
            elif server.link == "reported" and server.role != "partner":
                if server.replica:
                    yield from self._decide(state, index, "replica")
                if server.extra:
                    yield from self._decide(state, index, "extra")
        for kind in self._world.events:
            for event, after in kind(state):
                yield _Step(event, after)

    def _decide(self, state: State, index: int, slot: Literal["replica", "extra"]) -> Iterator[_Step]:
        """Ask the rule about one copy. If it keeps a stray, an administrator runs `delete-strays`."""
        copy, actor = getattr(state.servers[index], slot), "the leader"
        facts = leader.gather(state, index, copy, has_consent=False)
        self._coverage.decisions.add(decision := decide(facts))
        if not decision.deletes and is_stray(facts.verdict, is_mass_orphan=facts.is_mass_orphan):
            actor = "delete-strays"
            self._coverage.decisions.add(decision := decide(leader.gather(state, index, copy, has_consent=True)))
        event = f"{actor} {'orders the deletion of' if decision.deletes else 'keeps'} the {copy} on {NAMES[index]}"
        if violated := properties.check_decision(state, index, copy, deletes=decision.deletes):
            yield _Step(event, state, violated)
        if not decision.deletes:
            return
        keepers: list[int | None] = []
        if decision is Decision.VERIFY_OTHER:
            keepers += leader.verifiers(state, index)
        elif decision is Decision.VERIFY_OWN and facts.form is not Form.REPLICA:
            keepers.append(index)
        for keeper in keepers or [None]:  # a server verifies nothing for an order that names no keeper
            step = _Step(event, state.with_server(index, order=Order(slot, decision, keeper)))
            while self._world.timing == "immediate" and step.after.servers[index].order:
                following = self._advance(step.after, index)
                step = following._replace(event=f"{step.event}; {following.event}")
            yield step

    def _advance(self, state: State, index: int) -> _Step:
        """Perform the next step of a server's order: the verification, or the deletion."""
        server, name = state.servers[index], NAMES[index]
        order = server.order
        assert order is not None
        if order.is_verified:
            return self._delete(state, index, order)
        order = order._replace(is_verified=True, is_cancellable=self._world.timing != "irrevocable")
        verified = state.with_server(index, order=order)
        if order.keeper is None:
            return _Step(f"{name} takes the order from its queue", verified)
        if state.servers[order.keeper].replica in ("replica", "mismatched replica"):  # only its checksums are checked
            return _Step(f"{NAMES[order.keeper]} verifies its replica for {name}", verified)
        return _Step(f"{NAMES[order.keeper]} fails the verification for {name}", state.with_server(index, order=None))

    def _delete(self, state: State, index: int, order: Order) -> _Step:
        copy = getattr(state.servers[index], order.slot)
        after = state.with_server(index, order=None, **{order.slot: ""})
        if not copy:
            return _Step(f"{NAMES[index]} finds nothing to delete", after)
        if order.slot == "replica":
            after = unlist(after.with_server(index, trim=""), index)
        self._coverage.deletions.add((copy, order.decision))
        return _Step(f"{NAMES[index]} deletes its {copy}", after, properties.check_deletion(after, index, copy, order))
