"""The verbs `undelete`, `trash` and `expunge`."""

from __future__ import annotations

from typing import Any

import click

from dfs import paths
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Subverbs, Verb, human_option, json_option, pass_cli, verb
from dfs.cli.operands import REMOTE
from dfs.cli.quantities import Count
from dfs.errors import DfsError, NotFound
from dfs.formatting import shell_quote
from dfs.net.parts import TrashEntry


@verb("undelete")
@click.argument("typed_paths", nargs=-1, type=REMOTE, metavar="PATHS...")
@click.option("--id", "trash_id", type=Count(1), metavar="N", help="This entry of `dfs trash ls`, not the newest one.")
@json_option
@pass_cli
def undelete_verb(cli: Cli, typed_paths: tuple[str, ...], trash_id: int | None, as_json: bool) -> None:
    """Bring back what was last deleted from PATHS, to the same place."""
    if not typed_paths:
        raise click.UsageError("name what was deleted by its path, as `dfs trash` lists it")
    if trash_id is not None and len(typed_paths) > 1:
        raise click.UsageError("--id names one entry; give one path with it")
    failures = cli.failures()
    restored: list[dict[str, Any]] = []
    for typed in typed_paths:
        with failures.catch():
            path = cli.resolve(typed)
            try:
                status = cli.client.undelete(path, trash_id=trash_id or 0)
            except NotFound as error:
                above = [entry.path for entry in cli.client.list_trash() if entry.path != path]
                above = [directory for directory in above if paths.is_below(path, directory)]
                hint = "`dfs trash` lists what is there"
                if above:
                    hint = f"`dfs undelete {shell_quote(above[-1])}` brings back the directory that it was in"
                raise NotFound(f"{error}; {hint}") from error
            restored.append(output.file_json(status, status.path))
            if not as_json:
                output.line(f"restored {output.display(status.path)}")
    if as_json:
        output.print_json(restored)
    failures.finish()


@click.group("trash", cls=Subverbs, default="ls")
def trash_verb() -> None:
    """List or empty the trash. Entries expire by themselves (trash_keep in cluster.ini)."""


@trash_verb.command("ls", cls=Verb)
@click.argument("path", required=False, type=REMOTE)
@human_option
@json_option
@pass_cli
def trash_ls(cli: Cli, path: str | None, human: bool, as_json: bool) -> None:
    """List what is in the trash, oldest first; with PATH only what was deleted from there or below, or with it."""
    root = cli.resolve(path) if path is not None else "/"
    entries = (
        entry
        for entry in cli.client.list_trash()
        if paths.is_below(entry.path, root) or paths.is_below(root, entry.path)
    )
    if as_json:
        output.print_json_array(map(_entry_json, entries))
        return
    rows = [
        (
            str(entry.trash_id),
            output.local_time(entry.deleted_ms),
            output.local_time(entry.expires_ms),
            entry.kind.name.lower(),
            output.size_column(entry.size, human=human),
            output.display(entry.path),
        )
        for entry in entries
    ]
    if rows:
        output.lines(output.table([("ID", "DELETED", "EXPIRES", "TYPE", "SIZE", "PATH"), *rows], right=(0, 4)))
    else:
        output.line("the trash is empty" if root == "/" else f"nothing from {output.display(root)} is in the trash")


def _entry_json(entry: TrashEntry) -> dict[str, Any]:
    times = {"deleted": output.utc_time(entry.deleted_ms), "expires": output.utc_time(entry.expires_ms)}
    return {
        **output.fields(entry, "trash_id path size deleted_ms expires_ms"),
        "type": entry.kind.name.lower(),
        **times,
    }


@trash_verb.command("empty", cls=Verb)
@click.argument("trash_ids", nargs=-1, type=Count(1))
@json_option
@pass_cli
def trash_empty(cli: Cli, trash_ids: tuple[int, ...], as_json: bool) -> None:
    """Release the entries TRASH_IDS of `dfs trash ls`, or all; there is no way back."""
    _empty(cli, trash_ids, as_json)


@verb("expunge")
@click.argument("trash_ids", nargs=-1, type=Count(1))
@json_option
@pass_cli
def expunge_verb(cli: Cli, trash_ids: tuple[int, ...], as_json: bool) -> None:
    """Release everything in the trash (or the entries TRASH_IDS); there is no way back."""
    _empty(cli, trash_ids, as_json)


def _empty(cli: Cli, trash_ids: tuple[int, ...], as_json: bool) -> None:
    failures = cli.failures()
    count = size = 0
    for trash_id in trash_ids or (0,):
        with failures.catch():
            reply = cli.client.empty_trash(trash_id)
            count, size = count + reply.entry_count, size + reply.size
    if as_json:
        output.print_json({"entry_count": count, "size": size})
    elif count or not failures.count:
        entries = output.count_text(count, "trash entry", "trash entries")
        output.line(f"released {entries}, {output.size_text(size)}{grace_text(cli) if size else ''}")
    failures.finish()


def grace_text(cli: Cli) -> str:
    """Return `, off the disks in about 10m00s`, since readers may still be at work; "" when the leader says nothing."""
    try:
        grace_s = cli.client.inspection.report().rules.garbage_grace_s
    except DfsError:
        return ""  # the deletion itself has succeeded: no reason to fail
    return f", off the disks in about {output.duration_text(grace_s)}" if grace_s else ", off the disks at once"
