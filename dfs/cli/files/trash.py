"""The commands `undelete`, `trash` and `expunge`."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import click

from dfs import paths
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.files.version_space import roots_below
from dfs.cli.group import Command, SubcommandGroup, command, human_option, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.cli.quantities import Count
from dfs.cli.versions import count_newer_entries, newer_entries_text, recovery_hint
from dfs.documents import trash_entry_json
from dfs.errors import DfsError, NotFound
from dfs.net.parts import TrashEntry
from dfs.rules.formatting import count_text
lazy from dfs.health.checks.chunks import full_text


@command("undelete")
@click.argument("typed_paths", nargs=-1, type=REMOTE, metavar="PATHS...")
@click.option(
    "--id", "trash_id", type=Count(1), metavar="N", help="Restore entry N of `dfs trash ls` instead of the newest."
)
@click.option("--below", is_flag=True, help="Prefer what was deleted below a directory to an older entry of its own.")
@json_option
@pass_cli
def undelete_command(cli: Cli, typed_paths: tuple[str, ...], trash_id: int | None, below: bool, as_json: bool) -> None:
    """Restore the most recently deleted version of PATHS from the trash.

    S3 clients and `rm -r` on a mount delete one file at a time, so the directory has no trash entry of its own. For
    such a directory, or one that exists again, the command restores the files that were deleted below it, however long
    ago, but not those from before its own latest trash entry. It replaces no file. Missing directories return with
    their mode, owner and ACL, but without the settings of a bucket.

    If only a snapshot or a file version has a path, the error gives the command that restores it from there.
    """
    if not typed_paths:
        raise click.UsageError("specify the path to restore, as listed by `dfs trash`")
    if trash_id is not None and len(typed_paths) > 1:
        raise click.UsageError("--id requires exactly one path")
    if trash_id is not None and below:
        raise click.UsageError("--id selects one entry, so it cannot be combined with --below")
    restored: list[dict[str, Any]] = []
    for typed in typed_paths:
        with cli.failures.catch():
            path = cli.resolve(typed)
            entries: list[TrashEntry] = []
            newer_count = 0 if trash_id or below else count_newer_entries(cli.client, path)
            try:
                status = cli.client.undelete(path, trash_id=trash_id or 0, on_entry=entries.append, below=below)
            except NotFound as error:
                raise NotFound(f"{error}{recovery_hint(cli.client, path)}") from error
            restored.append(output.file_json(status, status.path))
            if not as_json:
                output.message(_restored_text(status.path, len(entries)))
            if newer_count and not entries:
                cli.warn_once(newer_entries_text(cli.client, path, newer_count))
    if as_json:
        output.print_json(restored)


def _restored_text(path: str, entry_count: int) -> str:
    if not entry_count:
        return f"restored {output.display(path)}"
    return f"restored {count_text(entry_count, 'entry', 'entries')} below {output.display(path)}"


@click.group("trash", cls=SubcommandGroup, default="ls")
def trash_command() -> None:
    """List or empty the trash. Entries expire after `trash_keep` (see cluster.ini)."""


@trash_command.command("ls", cls=Command)
@click.argument("path", required=False, type=REMOTE)
@human_option
@json_option
@pass_cli
def trash_ls(cli: Cli, path: str | None, human: bool, as_json: bool) -> None:
    """List the trash, oldest first.

    With PATH, list only entries for PATH, its descendants and its ancestors. KEY is the access key that deleted or
    replaced an entry, and UID the user who did so on a mount. A key sees only its own name.
    """
    root = cli.resolve(path) if path is not None else "/"
    entries = (
        entry
        for entry in cli.client.list_trash()
        if paths.is_below(entry.path, root) or paths.is_below(root, entry.path)
    )
    if as_json:
        output.print_json_array(map(trash_entry_json, entries))
        return
    rows = [
        (
            str(entry.trash_id),
            output.exact_time(entry.deleted_ms),
            output.local_time(entry.expires_ms),
            entry.kind.name.lower(),
            output.size_column(entry.size, human=human),
            entry.key or "-",
            "-" if entry.uid is None else str(entry.uid),
            output.display(entry.path),
        )
        for entry in entries
    ]
    if rows:
        heading = "ID", "DELETED", "EXPIRES", "TYPE", "SIZE", "KEY", "UID", "PATH"
        output.lines(output.table([heading, *rows], right=(0, 4)))
    else:
        output.message("the trash is empty" if root == "/" else f"nothing from {output.display(root)} is in the trash")


@trash_command.command("empty", cls=Command)
@click.argument("trash_ids", nargs=-1, type=Count(1))
@json_option
@pass_cli
def trash_empty(cli: Cli, trash_ids: tuple[int, ...], as_json: bool) -> None:
    """Permanently delete the entries TRASH_IDS of `dfs trash ls` (default: all).

    Data that a copy, a snapshot or a file version also has is not freed.
    """
    _empty(cli, trash_ids, as_json)


@command("expunge")
@click.argument("trash_ids", nargs=-1, type=Count(1))
@json_option
@pass_cli
def expunge_command(cli: Cli, trash_ids: tuple[int, ...], as_json: bool) -> None:
    """Permanently delete everything in the trash, or only the entries TRASH_IDS.

    Data that a copy, a snapshot or a file version also has is not freed.
    """
    _empty(cli, trash_ids, as_json)


def _empty(cli: Cli, trash_ids: tuple[int, ...], as_json: bool) -> None:
    count = size = 0
    for trash_id in trash_ids or (0,):
        with cli.failures.catch():
            reply = cli.client.empty_trash(trash_id)
            count, size = count + reply.entry_count, size + reply.size
    if as_json:
        output.print_json({"entry_count": count, "size": size})
    elif count or not cli.failures.count:
        entries = output.count_text(count, "trash entry", "trash entries")
        output.message(f"deleted {entries} ({output.size_text(size)})")
        if size:
            output.messages(_space_remarks(cli))


def grace_text(cli: Cli, *, is_garbage: bool = False) -> str:
    """Return the remarks on the space of deleted data as the suffix of a message."""
    return "".join(f"; {remark}" for remark in _space_remarks(cli, is_garbage=is_garbage))


def _space_remarks(cli: Cli, *, is_garbage: bool = False) -> Iterator[str]:
    """Yield lines that say when the space of deleted data is freed. `is_garbage` means that nothing refers to it."""
    in_snapshots = "data that is also in a snapshot keeps its space"
    if cli.find_key_file() is not None:  # the query needs the cluster secret, and its denial would be audited
        if not is_garbage:
            yield in_snapshots
        return
    try:
        grace_s = cli.client.inspection.report().rules.garbage_grace_s
        status = cli.client.cluster_status()
    except DfsError:
        return  # the deletion itself succeeded, so do not fail the command
    if status.rollback or status.backup.newer_copies:
        why = "data from before the restore is kept for a newer copy of the metadata"
        if status.rollback:
            why = "no space is freed until the rollback of the masters is resolved"
        yield f"{why}; see `dfs status`"
        return
    when = f"in about {output.duration_text(grace_s)}" if grace_s else "immediately"
    if grace_s and full_text(status, cli.client_config()):
        when = f"early as writes need it (the cluster is full), and the rest {when}"
    yield f"the space is freed {when}"
    if status.erasure.stored_size:
        yield "the space of erasure-coded data is freed later"
    if is_garbage:
        return
    if status.space.snapshot_count:
        yield f"{in_snapshots}; see `dfs snapshot du`"
    if _has_old_versions(cli):
        yield "data that is also in a file version keeps its space; see `dfs versions ls`"


def _has_old_versions(cli: Cli) -> bool:
    with suppress(DfsError):
        return any(root.version_count for root in roots_below(cli, paths.ROOT))
    return False
