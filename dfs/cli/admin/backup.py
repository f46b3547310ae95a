"""The `admin backup` command."""

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli
from dfs.cli.progress import waiting_printer
from dfs.health.documents import backup_json
lazy from dfs.cli.admin.backup_inspection import list_backups, verify_backups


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
        list_backups(cli, as_json=as_json)
    elif is_verify:
        verify_backups(cli, backup_id, is_all=is_all, as_json=as_json)
    elif delete_id is not None:
        cli.client.admin.delete_backup(delete_id, force=force)
        if as_json:
            output.print_json({"deleted": delete_id})
        else:
            output.message(f"deleted backup {delete_id}")
    else:
        _take_backup(cli, as_json=as_json)


def _take_backup(cli: Cli, *, as_json: bool) -> None:
    status = cli.client.admin.take_backup(progress=waiting_printer(as_json=as_json))
    if as_json:
        output.print_json(backup_json(status))
    elif status.newest is not None:
        size = output.size_text(status.newest.size)
        output.message(f"stored backup {status.newest.id} ({size}) on {', '.join(map(output.display, status.servers))}")
