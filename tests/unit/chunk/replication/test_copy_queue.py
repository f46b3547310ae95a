"""Tests for the copy queue: deduplication, priorities, concurrency limits and failure reports."""

from dfs.chunk.replication.replicator import (
    COPY_WORKERS,
    FAILURE_TEXT_MAX,
    LARGE_MAX,
    LARGE_SIZE,
    LOW_WATER,
    ORDINARY_LARGE_MAX,
    ORDINARY_MAX,
    THROTTLED_LARGE_MAX,
    THROTTLED_MAX,
    WORKERS_MAX,
    CopyJob,
    CopyQueue,
    worker_count,
)
from dfs.net.messages import COPIES_WAITING_MAX
from dfs.net.parts import COPY_PREEMPTED, CopyReplica
from dfs.rules.ids import ChunkHandle


def order(number: int, *, urgent: bool = False, token: bytes = b"t", length: int = 1) -> CopyReplica:
    return CopyReplica(ChunkHandle(number.to_bytes(16, "big")), length, 0, ("127.0.0.1:1",), token, urgent)


def take(queue: CopyQueue) -> CopyJob:
    job = queue.take()
    assert job is not None
    return job


def numbers(handles: tuple[ChunkHandle, ...]) -> list[int]:
    return [int.from_bytes(handle, "big") for handle in handles]


def failures(queue: CopyQueue) -> dict[int, str]:
    return {int.from_bytes(failure.handle, "big"): failure.code for failure in queue.status().failures}


def test_urgent_orders_come_first_and_the_rest_are_fifo() -> None:
    queue = CopyQueue()
    queue.add([order(1), order(2), order(3, urgent=True), order(4)])
    taken = []
    while (job := queue.take()) is not None:
        taken.append(job.order)
        queue.done(job)
    assert taken == [order(3, urgent=True), order(1), order(2), order(4)]
    assert queue.status().copying == ()


def test_repeated_order_updates_the_existing_job() -> None:
    queue = CopyQueue()
    queue.add([order(1), order(2)])
    queue.add([order(2, urgent=True, token=b"fresh")])
    job = take(queue)
    assert (job.order.token, job.is_urgent) == (b"fresh", True)
    other = take(queue)
    urgency = [other.is_urgent]
    queue.add([order(1, urgent=True)])  # already running
    urgency.append(other.is_urgent)
    assert urgency == [False, True]
    assert queue.take() is None
    assert numbers(queue.status().copying) == [2, 1]


def test_some_workers_are_reserved_for_urgent_orders() -> None:
    assert ORDINARY_MAX < COPY_WORKERS
    queue = CopyQueue()
    queue.add(map(order, range(COPY_WORKERS)))
    for _ in range(ORDINARY_MAX):
        take(queue)
    assert queue.take() is None
    queue.add([order(99, urgent=True)])
    assert numbers((take(queue).order.handle,)) == [99]


def test_large_copies_are_limited_and_small_ones_overtake_them() -> None:
    assert LARGE_MAX < COPY_WORKERS
    large = [order(number, length=LARGE_SIZE + 1) for number in range(COPY_WORKERS)]
    queue = CopyQueue()
    queue.add(large)
    running = [take(queue) for _ in range(ORDINARY_LARGE_MAX)]
    assert queue.take() is None
    queue.add([order(50, urgent=True, length=LARGE_SIZE + 1), order(51, urgent=True, length=LARGE_SIZE + 1)])
    assert numbers((take(queue).order.handle,)) == [50], "a slot is reserved for an urgent copy"
    assert queue.take() is None, "LARGE_MAX also applies to urgent copies"
    queue.add([order(60), order(61, urgent=True, length=LARGE_SIZE)])
    assert numbers((take(queue).order.handle, take(queue).order.handle)) == [61, 60]
    queue.done(running[0])
    assert numbers((take(queue).order.handle,)) == [51]


def test_full_queue_admits_only_urgent_orders_and_reports_the_evicted() -> None:
    queue = CopyQueue()
    queue.add(map(order, range(COPIES_WAITING_MAX + 1)))
    queue.add([order(1000, urgent=True)])
    copying = numbers(queue.status().copying)
    assert copying == [*range(COPIES_WAITING_MAX - 1), 1000]
    assert failures(queue) == {COPIES_WAITING_MAX - 1: COPY_PREEMPTED}
    assert numbers((take(queue).order.handle,)) == [1000]


def test_queue_full_of_urgent_orders_admits_nothing() -> None:
    queue = CopyQueue()
    queue.add(order(number, urgent=True) for number in range(COPIES_WAITING_MAX))
    queue.add([order(1000, urgent=True)])
    assert 1000 not in numbers(queue.status().copying)
    assert failures(queue) == {}


