"""The `explain` command: describe the storage state of a path. `explanation.py` generates the text."""

from typing import Any, Final

import click

from dfs import paths
from dfs.cli import exit_codes, output
from dfs.cli.cluster import explanation
from dfs.cli.cluster.fsck import full_path, group_json
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.cli.versions import deleted_below_text, first_readable, history_text, restore_text, without_current
from dfs.client.calls.versions import Version
from dfs.errors import NotADirectory, NotFound
from dfs.health.fsck import ChunkVerdict, Totals, classify_chunk, is_file_healthy
from dfs.net.parts import FileStatus, Kind

TRASHED_KEPT_MAX: Final = 5  # most recent deletions shown for a path
ENDANGERED_MAX: Final = 8  # unhealthy files listed for a directory


@command("explain")
@click.argument("path", type=REMOTE)
@json_option
@pass_cli
def explain_command(cli: Cli, path: str, as_json: bool) -> None:
    """Explain where the data of PATH is stored, what is missing, and when it will be repaired.

    PATH may be a file, a directory or a deleted path. For an earlier version in the trash or in a snapshot, the command
    that restores it is shown. Exits with 3 if PATH neither exists nor is in the trash, even if a snapshot or
    a file version has it.
    """
    full = cli.resolve(path)
    facts = explanation.Facts(cli.client.cluster_status(), cli.client.inspection.report())
    is_live = paths.split_snapshot(full) is None  # nothing is ever deleted from a path in a snapshot
    found = without_current(cli.client, full, cli.client.versions(full, with_trash=is_live))
    chunks = None
    try:
        status = cli.client.stat(full)
    except NotFound, NotADirectory:
        earlier = _earlier(cli, full, found, None)
        state = "deleted" if earlier.trashed else "unknown"
        lines = explanation.explain_absent(full, earlier, facts)
    else:
        state = status.kind.name.lower()
        lines, chunks = _present(cli, status, facts)
        lines += explanation.explain_earlier(full, _earlier(cli, full, found, status), facts)
    if as_json:
        output.print_json({"path": full, "state": state, "text": [text for text in lines if text], "chunks": chunks})
    else:
        output.lines(output.wrap(text, len(text) - len(text.lstrip())) for text in lines)
    if state == "unknown":
        raise click.exceptions.Exit(exit_codes.EXIT_NOT_FOUND)


def _present(cli: Cli, status: FileStatus, facts: explanation.Facts) -> tuple[list[str], list[dict[str, Any]] | None]:
    """Return the explanation of an existing path and, for a file, its chunks as JSON."""
    totals = Totals()
    endangered: list[str] = []
    found: list[tuple[int, int, ChunkVerdict]] = []
    for page in cli.client.inspection.survey(status.path):
        verdicts = [classify_chunk(chunk, page.servers, {}, facts.layout) for chunk in page.chunks]
        totals.add_page(page, verdicts, {})
        for file in page.files:
            if not is_file_healthy(file, verdicts) and len(endangered) < ENDANGERED_MAX:
                endangered.append(full_path(status.path, file))
            if status.kind is Kind.FILE:
                numbered = enumerate(file.extents, len(found))  # holes are not chunks and are not numbered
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
            "erasure": group_json(verdict.group),
        }
        for number, length, verdict in found
    ]
    return explanation.explain_file(status, explanation.group_chunks(found), facts), chunks


def _earlier(cli: Cli, path: str, found: list[Version], status: FileStatus | None) -> explanation.Earlier:
    """Select the versions to describe. Of an existing path, they are its own trash entries and other file contents."""
    trashed = [it for it in found if it.trash_entry and (status is None or it.trash_entry.path == it.path)]
    saved = [it for it in found if it.snapshot and (status is None or status.kind is Kind.FILE)]
    below = deleted_below_text(cli.client, path)

    def restorable(version: Version) -> explanation.Restorable:
        return explanation.Restorable(version, restore_text(cli.client, version))

    kept = "" if paths.split_snapshot(path) else history_text(cli.client, path)
    first = first_readable(cli.client, saved)
    readable = None if first is None else restorable(first)
    return explanation.Earlier([*map(restorable, trashed[:TRASHED_KEPT_MAX])], readable, saved, below, kept)
