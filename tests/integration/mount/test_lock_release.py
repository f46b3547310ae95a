"""Closing a file releases its locks. The tests call the request handlers in place of the kernel."""

import errno
import os
import struct
import threading
from collections.abc import Iterator

import pytest

import dfs.mount.handlers.lock_owners
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.formats import LOCK_OWNER
from dfs.net import messages as m
from dfs.net.parts import LOCK_END
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Server, begin

pytestmark = pytest.mark.long

PROCESS, OPEN_FILE, OTHER = 7, 8, 9  # lock owners


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def daemon(cluster: MemoryCluster) -> Iterator[Server]:
    server = begin(cluster)
    yield server
    server.end()


def lock(handle: int, owner: int, *, is_flock: bool = False) -> k.SetLock:
    return k.SetLock(handle, owner, 0, LOCK_END - 1, k.EXCLUSIVE, 1, is_flock, is_waiting=False)


def reopen(daemon: Server, node: int) -> int:
    return struct.unpack_from("=Q", daemon.ask(k.Open(os.O_RDWR), node))[0]


def owners(daemon: Server) -> list[int]:
    return [held.owner for held in daemon.client.held_locks()]


@pytest.mark.parametrize("restart", ["none", "same-release", "earlier-release"])
def test_an_ofd_lock_ends_with_its_open_file(daemon: Server, restart: str) -> None:
    node, handle = daemon.create("f")
    if restart != "earlier-release":  # which can only unlock at the last close
        reopen(daemon, node)
    daemon.ask(lock(handle, OPEN_FILE), node)
    if restart == "earlier-release":
        records = daemon.handover.records
        records.drop([record.slot for record in records._scan() if record.kind == LOCK_OWNER])
    if restart != "none":
        daemon = daemon.successor()
    try:
        daemon.ask(k.Flush(handle, PROCESS), node)
        assert owners(daemon) == [OPEN_FILE], "another descriptor may share the open file"
        daemon.ask(k.Release(handle), node)
        assert owners(daemon) == []
    finally:
        daemon.end()


def test_a_late_release_keeps_the_lock_that_the_process_took_through_another_handle(daemon: Server) -> None:
    node, first = daemon.create("f")
    daemon.ask(lock(first, PROCESS), node)
    daemon.ask(k.Flush(first, PROCESS), node)
    daemon.ask(lock(reopen(daemon, node), PROCESS), node)
    daemon.ask(k.Release(first), node)
    assert owners(daemon) == [PROCESS]


@pytest.mark.parametrize("is_flock", [False, True])
def test_a_late_release_keeps_the_lock_of_a_new_open_file_with_the_same_owner_id(
    daemon: Server, is_flock: bool
) -> None:
    node, first = daemon.create("f")
    daemon.ask(lock(first, OPEN_FILE, is_flock=is_flock), node)
    second = reopen(daemon, node)
    daemon.ask(lock(second, OPEN_FILE, is_flock=is_flock), node)
    daemon.ask(k.Release(first, OPEN_FILE * is_flock), node)
    assert owners(daemon) == [OPEN_FILE]
    daemon.ask(k.Release(second, OPEN_FILE * is_flock), node)
    assert owners(daemon) == []


@pytest.mark.parametrize("is_flock", [False, True])
def test_a_nonblocking_lock_waits_for_the_release_of_a_closed_file(
    daemon: Server, monkeypatch: pytest.MonkeyPatch, is_flock: bool
) -> None:
    monkeypatch.setattr(dfs.mount.handlers.lock_owners, "RELEASE_GAP_MAX_S", 60.0)
    monkeypatch.setattr(dfs.mount.handlers.lock_owners, "CLOSED_FOR_S", 60.0)
    node, first = daemon.create("f")
    wanted = lock(reopen(daemon, node), OTHER, is_flock=is_flock)
    daemon.ask(lock(first, OPEN_FILE, is_flock=is_flock), node)
    with pytest.raises(OSError, match=os.strerror(errno.EAGAIN)):
        daemon.ask(wanted, node)
    daemon.ask(k.Flush(first, PROCESS), node)
    release = threading.Thread(target=daemon.ask, args=(k.Release(first, OPEN_FILE * is_flock), node))
    take = daemon.client.lock_holder.take

    def take_then_release(*arguments: object, **keywords: object) -> object:
        reply = take(*arguments, **keywords)
        if release.ident is None:
            release.start()
        return reply

    monkeypatch.setattr(daemon.client.lock_holder, "take", take_then_release)
    daemon.ask(wanted, node)
    release.join()
    assert owners(daemon) == [OTHER]


def test_a_lock_stays_when_only_a_duplicate_descriptor_is_closed(daemon: Server) -> None:
    node, first = daemon.create("f")
    daemon.ask(lock(first, OPEN_FILE, is_flock=True), node)
    daemon.ask(k.Flush(first, PROCESS), node)
    with pytest.raises(OSError, match=os.strerror(errno.EAGAIN)):
        daemon.ask(lock(reopen(daemon, node), OTHER, is_flock=True), node)


def test_an_interrupted_request_does_not_release_the_lock_of_its_retry(daemon: Server, monkeypatch) -> None:
    node, handle = daemon.create("f")
    other, locks, ask = reopen(daemon, node), daemon.filesystem._locks, daemon.client.tap.ask
    is_asking, go_on = threading.Event(), threading.Event()

    def slow(message, *arguments, **options):
        if isinstance(message, m.GetLock) and not is_asking.is_set():
            is_asking.set()
            go_on.wait(30)
        return ask(message, *arguments, **options)

    def set_lock(unique, request):
        return daemon.filesystem.handlers[k.SetLock](k.Header(0, 0, unique, node, 0, 0, 0), request)

    monkeypatch.setattr(daemon.client.tap, "ask", slow)
    wanted = lock(handle, OPEN_FILE, is_flock=True)._replace(is_waiting=True)
    daemon.ask(lock(other, OTHER, is_flock=True), node)
    assert set_lock(100, wanted) is None
    assert is_asking.wait(30)
    locks.interrupt(100)
    daemon.ask(lock(other, OTHER, is_flock=True)._replace(kind=k.UNLOCKED), node)
    retry = threading.Thread(target=set_lock, args=(102, wanted))
    retry.start()
    retry.join(0.5)  # time to overtake the first request, if it can
    go_on.set()
    retry.join()
    wait_until(lambda: locks._blocked._thread is None, 30, "both requests are finished")
    assert owners(daemon) == [OPEN_FILE]
