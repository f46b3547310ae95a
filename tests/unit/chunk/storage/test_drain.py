"""A draining disk takes no new data, and is reported as drained only when everything on it is elsewhere."""

import os
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from dfs.chunk.storage.backups import backup_path
from dfs.chunk.storage.store import FileStore
from dfs.chunk.tails.log import TailFile
from dfs.errors import Conflict, NotFound, TailClosed
from dfs.net import messages as m
from dfs.net.parts import RecordGroup
from dfs.rules.checksum import crc32c
from dfs.testing.replicas import content, put, quarantined, stored_in
from tests.support.in_process.draining import DrainingServer

SIZES = (10, 900, 5000, 200_000)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[DrainingServer]:
    """A server whose second disk is full, so that all data goes to the first one until `free` is cleared."""
    with closing(DrainingServer(tmp_path / "a", tmp_path / "b")) as server:
        server.free[tmp_path / "b"] = 0
        yield server


def test_server_has_everything_after_the_drained_disk_is_removed(server: DrainingServer, tmp_path: Path) -> None:
    chunks = {put(server.store, data).handle: data for data in map(os.urandom, SIZES * 2)}
    damaged = list(chunks)[:4]
    for stored in stored_in(server.path):
        if stored.handle in damaged:  # the drain is the first to read them
            stored.damage()
    server.free.clear()
    server.append(b"the disks take turns")
    tail = server.append(b"record")
    assert server.tails.paths()[tail].is_relative_to(server.path)
    (server.path / "backups").mkdir()
    (server.path / "backups" / "1.backup").write_bytes(b"metadata")
    (server.path / "quarantine" / "unknown").mkdir()
    server.store.changes.acknowledge(server.store.changes.batch(100))
    assert server.set_mode(is_draining=True).left_count == 8
    assert [held.length for held in server.tails.held()] == [20, -1], "the leader seals a tail without a length"
    chunks[put(server.store, b"new").handle], new_tail = b"new", server.append(b"new record")
    assert server.run(1).state == "draining"
    report = server.run()
    assert (report.state, report.chunk_count, stored_in(server.path)) == ("drained", 0, [])
    assert sorted(server.store.changes.batch(100).removed) == sorted(damaged)
    server.close()
    shutil.rmtree(server.path)
    with closing(DrainingServer(tmp_path / "b")) as rest:
        assert [disk.state for disk in rest.store.disks()] == ["ok"]
        assert rest.store.server_id == server.store.server_id
        for handle, data in chunks.items():  # a damaged replica lacks only its first byte
            assert content(rest.store, handle)[1:] == data[1:]
            assert rest.store.verify(handle) == (handle not in damaged)
        assert (rest.seal(tail), rest.seal(new_tail)) == (b"record", b"new record")
        assert (rest.path / "backups" / "1.backup").read_bytes() == b"metadata"
        assert "unknown.0" in quarantined(rest.path)


