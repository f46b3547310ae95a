"""The `admin accept-rollback` command."""

from __future__ import annotations

import click
from msgspec.structs import asdict

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli


@click.command("accept-rollback", cls=Command)
@json_option
@pass_cli
def admin_accept_rollback(cli: Cli, as_json: bool) -> None:
    """Keep the masters' state after it went back in time.

    When a chunk server has seen a newer state than the masters have, for example after their disks were restored from
    a snapshot, no replica is deleted and `dfs status` reports the rollback. If the newer data directories still exist,
    restore them instead of running this command.

    This command resumes garbage collection, so the newer state may afterwards refer to deleted chunks. Chunks that were
    written in the lost period are kept, as after an import.
    """
    rollback = cli.client.admin.accept_rollback()
    if as_json:
        output.print_json({"rollback": None if rollback is None else asdict(rollback)})
    elif rollback is None:
        output.line("nothing to do: no rollback of the masters was detected")
    else:
        lost = output.local_time(rollback.lost_ms)
        output.line(f"accepted the masters' current state instead of the one of {lost}; garbage collection resumes")
