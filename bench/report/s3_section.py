"""Renders the S3 section of the performance page from a report of `python -m bench s3`."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from bench.groups import CHUNK_SERVERS, MASTERS
from bench.harness.aims import DFS
from bench.harness.figures import Figure, Report
from bench.report.markdown import (
    HAND_WRITTEN,
    S3_SECTION,
    bullet_list,
    median_cell,
    paragraph,
    rate_cell,
    ratio_cell,
    table,
)
from bench.report.table import origin

GATEWAY_OPTIONS: Final = ("--no-request-log",)  # MinIO and SeaweedFS log no requests by default


def write(report: Report, path: Path) -> None:
    """Replace or insert the section, which ends where the hand-written part of the page begins."""
    generated, marker, hand_written = path.read_text(encoding="utf-8").partition(HAND_WRITTEN)
    before = generated.partition(S3_SECTION)[0].rstrip("\n")
    after = f"\n{marker}{hand_written}" if marker else ""
    path.write_text(f"{before}\n\n{S3_SECTION}\n\n{section(report)}\n{after}", encoding="utf-8")


def section(report: Report) -> str:
    summary = "The ratio compares the [S3 gateway](s3.md) with the fastest other server in that row."
    servers = (
        (
            f"dfs: {MASTERS} masters, {CHUNK_SERVERS} chunk servers and 3 synced replicas. The gateway runs with "
            f"`{' '.join(GATEWAY_OPTIONS)}`, and reads large objects directly from the replica files on its machine."
        ),
        *report.peer_note.splitlines(),
    )
    has_ratios = any(figure.key.subject != DFS for figure in report.figures)
    blocks = (
        "## S3",
        paragraph(summary),
        results_table(report, rate_cell if report.is_noisy and not has_ratios else median_cell),
        bullet_list(servers),
        paragraph(f"{origin(report)} To reproduce them, start the peers as bench/s3.py describes, and run:"),
        "```sh\npython -m bench s3 --peers peers.toml --page docs/reference/performance.md\n```",
    )
    return "\n\n".join(blocks)


def results_table(report: Report, cell: Callable[[Figure], str] = rate_cell) -> str:
    """Return one row for each workload and number of clients, and one column for each server."""
    peers = list(dict.fromkeys(figure.key.subject for figure in report.figures if figure.key.subject != DFS))
    rows: dict[tuple[str, int], dict[str, Figure]] = {}
    for figure in report.figures:
        rows.setdefault((figure.key.workload, figure.key.clients), {})[figure.key.subject] = figure
    cells = []
    for (workload, clients), figures in rows.items():
        row = [workload, str(clients), *(cell(figures[name]) for name in (DFS, *peers))]
        if peers:
            fastest = max((figures[name] for name in peers), key=lambda figure: figure.median)
            row.append(
                ratio_cell([own / peer for own, peer in zip(figures[DFS].samples, fastest.samples, strict=True)])
            )
        cells.append(row)
    return table(["Request", "Clients", DFS, *peers, *(["Ratio (range)"] if peers else [])], cells)
