"""The `admin restore` and `admin import` commands: give stopped masters the state of a backup or an export."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from dfs.cli import output
from dfs.cli.admin.recover import command_lines, command_writer, masters_config, state_text
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_FAILED
from dfs.cli.files.move import confirm
from dfs.cli.group import Command, json_option, pass_cli
from dfs.config import ClusterConfig, MasterConfig, host_of
from dfs.errors import ConfigError, Conflict, DfsError, InvalidArgument, LocalError
from dfs.formatting import shell_quote
from dfs.health.documents import backup_file_json
from dfs.net.messages import BackupFile, NewerCopy, StateSummary
from dfs.net.security.auth import ClusterKey

if TYPE_CHECKING:
    from dfs.local.backup_restore import Search
    from dfs.master.raft_state import MasterState
    from dfs.recovery.commands import CommandWriter, MachineCommand
    from dfs.recovery.copies import MetadataCopy
    from dfs.recovery.inventory import Inventory

CommandT = TypeVar("CommandT", bound=Callable[..., Any])
SEE_RECOVER = "`dfs admin recover` lists all copies and the steps to the newest"


def _target_options(command: CommandT) -> CommandT:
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

    The command refuses while a master with a newer state is running. If it finds another newer copy, it asks on a
    terminal and warns in a script. It is safe to interrupt and run again.
    """
    from dfs.cli.cluster.key import disabled_keys
    from dfs.local import backup_restore
    from dfs.recovery.search import scratch_directory

    job = _Installation(cli, masters_config(cli), **options)
    key = ClusterKey.load(job.config.secret_file, job.config.name)
    found = backup_restore.search(job.config, key)
    for name, reason in found.unreachable.items():
        job.say(f"chunk server {name} was not searched: {reason}")
    if is_list:
        _print_backups(found, as_json=as_json)
        return
    backup = backup_restore.choose(found, backup_id)
    if job.names and job.others and backup_id is None:
        raise InvalidArgument(
            f"all masters must restore the same backup: add `--backup {backup.id}` on every machine (the newest backup,"
            f" taken {output.utc_time(backup.taken_ms)})"
        )
    job.check_folders(ConfigError)
    state = backup_restore.load(found, backup, key, scratch_directory(job.config))
    newer = job.install(state, f"backup {backup.id}", key, found, backup)
    restored, file_count = [master.name for master in job.masters], state.space(None).file_count
    if as_json:
        output.print_json(
            {
                "backup": backup_file_json(backup, found.servers_of(backup)),
                "masters": restored,
                "file_count": file_count,
                "disabled_keys": disabled_keys(state.keys),
                "newer_copies": [copy.name for copy in newer],
            }
        )
        return
    files = output.count_text(file_count, "file")
    output.line(f"restored {', '.join(restored)} to {output.utc_time(backup.taken_ms)} (backup {backup.id}, {files})")
    job.print_next(state, "restore the same backup", job.write.restore(backup.id, job.others, job.repeated_options))


def _print_backups(found: Search, *, as_json: bool) -> None:
    if as_json:
        output.print_json([backup_file_json(backup, found.servers_of(backup)) for backup in found.backups])
        return
    rows = [
        (it.id, output.utc_time(it.taken_ms), output.human_size(it.size), ", ".join(found.servers_of(it)))
        for it in found.backups
    ]
    output.lines(output.table([("ID", "TAKEN", "SIZE", "CHUNK SERVERS"), *rows], right=(2,)))


