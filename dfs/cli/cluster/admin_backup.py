"""The `admin backup` and `admin restore` commands: take a metadata backup now, and rebuild the masters from one."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli
from dfs.errors import ConfigError, InvalidArgument
from dfs.net.auth import ClusterKey
from dfs.net.messages import BackupFile, BackupStatus

if TYPE_CHECKING:
    from dfs.local.backup_restore import Search


def backup_json(status: BackupStatus) -> dict[str, Any]:
    newest = status.newest
    return {
        "state": status.state or "unsupported",
        "newest": None if newest is None else _file_json(newest, list(status.servers)),
        "age_s": None if newest is None else round(status.age_s, 3),
        **output.fields(status, "interval_s pinned_size"),
        "error": status.error or None,
    }


def _file_json(backup: BackupFile, servers: list[str]) -> dict[str, Any]:
    return {**output.fields(backup, "id taken_ms size"), "servers": servers}


@click.command("backup", cls=Command)
@click.option("--list", "is_list", is_flag=True, help="List the backups, and whether they are fully restorable.")
@click.option("--verify", "is_verify", is_flag=True, help="Rehearse a restore without changing anything.")
@click.option("--backup", "backup_id", metavar="ID", help="With --verify: check this backup (default: the newest).")
@click.option("--all", "is_all", is_flag=True, help="With --verify: check every backup.")
@click.option("--delete", "delete_id", metavar="ID", help="Delete this backup.")
@click.option("--force", is_flag=True, help="With --delete: even a backup of a namespace that the masters lost.")
@json_option
@pass_cli
def admin_backup(
    cli: Cli,
    is_list: bool,
    is_verify: bool,
    backup_id: str | None,
    is_all: bool,
    delete_id: str | None,
    force: bool,
    as_json: bool,
) -> None:
    """Back up the cluster's metadata to the chunk servers now, or list, verify or delete backups.

    Without options, the command takes a backup and waits until it is durable. The leader also takes one every
    backup_interval, and keeps backup_count of them. `dfs admin restore` rebuilds the masters from a backup.

    --verify checks every copy of a backup, loads it as a restore does, and looks for its chunks on the chunk servers.
    It exits with 1 unless every file would be readable. --list and --verify work without a leader.

    --delete refuses the newest backup, and a backup that is newer than the restored state until
    `dfs admin accept-rollback`.
    """
    if is_list + is_verify + (delete_id is not None) > 1:
        raise click.UsageError("give only one of --list, --verify and --delete")
    if is_all + (backup_id is not None) > is_verify:
        raise click.UsageError("--backup and --all need --verify, and exclude each other")
    if force and delete_id is None:
        raise click.UsageError("--force needs --delete")
    if is_list:
        from dfs.cli.cluster.backup_inspection import list_backups

        list_backups(cli, as_json=as_json)
    elif is_verify:
        from dfs.cli.cluster.backup_inspection import verify_backups

        verify_backups(cli, backup_id, is_all=is_all, as_json=as_json)
    elif delete_id is not None:
        cli.client.admin.delete_backup(delete_id, force=force)
        if as_json:
            output.print_json({"deleted": delete_id})
        else:
            output.line(f"deleted backup {delete_id}")
    else:
        _take_backup(cli, as_json=as_json)


def _take_backup(cli: Cli, *, as_json: bool) -> None:
    status = cli.client.admin.take_backup()
    if as_json:
        output.print_json(backup_json(status))
    elif status.newest is not None:
        size = output.size_text(status.newest.size)
        output.line(f"stored backup {status.newest.id} ({size}) on {output.display(', '.join(status.servers))}")


@click.command("restore", cls=Command)
@click.option("--list", "is_list", is_flag=True, help="Only list the backups on the chunk servers.")
@click.option("--backup", "backup_id", metavar="ID", help="Restore this backup (default: the newest).")
@click.option(
    "--name", "names", multiple=True, metavar="NAME", help="Restore only this master (repeatable; default: all)."
)
@json_option
@pass_cli
def admin_restore(cli: Cli, is_list: bool, backup_id: str | None, names: tuple[str, ...], as_json: bool) -> None:
    """Rebuild the data directories of stopped masters from a metadata backup on the chunk servers.

    Use this when the data directories of all masters are lost. Changes made after the backup are lost; their chunks are
    kept. Chunk servers on other machines must be running. If the masters are on different machines, run the command on
    each with --name and the same --backup. A data directory that holds metadata is never overwritten. The command is
    safe to interrupt and run again.
    """
    from dfs.cli.cluster.key import disabled_keys, disabled_keys_notice
    from dfs.local import backup_restore
    from dfs.master.export import needs_restore, replace_state

    config = cli.cluster_config()
    key = ClusterKey.load(config.secret_file, config.name)
    masters = [config.master(name) for name in names] or list(config.masters)
    if not masters:
        raise ConfigError(f"{config.source} has no [master:NAME] section")
    found = backup_restore.search(config, key)
    for name, reason in found.unreachable.items():
        click.echo(
            f"dfs: admin restore: chunk server {name} was not searched: {output.escape_controls(reason)}", err=True
        )
    if is_list:
        _print_list(found, as_json=as_json)
        return
    backup = backup_restore.choose(found, backup_id)
    others = [master.name for master in config.masters if master not in masters]
    if others and backup_id is None:
        raise InvalidArgument(
            f"all masters must restore the same backup: add `--backup {backup.id}` on every machine (the newest backup,"
            f" taken {output.utc_time(backup.taken_ms)})"
        )
    for master in masters:
        config.check_folders(master.data_dir)
    scratch = next(path for path in (masters[0].data_dir, *masters[0].data_dir.parents, Path()) if path.is_dir())
    state = backup_restore.load(found, backup, key, scratch)
    missing = [master for master in masters if needs_restore(state, master.data_dir, master.name)]
    for master in missing:
        replace_state(state, master.data_dir, master.name)
    restored, file_count = [master.name for master in masters], state.space(None).file_count
    if as_json:
        described = _file_json(backup, found.servers_of(backup))
        output.print_json(
            {
                "backup": described,
                "masters": restored,
                "file_count": file_count,
                "disabled_keys": disabled_keys(state.keys),
            }
        )
        return
    files = output.count_text(file_count, "file")
    output.line(f"restored {', '.join(restored)} to {output.utc_time(backup.taken_ms)} (backup {backup.id}, {files})")
    output.lines(disabled_keys_notice(state.keys))
    if others:
        output.line(f"restore the same backup for {', '.join(others)} before starting any master")
    else:
        output.line("start the masters: `dfs up`, or `dfs master --name NAME` on each machine")


def _print_list(found: Search, *, as_json: bool) -> None:
    if as_json:
        output.print_json([_file_json(backup, found.servers_of(backup)) for backup in found.backups])
        return
    rows = [
        (it.id, output.utc_time(it.taken_ms), output.human_size(it.size), ", ".join(found.servers_of(it)))
        for it in found.backups
    ]
    output.lines(output.table([("ID", "TAKEN", "SIZE", "CHUNK SERVERS"), *rows], right=(2,)))
