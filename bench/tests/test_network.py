"""The limits, the table and the plot of the network benchmark, and one run at a tiny size."""

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from msgspec.structs import replace

from bench.harness import moosefs
from bench.harness.machine import CHECKOUT
from bench.harness.network import is_permitted
from bench.scale.network import plot
from bench.scale.network.__main__ import load
from bench.scale.network.results import LIBRARY, MOOSEFS, MOUNT, Row, network_limit, table_line
from bench.workloads.mount import is_mountable

pytestmark = pytest.mark.long

EQUAL, ONE_SLOW = [100] * 16, [10] + [100] * 15
ROW = Row("library", "write", LIBRARY, clients=1, rate=10, limit=12.5, cpu=0.5, servers=16, mbit=100, commit="")


@pytest.mark.parametrize(
    ("job", "clients", "servers", "limit"),
    [
        ("write", 1, EQUAL, 12.5),
        ("write", 16, EQUAL, 200 / 3),
        ("write", 3, [100] * 3, 12.5),
        ("write", 3, [10, 100, 100], 1.25),  # every chain includes the slow server
        ("own-append", 16, ONE_SLOW, 188.75 / 3),
        ("read", 4, EQUAL, 50),
        ("read", 16, ONE_SLOW, 188.75),
        ("hot-read", 2, EQUAL, 25),
        ("hot-read", 16, EQUAL, 37.5),
        ("append", 16, ONE_SLOW, 12.5),
        ("append", 3, [10, 100, 100], 1.25),
        ("repair", 6, [100] * 15, 75),
        ("repair", 60, [100] * 15, 187.5),
    ],
)
def test_limit_is_that_of_the_bottleneck_links(job: str, clients: int, servers: list[float], limit: float) -> None:
    assert network_limit(job, clients, 100, servers) == pytest.approx(limit)


def test_table_marks_saturated_cpus_and_compares_mounts_with_the_same_job() -> None:
    own = replace(ROW, setup="mount", subject=MOUNT, cpu=0.9)
    peer = replace(own, subject=MOOSEFS, rate=8)
    rows = [peer, replace(peer, clients=2, rate=1), replace(peer, job="read", rate=1), own]
    assert table_line(own, rows) == "| mount | write | dfs mount | 1 | 10.0 | 12.5 | 80% | 90% (saturated) | 1.25 |"
    assert table_line(ROW, rows) == "| library | write | dfs library | 1 | 10.0 | 12.5 | 80% | 50% |  |"


def test_plot_has_three_panels_and_a_legend_of_the_measured_series() -> None:
    rows = [ROW, replace(ROW, setup="mount", subject=MOOSEFS), replace(ROW, setup="three", servers=3)]
    texts = set(ET.fromstring(plot.draw(rows)).itertext())
    assert {*plot.PANELS.values(), plot.LIMIT, plot.PAPER, LIBRARY, MOOSEFS} <= texts
    assert MOUNT not in texts


def test_plot_shows_the_paper_only_at_its_link_speed() -> None:
    assert plot.series_of("write", [ROW])[plot.PAPER] == {1: 6.3, 16: 35}
    assert plot.PAPER not in plot.series_of("write", [replace(ROW, mbit=50)])


@pytest.mark.parametrize("rows", [[], [ROW, replace(ROW, mbit=50)]])
def test_plot_needs_rows_of_exactly_one_network(rows: list[Row]) -> None:
    with pytest.raises(ValueError, match="same --hosts and --mbit"):
        plot.draw(rows)


@pytest.mark.full
@pytest.mark.timeout(300)
def test_benchmark_measures_library_mounts_and_repair_and_cleans_up(tmp_path: Path) -> None:
    if not (is_mountable() and is_permitted() and moosefs.is_installed()):
        pytest.skip("requires root, /dev/fuse, iproute2 and MooseFS")
    saved, drawn = tmp_path / "rows.json", tmp_path / "plot.svg"
    command = [sys.executable, "-m", "bench", "scale", "network", f"--json={saved}", f"--plot={drawn}"]
    options = "--hosts=4", "--clients=2", "--size=4", "--seconds=0.2", "--setups", "library", "mount", "repair"
    subprocess.run([*command, *options], cwd=CHECKOUT, env={**os.environ, "TMPDIR": str(tmp_path)}, check=True)
    rows = list(load([saved]))
    assert [row.setup for row in rows] == ["library"] * 4 + ["mount"] * 6 + ["repair"]
    assert all(row.rate > 0 for row in rows)
    assert drawn.read_text(encoding="utf-8") == plot.draw(rows)
    assert list(tmp_path.glob("dfs-*")) == []
