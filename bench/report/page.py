"""Renders the performance page and its chart from a benchmark report, and keeps the page's other sections.

`make performance` measures and renders. `python -m bench.report.page REPORT.json PAGE.md` renders a saved report again,
and the same report always gives the same bytes. The chart requires matplotlib (extra `bench`).
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.groups import CHUNK_SERVERS, MASTERS
from bench.harness.aims import COLOCATED, DFS, PEER, RELAXED, RELAXED_OPTIONS
from bench.harness.figures import Figure, Key, Report
from bench.harness.network import Network
from bench.harness.rounds import Sizes
from bench.report.markdown import HAND_WRITTEN, S3_SECTION, bullet_list, paragraph, rate_cell, ratio_cell, table
from bench.report.table import machine_line
from bench.workloads import everyday, trees
from dfs.config import MIB

GROUPS: Final = ("bulk", "tree", "calls", "everyday")  # the groups that contain the page's workloads


class Row(NamedTuple):
    """A table row: its label, its workload, and the subject that dfs is compared with, if any."""

    label: str
    workload: str
    baseline: str = ""
    clients: int = 1


class Result(NamedTuple):
    """The measurements of one row."""

    row: Row
    own: Figure
    baseline: Figure | None

    @property
    def ratios(self) -> list[float]:
        """The rate of dfs divided by that of the baseline, for each round."""
        if self.baseline is None:
            return []
        return [own / other for own, other in zip(self.own.samples, self.baseline.samples, strict=True)]


def mount_rows(sizes: Mapping[str, Any]) -> list[Row]:
    large = f"{sizes['large'] // MIB:,} MiB"
    return [
        Row(f"`tar x`, {sizes['sources']:,} source files", everyday.UNTAR, PEER),
        Row("Read the tree (`diff -r`)", everyday.READ_TREE, PEER),
        Row("Read the tree again", everyday.READ_AGAIN, PEER),
        Row("`rm -r` of the tree", everyday.REMOVE, PEER),
        Row("`git clone` of the tree", everyday.CLONE, PEER),
        Row("`git status` in the clone", everyday.STATUS, PEER),
        Row(f"Write {large} and fsync", everyday.WRITE_LARGE, PEER),
        Row(f"Read {large}", everyday.READ_LARGE, PEER),
        Row(f"{sizes['overwrites']:,} random 4 KiB overwrites, each fsynced", everyday.OVERWRITE, PEER),
        Row(f"{sizes['commits']:,} single-row SQLite commits", everyday.SQLITE, PEER),
    ]


def library_rows(sizes: Mapping[str, Any]) -> list[Row]:
    large, concurrency = f"{sizes['large'] // MIB:,} MiB", sizes["concurrency"]
    return [
        Row(f"`put`, {large}", "put, fsynced", "3x cp + fsync"),
        Row(f"`get`, {large}", "get to a file", "cp"),
        Row(f"`put -r`, {sizes['tree']:,} files of 4 KiB", trees.PUT, "3x cp -r + sync"),
        Row("`mkdir`, 1 client", "mkdir"),
        Row(f"`mkdir`, {concurrency} clients", "mkdir", clients=concurrency),
        Row("`stat`, 1 client", "stat"),
        Row(f"`stat`, {concurrency} clients", "stat", clients=concurrency),
    ]


def required_keys(sizes: Sizes, network: Network) -> frozenset[Key]:
    """Return the measurements that a run for the page must include."""
    # Not shown: "touch" creates the files for "stat", and the removal clears the destination of the next "put -r".
    hidden = [Row("", "touch"), Row("", "touch", clients=sizes.concurrency), Row("", trees.REMOVE)]
    own = DFS if network.clients else COLOCATED
    mounted = mount_rows(asdict(sizes))
    return frozenset(
        Key(row.workload, subject, row.clients)
        for row in (*mounted, *library_rows(asdict(sizes)), *hidden)
        for subject in (own, row.baseline, RELAXED if row in mounted else "")
        if subject
    )


def results(report: Report, rows: Sequence[Row], subject: str = "") -> list[Result]:
    """Return the results of the rows that were measured on `subject`; by default, on dfs with default options."""
    subject = subject or (DFS if _has_remote_clients(report) else COLOCATED)
    return [
        Result(row, own, report.figure(Key(row.workload, row.baseline, row.clients)))
        for row in rows
        if (own := report.figure(Key(row.workload, subject, row.clients))) is not None
    ]


def write(report: Report, path: Path) -> None:
    """Write the page and, if a peer was measured, the chart as an SVG file with the same stem.

    An existing page keeps its S3 section and its hand-written sections.
    """
    chart = path.with_suffix(".svg")
    text = page(report, chart.name) + _kept_sections(path)
    if compared := [result for result in results(report, mount_rows(report.options)) if result.ratios]:
        relaxed = results(report, [result.row for result in compared], RELAXED)
        draw(compared, relaxed, _peer_name(report), chart)
    path.write_text(text, encoding="utf-8")


def _kept_sections(path: Path) -> str:
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    _, marker, sections = text.partition(S3_SECTION if S3_SECTION in text else HAND_WRITTEN)
    return f"\n{marker}{sections}" if marker else ""


def page(report: Report, chart: str) -> str:
    """Return the page as Markdown. `chart` is the relative path of the SVG file."""
    blocks = [
        "# Performance",
        paragraph(
            "The mount and the client library are measured on one machine that runs the whole cluster and its clients: "
            f"{machine_line(report.machine)}. Each cell shows the median of {report.options['rounds']} rounds, with "
            "the minimum and maximum in parentheses. Higher is better, and a ratio above 1 means that dfs is faster."
        ),
        *_mount_section(report, chart),
        *_library_section(report),
        *_memory_section(report),
        *_method_section(report),
    ]
    return "\n\n".join(blocks) + "\n"


def _mount_section(report: Report, chart: str) -> list[str]:
    rows, peer = mount_rows(report.options), _peer_name(report)
    measured, relaxed = results(report, rows), results(report, rows, RELAXED)
    if not measured:
        return []
    blocks = ["## Mount", _mount_table(measured, peer)]
    if relaxed:
        text = (
            f"The mount options `{RELAXED_OPTIONS}` trade guarantees for speed: `close` does not wait until the data "
            "is durable, and `open` can use cached metadata. `fsync` and locks keep their guarantees. See the "
            "[mount guide](../guide/mount.md)."
        )
        blocks += [paragraph(text), _mount_table(relaxed, peer, f"dfs with `{RELAXED_OPTIONS}`")]
    if any(result.ratios for result in measured):
        text = (
            f"The same programs run on a dfs mount and on a mount of {peer}. By default, dfs fsyncs data and metadata "
            f"before it acknowledges them. {report.peer_note}"
        )
        blocks.insert(1, paragraph(text))
        blocks.append(f"![Speed of the dfs mount relative to {peer}]({chart})")
    return blocks


def _mount_table(measured: Sequence[Result], peer: str, heading: str = "") -> str:
    """Return the table of one mount. Only that of the default mount, which has no `heading`, shows the peer's rates."""
    columns: dict[str, Callable[[Result], str]] = {
        "Job": lambda result: result.row.label,
        heading or "dfs": lambda result: rate_cell(result.own),
    }
    if any(result.ratios for result in measured):
        columns |= (
            {f"Ratio to {peer}": _ratio} if heading else {peer: lambda one: rate_cell(one.baseline), "Ratio": _ratio}
        )
    return table(list(columns), [[cell(result) for cell in columns.values()] for result in measured])


