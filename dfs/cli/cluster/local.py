"""The verbs `up` and `down`: a whole cluster on this machine."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Final

import click

from dfs.cli import output
from dfs.cli.context import Cli, default_config, how_to_begin
from dfs.cli.exit_codes import LocalError
from dfs.cli.group import pass_cli, verb
from dfs.cli.quantities import Seconds
from dfs.client import ClusterAccess, DfsClient
from dfs.client.rpc.cluster_search import system_config
from dfs.config import DEFAULT_CONFIG, load_config
from dfs.errors import ConfigError, DfsError
from dfs.formatting import shell_quote
from dfs.local.cluster import LocalCluster
from dfs.local.health import check_state, describe_disks
from dfs.net.parts import NewAttributes

WAIT: Final = "Seconds to wait for health (60)."
GRACE: Final = "Seconds before SIGKILL (10)."
WHAT_TO_TYPE_NEXT: Final = """\

what to type next:
  dfs put FILE /       store a file (directories: put -r)
  dfs ls -lh /         see it
  dfs get /FILE copy   fetch it
  dfs mount ~/files    have the same files as a folder, for all your programs
  dfs status           see how masters and chunk servers are
  dfs down             stop the cluster; everything stays on disk"""


@verb("up")
@click.option("--wait", "wait_s", type=Seconds(1, 3600), metavar="SECONDS", default=60.0, help=WAIT)
@pass_cli
def up_verb(cli: Cli, wait_s: float) -> None:
    """Start all masters and chunk servers of a cluster.ini on this machine, and wait until they are healthy.

    Without any cluster.ini a default one is written to your data folder: 3 masters and 4 chunk servers on loopback. The
    cluster is remembered in your settings, so that every later command finds it from any folder. It runs until
    `dfs down`.
    """
    path, is_new = _config_to_start(cli)
    config = load_config(path)
    for warning in config.warnings:
        click.echo(f"dfs: up: warning: {output.escape_controls(warning)}", err=True)
    if is_new:
        output.line(f"wrote {path}")
    local = LocalCluster(config)
    started_s = time.monotonic()
    try:
        started = _start(local, wait_s)
    finally:
        if local.pids():  # one that never ran is not the cluster that later commands mean
            _remember(cli, path)
    with DfsClient(ClusterAccess.from_config(config)) as client:
        check_state(config, client)
        give_root(client, os.geteuid(), os.getegid())
        failed = describe_disks(config, client)
    health = "degraded" if failed else "healthy"
    masters, servers = len(config.masters), len(config.chunk_servers)
    nodes = f"{output.count_text(masters, 'master')}, {output.count_text(servers, 'chunk server')}"
    if started:
        duration = output.duration_text(time.monotonic() - started_s)
        output.line(f"cluster {config.name!r} is up and {health} after {duration}: {nodes}")
    else:
        output.line(f"cluster {config.name!r} was up already and is {health}: {nodes}")
    output.lines(f"  {text}" for text in failed)
    output.line(f"  configuration  {output.for_terminal(str(config.source))}")
    output.line(f"  logs           {output.for_terminal(str(config.run_dir))}")
    output.line(WHAT_TO_TYPE_NEXT)


def give_root(client: DfsClient, uid: int, gid: int) -> None:
    """Let the root directory, when nobody but the superuser owns it, belong to the user who runs the cluster: else he
    could make nothing in it through a mounted folder."""
    root = client.stat("/")
    if uid and root.mode and not root.uid:  # without a mode the upgrade is not finished
        client.set_attributes("/", NewAttributes(uid=uid, gid=gid))


def _config_to_start(cli: Cli) -> tuple[Path, bool]:
    """Return the cluster.ini to start, and whether it was written just now."""
    found = cli.find_config()
    is_chosen = cli.config is not None or str(found) == (cli.environ.get("DFS_CONFIG") or cli.settings.config)
    if found is not None and found == system_config() and not is_chosen:
        raise LocalError(
            f"{found} is the cluster of this machine: systemd runs its daemons (systemctl start dfs-master@NAME,"
            f" dfs-chunk@NAME); `dfs status` shows how they are; {how_to_begin()}"
        )
    if found is not None:
        if not found.exists() and cli.config is None and str(found) == cli.settings.config:
            raise ConfigError(  # another cluster would run in its place, and its files would seem to be gone
                f"your cluster's configuration {found} is not there: is its disk mounted, or was the folder moved?"
                " Bring it back, or name it with --config FILE; `dfs config --unset config` forgets that cluster"
            )
        return found.absolute(), False
    path = default_config()
    if path.exists():
        return path, False
    text = DEFAULT_CONFIG.read_text(encoding="utf-8")
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        why = error.strerror or error
        raise ConfigError(f"cannot write the default {path}: {why}; {how_to_begin()}") from None
    return path, True


def _remember(cli: Cli, path: Path) -> None:
    """Note the cluster in the settings; another cluster has other directories, so its current one is the root."""
    settings = cli.settings
    if settings.config == str(path):
        return
    if settings.config and os.access(settings.config, os.R_OK):
        before = output.display(settings.config)
        click.echo(f"dfs: up: from now on your commands mean this cluster, not that of {before}", err=True)
        click.echo(f"dfs: up: to go back to that one: dfs config config {shell_quote(settings.config)}", err=True)
    settings.config = str(path)
    settings.cwd = settings.previous_cwd = "/"
    try:
        cli.save_settings()
    except ConfigError as error:
        why = output.escape_controls(error.message)
        click.echo(
            f"dfs: up: warning: the cluster is not remembered: {why}; until then name it with --config or"
            f" DFS_CONFIG={shell_quote(str(path))}",
            err=True,
        )


def _start(local: LocalCluster, wait_s: float) -> list[str]:
    before = local.pids()
    try:
        return local.up(wait_s)
    except DfsError as error:
        first, _, rest = error.message.partition("\n")
        for text in rest.splitlines():  # the last words of daemons that died
            click.echo(f"  {output.escape_controls(text)}", err=True)
        above = "; see above" if rest else ""
        is_running = local.pids().keys() > before.keys()
        way_out = "; what was started keeps running: see `dfs status`, stop it with `dfs down`" if is_running else ""
        raise type(error)(f"{first.rstrip(':')}{above}{way_out}", **error.details) from error


@verb("down")
@click.option("--grace", "grace_s", type=Seconds(0, 600), metavar="SECONDS", default=10.0, help=GRACE)
@pass_cli
def down_verb(cli: Cli, grace_s: float) -> None:
    """Stop all masters and chunk servers of the cluster that run on this machine. What is stored stays."""
    from dfs.mount.device import mounts

    config = cli.cluster_config()
    stopped = LocalCluster(config).down(grace_s)
    if stopped:
        output.line(f"cluster {config.name!r} is down: stopped {', '.join(sorted(stopped))}")
    else:
        hint = cli.way_out_of_folder()
        output.line(f"cluster {config.name!r} does not run on this machine{f'; {hint}' if hint else ''}")
    for found in mounts():
        if found.may_belong_to(config.name) and os.geteuid() in (0, found.user):
            folder = str(found.folder)
            way = f"dfs umount {shell_quote(folder)}"
            output.line(f"still mounted: {output.display(folder)} (to take it away: {way})")
