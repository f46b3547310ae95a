"""The order in which `dfs serve` starts and stops its children, and what it does in between."""

import contextlib
import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FrameType
from typing import Final, NoReturn

from dfs import paths
from dfs.admin.local.cluster import STOP_GRACE_S, dfs_command, node_command
from dfs.admin.local.health import check_started, wait_until_healthy
from dfs.admin.serve.directory import Machine
from dfs.admin.serve.supervisor import POLL_EVERY_S, Supervisor
from dfs.client import ClusterAccess, DfsClient
from dfs.client.calls.startup import once_accepted
from dfs.config import ClusterConfig
from dfs.errors import AlreadyExists, ConfigError, DeadlineExceeded, DfsError, ReadOnly
from dfs.health.observation import is_running
from dfs.net.attributes import UMASK
from dfs.net.parts import Kind, NewAttributes
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger
from dfs.system import signals

GATEWAY: Final = "dfs s3"  # the names of children; no node has a space in its name
DASHBOARD: Final = "dfs web"
DRAIN_S: Final = 26.0  # longer than the HTTP servers wait for requests in progress and for their workers
WAITING_LOG_EVERY_S: Final = 10.0
STATUS_TIMEOUT_S: Final = 3.0

log = get_logger(__name__)


def run(
    machine: Machine,
    servers: Mapping[str, Sequence[str]],
    buckets: Iterable[str],
    on_ready: Callable[[DfsClient], None],
) -> None:
    """Serve until SIGTERM, SIGINT or SIGHUP. `servers` has the arguments of `GATEWAY` and `DASHBOARD`.

    Raise `DfsError` if a child exits before all are ready.
    """
    config, supervisor = machine.config, Supervisor()
    with signals.handled(_interrupt_once):
        try:
            for name in machine.nodes:
                supervisor.start(name, node_command(config, name))
            supervisor.start(DASHBOARD, dfs_command(config, "web", *servers[DASHBOARD]))
            _wait_for_cluster(machine, supervisor)
            machine.mark_initialized()
            with DfsClient(ClusterAccess.from_config(config)) as client:
                for problem in check_started(config, client):
                    log.warning("cluster_degraded", problem=problem)
                for name in buckets:
                    _create_bucket(client, name, supervisor)
                supervisor.start(GATEWAY, dfs_command(config, "s3", *servers[GATEWAY]))
                supervisor.wait_ready(servers)
                supervisor.restarts = True
                on_ready(client)
            while True:
                supervisor.poll(POLL_EVERY_S)
        except KeyboardInterrupt:
            log.info("stopping")
        finally:
            _ignore_signals()
            supervisor.stop(servers, DRAIN_S)  # requests in progress still need the nodes
            supervisor.stop(machine.nodes, STOP_GRACE_S)
    log.info("stopped")


def _interrupt_once(_number: int, _frame: FrameType | None) -> NoReturn:
    _ignore_signals()
    raise KeyboardInterrupt


def _ignore_signals() -> None:
    for number in signals.ENDING:
        signal.signal(number, signal.SIG_IGN)


def _wait_for_cluster(machine: Machine, supervisor: Supervisor) -> None:
    """Wait without a timeout, because a master may be loading a large state, or other machines may start later.

    Any leader will do: this machine's master may not have been added yet, or may be catching up.
    """
    servers = [server.name for server in machine.config.chunk_servers if server.name in machine.nodes]

    def check() -> bool:
        supervisor.poll()
        return False

    while True:
        try:
            wait_until_healthy(machine.config, servers, Deadline.after(WAITING_LOG_EVERY_S), check)
        except DeadlineExceeded as error:
            if _are_running(machine.config, servers):  # waiting would not help if, for example, a disk was replaced
                log.warning("cluster_degraded", problem=error.details["missing"])
                return
            log.warning("waiting_for_cluster", why=error.details["missing"])
        else:
            return


def _are_running(config: ClusterConfig, servers: Iterable[str]) -> bool:
    """Whether there is a leader, and these chunk servers report to it."""
    try:
        with DfsClient(ClusterAccess.from_config(config), timeout_s=STATUS_TIMEOUT_S) as client:
            return {it.info.name for it in client.cluster_status().servers if is_running(it)}.issuperset(servers)
    except DfsError:
        return False


def _create_bucket(client: DfsClient, name: str, supervisor: Supervisor) -> None:
    path = paths.join(paths.ROOT, name)

    def create() -> None:
        supervisor.poll()  # raises if a node has exited
        if not client.exists(path):
            client.make_directory(path, attributes=NewAttributes(umask=UMASK))  # as through S3
            log.info("bucket_created", bucket=name)

    with contextlib.suppress(AlreadyExists, ReadOnly):  # the reason for that was logged
        once_accepted(create)
    if client.stat(path).kind is not Kind.DIRECTORY:
        raise ConfigError(f"cannot create the bucket {name}: {path} exists and is not a directory")
