"""The `admin` subcommands that add, remove and move masters."""

from collections.abc import Iterator
from typing import Any, Final

import click
from msgspec.structs import asdict

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, json_option, pass_cli
from dfs.cli.progress import waiting_printer
from dfs.cli.quantities import Seconds
from dfs.client.api.admin import CHANGE_WAIT_S
from dfs.config import ClusterConfig
from dfs.net.members import differences
lazy from dfs.net.messages import MemberList

_address_option: Final = click.option(
    "--address", metavar="HOST:PORT", help="The address for clients (default: from cluster.ini)."
)
_raft_address_option: Final = click.option(
    "--raft-address", metavar="HOST:PORT", help="The address for the other masters (default: from cluster.ini)."
)
_wait_option: Final = click.option(
    "--wait",
    "wait_s",
    type=Seconds(min=0, min_open=True),
    default=CHANGE_WAIT_S,
    metavar="SECONDS",
    help=f"Give up after this time (default: {CHANGE_WAIT_S:g}). Run the command again to resume.",
)


@click.command("add-master", cls=Command)
@click.argument("name")
@_address_option
@_raft_address_option
@_wait_option
@json_option
@pass_cli
def admin_add_master(
    cli: Cli, name: str, address: str | None, raft_address: str | None, wait_s: float, as_json: bool
) -> None:
    """Add master NAME while the cluster is serving.

    First start NAME with an empty data directory and a cluster.ini that lists it and the current masters. It receives
    the log as a learner, and gets its vote once it has caught up. The command is safe to interrupt and run again; to
    cancel it, run `dfs admin remove-master NAME`.
    """
    addresses = _addresses(cli, name, address, raft_address)
    masters = cli.client.admin.add_master(name, *addresses, wait_s=wait_s, progress=waiting_printer(as_json=as_json))
    _report(cli, f"master {name} votes", masters, as_json=as_json)


@click.command("remove-master", cls=Command)
@click.argument("name")
@_wait_option
@json_option
@pass_cli
def admin_remove_master(cli: Cli, name: str, wait_s: float, as_json: bool) -> None:
    """Remove master NAME while the cluster is serving.

    NAME may be running, stopped or lost. If it is the leader, it first transfers its leadership. The removal is refused
    if the remaining masters that are running would not be a quorum. A removed master redirects clients until you stop
    it, and its data directory is left unchanged. The command is safe to interrupt and run again.
    """
    masters = cli.client.admin.remove_master(name, wait_s=wait_s, progress=waiting_printer(as_json=as_json))
    _report(cli, f"master {name} is removed, and only redirects clients until you stop it", masters, as_json=as_json)


@click.command("move-master", cls=Command)
@click.argument("name")
@_address_option
@_raft_address_option
@_wait_option
@json_option
@pass_cli
def admin_move_master(
    cli: Cli, name: str, address: str | None, raft_address: str | None, wait_s: float, as_json: bool
) -> None:
    """Change the addresses of master NAME, which keeps its data directory and its vote.

    NAME must be stopped, or already running at the new addresses. The command is safe to interrupt and run again.
    """
    addresses = _addresses(cli, name, address, raft_address)
    masters = cli.client.admin.move_master(name, *addresses, wait_s=wait_s, progress=waiting_printer(as_json=as_json))
    _report(cli, f"master {name} is at {addresses[0]}", masters, as_json=as_json)


MEMBER_COMMANDS: Final = (admin_add_master, admin_remove_master, admin_move_master)


def ini_lines(masters: MemberList, config: ClusterConfig | None) -> Iterator[str]:
    """Yield the [master:NAME] sections for cluster.ini. Only the local file can supply the other keys."""
    listed = {} if config is None else {master.name: master for master in config.masters}
    for member in masters.members:
        known = listed.get(member.name)
        yield f"[master:{member.name}]"
        yield f"address = {member.address}"
        yield f"raft_address = {member.raft_address}"
        yield f"data_dir = {known.data_dir}" if known else f"# data_dir = (see cluster.ini on {member.name})"
        for key in ("listen_address", "raft_listen_address", "metrics_address"):
            if value := getattr(known, key, ""):
                yield f"{key} = {value}"
        yield ""


def _addresses(cli: Cli, name: str, address: str | None, raft_address: str | None) -> tuple[str, str]:
    if address is not None and raft_address is not None:
        return address, raft_address
    config = cli.client_config()
    known = next((master for master in (config.masters if config else ()) if master.name == name), None)
    if known is None:
        raise click.UsageError(f"cluster.ini has no [master:{name}] section; give --address and --raft-address")
    return address or known.address, raft_address or known.raft_address


def _report(cli: Cli, outcome: str, masters: MemberList, *, as_json: bool) -> None:
    if as_json:
        found: list[dict[str, Any]] = [asdict(member) for member in masters.members]
        output.print_json({"version": masters.version, "masters": found})
        return
    voters = [member.name for member in masters.members if member.is_voter]
    output.message(f"{outcome}; voting masters: {', '.join(voters)}")
    if len(voters) % 2 == 0:
        output.message(f"{len(voters)} masters survive no more failures than {len(voters) - 1}; add or remove one more")
    config = cli.client_config()
    if config is not None and differences(config, masters):
        output.message("when you have finished, update cluster.ini on all machines; see `dfs admin masters --ini`")