def test_failure_is_reported_until_that_failure_is_acknowledged() -> None:
    queue = CopyQueue()
    queue.add([order(1)])
    queue.done(take(queue), "disk_full", "x" * 10 * FAILURE_TEXT_MAX)
    first = queue.status().failures
    assert queue.status().failures == first
    assert len(first[0].text) == FAILURE_TEXT_MAX
    queue.add([order(1)])
    assert failures(queue) == {}, "a new order has not failed yet"
    queue.done(take(queue), "connection_failed", "no")
    queue.acknowledge(first)  # a late acknowledgement of the first failure
    assert failures(queue) == {1: "connection_failed"}
    queue.acknowledge(queue.status().failures)
    assert failures(queue) == {}


def test_unacknowledged_failures_are_bounded() -> None:
    queue = CopyQueue()
    for number in range(3 * COPIES_WAITING_MAX):
        queue.add([order(number)])
        queue.done(take(queue), "connection_failed", "no")
    assert list(failures(queue)) == list(range(2 * COPIES_WAITING_MAX, 3 * COPIES_WAITING_MAX))


def test_new_order_waits_for_the_cancelled_copy_to_end() -> None:
    queue = CopyQueue()
    queue.add([order(1), order(2)])
    running = take(queue)
    queue.cancel([order(1).handle, order(2).handle, order(3).handle])
    assert running.is_cancelled
    assert failures(queue) == {2: "chunk_not_found"}
    queue.add([order(1)])
    assert queue.take() is None
    queue.done(running, "chunk_not_found", "cancelled")
    again = take(queue)
    assert again is not running
    assert not again.is_cancelled


def test_large_copy_in_fsync_frees_its_transfer_slot() -> None:
    queue = CopyQueue()
    queue.add(order(number, length=LARGE_SIZE + 1) for number in range(COPY_WORKERS))
    running = [take(queue) for _ in range(ORDINARY_LARGE_MAX)]
    assert queue.take() is None
    queue.fetched(running[0])
    assert numbers((take(queue).order.handle,)) == [ORDINARY_LARGE_MAX]
    assert queue.take() is None


def test_low_water_callback_fires_only_below_the_threshold() -> None:
    calls: list[str] = []
    queue = CopyQueue()
    queue.when_low(lambda: calls.append("low"))
    queue.add(map(order, range(LOW_WATER + 1)))
    queue.done(take(queue))
    assert calls == [], "LOW_WATER orders are still queued"
    queue.done(take(queue))
    queue.done(take(queue), "connection_failed", "no")
    assert calls == ["low", "low"]


def test_client_load_limits_only_non_urgent_copies() -> None:
    serving = [True]
    queue = CopyQueue(lambda: serving)
    queue.add(order(number, length=LARGE_SIZE + 1) for number in range(COPY_WORKERS))
    for _ in range(THROTTLED_LARGE_MAX):
        take(queue)
    assert queue.take() is None
    queue.add(order(50 + number) for number in range(COPY_WORKERS))
    for _ in range(THROTTLED_MAX - THROTTLED_LARGE_MAX):
        take(queue)
    assert queue.take() is None
    queue.add(order(90 + number, urgent=True) for number in range(ORDINARY_MAX))
    for _ in range(ORDINARY_MAX):
        assert take(queue).is_urgent
    assert queue.take() is None
    serving[0] = False
    assert not take(queue).is_urgent


def running_count(queue: CopyQueue) -> int:
    return len(list(iter(queue.take, None)))


def test_each_disk_adds_to_the_limits_and_yields_only_to_its_own_clients() -> None:
    for length, is_urgent, count in (
        (1, False, THROTTLED_MAX + 2 * ORDINARY_MAX),
        (LARGE_SIZE + 1, False, THROTTLED_LARGE_MAX + 2 * ORDINARY_LARGE_MAX),
        (LARGE_SIZE + 1, True, 3 * LARGE_MAX),
    ):
        queue = CopyQueue(lambda: (True, False, False))
        queue.add(order(number, length=length, urgent=is_urgent) for number in range(100))
        assert running_count(queue) == count


def test_urgent_copies_find_a_worker_with_any_number_of_disks() -> None:
    for disk_count in (1, 6, 64):
        queue = CopyQueue(lambda count=disk_count: [False] * count)
        queue.add(map(order, range(200)))
        assert 0 < running_count(queue) < worker_count(disk_count) <= WORKERS_MAX
