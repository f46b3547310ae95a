"""The `up` and `down` commands: run a complete cluster on this machine."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Final

import click

from dfs import config as configuration
from dfs.cli import output
from dfs.cli.context import Cli, default_config, new_cluster_hint
from dfs.cli.group import command, pass_cli
from dfs.cli.quantities import Seconds
from dfs.client import ClusterAccess, DfsClient
from dfs.client.rpc.cluster_search import system_config
from dfs.config import DEFAULT_CONFIG, load_config
from dfs.errors import ConfigError, DfsError, LocalError
from dfs.formatting import shell_quote
from dfs.local.cluster import LocalCluster
from dfs.local.health import check_started, single_copy_notes
from dfs.net.parts import NewAttributes

WAIT: Final = (
    "Seconds to wait for the cluster to become healthy, or for a loading master to make progress (default 60)."
)
GRACE: Final = "Seconds to wait between SIGTERM and SIGKILL (default 10)."
NEXT_STEPS: Final = """\

next steps:
  dfs put FILE /       upload a file (directories: put -r)
  dfs ls -lh /         list files
  dfs get /FILE copy   download a file
  dfs mount ~/files    mount the cluster for use by any program
  dfs status           show the health of masters and chunk servers
  dfs web              serve a dashboard and a file browser
  dfs down             stop the cluster; the data stays on disk"""


@command("up")
@click.option("--wait", "wait_s", type=Seconds(1, 3600), metavar="SECONDS", default=60.0, help=WAIT)
@pass_cli
def up_command(cli: Cli, wait_s: float) -> None:
    """Start all nodes in cluster.ini on this machine and wait until they are healthy.

    If there is no cluster.ini, a default one with 3 masters and 4 chunk servers on loopback is written to your data
    directory. Its path is saved in your settings, so later commands find the cluster from any directory. The cluster
    runs until `dfs down`.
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
        if local.pids():  # do not make a cluster the default if it never started
            _remember(cli, path)
    with DfsClient(ClusterAccess.from_config(config)) as client:
        failed, notes = check_started(config, client), single_copy_notes(config, client)
        chown_root(client, os.geteuid(), os.getegid())
    health = "degraded" if failed else "healthy"
    masters, servers = len(config.masters), len(config.chunk_servers)
    nodes = f"{output.count_text(masters, 'master')}, {output.count_text(servers, 'chunk server')}"
    if started:
        duration = output.duration_text(time.monotonic() - started_s)
        output.line(f"cluster {config.name!r} is up and {health} after {duration}: {nodes}")
    else:
        output.line(f"cluster {config.name!r} is already up and {health}: {nodes}")
    output.lines(f"  {text}" for text in (*failed, *notes))
    output.line(f"  configuration  {output.for_terminal(str(config.source))}")
    output.line(f"  logs           {output.for_terminal(str(config.run_dir))}")
    if (key_file := cli.find_key_file()) is not None:
        hint = "`dfs logout`" if str(key_file) == cli.settings.key_file else "unsetting DFS_KEY_FILE"
        output.line(f"  access key     {output.for_terminal(str(key_file))} (in use until {hint})")
    output.line(NEXT_STEPS)


def chown_root(client: DfsClient, uid: int, gid: int) -> None:
    """Transfer a root-owned `/` to the user who runs the cluster, who could otherwise not write to it on a mount."""
    root = client.stat("/")
    if uid and root.mode and not root.uid:  # no mode means that the upgrade is not finished
        client.set_attributes("/", NewAttributes(uid=uid, gid=gid))


def _config_to_start(cli: Cli) -> tuple[Path, bool]:
    """Return the cluster.ini to start and whether this call created it."""
    found = cli.find_node_config()
    is_chosen = configuration.find_config(cli.config, cli.environ, Path.cwd()) or cli.settings.config
    if found is not None and found == system_config() and not is_chosen:
        raise LocalError(
            f"{found} describes this machine's system-wide cluster, which systemd manages (systemctl start"
            f" dfs-master@NAME, dfs-chunk@NAME); `dfs status` shows its health; {new_cluster_hint()}"
        )
    if found is not None:
        if not found.exists() and cli.config is None and str(found) == cli.settings.config:
            raise ConfigError(  # starting a new cluster instead would look like data loss
                f"your cluster's configuration {found} does not exist: is its disk mounted, or was the"
                " directory moved? Restore it, pass --config FILE, or forget that cluster with `dfs config"
                " --unset config`"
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
        raise ConfigError(f"cannot write the default {path}: {why}; {new_cluster_hint()}") from None
    return path, True


def _remember(cli: Cli, path: Path) -> None:
    """Save the cluster as the user's default; if it is a different cluster, reset the directory set by `dfs cd`."""
    settings = cli.settings
    if settings.config == str(path):
        return
    if settings.config and os.access(settings.config, os.R_OK):
        before = output.display(settings.config)
        click.echo(f"dfs: up: commands now use this cluster instead of {before}", err=True)
        click.echo(f"dfs: up: to switch back: dfs config config {shell_quote(settings.config)}", err=True)
    settings.config = str(path)
    settings.cwd = settings.previous_cwd = "/"
    try:
        cli.save_settings()
    except ConfigError as error:
        why = output.escape_controls(error.message)
        click.echo(
            f"dfs: up: warning: cannot save this cluster as the default: {why}; select it with --config or"
            f" DFS_CONFIG={shell_quote(str(path))}",
            err=True,
        )


def _start(local: LocalCluster, wait_s: float) -> list[str]:
    before = local.pids()
    try:
        return local.up(wait_s, lambda text: click.echo(f"dfs: up: {text}", err=True))
    except DfsError as error:
        first, _, rest = error.message.partition("\n")
        for text in rest.splitlines():  # the final log lines of daemons that exited
            click.echo(f"  {output.escape_controls(text)}", err=True)
        above = "; see above" if rest else ""
        is_running = local.pids().keys() > before.keys()
        recovery_text = (
            "; the nodes that started are still running: see `dfs status`, or stop them with `dfs down`"
            if is_running
            else ""
        )
        raise type(error)(f"{first.rstrip(':')}{above}{recovery_text}", **error.details) from error


@command("down")
@click.option("--grace", "grace_s", type=Seconds(0, 600), metavar="SECONDS", default=10.0, help=GRACE)
@pass_cli
def down_command(cli: Cli, grace_s: float) -> None:
    """Stop the cluster's masters and chunk servers on this machine. The data stays on disk."""
    from dfs.mount.device import mounts

    config = cli.cluster_config()
    stopped = LocalCluster(config).down(grace_s)
    if stopped:
        output.line(f"cluster {config.name!r} is down: stopped {', '.join(sorted(stopped))}")
    else:
        hint = cli.local_config_hint()
        output.line(f"cluster {config.name!r} is not running on this machine{f'; {hint}' if hint else ''}")
    for found in mounts():
        if found.may_belong_to(config.name) and os.geteuid() in (0, found.user):
            directory = str(found.mount_point)
            hint = f"dfs umount {shell_quote(directory)}"
            output.line(f"still mounted: {output.display(directory)} (to unmount: {hint})")
