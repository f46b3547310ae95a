"""The `snapshot` command. Other commands read a snapshot's contents under DIRECTORY/.snapshot/NAME."""

from __future__ import annotations

from typing import Any, Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.files.schedule import schedule_command
from dfs.cli.group import Command, SubcommandGroup, human_option, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.client.snapshots import Change, ChangeKind, name_for_now
from dfs.documents import snapshot_json
from dfs.net.parts import Kind
from dfs.paths import from_local

_SIGNS: Final = {ChangeKind.CREATED: "+", ChangeKind.DELETED: "-", ChangeKind.MODIFIED: "M", ChangeKind.RENAMED: "R"}


@click.group("snapshot", cls=SubcommandGroup, default="ls")
def snapshot_command() -> None:
    """Create, schedule, list, compare and restore directory snapshots.

    A snapshot is created instantly and uses no space until the directory changes. Its contents are available read-only
    under DIRECTORY/.snapshot/NAME.
    """


snapshot_command.add_command(schedule_command)


@snapshot_command.command("create", cls=Command)
@click.argument("directory", type=REMOTE)
@click.argument("name", type=from_local, required=False)
@json_option
@pass_cli
def snapshot_create(cli: Cli, directory: str, name: str | None, as_json: bool) -> None:
    """Create a snapshot of DIRECTORY named NAME (default: a timestamp)."""
    made = cli.client.snapshots.create(cli.resolve(directory), name or name_for_now("s"))
    if as_json:
        output.print_json(snapshot_json(made))
        return
    path = output.display(cli.client.snapshots.path(made.directory, made.name))
    files = output.count_text(made.file_count, "file")
    output.line(f"created {path} ({files}, {output.size_text(made.size)}, shared with the directory)")


@snapshot_command.command("ls", cls=Command)
@click.argument("directory", required=False, type=REMOTE)
@human_option
@json_option
@pass_cli
def snapshot_ls(cli: Cli, directory: str | None, human: bool, as_json: bool) -> None:
    """List the snapshots of DIRECTORY (default: /) and its subdirectories."""
    found = cli.client.snapshots.list(cli.resolve(directory) if directory is not None else cli.root)
    if as_json:
        output.print_json_array(map(snapshot_json, found))
        return
    rows = [
        (
            output.local_time(snapshot.created_ms),
            str(snapshot.file_count),
            output.size_column(snapshot.size, human=human),
            output.display(snapshot.directory),
            output.display(snapshot.name),
        )
        for snapshot in found
    ]
    table = output.table([("CREATED", "FILES", "SIZE", "DIRECTORY", "NAME"), *rows], right=(1, 2))
    output.lines(table if rows else ["there are no snapshots"])


@snapshot_command.command("diff", cls=Command)
@click.argument("directory", type=REMOTE)
@click.argument("old", type=from_local)
@click.argument("new", type=from_local, required=False)
@json_option
@pass_cli
def snapshot_diff(cli: Cli, directory: str, old: str, new: str | None, as_json: bool) -> None:
    """Show the changes in DIRECTORY from snapshot OLD to snapshot NEW (default: the current state).

    + created, - deleted, M modified, R renamed. A created or deleted directory is listed without its contents.
    """
    changes = cli.client.snapshots.changes(cli.resolve(directory), old, new or "")
    if as_json:
        output.print_json_array(map(_change_json, changes))
        return
    for change in changes:
        path = output.display(change.path) + ("/" if change.entry_kind is Kind.DIRECTORY else "")
        source = f"{output.display(change.source)} -> " if change.source else ""
        output.line(f"{_SIGNS[change.kind]}  {source}{path}")


def _change_json(change: Change) -> dict[str, Any]:
    kind = change.entry_kind.name.lower()
    return {"change": change.kind.value, "path": change.path, "type": kind, "source": change.source or None}


@snapshot_command.command("restore", cls=Command)
@click.argument("directory", type=REMOTE)
@click.argument("name", type=from_local)
@click.argument("inner", type=from_local, required=False, metavar="[PATH]")
@click.option("--no-safety", is_flag=True, help="Do not snapshot the current state first; it is lost.")
@pass_cli
def snapshot_restore(cli: Cli, directory: str, name: str, inner: str | None, no_safety: bool) -> None:
    """Restore DIRECTORY, or only the relative PATH in it, from snapshot NAME, atomically.

    The current state of DIRECTORY is first saved in a new snapshot, so the restore can be undone.
    """
    path = cli.resolve(directory)
    safety_name = "" if no_safety else name_for_now("before-restore-")
    status = cli.client.snapshots.restore(path, name, inner or "", safety_name=safety_name)
    kept = f"; the previous state is in snapshot {output.display(safety_name)}" if safety_name else ""
    output.line(f"restored {output.display(status.path)} from snapshot {output.display(name)}{kept}")


@snapshot_command.command("rm", cls=Command)
@click.argument("directory", type=REMOTE)
@click.argument("names", type=from_local, nargs=-1, required=True)
@pass_cli
def snapshot_rm(cli: Cli, directory: str, names: tuple[str, ...]) -> None:
    """Permanently delete the snapshots NAMES of DIRECTORY and release data that only they reference."""
    failures = cli.failures()
    path = cli.resolve(directory)
    for name in names:
        with failures.catch():
            removed = cli.client.snapshots.remove(path, name)
            output.line(f"removed {output.display(cli.client.snapshots.path(removed.directory, removed.name))}")
    failures.finish()
