"""The `snapshot` command. Other commands read a snapshot's contents under DIRECTORY/.snapshot/NAME."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

import click

from dfs.cli import output, versions
from dfs.cli.context import Cli
from dfs.cli.exit_codes import report
from dfs.cli.files.mirrors import mirrors_command
from dfs.cli.files.pull import promote_command, pull_command
from dfs.cli.files.schedule import schedule_command
from dfs.cli.group import Command, SubcommandGroup, human_option, json_option, pass_cli
from dfs.cli.operands import REMOTE, entry_name
from dfs.cli.progress import waiting_printer
from dfs.client.api.snapshots import BEFORE_RESTORE, Change, ChangeKind, name_for_now
from dfs.client.versioning.documents import saved_version_json
from dfs.documents import snapshot_json
from dfs.errors import AccessDenied, LinkLoop, NotADirectory, NotFound
from dfs.net.messages import ChangedRange, SnapshotSpace
from dfs.net.parts import Kind, SnapshotStatus
from dfs.paths import ROOT, from_local, is_below, join, normalise
from dfs.rules.formatting import shell_quote

_SIGNS: Final = {ChangeKind.CREATED: "+", ChangeKind.DELETED: "-", ChangeKind.MODIFIED: "M", ChangeKind.RENAMED: "R"}


@click.group("snapshot", cls=SubcommandGroup, default="ls")
def snapshot_command() -> None:
    """Create, schedule, list, measure, compare, restore and mirror directory snapshots.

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
    output.message(f"created {path} ({files}, {output.size_text(made.size)}, shared with the directory)")


@snapshot_command.command("ls", cls=Command)
@click.argument("directory", required=False, type=REMOTE)
@click.option(
    "--versions",
    "as_versions",
    is_flag=True,
    help="List the versions of any path, even a deleted one, in the trash and in all snapshots above it.",
)
@human_option
@json_option
@pass_cli
def snapshot_ls(cli: Cli, directory: str | None, as_versions: bool, human: bool, as_json: bool) -> None:
    """List the snapshots of DIRECTORY (default: /) and its subdirectories.

    SIZE includes shared data; `dfs snapshot du` shows the space that each snapshot holds. To find a path in the
    snapshots of its ancestors, use `dfs versions ls`.
    """
    path = cli.resolve(directory) if directory is not None else cli.top
    if as_versions:
        _print_versions(cli, path, human, as_json)
        return
    try:
        if as_json:
            output.print_json_array(map(snapshot_json, cli.client.snapshots.list(path)))
            return
        rows = [_snapshot_row(it, (it.size,), human) for it in cli.client.snapshots.list(path)]
    except (NotFound, NotADirectory) as error:
        raise type(error)(f"{error}{versions.recovery_hint(cli.client, path)}") from error
    found = () if directory is None or path == ROOT else cli.client.versions(path, with_trash=False)
    above = next((it.snapshot for it in found if it.snapshot and it.snapshot.directory != it.path), None)
    if rows:
        output.lines(output.table([("CREATED", "FILES", "SIZE", "DIRECTORY", "NAME"), *rows], right=(1, 2)))
    elif above is not None:
        _print_versions(cli, path, human, as_json)
        return
    else:
        output.message("there are no snapshots")
    if above is not None:
        listing = f"`{versions.list_command(path)}` lists all versions"
        report(cli.command, f"{output.display(path)} is in {versions.snapshot_text(above)}; {listing}")


def _snapshot_row(snapshot: SnapshotStatus, sizes: Iterable[int], human: bool) -> tuple[str, ...]:
    return (
        output.exact_time(snapshot.created_ms),
        str(snapshot.file_count),
        *(output.size_column(size, human=human) for size in sizes),
        output.display(snapshot.directory),
        output.display(snapshot.name),
    )


def _print_versions(cli: Cli, path: str, human: bool, as_json: bool) -> None:
    if as_json:
        output.print_json_array(map(saved_version_json, cli.client.versions(path)))
        return
    if kept := versions.history_text(cli.client, path):
        report(cli.command, kept)
    found, below = list(cli.client.versions(path)), versions.deleted_below_text(cli.client, path)
    if below:
        report(cli.command, f"{output.display(path)} does not exist; {below}")
    if found:
        output.lines(versions.version_table(found, human=human))
        earlier = [] if below else versions.without_current(cli.client, path, found)
        if (first := versions.first_readable(cli.client, earlier)) is not None:
            which = "earlier" if first is earlier[0] else "readable"
            report(cli.command, f"the newest {which} version: {versions.restore_text(cli.client, first)}")
        elif earlier:
            report(cli.command, "no earlier version is fully readable at present")
    elif not below:
        output.message(f"{output.display(path)} is not in the trash; {versions.no_snapshot_text(cli.client)}")


