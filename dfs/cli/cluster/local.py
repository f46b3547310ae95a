"""The `up` and `down` commands: run a complete cluster on this machine."""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click

from dfs import config as configuration
from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.health import check_started, single_copy_notes, unresponsive_nodes
from dfs.admin.local.node_disks import has_node_data, refuse_missing_run_files
from dfs.cli import output
from dfs.cli.context import Cli, default_config, new_cluster_hint
from dfs.cli.group import command, pass_cli
from dfs.cli.quantities import Seconds
from dfs.client import ClusterAccess, DfsClient
from dfs.client.rpc.cluster_search import system_config
from dfs.config import DEFAULT_CONFIG, load_config, parse_config
from dfs.errors import ConfigError, DeadlineExceeded, DfsError, InvalidArgument, LocalError
from dfs.net.parts import NewAttributes
from dfs.net.sockets import is_own_address
from dfs.rules.formatting import shell_quote
from dfs.runtime.clock import Deadline
from dfs.system import presence
lazy from dfs.mount import device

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
@click.argument("names", nargs=-1, metavar="[NODE]...")
@click.option("--wait", "wait_s", type=Seconds(1, 3600), metavar="SECONDS", default=60.0, help=WAIT)
@pass_cli
def up_command(cli: Cli, names: tuple[str, ...], wait_s: float) -> None:
    """Start the nodes in cluster.ini on this machine and wait until they are healthy.

    If there is no cluster.ini, a default one with 3 masters and 4 chunk servers on loopback is written to your data
    directory. Its path is saved in your settings, so later commands find the cluster from any directory. The cluster
    runs until `dfs down`.

    A NODE is the name of a section of cluster.ini, such as m1 or c4. With names, only those nodes are started.

    Exits with 0 once the nodes have joined the cluster, even if it is degraded. If too few masters run to elect a
    leader, named nodes only have to respond. After a failure, the nodes that started keep running.
    """
    path, is_new = _config_to_start(cli, names)
    config = load_config(path)
    for warning in config.warnings:
        output.notice(f"dfs: up: warning: {output.escape_controls(warning)}")
    if is_new:
        output.message(f"wrote {path}")
    local = LocalCluster(config)
    if names:
        _up_nodes(cli, path, local, [*dict.fromkeys(names)], wait_s)
        return
    started_s, is_new_cluster = time.monotonic(), not has_node_data(config)
    with _starting(cli, path, local):
        started = local.up(wait_s, _report)
    with DfsClient(ClusterAccess.from_config(config)) as client:
        failed, notes = check_started(config, client), single_copy_notes(config, client)
        chown_root(client, os.geteuid(), os.getegid())
    health = "degraded" if failed else "healthy"
    masters, servers = len(config.masters), len(config.chunk_servers)
    nodes = f"{output.count_text(masters, 'master')}, {output.count_text(servers, 'chunk server')}"
    if started:
        duration = output.duration_text(time.monotonic() - started_s)
        output.message(f"cluster {config.name!r} is up and {health} after {duration}: {nodes}")
    else:
        output.message(f"cluster {config.name!r} is already up and {health}: {nodes}")
    output.messages(f"  {text}" for text in (*failed, *notes))
    output.message(f"  configuration  {output.for_terminal(str(config.source))}")
    output.message(f"  logs           {output.for_terminal(str(config.run_dir))}")
    if (key_file := cli.find_key_file()) is not None:
        hint = "`dfs logout`" if str(key_file) == cli.settings.key_file else "unsetting DFS_KEY_FILE"
        output.message(f"  access key     {output.for_terminal(str(key_file))} (in use until {hint})")
    if started and is_new_cluster:
        output.message("This is a new, empty cluster.")
    output.message(NEXT_STEPS)


def _up_nodes(cli: Cli, path: Path, local: LocalCluster, names: Sequence[str], wait_s: float) -> None:
    """Start the named nodes, and report the state of the whole cluster."""
    config, deadline = local.config, Deadline.after(wait_s)
    started = local.start_all(names)
    with _starting(cli, path, local, names):
        has_quorum = local.wait_joined(names, deadline, _report)
    if started:
        output.message(f"started {', '.join(started)}")
    if running := [name for name in names if name not in started]:
        output.message(f"already running: {', '.join(running)}")
    with DfsClient(ClusterAccess.from_config(config)) as client:
        absent = unresponsive_nodes(config, client, local.names)  # the leader notices a stopped server only later
        state, details = "unavailable: too few masters are running to elect a leader", []
        if has_quorum:
            failed = check_started(config, client)
            state = "up and degraded" if failed else "partly up" if absent else "up and healthy"
            details = [*failed, *single_copy_notes(config, client)]
            chown_root(client, os.geteuid(), os.getegid())
    output.message(f"cluster {config.name!r} is {state}")
    output.messages(f"  {text}" for text in details)
    if absent:
        output.message(f"  not responding: {', '.join(absent)}")


def chown_root(client: DfsClient, uid: int, gid: int) -> None:
    """Transfer a root-owned `/` to the user who runs the cluster, who could otherwise not write to it on a mount."""
    root = client.stat("/")
    if uid and root.mode and not root.uid:  # no mode means that the upgrade is not finished
        client.set_attributes("/", NewAttributes(uid=uid, gid=gid))


