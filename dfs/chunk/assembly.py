"""Assembles a chunk server from its components, and starts and ends their threads."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from threading import Thread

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
from dfs.chunk.storage.inventory import Inventory
from dfs.chunk.storage.marks import MarkFiles
from dfs.chunk.storage.progress import StoreProgress
from dfs.chunk.storage.replica_index import SAVE_EVERY_S
from dfs.chunk.storage.server_scrub import ServerScrub
from dfs.chunk.storage.store import FileStore
from dfs.chunk.tails.service import TailReports
from dfs.config import ChunkServerConfig, ClusterConfig
from dfs.errors import ConfigError
from dfs.net.blocking.listener import ServeLimits, serve_forever
from dfs.net.blocking.local import LocalListener
from dfs.net.security.auth import ClusterKey
from dfs.net.sockets import MOVED_EVERY_S, LateAddresses
from dfs.rules.ids import ServerId
from dfs.runtime.data_mounts import find_unmounted, remember_mounts
from dfs.runtime.log import get_logger
from dfs.system.boot import boot_id, is_boot_id_masked
from dfs.system.waits import Event

SERVE_LIMITS = ServeLimits(drain_s=1.0)  # for requests in flight at shutdown; writers retry on other servers
THREAD_END_S = 1.0  # timeout for joining each background thread

Task = tuple[str, Callable[[Event], None]]  # the name and the main loop of a thread

log = get_logger(__name__)


class ChunkServer:
    """Opens the store and connects the parts of one chunk server. `stack` closes them after `shut_down`."""

    def __init__(
        self, config: ClusterConfig, server: ChunkServerConfig, key: ClusterKey, stack: ExitStack, stop: Event
    ) -> None:
        self._config, self._key, self._stack, self._stop = config, key, stack, stop
        self.must_restart, self._is_serving = Event(), Event()
        cluster = ClusterFacts()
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
        self.leader = LeaderConnection(masters, key)
        self._link_checks = LinkChecks(service.peers, service.meter.received_size)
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
        self._link_checks.wake()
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
