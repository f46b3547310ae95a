"""The verbs `touch` and `setrep`: the attributes of files."""

from __future__ import annotations

import re
import time
from datetime import datetime
from typing import Any, Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import json_option, pass_cli, verb
from dfs.cli.operands import REMOTE, operands
from dfs.errors import DfsError, NotFound
from dfs.net.messages import REPLICATION_MAX
from dfs.net.parts import TIME_MS_MAX

_EPOCH: Final = re.compile(r"@(\d{1,11})(?:\.(\d{1,3}))?")
WAIT_PAUSE_S: Final = 1.0  # between two looks at the replicas


@verb("touch")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-c", "--no-create", is_flag=True, help="Do not make files that do not exist.")
@click.option("-d", "--date", metavar="TIME", help="ISO 8601 (local time unless it has a zone) or @SECONDS; not now.")
@click.option("-m", "-a", is_flag=True, expose_value=False, hidden=True, help="There is one time only.")
@pass_cli
def touch_verb(cli: Cli, paths: tuple[str, ...], no_create: bool, date: str | None) -> None:
    """Set the modification time of PATHS; missing files are made, empty."""
    mtime_ms = _parse_time(date) if date is not None else 0
    failures = cli.failures()
    for typed in paths:
        with failures.catch():
            try:
                is_old = no_create or typed.endswith("/")  # no file gets the name of a directory
                cli.client.touch(cli.resolve(typed), mtime_ms=mtime_ms, no_create=is_old)
            except NotFound:
                if not no_create:
                    raise
    failures.finish()


def _parse_time(text: str) -> int:
    """Return milliseconds since 1970."""
    if match := _EPOCH.fullmatch(text):
        time_ms = int(match[1]) * 1000 + int((match[2] or "0").ljust(3, "0"))
    else:
        try:
            time_ms = round(datetime.fromisoformat(text).astimezone().timestamp() * 1000)
        except (ValueError, OverflowError, OSError):
            ways = "write 2025-01-31, 2025-01-31T12:30, or @1738326600"
            raise click.BadParameter(f"{text!r} is not a time; {ways}") from None
    if not 0 < time_ms <= TIME_MS_MAX:
        raise click.BadParameter(f"the time {text!r} is not between 1970 and 9999")
    return time_ms


@verb("setrep")
@click.argument("replication", type=click.IntRange(1, REPLICATION_MAX))
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-R", "-r", "--recursive", is_flag=True, help="All files below a directory.")
@click.option("-w", "--wait", "waits", is_flag=True, help="Wait until the replicas are there.")
@json_option
@pass_cli
def setrep_verb(
    cli: Cli, replication: int, paths: tuple[str, ...], recursive: bool, waits: bool, as_json: bool
) -> None:
    """Set how many replicas the files PATHS shall have; copies are made or trimmed in the background.

    Small files that were stored together share chunks, as do copies. A chunk gets the highest replication of its files.
    """
    failures = cli.failures()
    changed: list[dict[str, Any]] = []
    warn_of_replication(cli, replication)
    for operand in operands(cli, paths, failures):
        with failures.catch():
            count = cli.client.set_replication(operand.path, replication, recursive=recursive)
            changed.append({"path": operand.path, "replication": replication, "file_count": count})
            if not as_json:
                output.line(f"{operand.shown}: {output.count_text(count, 'file')} set to replication {replication}")
    for one in changed if waits else ():
        with failures.catch():
            while not _has_replicas(cli, str(one["path"])):
                time.sleep(WAIT_PAUSE_S)
    if as_json:
        output.print_json(changed)
    failures.finish()


def _has_replicas(cli: Cli, path: str) -> bool:
    """Whether all chunks at and below a path have as many live replicas as they should, or are with the masters."""
    return all(
        chunk.is_inline or sum(page.servers[index].is_alive for index in chunk.replicas) >= chunk.goal
        for page in cli.client.inspection.survey(path)
        for chunk in page.chunks
    )


def warn_of_replication(cli: Cli, replication: int | None) -> None:
    """Warn on stderr when files will stay under-replicated; a cluster that does not say is no reason to fail."""
    if replication is None or replication < 2:
        return
    try:
        count = sum(server.state != "dead" for server in cli.client.cluster_status().servers)
    except DfsError:
        return
    if count < replication:
        wanted = output.count_text(replication, "replica is", "replicas are")
        there = f"there {'is' if count == 1 else 'are'} {output.count_text(count, 'chunk server')}"
        why = "these files are under-replicated until there are more, as are files that share chunks with them"
        click.echo(f"dfs: {cli.verb}: warning: {wanted} wanted and {there}: {why}", err=True)
