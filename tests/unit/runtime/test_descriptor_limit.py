"""Tests for raising RLIMIT_NOFILE."""

import resource

import pytest

from dfs.runtime.descriptor_limit import raise_descriptor_limit

NO_LIMIT = resource.RLIM_INFINITY


@pytest.mark.parametrize(
    ("soft", "hard", "expected"),
    [
        (1024, 1 << 20, 5000),
        (1024, NO_LIMIT, 5000),
        (1024, 4096, 4096),
        (9999, 1 << 20, None),
        (NO_LIMIT, NO_LIMIT, None),
    ],
)
def test_the_limit_is_raised_as_far_as_needed_and_allowed(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, expected: int | None
) -> None:
    limits: list[tuple[int, int]] = []
    monkeypatch.setattr(resource, "getrlimit", lambda _which: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda _which, pair: limits.append(pair))
    raise_descriptor_limit(5000)
    assert limits == ([] if expected is None else [(expected, hard)])