@snapshot_command.command("du", cls=Command)
@click.argument("directory", required=False, type=REMOTE)
@human_option
@json_option
@pass_cli
def snapshot_du(cli: Cli, directory: str | None, human: bool, as_json: bool) -> None:
    """Show the space that the snapshots of DIRECTORY (default: /) and its subdirectories hold.

    EXCLUSIVE is the data that only this snapshot has. FREES is the space that removing it releases directly; the rest
    is freed when its chunks are rewritten. SHARED data is freed when every snapshot that has it is removed. Sizes
    include replicas, and omit data that live files or the trash also use.
    """
    root = cli.client.realpath(cli.resolve(directory)) if directory is not None else ROOT
    space = cli.client.snapshots.space(progress=waiting_printer(as_json=as_json))
    found = [it for it in space.entries if is_below(it.snapshot.directory, root)]
    found.sort(key=lambda it: (it.snapshot.directory, it.snapshot.created_ms))
    if as_json:
        sizes = "exclusive_stored_size freed_stored_size shared_stored_size"
        entries = [{**snapshot_json(it.snapshot), **output.fields(it, sizes)} for it in found]
        totals = output.fields(space, "stored_size shared_stored_size trash_stored_size")
        output.print_json({"snapshots": entries, **totals})
        return
    header = "CREATED", "FILES", "EXCLUSIVE", "FREES", "SHARED", "DIRECTORY", "NAME"
    rows = [
        _snapshot_row(it.snapshot, (it.exclusive_stored_size, it.freed_stored_size, it.shared_stored_size), human)
        for it in found
    ]
    if rows:
        output.lines([*output.table([header, *rows], right=(1, 2, 3, 4)), ""])
    elif space.entries:
        output.message(f"there are no snapshots at or below {output.display(root)}")
    output.messages(_space_lines(space) if space.entries else ["there are no snapshots"])


def _space_lines(space: SnapshotSpace) -> Iterator[str]:
    total, shared = space.stored_size, space.shared_stored_size
    yield (
        f"In the whole cluster, {output.size_text(total)} with replicas is used only by snapshots: "
        f"{output.size_text(total - shared)} by one each (EXCLUSIVE), and {output.size_text(shared)} by several "
        "together (SHARED)."
    )
    yield "Removing one snapshot frees FREES; the rest of its EXCLUSIVE is freed only if its chunks are rewritten."
    if space.trash_stored_size:
        size = output.size_text(space.trash_stored_size)
        yield f"Snapshots also hold {size} of deleted files, which emptying the trash does not free."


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
        ranges = ranges_of(change) or ()
        output.lines(f"     {it.length} bytes at {it.offset}{' (hole)' if it.is_hole else ''}" for it in ranges)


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
@click.option("--no-safety", is_flag=True, help="Do not snapshot the current state; what no snapshot has is lost.")
@pass_cli
def snapshot_restore(cli: Cli, directory: str, name: str, inner: str | None, no_safety: bool) -> None:
    """Restore DIRECTORY, or only PATH in it, from snapshot NAME, atomically.

    PATH is relative to DIRECTORY, or an absolute path below it. The current state of DIRECTORY is first saved in a new
    snapshot, so the restore can be undone. This needs the cluster secret; with an access key, use `dfs cp -a`.
    """
    path = cli.resolve(directory)
    safety_name = "" if no_safety else name_for_now(BEFORE_RESTORE)
    inner = _relative(cli, path, name, inner or "")
    try:
        status = cli.client.snapshots.restore(path, name, inner, safety_name=safety_name)
    except AccessDenied as error:
        if not cli.client.access.uses_key:
            raise
        source = shell_quote(f"{cli.client.snapshots.path(path, name)}/{inner.lstrip('/')}".rstrip("/"))
        raise AccessDenied(f"{error.message}; restore a copy with `dfs cp -a {source} TARGET`") from error
    kept = f"; the previous state is in snapshot {output.display(safety_name)}" if safety_name else ""
    output.message(f"restored {output.display(status.path)} from snapshot {output.display(name)}{kept}")


def _relative(cli: Cli, directory: str, name: str, inner: str) -> str:
    """Make an absolute path below `directory` relative. If the snapshot has `inner` as it is, the slash is ignored."""
    if not inner.startswith("/") or (inner := normalise(inner)) == "/":
        return inner
    try:
        cli.client.lstat(cli.client.snapshots.path(directory, name) + inner)
    except NotFound, NotADirectory, LinkLoop:
        for above in (directory, cli.client.realpath(directory)):
            if is_below(inner, above):
                return inner.removeprefix(above)
    return inner


@snapshot_command.command("rm", cls=Command)
@click.argument("directory", type=REMOTE)
@click.argument("names", type=entry_name, nargs=-1, required=True)
@pass_cli
def snapshot_rm(cli: Cli, directory: str, names: tuple[str, ...]) -> None:
    """Permanently delete the snapshots NAMES of DIRECTORY and release data that only they reference.

    `dfs snapshot du` shows beforehand how much space that frees.
    """
    path = cli.resolve(directory)
    for name in names:
        with cli.failures.catch():
            removed = cli.client.snapshots.remove(path, name)
            output.message(f"removed {output.display(cli.client.snapshots.path(removed.directory, removed.name))}")
