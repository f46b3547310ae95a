"""Records appear exactly once and in order when a server or an appender is killed while they are being forwarded."""

from pathlib import Path

import pytest

from tests.support.chaos.forwarding import POINTS, run_round

pytestmark = [pytest.mark.guarantee("Record append is exactly-once"), pytest.mark.timeout(600), pytest.mark.full]


def test_append_is_exactly_once_with_kills_during_pushes_and_batches(tmp_path: Path) -> None:
    assert run_round(tmp_path, POINTS) > len(POINTS)
