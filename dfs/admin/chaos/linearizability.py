"""A linearizability checker: the Wing and Gong algorithm with Lowe's memoization of visited states.

Sources: J. Wing, C. Gong, Testing and Verifying Concurrent Objects (1993); G. Lowe, Testing for linearizability (2017).
Only the order of events matters, not their timestamps. A `Model` defines the sequential semantics. A call with an
unknown outcome may take effect at any point after its invocation, or never. Check independent objects separately
(`split`): linearizability is compositional, and the search is exponential in the number of overlapping calls.
"""

import random
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from dfs.rules.formatting import count_text

EXPLAINED_CALLS = 8  # calls quoted in an explanation
UNKNOWN: Any = type("Unknown", (), {"__repr__": lambda _self: "UNKNOWN"})()  # the result of an indeterminate call


@dataclass(frozen=True, slots=True)
class Call:
    """One operation on the object `key` in a recorded history.

    `begun` and `ended` are the positions of its invocation and response in the global order of events. `ended` is None
    if the outcome is unknown.
    """

    key: Hashable
    name: str
    argument: Any
    result: Any
    begun: int
    ended: int | None

    def __str__(self) -> str:
        end = "?" if self.ended is None else self.ended
        return f"[{self.begun}..{end}] {self.name}({self.argument!r}) of {self.key!r} -> {self.result!r}"


@dataclass(frozen=True, slots=True)
class Model:
    """A sequential specification. `step(state, name, argument)` returns the result and the next (hashable) state."""

    initial: Hashable
    step: Callable[[Any, str, Any], tuple[Any, Hashable]]


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a linearizability check.

    On failure, `explanation` describes the longest valid order of calls and the call that cannot follow it.
    """

    is_linearizable: bool
    explanation: str = ""


class _Event:
    """The invocation or response of a call, in a doubly linked list. `end` points to the response."""

    __slots__ = ("call", "end", "next", "number", "previous")

    def __init__(self, call: Call, number: int, end: _Event | None) -> None:
        self.call, self.number, self.end = call, number, end
        self.next: _Event | None = None
        self.previous: _Event | None = None

    def unlink(self) -> None:
        """Remove this invocation event and its response event from the linked list."""
        for event in (self, self.end):
            if event is not None and event.previous is not None:
                event.previous.next = event.next
                if event.next is not None:
                    event.next.previous = event.previous

    def relink(self) -> None:
        """Reverse `unlink`. Only valid for the most recently unlinked call."""
        for event in (self.end, self):
            if event is not None and event.previous is not None:
                event.previous.next = event
                if event.next is not None:
                    event.next.previous = event


def split(history: Iterable[Call]) -> dict[Hashable, list[Call]]:
    found: dict[Hashable, list[Call]] = {}
    for call in history:
        found.setdefault(call.key, []).append(call)
    return found


def check(history: Sequence[Call], model: Model) -> Verdict:
    """Search for a linearization of the calls on one object."""
    head = _linked(history)
    state: Any = model.initial
    rng = random.Random(0)  # noqa: S311 - only a hash; collisions of 128-bit tokens are negligible
    tokens = [rng.getrandbits(128) for _ in history]
    done = 0  # the set of linearized calls as an XOR of their tokens, which has constant size
    order: list[tuple[_Event, Any]] = []  # the linearized calls, each with the state before it
    longest, ends = 0, list[Call]()  # the length and the last calls of the longest prefix found
    stuck: Call | None = None  # the call that could not follow the longest prefix
    tried: set[tuple[int, Hashable]] = set()
    event = head.next
    while event is not None:
        if event.end is event:  # the response of a call that is not linearized yet: backtrack
            if stuck is None or len(order) > longest:
                stuck, longest, ends = event.call, len(order), [chosen.call for chosen, _ in order[-EXPLAINED_CALLS:]]
            if not order:
                return Verdict(False, _explain(stuck, longest, ends))
            event, state = order.pop()
            done ^= tokens[event.number]
            event.relink()
            event = event.next
            continue
        call = event.call
        result, after = model.step(state, call.name, call.argument)
        fits = call.result is UNKNOWN or result == call.result
        mark = (done ^ tokens[event.number], after)
        if not fits or mark in tried:
            event = event.next
            continue
        tried.add(mark)
        order.append((event, state))
        state, done = after, mark[0]
        event.unlink()
        event = head.next
    return Verdict(True)  # every completed call is linearized


def _linked(history: Sequence[Call]) -> _Event:
    events: list[tuple[int, _Event]] = []
    for number, call in enumerate(history):
        end: _Event | None = None
        if call.ended is not None:
            end = _Event(call, number, None)
            end.end = end
            events.append((call.ended, end))
        events.append((call.begun, _Event(call, number, end)))
    events.sort(key=lambda pair: pair[0])
    head = last = _Event(Call("", "", None, None, 0, None), -1, None)
    for _, event in events:
        last.next, event.previous = event, last
        last = event
    return head


def _explain(stuck: Call, longest: int, ends: list[Call]) -> str:
    tail = "".join(f"\n    {call}" for call in ends)
    return f"cannot linearize {stuck}\n  the longest valid order ({count_text(longest, 'call')}) ends with:{tail}"
