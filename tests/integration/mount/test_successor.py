"""A daemon that takes over after a crash behaves like its predecessor, wherever that one was interrupted.

The tests call the request handlers in place of the kernel. They kill a daemon at each update of the handover state, and
start its successor from a copy of that state.
"""

import errno
import io
import itertools
import os
import struct
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from dfs import errors
from dfs.client.rpc.masters import Masters
from dfs.mount.cache.freshness import Freshness
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from dfs.net.parts import LOCK_END
from dfs.rules import acl
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Killed, Server, begin, copy
from tests.support.mount.requests import setattr_

pytestmark = pytest.mark.long


@pytest.fixture
def first(cluster: MemoryCluster) -> Iterator[Server]:
    server = begin(cluster)
    yield server
    server.end()


def names(server: Server) -> list[str]:
    return [entry.path for entry in server.client.list("/")]


@pytest.mark.parametrize(
    ("body", "left"),
    [
        (k.MakeDirectory("new", 0o755, 0), ["directory", "new", "open", "other"]),
        (k.MakeSymlink("new", "open"), ["directory", "new", "open", "other"]),
        (k.Create("new", os.O_RDWR | os.O_EXCL, 0o100644, 0), ["directory", "new", "open", "other"]),
        (k.RemoveDirectory("directory"), ["open", "other"]),
        (k.Unlink("open"), ["directory", "other"]),
        (k.Rename("other", k.ROOT, "open", 2), ["directory", "open", "other"]),
        (k.CreateTemporary(os.O_RDWR, 0o100600, 0), ["directory", "open", "other"]),
        (k.Rename("open", k.ROOT, "new", 0), ["directory", "new", "other"]),
        (k.Rename("other", k.ROOT, "open", 0), ["directory", "open"]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_mutation_is_applied_once_wherever_the_daemon_dies(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, body: Any, left: list[str]
) -> None:
    for step in itertools.count(1):
        first = begin(cluster)
        first.ask(k.MakeDirectory("directory", 0o755, 0))
        _, other = first.create("other")
        first.write(other, b"other")
        first.ask(k.Flush(other))
        _, handle = first.create("open")
        first.write(handle, b"0123456789")
        first.ask(k.Flush(handle))
        first.write(handle, b"x", 1)
        if not first.dies(monkeypatch, step, body):
            first.end()
            break
        second = first.successor()
        second.ask(body, again=first.unique)
        assert names(second) == left
        assert second.read(handle) == b"0x23456789"
        assert second.read(other) == b"other"
        second.end()
    assert step > 3


def test_dirty_data_survives_a_daemon_crash(first: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.mount.handover.file_journal.WASTE_MAX", 64)
    _, handle = first.create("f")
    first.write(handle, b"a" * 1000)
    first.ask(k.Flush(handle))
    expected = bytearray(b"a" * 1000)
    for number in range(100):
        data = bytes([number]) * 30
        first.write(handle, data, number * 7)
        expected[number * 7 : number * 7 + 30] = data
    first.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 500, 0, 0, 0, 0, 0))
    first.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 600, 0, 0, 0, 0, 0))
    first.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o600, 0, 0), first.node("f"))
    expected[500:] = bytes(100)
    second = first.successor()
    assert second.read(handle) == expected
    third = second.successor()
    third.ask(k.Flush(handle))
    assert third.client.read_file("/f")[1] == expected
    assert third.client.lookup("/f").mode & 0o777 == 0o600
    third.ask(k.Release(handle))
    third.end()


@pytest.mark.parametrize("is_committed", [False, True], ids=["first change", "later change"])
def test_a_successor_commits_with_a_current_mtime(first: Server, is_committed: bool) -> None:
    _, handle = first.create("f")
    if is_committed:
        first.write(handle, b"old")
        first.ask(k.Flush(handle))
        first.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 0, 0, 0, 0, 0, 0))
    first.write(handle, b"new")
    second = first.successor()
    second.ask(k.Flush(handle))
    assert second.client.lookup("/f").mtime_us > 10**15
    second.end()


