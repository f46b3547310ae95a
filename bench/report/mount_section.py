"""Renders the Mount section of the performance page and its chart from a report of `python -m bench mounts`."""

import re
import statistics
from collections.abc import Collection, Iterable, Sequence
from itertools import product
from pathlib import Path
from typing import Any, Final

lazy import matplotlib as mpl
lazy from matplotlib.figure import Figure as Chart
lazy from matplotlib.ticker import NullLocator

from bench.groups import CHUNK_SERVERS, MASTERS
from bench.harness.aims import DFS, PEER, RELAXED, RELAXED_OPTIONS
from bench.harness.figures import Figure, Report
from bench.harness.peer import REPLICAS, Peer
from bench.harness.peers import PEERS
from bench.report.markdown import bullet_list, median_cell, paragraph, rate_cell, ratio_cell, table
from bench.report.table import origin
from bench.workloads import everyday
from dfs.config import MIB

HEADING: Final = "## Mount"
MODES: Final = {DFS: "Default", RELAXED: "Write-back"}
COLORS: Final = {DFS: "#4c78a8", RELAXED: "#f58518"}
_NEXT_SECTION: Final = re.compile(r"^## |^<!--|\Z", re.MULTILINE)


def split(page: str) -> tuple[str, str, str]:
    """Return the text before the section, the section, and the rest. If it exists, it is the page's first section."""
    start, *later = (match.start() for match in _NEXT_SECTION.finditer(page))
    end = later[0] if page.startswith(f"{HEADING}\n", start) else start
    return page[:start], page[start:end].strip(), page[end:]


def write(report: Report, path: Path) -> None:
    """Replace or insert the section, and write the chart as an SVG file with the same stem."""
    if _modes(report) != list(MODES) or len(_peers(report)) < len(PEERS):
        raise ValueError("the page requires results for all modes")
    before, _, after = split(path.read_text(encoding="utf-8"))
    chart = path.with_suffix(".svg")
    draw(report, chart)
    path.write_text(f"{before.rstrip()}\n\n{section(report, chart.name)}\n\n{after}".rstrip() + "\n", encoding="utf-8")


def section(report: Report, chart: str) -> str:
    round_trips = " and ".join(f"{seconds * 1000:.2f} ms ({link})" for link, seconds in report.round_trips_s.items())
    guarantees = (
        f"dfs syncs data and metadata before it acknowledges `close` or `fsync`. Its {MASTERS} masters fail over.",
        f"With [write-back](mount.md#write-back) (`{RELAXED_OPTIONS}`), it syncs at `fsync`, not at `close`.",
        *(f"{peer.NAME} {peer.GUARANTEES}" for peer in PEERS.values()),
    )
    method = (
        f"All systems keep {REPLICAS} replicas. GlusterFS has {REPLICAS} servers, and the others {CHUNK_SERVERS}. "
        "dfs uses TLS, as it does by default on several machines, and the peers encrypt nothing. "
        f"{python_build(report)} {origin(report)} To reproduce them, run as root:"
    )
    blocks = (
        HEADING,
        paragraph(f"The ratios are geometric means over the jobs, at round trips of {round_trips}."),
        summary_table(report),
        bullet_list(guarantees),
        "The next table has the rates, and the chart has each job's ratio and range.",
        page_table(report),
        f"![Ratios by job]({chart})",
        paragraph(method),
        "```sh\npython -m bench mounts --page docs/reference/performance.md\n```",
    )
    return "\n\n".join(blocks)


def python_build(report: Report) -> str:
    if report.machine.is_python_optimized:
        return "Python is an optimized build."
    return "Python does not report an optimized build."


def summary_table(report: Report) -> str:
    """Return the ratio over all jobs, with its range, for each peer, link and mode."""
    peers, jobs = _peers(report), _labels(report)
    columns = [["Relative to", *peers]]
    for link in report.round_trips_s:
        for mode in _modes(report):
            cells = (ratio_cell(_ratios(report, link, jobs, mode, peer)) for peer in peers)
            columns.append([f"{MODES[mode]}, {link}", *cells])
    return _table_of(columns)


