"""The `init` and `install` commands: set up a cluster on several machines."""

import os
import socket
from pathlib import Path
from typing import Final

import click

from dfs import config as configuration
from dfs.admin.local import install
from dfs.admin.local.install_plan import plan_installation, select_nodes, unit_name
from dfs.admin.local.new_cluster import CHUNK_PORT, SECRET_NAME, cluster_ini, parse_hosts
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import command, pass_cli
from dfs.client.rpc.leftovers import find_leftover
from dfs.config import REPLICATION_MAX, ClusterConfig, load_config
from dfs.errors import ConfigError, Conflict, InvalidArgument, LocalError
from dfs.net.security.secret_file import make_secret
from dfs.net.sockets import loopback_address_of
from dfs.rules.addresses import host_of
from dfs.rules.formatting import shell_quote

DATA_DIRS: Final = "The data directories of each chunk server, one per disk (default: one in /var/lib/dfs)."


def _hosts(_context: click.Context, _parameter: click.Parameter, text: str | None) -> list[str]:
    try:
        return [] if text is None else parse_hosts(text)
    except InvalidArgument as error:
        raise click.BadParameter(error.message) from None


@command("init")
@click.option("--masters", required=True, metavar="HOST,...", callback=_hosts, help="The hosts that run a master.")
@click.option(
    "--chunk-servers", required=True, metavar="HOST,...", callback=_hosts, help="The hosts that run a chunk server."
)
@click.option("--data-dirs", metavar="PATH,...", help=DATA_DIRS)
@click.option(
    "--server-per-disk",
    is_flag=True,
    help="Run one chunk server for each of --data-dirs, with its machine as the rack, for erasure coding.",
)
@click.option(
    "--replication",
    type=click.IntRange(1, REPLICATION_MAX),
    default=3,
    metavar="N",
    help="Replicas of each chunk (default 3).",
)
@click.option("--name", default="dfs", help="The name of the cluster (default: dfs).")
@click.option(
    "--directory", default=".", metavar="DIRECTORY", help="Where to write the files (default: the current directory)."
)
def init_command(
    masters: list[str],
    chunk_servers: list[str],
    data_dirs: str | None,
    server_per_disk: bool,
    replication: int,
    name: str,
    directory: str,
) -> None:
    """Write cluster.ini and cluster.secret for a new, encrypted cluster on several machines.

    A host is a name, an IPv4 address or an IPv6 address, and may be in both lists. The number of masters must be odd.
    Existing files are never overwritten. Copy both files to each machine, and run `dfs install` there.
    """
    disks = [] if data_dirs is None else [path.strip() for path in data_dirs.split(",")]
    try:
        text = cluster_ini(name, masters, chunk_servers, replication, disks, server_per_disk=server_per_disk)
    except (InvalidArgument, ConfigError) as error:
        raise click.UsageError(error.message) from None
    path = Path(directory).absolute() / "cluster.ini"
    secret_file = path.with_name(SECRET_NAME)
    for existing in filter(os.path.lexists, (path, secret_file)):
        raise LocalError(f"{existing} already exists, and nothing was changed; choose another --directory")
    path.parent.mkdir(parents=True, exist_ok=True)
    make_secret(secret_file)
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except OSError:
        secret_file.unlink()
        raise
    server_count = len(chunk_servers) * (len(disks) if server_per_disk else 1)
    nodes = f"{output.count_text(len(masters), 'master')}, {output.count_text(server_count, 'chunk server')}"
    output.message(f"wrote {output.display(str(path))}: {nodes}")
    output.message(f"wrote {output.display(str(secret_file))}: keep it private, it grants full access to the cluster")
    if server_count > len(chunk_servers):
        output.message(
            f"the chunk servers of each machine listen on ports {CHUNK_PORT} to {CHUNK_PORT + len(disks) - 1}"
        )
    output.message(f"\nnext, as root on each of {', '.join(dict.fromkeys([*masters, *chunk_servers]))}:")
    if path == configuration.SYSTEM_CONFIG:
        copy = f"scp -r {socket.gethostname()}:{path.parent} {path.parent.parent}/"
    else:
        copy = f"scp {shell_quote(f'{socket.gethostname()}:{path.parent}/cluster.*')} ."
    output.lines(output.table([(f"  {copy}", "# except on this machine"), ("  dfs install", "# start its nodes")]))
    output.message("then check the cluster with `dfs status`")