@pytest.mark.parametrize("is_whole", [True, False], ids=["whole", "in part"])
def test_a_time_set_during_a_commit_survives_a_crash(
    first: Server, monkeypatch: pytest.MonkeyPatch, is_whole: bool
) -> None:
    node, handle = first.create("f")
    if not is_whole:
        first.write(handle, b"older")
        first.ask(k.Flush(handle))
    first.write(handle, b"new")
    first.ask(k.SetAttributes(k.SET_MTIME, 0, 0, 0, 5 * 10**9, 0, 0, 0), node)
    apply = first.committer.apply

    def late(*arguments: Any, **options: Any) -> Any:
        apply(*arguments, **options)
        first.ask(k.SetAttributes(k.SET_MTIME, 0, 0, 0, 7 * 10**9, 0, 0, 0), node)
        first.left = copy(first.handover.records)
        raise Killed

    monkeypatch.setattr(first.committer, "apply", late)
    with pytest.raises(Killed):
        first.ask(k.Flush(handle))
    second = first.successor()
    second.ask(k.Flush(handle))
    assert second.client.lookup("/f").mtime_us == 7_000_000
    second.end()


def test_the_mode_of_an_open_file_survives_a_crash(first: Server) -> None:
    node, handle = first.create("f")
    first.ask(k.SetAttributes(k.SET_MODE, 0, 0, 0, 0, 0o600, 0, 0), node)
    second = first.successor()
    second.write(handle, b"1")
    assert int.from_bytes(second.ask(k.GetAttributes(0, 0), node)[76:80], "little") == 0o100600
    second.ask(k.SetAttributes(k.SET_GID, 0, 0, 0, 0, 0, 0, 7), node)  # chown reads the mode
    second.ask(k.Flush(handle))
    assert second.client.lookup("/f").mode == 0o100600
    second.end()


def test_the_data_of_a_failed_commit_survives_a_crash(first: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.mount.handover.file_journal.WASTE_MAX", 0)
    _, handle = first.create("f")
    first.write(handle, b"abc")

    def fail(*_: Any, **__: Any) -> Any:
        for _ in range(9):  # enough overwrites to compact the journal
            first.write(handle, b"xyz", 3)
        raise errors.NotEnoughServers("not now")

    monkeypatch.setattr(first.committer, "apply", fail)
    with pytest.raises(errors.NotEnoughServers):
        first.ask(k.Flush(handle))
    second = first.successor()
    assert second.read(handle) == b"abcxyz"
    second.end()


def test_a_successor_truncates_the_data_of_an_unanswered_commit(first: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    _, handle = first.create("unanswered")
    first.write(handle, b"abc")
    apply, before = first.committer.apply, first.client.lookup("/unanswered")

    def lose_reply(*arguments: Any, **named: Any) -> Any:
        apply(*arguments, **named)
        raise errors.DeadlineExceeded("no answer came", may_have_happened="yes")

    monkeypatch.setattr(first.committer, "apply", lose_reply)
    monkeypatch.setattr(first.client, "lookup", lambda _path: before)  # the truncation's `Stat` overtakes the commit
    monkeypatch.setattr(type(first.handover.calls), "last_status", None)  # the journal has not seen it either
    with pytest.raises(errors.DeadlineExceeded):
        first.ask(k.Flush(handle))
    first.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 1, 0, 0, 0, 0, 0))
    second = first.successor()
    second.ask(k.Flush(handle))
    assert second.client.read_file("/unanswered")[1] == b"a"
    second.end()


