"""Tests that `BufferPool` reuses a buffer only when nothing refers to it."""

from dfs.net.blocking.stream import SMALL_SIZE, BufferPool

SIZE = 4 * SMALL_SIZE
LARGE = SMALL_SIZE + 1


def test_released_buffer_is_reused() -> None:
    pool = BufferPool(SIZE, 2)
    first = pool.take(SIZE)
    memory = first.obj
    second = pool.take(SIZE)
    assert second.obj is not memory
    del first
    assert pool.take(LARGE).obj is memory


def test_slice_prevents_reuse() -> None:
    pool = BufferPool(SIZE, 1)
    view = pool.take(SIZE)
    memory, kept = view.obj, view[10:20]
    del view
    assert pool.take(SIZE).obj is not memory
    kept.release()
    assert pool.take(SIZE).obj is memory


def test_excess_and_oversized_buffers_are_not_pooled() -> None:
    pool = BufferPool(SIZE, 1)
    held = pool.take(SIZE)
    more = pool.take(SIZE)
    assert len(more) == SIZE
    memory = more.obj
    del more
    assert pool.take(SIZE).obj is not memory
    assert len(pool.take(SIZE + 1)) == SIZE + 1
    assert len(held) == SIZE


def test_new_buffer_has_the_requested_size() -> None:
    pool = BufferPool(SIZE, 1)
    held = [pool.take(LARGE) for _ in range(3)]
    assert [memoryview(view.obj).nbytes for view in held] == [LARGE, LARGE, LARGE]


def test_larger_buffer_replaces_a_free_smaller_one() -> None:
    pool = BufferPool(SIZE, 1)
    small = pool.take(LARGE)
    del small
    view = pool.take(SIZE)
    memory = view.obj
    del view
    assert pool.take(LARGE).obj is memory


def test_small_buffers_bypass_the_pool() -> None:
    pool = BufferPool(SIZE, 1)
    first = pool.take(SMALL_SIZE)
    memory = first.obj
    assert len(first) == SMALL_SIZE
    del first
    assert pool.take(SMALL_SIZE).obj is not memory
