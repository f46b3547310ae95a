"""Mounts, locks and appenders that stay connected while the masters return to an older copy of their state."""

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from dfs import errors
from dfs.chunk.tails.service import TailReports
from dfs.client import DfsClient
from dfs.master.raft_state import MasterState
from dfs.master.state.cluster.lineage import SKIP_MIN
from dfs.master.state.commands import FenceStrays, PutServer, RaiseLevel, SkipIdentifiers
from dfs.mount.commit.appenders import EXTENT_SIZE_MAX, EXTENTS_MIN
from dfs.mount.data.page_cache import refresh_pages
from dfs.mount.device import STORED
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.records import make_memory
from dfs.mount.handover.state import HandoverState
from dfs.rules.feature_level import LEVEL
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import MANUAL_FEED, Machine, mtime_us_in

pytestmark = pytest.mark.long

OLD = b"at the copy\n"
APPEND = os.O_WRONLY | os.O_APPEND


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path) as running:
        yield running


@pytest.fixture
def client(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as connected:
        connected.put(OLD, "/file")
        yield connected


@pytest.fixture
def mount(cluster: MemoryCluster, client: DfsClient) -> Iterator[Machine]:
    """It has no change feed, so it learns of a restore only through the calls of a test."""
    machine = Machine(cluster, features=MANUAL_FEED)
    yield machine
    machine.end()


def skip_identifiers(cluster: MemoryCluster) -> None:
    cluster.run(cluster.masters[0].leadership.propose_or_raise(SkipIdentifiers(0, SKIP_MIN)))


def take_copy(cluster: MemoryCluster, *, is_detected: bool = True) -> Callable[[], None]:
    """Copy the state, and return a function that restores it and lets the chunk servers report their tails."""
    state = cluster.masters[0].state

    async def dump() -> list[bytes]:
        return list(state.dump())

    async def load() -> None:
        state.load(pieces)
        if is_detected:
            state.begin_new_incarnation()

    def restore() -> None:
        cluster.run(load())
        skip_identifiers(cluster)
        for server in cluster.chunk_servers:
            reports = TailReports(server.service.tails, server.store.server_id, cluster.access().masters, cluster.key)
            reports.report()
            reports.close()

    pieces = cluster.run(dump())
    return restore


def commit(mount: Machine, handle: int, data: bytes, offset: int = 0) -> None:
    mount.write(handle, data, offset)
    mount.ask(k.Fsync(handle))


def saved(client: DfsClient) -> list[bytes]:
    return [client.read_file(client.undelete(entry.path).path)[1] for entry in list(client.list_trash())]


@pytest.mark.guarantee("No identifier is issued twice")
@pytest.mark.parametrize("flags", [os.O_RDWR, APPEND], ids=["write", "append"])
@pytest.mark.parametrize("later", [b"", b"by another client, after the restore\n"], ids=["restored", "changed"])
def test_write_to_a_lost_version_fails_and_goes_to_the_trash(cluster, client, mount, flags, later):
    node, restore = mount.look("file"), take_copy(cluster)
    handle = mount.open(node, flags)
    commit(mount, handle, b"lost")
    restore()
    client.append(later, "/file")
    for _ in range(2):
        with pytest.raises(errors.Conflict, match="lost when the metadata was restored"):
            commit(mount, handle, b"dirty")
    assert (client.read_file("/file")[1], saved(client)) == (OLD + later, [b"dirty"])
    new = mount.open(node, APPEND)
    commit(mount, new, b"new")
    with pytest.raises(errors.Conflict):
        mount.close(handle)
    commit(mount, new, b"er")
    assert client.read_file("/file")[1] == OLD + later + b"newer"


@pytest.mark.parametrize("size", [0, 3])
@pytest.mark.parametrize("later", [b"", b"changed\n"])
def test_truncation_of_a_lost_version_fails(cluster, client, mount, size, later):
    node, restore = mount.look("file"), take_copy(cluster)
    handle = mount.open(node)
    commit(mount, handle, b"lost")
    restore()
    client.append(later, "/file")
    with pytest.raises(errors.Conflict):
        mount.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, size, 0, 0, 0, 0, 0), node)
    assert client.read_file("/file")[1] == OLD + later


def test_open_after_a_restore_does_not_revive_an_old_handle(cluster, client, mount):
    node, restore = mount.look("file"), take_copy(cluster)
    old = mount.open(node)
    commit(mount, old, b"lost")
    restore()
    assert mount.ask(k.Read(mount.open(node), 0, 100)) == OLD
    with pytest.raises(errors.Conflict):
        mount.write(old, b"dirty")