def test_a_hole_punch_that_races_with_a_remote_write_survives_a_crash(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for step in itertools.count(1):
        first = begin(cluster)
        _, handle = first.create("hole")
        first.write(handle, b"0123456789")
        first.ask(k.Flush(handle))
        free, body = first.committer.free_range, k.Allocate(handle, 2, 3, 3)

        def late(path: str, *arguments: Any, free: Any = free, client: Any = first.client) -> Any:
            with cluster.client() as others:
                others.write_at(path, 9, b"x")
            return free(path, *arguments)

        monkeypatch.setattr(first.committer, "free_range", late)
        has_died = first.dies(monkeypatch, step, body)
        if not has_died:
            first.end()
            break
        second = first.successor()
        second.ask(body, again=first.unique)
        assert second.client.read_file("/hole")[1] == b"01\0\0\x005678x"
        second.end()
    assert step > 3


def test_a_file_is_intact_after_a_failed_unlink_and_a_crash(first: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    _, handle = first.create("f")
    first.write(handle, b"abc")
    first.ask(k.Flush(handle))

    def fail(*_: Any, **__: Any) -> Any:
        raise errors.NoQuorum("not now")

    with monkeypatch.context() as patch:
        patch.setattr(first.filesystem._files._background, "submit", lambda *_: None)  # no thread is free
        patch.setattr(first.client, "unlink", fail)
        first.write(handle, b"x" * 256 * 1024, 3)
        with pytest.raises(errors.NoQuorum):
            first.ask(k.Unlink("f"))
    second = first.successor()
    assert second.read(handle) == b"abc" + b"x" * 256 * 1024
    second.end()


def test_a_commit_is_applied_once_wherever_the_daemon_dies(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replay must not truncate what another client has appended since."""
    for step in itertools.count(1):
        first = begin(cluster)
        _, handle = first.create("f")
        first.write(handle, b"0123456789")
        first.ask(k.Flush(handle))
        first.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 5, 0, 0, 0, 0, 0))
        first.write(handle, b"x", 1)
        if not first.dies(monkeypatch, step, k.Flush(handle)):
            first.end()
            break
        with cluster.client() as client:
            is_cut = client.stat("/f").size == 5
            client.append(b" and more", "/f")
        second = first.successor()
        second.ask(k.Flush(handle), again=first.unique)
        assert second.client.read_file("/f")[1] == (b"0x234 and more" if is_cut else b"0x234")
        second.end()
    assert step > 5


@pytest.mark.parametrize("count", [0, 2], ids=["a new file", "a log"])
def test_an_append_is_applied_once_wherever_the_daemon_dies(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    monkeypatch.setattr("dfs.mount.commit.appenders.EXTENTS_MIN", 2)
    for step in itertools.count(1):
        first = begin(cluster)
        first.create("log")
        for _ in range(count):
            first.client.append(b"old\n", "/log")
        handle = int.from_bytes(first.ask(k.Open(os.O_WRONLY | os.O_APPEND), first.node("log"))[:8], "little")
        line = k.Write(handle, 0, memoryview(b"one\n"), 0, os.O_APPEND)
        first.ask(line)
        unique = first.unique
        if not first.dies(monkeypatch, step, k.Flush(handle)):
            first.end()
            break
        second = first.successor()
        second.ask(line, again=unique)
        second.ask(k.Flush(handle), again=first.unique)
        assert second.client.read_file("/log")[1] == b"old\n" * count + b"one\n"
        second.end()
    assert step > 5


def test_setgid_inheritance_survives_a_crash(first: Server) -> None:
    first.ask(k.MakeDirectory("shared", 0o755, 0))
    node = first.node("shared")
    first.ask(k.SetAttributes(k.SET_GID | k.SET_MODE, 0, 0, 0, 0, 0o2775, 0, 4242), node)
    second = first.successor()
    second.ask(k.Create("f", os.O_RDWR, 0o100644, 0), node)
    assert second.client.lookup("/shared/f").gid == 4242
    second.end()


def test_the_retry_of_an_open_is_recognized_after_a_crash(first: Server) -> None:
    (node, _), request = first.create("f"), k.Open(os.O_RDONLY)
    first.ask(k.Unlink("f"))
    with pytest.raises(errors.Conflict):  # as through /proc/self/fd
        first.ask(request, node)
    second = first.successor()
    with pytest.raises(errors.Conflict):  # the first attempt is resent
        second.ask(request, node, again=first.unique)
    third = second.successor()
    third.unique = first.unique
    third.ask(request, node)
    fourth = third.successor()
    fourth.ask(request, node, again=third.unique)
    with pytest.raises(errors.Conflict):  # a new system call is checked again
        fourth.ask(request, node)
    fourth.end()


def test_acls_survive_a_crash(first: Server) -> None:
    rest = 0xFFFFFFFF
    entries = (1, 7, rest), (2, 6, 1000), (4, 5, rest), (16, 7, rest), (32, 0, rest)
    wanted = acl.VERSION + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    first.ask(k.MakeDirectory("shared", 0o755, 0))
    node = first.node("shared")
    first.ask(k.SetXattr(acl.DEFAULT, wanted, 0), node)
    second = first.successor()
    second.ask(k.Create("f", os.O_RDWR, 0o100666, 0o077), node)
    assert second.client.lookup("/shared/f").mode & 0o777 == 0o660
    third = second.successor()
    assert third.ask(k.GetXattr(acl.DEFAULT, 100), node) == wanted
    third.end()


@pytest.mark.parametrize("is_flock", [True, False])
def test_locks_survive_a_crash_and_end_with_their_process(
    cluster: MemoryCluster, first: Server, *, is_flock: bool
) -> None:
    node, handle = first.create("locked")
    lock = k.SetLock(handle, 7, 0, LOCK_END - 1, k.EXCLUSIVE, 1, is_flock, is_waiting=False)
    first.ask(lock, node)
    second, other = first.successor(), Server(cluster)
    there = other.node("locked")
    with pytest.raises(OSError, match=os.strerror(errno.EAGAIN)):
        other.ask(lock._replace(owner=8), there)
    second.ask(k.Flush(handle, 0 if is_flock else 7), node)
    second.ask(k.Release(handle, 7 if is_flock else 0), node)
    other.ask(lock._replace(owner=8), there)
    other.ask(lock._replace(owner=8, kind=k.UNLOCKED), there)
    second.end()
    other.end()


def test_a_remotely_renamed_file_is_writable_after_a_crash(first: Server) -> None:
    _, handle = first.create("f")
    first.write(handle, b"one")
    first.client.rename("/f", "/g")
    first.ask(k.Flush(handle))
    first.write(handle, b"two", 3)
    second = first.successor()
    second.client.put(b"of others", "/f")
    second.ask(k.Flush(handle))
    assert second.client.read_file("/g")[1] == b"onetwo"
    second.end()


def test_an_append_is_applied_once_across_a_crash_and_a_remote_rename(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.mount.commit.appenders.EXTENTS_MIN", 2)
    for step in itertools.count(1):
        first = begin(cluster)
        first.create("log")
        for _ in range(2):
            first.client.append(b"old\n", "/log")
        handle = int.from_bytes(first.ask(k.Open(os.O_WRONLY | os.O_APPEND), first.node("log"))[:8], "little")
        first.write(handle, b"one\n")
        if not first.dies(monkeypatch, step, k.Flush(handle)):
            first.end()
            break
        with cluster.client() as client:
            client.rename("/log", "/log.1")
        second = first.successor()
        second.ask(k.Flush(handle), again=first.unique)
        assert second.client.read_file("/log.1")[1] == b"old\nold\none\n"
        second.end()
    assert step > 5


def test_a_successor_stores_the_ctime_of_a_redundant_chmod(first: Server) -> None:
    node, handle = first.create("f")
    created_us = first.client.stat("/f").ctime_us
    first.ask(setattr_(k.SET_MODE, mode=0o644), node)
    second = first.successor()
    second.ask(k.Flush(handle))
    assert second.client.stat("/f").ctime_us > created_us
    second.end()


def test_a_successor_invalidates_negative_dentries(first: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Freshness, "is_tracked", lambda *_: True)  # the change feed is up
    first.filesystem._names.is_nocto = True  # as with `nocto`, or in an earlier release
    first.ask(k.MakeDirectory("d", 0o755, 0))
    node = first.node("d")
    assert not int.from_bytes(first.ask(k.Lookup("missing"), node)[:8], "little")
    second = first.successor()
    wait_until(
        lambda: any(b"missing" in notification for notification in second.notifications),
        30,
        "the dentry is invalidated",
    )
    second.end()


def test_a_successor_truncates_a_file_that_grew_remotely(first: Server) -> None:
    _, handle = first.create("f")
    first.write(handle, b"0123456789")
    first.ask(k.Flush(handle))
    first.client.write_at("/f", 10, b"of others")
    assert first.read(handle) == b"0123456789of others"
    first.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 10, 0, 0, 0, 0, 0), first.node("f"))
    second = first.successor()
    assert second.read(handle) == b"0123456789"
    second.ask(k.Flush(handle))
    assert second.client.read_file("/f")[1] == b"0123456789"
    second.end()


def test_a_successor_knows_a_node_that_was_forgotten_and_looked_up_again(first: Server) -> None:
    node, _ = first.create("f")
    first.filesystem._nodes.forget(node, 1)  # the file is still being closed
    again = first.node("f")
    second = first.successor()
    assert second.ask(k.GetAttributes(0, 0), again)
    second.end()


def test_a_replayed_single_write_is_not_mistaken_for_a_merged_one(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    call, dying = Masters.call_reporting_resends, list[Server]()

    def called(masters: Masters, message: m.Message, *arguments: Any, **named: Any) -> tuple[m.Message, bool]:
        if dying and isinstance(message, m.WriteRange):
            server = dying.pop()
            server.left = copy(server.handover.records)
            raise Killed
        return call(masters, message, *arguments, **named)

    def fail(*_: Any) -> Any:
        raise errors.ChunkNotFound("what lies between them cannot be read at this moment")

    monkeypatch.setattr("dfs.mount.commit.commit_plan.DENSE_COUNT_MIN", 2)
    monkeypatch.setattr(Masters, "call_reporting_resends", called)
    first = begin(cluster)
    _, handle = first.create("f")
    first.write(handle, b"." * 10)
    first.ask(k.Flush(handle))
    for offset in 0, 5:
        first.write(handle, b"x", offset)
    with monkeypatch.context() as patch:
        patch.setattr("dfs.client.read.open_file.DfsFile.read_ranges", fail)
        dying.append(first)
        with pytest.raises(Killed):
            first.ask(k.Flush(handle))
    second = first.successor()
    second.ask(k.Flush(handle))
    assert second.client.read_file("/f")[1] == b"x....x...."
    second.end()


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("dense_count", [2, 3], ids=["gap rewritten", "gap kept"])
def test_a_replayed_merged_write_keeps_later_remote_writes(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, is_stored: bool, dense_count: int
) -> None:
    monkeypatch.setattr("dfs.mount.commit.commit_plan.DENSE_COUNT_MIN", dense_count)
    call, dying = Masters.call_reporting_resends, list[Server]()

    def called(masters: Masters, message: m.Message, *arguments: Any, **named: Any) -> tuple[m.Message, bool]:
        if not dying or not isinstance(message, m.WriteRange):
            return call(masters, message, *arguments, **named)
        server = dying.pop()
        if is_stored:
            call(masters, message, *arguments, **named)
        server.left = copy(server.handover.records)
        raise Killed

    monkeypatch.setattr(Masters, "call_reporting_resends", called)
    first = begin(cluster)
    _, handle = first.create("f")
    first.write(handle, b"." * 10)
    first.ask(k.Flush(handle))
    for offset in 0, 5:
        first.write(handle, b"x", offset)
    dying.append(first)
    with pytest.raises(Killed):
        first.ask(k.Flush(handle))
    with cluster.client() as other:
        other.write_at("/f", 0, io.BytesIO(b"y"))
    second = first.successor()
    second.ask(k.Flush(handle))
    assert second.client.read_file("/f")[1] == (b"y....x...." if is_stored else b"x....x....")
    second.end()


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("is_stored", [False, True])
def test_the_retry_of_a_failed_commit_is_complete_wherever_the_daemon_dies(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, is_stored: bool, is_cut: bool
) -> None:
    for step in itertools.count(1):
        first = begin(cluster)
        _, handle = first.create("f")
        first.write(handle, b"0123456789")
        first.ask(k.Flush(handle))
        first.write(handle, b"a" * 15, 10)
        apply = first.committer.apply

        def lose_reply(*arguments: Any, apply: Callable[..., Any] = apply, **named: Any) -> None:
            if is_stored:
                apply(*arguments, **named)
            raise errors.DeadlineExceeded("no answer came")

        with monkeypatch.context() as patch:
            patch.setattr(first.committer, "apply", lose_reply)
            with pytest.raises(errors.DeadlineExceeded):
                first.ask(k.Flush(handle))
        if is_cut:
            first.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 12, 0, 0, 0, 0, 0))
            first.write(handle, b"b" * (5 if is_stored else 13), 12)
        expected = first.read(handle)
        has_died = first.dies(monkeypatch, step, k.Flush(handle))
        second = first.successor()
        second.ask(k.Flush(handle))
        assert second.client.read_file("/f")[1] == expected, step
        second.end()
        if not has_died:
            break


def test_a_resent_o_dsync_append_is_committed_before_the_reply(first: Server) -> None:
    first.create("journal")
    handle = int.from_bytes(first.ask(k.Open(os.O_WRONLY | os.O_APPEND), first.node("journal"))[:8], "little")
    first.write(handle, b"entry")  # it dies before it commits
    second = first.successor()
    second.ask(k.Write(handle, 0, memoryview(b"entry"), 0, os.O_APPEND | os.O_DSYNC), again=first.unique)
    assert second.client.read_file("/journal")[1] == b"entry"
    second.end()


def test_a_copy_is_applied_once_wherever_the_daemon_dies(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for step in itertools.count(1):
        first = begin(cluster)
        first.client.put(b"original", "/f")
        source = int.from_bytes(first.ask(k.Open(os.O_RDONLY), first.node("f"))[:8], "little")
        node, target = first.create("copy")
        copying = k.CopyRange(source, 0, node, target, 0, 1 << 30, 0)
        if not first.dies(monkeypatch, step, copying):
            first.end()
            break
        second = first.successor()
        assert second.ask(copying, again=first.unique)[:4] == (8).to_bytes(4, "little")
        second.ask(k.Flush(target))
        assert second.client.read_file("/copy")[1] == b"original"
        second.end()
    assert step > 3