def _library_section(report: Report) -> list[str]:
    cells = [
        (
            result.row.label,
            rate_cell(result.own),
            f"{result.row.baseline}: {rate_cell(result.baseline)}" if result.baseline else "",
            _ratio(result),
        )
        for result in results(report, library_rows(report.options))
    ]
    return [
        "## Client library",
        paragraph(
            "The client library and the `dfs` command talk to the servers directly, without FUSE. The times exclude "
            "the start-up of Python. A `3x` baseline makes three sequential copies on the local disk, which writes as "
            "much data as three replicas. Rates for several clients are totals."
        ),
        table(("Operation", "dfs", "Local disk", "Ratio"), cells),
    ]


def _memory_section(report: Report) -> list[str]:
    if not report.memory_per_file:
        return []
    return [
        "## Memory per file",
        paragraph(
            f"Each master holds the whole namespace in memory and uses **{report.memory_per_file:,.0f} bytes per "
            f"file**, measured as resident memory with {report.options['master_files']:,} files of one chunk and three "
            "replicas each."
        ),
    ]


def _method_section(report: Report) -> list[str]:
    clients = (
        "The dfs clients, including the mount, run in a separate network namespace, so all data travels over TCP."
        if _has_remote_clients(report)
        else "The dfs clients run on the servers' host and read replica files directly (short-circuit reads)."
    )
    items = (
        (
            f"The cluster has {MASTERS} masters and {CHUNK_SERVERS} chunk servers, with 3 replicas and fsync on. All "
            "processes share the CPUs and one disk, so the results do not show scaling across machines."
        ),
        f"{clients} The latency and bandwidth limit of a physical network are not included.",
        (
            "Each round runs every job on all sides, one right after the other. The ratio is computed per round, so a "
            f"slow period affects all sides alike. Warm-up rounds (here {report.options['warm_ups']}) are discarded."
        ),
        (
            "Before a read from a mount, the file data is evicted from that mount's page cache. The servers read from "
            "their own page cache, not from the disk."
        ),
        f"Measured on {report.when[:10]} at commit {report.commit}.",
    )
    return [
        "## Method",
        bullet_list(items),
        "The sections above are generated. To reproduce them, run as root on an idle machine:",
        '```sh\nmake performance ARGS="--against /mnt/other --peer NAME --peer-note TEXT"\n```',
        paragraph(
            "`python -m bench.report.page build/bench.json docs/reference/performance.md` renders the saved results "
            "again without measuring. `make bench` runs many more workloads and prints them in the terminal."
        ),
    ]


