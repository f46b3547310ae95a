"""What does it cost clients when somebody sets the clock of the leading master?"""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from dfs.clock import SYSTEM_CLOCK
from dfs.errors import Conflict
from dfs.master import cluster_clock
from tests.support.in_process.cluster import MemoryCluster


class SetClock:
    """The system's clock, with another time of day."""

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def monotonic(self) -> float:
        return SYSTEM_CLOCK.monotonic()

    def wall_ms(self) -> int:
        return SYSTEM_CLOCK.wall_ms() + round(self.ahead_s * 1000)


def test_a_clock_that_differs_from_the_others_costs_a_client_nothing(tmp_path: Path) -> None:
    clock = SetClock()
    with MemoryCluster(tmp_path, clock=clock) as cluster, cluster.client() as client:
        for node in ("m2", "m3"):
            cluster.master("m1").service.leadership.clock.record(node, SYSTEM_CLOCK.wall_ms())
        client.make_directory("/d")
        for days in (2, -2):
            clock.ahead_s = days * 86400.0
            for number in range(20):
                client.put(io.BytesIO(b"data"), f"/d/{days}.{number}")
            assert b"".join(client.read(f"/d/{days}.19")) == b"data"


def test_the_clock_of_a_lonely_master_set_ahead_costs_a_client_one_put_at_most(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What it has set aside is too old then; it must not meet that chunk by chunk."""
    monkeypatch.setattr(cluster_clock, "ALONE_AFTER_S", -1.0)
    clock = SetClock()
    with MemoryCluster(tmp_path, clock=clock) as cluster, cluster.client() as client:
        for number in range(20):  # so many that a batch of chunks is set aside
            client.put(io.BytesIO(b"data"), f"/before{number}")
        clock.ahead_s = 2 * cluster.config.orphan_grace_s
        client.make_directory("/the-masters-hear-of-it")
        with pytest.raises(Conflict, match="was not committed within"):
            client.put(io.BytesIO(b"data"), "/old")
        for number in range(20):
            client.put(io.BytesIO(b"data"), f"/after{number}")
        assert b"".join(client.read("/after19")) == b"data"