def page_table(report: Report) -> str:
    """Return the median rates of all systems. Those of the second link are in parentheses."""

    def cell(first: str, *others: str) -> str:
        return " ".join((first, *(f"({other})" for other in others)))

    links, subjects = report.round_trips_s, (*_modes(report), *_peers(report))
    rows = []
    for job, label in _labels(report).items():
        figures = [[_figure(report, link, job, subject) for link in links] for subject in subjects]
        rates = (cell(*(median_cell(figure, has_unit=False) for figure in each)) for each in figures)
        rows.append([f"{label}, {figures[0][0].unit}/s", *rates])
    return table([f"Job, {cell(*links)}", *(MODES.get(subject) or _kind(subject).NAME for subject in subjects)], rows)


def results(report: Report) -> list[str]:
    """Return a heading, the round-trip time and the tables of rates and ratios for each link, and then the summary."""
    blocks, labels, modes, peers = [], _labels(report), _modes(report), _peers(report)
    for link, round_trip_s in report.round_trips_s.items():
        rates = [
            [MODES.get(subject, subject), *(rate_cell(_figure(report, link, job, subject)) for job in labels)]
            for subject in (*modes, *peers)
        ]
        ratios = [
            [f"{MODES[mode]} to {peer}", *(ratio_cell(_ratios(report, link, [job], mode, peer)) for job in labels)]
            for mode in modes
            for peer in peers
        ]
        measured = f"The measured round trip from a mount to a master is {round_trip_s * 1000:.2f} ms."
        blocks += [f"### {link.capitalize()} network", paragraph(measured)]
        blocks += [_table_of([["Job", *labels.values()], *columns]) for columns in (rates, ratios) if columns]
    return [*blocks, "### Geometric mean over the jobs", summary_table(report)] if modes and peers else blocks


def headlines(report: Report) -> list[str]:
    """Return the figures for the README: on each link, the fastest peer and the fastest one that fails over."""
    peers = _peers(report)
    contests = {"fastest peer": peers, "fastest peer that fails over": [one for one in peers if _kind(one).FAILS_OVER]}
    return [
        _headline(report, link, title, candidates)
        for link in report.round_trips_s
        for title, candidates in contests.items()
        if candidates
    ]


def _headline(report: Report, link: str, title: str, candidates: Sequence[str]) -> str:
    labels = _labels(report)
    peer = max(candidates, key=lambda one: statistics.median(_mean_rates(report, link, labels, one)))
    lines = [f"On the {link} network, the {title} is {peer}."]
    for mode in _modes(report):
        by_job = sorted((statistics.median(_ratios(report, link, [job], mode, peer)), labels[job]) for job in labels)
        (worst, worst_job), (best, best_job) = by_job[0], by_job[-1]
        lines.append(
            f"- {MODES[mode]}: {ratio_cell(_ratios(report, link, labels, mode, peer))} by geometric mean; "
            f"faster in {sum(ratio > 1 for ratio, _ in by_job)} of {len(by_job)} jobs; "
            f"best {best:.2f} ({best_job}); worst {worst:.2f} ({worst_job})"
        )
    return "\n".join(lines)


def draw(report: Report, path: Path) -> None:
    """Draw a panel for each link and peer. A bar is a median ratio, and its whiskers are the minimum and maximum."""
    labels, peers, links, height = _labels(report), _peers(report), report.round_trips_s, 0.8 / len(MODES)
    with mpl.rc_context({"svg.hashsalt": "performance", "svg.fonttype": "none", "font.size": 10}):
        chart = Chart(figsize=(11.0, 1.0 + 3.5 * len(links)), layout="constrained")
        panels = chart.subplots(len(links), len(peers), sharex=True, sharey=True, squeeze=False)
        for axes, (link, peer) in zip(panels.flat, product(links, peers), strict=True):
            for number, (mode, name) in enumerate(MODES.items()):
                ratios = [_ratios(report, link, [job], mode, peer) for job in labels]
                places = [row - 0.4 + (number + 0.5) * height for row in range(len(labels))]
                medians = [statistics.median(each) for each in ratios]
                below = [median - min(each) for median, each in zip(medians, ratios, strict=True)]
                above = [max(each) - median for median, each in zip(medians, ratios, strict=True)]
                widths = [median - 1 for median in medians]
                axes.barh(places, widths, left=1, height=height, color=COLORS[mode], label=name)
                axes.errorbar(medians, places, xerr=[below, above], fmt="none", color="black", capsize=2, lw=1)
            axes.set_xscale("log", base=2)
            axes.xaxis.set_major_formatter("{x:.3g}x")
            axes.xaxis.set_minor_locator(NullLocator())
            axes.tick_params(axis="x", labelrotation=45)
            axes.axvline(1, color="black", linewidth=1)
            axes.set_axisbelow(True)
            axes.grid(axis="x", alpha=0.3)
            axes.set_title(f"{peer}, {link}")
        first = panels[0, 0]
        first.set_yticks(range(len(labels)), [label.replace("`", "") for label in labels.values()])
        first.invert_yaxis()
        chart.legend(*first.get_legend_handles_labels(), loc="outside lower center", ncols=len(MODES))
        chart.suptitle("Speed of the dfs mount relative to each peer (above 1x: dfs is faster)")
        chart.savefig(path, metadata={"Date": None, "Creator": None})