def _config_to_start(cli: Cli, names: Sequence[str] = ()) -> tuple[Path, bool]:
    """Return the cluster.ini to start and whether this call created it, which it does only without node `names`."""
    found = cli.find_node_config()
    is_chosen = configuration.find_config(cli.config, cli.environ, Path.cwd()) or cli.settings.config
    if found is not None and found == system_config() and not is_chosen:
        raise LocalError(
            f"{found} describes this machine's system-wide cluster, which systemd manages (systemctl start"
            f" dfs-master@NAME, dfs-chunk@NAME); `dfs status` shows its health; {new_cluster_hint()}"
        )
    if found is not None:
        if not presence.exists(found) and cli.config is None and str(found) == cli.settings.config:
            raise ConfigError(  # starting a new cluster instead would look like data loss
                f"your cluster's configuration {found} does not exist: is its disk mounted, or was the"
                " directory moved? Restore it, pass --config FILE, or forget that cluster with `dfs config"
                " --unset config`"
            )
        return found.absolute(), False
    path = default_config()
    if presence.exists(path):
        return path, False
    if names:
        raise InvalidArgument("there is no cluster.ini yet; run `dfs up` without node names, or pass --config FILE")
    text = DEFAULT_CONFIG.read_text(encoding="utf-8")
    refuse_missing_run_files(parse_config(text, path))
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
        output.notice(f"dfs: up: commands now use this cluster instead of {before}")
        output.notice(f"dfs: up: to switch back: dfs config config {shell_quote(settings.config)}")
    try:
        with cli.changing_settings() as changed:
            changed.config = str(path)
            changed.start_at("/")
    except ConfigError as error:
        why = output.escape_controls(error.message)
        click.echo(
            f"dfs: up: warning: cannot save this cluster as the default: {why}; select it with --config or"
            f" DFS_CONFIG={shell_quote(str(path))}",
            err=True,
        )


def _report(text: str) -> None:
    output.notice(f"dfs: up: {text}")


@contextmanager
def _starting(cli: Cli, path: Path, local: LocalCluster, names: Sequence[str] = ()) -> Iterator[None]:
    """Explain a failed start, and make the cluster the user's default if any of its nodes runs."""
    before = local.pids()
    try:
        yield
    except DfsError as error:
        first, _, rest = error.message.partition("\n")
        for text in rest.splitlines():  # the final log lines of daemons that exited
            output.notice(f"  {output.escape_controls(text)}")
        # The error of a single request suggests --timeout, which does not apply here.
        parts = [first.rstrip(":").replace("; try again, or allow more time with --timeout", "")]
        if rest:
            parts.append("see above")
        if isinstance(error, DeadlineExceeded):
            parts.append("allow more time with --wait, or restart a node that hangs")
        now = local.pids()
        if running := [name for name in names if name in now]:
            parts.append(f"still running: {', '.join(running)} (to stop: `dfs down {' '.join(running)}`)")
        elif now.keys() > before.keys():
            parts.append("the nodes that started are still running: see `dfs status`, or stop them with `dfs down`")
        raise type(error)("; ".join(parts), **error.details) from error
    finally:
        if local.pids():
            _remember(cli, path)


@command("down")
@click.argument("names", nargs=-1, metavar="[NODE]...")
@click.option("--grace", "grace_s", type=Seconds(0, 600), metavar="SECONDS", default=10.0, help=GRACE)
@pass_cli
def down_command(cli: Cli, names: tuple[str, ...], grace_s: float) -> None:
    """Stop the cluster's masters and chunk servers on this machine. The data stays on disk.

    A NODE is the name of a section of cluster.ini, such as m1 or c4. With names, only those nodes are stopped, and
    `dfs up NODE` starts them again. The command fails if a named node runs but was not started by `dfs up`, or if a
    node does not exit after SIGKILL.
    """
    config = cli.cluster_config()
    local = LocalCluster(config)
    if names:
        _down_nodes(local, [*dict.fromkeys(names)], grace_s)
        return
    stopped = local.down(grace_s)
    if stopped:
        output.message(f"cluster {config.name!r} is down: stopped {', '.join(sorted(stopped))}")
    else:
        hint = cli.local_config_hint()
        output.message(f"cluster {config.name!r} is not running on this machine{f'; {hint}' if hint else ''}")
    here = (name for name, node in config.nodes.items() if is_own_address(node.address))
    if foreign := [name for name in here if local.is_listening(name)]:
        output.notice(f"dfs: down: warning: {_cannot_stop(local, foreign)}")
    # The mount table has only the cluster's name, which several clusters may share.
    own = [
        str(it.mount_point) for it in device.mounts() if it.may_belong_to(config.name) and os.geteuid() in (0, it.user)
    ]
    for directory in own:
        advice = f"if it belongs to this cluster: dfs umount {shell_quote(directory)}"
        output.message(f"still mounted: {output.display(directory)} ({advice})")
    if own:
        output.message("mounts that you keep will resume after `dfs up`")


def _down_nodes(local: LocalCluster, names: Sequence[str], grace_s: float) -> None:
    stopped = local.down(grace_s, names)
    if stopped:
        output.message(f"stopped {', '.join(sorted(stopped))}; still running: {', '.join(local.pids()) or 'none'}")
    foreign = [name for name in names if name not in stopped and local.is_listening(name)]
    if others := [name for name in names if name not in (*stopped, *foreign)]:
        output.message(f"already stopped, or not started by `dfs up` on this machine: {', '.join(others)}")
    if foreign:
        raise LocalError(_cannot_stop(local, foreign))


def _cannot_stop(local: LocalCluster, foreign: Sequence[str]) -> str:
    addresses = ", ".join(local.config.nodes[name].address for name in foreign)
    return (
        f"cannot stop {', '.join(foreign)}: a process that `dfs up` did not start here listens at {addresses};"
        " stop it on its machine with `systemctl stop`, or find it with `ss -ltnp`"
    )
