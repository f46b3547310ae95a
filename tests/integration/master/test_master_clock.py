"""The effect on clients of a step in the leader's wall clock."""

import io
from pathlib import Path

import pytest

from dfs.errors import Conflict
from dfs.master import cluster_clock
from dfs.runtime.clock import SYSTEM_CLOCK
from tests.support.in_process.cluster import MemoryCluster

pytestmark = [pytest.mark.long, pytest.mark.guarantee("One wrong clock is harmless")]


class SteppedClock:
    """The system clock with an adjustable wall-clock offset."""

    def __init__(self) -> None:
        self.ahead_s = 0.0

    def monotonic(self) -> float:
        return SYSTEM_CLOCK.monotonic()

    def wall_ms(self) -> int:
        return SYSTEM_CLOCK.wall_ms() + round(self.ahead_s * 1000)


def test_leader_clock_skew_does_not_affect_clients(tmp_path: Path) -> None:
    clock = SteppedClock()
    with MemoryCluster(tmp_path, clock=clock) as cluster, cluster.client() as client:
        for node in ("m2", "m3"):
            cluster.master("m1").leadership.clock.record(node, SYSTEM_CLOCK.wall_ms())
        client.make_directory("/d")
        for days in (2, -2):
            clock.ahead_s = days * 86400.0
            for number in range(20):
                client.put(io.BytesIO(b"data"), f"/d/{days}.{number}")
            assert b"".join(client.read(f"/d/{days}.19")) == b"data"


def test_clock_step_on_a_single_master_fails_at_most_one_put(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The step expires all preallocated chunks. The client must discard them together, not fail once for each."""
    monkeypatch.setattr(cluster_clock, "ALONE_AFTER_S", -1.0)
    clock = SteppedClock()
    with MemoryCluster(tmp_path, clock=clock) as cluster, cluster.client() as client:
        for number in range(20):  # enough to make the client preallocate a batch of chunks
            client.put(io.BytesIO(b"data"), f"/before{number}")
        clock.ahead_s = 2 * cluster.config.orphan_grace_s
        client.make_directory("/advances-the-cluster-clock")
        with pytest.raises(Conflict, match="was not committed within"):
            client.put(io.BytesIO(b"data"), "/old")
        for number in range(20):
            client.put(io.BytesIO(b"data"), f"/after{number}")
        assert b"".join(client.read("/after19")) == b"data"
