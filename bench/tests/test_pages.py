"""The generated part of the performance page and its chart are computed from a saved report alone."""

import re
from dataclasses import asdict
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from msgspec.structs import replace

from bench.harness.aims import RELAXED
from bench.harness.figures import Figure, Key, Machine, Report
from bench.harness.peers import PEERS
from bench.harness.rounds import PAGE
from bench.report import mount_section, page, s3_section
from bench.report.markdown import HAND_WRITTEN, S3_SECTION
from bench.workloads import everyday

pytestmark = pytest.mark.long

PUBLISHED = Path(__file__).parents[2] / "docs/reference/performance.md"
MACHINE = Machine(2, "a processor", 8 << 30, "6.1.0", "ext4", "3.11.2")
OWN = Figure("delayed", Key(everyday.UNTAR, "dfs"), "files", (2_001.0, 3_004.0, 400.0))
PEER = Figure("delayed", Key(everyday.UNTAR, "MooseFS 1.0"), "files", (1_000.5, 2_000.0, 400.0))
ASYNC = Figure("delayed", Key(everyday.UNTAR, RELAXED), "files", (4_002.0, 6_000.0, 800.0))
CEPH = Figure("delayed", Key(everyday.UNTAR, "CephFS 2.0"), "files", (500.25, 1_000.0, 200.0))
GLUSTER = Figure("delayed", Key(everyday.UNTAR, "GlusterFS 3.0"), "files", (100.0, 100.0, 100.0))
ALL = OWN, ASYNC, PEER, CEPH, GLUSTER


def report(*figures: Figure) -> Report:
    return Report(
        "2026-01-01T00:00:00+00:00",
        "abc1234",
        MACHINE,
        asdict(PAGE),
        figures,
        (),
        round_trips_s={"delayed": 0.00052},
    )


def test_row_shows_medians_ranges_and_the_median_of_per_round_ratios() -> None:
    _, round_trip, rates, ratios, _, summary = mount_section.results(report(OWN, ASYNC, PEER))
    assert "0.52 ms" in round_trip
    assert rates.startswith("| Job | Default | Write-back | MooseFS 1.0 |")
    assert rates.endswith("| 2,000 files/s (400-3,000) | 4,000 files/s (800-6,000) | 1,000 files/s (400-2,000) |")
    assert ratios.endswith("| **1.50** (1.00-2.00) | **3.00** (2.00-4.00) |")
    assert summary.endswith("| MooseFS 1.0 | **1.50** (1.00-2.00) | **3.00** (2.00-4.00) |")


def test_page_shows_the_median_rate_of_each_system_on_both_links() -> None:
    loopback = (replace(figure, group="loopback", samples=(7.0,)) for figure in ALL)
    measured = replace(report(*ALL, *loopback), round_trips_s={"delayed": 0.0005, "loopback": 0.0})
    heading, _, row = mount_section.page_table(measured).splitlines()
    assert heading == "| Job, delayed (loopback) | Default | Write-back | MooseFS | CephFS | GlusterFS |"
    assert row.endswith("files/s | 2,000 (7) | 4,000 (7) | 1,000 (7) | 500 (7) | 100 (7) |")


def test_headlines_rank_the_peers_by_geometric_mean() -> None:
    rates = {"dfs": (8, 8), "MooseFS 1.0": (16, 16), "CephFS 2.0": (100, 0.01), "GlusterFS 3.0": (1, 16)}
    figures = [
        Figure("delayed", Key(job, subject), "files", (rate,))
        for subject, pair in rates.items()
        for job, rate in zip((everyday.CLONE, everyday.REMOVE), pair, strict=True)
    ]
    fastest, failing_over = mount_section.headlines(report(*figures))
    assert "the fastest peer is MooseFS 1.0.\n- Default: **0.50** " in fastest
    assert "the fastest peer that fails over is GlusterFS 3.0.\n- Default: **2.00** " in failing_over
    assert "faster in 1 of 2 jobs; best 8.00 (`git clone` of the tree); worst 0.50 (`rm -r`" in failing_over


def test_saved_results_with_an_unnamed_peer_are_shown() -> None:
    saved = replace(report(OWN, replace(PEER, key=Key(everyday.UNTAR, "peer"))), peer="MooseFS 1.0")
    assert mount_section.results(saved) == mount_section.results(report(OWN, PEER))
    assert len(mount_section.headlines(saved)) == 1


@pytest.mark.parametrize("figures", [(OWN,), (CEPH,), ALL[1:], ALL[:-1]])
def test_results_of_some_modes_are_shown_but_not_published(tmp_path: Path, figures: tuple[Figure, ...]) -> None:
    assert mount_section.results(report(*figures))[2].count("files/s") == len(figures)
    with pytest.raises(ValueError, match="all modes"):
        mount_section.write(report(*figures), tmp_path / "page.md")


def test_section_states_the_guarantees_of_every_peer() -> None:
    text = " ".join(mount_section.section(report(*ALL), "chart.svg").split())
    assert all(f"- {name} syncs " in text for name in PEERS)
    assert "kernel client was not measured" in text


