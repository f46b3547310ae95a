"""The three programs of the driver, which the Helm chart starts as `python -m dfs.csi ROLE`."""

import os
import sys
from pathlib import Path
from typing import Final

import click

from dfs import paths
from dfs.client import ClusterAccess
from dfs.csi.state import NodeState
from dfs.errors import DfsError
from dfs.runtime import log
lazy from dfs.csi.controller import run as run_controller
lazy from dfs.csi.mount_service import run as run_mount_service
lazy from dfs.csi.node import run as run_node

_PATH: Final = click.Path(path_type=Path)
_name = click.option("--name", required=True, help="The name of the CSIDriver.")
_socket = click.option("--socket", "socket_path", required=True, type=_PATH, help="The Unix socket to serve gRPC on.")
_metrics = click.option("--metrics", default="127.0.0.1:0", help="The address for metrics and health checks.")
_state = click.option("--state", required=True, type=_PATH, help="A directory of the node that survives a reboot.")
_key_file = click.option("--key-file", required=True, type=_PATH, help="The access key for the driver's root.")


@click.group()
@click.pass_context
def roles(context: click.Context) -> None:
    """Run one part of the CSI driver until SIGTERM."""
    log.configure("csi", str(context.invoked_subcommand), "info", None)


@roles.command()
@_name
@_socket
@_metrics
@click.option("--cluster", required=True, help="The name of the dfs cluster.")
@click.option("--master", "masters", required=True, multiple=True, help="The address of a master (repeatable).")
@click.option("--secret-file", required=True, type=_PATH, help="The cluster secret.")
@click.option("--root", required=True, help="The directory of the cluster that contains the volumes.")
@click.option("--key-secret", default="", help="The Kubernetes Secret in which to keep the access key of the nodes.")
def controller(
    name: str,
    socket_path: Path,
    metrics: str,
    cluster: str,
    masters: tuple[str, ...],
    secret_file: Path,
    root: str,
    key_secret: str,
) -> None:
    """Create, delete, expand, snapshot, restore and clone volumes."""
    run_controller(
        name, socket_path, metrics, ClusterAccess(cluster, masters, secret_file), paths.normalise(root), key_secret
    )


@roles.command()
@_name
@_socket
@_metrics
@_state
@_key_file
@click.option("--node", "node_name", required=True, help="The name of the Kubernetes node.")
def node(name: str, socket_path: Path, metrics: str, state: Path, key_file: Path, node_name: str) -> None:
    """Answer the kubelet, and hold the descriptors of the mounts."""
    run_node(name, socket_path, metrics, NodeState(state.absolute(), key_file.absolute()), node_name)


@roles.command()
@_state
@_key_file
@click.option("--standby", "is_standby", is_flag=True, help="Stop as soon as another mount service starts.")
def mounts(state: Path, key_file: Path, is_standby: bool) -> None:
    """Serve the mounts of this node, and send their saved changes."""
    run_mount_service(NodeState(state.absolute(), key_file.absolute()), is_standby=is_standby)


def main() -> None:
    try:
        roles.main(standalone_mode=False)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except (DfsError, OSError) as error:
        sys.exit(f"dfs.csi: {error}")
    log.flush()
    os._exit(0)  # every call can be interrupted, so do not wait for the threads of those in progress


if __name__ == "__main__":
    main()