@click.command("import", cls=Command)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--verify", "is_verify", is_flag=True, help="Only check that the chunks of FILE exist; change nothing.")
@_target_options
@pass_cli
def admin_import(cli: Cli, /, file: Path, is_verify: bool, **options: Any) -> None:
    """Import the metadata export FILE into the data directories of this machine's stopped masters.

    Import the same FILE on every master's machine before starting any master; `dfs admin recover FILE` compares it with
    the other copies and prints the commands. Nothing is written unless FILE is complete and valid.

    The command refuses while a master with a newer state is running. If it finds another newer copy, it asks on a
    terminal and warns in a script. It is safe to interrupt and run again.
    """
    from dfs.local import backup_restore
    from dfs.master.backup.offline_exports import request_pin
    from dfs.master.state.queries.lineage import summarize
    from dfs.recovery.search import read_export_file

    job = _Installation(cli, masters_config(cli), **options)
    if is_verify:
        _verify_export(job.config, file)
        return
    job.check_folders(Conflict)
    state = read_export_file(file)
    state.begin_new_incarnation()
    try:
        key = ClusterKey.load(job.config.secret_file, job.config.name)
    except ConfigError as error:  # an import has never needed the secret
        job.say(f"warning: cannot look for newer copies of the metadata: {error.message}")
        key = None
    found = backup_restore.Search((), {}) if key is None else backup_restore.search(job.config, key)
    job.install(state, f"export {file.name}", key, found, None)
    for master in job.masters:
        request_pin(state, master.data_dir, state.clock_ms)
        size = sum(path.stat().st_size for path in master.data_dir.glob("raft/checkpoints/*"))
        output.line(f"{master.name}: {output.size_text(size)} in {output.display(str(master.data_dir))}")
    files = output.count_text(state.space(None).file_count, "file")
    output.line(f"imported the state of {output.utc_time(state.calendar_ms)} ({files})")
    path, write = shell_quote(str(file.absolute())), job.write
    commands = write.import_file(write.own_host, path, summarize(state.parts), job.others, job.repeated_options)
    job.print_next(state, "import the same file", commands)


def _verify_export(config: ClusterConfig, file: Path) -> None:
    from dfs.cli.admin.rehearsal_report import rehearsal_lines
    from dfs.local.backup_rehearsal import rehearse
    from dfs.recovery.search import read_export_file

    result = rehearse(read_export_file(file), config, ClusterKey.load(config.secret_file, config.name))
    output.lines(rehearsal_lines(result))
    if not result.is_restorable:
        raise click.exceptions.Exit(EXIT_FAILED)


@dataclass
class _Installation:
    """What a restore and an import share: the masters to write, the checks for newer copies, and the next steps."""

    cli: Cli
    config: ClusterConfig
    names: Sequence[str]
    replaces: bool
    is_confirmed: bool

    @cached_property
    def write(self) -> CommandWriter:
        return command_writer(self.cli, self.config)

    @cached_property
    def masters(self) -> list[MasterConfig]:
        config, local = self.config, self.write.local
        if not self.names and not local:
            hosts = ", ".join(dict.fromkeys(host_of(master.address) for master in config.masters))
            raise ConfigError(f"no master in {config.source} has an address of this machine; run this on {hosts}")
        return [config.master(name) for name in dict.fromkeys(self.names)] or [
            master for master in config.masters if master.name in local
        ]

    @property
    def others(self) -> list[MasterConfig]:
        return [master for master in self.config.masters if master not in self.masters]

    @property
    def repeated_options(self) -> str:
        return " --replace" if self.replaces else ""

    def say(self, text: str) -> None:
        click.echo(f"dfs: {self.cli.command}: {output.escape_controls(text)}", err=True)

    def check_folders(self, running_error: type[DfsError]) -> None:
        """Check that the masters are stopped. The two commands have different exit codes for one that is running."""
        from dfs.raft.storage.offline import require_stopped

        for master in self.masters:
            self.config.check_folders(master.data_dir)
            try:
                require_stopped(master.data_dir)
            except ConfigError:
                raise running_error(
                    f"the data directory {master.data_dir} is not empty, and master {master.name} is running; stop its"
                    f" master first. Its state may be newer: {SEE_RECOVER}"
                ) from None
            if master.name not in self.write.local:
                where = f"master {master.name} is on {host_of(master.address)}, not on this machine"
                self.say(f"warning: {where}; it gets this state only if you run the command there")

    def install(
        self, state: MasterState, source: str, key: ClusterKey | None, backups: Search, restored: BackupFile | None
    ) -> list[MetadataCopy]:
        """Write `state` for each master after all checks have passed; return the newer copies, which are kept."""
        from dfs.master.admin.data_directory import needs_restore, replace_state
        from dfs.master.backup.newer_copies import request_keep
        from dfs.master.state.queries.lineage import summarize
        from dfs.recovery.inventory import Inventory
        from dfs.recovery.search import take_inventory

        summary, found = summarize(state.parts), Inventory((), (), {})
        later = [it for it in backups.backups if it != restored and it.taken_ms > summary.changed_ms]
        if key is not None:
            found = take_inventory(self.config, key, backups, is_wanted=later.__contains__)
        self._refuse_running(found, state, source)
        missing = [it for it in self.masters if needs_restore(state, it.data_dir, it.name, replaces=self.replaces)]
        for unread in (it for it in found.masters if it.master in missing and it.problem):
            self.say(f"warning: the state of master {unread.master.name} may be newer: {unread.problem}")
        newer = found.newer_than(summary)
        self._confirm(newer, summary, source)
        moved = {master.name: replace_state(state, master.data_dir, master.name, source) for master in missing}
        for name, path in moved.items():
            if path is not None and self.replaces:
                self.say(f"the former state of master {name} is now in {path}")
        named = [first for first, *_ in _by_state(it for it in newer if it.backup is None)]
        named += [copy for copy in newer if copy.backup is not None]  # the leader keeps each backup by its entry
        kept = [_as_newer_copy(copy, moved.get(copy.name) or copy.path, summary) for copy in named]
        examined = [copy.backup for copy in found.copies if copy.backup is not None and copy not in newer]
        for master in self.masters:
            request_keep(master.data_dir, kept, examined=examined)
        return newer

    def _refuse_running(self, found: Inventory, state: MasterState, source: str) -> None:
        from dfs.master.state.queries.lineage import summarize

        if ahead := found.running_ahead_of(summarize(state.parts)):
            each = "; ".join(
                f"{it.master.name} on {host_of(it.master.address)}: {state_text(it.copy) if it.copy else it.problem}"
                for it in ahead
            )
            raise Conflict(
                f"a master is running whose state may be newer than {source} ({each}), so nothing was changed. All"
                f" masters must be stopped, and a restore may not be needed: {SEE_RECOVER}"
            )

    def _confirm(self, newer: Sequence[MetadataCopy], restored: StateSummary, source: str) -> None:
        if not newer:
            return
        for line in newer_lines(newer, restored, source):
            self.say(f"warning: {line}")
        self.say(f"warning: {SEE_RECOVER}. Newer copies are kept until `dfs admin accept-rollback`")
        is_terminal = sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()
        if is_terminal and not self.is_confirmed and not confirm("continue with the older state?"):
            raise LocalError("cancelled; nothing was changed")

    def print_next(self, state: MasterState, task: str, commands: Sequence[MachineCommand]) -> None:
        from dfs.cli.cluster.key import disabled_keys_notice

        output.lines(disabled_keys_notice(state.keys))
        if self.others:
            names = ", ".join(master.name for master in self.others)
            output.line(f"{task} for {names} before starting any master, if you have not yet:")
            output.lines(map(output.escape_controls, command_lines(commands, self.write)))
        output.line(f"{'then ' if self.others else ''}start the masters:")
        output.lines(map(output.escape_controls, command_lines(self.write.start(self.config.masters), self.write)))


