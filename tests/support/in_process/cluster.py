"""An in-process cluster: the real master and chunk services on real sockets, with in-memory storage.

The masters share an in-memory log and one asyncio loop in a thread. Chunk servers are threads whose stores are in
memory or in directories.

Chunk servers send only one heartbeat, and the masters keep treating them as alive. Stopping one therefore tests how a
client behaves before the masters detect the failure.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any

from dfs.admin.local.ports import free_ports
from dfs.chunk.serving.groups import GroupLookup
from dfs.chunk.serving.service import ChunkService
from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.identity import DataDirectory
from dfs.chunk.storage.replicas import ChunkStore, Space
from dfs.chunk.storage.store import FileStore
from dfs.client import ClusterAccess, DfsClient, ReadRules
from dfs.config import ClusterConfig, MasterConfig
from dfs.master.assembly import Master, build_master
from dfs.master.raft_state import MasterState
from dfs.net.aio.server import AioServer
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.blocking.local import LocalListener
from dfs.net.messages import ChunkReport, Heartbeat, RegisterServer
from dfs.net.parts import DiskReport, ReplicaReport
from dfs.net.security.auth import ClusterKey
from dfs.net.security.secret_file import make_secret
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, new_server_id
from dfs.runtime.clock import SYSTEM_CLOCK, Clock, Deadline
from tests.support.doubles.memory_log import MemoryGroup
from tests.support.doubles.memory_store import MemoryStore
from tests.support.in_process.masters import create_cluster

CAPACITY = 1 << 40  # bytes; memory is allocated only on write
HEARTBEAT_S = 3600.0  # long enough that no server is declared late during a test
LIMITS = ServeLimits(drain_s=0.5)
CLUSTER = "memory"


class MemoryChunkServer:
    """One chunk server. If `intercept` is set, it sees each connection first and returns whether to serve it."""

    def __init__(
        self,
        name: str,
        key: ClusterKey,
        folder: Path | None = None,
        *,
        is_on_disk: bool = False,
        masters: Sequence[str] = (),
    ) -> None:
        """Start the server.

        `folder` holds record append tails, which are always files; with None the server has no tails. With
        `is_on_disk`, the chunk store is in that directory too. After `set_has_groups`, the server asks `masters` for
        the layouts of erasure groups.
        """
        self._masters, self._has_groups = masters, False
        self.tail_disks: list[Disk] = []
        if folder is not None:
            folder.mkdir()
            room = Space(CAPACITY, CAPACITY)
            disk = Disk(
                DataDirectory(folder), reserve=0, probe=lambda _: room, clock=SYSTEM_CLOCK, on_failed=lambda _: None
            )
            self.tail_disks.append(disk)
        self.name = name
        self.store: ChunkStore = MemoryStore(new_server_id(), CAPACITY)
        self.disk = folder / "disk" if folder is not None and is_on_disk else None
        self.open_store()
        self.intercept: Callable[[Channel], bool] | None = None
        self._key = key
        self._local_thread: threading.Thread | None = None
        self.address = ""
        self.start()

    def open_store(self) -> None:
        """Open the on-disk store, if the server has one."""
        if self.disk is not None:
            self.store = FileStore([self.disk], CLUSTER, disk_reserve=0, fsync=False)

    def start(self) -> None:
        """Start listening. A restarted server keeps its address."""
        self.address = self.address or f"127.0.0.1:{free_ports(1)[0]}"  # the port is not reused while stopped
        listener = Listener.bind(self.address)
        self._listeners = [listener]
        self._lookup = GroupLookup(self._masters, self._key) if self._masters else None
        self.service = ChunkService(
            store=self.store,
            key=self._key,
            name=self.name,
            address=self.address,
            tail_disks=self.tail_disks,
            locate_group=self._lookup,
        )
        self.service.cluster.has_groups = self._has_groups
        self._stop = threading.Event()
        self._thread = threading.Thread(
            target=serve_forever,
            args=(listener, self._key, self._handle, LIMITS, self._stop),
            kwargs={"gate": self.service.gate},
            name=self.name,
            daemon=True,
        )
        self._thread.start()

    def set_has_groups(self) -> None:
        """Enable degraded reads, as a heartbeat reply would."""
        self._has_groups = self.service.cluster.has_groups = True

    def open_local_socket(self) -> None:
        """Serve short-circuit local reads to clients in this process, as the daemon does on its machine."""
        local_listener = LocalListener.open(self.store.server_id)
        self._listeners.append(local_listener)
        self._local_thread = threading.Thread(
            target=serve_forever,
            args=(local_listener, self._key, self.service.local.handle, LIMITS, self._stop),
            daemon=True,
        )
        self._local_thread.start()

    def _handle(self, channel: Channel) -> None:
        if self.intercept is None or self.intercept(channel):
            self.service.handle(channel)

    def stop(self) -> None:
        """Close the port and all connections."""
        self._stop.set()
        for listener in self._listeners:
            listener.close()  # otherwise its thread notices the stop only after the accept timeout
        self._thread.join()
        if self._local_thread is not None:
            self._local_thread.join()
        self.service.close()
        if self._lookup is not None:
            self._lookup.close()

    def damage(self, handle: ChunkHandle, offset: int = 0) -> None:
        """Flip one byte of a stored replica."""
        with self.store.open(handle) as opened:
            byte = os.pread(opened.fd, 1, offset)[0]
            os.pwrite(opened.fd, bytes([byte ^ 0xFF]), offset)


class MemoryCluster:
    """Masters m1, m2, ... and chunk servers c1, c2, ...; m1 is the first leader. Use it as a context manager."""

    def __init__(
        self,
        folder: Path,
        *,
        masters: int = 1,
        chunk_servers: int = 3,
        chunk_size: int = 256 * 1024,
        replication: int = 3,
        clock: Clock = SYSTEM_CLOCK,
        is_on_disk: bool = False,
        level: int = LEVEL,
    ) -> None:
        """`clock` is the masters' clock. With `is_on_disk`, replicas are stored in `folder`/c1/disk and so on."""
        secret = folder / "secret"
        make_secret(secret)
        self.key = ClusterKey.load(secret, CLUSTER)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="dfs-memory-masters", daemon=True)
        self._thread.start()
        self.config = self._make_config(folder, secret, masters, chunk_size, replication)
        self.group = MemoryGroup([master.name for master in self.config.masters])
        self.masters = [self._build_master(master.name, clock) for master in self.config.masters]
        self.ports: dict[str, AioServer] = {}  # of the running masters, whether or not they lead
        self.run(self._start_masters(level))
        addresses = [master.address for master in self.config.masters]
        self.chunk_servers = [
            MemoryChunkServer(f"c{number}", self.key, folder / f"c{number}", is_on_disk=is_on_disk, masters=addresses)
            for number in range(1, chunk_servers + 1)
        ]
        self._register_all("m1")

    def _make_config(
        self, folder: Path, secret: Path, masters: int, chunk_size: int, replication: int
    ) -> ClusterConfig:
        addresses = [f"127.0.0.1:{port}" for port in free_ports(masters)]
        return ClusterConfig(
            source=folder / "cluster.ini",
            name=CLUSTER,
            secret_file=secret,
            run_dir=folder,
            masters=tuple(
                MasterConfig(name=f"m{number}", address=address, raft_address=address, data_dir=folder / f"m{number}")
                for number, address in enumerate(addresses, 1)
            ),
            chunk_servers=(),
            replication=replication,
            chunk_size=chunk_size,
            heartbeat_interval_s=HEARTBEAT_S,
            dead_after_s=10 * HEARTBEAT_S,
        )

    def _build_master(self, name: str, clock: Clock) -> Master:
        """Return a master that has the configured options, as `OptionsTask` would set them. It runs no tasks."""
        state = MasterState(trash_keep_ms=int(self.config.trash_keep_s * 1000), replication=self.config.replication)
        return build_master(self.config, name, self.key, partial(self.group.join, name), state=state, clock=clock)

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the masters' event loop and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(30)

    async def _start_masters(self, level: int) -> None:
        for master in self.masters:
            await master.log.start()
            self.ports[master.name] = await master.service.listen(self.config.master(master.name).address)
        self.group.elect("m1")
        await create_cluster(self.masters[0], level)

    # --- test controls --------------------------------------------------------------------------------

    def access(self) -> ClusterAccess:
        return ClusterAccess.from_config(self.config)

    def client(self, *, timeout_s: float = 30.0, parallel: int = 4, reads: ReadRules | None = None) -> DfsClient:
        return DfsClient(self.access(), timeout_s=timeout_s, parallel=parallel, reads=reads or ReadRules())

    def master(self, name: str) -> Master:
        return next(master for master in self.masters if master.name == name)

    def chunk_server(self, name: str) -> MemoryChunkServer:
        return next(server for server in self.chunk_servers if server.name == name)

    def lead(self, name: str) -> None:
        """Make a master the leader, and let all chunk servers register with it."""

        async def elect() -> None:
            self.group.elect(name)
            if (conversion := self.master(name).conversion).is_pending:
                await conversion.run_once()

        self.run(elect())
        self._register_all(name)

    def _register_all(self, name: str) -> None:
        for server in self.chunk_servers:
            self._register(self.config.master(name).address, server)
        self.run(self.master(name).reports.compare_next())  # as `ReportsTask` would

    def stop_master(self, name: str) -> None:
        """Close a master's port and take it out of the group."""
        master = self.master(name)

        async def stop() -> None:
            if (port := self.ports.pop(name, None)) is not None:
                await port.close()
            await master.log.close()

        self.run(stop())

    def _register(self, master: str, server: MemoryChunkServer) -> None:
        store = server.store
        incarnation = os.urandom(16)
        disks = (DiskReport("memory", CAPACITY, CAPACITY, 0, "ok"),)
        replicas = (store.replica(handle) for handle in sorted(store.handles()))
        held = tuple(ReplicaReport(item.handle, item.length, item.crc) for item in replicas if item is not None)
        deadline = Deadline.after(60)
        with Channel.connect(master, self.key, deadline) as channel:
            channel.call(
                RegisterServer(store.server_id, server.name, server.address, "default", incarnation, CAPACITY, LEVEL),
                deadline,
            )
            channel.call(Heartbeat(store.server_id, incarnation, CAPACITY, CAPACITY, 0, 0, disks), deadline)
            channel.call(ChunkReport(store.server_id, incarnation, 1, 0, is_last=True, replicas=held), deadline)

    # --- shutdown -------------------------------------------------------------------------------------

    def close(self) -> None:
        for server in self.chunk_servers:
            server.stop()
            server.store.close()
        for master in self.masters:
            self.stop_master(master.name)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def __enter__(self) -> MemoryCluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
