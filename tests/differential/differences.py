"""Seeds and intended differences, shared by all differential tests."""

import os
from typing import Any

from tests.support.tiers import sampled


def seeds(count: int) -> list[int]:
    """Return the seeds to run: `count` by default, SEEDS=N of them, or the one named by SEED=N.

    With both variables set, the run starts at SEED.
    """
    first = os.environ.get("SEED")
    total = int(os.environ.get("SEEDS") or (1 if first else count))
    return list(range(int(first or 0), int(first or 0) + total))


def sampled_seeds(count: int) -> list[Any]:
    """Return `seeds` for `parametrize`. CI runs only the first two, unless SEEDS is set."""
    return sampled(seeds(count), seeds(2))


def intended(difference: str) -> bool:
    """Mark a place where a test tolerates or avoids an entry of differences.toml, which gives the reason.

    tests/unit/docs/test_differences.py checks that the marks, the entries and docs/reference/differences.md correspond.
    """
    return bool(difference)
