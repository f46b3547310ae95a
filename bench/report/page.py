"""Renders the library sections of the performance page from a benchmark report, and keeps its other sections.

`make performance` measures and renders. `python -m bench.report.page REPORT.json PAGE.md` renders a saved report again,
and the same report always gives the same bytes.

All processes share the CPUs and one disk, so the figures do not show scaling across machines. Each round runs every job
on all sides, one right after the other, and warm-up rounds are discarded. The times exclude the start-up of Python. A
`3x` baseline makes its three copies sequentially. The memory per file is resident memory.
"""

import argparse
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.groups import CHUNK_SERVERS, MASTERS
from bench.harness.aims import COLOCATED, DFS
from bench.harness.figures import Figure, Key, Report
from bench.harness.network import Network
from bench.harness.rounds import Sizes
from bench.report import mount_section
from bench.report.markdown import HAND_WRITTEN, S3_SECTION, median_cell, paragraph, rate_cell, ratio_cell, table
from bench.report.table import origin
from bench.workloads import trees
from dfs.config import MIB

GROUPS: Final = ("bulk", "tree", "calls")  # the groups that contain the page's workloads
INTRODUCTION: Final = (
    "In every benchmark, the servers and clients share one machine, and repeated reads come from the page cache. "
    "Ratios are computed per round; above 1, dfs is faster. Rates for several clients are totals. The docstrings in "
    "bench/ have the detailed methods, and [Reliability](reliability.md) has the duration of a failover."
)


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
    return frozenset(
        Key(row.workload, subject, row.clients)
        for row in (*library_rows(asdict(sizes)), *hidden)
        for subject in (own, row.baseline)
        if subject
    )


def results(report: Report, rows: Sequence[Row]) -> list[Result]:
    """Return the results of the rows that were measured."""
    subject = DFS if _has_remote_clients(report) else COLOCATED
    return [
        Result(row, own, report.figure(Key(row.workload, row.baseline, row.clients)))
        for row in rows
        if (own := report.figure(Key(row.workload, subject, row.clients))) is not None
    ]


def write(report: Report, path: Path) -> None:
    """Write the page. An existing page keeps its Mount and S3 sections and its hand-written sections."""
    old = path.read_text(encoding="utf-8") if path.exists() else ""
    _, marker, sections = old.partition(S3_SECTION if S3_SECTION in old else HAND_WRITTEN)
    kept = f"\n{marker}{sections}" if marker else ""
    path.write_text(page(report, mount_section.split(old)[1]) + kept, encoding="utf-8")


def page(report: Report, mount: str = "") -> str:
    """Return the page as Markdown. `mount` is the text of its Mount section."""
    library = [*_library_section(report), *_memory_section(report)]
    blocks = ["# Performance", paragraph(INTRODUCTION), mount, *library]
    return "\n\n".join(filter(None, blocks)) + "\n"


def _library_section(report: Report) -> list[str]:
    cells = [
        (
            result.row.label,
            rate_cell(result.own) if report.is_noisy and not result.ratios else median_cell(result.own),
            f"{result.row.baseline}: {median_cell(result.baseline)}" if result.baseline else "",
            ratio_cell(result.ratios),
        )
        for result in results(report, library_rows(report.options))
    ]
    reads = "use TCP" if _has_remote_clients(report) else "read the replica files directly"
    return [
        "## Client library",
        paragraph(
            "The library and the `dfs` command do not use FUSE. A `3x` baseline makes three local copies, to write as "
            "much as three replicas."
        ),
        table(("Operation", "dfs", "Local disk", "Ratio (range)"), cells),
        paragraph(
            f"The cluster has {MASTERS} masters and {CHUNK_SERVERS} chunk servers with TLS, and the clients {reads}. "
            f"{origin(report)} To reproduce them, run as root:"
        ),
        "```sh\nmake performance\n```",
    ]


def _memory_section(report: Report) -> list[str]:
    if not report.memory_per_file:
        return []
    return [
        "## Memory per file",
        paragraph(
            f"Each master holds all metadata in memory, and uses **{report.memory_per_file:,.0f} bytes per file**. The "
            f"same run measured this with {report.options['master_files']:,} files of one chunk and three replicas."
        ),
    ]


def _has_remote_clients(report: Report) -> bool:
    return any(figure.key.subject == DFS for figure in report.figures)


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
