"""The verb `explain`: the story of a path in words. `dfs.cli.cluster.explanation` has the sentences."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

import click

from dfs import paths
from dfs.cli import exit_codes, output
from dfs.cli.cluster import explanation
from dfs.cli.cluster.fsck import full_path
from dfs.cli.context import Cli
from dfs.cli.group import json_option, pass_cli, verb
from dfs.cli.operands import REMOTE
from dfs.client.fsck import ChunkVerdict, Totals, is_file_healthy, judge_chunk
from dfs.errors import NotADirectory, NotFound
from dfs.net.parts import FileStatus, Kind, TrashEntry

TRASHED_KEPT_MAX: Final = 5  # deletions of one path that are told
ENDANGERED_MAX: Final = 8  # files of a directory that are named


@verb("explain")
@click.argument("path", type=REMOTE)
@json_option
@pass_cli
def explain_verb(cli: Cli, path: str, as_json: bool) -> None:
    """Say in words where the bytes of PATH are, why, what is missing, and what will happen next and when.

    PATH may be a file, a directory, or something that was deleted. Ends with 3 when it is neither there nor in the
    trash.
    """
    full = cli.resolve(path)
    facts = explanation.Facts(cli.client.cluster_status(), cli.client.inspection.report())
    trashed = _trashed(cli, full)
    chunks = None
    try:
        status = cli.client.stat(full)
    except (NotFound, NotADirectory):
        state = "deleted" if trashed else "unknown"
        lines = explanation.explain_absent(full, trashed, facts)
    else:
        state = status.kind.name.lower()
        lines, chunks = _present(cli, status, facts)
        lines += explanation.explain_trash_below(full, trashed, facts)
    if as_json:
        output.print_json({"path": full, "state": state, "text": [text for text in lines if text], "chunks": chunks})
    else:
        output.lines(output.sentence(text, len(text) - len(text.lstrip())) for text in lines)
    if state == "unknown":
        raise click.exceptions.Exit(exit_codes.EXIT_NOT_FOUND)


def _present(cli: Cli, status: FileStatus, facts: explanation.Facts) -> tuple[list[str], list[dict[str, Any]] | None]:
    """Return the story of what exists, and of a file its chunks for JSON."""
    racks = frozenset(server.info.rack for server in facts.servers.values() if server.state != "dead")
    totals = Totals()
    endangered: list[str] = []
    found: list[tuple[int, int, ChunkVerdict]] = []
    for page in cli.client.inspection.survey(status.path):
        verdicts = [judge_chunk(chunk, page.servers, {}, racks) for chunk in page.chunks]
        totals.add_page(page, verdicts, {})
        for file in page.files:
            if not is_file_healthy(file, verdicts) and len(endangered) < ENDANGERED_MAX:
                endangered.append(full_path(status.path, file))
            if status.kind is Kind.FILE:
                numbered = enumerate(file.extents, len(found))  # holes are no chunks, and have no number
                found += [(number, extent.length, verdicts[extent.chunk]) for number, extent in numbered]
    if status.kind is Kind.DIRECTORY:
        return explanation.explain_directory(status, totals, list(dict.fromkeys(endangered)), facts), None
    chunks = [
        {
            "index": number,
            "handle": verdict.chunk.handle.hex(),
            "length": length,
            "goal": verdict.chunk.goal,
            "live": verdict.good_count,
            "problems": [problem.value for problem in verdict.problems],
            "servers": [replica.server.name for replica in verdict.replicas],
        }
        for number, length, verdict in found
    ]
    return explanation.explain_file(status, explanation.group_chunks(found), facts), chunks


def _trashed(cli: Cli, path: str) -> list[TrashEntry]:
    """Return the last deletions of the path or of a directory above it, oldest first."""
    lineage = {path}
    while path != paths.ROOT:
        path = paths.parent(path)
        lineage.add(path)
    return list(deque((entry for entry in cli.client.list_trash() if entry.path in lineage), TRASHED_KEPT_MAX))
