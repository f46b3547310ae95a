"""`Spans` behaves like a set of integers."""

from itertools import chain
from random import Random

from dfs.master.state.content.spans import Spans


def offsets(spans):
    bounds = list(chain(*spans))
    assert bounds == sorted(set(bounds))
    return {offset for start, stop in spans for offset in range(start, stop)}


def test_random_changes_match_a_set():
    rng, spans, expected = Random(0), Spans(), set()
    for _ in range(5000):
        stop = (start := rng.randrange(40)) + rng.randint(-1, 8)
        if rng.random() < 0.5:
            spans.add(start, stop)
            expected |= set(range(start, stop))
        else:
            assert offsets(spans.remove(start, stop)) == expected & set(range(start, stop))
            expected -= set(range(start, stop))
        assert offsets(spans) == expected