def test_handle_stays_stale_under_the_next_daemon(cluster, client, mount):
    node, restore = mount.look("file"), take_copy(cluster)
    old = mount.open(node)
    commit(mount, old, b"lost")
    restore()
    new, successor = mount.open(node), next_daemon(cluster, mount)
    try:
        with pytest.raises(errors.Conflict):
            commit(successor, old, b"dirty")
        commit(successor, new, b"AT")
    finally:
        successor.end()
    assert client.read_file("/file")[1] == b"AT the copy\n"


def test_handle_whose_version_survives_keeps_working(cluster, client, mount):
    handle = mount.open(mount.look("file"))
    take_copy(cluster)()
    client.append(b"other\n", "/file")
    commit(mount, handle, b"AT")
    assert client.read_file("/file")[1] == b"AT the copy\nother\n"


def test_lost_file_is_not_read_from_the_cache(cluster, mount):
    restore = take_copy(cluster)
    handle = mount.open(mount.put("new", b"lost"))
    assert mount.ask(k.Read(handle, 0, 100)) == b"lost"
    restore()
    refresh_pages(*mount.filesystem._contents.values(), lambda _: None)
    with pytest.raises(errors.Conflict):
        mount.ask(k.Read(handle, 0, 100))


def test_data_of_a_closed_lost_file_is_saved_and_permits_an_unmount(cluster, client, mount):
    restore = take_copy(cluster)
    _, handle = mount.create("new")
    mount.write(handle, b"dirty")
    restore()
    change = mount.client.tap.change

    def unavailable(*_):
        raise errors.NoQuorum("no leader")

    mount.client.tap.change = unavailable
    with pytest.raises(errors.NoQuorum):
        mount.close(handle)
    mount.client.tap.change = change
    with pytest.raises(errors.Conflict):
        mount.ask(k.GetXattr(STORED, 100))
    assert (mount.ask(k.GetXattr(STORED, 100)), saved(client)) == (b"yes", [b"dirty"])


@pytest.mark.parametrize("is_reopened", [False, True])
def test_log_continues_after_lost_records_only_through_a_new_handle(cluster, client, mount, is_reopened):
    for _ in range(EXTENTS_MIN):
        client.append(OLD, "/log")
    node, restore = mount.look("log"), take_copy(cluster)
    handle = mount.open(node, APPEND)
    commit(mount, handle, b"lost\n")
    if is_reopened:
        mount.close(handle)
    restore()
    if not is_reopened:
        with pytest.raises(errors.Conflict):
            commit(mount, handle, b"after a gap\n")
    commit(mount, mount.open(node, APPEND), b"new\n")
    assert client.read_file("/log")[1] == OLD * EXTENTS_MIN + b"new\n"


def open_log(client: DfsClient, mount: Machine) -> int:
    """Return a handle whose appends are records."""
    for _ in range(EXTENTS_MIN):
        client.append(OLD, "/log")
    return mount.open(mount.look("log"), APPEND)


def next_daemon(cluster: MemoryCluster, mount: Machine) -> Machine:
    records, memory = mount.handover.records, make_memory()
    os.pwrite(memory, records._view[: records._end], 0)
    return Machine(cluster, handover=HandoverState(memory))


@pytest.mark.parametrize("is_sealed", [False, True], ids=["open", "sealed"])
@pytest.mark.parametrize("call", ["record", "extent", "truncation", "reopen", "next daemon"])
def test_lost_records_are_noticed_although_another_client_has_appended_more(cluster, client, mount, is_sealed, call):
    handle, restore, other = open_log(client, mount), take_copy(cluster), b"longer than the lost record\n"
    commit(mount, handle, b"lost\n")
    restore()
    client.append_record("/log", other)
    if is_sealed:
        client.servers.end_tail("/log")
    node = mount.look("log")
    new = mount.open(node, APPEND) if call == "reopen" else None
    machine = next_daemon(cluster, mount) if call == "next daemon" else mount
    use = partial(commit, machine, handle, b"x" * (EXTENT_SIZE_MAX + 1 if call == "extent" else 1))
    if call == "truncation":
        use = partial(mount.ask, k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 3, 0, 0, 0, 0, 0), node)
    try:
        with pytest.raises(errors.Conflict, match="lost when the metadata was restored"):
            use()
        commit(machine, new or machine.open(node, APPEND), b"new\n")
    finally:
        if machine is not mount:
            machine.end()
    assert client.read_file("/log")[1] == OLD * EXTENTS_MIN + other + b"new\n"


