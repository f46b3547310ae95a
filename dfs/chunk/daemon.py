"""The chunk server process: open its ports, serve until signalled, and shut down cleanly."""

import gc
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import FrameType

from dfs.chunk.assembly import SERVE_LIMITS, ChunkServer
from dfs.chunk.storage.identity import can_start_without
from dfs.config import ChunkServerConfig, ClusterConfig
from dfs.errors import ConfigError, DfsError
from dfs.net.blocking.listener import CONNECTIONS_MAX, Listener, serve_forever
from dfs.net.blocking.local import DualListener
from dfs.net.security.auth import ClusterKey
from dfs.net.sockets import BIND_RETRY_S, LateAddresses
from dfs.rules.addresses import split_address
from dfs.runtime.data_mounts import find_unmounted, refuse_unmounted
from dfs.runtime.descriptor_limit import raise_descriptor_limit
from dfs.runtime.log import configure, get_logger
from dfs.system.allocator import limit_arenas
from dfs.system.restart import restart_in_place
from dfs.system.waits import Event
lazy from dfs.chunk.metrics import ChunkMetrics
lazy from dfs.net.metrics_port import MetricsPort, metrics_renderer, open_metrics_port

DESCRIPTORS_WANTED = 4 * CONNECTIONS_MAX + 1024  # a socket and a file per connection, plus the descriptor caches

log = get_logger(__name__)


def run(config: ClusterConfig, name: str) -> None:
    """Serve as chunk server `name` until SIGTERM or SIGINT.

    If the server cannot start, log the reason and raise `ConfigError`, `DiskFailed` or `VersionMismatch`.
    """
    configure("chunk", name, "info", None)
    try:
        server = config.chunk_server(name)
        if not can_start_without(unmounted := find_unmounted(server.data_dirs), server.data_dirs):
            refuse_unmounted(unmounted)
        config.check_folders(*server.data_dirs)
        key = ClusterKey.load(config.secret_file, config.name, encrypt=config.encrypt)
        raise_descriptor_limit(DESCRIPTORS_WANTED)
        limit_arenas()
        gc.collect()  # the command line postpones the first one, and until then failed transfers keep their buffers
        stop = Event()
        with _stop_on_signals(stop) as signals:
            late = LateAddresses([server.bind_address])
            while not late.are_ready():
                if stop.wait(BIND_RETRY_S):
                    return
            must_restart = serve(config, server, key, stop, late) and not signals
        if must_restart:
            restart_in_place()
    except DfsError as error:
        log.error("chunk_server_failed", code=error.code, reason=error.message)
        raise


def serve(
    config: ClusterConfig,
    server: ChunkServerConfig,
    key: ClusterKey,
    stop: Event,
    late: LateAddresses | None = None,
) -> bool:
    """Serve until `stop` is set. On return, every thread has exited or been abandoned after a timeout.

    Return whether the process must restart because a missing disk has become available or its address has moved.
    """
    with ExitStack() as stack:
        # Bind first, so that a port in use fails before the disk scan, and liveness checks pass during it.
        listener = _listen(server, is_local=config.local_reads)
        stack.callback(listener.close)
        port = _open_metrics_port(stack, server.metrics_address) if server.metrics_address else None
        parts = ChunkServer(config, server, key, stack, stop)
        parts.start(late)
        if port is not None:
            page = _metrics_page(config, server.name, parts)
            port.attach(page, partial(parts.heartbeats.readiness_problem, config.dead_after_s))
            stack.callback(port.detach)
        log.info("serving", address=listener.address, server=parts.store.server_id)
        try:
            serve_forever(listener, key, parts.service.handle, SERVE_LIMITS, stop, gate=parts.service.gate)
        finally:
            parts.shut_down()
        log.info("stopped")
    return parts.must_restart.is_set()


def _listen(server: ChunkServerConfig, *, is_local: bool) -> Listener:
    """Open the TCP port, and with `is_local` its Unix socket, unless the server's address is only forwarded to it."""
    listener = Listener.bind(server.bind_address, advertised=server.address)
    port = split_address(server.address)[1]
    if is_local and server.bind_address in (server.address, f"0.0.0.0:{port}", f"[::]:{port}"):
        try:
            return DualListener(listener)
        except ConfigError as error:
            log.warning("local_door_closed", reason=error.message, effect="local clients connect over TCP")
    return listener


def _open_metrics_port(stack: ExitStack, address: str) -> MetricsPort | None:
    """Answer health checks until `stack` is closed."""
    port = open_metrics_port(address)
    if port is not None:
        stack.callback(port.close)
    return port


def _metrics_page(config: ClusterConfig, name: str, parts: ChunkServer) -> Callable[[], bytes]:
    syncs = parts.store.syncs
    metrics = ChunkMetrics(name=name, cluster=config.name, service=parts.service, syncs=syncs, leader=parts.leader)
    return metrics_renderer(metrics.families)


@contextmanager
def _stop_on_signals(stop: Event) -> Iterator[list[int]]:
    """Make SIGTERM and SIGINT set `stop`, which the accept loop polls. Yield the list of signals received."""
    received: list[int] = []

    def on_signal(number: int, _frame: FrameType | None) -> None:
        received.append(number)
        stop.set()  # do not log here: the interrupted code may hold the logging lock

    before = {number: signal.signal(number, on_signal) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield received
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
