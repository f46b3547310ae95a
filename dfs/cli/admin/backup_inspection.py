"""`admin backup --list` and `--verify`, which ask the chunk servers directly and so work without a leader."""

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click

from dfs.admin.local import backup_restore
from dfs.admin.local.backup_rehearsal import BackupRehearsal, rehearse_backup
from dfs.cli import exit_codes, output
from dfs.cli.admin.rehearsal_report import rehearsal_json, rehearsal_lines
from dfs.cli.context import Cli
from dfs.client.filesystem import DfsClient
from dfs.errors import DfsError
from dfs.health.documents import backup_file_json
from dfs.net.messages import KeptBackup
from dfs.net.security.auth import ClusterKey

LEADER_TIMEOUT_S: Final = 3.0  # without a leader, the list lacks only its last column
_CHUNKS_TEXT: Final = {
    "pinned": "yes, its chunks are pinned",
    "complete": "yes, so far",
    "collected": "unlikely, chunks were collected",
    "unknown": "unknown, use --verify",
}
_VERDICT_TEXT: Final = {
    "restorable": "fully restorable",
    "incomplete": "NOT fully restorable",
    "damaged": "NOT restorable",
    "unknown": "NOT known to be fully restorable",
}


def list_backups(cli: Cli, *, as_json: bool) -> None:
    found, _ = _search(cli)
    known = {kept.backup: kept.chunks for kept in _leaders_view(cli)}
    backups = [(it, found.servers_of(it), known.get(it, "unknown")) for it in found.backups]
    if as_json:
        output.print_json([{**backup_file_json(it, names), "chunks": chunks} for it, names, chunks in backups])
        return
    rows = [
        (
            it.id,
            output.utc_time(it.taken_ms),
            output.human_size(it.size),
            ", ".join(names),
            _CHUNKS_TEXT.get(chunks, ""),
        )
        for it, names, chunks in backups
    ]
    output.lines(output.keyed_table([("ID", "TAKEN", "SIZE", "CHUNK SERVERS", "FULLY RESTORABLE"), *rows], right=(2,)))


def verify_backups(cli: Cli, backup_id: str | None, *, is_all: bool, as_json: bool) -> None:
    """Rehearse a restore of one or all backups, and exit with 1 unless all of them are fully restorable."""
    found, key = _search(cli)
    if not found.backups or backup_id is not None:
        backups = [backup_restore.choose(found, backup_id)]  # raises NotFound
    else:
        backups = found.backups if is_all else found.backups[:1]
    results = []
    for backup in backups:
        results.append(rehearse_backup(found, backup, cli.cluster_config(), key, Path(tempfile.gettempdir())))
        if not as_json:
            output.messages(_result_lines(results[-1]))
    if as_json:
        output.print_json([_result_json(result) for result in results])
    if any(result.verdict != "restorable" for result in results):
        raise click.exceptions.Exit(exit_codes.EXIT_FAILED)


def _search(cli: Cli) -> tuple[backup_restore.Search, ClusterKey]:
    config = cli.cluster_config()
    key = ClusterKey.load(config.secret_file, config.name)
    found = backup_restore.search(config, key)
    for name, reason in found.unreachable.items():
        text = f"chunk server {name} was not searched for backups: {output.escape_controls(reason)}"
        output.notice(f"dfs: {cli.command}: {text}")
    return found, key


def _leaders_view(cli: Cli) -> tuple[KeptBackup, ...]:
    try:
        with DfsClient(cli.access()[0], timeout_s=cli.timeout_s or LEADER_TIMEOUT_S) as client:
            return client.cluster_status().backup.kept
    except DfsError as error:
        output.notice(f"dfs: {cli.command}: no leader answered: {output.escape_controls(error.message)}")
        return ()


def _result_json(result: BackupRehearsal) -> dict[str, Any]:
    return {
        **output.fields(result.backup, "id taken_ms size"),
        "verdict": result.verdict,
        "copies": dict(result.copies),
        "files": None if result.files is None else rehearsal_json(result.files),
        "error": result.error or None,
    }


def _result_lines(result: BackupRehearsal) -> Iterator[str]:
    backup = result.backup
    yield f"backup {backup.id} of {output.utc_time(backup.taken_ms)}: {_VERDICT_TEXT[result.verdict]}"
    yield "  copies: " + ", ".join(f"{name} {state}" for name, state in result.copies.items())
    details = [output.escape_controls(result.error)] if result.files is None else rehearsal_lines(result.files)
    yield from (f"  {text}" for text in details)
