"""Metadata backups in process: the schedule, pins, healing, access, and a crash at every step of backup and restore."""

import asyncio
import contextlib
import io
import itertools
import os
import shutil
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from dfs import errors
from dfs.admin.local import backup_restore
from dfs.chunk.storage.backups import BackupStore, backup_path
from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.identity import DataDirectory
from dfs.chunk.storage.replicas import Space
from dfs.config import ChunkServerConfig
from dfs.health.checks.backups import diagnose_backup
from dfs.health.codes import Level
from dfs.master.admin.data_directory import needs_restore, replace_state
from dfs.master.backup.schedule import FIRST_DELAY_S
from dfs.master.deletion.pins import allocation_times
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.cluster.backups import EXPORT_PINS_MAX, Pin
from dfs.master.state.commands import BeginIncarnation, FinishBackup, PinExport, RecordRollback, StageBackup
from dfs.net import messages as m
from dfs.net.aio.channel import AioChannel
from dfs.net.blocking.channel import Channel
from dfs.net.parts import NewChunk, NewExtent
from dfs.net.security.auth import Rights, sign_token
from dfs.raft.storage.journal import Journal
from dfs.raft.storage.offline import read_data_dir
from dfs.rules.checksum import crc32c
from dfs.rules.ids import new_chunk_handle, new_server_id
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline
from tests.support.doubles.memory_log import MemoryLog
from tests.support.in_process.backups import BackupCluster
from tests.support.in_process.single_master import SERVERS, Master

pytestmark = pytest.mark.guarantee("The metadata is backed up automatically")


GRACE_S = 600


def test_backups_are_taken_on_schedule_and_replace_each_other(tmp_path: Path) -> None:
    with BackupCluster(tmp_path, chunk_servers=4, backup_interval_s=1000.0, backup_count=1) as cluster:
        cluster.pass_time(100)
        cluster.pass_time(100)
        assert (cluster.leader.backups.status().state, cluster.stored_backups()) == ("empty", {})
        files = {"/inline": cluster.put("/inline", 100), "/a": cluster.put("/a")}
        cluster.pass_time(1)
        assert cluster.leader.backups.status().state == "waiting"
        cluster.pass_time(FIRST_DELAY_S)
        assert cluster.restored_files() == files
        first = cluster.stored_backups()
        assert len(first) == 3
        files["/b"] = cluster.put("/b")
        cluster.lead("m2")
        cluster.pass_time(990)
        assert cluster.stored_backups() == first, "a new leader continues the schedule"
        cluster.pass_time(10)
        cluster.pass_time(1)
        status = cluster.leader.backups.status()
        assert cluster.stored_backups() == {name: [status.newest] for name in status.servers}
        assert cluster.restored_files() == files
        assert [finding.level for finding in diagnose_backup(status)] == [Level.OK]


