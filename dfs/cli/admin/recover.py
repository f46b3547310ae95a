"""The `admin recover` command: list the copies of the metadata, and print the way back to the newest."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli
from dfs.errors import ConfigError, InvalidArgument, NotFound
from dfs.rules.formatting import shell_quote
from dfs.runtime.clock import SYSTEM_CLOCK
lazy from dfs import config as configuration
lazy from dfs.admin.local import backup_restore
lazy from dfs.admin.local.served import is_served
lazy from dfs.admin.recovery.commands import CommandWriter, MachineCommand, Supervisor
lazy from dfs.admin.recovery.copies import MetadataCopy, contains, is_abandoned, is_empty, newest_copies
lazy from dfs.admin.recovery.inventory import MAY_BE_LOADING, Inventory
lazy from dfs.admin.recovery.plan import RecoveryPlan, RecoveryStep, plan_recovery, restore_steps, served_copy
lazy from dfs.admin.recovery.search import take_inventory
lazy from dfs.config import ClusterConfig
lazy from dfs.net.security.auth import ClusterKey
lazy from dfs.net.sockets import is_own_address


@click.command("recover", cls=Command)
@click.argument("paths", nargs=-1, type=click.Path(exists=True, path_type=Path), metavar="[EXPORT|DIRECTORY]...")
@click.option("--use", "name", metavar="COPY", help="Print the steps for this copy instead of the newest.")
@json_option
@pass_cli
def admin_recover(cli: Cli, paths: tuple[Path, ...], name: str | None, as_json: bool) -> None:
    """List every reachable copy of the metadata, and print the commands that recover the newest. Nothing is changed.

    The command compares the running masters, the masters' data directories on this machine, the backups on the chunk
    servers, and any EXPORT or DIRECTORY that you name. Run it on a master's machine, and again after any step that
    fails. It exits with 3 if it finds no copy.
    """
    config = masters_config(cli)
    key = ClusterKey.load(config.secret_file, config.name)
    found = take_inventory(config, key, backup_restore.search(config, key), paths=paths)
    newest, write = newest_copies(found.candidates), command_writer(cli, config)
    wanted = _named(found, name) if name is not None else next(iter(newest), None)
    plan = RecoveryPlan("none") if wanted is None else plan_recovery(found, wanted, write, SYSTEM_CLOCK.wall_ms())
    if as_json:
        output.print_json(_document(found, newest, wanted, plan))
    else:
        output.lines(_copy_lines(found, newest))
        if wanted is not None:
            again = " ".join([write.program, "admin recover", *(shell_quote(str(path)) for path in paths)])
            for text in map(output.escape_controls, _advice_lines(found, newest, wanted, plan, again, write)):
                has_command = text.startswith(" ") or again in text
                output.line(text if has_command else output.wrap(text))
        elif found.leader is not None and not found.unread:
            output.lines(["", "No copy holds a file, so there is nothing to recover."])
    if wanted is None and (found.leader is None or found.unread):
        raise NotFound(
            "found no copy of the metadata that holds files; start the chunk servers and any master whose disk"
            " survives, mount the masters' disks, or name an export (see `dfs help recovery`)"
        )


def masters_config(cli: Cli) -> ClusterConfig:
    config = cli.cluster_config()
    if not config.masters:
        raise ConfigError(f"{config.source} has no [master:NAME] section")
    return config


def command_writer(cli: Cli, config: ClusterConfig) -> CommandWriter:
    local = frozenset(master.name for master in config.masters if is_own_address(master.address))
    if config.source == configuration.SYSTEM_CONFIG:
        return CommandWriter(config.masters, local, Supervisor.SYSTEMD)
    supervisor = Supervisor.UP if len(local) == len(config.masters) else Supervisor.OTHER
    if is_served(config.run_dir):
        supervisor = Supervisor.SERVE
    program = "dfs" if cli.config is None else f"dfs --config {shell_quote(str(config.source))}"
    return CommandWriter(config.masters, local, supervisor, program)


def command_lines(commands: Iterable[MachineCommand], write: CommandWriter, indent: str = "  ") -> Iterator[str]:
    """Yield each command on a line of its own, below the name of its machine if there are several."""
    has_hosts, host = len(write.local) < len(write.masters), None
    for command in commands:
        if has_hosts and command.host != host:
            host = command.host
            own = host == write.own_host
            yield f"{indent}on {host or 'this machine'}{' (this machine)' if own and host else ''}:"
        yield f"{indent}  {command.line}"


def _named(found: Inventory, name: str) -> MetadataCopy:
    copies = [copy for copy in found.copies if not is_empty(copy.summary)]
    for copy in copies:
        if copy.name in (name, str(Path(name).absolute())):
            return copy
    known = ", ".join(copy.name for copy in copies) or "none"
    raise InvalidArgument(f"{name!r} is not a copy of the metadata that holds files; the copies are: {known}")


def _standing(copy: MetadataCopy, found: Inventory, newest: Sequence[MetadataCopy]) -> str:
    """Return how a copy compares: newest, diverged (it has changes that the newest lacks), given up, older or empty."""
    if is_empty(copy.summary):
        return "empty"
    if is_abandoned(copy, found.copies):
        return "given up"
    if contains(copy.summary, newest[0].summary):
        return "newest"
    return "older" if contains(newest[0].summary, copy.summary) else "diverged"


def _unread(found: Inventory) -> dict[str, str]:
    return {**{f"master {it.master.name}": it.problem for it in found.masters if it.problem}, **found.unread}


def _copy_lines(found: Inventory, newest: Sequence[MetadataCopy]) -> Iterator[str]:
    rows = [("COPY", "KIND", "LAST CHANGE", "FILES", "STATE")]
    for copy in sorted(found.copies, key=lambda copy: -copy.summary.changed_ms):
        state = copy.summary
        changed = output.utc_time(state.changed_date_ms) if state.changed_ms else "-"
        rows.append(
            (output.display(copy.name), copy.kind_text, changed, str(state.file_count), _standing(copy, found, newest))
        )
    rows += [
        (it.master.name, f"{it.presence} master", "-", "0", "empty")
        for it in found.masters
        if it.copy is None and not it.problem
    ]
    yield from output.table(rows, right=(3,))
    for place, reason in _unread(found).items():
        yield output.wrap(output.escape_controls(f"not read: {place}: {reason}"))


def _advice_lines(
    found: Inventory,
    newest: Sequence[MetadataCopy],
    wanted: MetadataCopy,
    plan: RecoveryPlan,
    again: str,
    write: CommandWriter,
) -> Iterator[str]:
    yield ""
    for other in newest:
        if not contains(wanted.summary, other.summary):
            yield f"Warning: {other.description} ({other.state_text}) has changes that {wanted.name} lacks."
            yield f"Copies cannot be merged. To recover that copy instead, run: {again} --use {shell_quote(other.name)}"
            yield ""
    for kept in found.out_of_reach():
        yield f"Warning: a newer copy is not in this list: {kept.description} ({output.utc_time(kept.time_ms)})."
        yield "If it still exists, run this command on its machine, with its path as an argument."
        yield ""
    if plan.action != "restore" and (abandoned := found.last_resort()) is not None:
        yield "If chunks are missing and their servers are lost, a given-up copy may recover them from the strays."
        yield f"To return to {abandoned.description} and lose all later changes, run:"
        yield f"  {again} --use {shell_quote(abandoned.name)}"
        yield ""
    yield from _plan_lines(found, wanted, plan, write)
    if found.leader is not None and found.leader.newer_copies:
        yield ""
        if found.serves_everything and plan.action != "restore":
            yield "The cluster has all changes of the copies that `dfs status` names. To stop keeping them, run:"
        else:
            lead = "Or, to" if plan.steps else "To"
            yield f"{lead} keep the present state and give up the newer copies, run only this:"
        yield f"  {write.program} admin accept-rollback"


def _plan_lines(found: Inventory, wanted: MetadataCopy, plan: RecoveryPlan, write: CommandWriter) -> Iterator[str]:
    if plan.action != "restore":
        verb = "serves" if found.leader is not None else "will serve"
        verdict = "no copy in the list is newer" if found.out_of_reach() else "it needs no restore"
        if found.last_resort() is not None and not found.out_of_reach():
            verdict += " unless chunks are missing"
        if found.leader is not None and found.leader.is_unconfirmed:
            verdict = "the chunk servers may know of a newer one, so start them all, and run this command again"
        served = served_copy(found, wanted)
        name = served.name if found.leader is None else f"its leader, {found.leader.master.name}"
        yield f"The cluster {verb} the state of {name} ({served.state_text}); {verdict}."
        yield from _step_lines(plan.steps, write)
        if wanted.master is None and not contains(wanted.summary, served.summary):  # chosen with --use
            yield ""
            yield f"To give up its later changes and return to {wanted.description}, {wanted.state_text}:"
            yield from _step_lines(restore_steps(wanted, write), write)
        return
    waiting = list(_waiting_lines(found))
    yield from waiting
    if empty := [it.master.name for it in found.masters if not (it.has_state or it.problem)]:
        yield f"No state was found for {', '.join(empty)}. If a disk is only unmounted, stop its master,"
        yield "mount the disk, and run this command again."
        yield ""
    for step in plan.first:
        yield "A master that was not read may have a newer state."
        yield step.title
        yield from command_lines(step.commands, write)
        yield ""
    lead = "Otherwise, to" if waiting or empty or plan.first else "To"
    yield f"{lead} recover {wanted.description}, {wanted.state_text}:"
    yield from _step_lines(plan.steps, write)


def _waiting_lines(found: Inventory) -> Iterator[str]:
    """Advise waiting if the masters may only be electing a leader or loading their state."""
    able = [it for it in found.masters if it.role not in ("", "joining") and it.has_state and not it.is_excluded]
    if found.leader is None and len(able) > len(found.masters) // 2:
        yield "The masters may still be starting or electing a leader. Wait, and run this command again."
        yield "Check the network with `dfs doctor` if there is still no leader."
        yield ""
    elif any(it.problem == MAY_BE_LOADING for it in found.masters):
        yield "A master may still be loading its state. Wait, and run this command again."
        yield ""


def _step_lines(steps: Sequence[RecoveryStep], write: CommandWriter) -> Iterator[str]:
    for number, step in enumerate(steps, 1):
        yield f"{number}. {step.title}"
        yield from command_lines(step.commands, write, "   ")


def _document(
    found: Inventory, newest: Sequence[MetadataCopy], wanted: MetadataCopy | None, plan: RecoveryPlan
) -> dict[str, Any]:
    copies = [
        {
            "name": copy.name,
            "kind": str(copy.kind),
            "changed_ms": copy.summary.changed_date_ms,
            "file_count": copy.summary.file_count,
            "state": _standing(copy, found, newest),
        }
        for copy in found.copies
    ]
    return {
        "copies": copies,
        "unread": _unread(found),
        "out_of_reach": [output.fields(copy, "description time_ms") for copy in found.out_of_reach()],
        "is_unconfirmed": found.leader is not None and found.leader.is_unconfirmed,
        "use": wanted and wanted.name,
        **asdict(plan),
    }
