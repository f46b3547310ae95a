"""The `admin restore` and `admin import` commands: give stopped masters the state of a backup or an export."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import click

from dfs.cli import output
from dfs.cli.admin.recover import command_lines, command_writer, masters_config
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_FAILED
from dfs.cli.files.move import confirm
from dfs.cli.group import Command, json_option, pass_cli
from dfs.config import ClusterConfig, MasterConfig
from dfs.errors import InvalidArgument
from dfs.health.documents import backup_file_json
from dfs.net.security.auth import ClusterKey
from dfs.rules.formatting import shell_quote
lazy from dfs.admin.local import backup_restore
lazy from dfs.admin.local.backup_rehearsal import rehearse
lazy from dfs.admin.local.backup_restore import Search
lazy from dfs.admin.recovery.commands import CommandWriter, MachineCommand
lazy from dfs.admin.recovery.installation import Installation
lazy from dfs.admin.recovery.search import read_export_file
lazy from dfs.cli.admin.rehearsal_report import rehearsal_lines
lazy from dfs.cli.cluster.key import disabled_keys, disabled_keys_notice
lazy from dfs.master.raft_state import MasterState
lazy from dfs.master.state.queries.lineage import summarize


def _target_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    names = "Write only this master (repeatable; default: the masters of this machine)."
    replace = "If a data directory holds a state, move it to raft.replaced.N in that directory."
    click.option("-y", "--yes", "is_confirmed", is_flag=True, help="Do not ask if a newer copy exists.")(command)
    click.option("--replace", "replaces", is_flag=True, help=replace)(command)
    return click.option("--name", "names", multiple=True, metavar="NAME", help=names)(command)


@click.command("restore", cls=Command)
@click.option("--list", "is_list", is_flag=True, help="Only list the backups on the chunk servers.")
@click.option("--backup", "backup_id", metavar="ID", help="Restore this backup (default: the newest).")
@_target_options
@json_option
@pass_cli
def admin_restore(cli: Cli, /, is_list: bool, backup_id: str | None, as_json: bool, **options: Any) -> None:
    """Rebuild the data directories of this machine's stopped masters from a metadata backup on the chunk servers.

    Run `dfs admin recover` first: it finds the newest copy of the metadata and prints the commands for each machine.
    Changes made after the backup are lost; their chunks are kept. Chunk servers on other machines must be running.

    The command refuses while a master with a newer state is running. If it finds a newer copy elsewhere, it asks for
    confirmation on a terminal, but only warns in a script. It is safe to interrupt and run again.
    """
    dialog = _Dialog(cli, masters_config(cli), **options)
    key = ClusterKey.load(dialog.config.secret_file, dialog.config.name)
    found = backup_restore.search(dialog.config, key)
    for name, reason in found.unreachable.items():
        dialog.say(f"chunk server {name} was not searched: {reason}")
    if is_list:
        _print_backups(found, as_json=as_json)
        return
    backup = backup_restore.choose(found, backup_id)
    if dialog.names and dialog.others and backup_id is None:
        raise InvalidArgument(
            f"all masters must restore the same backup: add `--backup {backup.id}` on every machine (the newest backup,"
            f" taken {output.utc_time(backup.taken_ms)})"
        )
    state, newer = dialog.installation.restore(found, backup, key)
    restored, file_count = [master.name for master in dialog.masters], state.parts.namespace.root.file_count
    if as_json:
        output.print_json(
            {
                "backup": backup_file_json(backup, found.servers_of(backup)),
                "masters": restored,
                "file_count": file_count,
                "disabled_keys": disabled_keys(state.parts.keys),
                "newer_copies": [copy.name for copy in newer],
            }
        )
        return
    files = output.count_text(file_count, "file")
    output.message(
        f"restored {', '.join(restored)} to {output.utc_time(backup.taken_ms)} (backup {backup.id}, {files})"
    )
    dialog.print_next(
        state, "restore the same backup", dialog.write.restore(backup.id, dialog.others, dialog.repeated_options)
    )


def _print_backups(found: Search, *, as_json: bool) -> None:
    if as_json:
        output.print_json([backup_file_json(backup, found.servers_of(backup)) for backup in found.backups])
        return
    rows = [
        (it.id, output.utc_time(it.taken_ms), output.human_size(it.size), ", ".join(found.servers_of(it)))
        for it in found.backups
    ]
    output.lines(output.table([("ID", "TAKEN", "SIZE", "CHUNK SERVERS"), *rows], right=(2,), ends_in_prose=True))


@click.command("import", cls=Command)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--verify", "is_verify", is_flag=True, help="Only check that the chunks of FILE exist; change nothing.")
@_target_options
@pass_cli
def admin_import(cli: Cli, /, file: Path, is_verify: bool, **options: Any) -> None:
    """Import the metadata export FILE into the data directories of this machine's stopped masters.

    Import the same FILE on every master's machine before starting any master; `dfs admin recover FILE` compares it with
    the other copies and prints the commands. Nothing is written unless FILE is complete and valid.

    The command refuses while a master with a newer state is running. If it finds a newer copy elsewhere, it asks for
    confirmation on a terminal, but only warns in a script. It is safe to interrupt and run again.
    """
    dialog = _Dialog(cli, masters_config(cli), **options)
    if is_verify:
        _verify_export(dialog.config, file)
        return
    state = dialog.installation.import_export(file)
    for master in dialog.masters:
        size = sum(path.stat().st_size for path in master.data_dir.glob("raft/checkpoints/*"))
        output.message(f"{master.name}: {output.size_text(size)} in {output.display(str(master.data_dir))}")
    files = output.count_text(state.parts.namespace.root.file_count, "file")
    output.message(f"imported the state of {output.utc_time(state.parts.calendar_ms)} ({files})")
    path, write = shell_quote(str(file.absolute())), dialog.write
    commands = write.import_file(write.own_host, path, summarize(state.parts), dialog.others, dialog.repeated_options)
    dialog.print_next(state, "import the same file", commands)


def _verify_export(config: ClusterConfig, file: Path) -> None:
    result = rehearse(read_export_file(file), config, ClusterKey.load(config.secret_file, config.name))
    output.messages(rehearsal_lines(result))
    if not result.is_restorable:
        raise click.exceptions.Exit(EXIT_FAILED)


@dataclass
class _Dialog:
    """The options and the output that a restore and an import share. It is the `Operator` of their installation."""

    cli: Cli
    config: ClusterConfig
    names: Sequence[str]
    replaces: bool
    is_confirmed: bool

    @cached_property
    def write(self) -> CommandWriter:
        return command_writer(self.cli, self.config)

    @cached_property
    def installation(self) -> Installation:
        return Installation(self.config, self.names, self.write.local, self.replaces, self)

    @property
    def masters(self) -> list[MasterConfig]:
        return self.installation.masters

    @property
    def others(self) -> list[MasterConfig]:
        return [master for master in self.config.masters if master not in self.masters]

    @property
    def repeated_options(self) -> str:
        return " --replace" if self.replaces else ""

    def say(self, text: str) -> None:
        output.notice(f"dfs: {self.cli.command}: {output.escape_controls(text)}")

    def display(self, name: str) -> str:
        return output.display(name)

    def accepts_older_state(self) -> bool:
        is_terminal = sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()
        return not is_terminal or self.is_confirmed or confirm("continue with the older state?")

    def print_next(self, state: MasterState, task: str, commands: Sequence[MachineCommand]) -> None:
        output.messages(disabled_keys_notice(state.parts.keys))
        if self.others:
            names = ", ".join(master.name for master in self.others)
            output.message(f"{task} for {names} before starting any master, if you have not yet:")
            output.lines(map(output.escape_controls, command_lines(commands, self.write)))
        output.message(f"{'then ' if self.others else ''}start the masters:")
        output.lines(map(output.escape_controls, command_lines(self.write.start(self.config.masters), self.write)))
