"""Per-server delete queues, and the planner that fills them from the state's garbage."""

import pytest

from dfs.master.deletion import garbage
from dfs.master.deletion.garbage import SCAN_MAX, plan_garbage
from dfs.master.servers.delete_queue import ORDERS_WAITING_MAX, RESEND_AFTER_S, DeleteOrders
from dfs.master.state.views import GarbageChunk
from dfs.net.parts import ReplicaReport
from dfs.rules.ids import ChunkHandle, ServerId

A, B = ServerId(b"a" * 16), ServerId(b"b" * 16)


def handle(number: int) -> ChunkHandle:
    return ChunkHandle(number.to_bytes(16, "big"))


def replica(number: int) -> ReplicaReport:
    return ReplicaReport(handle(number), 1, 2)


def always(_replica: ReplicaReport) -> bool:
    return True


def test_an_order_is_sent_again_only_after_a_pause_and_until_it_is_confirmed() -> None:
    queue = DeleteOrders()
    queue.add(replica(1), 10.0)
    assert queue.take_due(9.9, 10, always) == ()
    assert queue.take_due(10.0, 10, always) == (handle(1),)
    assert queue.take_due(10.0 + RESEND_AFTER_S - 0.1, 10, always) == ()
    assert queue.take_due(10.0 + RESEND_AFTER_S, 10, always) == (handle(1),)
    queue.confirm([handle(1), handle(2)])
    assert len(queue) == 0
    assert queue.take_due(1000.0, 10, always) == ()


def test_orders_of_one_reply_are_limited() -> None:
    queue = DeleteOrders()
    for number in range(5):
        queue.add(replica(number), 0.0)
    assert queue.take_due(0.0, 3, always) == (handle(0), handle(1), handle(2))
    assert queue.take_due(0.0, 3, always) == (handle(3), handle(4))


def test_an_order_that_the_state_no_longer_wants_is_dropped() -> None:
    queue = DeleteOrders()
    queue.add(replica(1), 0.0)
    assert queue.take_due(0.0, 10, lambda _replica: False) == ()
    assert len(queue) == 0


def test_undecided_order_is_postponed_not_dropped() -> None:
    queue = DeleteOrders()
    queue.add(replica(1), 0.0)
    assert queue.take_due(0.0, 10, always) == (handle(1),)
    assert queue.take_due(RESEND_AFTER_S, 10, lambda _replica: None) == ()
    assert queue.was_sent(handle(1))
    assert queue.take_due(2 * RESEND_AFTER_S, 10, always) == (handle(1),)


def test_an_order_can_be_brought_forward_but_never_back() -> None:
    queue = DeleteOrders()
    queue.add(replica(1), 600.0)
    queue.add(replica(1), 0.0)
    queue.add(replica(1), 900.0)
    assert queue.take_due(0.0, 10, always) == (handle(1),)
    queue.add(replica(1), 0.0)
    assert queue.take_due(1.0, 10, always) == (), "adding it again does not undo the pause"


def test_full_queue_accepts_no_more_orders() -> None:
    queue = DeleteOrders()
    for number in range(ORDERS_WAITING_MAX + 5):
        queue.add(replica(number), 0.0)
    assert len(queue) == ORDERS_WAITING_MAX
    assert queue.room == 0


def chunk(number: int, since_ms: int, *servers: ServerId) -> GarbageChunk:
    return GarbageChunk(handle(number), 1, servers or (A,), since_ms)


def test_only_garbage_past_its_grace_is_planned_and_only_for_live_known_servers() -> None:
    items = [chunk(1, 10, A, B), chunk(2, 20, B), chunk(3, 31, A)]
    delete_queues = {A: DeleteOrders(), B: DeleteOrders()}
    plan = plan_garbage(items, delete_queues, {A, B}, collect_until_ms=30, is_pinned=lambda *_: False, start_at=0)
    assert plan.orders == {A: [handle(1)], B: [handle(1), handle(2)]}
    assert plan.resume_at == 0
    assert plan_garbage(
        items, delete_queues, {A}, collect_until_ms=30, is_pinned=lambda *_: False, start_at=0
    ).orders == {A: [handle(1)]}
    assert plan_garbage(items, {}, {A, B}, collect_until_ms=30, is_pinned=lambda *_: False, start_at=0).orders == {}


@pytest.mark.guarantee("A full cluster recovers after a delete")
def test_server_under_pressure_deletes_young_garbage_oldest_first_until_its_shortfall_is_covered() -> None:
    items = [chunk(number, 10 * number, A, B) for number in range(1, 7)]
    queues = {A: DeleteOrders(), B: DeleteOrders()}

    def plan(shortfall: int, pinned: int = 0) -> dict[ServerId, list[int]]:
        orders = plan_garbage(
            items,
            queues,
            {A, B},
            collect_until_ms=10,
            start_at=0,
            pressure=garbage.Pressure({A: shortfall, B: 0}, {A: 50, B: 50}),
            is_pinned=lambda found, _: found == handle(pinned),
        ).orders
        return {server: [found[-1] for found in handles] for server, handles in orders.items()}

    assert plan(3) == {A: [1, 2, 3], B: [1]}
    assert plan(3, pinned=2) == {A: [1, 3, 4], B: [1]}
    assert plan(100) == {A: [1, 2, 3, 4, 5], B: [1]}, "the newest garbage keeps the minimum grace period"


def test_plan_skips_orders_that_do_not_fit_the_queue() -> None:
    queue = DeleteOrders()
    for number in range(ORDERS_WAITING_MAX - 1):
        queue.add(replica(number + 100), 0.0)
    plan = plan_garbage(
        [chunk(1, 0), chunk(2, 0)], {A: queue}, {A}, collect_until_ms=30, is_pinned=lambda *_: False, start_at=0
    )
    assert plan.orders == {A: [handle(1)]}


def test_garbage_on_a_dead_server_does_not_block_other_garbage() -> None:
    items = [chunk(number, 0, B) for number in range(SCAN_MAX)] + [chunk(SCAN_MAX, 0, A)]
    delete_queues = {A: DeleteOrders()}
    first = plan_garbage(items, delete_queues, {A}, collect_until_ms=30, is_pinned=lambda *_: False, start_at=0)
    assert first.orders == {}
    assert first.resume_at == SCAN_MAX
    second = plan_garbage(
        items[SCAN_MAX:], delete_queues, {A}, collect_until_ms=30, is_pinned=lambda *_: False, start_at=first.resume_at
    )
    assert second.orders == {A: [handle(SCAN_MAX)]}
    assert second.resume_at == 0, "the next run starts from the oldest entry again"
    beyond = plan_garbage(
        [], delete_queues, {A}, collect_until_ms=30, is_pinned=lambda *_: False, start_at=10 * SCAN_MAX
    )
    assert (beyond.orders, beyond.resume_at) == ({}, 0)


def test_limits_leave_room_for_a_reply() -> None:
    assert ORDERS_WAITING_MAX >= 1000