@pytest.mark.timeout(300)  # matplotlib builds its font cache on first use
def test_chart_is_linked_and_reproducible(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    for name, old in ("first", ""), ("second", "## Mount\n\n### Old\n\n"):
        (path := tmp_path / f"{name}.md").write_text(f"# Title\n\n{old}## Next\n", encoding="utf-8")
        mount_section.write(report(*ALL), path)
        section = mount_section.section(report(*ALL), f"{name}.svg")
        assert path.read_text(encoding="utf-8") == f"# Title\n\n{section}\n\n## Next\n"
    assert "](first.svg)" in (tmp_path / "first.md").read_text(encoding="utf-8")
    chart = (tmp_path / "first.svg").read_bytes()
    assert chart == (tmp_path / "second.svg").read_bytes()
    text = "".join(ET.fromstring(chart).itertext())
    assert all(name in text for name in ("MooseFS 1.0", "CephFS 2.0", "GlusterFS 3.0", "Write-back"))


def test_regeneration_keeps_the_other_sections_of_the_real_page(tmp_path: Path) -> None:
    published = PUBLISHED.read_text(encoding="utf-8")
    kept = published[published.index(S3_SECTION if S3_SECTION in published else HAND_WRITTEN) :]
    mount = published[published.index("## Mount") : published.index("\n\n## Client library")]
    path = tmp_path / "page.md"
    path.write_text(published, encoding="utf-8")
    for _ in range(2):
        page.write(report(OWN), path)
        assert path.read_text(encoding="utf-8") == f"{page.page(report(OWN), mount)}\n{kept}"


def test_published_page_has_the_text_of_the_generators() -> None:
    published = PUBLISHED.read_text(encoding="utf-8")
    measured = report(*ALL)
    generated = page.page(measured, mount_section.section(measured, "performance.svg"))
    generated += f"\n{S3_SECTION}\n\n{s3_section.section(s3_report(1.0, 2.0, 3.0))}\n\n{HAND_WRITTEN}"
    from_the_report = "|", "0.52 ms", "abc1234"
    blocks = [block for block in re.split(r"\n\n|\n- ", generated) if not any(map(block.count, from_the_report))]
    assert len(blocks) > 12
    assert not [block for block in blocks if block not in published]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("noisy", ["", "a busy disk"])
@pytest.mark.parametrize(
    ("write", "figures", "ranged"),
    [
        (page.write, [replace(OWN, key=Key("mkdir", "dfs"))], "(400-3,000)"),
        (mount_section.write, ALL, "(1.00-2.00)"),
        (s3_section.write, [replace(figure, group="server") for figure in (OWN, PEER)], "(1.00-2.00)"),
    ],
)
def test_a_noisy_run_is_published_with_ranges_and_says_so(tmp_path, write, figures, ranged, noisy):
    if write is mount_section.write:
        pytest.importorskip("matplotlib")
    (path := tmp_path / "page.md").write_text("# Performance\n", encoding="utf-8")
    write(report(replace(figures[0], noisy=noisy), *figures[1:]), path)
    text = " ".join(path.read_text(encoding="utf-8").split())
    assert text.count("failed the noise check") == bool(noisy)
    assert ranged in text or not noisy


def test_invalid_report_leaves_the_page_unchanged(tmp_path: Path) -> None:
    (tmp_path / "bench.json").write_text("{}", encoding="utf-8")
    (tmp_path / "page.md").write_text("old", encoding="utf-8")
    with pytest.raises(SystemExit, match=r"bench\.json"):
        page.main([str(tmp_path / "bench.json"), str(tmp_path / "page.md")])
    assert (tmp_path / "page.md").read_text(encoding="utf-8") == "old"


def s3_report(*own: float) -> Report:
    rates = {"dfs": own, "Steady 1.0": (200.0, 400.0, 100.0), "Erratic 2.0": (50.0, 900.0, 60.0)}
    return report(*(Figure("cluster", Key("GET 1 MiB", name, 8), "MiB", samples) for name, samples in rates.items()))


def test_s3_row_compares_each_round_with_the_peer_that_has_the_highest_median() -> None:
    heading, _, row = s3_section.results_table(s3_report(100.0, 800.0, 150.0).figures).splitlines()
    assert heading == "| Request | Clients | dfs | Steady 1.0 | Erratic 2.0 | Ratio (range) |"
    assert row.startswith("| GET 1 MiB | 8 | 150 MiB/s | 200 MiB/s |")
    assert row.endswith("| **1.50** (0.50-2.00) |")


@pytest.mark.parametrize("hand_written", ["", f"\n{HAND_WRITTEN}\n\n## Scale\n"])
def test_each_generator_replaces_only_its_own_part_of_the_page(tmp_path: Path, hand_written: str) -> None:
    path, latest = tmp_path / "page.md", s3_report(4.0, 5.0, 6.0)
    path.write_text(f"# Old\n{hand_written}", encoding="utf-8")
    s3_section.write(s3_report(1.0, 2.0, 3.0), path)
    s3_section.write(latest, path)
    rest = f"\n{S3_SECTION}\n\n{s3_section.section(latest)}\n{hand_written}"
    assert path.read_text(encoding="utf-8") == f"# Old\n{rest}"
    page.write(report(OWN), path)
    assert path.read_text(encoding="utf-8") == page.page(report(OWN)) + rest
