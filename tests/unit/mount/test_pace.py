"""The write-back queue follows the speed of the link."""

import pytest

from dfs.mount.write_back import pace


@pytest.mark.parametrize("earlier_rate", [10**5, 10**9])
@pytest.mark.parametrize("rate", [250_000, 500_000, 5_000_000])
def test_a_full_queue_takes_the_same_time_on_any_link(rate, earlier_rate):
    measured = pace.Pace()
    for current in earlier_rate, earlier_rate, rate, rate:
        measured.record(measured.batch_size_max, measured.batch_size_max / current)
    assert measured.queue_size_max / rate == pytest.approx(pace.QUEUE_S, rel=0.01)


def test_a_small_batch_does_not_shrink_the_queue():
    measured = pace.Pace()
    measured.record(10**6, 0.001)
    measured.record(100, 0.01)
    assert measured.queue_size_max == pace.QUEUE_SIZE_MAX