@pytest.mark.parametrize("lost", [b"record\n", bytes(EXTENT_SIZE_MAX + 1)], ids=["tail", "version"])
def test_restore_just_before_the_first_record_of_an_appender_is_noticed(cluster, client, mount, monkeypatch, lost):
    handle, restore, appender_to = open_log(client, mount), take_copy(cluster), mount.client.appender_to
    commit(mount, handle, lost)
    mount.filesystem._files._appenders.close_idle(0)

    def after_restore(*arguments):
        restore()
        return appender_to(*arguments)

    monkeypatch.setattr(mount.client, "appender_to", after_restore)
    with pytest.raises(errors.Conflict, match="lost when the metadata was restored"):
        commit(mount, handle, b"after a gap\n")
    assert (client.read_file("/log")[1], saved(client)) == (OLD * EXTENTS_MIN, [b"after a gap\n"])


def test_restored_log_does_not_show_the_mtime_of_a_lost_record(cluster, client, mount):
    handle, restore, stored_us = open_log(client, mount), take_copy(cluster), client.stat("/log").mtime_us
    commit(mount, handle, b"lost\n")
    mount.close(handle)
    restore()
    mount.filesystem._files._appenders.close_idle(0)  # opens an empty tail
    assert mtime_us_in(mount, mount.look("log")) == stored_us


def test_log_continues_if_the_copy_has_its_tail(cluster, client, mount):
    handle = open_log(client, mount)
    client.append_record("/log", b"one\n")
    restore = take_copy(cluster)
    commit(mount, handle, b"two\n")
    restore()
    client.append(b"three\n", "/log")
    commit(mount, handle, b"x" * (EXTENT_SIZE_MAX + 1))
    assert client.read_file("/log")[1] == OLD * EXTENTS_MIN + b"one\ntwo\nthree\n" + b"x" * (EXTENT_SIZE_MAX + 1)


@pytest.mark.parametrize("is_detected", [True, False], ids=["restore", "undetected rollback"])
def test_lost_tail_acknowledges_no_record(cluster, client, is_detected):
    restore, appender = take_copy(cluster, is_detected=is_detected), client.appender("/file")
    appender.append(b"lost\n").result()
    restore()
    with pytest.raises(errors.AppenderUnknown):
        appender.append(b"in no file\n").result()
    assert client.read_file("/file")[1] == OLD


@pytest.mark.guarantee("Records appended while the masters are lost are kept")
def test_tail_of_the_copy_stays_open(cluster, client):
    with client.appender("/file") as appender:
        appender.append(b"one\n").result()
        take_copy(cluster)()
        appender.append(b"two\n").result()
    assert (client.read_file("/file")[1], client.stat("/file").extent_count) == (OLD + b"one\ntwo\n", 1)


def test_upload_from_before_a_restore_is_told_that_strays_were_deleted(cluster, client):
    restore = take_copy(cluster)
    with client.open("/new", "wb", commit=False) as writer:
        writer.write(bytes(range(256)) * 500)
    allocated_ms = SYSTEM_CLOCK.wall_ms()
    wait_until(lambda: SYSTEM_CLOCK.wall_ms() > allocated_ms, 60, "the next millisecond")
    restore()
    cluster.run(cluster.masters[0].leadership.propose_or_raise(FenceStrays()))
    with pytest.raises(errors.Conflict, match="before the metadata was restored"):
        writer.commit()


def test_restore_ends_all_locks(cluster, client):
    released, taken = client.lock("/released"), client.lock("/file")
    with released:
        restore = take_copy(cluster)
        taken.__enter__()
    restore()
    with cluster.client() as other, other.lock("/released", timeout_s=0), pytest.raises(errors.Conflict, match="lost"):
        taken.__exit__(None, None, None)


def test_masters_that_started_empty_do_not_make_a_descriptor_stale(cluster, client, mount):
    handle, restore = mount.open(mount.look("file"), os.O_RDWR), take_copy(cluster)
    empty = MasterState()
    empty.apply(1, RaiseLevel(LEVEL))
    for server in cluster.masters[0].state.parts.servers.all():
        empty.apply(1, PutServer(server.server_id, server.name, server.address, server.rack))

    async def lose_the_disks() -> None:
        cluster.masters[0].state.load(empty.dump())

    cluster.run(lose_the_disks())
    with pytest.raises(errors.DfsError):
        commit(mount, handle, b"AT")
    assert cluster.masters[0].state.parts.is_untouched
    restore()
    mount.ask(k.Fsync(handle))
    assert client.read_file("/file")[1] == b"AT" + OLD[2:]