@command("install")
@click.option(
    "--name",
    "names",
    multiple=True,
    metavar="NAME",
    help="Install this node (repeatable; default: the nodes that have an address of this machine).",
)
@click.option("--client", "is_client", is_flag=True, help="Install only the configuration and the units, and no node.")
@click.option("--no-start", is_flag=True, help="Do not enable or start the nodes.")
@click.option("-n", "--dry-run", is_flag=True, help="Print the steps without changing anything.")
@pass_cli
def install_command(cli: Cli, names: tuple[str, ...], is_client: bool, no_start: bool, dry_run: bool) -> None:
    """Install this machine's masters and chunk servers as systemd services, and start them.

    Creates the user dfs, the data directories and the units, and copies cluster.ini and the secret to /etc/dfs if they
    are elsewhere. Run it as root, and again after a change to cluster.ini or an upgrade. It performs only the missing
    steps, and never restarts a node, replaces a secret or modifies data. It replaces a newer
    /etc/dfs/cluster.ini only with the file that --config names.
    """
    if is_client and names:
        raise click.UsageError("--client installs no node, so it cannot be combined with --name")
    obstacles = install.obstacles(install.running_program())
    if obstacles and not dry_run:
        raise LocalError(obstacles[0])
    source = _source_config(cli)
    nodes = [] if is_client else select_nodes(source, names, () if names else install.own_addresses(source))
    wanted = install.read_installation(source, nodes)
    plan = plan_installation(wanted, install.inspect_machine(wanted), start=not no_start)
    for host in dict.fromkeys(host_of(node.address) for node in nodes):
        if loopback := loopback_address_of(host):
            _warn(f"{host} resolves to {loopback} here, so other machines cannot reach it; correct /etc/hosts")
    for step in plan.steps:
        click.echo(output.escape_controls(f"would {step}" if dry_run else str(step)))
        if not dry_run:
            install.apply_step(step)
    for warning in (*source.warnings, *plan.warnings, *obstacles):
        _warn(warning)
    what = ", ".join(node.name for node in nodes) or "the client configuration"
    if not plan.steps:
        output.message(f"nothing to do: already installed {what}")
    elif not dry_run:
        for node in install.wait_until_listening(plan.started):
            _warn(f"{node.name} does not listen on {node.address} yet; see `journalctl -u {unit_name(node)}`")
        is_held = no_start and nodes
        then = "`dfs install` starts them" if is_held else "`dfs status` shows the cluster once all masters are running"
        output.message(f"installed {what}; {then}")
        if source.source != wanted.config.source:
            output.message(
                f"daemons and commands use the copies in {wanted.config.source.parent}; edit those from now on"
            )


def _source_config(cli: Cli) -> ClusterConfig:
    """Load the cluster.ini to install. The user's settings are ignored, because they name the cluster of `dfs up`."""
    path = configuration.find_config(cli.config, cli.environ, Path.cwd())
    if path is None and not os.path.lexists(configuration.SYSTEM_CONFIG):
        raise ConfigError(
            f"there is no cluster.ini in this directory or in {configuration.SYSTEM_CONFIG.parent}; create one with"
            " `dfs init`, or copy it and the secret from the first machine"
        )
    source = load_config(path or configuration.SYSTEM_CONFIG)
    if cli.config or not install.is_outdated(source.source):
        return source
    try:
        leftover = find_leftover(source.source)
    except ConfigError:
        leftover = None
    if leftover is None or not leftover.has_same_secret:
        installed, quoted = configuration.SYSTEM_CONFIG, shell_quote(str(source.source))
        raise Conflict(
            f"{installed} is newer than {source.source}, and nothing was changed. To keep it, run `dfs install --config"
            f" {installed}`; to replace it, run `dfs install --config {quoted}`"
        )
    _warn(leftover.notice)
    return leftover.installed


def _warn(text: str) -> None:
    output.notice(f"dfs: install: warning: {output.escape_controls(text)}")
