"""The `master` and `chunk` commands: run one daemon in the foreground, for systemd, containers and `dfs up`."""

import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from dfs.cli.context import Cli
from dfs.cli.group import command, pass_cli
from dfs.config import ChunkServerConfig, ClusterConfig, MasterConfig
from dfs.config.values import NAME
from dfs.errors import ConfigError
from dfs.runtime.log import FILE_VARIABLE
lazy from dfs.chunk.daemon import run as run_chunk_server
lazy from dfs.master.daemon import run as run_master

UMASK: Final = 0o077  # keep the daemon's files private however it is started, as deploy/*.service does


def _name(nodes: Sequence[MasterConfig | ChunkServerConfig], role: str) -> str:
    """Return the name of the only node; raise `ConfigError` unless there is exactly one."""
    if len(nodes) == 1:
        return nodes[0].name
    known = ", ".join(node.name for node in nodes) or "none"
    raise ConfigError(f"specify the {role} with --name; cluster.ini defines: {known}")


def _with_rack(config: ClusterConfig, name: str, rack: str) -> ClusterConfig:
    """Return `config` with another rack for one chunk server, whose machine a scheduler may have chosen."""
    if not NAME.fullmatch(rack):
        raise ConfigError(
            f"--rack {rack!r} is not a valid name; use 1 to 64 letters, digits, dots, dashes and underscores"
        )
    servers = (replace(server, rack=rack) if server.name == name else server for server in config.chunk_servers)
    return replace(config, chunk_servers=tuple(servers))


def _prepare(config: ClusterConfig) -> None:
    os.umask(UMASK)
    if Path(os.environ.get(FILE_VARIABLE, "")).is_absolute() and str(config.source) in sys.argv:  # `dfs up` started it
        os.chdir("/")  # do not keep the caller's working directory busy, which would block unmounting it


@command("master")
@click.option("--name", help="Name of the [master:NAME] section in cluster.ini.")
@pass_cli
def master_command(cli: Cli, name: str | None) -> None:
    """Run a master until SIGTERM."""
    config = cli.cluster_config()
    name = config.master(_name(config.masters, "master") if name is None else name).name
    _prepare(config)
    run_master(config, name)


@command("chunk")
@click.option("--name", help="Name of the [chunk:NAME] section in cluster.ini.")
@click.option("--rack", metavar="NAME", help="Use this failure domain instead of the section's rack.")
@pass_cli
def chunk_command(cli: Cli, name: str | None, rack: str | None) -> None:
    """Run a chunk server until SIGTERM."""
    config = cli.cluster_config()
    name = config.chunk_server(_name(config.chunk_servers, "chunk server") if name is None else name).name
    if rack is not None:
        config = _with_rack(config, name, rack)
    _prepare(config)
    run_chunk_server(config, name)
