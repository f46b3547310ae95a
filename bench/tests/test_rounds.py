"""Rounds are interleaved, the warm-up is discarded, and the machine is probed before, between and after rounds."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import cast

import pytest

from bench.harness import rounds
from bench.harness.figures import Calibration, Key
from bench.harness.network import Network
from bench.harness.rounds import TINY, Measure, Site, run_group
from dfs.testing.cluster import ClusterUnderTest

pytestmark = pytest.mark.long


class QuietWatch:
    """A fake `Watch` that records each probe in `events`. The third probe reports a slow fsync."""

    events: list[str]

    def __init__(self, _: Path) -> None:
        self._probes = 0

    def calibrate(self, group: str) -> Calibration:
        self.events.append("probe")
        self._probes += 1
        return Calibration(group, 0.01, 0.1 if self._probes == 3 else 0.001, 0.0, 0.0, 0.1)


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    monkeypatch.setattr(QuietWatch, "events", [], raising=False)
    monkeypatch.setattr(rounds, "Watch", QuietWatch)
    return QuietWatch.events


def test_measurements_are_interleaved_by_round(events: list[str], tmp_path: Path) -> None:
    @contextmanager
    def group(_: Site) -> Iterator[Sequence[Measure]]:
        def measure(subject: str, rate: float) -> Measure:
            def run(round_: int) -> float:
                events.append(f"{subject}{round_}")
                return rate + round_

            return Measure(Key("stat", subject), "calls", run)

        yield [measure("a", 100), measure("b", 200)]

    nowhere = cast("ClusterUnderTest", None)  # this group does not use a cluster
    site = Site(nowhere, tmp_path, None, replace(TINY, rounds=2, warm_ups=1), Network())
    figures, calibrations = run_group("calls", group, site)
    assert events == ["probe", "a-1", "b-1", "probe", "a0", "b0", "probe", "a1", "b1", "probe"]
    assert [(figure.key.subject, figure.samples) for figure in figures] == [("a", (100, 101)), ("b", (200, 201))]
    assert len(calibrations) == 4
    assert all("fsync" in figure.noisy for figure in figures)
