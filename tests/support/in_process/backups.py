"""An in-process cluster for backup tests: real services and files, and test-driven heartbeats, tasks and time."""

import dataclasses
import io
import os
import shutil
from pathlib import Path
from typing import Any

from dfs.admin.local import backup_restore
from dfs.chunk.storage.backups import backups_in
from dfs.chunk.storage.replicas import read_bytes
from dfs.config import ChunkServerConfig, ClusterConfig
from dfs.master.assembly import Master
from dfs.master.raft_state import MasterState
from dfs.master.state.queries.files import extent_window
from dfs.master.state.queries.listings import list_directory
from dfs.master.tasks import run_and_log_errors
from dfs.net import messages as m
from dfs.net.parts import DeleteReplica, DiskReport, ReplicaReport
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline
from dfs.testing.clock import FakeClock
from tests.support.in_process.cluster import CAPACITY, MemoryChunkServer, MemoryCluster


class BackupCluster(MemoryCluster):
    """Three masters and some chunk servers. Keywords override the configuration.

    `free` is the free space that each server reports, and servers in `down` send no heartbeats.
    """

    def __init__(self, folder: Path, *, chunk_servers: int = 3, level: int = LEVEL, **settings: Any) -> None:
        self.folder, self._settings = folder, {"heartbeat_interval_s": 1.0, "dead_after_s": 10.0, **settings}
        self.clock = FakeClock(wall_ms=SYSTEM_CLOCK.wall_ms())
        self.free: dict[str, int] = {}
        self.down: set[str] = set()
        self._processes: dict[str, bytes] = {}
        self._removed: dict[str, list[ChunkHandle]] = {}
        super().__init__(folder, masters=3, chunk_servers=chunk_servers, clock=self.clock, level=level)
        for master in self.masters:
            master.log.disk = folder / master.name
        servers = (ChunkServerConfig(name=it.name, address=it.address, data_dirs=()) for it in self.chunk_servers)
        self.config = dataclasses.replace(self.config, chunk_servers=tuple(servers))

    def _begin_incarnation(self) -> None:
        self.run(self.leader.runner.tasks["writers"].run_once())

    def _make_config(self, *arguments: Any) -> ClusterConfig:
        return dataclasses.replace(super()._make_config(*arguments), **self._settings)

    @property
    def leader(self) -> Master:
        return self.master(self.group.leader or "")

    def _register(self, _master: str, server: MemoryChunkServer) -> None:
        store, reports, deadline = server.store, self.leader.reports, Deadline.after(10)
        process = self._processes[server.name] = os.urandom(16)
        registration = m.RegisterServer(store.server_id, server.name, server.address, "r", process, CAPACITY, LEVEL)
        self.run(reports.register(registration, deadline))
        self._heartbeat(server)
        self.report(server)

    def report(self, server: MemoryChunkServer) -> None:
        """Send a full chunk report, and carry out the resulting deletions."""
        store, reports, deadline = server.store, self.leader.reports, Deadline.after(10)
        replicas = filter(None, map(store.replica, sorted(store.handles())))
        held = tuple(ReplicaReport(item.handle, item.length, item.crc) for item in replicas)
        page = m.ChunkReport(store.server_id, self._processes[server.name], 1, 0, True, held)
        reply = self.run(reports.report(page, deadline))
        self._delete(server, reply.orders)
        self.run(reports.compare_next())

    def _heartbeat(self, server: MemoryChunkServer) -> None:
        free, removed = self.free.get(server.name, CAPACITY), tuple(self._removed.pop(server.name, ()))
        disks = (DiskReport("memory", CAPACITY, free, 0, "ok" if free else "full"),)
        beat = m.Heartbeat(
            server.store.server_id, self._processes[server.name], CAPACITY, free, 0, 0, disks, (), removed
        )
        self._delete(server, self.run(self.leader.reports.heartbeat(beat)).orders)

    def _delete(self, server: MemoryChunkServer, orders: tuple[DeleteReplica, ...]) -> None:
        for order in orders:
            server.store.delete(order.handle)
            self._removed.setdefault(server.name, []).append(order.handle)

    def pass_time(self, seconds: float, *, runs_backups: bool = True) -> None:
        """Advance the clock, then run the leader's garbage and backup tasks and carry out the resulting deletions."""
        self.clock.advance(seconds)
        leader = self.leader
        garbage = leader.runner.tasks["garbage"]
        for task in (leader.backups if runs_backups else None, garbage, None, None):
            for server in self.chunk_servers:
                if server.name not in self.down:
                    self._heartbeat(server)
            if task is not None:
                self.run(run_and_log_errors(task))

    def put(self, path: str, size: int = 100_000) -> bytes:
        data = os.urandom(size)
        with self.client() as client:
            client.put(io.BytesIO(data), path, overwrite=True)
        self.clock.advance(0.01)
        return data

    def delete(self, path: str) -> None:
        with self.client() as client:
            client.delete(path, skip_trash=True)

    def take_backup(self) -> m.BackupFile:
        self.clock.advance(0.01)
        with self.client() as client:
            newest = client.admin.take_backup().newest
        assert newest is not None
        self.clock.advance(0.01)
        return newest

    def stored_backups(self) -> dict[str, list[m.BackupFile]]:
        found = {server.name: backups_in(self.folder / server.name) for server in self.chunk_servers}
        return {name: backups for name, backups in found.items() if backups}

    def replica_count(self) -> int:
        return sum(len(server.store.handles()) for server in self.chunk_servers)

    def install(self, state: MasterState) -> None:
        """Give every master the state of a restore or import, and let m1 lead it. The backup task has not run yet."""

        async def load() -> None:
            for master in self.masters:
                shutil.rmtree(self.folder / master.name / "raft", ignore_errors=True)
                (self.folder / master.name / "raft").mkdir(parents=True)
                master.state.load(state.dump())

        self.clock.advance(1)
        self.lead("m2")
        self.run(load())
        self.lead("m1")
        self._begin_incarnation()
        self.clock.advance(1)

    def restored_state(self, backup: m.BackupFile | None = None) -> MasterState:
        """Return the state that `dfs admin restore` would install now."""
        found = backup_restore.search(self.config, self.key)
        state = backup_restore.load(found, backup or backup_restore.choose(found, None), self.key, self.folder)
        state.check_invariants()
        return state

    def restored_files(self, backup: m.BackupFile | None = None) -> dict[str, bytes]:
        """Return the content of every file in the root directory of `restored_state`, read from the servers' stores."""
        state = self.restored_state(backup)
        paths = ["/" + entry.path for entry in list_directory(state.parts, "/", "", 1000)[0]]
        return {
            path: b"".join(self._read(state, *it) for it in extent_window(state.parts, path, 0, 100, 0).extents)
            for path in paths
        }

    def _read(self, state: MasterState, handle: ChunkHandle, offset: int, length: int) -> bytes:
        if content := state.parts.chunks.inline.get(handle):
            return content[offset : offset + length]
        stores = [server.store for server in self.chunk_servers if server.store.replica(handle)]
        assert stores, "a chunk of the backup was deleted"
        with stores[0].open(handle) as opened:
            return bytes(read_bytes(opened, offset, length))
