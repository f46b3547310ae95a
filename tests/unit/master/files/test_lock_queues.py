"""The order in which the leader serves lock waiters, and the locks that access keys take in snapshots."""

from collections.abc import Iterator
from typing import Any

import pytest

from dfs.master.files import lock_queues
from dfs.net import messages as m
from dfs.net.lock_ranges import lock_inode
from dfs.net.parts import LOCK_END, FileLock
from tests.support.in_process.keys import User, World


class File:
    """A file and its clients, which are named by letters. Upper case asks for an exclusive lock."""

    def __init__(self, world: World, user: User) -> None:
        self.world, self.user, self.inode = world, user, world.admin.put("/data/f").inode

    def of(self, name: str) -> tuple[bytes, FileLock]:
        return name.lower().encode() * 16, FileLock(self.inode, 1, False, name.isupper(), 0, LOCK_END)

    def take(self, name: str, waits: bool | None = True) -> bool:
        return self.user.do(m.LockFile, *self.of(name), True, waits).blocker is None

    def poll(self, name: str, waits: bool | None = True) -> bool:
        return self.user.do(m.GetLock, *self.of(name), waits).blocker is None

    def unlock(self, name: str) -> None:
        self.user.do(m.UnlockFile, *self.of(name))

    def wait(self, seconds: float, polling: str) -> None:
        for _ in range(int(seconds) + 1):
            self.world.trio.clock.advance(1)
            for name in polling:
                self.poll(name)


@pytest.fixture(params=["secret", "key"])
def file(request: Any) -> Iterator[File]:
    with World() as world:
        yield File(world, world.key("k") if request.param == "key" else User(world, world.admin.caller, b"u" * 16))


@pytest.mark.guarantee("Locks are cluster-wide")
def test_waiters_are_served_in_order_of_arrival(file: File) -> None:
    assert [file.take(name) for name in "ABC"] == [True, False, False]
    for holder, turn, other in "ABC", "BCA", "CAB":
        file.unlock(holder)
        assert file.user.do(m.FollowTurns, file.of(turn)[0]).ready == (file.of(turn)[1],)
        assert not any((file.take(holder), file.poll(other), file.take(other), file.take("D", waits=False)))
        assert file.poll(turn)
        assert file.take(turn)


def test_dead_waiter_delays_others_briefly_and_departed_one_not_at_all(file: File) -> None:
    assert [file.take(name) for name in "ABCD"] == [True, False, False, False]
    file.unlock("A")
    file.poll("B", waits=False)
    assert (file.poll("C"), file.poll("D")) == (True, False)
    file.wait(lock_queues.PRESENT_S, polling="D")
    assert file.take("D")


def test_readers_yield_to_a_waiting_writer_for_a_limited_time(file: File) -> None:
    assert [file.take(name) for name in "aBc"] == [True, False, False]
    assert file.take("d", waits=False)
    file.wait(lock_queues.YIELD_MAX_S, polling="Bc")
    assert file.take("c")


def test_holder_upgrades_ahead_of_the_waiter_that_it_blocks(file: File) -> None:
    assert [file.take(name) for name in "aBA"] == [True, False, True]


def test_delegation_of_a_file_with_waiters_is_recalled_at_once(file: File) -> None:
    assert [file.take(name) for name in "AB"] == [True, False]
    file.unlock("A")
    delegation = m.Delegation(file.inode, False, 1)
    file.user.do(m.AcquireDelegation, b"z" * 16, delegation, True)
    assert file.user.do(m.FollowRecalls, b"z" * 16).recalled == (delegation,)


def test_key_cannot_block_the_snapshot_locks_of_another_directory() -> None:
    with World() as world:
        world.admin.put("/data/f")
        world.admin.put("/other/f")
        users = world.key("first"), world.key("stranger", "/other"), world.key("second")
        lock = FileLock(lock_inode("/data/.snapshot/monday/f", 3), 0, True, True, 0, LOCK_END)
        assert [user.do(m.LockFile, b"h" * 16, lock, True).blocker for user in users] == [None, None, lock]
        assert users[0].do(m.ListLocks, b"h" * 16).locks == (lock,)