@pytest.mark.guarantee("Every file of the newest backup can be restored")
def test_backup_pins_its_own_chunks_until_a_newer_backup_is_durable(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        files = {path: cluster.put(path) for path in ("/deleted", "/replaced")}
        cluster.take_backup()
        cluster.put("/newer")
        new = cluster.put("/replaced")
        cluster.delete("/deleted")
        cluster.delete("/newer")
        cluster.lead("m2")  # full reports queue garbage for deletion too
        cluster.pass_time(1)
        assert cluster.leader.backups.status().pinned_size == 6 * 100_000
        cluster.pass_time(GRACE_S, runs_backups=False)
        assert cluster.replica_count() == 9, "only the chunk that was written after the backup is deleted"
        assert cluster.restored_files() == files
        cluster.pass_time(1)  # the pinned garbage is larger than a backup, so the leader takes one early
        assert cluster.replica_count() == 3
        assert cluster.restored_files() == {"/replaced": new}


def test_little_pinned_garbage_waits_for_the_scheduled_backup(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        for number in range(30):
            cluster.put(f"/inline-{number}", 4000)
        cluster.put("/small", 70_000)
        backup = cluster.take_backup()
        cluster.delete("/small")
        cluster.pass_time(GRACE_S + 1)
        assert (cluster.leader.state.parts.backups.newest, cluster.replica_count()) == (backup, 3)
        cluster.pass_time(3600)
        assert cluster.replica_count() == 0


def test_pin_covers_a_chunk_that_a_leader_with_a_fast_clock_allocated() -> None:
    master, future_ms = Master(), 10**13
    chunk = NewChunk(new_chunk_handle(future_ms), 10, 1, SERVERS)
    master.do(m.CommitFile, "/f", (chunk,), (NewExtent(0, 0, 10),), 1, False, False)
    assert max(allocation_times(master.state)) == future_ms


@pytest.mark.guarantee("A full cluster recovers after a delete")
def test_full_cluster_takes_a_backup_and_frees_pinned_space_at_once(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        kept = cluster.put("/kept")
        cluster.put("/large", 300_000)
        cluster.take_backup()
        cluster.delete("/large")
        cluster.pass_time(5)
        assert cluster.replica_count() == 9
        cluster.free["c1"] = 0
        cluster.pass_time(1)
        assert [len(server.store.handles()) for server in cluster.chunk_servers] == [1, 3, 3]
        assert cluster.restored_files() == {"/kept": kept}


@pytest.mark.guarantee("A recent export stays readable")
def test_export_pins_its_chunks_until_export_keep_ends_or_the_cluster_is_full(tmp_path: Path) -> None:
    with BackupCluster(tmp_path, export_keep_s=5000.0) as cluster, cluster.client() as client:
        for path in ("/expires", "/blocks writes"):
            cluster.put(path, 262_144)
            client.admin.fetch_state(io.BytesIO())
            cluster.delete(path)
            cluster.take_backup()
            cluster.pass_time(4900)
            assert (cluster.replica_count(), cluster.leader.state.parts.chunks.garbage_count) == (3, 1)
            if path == "/blocks writes":
                cluster.free = dict.fromkeys(("c1", "c2", "c3"), 0)
            cluster.pass_time(1)
            assert cluster.replica_count() == 3
            cluster.pass_time(100 if path == "/expires" else 10)
            assert cluster.replica_count() == 0


@pytest.mark.parametrize("fault", ["dead", "damaged", "deleted", "draining"])
def test_lost_copy_of_the_backup_is_replaced(tmp_path: Path, fault: str) -> None:
    with BackupCluster(tmp_path, chunk_servers=4, backup_count=1) as cluster, cluster.client() as client:
        files = {"/a": cluster.put("/a")}
        backup = cluster.take_backup()
        name = min(cluster.stored_backups())
        path = backup_path(tmp_path / name, backup)
        if fault == "dead":
            cluster.down.add(name)
        elif fault == "damaged":
            path.write_bytes(path.read_bytes()[:-1] + b"?!")
            assert cluster.restored_files() == files, "a restore uses the next copy"
        elif fault == "deleted":
            path.unlink()
        else:
            client.servers.decommission(name)
        cluster.pass_time(11)
        cluster.pass_time(1)
        status = cluster.leader.backups.status()
        assert (status.newest != backup, len(status.servers)) == (True, 3)
        assert name not in status.servers or fault in ("damaged", "deleted")
        cluster.down.clear()
        cluster.pass_time(1)
        assert cluster.stored_backups() == {name: [status.newest] for name in status.servers}


def test_failed_backups_keep_the_previous_one_and_are_reported(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        files = {"/a": cluster.put("/a")}
        cluster.take_backup()
        cluster.put("/newer")
        for name in ("c1", "c2"):
            cluster.chunk_server(name).intercept = lambda _: False
        with pytest.raises(errors.Conflict, match="needs 2 chunk servers, but 1 can store it"):
            cluster.take_backup()
        cluster.delete("/a")
        cluster.delete("/newer")
        cluster.pass_time(3 * 3600)
        assert cluster.replica_count() == 3, "a failed attempt pins nothing"
        (finding,) = diagnose_backup(cluster.leader.backups.status())
        assert (finding.level, finding.what.startswith("overdue"), "c1: " in finding.what) == (Level.WARN, True, True)
        cluster.chunk_server("c1").intercept = None
        assert cluster.restored_files() == files


def test_disabling_backups_releases_the_pin_and_deletes_the_copies(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        cluster.take_backup()
        cluster.delete("/a")
        object.__setattr__(cluster.leader.leadership.config, "backup_interval_s", 0.0)
        cluster.pass_time(GRACE_S + 1)
        cluster.pass_time(11)
        assert (cluster.replica_count(), cluster.stored_backups()) == (0, {})
        assert not list((tmp_path / "c1" / "backups").iterdir())


def test_backup_of_another_incarnation_is_kept_and_makes_the_restore_ask(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        own = cluster.take_backup()
        foreign = msgspec.structs.replace(own, taken_ms=own.taken_ms - 1, incarnation=own.incarnation ^ 1)
        os.link(backup_path(tmp_path / "c1", own), backup_path(tmp_path / "c1", foreign))
        newest = cluster.take_backup()
        assert set(cluster.stored_backups()["c1"]) == {foreign, own, newest}
        assert cluster.leader.backups.status().foreign == foreign
        with pytest.raises(errors.Conflict, match="started with an empty namespace"):
            cluster.restored_state()


def test_masters_that_went_back_in_time_take_no_backup_and_delete_none(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        cluster.take_backup()
        stored = cluster.stored_backups()
        cluster.run(cluster.leader.leadership.propose_or_raise(RecordRollback("c1", 1, 99)))
        cluster.pass_time(1)
        cluster.pass_time(2 * 3600)
        with pytest.raises(errors.Conflict, match="went back in time"):
            cluster.take_backup()
        assert cluster.stored_backups() == stored


def test_restore_does_not_guess_while_all_copies_of_a_newer_backup_may_be_unreachable() -> None:
    old = m.BackupFile(1, 1, 1, 1)
    copies = [backup_restore.Copy(old, ChunkServerConfig(name="c1", address="127.0.0.1:1", data_dirs=()))]
    assert backup_restore.choose(backup_restore.Search(copies, {"c2": "down"}), None) == old
    found = backup_restore.Search(copies, {"c2": "down", "c3": "down"})
    with pytest.raises(errors.Conflict, match="may have a newer backup"):
        backup_restore.choose(found, None)
    assert backup_restore.choose(found, old.id) == old


def test_tokens_for_chunks_give_no_access_to_backups(tmp_path: Path) -> None:
    with BackupCluster(tmp_path) as cluster:
        cluster.put("/a")
        backup, deadline, expires_ms = cluster.take_backup(), Deadline.after(30), 2 * SYSTEM_CLOCK.wall_ms()
        client_rights = Rights.READ | Rights.WRITE | Rights.APPEND
        with Channel.connect(cluster.chunk_servers[0].address, cluster.key, deadline) as channel:
            for handle, rights in ((m.BACKUPS_HANDLE, client_rights), (new_chunk_handle(), Rights.SEAL)):
                token = sign_token(cluster.key, handle, rights, expires_ms)
                for request in (
                    m.ListBackups(token),
                    m.ReadBackup(token, backup, 0),
                    m.WriteBackup(token, backup, 0, b"x"),
                    m.PublishBackup(token, backup),
                    m.DeleteBackup(token, backup),
                    m.FindChunks(token, ()),
                ):
                    with pytest.raises(errors.TokenInvalid):
                        channel.call(request, deadline)


def test_backup_table_survives_checkpoint_and_export_and_rejects_a_deposed_leader() -> None:
    master = Master(reloads=True)
    master.apply(BeginIncarnation(7))
    first, second = m.BackupFile(500, 7, 1, 1), m.BackupFile(600, 7, 1, 1)
    master.apply(StageBackup(first, 400))
    master.apply(StageBackup(second, 550))
    assert master.state.parts.backups.pin == Pin(500, 550), "either backup may be published"
    for stale in (FinishBackup(first, 400), StageBackup(first, 400), StageBackup(m.BackupFile(700, 8, 1, 1), 0)):
        assert master.apply(stale).code == "conflict"
    master.apply(FinishBackup(second, 550))
    for number in range(EXPORT_PINS_MAX + 2):
        master.apply(PinExport(Pin(number, number, number)))
    assert master.state.parts.backups.pin == Pin(600, 550)
    assert master.state.parts.backups.export_pins[-1] == Pin(
        EXPORT_PINS_MAX - 1, EXPORT_PINS_MAX + 1, EXPORT_PINS_MAX + 1
    )


# --- the chunk server's store


def store_backup(store: BackupStore, taken_ms: int, data: bytes) -> m.BackupFile:
    backup = m.BackupFile(taken_ms, 1, len(data), crc32c(data))
    store.answer(m.WriteBackup(b"", backup, 0, data))
    store.answer(m.PublishBackup(b"", backup))
    return backup


def open_store(path: Path, free: Callable[[], int]) -> BackupStore:
    disk = Disk(
        DataDirectory(path),
        reserve=1 << 30,
        probe=lambda _: Space(1 << 31, free()),
        clock=SYSTEM_CLOCK,
        on_failed=print,
    )
    return BackupStore(new_server_id(), [disk], lambda _: False)


@pytest.mark.guarantee("A full cluster recovers after a delete")
def test_backups_use_the_reserve_and_then_preallocated_space(tmp_path: Path) -> None:
    free = 1 << 22
    store = open_store(tmp_path, lambda: free)
    previous = store_backup(store, 1, bytes(1000))
    free = 0  # another program took the reserve
    for taken_ms in (2, 3, 4):
        backup = store_backup(store, taken_ms, bytes(1000 if taken_ms < 4 else 900))
        store.answer(m.DeleteBackup(b"", previous))
        previous = backup
    with pytest.raises(errors.DiskFull):
        store_backup(store, 5, bytes(2000))
    assert store.answer(m.ListBackups(b"", previous)).is_verified


def test_draining_disk_gets_no_backup(tmp_path: Path) -> None:
    store, backup = open_store(tmp_path, lambda: 1 << 30), m.BackupFile(1, 1, 4, crc32c(b"abcd"))
    store.answer(m.WriteBackup(b"", backup, 0, b"abcd"))
    store._disks[0].set_draining(True)
    with pytest.raises(errors.Conflict):
        store.answer(m.PublishBackup(b"", backup))
    with pytest.raises(errors.DiskFailed, match="draining"):
        store.answer(m.WriteBackup(b"", backup, 0, b"abcd"))


def test_incomplete_or_corrupt_backup_is_never_published(tmp_path: Path) -> None:
    store, backup = open_store(tmp_path, lambda: 1 << 30), m.BackupFile(1, 1, 4, crc32c(b"abcd"))
    for request, error in (
        (m.WriteBackup(b"", backup, 2, b"cd"), errors.Conflict),
        (m.WriteBackup(b"", backup, 0, b"abcde"), errors.InvalidArgument),
        (m.WriteBackup(b"", m.BackupFile(-1, 1, 4, 0), 0, b"abcd"), errors.InvalidArgument),
        (m.WriteBackup(b"", backup, 0, b"abXd"), errors.ChunkCorrupt),
        (m.PublishBackup(b"", backup), errors.Conflict),
        (m.ReadBackup(b"", backup, 0), errors.NotFound),
    ):
        with pytest.raises(error):
            store.answer(request)
    assert store.answer(m.ListBackups(b"")).backups == ()


# --- a crash at every step


class Crash:
    """Crashes the leader before or after its `step`-th proposal, checkpoint or request to a chunk server."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.step, self.has_happened = -1, False
        for owner, name in ((Leadership, "propose_or_raise"), (MemoryLog, "write_checkpoint"), (AioChannel, "call")):
            monkeypatch.setattr(owner, name, self._wrap(getattr(owner, name)))

    def _wrap(self, call: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def wrapped(*arguments: Any, **keywords: Any) -> Any:
            self._count()
            result = await call(*arguments, **keywords)
            self._count()
            return result

        return wrapped

    def _count(self) -> None:
        self.has_happened |= self.step == 0
        if self.step == 0:
            raise asyncio.CancelledError
        self.step -= 1

    async def run(self, step: int, cluster: BackupCluster) -> None:
        self.step, self.has_happened, before = step, False, asyncio.all_tasks()
        with contextlib.suppress(asyncio.CancelledError):
            await cluster.leader.backups.run_once()
            await cluster.leader.backups.run_once()  # deletes the previous backup
        await asyncio.gather(*(asyncio.all_tasks() - before), return_exceptions=True)
        self.step = -1


@pytest.mark.full
def test_leader_crash_at_every_step_of_a_backup_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    crash, outcomes = Crash(monkeypatch), set()
    with BackupCluster(tmp_path, backup_interval_s=100.0, garbage_grace_s=0.0, backup_count=1) as cluster:
        for step in itertools.count():
            old = {"/f": cluster.put("/f")}
            cluster.take_backup()
            new = {"/f": cluster.put("/f")}
            cluster.pass_time(101, runs_backups=False)
            cluster.run(crash.run(step, cluster))
            cluster.lead("m2" if cluster.group.leader == "m1" else "m1")
            cluster.delete("/f")
            cluster.pass_time(1, runs_backups=False)
            restored = cluster.restored_files()
            assert restored in (old, new), step
            outcomes.add(restored == new)
            cluster.pass_time(1)
            cluster.pass_time(3)
            cluster.pass_time(1)
            assert (cluster.replica_count(), cluster.restored_files()) == (0, {}), step
            assert [len(backups) for backups in cluster.stored_backups().values()] == [1, 1, 1], step
            if not crash.has_happened:
                break
    assert (step > 30, outcomes) == (True, {False, True})


def is_killed_at(step: int, work: Callable[[], object]) -> bool:
    """Run `work` in a child that exits before its `step`-th change to a file; return whether it got that far."""
    child = os.fork()
    if not child:
        steps = itertools.count()

        def count(event: str, arguments: tuple[Any, ...]) -> None:
            is_write = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
            if (is_write or event in ("os.rename", "os.mkdir", "os.remove", "os.truncate")) and next(steps) == step:
                os._exit(9)

        status = 1
        try:
            sys.addaudithook(count)
            work()
            status = 0
        finally:
            os._exit(status)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status in (0, 9)
    return status == 9


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_chunk_server_crash_at_every_step_of_a_backup_leaves_an_intact_one(tmp_path: Path) -> None:
    for step in itertools.count():
        (directory := tmp_path / str(step)).mkdir()
        store = open_store(directory, lambda: 1 << 30)
        old = store_backup(store, 1, b"old")

        def replace(store: BackupStore = store, old: m.BackupFile = old) -> None:
            store_backup(store, 2, b"newer")
            store.answer(m.DeleteBackup(b"", old))

        is_killed = is_killed_at(step, replace)
        restarted = open_store(directory, lambda: 1 << 30)
        backups = restarted.answer(m.ListBackups(b"")).backups
        assert backups, step
        assert all(restarted.answer(m.ListBackups(b"", backup)).is_verified for backup in backups), step
        store_backup(restarted, 3, b"the next")
        if not is_killed:
            break
    assert step > 5


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_restore_killed_at_every_step_succeeds_when_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(Journal.__init__.__kwdefaults__, "segment_size", 64 * 1024)  # each restore fills two segments
    (tmp_path / "cluster").mkdir()
    with BackupCluster(tmp_path / "cluster") as cluster:
        cluster.put("/a")
        cluster.take_backup()
        state = cluster.restored_state()

    def restore(directory: Path) -> None:
        for name in [name for name in ("m1", "m2") if needs_restore(state, directory / name, name)]:
            replace_state(state, directory / name, name)

    for step in itertools.count():
        directory = tmp_path / str(step)
        replace_state(MasterState(), directory / "m2", "m2")  # m2 was started after it lost its disk
        is_killed = is_killed_at(step, lambda directory=directory: restore(directory))
        restore(directory)
        for name in ("m1", "m2"):
            read_data_dir(directory / name, found := MasterState())
            assert list(found.dump()) == list(state.dump()), step
        shutil.rmtree(directory)
        if not is_killed:
            break
    assert step > 20
