"""A breadth-first search, which ends when it finds no new state."""

import math
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from tests.support.mount.commit_search.actions import Action, Impossible, crash, restart_from_copy
from tests.support.mount.commit_search.choices import Choices, Fault, Violation
from tests.support.mount.commit_search.observer import Kind, Observer
from tests.support.mount.commit_search.snapshots import Snapshot
from tests.support.mount.commit_search.world import World


class Alphabet(NamedTuple):
    """What can happen in one search. Programs and other clients extend the file to at most `size_max` bytes each."""

    actions: tuple[Action, ...]
    faults: tuple[Fault, ...]
    size_max: int
    holds_lock: bool = False
    depth_max: float = math.inf  # the number of actions after which a trace ends

    @property
    def may_restart(self) -> bool:
        return crash in self.actions or restart_from_copy in self.actions or Fault.CRASH in self.faults


class Result(NamedTuple):
    state_count: int
    transition_count: int
    kinds: set[Kind]


class _Transition(NamedTuple):
    source: Snapshot
    action: Action
    script: tuple[Fault | None, ...]


def search(alphabet: Alphabet) -> Result:
    """Visit all reachable states. Raise `AssertionError` with a shortest trace if one breaks the contract."""
    return _Search(alphabet).run()


class _Search:
    def __init__(self, alphabet: Alphabet) -> None:
        self._alphabet = alphabet
        self._world = World(
            size_max=alphabet.size_max, holds_lock=alphabet.holds_lock, may_restart=alphabet.may_restart
        )
        self._observer = Observer(self._world)
        self._reached_by: dict[Snapshot, _Transition | None] = {}
        self._transition_count = 0

    def run(self) -> Result:
        for size in range(self._alphabet.size_max + 1):
            self._reached_by[self._world.opened(size)] = None
        frontier = list(self._reached_by)
        depth = 0
        with self._observer.installed():
            while frontier and depth < self._alphabet.depth_max:
                frontier = self._expand(frontier)
                depth += 1
        return Result(
            state_count=len(self._reached_by),
            transition_count=self._transition_count,
            kinds=self._observer.kinds,
        )

    def _expand(self, frontier: list[Snapshot]) -> list[Snapshot]:
        """Return the new states that one action leads to."""
        found = []
        for source in frontier:
            for transition, target in self._successors(source):
                if target not in self._reached_by:
                    self._reached_by[target] = transition
                    found.append(target)
        return found

    def _successors(self, source: Snapshot) -> Iterator[tuple[_Transition, Snapshot]]:
        """Run each action with each outcome of its requests. A released file has no further states."""
        pending = deque(_Transition(source, action, script=()) for action in self._alphabet.actions)
        while pending:
            transition = pending.popleft()
            try:
                choices = self._perform(transition)
            except Impossible:
                continue
            except (Violation, Exception) as failure:
                raise AssertionError(f"{failure!r}\n{self._trace(transition)}") from failure
            self._transition_count += 1
            pending.extend(transition._replace(script=script) for script in choices.other_scripts)
            if not self._world.is_released:
                yield transition, self._world.snapshot()

    def _perform(self, transition: _Transition) -> Choices:
        choices = Choices(transition.script, enabled=self._alphabet.faults)
        self._observer.recent.clear()
        self._world.load(transition.source, choices)
        self._world.perform(transition.action)
        return choices

    def _trace(self, last: _Transition) -> str:
        """Describe the way to a failure: each action, its faults, and the events that it has caused."""
        lines = [self._describe(last)]
        first = last
        while (earlier := self._reached_by[first.source]) is not None:
            self._perform(earlier)
            lines.append(self._describe(earlier))
            first = earlier
        lines.append(f"a writer opens a file of size {len(first.source.content)}")
        numbered = [f"{number:3}. {line}" for number, line in enumerate(reversed(lines), start=1)]
        return "\n".join([*numbered, f"The state before the last action: {last.source}"])

    def _describe(self, transition: _Transition) -> str:
        """Describe the transition that has just run."""
        faults = [f" ({fault.value})" for fault in transition.script if fault is not None]
        events = [type(event).__name__ for event in self._observer.recent]
        return f"{transition.action.__name__}{''.join(faults)}: {', '.join(events) or 'no event'}"
