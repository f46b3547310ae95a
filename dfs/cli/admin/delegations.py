"""The command `admin delegations`."""

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli


@click.command("delegations", cls=Command)
@json_option
@pass_cli
def admin_delegations(cli: Cli, as_json: bool) -> None:
    """List the directories that are delegated to mounts with close=async.

    STATE is "active", "recalled" (the mount is asked to write back its changes), or "revoked" (it did not respond,
    blocks nobody, and may still have unsent changes). CHANGED is the time of the mount's last grant or stored change.
    """
    entries = cli.client.admin.delegations()
    if cli.wants_json(as_json):
        shown = "state directories address key changed_ms"
        output.print_json_array({"id": one.delegate.hex(), **output.fields(one, shown)} for one in entries)
    elif entries:
        rows = [
            (output.display(path), one.state, one.address or "-", one.key or "-", output.local_time(one.changed_ms))
            for one in entries
            for path in one.directories or ("-",)
        ]
        output.lines(output.keyed_table([("DIRECTORY", "STATE", "CLIENT", "KEY", "CHANGED"), *rows]))
    else:
        output.message("no directory is delegated")
