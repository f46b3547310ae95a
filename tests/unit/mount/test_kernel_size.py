"""When an open is retried to refresh the size that the kernel has cached."""

import pytest

from dfs.mount.cache.kernel_size import RACE_S, KernelSize


@pytest.fixture
def known():
    size = KernelSize()
    size.replied(10, 0.0)
    return size


def admit(known, size, asked_s=0.0, *, is_disturbed=True, is_retry=False, has_thread_id=True):
    return known.admit(size, asked_s, is_disturbed=is_disturbed, is_retry=is_retry, has_thread_id=has_thread_id)


def test_a_file_from_the_previous_daemon_is_admitted():
    assert admit(KernelSize(), 10)


def test_local_writes_need_no_retry(known):
    known.written(10, 20, thread=1)
    known.replied(20, 0.1)
    assert admit(known, 20)


def test_a_file_that_was_emptied_here_and_refilled_elsewhere_is_retried(known):
    known.emptied()
    assert not admit(known, 5, is_disturbed=False)


@pytest.mark.parametrize("is_disturbed", [False, True])
def test_a_larger_size_is_doubted_only_near_an_invalidation(known, is_disturbed):
    known.replied(20, 0.1)
    assert admit(known, 20, is_disturbed=is_disturbed) is not is_disturbed


def test_other_threads_are_refused_until_a_retry_has_arrived(known):
    assert not admit(known, 20, is_disturbed=False)
    known.replied(20, 0.1)
    assert not admit(known, 20, is_disturbed=False)
    assert admit(known, 20, is_retry=True)
    assert admit(known, 20)
    assert known.is_refreshing(RACE_S / 2)
    assert not known.is_refreshing(RACE_S)


def test_callers_without_a_thread_id_are_each_refused_once(known):
    assert not admit(known, 20, has_thread_id=False)
    assert not admit(known, 20, has_thread_id=False, is_retry=True)  # another thread, since no lookup has arrived
    known.replied(20, 0.1)
    assert not admit(known, 20, 0.05, has_thread_id=False)  # a third one, which arrived before that lookup
    assert admit(known, 20, 0.2, has_thread_id=False, is_retry=True)
    assert admit(known, 30, 0.2, has_thread_id=False)  # the next retry, although the file has grown again
