"""The `touch` and `setrep` commands."""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.operands import REMOTE, operands
from dfs.cli.quantities import parse_time
from dfs.errors import DfsError, NotFound
from dfs.net.messages import REPLICATION_MAX
from dfs.net.parts import Kind
from dfs.paths import ROOT, split_snapshot

WAIT_PAUSE_S: Final = 1.0  # polling interval of `setrep --wait`


@command("touch")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-c", "--no-create", is_flag=True, help="Do not create missing files.")
@click.option(
    "-d",
    "--date",
    metavar="TIME",
    help="Use TIME instead of the current time: ISO 8601 (local time by default) or @SECONDS.",
)
@click.option("-m", "-a", is_flag=True, expose_value=False, hidden=True, help="Ignored.")
@pass_cli
def touch_command(cli: Cli, paths: tuple[str, ...], no_create: bool, date: str | None) -> None:
    """Set the modification time of PATHS, creating empty files if they do not exist."""
    mtime_ms = parse_time(date) if date is not None else 0
    for typed in paths:
        with cli.failures.catch():
            try:
                is_old = no_create or typed.endswith("/")  # a trailing slash denotes a directory: never create a file
                cli.client.touch(cli.resolve(typed), mtime_ms=mtime_ms, no_create=is_old)
                if date is not None and not mtime_ms:  # to `touch`, 0 means the current time
                    cli.client.utime(cli.resolve(typed), ns=(0, 0))
            except NotFound:
                if not no_create:
                    raise


@command("setrep")
@click.argument("replication", type=click.IntRange(1, REPLICATION_MAX))
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-R", "-r", "--recursive", is_flag=True, help="Apply to all files under a directory.")
@click.option("--retained", is_flag=True, help="Only raise factors, also in snapshots and deleted files.")
@click.option("-w", "--wait", "waits", is_flag=True, help="Wait until the replicas have been created.")
@json_option
@pass_cli
def setrep_command(
    cli: Cli, replication: int, paths: tuple[str, ...], recursive: bool, retained: bool, waits: bool, as_json: bool
) -> None:
    """Set the replication factor of PATHS; replicas are added or removed in the background.

    Small files that were uploaded together share chunks, as do copies. A shared chunk uses the highest replication
    factor of its files. A file with the erasure code K+M stays coded up to a replication factor of M+1.

    --retained also covers the snapshots and deleted files under PATHS, and needs the cluster secret. It never lowers a
    factor, and the factor of those files cannot be lowered later. --wait covers deleted files only if the path is /.
    """
    changed: list[dict[str, Any]] = []
    warn_of_replication(cli, replication)
    for operand in operands(cli, paths):
        with cli.failures.catch():
            count = cli.client.set_replication(operand.path, replication, recursive=recursive, retained=retained)
            changed.append({"path": operand.path, "replication": replication, "file_count": count})
            if not as_json:
                factor = f"{replication} or higher" if retained else replication
                output.message(f"{operand.shown}: {output.count_text(count, 'file')} set to replication {factor}")
    for one in changed if waits else ():
        with cli.failures.catch():
            _wait_for_replicas(cli, str(one["path"]), retained=retained)
    if as_json:
        output.print_json(changed)


def _wait_for_replicas(cli: Cli, path: str, *, retained: bool) -> None:
    def wait_until(is_done: Callable[[], bool]) -> None:
        while not is_done():
            time.sleep(WAIT_PAUSE_S)

    wait_until(partial(_has_replicas, cli, path))
    if not retained or split_snapshot(path) is not None:
        return
    if path == ROOT:
        wait_until(partial(_is_all_replicated, cli))
    elif cli.client.stat(path).kind is Kind.DIRECTORY:
        for snapshot in cli.client.snapshots.list(path):
            with suppress(NotFound):  # a schedule has removed it
                wait_until(partial(_has_replicas, cli, cli.client.snapshots.path(snapshot.directory, snapshot.name)))


def _is_all_replicated(cli: Cli) -> bool:
    """Whether no chunk of the cluster lacks a replica, except those that have none to copy."""
    status = cli.client.cluster_status()
    return status.protection.is_current and status.space.under_replicated_live <= status.space.missing


def _has_replicas(cli: Cli, path: str) -> bool:
    """Whether every chunk under `path` survives as many server losses as its replication factor requires."""
    return all(
        chunk.is_inline or sum(page.servers[index].is_alive for index in chunk.replicas) >= chunk.goal
        if chunk.group is None
        else chunk.group.server_losses >= chunk.group.replication - 1
        for page in cli.client.inspection.survey(path)
        for chunk in page.chunks
    )


def warn_of_replication(cli: Cli, replication: int | None) -> None:
    """Warn on stderr if there are too few chunk servers for `replication`; ignore errors from the query."""
    if replication is None or replication < 2:
        return
    try:
        count = sum(server.state != "dead" for server in cli.client.cluster_status().servers)
    except DfsError:
        return
    if count < replication:
        wanted = output.count_text(replication, "replica is", "replicas are")
        there = f"there {'is' if count == 1 else 'are'} {output.count_text(count, 'chunk server')}"
        why = "these files, and files that share chunks with them, stay under-replicated until servers are added"
        if cli.find_key_file() is not None:
            why = "an access key is limited to one replica per server, or to the default replication if that is higher"
        output.notice(f"dfs: {cli.command}: warning: {wanted} requested but {there}: {why}")
