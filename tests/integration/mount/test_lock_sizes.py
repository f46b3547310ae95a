"""The holder of a lock reads what the previous holder committed, although the kernel discards replies to GETATTR."""

import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from dfs.mount.fuse import protocol as k
from dfs.net.parts import LOCK_END
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import HEADER, Machine
from tests.support.mount.requests import read, setattr_, stat

pytestmark = pytest.mark.long

THREAD = 77
LOCKED = b"".join(k.reply(8))
OLD = b"8 bytes."


class BusyKernel:
    """A mount with one open file, whose kernel discards every reply to GETATTR because a write overtakes it.

    It stands in for `InodeSizes`. `size` is the cached size, and `updates` lists the daemon's updates of it.
    `is_reachable`: whether the file can be opened through the mount point.
    """

    def __init__(self, cluster: MemoryCluster, name: str) -> None:
        self.machine, self.name = Machine(cluster, sizes=self), name
        self.node, self.handle = self.machine.create(name)
        self.size, self.updates = 0, list[str]()
        self.is_reachable = True
        self.write(OLD, 0)
        self.machine.ask(k.Flush(self.handle))

    def extend(self, node: int, size: int) -> None:
        assert node == self.node
        self.size = max(self.size, size)
        self.updates.append("extend")

    def refetch(self, path: str, inode: int) -> bool:
        found = stat(self.machine, self.node)
        assert (path, inode) == (self.name, found["inode"])
        self.size = found["size"] if self.is_reachable else self.size
        self.updates.append("refetch")
        return self.is_reachable

    def ask(self, body: Any, thread: int = THREAD) -> Any:
        return self.machine.filesystem.handlers[type(body)](HEADER._replace(node=self.node, unique=8, pid=thread), body)

    def write(self, data: bytes, offset: int) -> None:
        self.ask(k.Write(self.handle, offset, memoryview(data), 0, 0))
        self.size = max(self.size, offset + len(data))

    def read(self) -> bytes:
        stat(self.machine, self.node)
        return read(self.machine, self.handle)[: self.size].ljust(self.size, b"\0")

    def lock(self, kind: int = k.EXCLUSIVE, *, is_flock: bool = False, thread: int = THREAD) -> None:
        self.machine.notifications.clear()
        if self.ask(k.SetLock(self.handle, 1, 0, LOCK_END - 1, kind, 1, is_flock, False), thread) is None:
            wait_until(lambda: LOCKED in self.machine.notifications, 30, "the lock is granted")


@pytest.fixture
def kernel(cluster: MemoryCluster, request: pytest.FixtureRequest) -> Iterator[BusyKernel]:
    found = BusyKernel(cluster, request.node.name)
    yield found
    found.machine.end()


def rewrite(there: Machine, name: str, data: bytes) -> None:
    node = there.look(name)
    handle = there.open(node)
    there.write(handle, data)
    there.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=len(data)), node)
    there.close(handle)


@pytest.mark.parametrize("is_flock", [False, True])
@pytest.mark.parametrize("data", [b"sixteen bytes...", b"few", b""], ids=["grown", "shrunk", "emptied"])
def test_a_holder_reads_up_to_the_remote_size(kernel: BusyKernel, there: Machine, data: bytes, is_flock: bool) -> None:
    rewrite(there, kernel.name, data)
    kernel.lock(is_flock=is_flock)
    assert kernel.read() == data


def test_the_size_is_updated_although_an_open_has_refreshed_the_pages(kernel: BusyKernel, there: Machine) -> None:
    rewrite(there, kernel.name, OLD * 2)
    kernel.handle = kernel.machine.open(kernel.node)
    assert kernel.read() == OLD
    kernel.lock()
    assert kernel.read() == OLD * 2


def test_a_shrunk_file_is_found_after_a_remote_rename(kernel: BusyKernel, there: Machine) -> None:
    rewrite(there, kernel.name, b"few")
    there.ask(k.Rename(kernel.name, k.ROOT, "renamed", 0))
    kernel.name = "renamed"
    kernel.lock()
    assert kernel.read() == b"few"


def test_a_deleted_file_that_has_shrunk_can_be_locked(kernel: BusyKernel, there: Machine) -> None:
    rewrite(there, kernel.name, b"few")
    there.ask(k.Unlink(kernel.name))
    kernel.lock()
    assert kernel.updates == ["extend"]


