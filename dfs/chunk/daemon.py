"""The chunk server daemon: wires up the components, starts their threads and shuts down on a signal."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from threading import Event, Thread
from types import FrameType
from typing import TYPE_CHECKING

from dfs.chunk.drain import DiskDrain
from dfs.chunk.heartbeat import ClusterFacts, DeletionOrders, Heartbeats, LeaderConnection, ServerRegistration
from dfs.chunk.master_addresses import MasterAddresses
from dfs.chunk.replication.link_checks import LinkChecks
from dfs.chunk.replication.replicator import worker_count
from dfs.chunk.serving.groups import GroupLookup
from dfs.chunk.serving.service import ChunkService
from dfs.chunk.start_reports import StartReports
from dfs.chunk.storage.disk import CachedSpaceProbe, Disk
from dfs.chunk.storage.disk_watch import DiskMonitor
from dfs.chunk.storage.identity import can_start_without
from dfs.chunk.storage.inventory import Inventory
from dfs.chunk.storage.marks import MarkFiles
from dfs.chunk.storage.progress import StoreProgress
from dfs.chunk.storage.replica_index import SAVE_EVERY_S
from dfs.chunk.storage.server_scrub import ServerScrub
from dfs.chunk.storage.store import FileStore
from dfs.chunk.tails.service import TailReports
from dfs.config import ChunkServerConfig, ClusterConfig
from dfs.errors import ConfigError, DfsError
from dfs.net.blocking.listener import CONNECTIONS_MAX, Listener, ServeLimits, serve_forever
from dfs.net.blocking.local import LocalListener
from dfs.net.security.auth import ClusterKey
from dfs.net.security.hello_formats import LEVEL_UNKNOWN
from dfs.net.sockets import BIND_RETRY_S, MOVED_EVERY_S, LateAddresses
from dfs.rules.ids import ServerId
from dfs.runtime.data_mounts import find_unmounted, refuse_unmounted, remember_mounts
from dfs.runtime.descriptor_limit import raise_descriptor_limit
from dfs.runtime.log import configure, get_logger
from dfs.system.allocator import limit_arenas
from dfs.system.boot import boot_id, is_boot_id_masked
from dfs.system.restart import restart_in_place

if TYPE_CHECKING:
    from dfs.net.metrics_port import MetricsPort

SERVE_LIMITS = ServeLimits(drain_s=1.0)  # for requests in flight at shutdown; writers retry on other servers
THREAD_END_S = 1.0  # timeout for joining each background thread
DESCRIPTORS_WANTED = 4 * CONNECTIONS_MAX + 1024  # a socket and a file per connection, plus the descriptor caches

Task = tuple[str, Callable[[Event], None]]  # the name and the main loop of a thread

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
        listener = Listener.bind(server.bind_address, advertised=server.address)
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


def _open_store(config: ClusterConfig, server: ChunkServerConfig, progress: StoreProgress) -> FileStore:
    unmounted = find_unmounted(server.data_dirs)  # before the store removes `new-disk`
    store = FileStore(
        server.data_dirs,
        config.name,
        disk_reserve=config.disk_reserve,
        fsync=config.fsync,
        disk_sleep=config.disk_sleep,
        probe=CachedSpaceProbe(),
        progress=progress,
    )
    try:
        for directory in store.usable_directories():
            if directory not in unmounted:
                remember_mounts(directory)
    except BaseException:
        store.close()
        raise
    return store


class ChunkServer:
    """Opens the store and connects the parts of one chunk server. `stack` closes them after `shut_down`."""

    def __init__(
        self, config: ClusterConfig, server: ChunkServerConfig, key: ClusterKey, stack: ExitStack, stop: Event
    ) -> None:
        self._config, self._key, self._stack, self._stop = config, key, stack, stop
        self.must_restart, self._is_serving = Event(), Event()
        cluster = ClusterFacts()
        key.hellos.known_level = lambda: cluster.level if cluster.is_reported else LEVEL_UNKNOWN
        progress = StoreProgress()
        start = StartReports(config, server, key, progress.report)
        stack.callback(start.end)
        start.begin()
        self.store = store = stack.enter_context(closing(_open_store(config, server, progress)))
        start.end_log()
        directories = self._writable_directories
        self._masters = masters = MasterAddresses([master.address for master in config.masters], directories)
        self.service = service = ChunkService(
            store=store,
            key=key,
            name=server.name,
            address=server.address,
            cluster=cluster,
            tail_disks=store.data_disks,
            locate_group=stack.enter_context(closing(GroupLookup(masters, key))),
        )
        stack.callback(service.close)
        repair_rate = partial(config.server_rate, "repair_rate")
        self._drain = service.drain = DiskDrain(server.name, store, service.tails, repair_rate)
        self._orders = DeletionOrders(store, store.delete_all)
        self._watch = DiskMonitor(store.data_disks, on_return=self._request_restart)
        self._scrub = ServerScrub(store, config, lambda: service.active_streams)
        self.leader, self._link_checks = LeaderConnection(masters, key), LinkChecks(service.peers)
        self.heartbeats = Heartbeats(
            store=store,
            leader=self.leader,
            orders=self._orders,
            replicator=service.replicator,
            card=ServerRegistration(
                server.name, server.address, server.rack, os.urandom(16), boot_id(), is_boot_id_masked()
            ),
            cluster=cluster,
            interval_s=config.heartbeat_interval_s,
            active_streams=lambda: service.active_streams,
            disk_wait_ms=self._watch.wait_ms,
            scrub=self._scrub.status,
            evicting=lambda: self._drain.evicting,
            traffic=service.meter.client_traffic,
            on_registered=start.end,
            links=service.peers.meter,
            check_links=self._link_checks.order,
            marks=MarkFiles(directories, fsync=config.fsync),
        )
        self._tail_reports = TailReports(service.tails, store.server_id, masters, key)
        stack.callback(self._tail_reports.close)

    def start(self, late: LateAddresses | None) -> None:
        store, service, stop = self.store, self.service, self._stop
        copier_count = worker_count(len({disk.device for disk in store.data_disks if not disk.has_failed}))
        tasks: list[Task] = [
            ("tail reports", self._tail_reports.run),
            ("heartbeats", self.heartbeats.run),
            ("orders", self._orders.run),
            ("link checks", self._link_checks.run),
            ("marks", self.heartbeats.marks.run),
            ("master addresses", self._masters.run),
            ("compaction", store.compactor.run),
            *_disk_tasks(store, self._scrub, self._drain),
            ("disk watch", self._watch.run),
            ("address watch", partial(self._watch_addresses, late)),
            *((f"copier {number}", service.replicator.run) for number in range(1, copier_count + 1)),
        ]
        if self._config.local_reads and (local := _open_local_socket(store.server_id)) is not None:
            self._stack.callback(local.close)
            tasks.append(("local socket", partial(serve_forever, local, self._key, service.local.handle, SERVE_LIMITS)))
        self._threads = [Thread(target=work, args=(stop,), name=f"dfs {name}", daemon=True) for name, work in tasks]
        self._is_serving.set()
        for thread in self._threads:
            thread.start()

    def shut_down(self) -> None:
        self._stop.set()
        self.heartbeats.wake()
        self._orders.wake()
        self._link_checks.order(())
        self.leader.close()
        self.service.replicator.close()
        for thread in self._threads:
            thread.join(THREAD_END_S)

    def _request_restart(self) -> None:
        self.must_restart.set()
        self._stop.set()

    def _watch_addresses(self, late: LateAddresses | None, stop: Event) -> None:
        while late is not None and not stop.wait(MOVED_EVERY_S):
            if late.have_moved():
                self._request_restart()

    def _writable_directories(self) -> list[Path]:
        """Return the directories for the mark and the masters' addresses; idle disks only at startup and shutdown."""
        is_running = self._is_serving.is_set() and not self._stop.is_set()
        return self.store.awake_directories() if is_running else self.store.usable_directories()


