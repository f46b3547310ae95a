"""The `snapshot mirrors` command."""

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli
from dfs.cli.mirror_table import mirror_table
from dfs.cli.operands import REMOTE
from dfs.documents import mirror_json
from dfs.paths import join, shown
from dfs.runtime.clock import SYSTEM_CLOCK

UNRECORDED = "see the output of the pull"


@click.command("mirrors", cls=Command)
@click.argument("directory", required=False, type=REMOTE)
@json_option
@pass_cli
def mirrors_command(cli: Cli, directory: str | None, as_json: bool) -> None:
    """List the mirrors at and below DIRECTORY (default: /) with their age.

    AGE is the time since the source took the last snapshot whose pull has finished. A mirror is stale when that
    exceeds MAX AGE, and incomplete during a pull or after an interrupted one. It is partial if its last snapshot lacks
    entries, which are listed. SAVED counts the snapshots with local changes, or with a state that the source has lost.
    """
    mirrors = [*cli.client.snapshots.mirrors(cli.top if directory is None else cli.resolve(directory))]
    now_ms = SYSTEM_CLOCK.wall_ms()
    if as_json:
        output.print_json_array(mirror_json(mirror, now_ms) for mirror in mirrors)
    else:
        output.lines(mirror_table(mirrors, now_ms) if mirrors else ["there are no mirrors"])
        for mirror in mirrors:
            missing = () if mirror.is_promoted else mirror.missing
            output.messages(
                output.escape_controls(f"missing {shown(join(mirror.directory, it.path))}: {it.reason or UNRECORDED}")
                for it in missing
            )
