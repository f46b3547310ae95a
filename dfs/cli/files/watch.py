"""The command `watch`: print the files that change in a directory."""

import sys

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import describe, report
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.operands import RemotePath
from dfs.cli.quantities import Duration
from dfs.client.watch.table import WatchEvent
from dfs.documents import Json
from dfs.errors import DfsError


@command("watch")
@click.argument("directory", type=RemotePath(directories_only=True))
@click.option("--initial", is_flag=True, help="First report the existing files.")
@click.option(
    "--settle", "settle_s", type=Duration(), default=0.0, help="Wait until a file has not changed for DURATION."
)
@click.option("-0", "--null", "is_raw", is_flag=True, help="Print each event and unescaped path terminated by NUL.")
@json_option
@pass_cli
def watch_command(cli: Cli, directory: str, initial: bool, settle_s: float, is_raw: bool, as_json: bool) -> None:
    """Print `changed PATH` or `removed PATH` for the files below DIRECTORY, until interrupted.

    The last event for each path eventually matches the file. Intermediate states may be skipped.
    """

    def warn(error: DfsError) -> None:
        report(cli.command, f"warning: events are delayed until the cluster answers: {describe(error)}")

    for event in cli.namespace.watch(cli.resolve(directory), initial=initial, settle_s=settle_s, on_outage=warn):
        if is_raw:
            output.raw(event.kind)
            output.raw(event.path)
        elif as_json:
            sys.stdout.write(output.json_text(_event_json(event)) + "\n")
        else:
            output.line(f"{event.kind} {output.display(event.path)}")
        sys.stdout.flush()


def _event_json(event: WatchEvent) -> Json:
    document: Json = {"event": event.kind, "path": event.path}
    if event.kind == "changed":
        document |= {"size": event.size, "mtime": output.utc_time(event.mtime_ms), "mtime_ms": event.mtime_ms}
    return document
