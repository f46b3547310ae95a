"""The `snapshot` command. Other commands read a snapshot's contents under DIRECTORY/.snapshot/NAME."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.files.mirrors import mirrors_command
from dfs.cli.files.pull import promote_command, pull_command
from dfs.cli.files.schedule import schedule_command
from dfs.cli.group import Command, SubcommandGroup, human_option, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.client.snapshots import Change, ChangeKind, name_for_now
from dfs.documents import snapshot_json
from dfs.net.messages import ChangedRange
from dfs.net.parts import Kind
from dfs.paths import from_local, join

_SIGNS: Final = {ChangeKind.CREATED: "+", ChangeKind.DELETED: "-", ChangeKind.MODIFIED: "M", ChangeKind.RENAMED: "R"}


@click.group("snapshot", cls=SubcommandGroup, default="ls")
def snapshot_command() -> None:
    """Create, schedule, list, compare, restore and mirror directory snapshots.

    A snapshot is created instantly and uses no space until the directory changes. Its contents are available read-only
    under DIRECTORY/.snapshot/NAME.
    """


snapshot_command.add_command(schedule_command)
snapshot_command.add_command(pull_command)
snapshot_command.add_command(promote_command)
snapshot_command.add_command(mirrors_command)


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
@click.option("--ranges", "with_ranges", is_flag=True, help="Add the changed byte ranges of modified files.")
@click.option("--paths", "as_paths", is_flag=True, help="Print only paths, including the contents of directories.")
@click.option("--existing", is_flag=True, help="With --paths: omit deleted paths.")
@click.option(
    "-0", "--null", "is_raw", is_flag=True, help="With --paths: print them unescaped, each terminated by NUL."
)
@json_option
@pass_cli
def snapshot_diff(
    cli: Cli,
    directory: str,
    old: str,
    new: str | None,
    with_ranges: bool,
    as_paths: bool,
    existing: bool,
    is_raw: bool,
    as_json: bool,
) -> None:
    """Show the changes in DIRECTORY from snapshot OLD to snapshot NEW (default: the current state).

    + created, - deleted, M modified (content or attributes), R renamed. A created or deleted directory is listed
    without its contents.
    """
    if as_paths and with_ranges:
        raise click.UsageError("--paths and --ranges cannot be used together")
    if (existing or is_raw) and not as_paths:
        raise click.UsageError("--existing and -0 need --paths")
    snapshots, directory = cli.client.snapshots, cli.resolve(directory)
    if as_paths:
        _print_paths(snapshots.changed_paths(directory, old, new or "", existing=existing), is_raw, as_json)
        return

    def ranges_of(change: Change) -> list[ChangedRange] | None:
        if not with_ranges or (change.kind, change.entry_kind) != (ChangeKind.MODIFIED, Kind.FILE):
            return None
        before, after = snapshots.path(directory, old), snapshots.path(directory, new) if new else directory
        return list(snapshots.changed_ranges(join(before, change.old_path), join(after, change.path)))

    changes = snapshots.changes(directory, old, new or "")
    if as_json:
        output.print_json_array(_change_json(change, ranges_of(change)) for change in changes)
        return
    for change in changes:
        path = output.display(change.path) + ("/" if change.entry_kind is Kind.DIRECTORY else "")
        source = f"{output.display(change.source)} -> " if change.source else ""
        output.line(f"{_SIGNS[change.kind]}  {source}{path}")
        output.lines(f"     {it.length} bytes at {it.offset}{' (hole)' * it.is_hole}" for it in ranges_of(change) or ())


def _print_paths(found: Iterable[str], is_raw: bool, as_json: bool) -> None:
    if is_raw:
        for path in found:
            output.raw(path)
    elif as_json:
        output.print_json_array(found)
    else:
        output.lines(map(output.display, found))


def _change_json(change: Change, ranges: list[ChangedRange] | None) -> dict[str, Any]:
    kind = change.entry_kind.name.lower()
    more = {} if ranges is None else {"ranges": [output.fields(it, "offset length is_hole") for it in ranges]}
    return {"change": change.kind.value, "path": change.path, "type": kind, "source": change.source or None, **more}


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