def draw(compared: Sequence[Result], relaxed: Sequence[Result], peer: str, path: Path) -> None:
    """Draw each median ratio as a bar on a logarithmic axis, with whiskers for the minimum and maximum."""
    import matplotlib as mpl  # noqa: PLC0415 - optional dependency
    from matplotlib.figure import Figure as Chart  # noqa: PLC0415
    from matplotlib.ticker import NullLocator  # noqa: PLC0415

    with mpl.rc_context({"svg.hashsalt": "performance", "svg.fonttype": "none", "font.size": 10}):
        chart = Chart(figsize=(8.0, 4.8), layout="constrained")
        axes = chart.add_subplot()
        series = [("Default options", "#4c78a8", compared), (RELAXED_OPTIONS, "#f58518", relaxed)][: 1 + bool(relaxed)]
        positions, height = {result.row: number for number, result in enumerate(compared)}, 0.8 / len(series)
        for number, (label, color, found) in enumerate(series):
            places = [positions[result.row] - 0.4 + (number + 0.5) * height for result in found]
            medians = [statistics.median(result.ratios) for result in found]
            below = [median - min(result.ratios) for median, result in zip(medians, found, strict=True)]
            above = [max(result.ratios) - median for median, result in zip(medians, found, strict=True)]
            axes.barh(places, [median - 1 for median in medians], left=1, height=height, color=color, label=label)
            axes.errorbar(medians, places, xerr=[below, above], fmt="none", color="black", capsize=2, lw=1)
        axes.legend()
        ratios = [ratio for result in (*compared, *relaxed) for ratio in result.ratios]
        limit = 1.3 * max(2.0, *ratios, 1 / min(ratios))
        axes.set_xscale("log", base=2)
        axes.set_xlim(1 / limit, limit)
        axes.xaxis.set_major_formatter("{x:.3g}x")
        axes.xaxis.set_minor_locator(NullLocator())
        axes.set_yticks(range(len(compared)), [result.row.label.replace("`", "") for result in compared])
        axes.invert_yaxis()
        axes.axvline(1, color="black", linewidth=1)
        axes.set_axisbelow(True)
        axes.grid(axis="x", alpha=0.3)
        axes.set_title(f"dfs mount relative to {peer}")
        axes.set_xlabel("Speed ratio (above 1x: dfs is faster)")
        chart.savefig(path, metadata={"Date": None, "Creator": None})


def _has_remote_clients(report: Report) -> bool:
    return any(figure.key.subject == DFS for figure in report.figures)


def _peer_name(report: Report) -> str:
    return report.peer or "another file system"


def _ratio(result: Result) -> str:
    return ratio_cell(result.ratios)


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.report.page", description="Render the page from saved results."
    )
    parser.add_argument("report", type=Path, help="the JSON file of a run with --page")
    parser.add_argument("page", type=Path, help="the Markdown file to write")
    given = parser.parse_args(arguments)
    try:
        report = Report.load(given.report)
        if missing := sorted(set(asdict(Sizes())) - set(report.options)):
            sys.exit(f"{given.report} lacks the options {', '.join(missing)}; run `make performance` again")
        write(report, given.page)
    except (OSError, ValueError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(sys.argv[1:])