def _labels(report: Report) -> dict[str, str]:
    """Return the label of each workload that was measured."""
    sizes: dict[str, Any] = report.options
    large = f"{sizes['large'] // MIB:,} MiB"
    labels = {
        everyday.UNTAR: f"`tar x`, {sizes['sources']:,} source files",
        everyday.UNTAR_PARALLEL: f"The same files by {everyday.PARALLEL} `tar x` at once",
        everyday.RSYNC: "`rsync -a` of the same tree",
        everyday.READ_TREE: "Read the tree (`diff -r`)",
        everyday.READ_AGAIN: "Read the tree again",
        everyday.REMOVE: "`rm -r` of the tree",
        everyday.CLONE: "`git clone` of the tree",
        everyday.STATUS: "`git status` in the clone",
        everyday.WRITE_LARGE: f"Write {large} and fsync",
        everyday.READ_LARGE: f"Read {large}",
        everyday.OVERWRITE: f"{sizes['overwrites']:,} random 4 KiB overwrites, each fsynced",
        everyday.SQLITE: f"{sizes['commits']:,} single-row SQLite commits",
    }
    measured = {figure.key.workload for figure in report.figures}
    return {workload: label for workload, label in labels.items() if workload in measured}


def _subject(report: Report, figure: Figure) -> str:
    """Return a mode of dfs, or the name and version of a peer. A report of a single peer may have those in `peer`."""
    return report.peer if figure.key.subject == PEER else figure.key.subject


def _modes(report: Report) -> list[str]:
    return [mode for mode in MODES if any(figure.key.subject == mode for figure in report.figures)]


def _peers(report: Report) -> list[str]:
    subjects = dict.fromkeys(_subject(report, figure) for figure in report.figures)
    return [subject for subject in subjects if subject not in MODES]


def _kind(peer: str) -> type[Peer]:
    if (kind := PEERS.get(peer.partition(" ")[0])) is None:
        raise ValueError(f"the results are of an unknown file system: {peer}")
    return kind


def _figure(report: Report, link: str, job: str, subject: str) -> Figure:
    for figure in report.figures:
        if (figure.group, figure.key.workload, _subject(report, figure)) == (link, job, subject):
            return figure
    raise ValueError(f"the results lack {job!r} for {subject} on the {link} network")


def _mean_rates(report: Report, link: str, jobs: Iterable[str], subject: str) -> list[float]:
    """Return the geometric mean of the rates of the jobs, for each round."""
    samples = (_figure(report, link, job, subject).samples for job in jobs)
    return [statistics.geometric_mean(rates) for rates in zip(*samples, strict=True)]


def _ratios(report: Report, link: str, jobs: Collection[str], mode: str, peer: str) -> list[float]:
    """Return the speed of a mode of dfs over the jobs, divided by that of the peer, for each round."""
    own, other = (_mean_rates(report, link, jobs, subject) for subject in (mode, peer))
    return [rate / peer_rate for rate, peer_rate in zip(own, other, strict=True)]


def _table_of(columns: list[list[str]]) -> str:
    headings, *rows = zip(*columns, strict=True)
    return table(headings, rows)