def test_replicas_that_do_not_fit_stay_and_are_offered_to_the_leader(
    server: DrainingServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(m, "EVICTING_MAX", 2)
    large = {put(server.store, bytes(5000)).handle for _ in range(3)}
    put(server.store, b"small")
    server.free[tmp_path / "b"] = free = 10**9 // 4 + 4000  # a quarter of the disk stays free
    server.set_mode(is_draining=True)
    offered = set()
    for _ in range(2):
        report = server.run(1)
        offered.update(server.drain.evicting)
    assert (report.state, report.left_count, report.is_blocked, offered) == ("draining", 3, True, large)
    assert "no room for 3 replicas" in report.reason
    assert server.store.space().free == free
    for handle in large:
        server.store.delete(handle)
    assert (server.run().state, server.drain.evicting) == ("drained", ())


def test_drain_of_one_disk_does_not_wait_for_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(DrainingServer(*(tmp_path / name for name in "abc"))) as server, ThreadPoolExecutor(2) as pool:
        handles, sources = [put(server.store, bytes(5000)).handle for _ in range(6)], server.store.data_disks[:2]
        both, move = threading.Barrier(2, timeout=60), server.store.move
        monkeypatch.setattr(server.store, "move", lambda *arguments: (both.wait(), move(*arguments))[1])
        for disk in sources:
            disk.set_draining(True)
        list(pool.map(lambda disk: server.drain.run_once(disk, threading.Event()), sources))
        assert sorted(it.handle for it in stored_in(tmp_path / "c")) == sorted(handles)


def test_draining_survives_a_restart_until_it_is_cancelled(server: DrainingServer, tmp_path: Path) -> None:
    server.set_mode(is_draining=True)
    server.close()
    for expected in ("draining", "ok"):
        with closing(DrainingServer(tmp_path / "a", tmp_path / "b")) as restarted:
            assert restarted.store.disks()[0].state == expected
            assert restarted.set_mode(is_draining=False).state == "ok"


def test_last_disk_and_unknown_path_are_refused(server: DrainingServer, tmp_path: Path) -> None:
    server.set_mode(is_draining=True)
    with pytest.raises(Conflict, match="dfs admin decommission c1"):
        server.drain.answer(m.SetDiskMode(b"", f"{tmp_path}/b/", is_draining=True))
    with pytest.raises(NotFound, match=f"it has {tmp_path}/a, {tmp_path}/b"):
        server.drain.answer(m.SetDiskMode(b"", "/disk9", is_draining=True))


@pytest.mark.parametrize("size", [10, 5000], ids=["in a volume", "in a file"])
def test_read_that_races_with_a_move_finds_the_replica(
    server: DrainingServer, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    data, store, open_entry = os.urandom(size), server.store, FileStore._open_entry
    handle = put(store, data).handle
    server.free.clear()

    def move_first(entry: Any) -> Any:
        monkeypatch.undo()
        assert store.move([handle], *store.data_disks)
        return open_entry(store, entry)

    monkeypatch.setattr(store, "_open_entry", move_first)
    assert content(store, handle) == data
    assert not store.changes.corrupt_count


@pytest.fixture
def appending(server: DrainingServer) -> DrainingServer:
    """A server with room on both disks, whose next tail goes to the first one."""
    server.free.clear()
    server.append(b"the disks take turns")
    return server


def move_tail(server: DrainingServer) -> None:
    server.set_mode(is_draining=True)
    server.run(2)


def test_tail_that_is_sealed_as_its_move_begins_acknowledges_no_later_record(
    appending: DrainingServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    handle, lengths = appending.append(b"record"), []
    tail = appending.tails._open[handle]

    def fence_first() -> None:
        monkeypatch.undo()
        lengths.append(appending.tails._fence(handle).length)
        late = RecordGroup(b"a" * 16, 2, 1, (4,), (crc32c(b"late"),))
        with pytest.raises(TailClosed):
            tail.append(m.AppendRecords(handle, b"", late), b"late")
        tail.end()

    monkeypatch.setattr(tail, "end", fence_first)
    move_tail(appending)
    assert (lengths, appending.seal(handle)) == ([6], b"record")


def test_tail_is_not_moved_while_it_is_being_created(
    appending: DrainingServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = TailFile.create

    def stall(*arguments: Any) -> TailFile:
        file = create(*arguments)
        move_tail(appending)
        return file

    monkeypatch.setattr(TailFile, "create", stall)
    handle = appending.append(b"record")
    assert (appending.run().state, appending.seal(handle)) == ("drained", b"record")


@pytest.mark.parametrize("kind", [m.FenceTail, m.PublishTail])
def test_seal_that_waits_for_a_move_uses_the_moved_tail(
    appending: DrainingServer, monkeypatch: pytest.MonkeyPatch, kind: type[m.Message]
) -> None:
    handle = appending.append(b"record")
    appending.tails._open.pop(handle).end()

    @contextmanager
    def after_move() -> Iterator[None]:
        monkeypatch.undo()
        move_tail(appending)
        yield

    monkeypatch.setattr(appending.tails, "_publishing", after_move())
    request = m.FenceTail(handle, b"") if kind is m.FenceTail else m.PublishTail(handle, b"", 6)
    assert appending.tails.reply(request, b"")[0].length == 6


@pytest.mark.parametrize("damaged", ["a", "b"])
def test_backup_that_both_disks_have_survives_if_one_copy_is_intact(
    server: DrainingServer, tmp_path: Path, damaged: str
) -> None:
    backup = m.BackupFile(1_700_000_000_000, 7, 8, crc32c(b"metadata"))
    for name in "ab":
        (path := backup_path(tmp_path / name, backup)).parent.mkdir()
        path.write_bytes(b"metadatX" if name == damaged else b"metadata")
    server.free.clear()
    server.set_mode(is_draining=True)
    assert (server.run().state, backup_path(tmp_path / "b", backup).read_bytes()) == ("drained", b"metadata")


@pytest.mark.parametrize("step", ["_move_backup", "_move_tail", "_move_quarantined", "_emptiest"])
def test_drain_that_is_cancelled_before_a_move_loses_nothing(
    server: DrainingServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """After the cancellation, the source takes data again, and is the disk with the most room."""
    chunks = {put(server.store, data).handle: data for data in map(os.urandom, SIZES)}
    server.free.clear()
    server.append(b"the disks take turns")
    tail, backup = server.append(b"record"), m.BackupFile(1_700_000_000_000, 7, 8, crc32c(b"metadata"))
    assert server.tails.paths()[tail].is_relative_to(server.path)
    (path := backup_path(server.path, backup)).parent.mkdir()
    path.write_bytes(b"metadata")
    (server.path / "quarantine" / "unknown").write_bytes(b"damaged")
    server.free[tmp_path / "b"] = 10**9 // 2
    move = getattr(server.drain, step)

    def cancel_and_move(*arguments: Any) -> Any:
        server.set_mode(is_draining=False)
        return move(*arguments)

    monkeypatch.setattr(server.drain, step, cancel_and_move)
    monkeypatch.setattr("dfs.chunk.drain.SEAL_WAIT_S", 0.0)
    server.set_mode(is_draining=True)
    assert server.run(1).state == "ok"
    server.close()
    with closing(DrainingServer(server.path, tmp_path / "b")) as again:
        assert {handle: content(again.store, handle) for handle in chunks} == chunks
        assert again.seal(tail) == b"record"
    assert [found.read_bytes() for found in tmp_path.glob(f"?/backups/{path.name}")] == [b"metadata"]
    assert [found.read_bytes() for found in tmp_path.glob("?/quarantine/unknown*")] == [b"damaged"]
