"""Renders the S3 section of the performance page from a report of `python -m bench s3`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.groups import CHUNK_SERVERS, MASTERS
from bench.harness.aims import DFS
from bench.harness.figures import Figure, Report
from bench.harness.s3_servers import GATEWAY_OPTIONS, MINIO_NODES
from bench.report.markdown import HAND_WRITTEN, S3_SECTION, median_cell, paragraph, ratio_cell, table
from bench.report.table import origin

SETUPS: Final = {
    "server": "**One drive.** `dfs server` and `minio server` run with their defaults: one synced copy, and HTTP.",
    "cluster": (
        f"**Clusters.** Both use HTTPS, and TLS between their processes. dfs has {MASTERS} masters, {CHUNK_SERVERS} "
        f"chunk servers and a [gateway](s3.md) with `{' '.join(GATEWAY_OPTIONS)}`. MinIO has {MINIO_NODES} nodes with "
        "2+2 erasure coding, so it syncs 2 bytes where dfs syncs 3."
    ),
}


def write(report: Report, path: Path) -> None:
    """Replace or insert the section, which ends where the hand-written part of the page begins."""
    generated, marker, hand_written = path.read_text(encoding="utf-8").partition(HAND_WRITTEN)
    before = generated.partition(S3_SECTION)[0].rstrip("\n")
    after = f"\n{marker}{hand_written}" if marker else ""
    path.write_text(f"{before}\n\n{S3_SECTION}\n\n{section(report)}\n{after}", encoding="utf-8")


def section(report: Report) -> str:
    blocks = (
        "## S3",
        *results(report),
        paragraph(f"{origin(report)} To reproduce them, run `make programs`, and as root:"),
        "```sh\npython -m bench s3 --page docs/reference/performance.md\n```",
    )
    return "\n\n".join(blocks)


def results(report: Report) -> list[str]:
    """Return the description and the table of each comparison that was measured."""
    blocks = []
    for setup, description in SETUPS.items():
        if figures := [figure for figure in report.figures if figure.group == setup]:
            blocks += [paragraph(description), results_table(figures)]
    return blocks


def results_table(figures: Sequence[Figure]) -> str:
    """Return one row for each workload and number of clients, with the ratio to the fastest peer in that row."""
    peers = list(dict.fromkeys(figure.key.subject for figure in figures if figure.key.subject != DFS))
    rows: dict[tuple[str, int], dict[str, Figure]] = {}
    for figure in figures:
        rows.setdefault((figure.key.workload, figure.key.clients), {})[figure.key.subject] = figure
    cells = []
    for (workload, clients), row in rows.items():
        fastest = max((row[name] for name in peers), key=lambda figure: figure.median)
        ratios = [own / peer for own, peer in zip(row[DFS].samples, fastest.samples, strict=True)]
        cells.append([workload, str(clients), *(median_cell(row[name]) for name in (DFS, *peers)), ratio_cell(ratios)])
    return table(["Request", "Clients", DFS, *peers, "Ratio (range)"], cells)
