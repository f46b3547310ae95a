"""Tests that dfs's random numbers are independent of the application's generator."""

import random
import subprocess
import sys

from dfs.runtime import clock


def test_jitter_is_independent_of_the_global_generator() -> None:
    random.seed(1)
    expected = random.random()
    random.seed(1)
    numbers = [clock.random_fraction() for _ in range(100)]
    assert random.random() == expected
    random.seed(1)
    assert numbers != [clock.random_fraction() for _ in range(100)]
    assert all(0 <= number < 1 for number in numbers)


def test_forked_child_gets_a_different_sequence() -> None:
    script = "import os; from dfs.runtime.clock import random_fraction; child = os.fork(); "
    script += "os.write(1, f'{random_fraction()!r}\\n'.encode()); child and os.wait()"
    numbers = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True
    ).stdout
    assert len(set(numbers.split())) == 2