def _by_state(copies: Iterable[MetadataCopy]) -> list[list[MetadataCopy]]:
    """Group the copies that have the same changes."""
    groups: dict[tuple[int, int, int], list[MetadataCopy]] = {}
    for copy in copies:
        state = copy.summary
        groups.setdefault((state.changed_ms, state.change_count, state.file_count), []).append(copy)
    return list(groups.values())


def _began_after(copy: MetadataCopy, restored: StateSummary) -> bool:
    """Return whether a copy is of masters that started empty after the restored state was lost."""
    after_ms, until_ms = copy.summary.gaps[0]
    return not after_ms and 0 < restored.changed_ms < until_ms


def newer_lines(newer: Sequence[MetadataCopy], restored: StateSummary, source: str) -> Iterator[str]:
    """Describe each state that has later changes than the restored one."""
    for copy, *same in _by_state(newer):
        relation = f"is newer than {source}"
        if _began_after(copy, restored):
            relation = f"is of masters that started empty after {source}, and has only the files stored since"
        more = f" (also in {', '.join(it.name for it in same)})" if same else ""
        yield f"{copy.description} {relation}: {state_text(copy)}{more}"


def _as_newer_copy(copy: MetadataCopy, path: Path | None, restored: StateSummary) -> NewerCopy:
    if copy.backup is not None:
        kept = copy.backup.as_newer_copy()
    else:
        kept = NewerCopy(output.display(f"{copy.kind} {path} on {socket.gethostname()}"), copy.summary.changed_ms)
    files = output.count_text(copy.summary.file_count, "file")
    origin = ", stored after the masters had started empty" if _began_after(copy, restored) else ""
    return NewerCopy(f"{kept.description} ({files}{origin})", kept.time_ms)
