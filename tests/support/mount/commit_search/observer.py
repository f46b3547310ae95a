"""Checks each step of the state machine, and collects what has occurred."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple
from unittest.mock import patch

from dfs.mount.buffers.layers import Layers
from dfs.mount.commit import append_sender, base_revision, effects, file_commit, machine, performer, range_sender
from dfs.mount.commit.state import Phase, State
from tests.support.mount.commit_search.choices import Violation, require
from tests.support.mount.commit_search.snapshots import Buffers
from tests.support.mount.commit_search.world import World


class Kind(NamedTuple):
    """A step of the state machine, without its details."""

    before: Phase
    event: type[machine.Event]
    after: Phase
    effects: tuple[type[effects.Effect], ...]


class Observer:
    def __init__(self, world: World) -> None:
        self._world = world
        self.kinds: set[Kind] = set()
        self.recent: list[machine.Event] = []  # the caller clears it

    @contextmanager
    def installed(self) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(patch.object(performer, "step", self._step))
            for module in (append_sender, base_revision, file_commit, performer, range_sender):
                stack.enter_context(patch.object(module, "log", _Log()))
            yield

    def _step(self, state: State, event: machine.Event, layers: Layers) -> machine.Step:
        if self._world.is_loading:
            return machine.step(state, event, layers)
        self.recent.append(event)
        before = Buffers.of(layers)
        result = machine.step(state, event, layers)
        require(Buffers.of(layers) == before, "a step has modified the layers")  # the state and the event are frozen

        ordered = tuple(map(type, result.effects))
        self.kinds.add(Kind(before=state.phase, event=type(event), after=result.state.phase, effects=ordered))
        if effects.FreezeAppends in ordered or effects.FreezeRanges in ordered:
            self._check_new_call(layers)
        return result

    def _check_new_call(self, layers: Layers) -> None:
        cluster = self._world.cluster
        require(not cluster.calls.is_unanswered, "data is frozen anew while an earlier call may still take effect")
        for byte in self._world.oracle.owed:
            is_repeat = byte.value in layers.appended.data and byte.value in cluster.content
            require(not is_repeat, "an append is frozen anew although it is stored")


class _Log:
    """Drops the expected events, and fails for an exception that a background commit has caught."""

    def warning(self, _event: str, **_fields: object) -> None:
        pass

    def error(self, _event: str, **_fields: object) -> None:
        pass

    def exception(self, event: str, **_fields: object) -> None:
        raise Violation(event)
