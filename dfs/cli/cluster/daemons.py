"""The verbs `master` and `chunk`: one daemon in the foreground, for systemd, containers and `dfs up`."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from dfs.cli.context import Cli
from dfs.cli.group import pass_cli, verb
from dfs.config import ChunkServerConfig, ClusterConfig, MasterConfig
from dfs.errors import ConfigError
from dfs.log import FILE_VARIABLE

UMASK: Final = 0o077  # what a daemon makes is its user's alone, as in deploy/*.service, whatever starts it


def _name(nodes: Sequence[MasterConfig | ChunkServerConfig], role: str) -> str:
    """Return the name of the only node; with several of them it must be given."""
    if len(nodes) == 1:
        return nodes[0].name
    known = ", ".join(node.name for node in nodes) or "none"
    raise ConfigError(f"which {role}? give --name; the cluster.ini has {known}")


def _prepare(config: ClusterConfig) -> None:
    os.umask(UMASK)
    if Path(os.environ.get(FILE_VARIABLE, "")).is_absolute() and str(config.source) in sys.argv:  # `dfs up` started it
        os.chdir("/")  # nobody could unmount the folder where that was typed


@verb("master")
@click.option("--name", help="The NAME of a [master:NAME] section.")
@pass_cli
def master_verb(cli: Cli, name: str | None) -> None:
    """Run a master until SIGTERM."""
    config = cli.cluster_config()
    name = config.master(_name(config.masters, "master") if name is None else name).name
    from dfs.master.daemon import run

    _prepare(config)
    run(config, name)


@verb("chunk")
@click.option("--name", help="The NAME of a [chunk:NAME] section.")
@pass_cli
def chunk_verb(cli: Cli, name: str | None) -> None:
    """Run a chunk server until SIGTERM."""
    config = cli.cluster_config()
    name = config.chunk_server(_name(config.chunk_servers, "chunk server") if name is None else name).name
    from dfs.chunk.daemon import run

    _prepare(config)
    run(config, name)
