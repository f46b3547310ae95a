"""Run a chunk server: put its parts together, start their threads, and stop them on a signal."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Final

from dfs.chunk.disk import RecentSpace
from dfs.chunk.disk_watch import DiskWatch
from dfs.chunk.heartbeat import ClusterFacts, DeletionOrders, Heartbeats, LeaderConnection, ServerCard
from dfs.chunk.replicator import COPIERS, Replicator
from dfs.chunk.scrubber import PositionFiles, Scrubber
from dfs.chunk.service import ChunkService
from dfs.chunk.store import FileStore
from dfs.chunk.tails.service import TailReports
from dfs.config import ChunkServerConfig, ClusterConfig
from dfs.errors import ConfigError, DfsError
from dfs.ids import ServerId
from dfs.log import configure, get_logger
from dfs.net.auth import ClusterKey
from dfs.net.listener import CONNECTIONS_MAX, Listener, ServeLimits, serve_forever
from dfs.net.local import LocalListener
from dfs.net.sockets import LOOK_AGAIN_S, MOVED_EVERY_S, LateAddresses
from dfs.system.descriptor_limit import raise_descriptor_limit
from dfs.system.renewal import begin_anew

DRAIN_S = 1.0  # how long work in progress may take to end after a stop; writers try again elsewhere
THREAD_END_S = 1.0  # how long the other threads may take
DESCRIPTORS_WANTED = 4 * CONNECTIONS_MAX + 1024  # a file for each connection, the cache's …

log = get_logger(__name__)


def run(config: ClusterConfig, name: str) -> None:
    """Serve as chunk server `name` until SIGTERM or SIGINT.

    Raise `ConfigError`, `DiskFailed` or `VersionMismatch` when it cannot start; the reason stands in the log, too.
    """
    configure("chunk", name, "info", None)
    try:
        server = config.chunk_server(name)
        config.check_folders(*server.data_dirs)
        key = ClusterKey.load(config.secret_file, config.name)
        raise_descriptor_limit(DESCRIPTORS_WANTED)
        share_arenas()
        stop = threading.Event()
        with _signals_set(stop) as signals:
            late = LateAddresses([server.address])
            while not late.are_ready():
                if stop.wait(LOOK_AGAIN_S):
                    return
            is_anew = serve(config, server, key, stop, late) and not signals
        if is_anew:
            begin_anew()
    except DfsError as error:
        log.error("chunk_server_failed", code=error.code, reason=error.message)
        raise


def serve(
    config: ClusterConfig,
    server: ChunkServerConfig,
    key: ClusterKey,
    stop: threading.Event,
    late: LateAddresses | None = None,
) -> bool:
    """Serve until `stop` is set; every thread has ended or been given up on return.

    Return whether this server is to begin anew, because a disk or an address that was missing is there now.
    """
    is_anew = threading.Event()

    def renew() -> None:
        is_anew.set()
        stop.set()

    def watch_addresses(stop: threading.Event) -> None:
        while late is not None and not stop.wait(MOVED_EVERY_S):
            if late.have_moved():
                renew()

    with contextlib.ExitStack() as stack:
        listener = Listener.bind(server.address)  # first: a taken port must not cost a scan of all disks
        stack.callback(listener.close)
        reserve, fsync, probe = config.disk_reserve, config.fsync, RecentSpace()
        store = FileStore(server.data_dirs, config.name, disk_reserve=reserve, fsync=fsync, probe=probe)
        stack.callback(store.close)
        cluster = ClusterFacts()
        service = ChunkService(
            store=store,
            key=key,
            name=server.name,
            address=server.address,
            cluster=cluster,
            tail_disks=store.data_disks,
        )
        stack.callback(service.close)
        orders = DeletionOrders(store)
        replicator = Replicator(store, key, server.address, is_serving_clients=service.meter.is_serving_clients)
        watch = DiskWatch(store.data_disks, on_return=renew)
        scrubber = Scrubber(
            store,
            PositionFiles(lambda: [disk.path for disk in store.data_disks if disk.is_in_place()]),
            period_s=config.scrub_period_s,
            rate=config.scrub_rate,
            active_streams=lambda: service.active_streams,
        )
        leader = LeaderConnection([master.address for master in config.masters], key)
        heartbeats = Heartbeats(
            store=store,
            leader=leader,
            orders=orders,
            replicator=replicator,
            card=ServerCard(server.name, server.address, server.rack, os.urandom(16)),
            cluster=cluster,
            interval_s=config.heartbeat_interval_s,
            active_streams=lambda: service.active_streams,
            disk_wait_ms=watch.wait_ms,
            scrub=scrubber.status,
        )
        tail_reports = TailReports(service.tails, store.server_id, [master.address for master in config.masters], key)
        stack.callback(tail_reports.close)
        works: list[tuple[str, Callable[[threading.Event], None]]] = [
            ("tail reports", tail_reports.run),
            ("heartbeats", heartbeats.run),
            ("orders", orders.run),
            ("compaction", store.compactor.run),
            ("scrubber", scrubber.run),
            ("disk watch", watch.run),
            ("address watch", watch_addresses),
            *((f"copier {number}", replicator.run) for number in range(1, COPIERS + 1)),
        ]
        if config.local_reads and (local := _open_local_socket(store.server_id)) is not None:
            stack.callback(local.close)
            limits = ServeLimits(drain_s=DRAIN_S)
            works.append(("local socket", functools.partial(serve_forever, local, key, service.local.handle, limits)))
        threads = [threading.Thread(target=work, args=(stop,), name=f"dfs {name}", daemon=True) for name, work in works]
        for thread in threads:
            thread.start()
        stack.callback(_open_metrics(config, server, service, store, leader))
        log.info("serving", address=listener.address, server=store.server_id)
        try:
            serve_forever(listener, key, service.handle, ServeLimits(drain_s=DRAIN_S), stop)
        finally:
            stop.set()
            heartbeats.hurry()
            orders.wake()
            leader.close()
            replicator.close()
            for thread in threads:
                thread.join(THREAD_END_S)
        log.info("stopped")
    return is_anew.is_set()


def _open_local_socket(server_id: ServerId) -> LocalListener | None:
    """Open the local socket for clients of this machine; without one they come over the network."""
    try:
        return LocalListener.open(server_id)
    except ConfigError as error:
        log.warning("local_door_closed", reason=error.message, effect="clients of this machine use the network")
        return None


def _open_metrics(
    config: ClusterConfig, server: ChunkServerConfig, service: ChunkService, store: FileStore, leader: LeaderConnection
) -> Callable[[], None]:
    """Serve metrics where an address is configured for them; return what ends that."""
    if not server.metrics_address:
        return lambda: None
    from dfs.chunk.metrics import ChunkMetrics  # noqa: PLC0415 - not without need: it loads the metrics library
    from dfs.net.metrics_port import open_metrics_port, page_of  # noqa: PLC0415 - likewise

    metrics = ChunkMetrics(name=server.name, cluster=config.name, service=service, syncs=store.syncs, leader=leader)
    port = open_metrics_port(server.metrics_address, page_of(metrics.families))
    return lambda: None if port is None else port.close()


@contextlib.contextmanager
def _signals_set(stop: threading.Event) -> Iterator[list[int]]:
    """Let SIGTERM and SIGINT set `stop`; the accept loop sees it within its poll interval. Give those that came."""
    came: list[int] = []

    def on_signal(number: int, _frame: FrameType | None) -> None:
        came.append(number)
        stop.set()  # and nothing else: the log may be in use by the code that was interrupted

    before = {number: signal.signal(number, on_signal) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield came
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


ARENAS_MAX: Final = 2
_M_ARENA_MAX: Final = -8  # malloc.h of glibc


def share_arenas() -> None:
    """Let all threads share the C library's memory, instead of an arena for every few of them; call before they start.

    A chunk server has a thread for each connection. glibc gives threads up to eight arenas a processor, and each of
    them keeps what its threads once needed: with 200 clients half of a server's memory was such room. Two are enough,
    because only one thread at a time runs Python and allocates.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError:  # musl
        return
    mallopt.restype = ctypes.c_int
    mallopt.argtypes = (ctypes.c_int, ctypes.c_int)
    mallopt(_M_ARENA_MAX, ARENAS_MAX)
