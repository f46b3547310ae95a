"""Plots and the page of the benchmarks are made of saved figures alone."""

from __future__ import annotations

from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from msgspec.structs import replace

from bench.figures import Curve, Figure, Key, Machine, Option, Report
from bench.page import PLOTS, draw, page

MACHINE = Machine(2, "a processor", 8 << 30, "6.1.0", "ext4", "3.11.2")
CURVES = (
    Curve("size", "put, dfs", (4096, 1 << 20), (0.002, 0.02)),
    Curve("size", "put, local disk", (4096, 1 << 20), (0.001, 0.01)),
    Curve("clients", "stat", (1, 2, 4), (5000.0, 9000.0, 15000.0)),
)


def report(subject: str) -> Report:
    figure = Figure("calls", Key("stat", subject, 1), "calls", (7_000.0,))
    options: dict[str, Option] = {"preset": "quick", "rounds": 1}
    return Report("2026-01-01T00:00:00+00:00", "abc1234", MACHINE, options, (figure,), (), CURVES)


@pytest.mark.timeout(300)  # the first plot of a process looks for all fonts of the machine
def test_curves_become_one_svg_for_each_plot_with_its_lines_and_always_the_same_bytes(tmp_path: Path) -> None:
    size, clients = draw(report("dfs"), tmp_path / "plots")
    assert [size.name, clients.name] == ["growth-size.svg", "growth-clients.svg"]
    words = "".join(ET.fromstring(size.read_text(encoding="utf-8")).itertext())
    for word in (PLOTS["size"].title, PLOTS["size"].x, "put, dfs", "put, local disk"):
        assert word in words
    (again,) = draw(replace(report("dfs"), curves=CURVES[2:]), tmp_path / "again")
    assert again.read_bytes() == clients.read_bytes()


def test_the_page_tells_where_its_figures_come_from_and_shows_every_plot() -> None:
    text = page(report("dfs"), "performance")
    for word in ("abc1234", "2026-01-01", "2 cores (a processor), 8 GiB, Linux 6.1.0, ext4", "preset quick, rounds 1"):
        assert word in text
    assert "7,000 calls/s" in text
    assert text.count("](performance/growth-") == 2


def test_the_page_says_where_the_clients_were() -> None:
    assert "a client on another machine than the servers" in page(report("dfs"), "performance")
    assert "All clients were on the servers' machine" in page(report("dfs, same machine"), "performance")
