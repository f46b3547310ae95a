"""Copy orders and surplus replicas. Every order ends, whatever its server reports."""

import pytest

from dfs.master.deletion.surplus import TRIMS_WAITING_MAX, SurplusReplicas
from dfs.master.healing import orders
from dfs.master.healing.orders import (
    BACKOFF_BASE_S,
    BACKOFF_MAX_S,
    RESEND_BEATS,
    UNKNOWN_S,
    UNSEEN_MAX_S,
    WINDOW_S,
    CopyMeter,
    CopyOrders,
)
from dfs.master.healing.repair import CopyPlan
from dfs.master.healing.survey import Work
from dfs.master.state.views import ChunkView
from dfs.net.parts import COPY_PREEMPTED, CopyFailure
from dfs.rules.ids import ChunkHandle, ServerId

TARGET, SOURCE, OTHER = (ServerId(bytes([number]) * 16) for number in (1, 2, 3))
CHUNK = ChunkView(100, 5, 3, (SOURCE, OTHER), 1)


def handle(number: int) -> ChunkHandle:
    return ChunkHandle(number.to_bytes(16, "big"))


def plan(number: int = 1, *, target: ServerId = TARGET, is_urgent: bool = False) -> CopyPlan:
    return CopyPlan(handle(number), CHUNK, Work.COPY, target, (SOURCE, OTHER), is_urgent)


def test_urgent_orders_are_sent_first_and_each_once() -> None:
    queue = CopyOrders()
    for number in range(3):
        queue.add(plan(number, is_urgent=number == 2), 0.0)
    assert [order.plan.handle for order in queue.take_due(TARGET)] == [handle(2), handle(0), handle(1)]
    assert queue.take_due(TARGET) == []
    assert queue.take_due(OTHER) == []
    load = queue.load()
    assert (load.incoming[TARGET], load.incoming_size[TARGET], load.outgoing[SOURCE], load.total) == (3, 300, 3, 3)
    queue.check_invariants()


@pytest.mark.guarantee("Lost replicas are re-created")
def test_escalated_order_is_resent_even_if_the_server_lists_it() -> None:
    queue = CopyOrders()
    for number in (1, 2):
        queue.add(plan(number), 0.0)
    queue.take_due(TARGET)
    queue.acknowledge(TARGET, [handle(1), handle(2)], 1.0)
    queue.escalate(next(order for order in queue if order.plan.handle == handle(2)))
    for beat in range(3):  # a reply may be lost, so it is resent until the copy ends
        queue.acknowledge(TARGET, [handle(1), handle(2)], 2.0 + beat)
        (order,) = queue.take_due(TARGET)
        assert (order.plan.handle, order.plan.is_urgent) == (handle(2), True)
    queue.finish(TARGET, [handle(2)])
    assert queue.take_due(TARGET) == []


def test_unacknowledged_order_is_resent_and_finally_dropped() -> None:
    queue = CopyOrders()
    queue.add(plan(), 0.0)
    assert len(queue.take_due(TARGET)) == 1
    for beat in range(RESEND_BEATS):
        assert queue.take_due(TARGET) == []
        queue.acknowledge(TARGET, (), float(beat))
    assert len(queue.take_due(TARGET)) == 1
    queue.acknowledge(TARGET, [handle(1)], 10.0)
    (order,) = queue
    assert not queue.drop_if_lost(order, 10.0 + UNSEEN_MAX_S)
    assert queue.drop_if_lost(order, 10.1 + UNSEEN_MAX_S)
    assert not queue.drop_if_lost(order, 10.1 + UNSEEN_MAX_S), "it is gone already"
    assert handle(1) not in queue
    failure_history = queue.failure_history(handle(1))
    assert failure_history is not None
    assert failure_history.targets == {TARGET}
    queue.check_invariants()


def test_completed_order_clears_failure_history() -> None:
    queue = CopyOrders()
    queue.add(plan(), 0.0)
    queue.fail(TARGET, [CopyFailure(handle(1), "chunk_corrupt", "bad")], 5.0)
    failure_history = queue.failure_history(handle(1))
    assert failure_history is not None
    assert (failure_history.sources, failure_history.targets) == ({SOURCE}, set())
    assert queue.is_backing_off(handle(1), 5.0 + BACKOFF_BASE_S - 0.1)
    assert not queue.is_backing_off(handle(1), 5.0 + BACKOFF_BASE_S)
    queue.add(plan(target=OTHER), 8.0)
    assert queue.finish(TARGET, [handle(1)]) == [], "a report from another server does not complete it"
    assert [order.plan.target for order in queue.finish(OTHER, [handle(1), handle(9)])] == [OTHER]
    assert queue.failure_history(handle(1)) is None
    assert len(queue) == 0