def _disk_tasks(store: FileStore, scrub: ServerScrub, drain: DiskDrain) -> Iterator[Task]:
    """Yield the threads that each working disk has to itself, so that it never waits for another disk."""
    for number, (disk, scrubber) in enumerate(scrub.scrubbers.items(), start=1):
        yield f"scrubber {number}", scrubber.run
        yield f"index {number}", partial(_keep_index, store, disk)
        yield f"inventory {number}", Inventory(disk, store.forget_missing).run
        yield f"drain {number}", partial(drain.run, disk)


def _keep_index(store: FileStore, disk: Disk, stop: Event) -> None:
    while not stop.wait(SAVE_EVERY_S):
        try:
            store.save_index(disk)
        except Exception:
            log.exception("replica_index_failed")


def _open_local_socket(server_id: ServerId) -> LocalListener | None:
    """Open the Unix socket for short-circuit local reads. On failure return None; clients then read over TCP."""
    try:
        return LocalListener.open(server_id)
    except ConfigError as error:
        log.warning("local_door_closed", reason=error.message, effect="local clients read over TCP")
        return None


def _open_metrics_port(stack: ExitStack, address: str) -> MetricsPort | None:
    """Answer health checks until `stack` is closed."""
    from dfs.net.metrics_port import open_metrics_port  # noqa: PLC0415 - loads the metrics library only when needed

    port = open_metrics_port(address)
    if port is not None:
        stack.callback(port.close)
    return port


def _metrics_page(config: ClusterConfig, name: str, parts: ChunkServer) -> Callable[[], bytes]:
    from dfs.chunk.metrics import ChunkMetrics  # noqa: PLC0415 - as above
    from dfs.net.metrics_port import metrics_renderer  # noqa: PLC0415 - as above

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
