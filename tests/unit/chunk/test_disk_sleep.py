"""Tests that with `disk_sleep`, periodic work leaves an idle disk alone, and resumes when the disk is used."""

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from dfs.chunk.drain import DiskDrain
from dfs.chunk.master_addresses import ADDRESS_FILE, MasterAddresses
from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.storage.backups import BackupStore
from dfs.chunk.storage.disk import IDLE_AFTER_S, PROBE_FILE
from dfs.chunk.storage.disk_watch import DiskMonitor
from dfs.chunk.storage.inventory import LIST_EVERY_S, Inventory
from dfs.chunk.storage.marks import MARK_FILE, MarkFiles
from dfs.chunk.storage.server_scrub import SLEEP_RATE_MIN, ServerScrub
from dfs.chunk.storage.store import FileStore
from dfs.chunk.tails.service import TailService
from dfs.config import DEFAULT_CONFIG, parse_config
from dfs.net import messages as m
from dfs.rules.checksum import crc32c
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import content, put, roomy

LARGE = bytes(300_000)
BACKUP = m.BackupFile(1, 1, 8, crc32c(b"metadata"))


class Server:
    """The periodic work of a chunk server with two disks. The first holds a replica and a backup."""

    def __init__(self, directory: Path, *, disk_sleep: bool) -> None:
        self.paths, self.clock = [directory / "a", directory / "b"], FakeClock()
        store = self.store = FileStore(
            self.paths, "test", disk_reserve=0, disk_sleep=disk_sleep, probe=roomy, clock=self.clock
        )
        disks = store.data_disks
        self.backups = BackupStore(store.server_id, disks, lambda _: False)
        self.backups.answer(m.WriteBackup(b"", BACKUP, 0, b"metadata"))
        self.backups.answer(m.PublishBackup(b"", BACKUP))
        self.handle = put(store, LARGE).handle
        self._watch = DiskMonitor(disks, clock=self.clock)
        self._drain = DiskDrain("c1", store, TailService(disks, store, cast(PeerConnections, None)))
        self._inventories = [Inventory(disk, store.forget_missing, self.clock) for disk in disks]
        self._marks, self._masters = MarkFiles(store.awake_directories), MasterAddresses([], store.awake_directories)

    def work(self) -> None:
        now_ms = self.clock.wall_ms()
        self._marks.mark = m.HistoryMark(1, now_ms, now_ms)
        self._masters.learn((f"host{now_ms}:1",))
        for task in (self._marks.save, self._masters.save, self._watch.run_once, self.store.compactor.run_once):
            task()
        for disk, inventory in zip(self.store.data_disks, self._inventories, strict=True):
            inventory.run_once()
            self.store.save_index(disk)
            self._drain.run_once(disk, threading.Event())
        reply = self.backups.answer(m.ListBackups(b"", BACKUP))
        assert reply == m.ListBackupsReply(self.store.server_id, (BACKUP,), True)
        self.store.disks()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    made = Server(tmp_path, disk_sleep=True)
    made.store.data_disks[1].set_draining(True)
    for _ in range(3):
        made.work()
    made.clock.advance(max(IDLE_AFTER_S, LIST_EVERY_S) + 1)
    yield made
    made.store.close()


def accessed(server: Server, work: Callable[[], object]) -> set[Path]:
    """Return the paths below the data directories that `work` names. Their own inodes are always in memory."""
    paths: set[Path] = set()

    def traced(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(path: Any, *arguments: Any, **options: Any) -> Any:
            paths.add(Path(str(path)))
            return function(path, *arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("open", "stat", "lstat", "listdir", "scandir", "unlink"):
            patch.setattr(os, name, traced(getattr(os, name)))
        patch.setattr(Path, "open", traced(Path.open))
        work()
    return {path for path in paths if any(disk in path.parents for disk in server.paths)}


def test_idle_disks_are_not_accessed(server: Server) -> None:
    assert accessed(server, server.work) == set()


def test_disks_are_probed_without_the_option(tmp_path: Path) -> None:
    server = Server(tmp_path, disk_sleep=False)
    with contextlib.closing(server.store):
        server.clock.advance(IDLE_AFTER_S + 1)
        assert accessed(server, server.work) >= {path / "tmp" / PROBE_FILE for path in server.paths}


@pytest.mark.parametrize("use", ["read", "cached read", "write", "small write", "delete", "scrub"])
def test_disk_in_use_catches_up_until_it_is_idle_again(server: Server, use: str) -> None:
    store, (first, second) = server.store, server.paths
    if use == "cached read":
        content(store, server.handle)
        server.clock.advance(IDLE_AFTER_S + 1)
    server.work()
    {
        "write": lambda: put(store, LARGE),
        "small write": lambda: put(store, b"small"),
        "delete": lambda: store.delete(server.handle),
        "scrub": lambda: store.verify(server.handle),
    }.get(use, lambda: content(store, server.handle))()
    paths = accessed(server, server.work)
    assert paths >= {first / "tmp" / PROBE_FILE, first / MARK_FILE, first / "chunks" / "00"}
    assert any(ADDRESS_FILE in path.name for path in paths)
    assert not any(second in path.parents for path in paths)
    server.clock.advance(IDLE_AFTER_S / 2)
    server.work()
    server.clock.advance(IDLE_AFTER_S / 2 + 1)
    assert accessed(server, server.work) == set()


def test_scrub_is_fast_and_does_not_wake_an_empty_disk(server: Server) -> None:
    config = replace(parse_config(DEFAULT_CONFIG.read_text("utf-8"), Path("/cluster.ini")), disk_sleep=True)
    first, second = ServerScrub(server.store, config, lambda: 0).scrubbers.values()
    second.due_in_s()  # loads its position
    assert accessed(server, second.run_once) == set()
    first.wait = lambda _stop, seconds: bool(server.clock.advance(seconds))
    begun_s = server.clock.monotonic()
    first.run_once()
    assert 0 < server.clock.monotonic() - begun_s < len(LARGE) / SLEEP_RATE_MIN