def test_backoff_doubles_up_to_its_limit() -> None:
    queue = CopyOrders()
    pauses = []
    for _ in range(12):
        queue.add(plan(), 0.0)
        queue.fail(TARGET, [CopyFailure(handle(1), "disk_full", "")], 0.0)
        failure_history = queue.failure_history(handle(1))
        assert failure_history is not None
        pauses.append(failure_history.until_s)
    assert pauses[:3] == [BACKOFF_BASE_S, 2 * BACKOFF_BASE_S, 4 * BACKOFF_BASE_S]
    assert pauses[-1] == BACKOFF_MAX_S


def test_preempted_order_is_not_a_failure() -> None:
    queue = CopyOrders()
    queue.add(plan(), 0.0)
    assert queue.fail(TARGET, [CopyFailure(handle(1), COPY_PREEMPTED, "gave way")], 0.0) == []
    assert handle(1) not in queue
    assert queue.failure_history(handle(1)) is None


def test_overloaded_source_is_a_failure() -> None:
    """If it counted as preempted, the copy would be reordered immediately and forever, without being counted."""
    queue = CopyOrders()
    queue.add(plan(1), 0.0)
    assert len(queue.fail(TARGET, [CopyFailure(handle(1), "overloaded", "busy; try again later")], 0.0)) == 1
    assert queue.is_backing_off(handle(1), 1.0)


def test_orders_can_be_dropped_singly_or_by_target() -> None:
    queue = CopyOrders()
    queue.add(plan(1), 0.0)
    queue.add(plan(2), 0.0)
    queue.add(plan(3, target=OTHER), 0.0)
    queue.drop(next(iter(queue.of(OTHER))))
    assert handle(3) not in queue
    assert queue.drop_target(TARGET) == 2
    assert queue.drop_target(TARGET) == 0
    assert len(queue) == 0
    queue.check_invariants()


def test_escalated_order_is_resent() -> None:
    queue = CopyOrders()
    queue.add(plan(), 0.0)
    (order,) = queue.take_due(TARGET)
    queue.escalate(order)
    assert [order.plan.is_urgent for order in queue.take_due(TARGET)] == [True]


def test_remembered_failures_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orders, "FAILURE_HISTORIES_MAX", 10)
    queue = CopyOrders()
    for number in range(30):
        queue.add(plan(number), 0.0)
        queue.fail(TARGET, [CopyFailure(handle(number), "chunk_not_found", "")], 0.0)
    assert [number for number in range(30) if queue.failure_history(handle(number))] == list(range(20, 30))


# --- progress -------------------------------------------------------------------------------------


def test_rate_and_eta_use_the_recent_window() -> None:
    meter = CopyMeter()
    assert (meter.rate(0.0), meter.eta_s(5, 0.0), meter.eta_s(0, 0.0)) == (0.0, UNKNOWN_S, 0.0)
    for second in range(10):
        meter.record(100, float(second))
    assert meter.rate(10.0) == 100.0
    assert meter.eta_s(1000, 10.0) == 10.0
    assert meter.rate(10.0 + WINDOW_S) == 0.0
    assert (meter.count, meter.size) == (10, 1000)


# --- surplus --------------------------------------------------------------------------------------


def test_an_unlisted_replica_is_due_at_its_time_only() -> None:
    queue = SurplusReplicas()
    queue.add(TARGET, handle(1), 5.0)
    assert queue.holds(TARGET, handle(1))
    assert not queue.holds(OTHER, handle(1))
    assert [queue.is_due(TARGET, handle(1), now_s) for now_s in (4.9, 5.0)] == [False, True]
    assert queue.room(TARGET) == TRIMS_WAITING_MAX - 1
    assert list(queue) == [(TARGET, handle(1), 5.0)]
    queue.drop(TARGET, handle(1))
    queue.drop(TARGET, handle(1))
    assert len(queue) == 0
    queue.add(TARGET, handle(2), 5.0)
    queue.drop_server(TARGET)
    assert not queue.is_due(TARGET, handle(2), 9.0)


def test_due_replicas_are_the_oldest_and_readding_resets_the_time() -> None:
    queue = SurplusReplicas()
    for number in range(1, 6):
        queue.add(TARGET, handle(number), float(number))
    queue.add(TARGET, handle(2), 9.0)
    queue.add(OTHER, handle(7), 3.0)
    assert sorted(queue.due(3.0)) == sorted(
        [(TARGET, handle(1), 1.0), (TARGET, handle(3), 3.0), (OTHER, handle(7), 3.0)]
    )
    for server_id, due, _ in queue.due(100.0):
        queue.drop(server_id, due)  # modification during iteration is allowed
    assert len(queue) == 0
