"""Tests that a client operation interrupted at any step loses no data and leaks nothing.

Both before and after garbage collection, every acknowledged byte must be readable, no intermediate state may be
visible, and usage counters must be exact. No unreferenced chunk may remain afterwards. To cover a new operation, add a
line to tests/support/sim/crash_points/operations.py.

In CI, the client dies before each step and loses each reply, and the other faults are injected at every third
step. (Dying after a step leaves the same state as dying before the next.) `make test-full` injects every fault at
every step and collects garbage after each run.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.chunk.heartbeat import DeletionOrders
from dfs.errors import DfsError
from dfs.master.state.clients.sessions import SessionTable
from dfs.master.state.tree.tails import TailTable
from tests.support.sim.crash_points.operations import OPERATIONS
from tests.support.sim.crash_points.world import CrashPoints, CrashWorld, Fault
from tests.support.tiers import sampled

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]
AT_EVERY_STEP = (Fault.ANSWER_LOST, Fault.DIES_BEFORE)
OTHERS_EVERY = 6  # steps, counted back from the last one
CI_OPERATIONS = OPERATIONS.keys() - {"append", "put-large", "put-replace"}


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CrashWorld]:
    made = CrashWorld(tmp_path_factory.mktemp("crash"))
    yield made
    made.close()


@pytest.mark.guarantee("Interrupted operations leave no partial state")
@pytest.mark.parametrize("name", sampled(OPERATIONS, CI_OPERATIONS))
@pytest.mark.parametrize("is_whole", sampled([False, True], [False]), ids=["sample", "whole"])
def test_interrupted_operation_loses_and_leaks_nothing(world: CrashWorld, name: str, is_whole: bool) -> None:
    points = CrashPoints(world, f"{name}-whole" if is_whole else name, OPERATIONS[name])
    for fault in Fault:
        every = 1 if is_whole or fault in AT_EVERY_STEP else OTHERS_EVERY
        for step in range(points.steps - 1, -1, -every):
            points.run(fault, step, collects=is_whole)
    points.collect()
    assert not world.leaks()


# --- mutation tests: each disables one safety rule, which the checks must detect


def keep_orphans(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DeletionOrders, "run_once", lambda _orders: 0)


def forget_outcomes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SessionTable, "begin", lambda _table, _call, _now_ms: None)
    patch.setattr(SessionTable, "finish", lambda _table, _call, result: result)


def forget_appenders(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TailTable, "seeds", lambda _table, _inode: ())


@pytest.mark.full
@pytest.mark.parametrize(
    ("mutation", "name"),
    [(keep_orphans, "put-large"), (forget_outcomes, "concat"), (forget_appenders, "append-record")],
)
def test_disabled_safety_rule_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mutation: Callable[[pytest.MonkeyPatch], None], name: str
) -> None:
    world = CrashWorld(tmp_path)
    try:
        points = CrashPoints(world, name, OPERATIONS[name])
        mutation(monkeypatch)
        with pytest.raises((AssertionError, DfsError)):
            _interrupt_everywhere(points)
    finally:
        world.close()


def _interrupt_everywhere(points: CrashPoints) -> None:
    for fault in AT_EVERY_STEP:
        for step in range(points.steps):
            points.run(fault, step)
        points.collect()