def test_a_failed_refetch_is_repeated_for_the_next_holder(kernel: BusyKernel, there: Machine) -> None:
    rewrite(there, kernel.name, b"few")
    kernel.is_reachable = False
    kernel.lock()
    kernel.lock(k.UNLOCKED)
    rewrite(there, kernel.name, b"new")
    kernel.is_reachable = True
    kernel.lock()
    assert kernel.read() == b"new"


@pytest.mark.parametrize(("thread", "updates"), [(THREAD, ["extend"]), (THREAD + 1, ["extend", "refetch"])])
def test_growth_needs_a_refetch_only_while_a_setattr_may_be_running(
    kernel: BusyKernel, there: Machine, thread: int, updates: list[str]
) -> None:
    kernel.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=kernel.handle, size=len(OLD)), thread)
    kernel.machine.ask(k.Flush(kernel.handle))
    rewrite(there, kernel.name, OLD * 2)
    kernel.lock()
    assert kernel.updates == updates
    kernel.lock(k.UNLOCKED)
    rewrite(there, kernel.name, OLD * 3)
    kernel.lock()
    assert kernel.updates == [*updates, "extend"]


def test_a_short_read_may_have_lowered_the_size(kernel: BusyKernel, there: Machine) -> None:
    rewrite(there, kernel.name, b"few")
    kernel.handle = kernel.machine.open(kernel.node)
    kernel.size = len(read(kernel.machine, kernel.handle))
    assert kernel.size == 3
    rewrite(there, kernel.name, OLD)
    kernel.lock()
    assert kernel.read() == OLD


def test_a_write_that_has_not_returned_does_not_confirm_the_size(kernel: BusyKernel, there: Machine) -> None:
    rewrite(there, kernel.name, OLD * 2)
    kernel.ask(k.Write(kernel.handle, 16, memoryview(b"!"), 0, 0), THREAD + 1)
    kernel.lock()
    assert kernel.read() == OLD * 2 + b"!"


def test_a_running_commit_does_not_hide_the_remote_version(
    kernel: BusyKernel, there: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine, is_sending, may_send = kernel.machine, threading.Event(), threading.Event()
    content = machine.filesystem._files.by_handle(kernel.handle).content
    change, revalidate, commit = machine.client.tap.change, content.revalidate, content.commit
    committer = threading.Thread(target=commit)

    def change_slowly(*arguments: Any, **options: Any) -> Any:
        if threading.current_thread() is committer:
            is_sending.set()
            assert may_send.wait(30)
        return change(*arguments, **options)

    def revalidate_during_commit() -> Any:
        if not is_sending.is_set() and threading.current_thread() is not threading.main_thread():
            kernel.write(b"8", 0)
            committer.start()
            assert is_sending.wait(30)
            rewrite(there, kernel.name, OLD * 3)
        return revalidate()

    def await_commit() -> None:
        if is_sending.is_set():
            may_send.set()
        commit()

    monkeypatch.setattr(machine.client.tap, "change", change_slowly)
    monkeypatch.setattr(content, "revalidate", revalidate_during_commit)
    monkeypatch.setattr(content, "commit", await_commit)
    rewrite(there, kernel.name, OLD * 2)
    try:
        kernel.lock()
        assert content.size == kernel.size == 3 * len(OLD)
        assert kernel.read() == OLD * 3
    finally:
        may_send.set()
        with suppress(RuntimeError):  # it was never started
            committer.join()


def test_local_changes_need_no_update(kernel: BusyKernel) -> None:
    for offset, size in (8, 9), (100, 101), (0, 4):
        kernel.lock()
        kernel.write(b"x", offset)
        if size < kernel.size:
            kernel.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=kernel.handle, size=size))
            kernel.size = size
        assert len(kernel.read()) == size
        kernel.lock(k.UNLOCKED)
    kernel.lock()
    assert kernel.updates == []


@pytest.mark.parametrize("change", ["write", "truncate", "open", "allocate"])
def test_the_change_of_a_killed_process_does_not_confirm_the_size(kernel: BusyKernel, change: str) -> None:
    body, data = {
        "write": (k.Write(kernel.handle, len(OLD), memoryview(b"!"), 0, 0), OLD + b"!"),
        "truncate": (setattr_(k.SET_SIZE | k.SET_HANDLE, handle=kernel.handle, size=3), OLD[:3]),
        "open": (k.Open(os.O_RDWR | os.O_TRUNC, 0), b""),
        "allocate": (k.Allocate(kernel.handle, len(OLD), 2, 0), OLD + bytes(2)),
    }[change]
    kernel.machine.filesystem.undo(HEADER._replace(node=kernel.node), body, kernel.ask(body))
    kernel.lock()
    assert kernel.read() == data
