"""Renders the S3 section of the performance page from a report of `python -m bench s3`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from bench.groups import CHUNK_SERVERS, MASTERS
from bench.harness.aims import DFS
from bench.harness.figures import Figure, Report
from bench.report.markdown import HAND_WRITTEN, S3_SECTION, bullet_list, paragraph, rate_cell, ratio_cell, table
from bench.report.table import machine_line
from bench.workloads.s3 import STORED_MAX, WARM_UP_GETS
from dfs.config import MIB

GATEWAY_OPTIONS: Final = ("--no-request-log",)  # MinIO and SeaweedFS log no requests by default


def write(report: Report, path: Path) -> None:
    """Replace or insert the section, which ends where the hand-written part of the page begins."""
    report.require_quiet()
    generated, marker, hand_written = path.read_text(encoding="utf-8").partition(HAND_WRITTEN)
    before = generated.partition(S3_SECTION)[0].rstrip("\n")
    after = f"\n{marker}{hand_written}" if marker else ""
    path.write_text(f"{before}\n\n{S3_SECTION}\n\n{section(report)}\n{after}", encoding="utf-8")


def section(report: Report) -> str:
    summary = (
        "The [S3 gateway](s3.md) and the other servers run with their clients on one machine: "
        f"{machine_line(report.machine)}. Each cell shows the median of {report.options['rounds']} rounds, with the "
        "minimum and maximum in parentheses. Rates for several clients are totals. The ratio compares dfs with the "
        "peer that has the highest median in that row; above 1, dfs is faster."
    )
    method = (
        (
            f"dfs: {MASTERS} masters, {CHUNK_SERVERS} chunk servers and 3 replicas. Data and metadata are fsynced "
            f"before a PUT is acknowledged. The gateway runs with `{' '.join(GATEWAY_OPTIONS)}` and otherwise default "
            "options, so it reads large objects directly from the replica files on its machine."
        ),
        *report.peer_note.splitlines(),
        (
            "Each client is a process with one persistent connection. It sends presigned requests with unsigned "
            "payloads, and a PUT is always a single request. All objects differ, and every byte and key that is read "
            "is verified."
        ),
        (
            f"A measurement starts requests for {report.options['seconds']:g} s and waits for them to finish. PUTs "
            f"stop earlier after {STORED_MAX // MIB} MiB, but each client stores at least one object. GETs read the "
            f"objects of the same round repeatedly, after {WARM_UP_GETS} untimed ones, from the page cache."
        ),
        (
            "In each round, the servers take turns on every row, and dirty pages are flushed before each turn. The "
            "ratio is computed per round."
        ),
        f"Measured on {report.when[:10]} at commit {report.commit}.",
    )
    blocks = (
        "## S3",
        paragraph(summary),
        results_table(report),
        bullet_list(method),
        "To reproduce this section, [start the peers](#s3-peers) and run on an idle machine:",
        "```sh\npython -m bench s3 --peers peers.toml --page docs/reference/performance.md\n```",
    )
    return "\n\n".join(blocks)


def results_table(report: Report) -> str:
    """Return one row for each workload and number of clients, and one column for each server."""
    peers = list(dict.fromkeys(figure.key.subject for figure in report.figures if figure.key.subject != DFS))
    rows: dict[tuple[str, int], dict[str, Figure]] = {}
    for figure in report.figures:
        rows.setdefault((figure.key.workload, figure.key.clients), {})[figure.key.subject] = figure
    cells = []
    for (workload, clients), figures in rows.items():
        row = [workload, str(clients), *(rate_cell(figures[name]) for name in (DFS, *peers))]
        if peers:
            fastest = max((figures[name] for name in peers), key=lambda figure: figure.median)
            row.append(
                ratio_cell([own / peer for own, peer in zip(figures[DFS].samples, fastest.samples, strict=True)])
            )
        cells.append(row)
    return table(["Request", "Clients", DFS, *peers, *(["Ratio"] if peers else [])], cells)
