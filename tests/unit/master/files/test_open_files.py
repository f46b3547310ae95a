"""The leader's side of open files, the change feed by inode, tails by inode, and file times."""

import asyncio
import functools

import pytest

from dfs.errors import Conflict, LimitExceeded
from dfs.master.housekeeping import LocksTask, TrashTask
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.queries import open_files
from dfs.master.state.tree import restore
from dfs.net import messages as m
from dfs.net.parts import HeldTail, NewAttributes, PackedFile
from dfs.paths import at_inode
from dfs.rules.feature_level import LEVEL
from tests.support.in_process.masters import FakeChunkServer, MasterTrio


def in_loop(test):
    @functools.wraps(test)
    def run(*arguments, **keywords):
        asyncio.run(test(*arguments, **keywords))

    return run


class Cluster:
    """Three masters and one chunk server, which accepts every request about a tail."""

    async def start(self):
        self.trio = await MasterTrio(replication=1).start()
        self.server = FakeChunkServer(self.trio, 1)
        await self.server.join()
        self.leader, self.state = self.trio.leader, self.trio.leader.state
        self.leader.tails.calls.ask = self._answer
        self.before_answer = {}  # message type -> a coroutine function that runs once while that request is in flight
        await self.leader.leadership.propose_or_raise(RaiseLevel(LEVEL))
        return self

    async def _answer(self, _address, message, _reply, _timeout_s):
        if (action := self.before_answer.pop(type(message), None)) is not None:
            await action()
        server_id = self.server.server_id
        if isinstance(message, m.CreateTail):
            return m.CreateTailReply((server_id,))
        if isinstance(message, m.FenceTail):
            return m.FenceTailReply(server_id, 5, True)
        return m.PublishTailReply(server_id, 5, 9, (), ())

    async def do(self, kind, *arguments, **keywords):
        reply = await self.trio.ask(kind(self.trio.call(), *arguments, **keywords))
        return getattr(reply, "status", reply)

    async def stat(self, path):
        return (await self.trio.ask(m.Stat(path))).status


# --- open files


@in_loop
async def test_keep_open_has_a_limit():
    cluster = await Cluster().start()
    assert await cluster.trio.ask(m.KeepOpen((2,) * m.OPEN_INODES_MAX)) == m.Done()
    assert isinstance(await cluster.trio.refused(m.KeepOpen((2,) * (m.OPEN_INODES_MAX + 1))), LimitExceeded)


@in_loop
async def test_one_run_of_the_trash_task_finishes_a_restore(monkeypatch):
    monkeypatch.setattr(restore, "STEP_MAX", 1)
    cluster = await Cluster().start()
    await cluster.do(m.MakeDirectory, "/d" * 50, True)
    await cluster.do(m.CreateSnapshot, "/", "s")
    await cluster.do(m.Delete, "/d", True)
    await cluster.do(m.RestoreSnapshot, "/", "s")
    assert cluster.state.parts.is_blocked
    await TrashTask(cluster.state, cluster.leader.leadership, cluster.trio.clock).run_once()
    assert (await cluster.stat("/")).directory_count == 50


@in_loop
async def test_keep_open_of_named_files_is_not_logged_while_lease_is_fresh():
    cluster = await Cluster().start()
    request = m.KeepOpen(((await cluster.do(m.Touch, "/f")).inode, 999))
    await cluster.trio.ask(request)
    proposals = cluster.trio.logs["m1"].proposals
    await cluster.trio.ask(request)
    assert cluster.trio.logs["m1"].proposals == proposals


@in_loop
async def test_open_files_in_a_deep_deleted_tree_are_pinned_by_several_commands(monkeypatch):
    monkeypatch.setattr(open_files, "PINNED_COMPONENTS_MAX", 45)
    cluster = await Cluster().start()
    await cluster.trio.ask(m.KeepOpen())
    await cluster.do(m.MakeDirectory, "/d" * 20, True)
    inodes = tuple([(await cluster.do(m.Touch, "/d" * 20 + f"/{number}")).inode for number in range(6)])
    await cluster.do(m.Delete, "/d", True, skip_trash=True)
    for expected in (3, 1):  # their paths are short afterwards
        before = cluster.trio.logs["m1"].proposals
        await cluster.trio.ask(m.KeepOpen(inodes))
        assert cluster.trio.logs["m1"].proposals - before == expected


@in_loop
async def test_reported_file_survives_leader_change_and_is_released_after_last_report():
    cluster = await Cluster().start()
    trio = cluster.trio
    tasks = {name: LocksTask(master.state, master.leadership) for name, master in trio.masters.items()}

    async def serve(rounds, request=None):
        for _ in range(rounds):
            trio.clock.advance(m.KEEP_OPEN_EVERY_MS / 1000)
            await tasks[trio.group.leader].run_once()
            if request is not None:
                await trio.ask(request)

    await trio.ask(m.KeepOpen())
    opened, closed = [(await cluster.do(m.Touch, path)).inode for path in ("/opened", "/closed")]
    for path in ("/opened", "/closed"):
        await cluster.do(m.Delete, path, skip_trash=True)
    await serve(20, m.KeepOpen((opened,)))
    assert isinstance(await trio.refused(m.Stat(at_inode(closed))), Conflict)
    trio.clock.advance(3600)
    trio.group.elect("m2")
    await serve(5)
    assert (await cluster.stat(at_inode(opened))).link_count == 0
    await serve(3)
    assert isinstance(await trio.refused(m.Stat(at_inode(opened))), Conflict)
    assert not trio.leader.state.parts.unlinked.is_in_use, "an idle cluster stops logging the lease clock"


@in_loop
async def test_change_feed_reports_inodes_and_no_internal_paths():
    cluster = await Cluster().start()
    inode = (await cluster.do(m.Touch, "/a")).inode
    start = await cluster.trio.ask(m.FollowChanges(0, 0, b"o" * 16, 0))
    await cluster.do(m.Delete, "/a")
    await cluster.do(m.Touch, at_inode(inode))
    reply = await cluster.trio.ask(m.FollowChanges(start.feed, start.last, b"o" * 16, 0))
    assert (reply.paths, set(reply.inodes)) == (("/a",), {(1, "a", inode), (0, "", inode)})
    own = await cluster.trio.ask(m.FollowChanges(start.feed, start.last, cluster.trio.call().session, 0))
    assert own.inodes == ()


# --- tails


@pytest.mark.parametrize("is_replaced", [False, True])
@in_loop
async def test_open_tail_follows_file_renamed_while_tail_is_created(is_replaced):
    cluster = await Cluster().start()
    inode = (await cluster.do(m.Touch, "/log")).inode

    async def rotate():
        await cluster.do(m.Rename, "/log", "/log.1")
        if is_replaced:
            await cluster.do(m.Touch, "/log")

    cluster.before_answer[m.CreateTail] = rotate
    assert (await cluster.trio.ask(m.OpenTail(at_inode(inode)))).inode == inode
    assert [tail.path for tail in cluster.state.parts.tails.all()] == ["/log.1"]


@in_loop
async def test_open_tail_follows_file_renamed_right_after_broken_tail_is_sealed():
    cluster = await Cluster().start()
    inode = (await cluster.do(m.Touch, "/log")).inode
    broken = (await cluster.trio.ask(m.OpenTail(at_inode(inode)))).tail.handle
    seal = cluster.leader.tails._sealer.seal

    async def seal_and_rotate(tail):
        await seal(tail)
        await cluster.do(m.Rename, "/log", "/log.1")
        await cluster.do(m.Touch, "/log")

    cluster.leader.tails._sealer.seal = seal_and_rotate
    assert (await cluster.trio.ask(m.OpenTail(at_inode(inode), broken=broken))).inode == inode
    assert [tail.path for tail in cluster.state.parts.tails.all()] == ["/log.1"]


@in_loop
async def test_new_tail_waits_for_pending_change_to_another_name():
    """Otherwise appenders can starve a snapshot of a directory that holds a second name of their files."""
    cluster = await Cluster().start()
    await cluster.do(m.MakeDirectory, "/backup")
    await cluster.do(m.Touch, "/log")
    await cluster.trio.ask(m.OpenTail("/backup/other", True))
    await cluster.do(m.Link, "/log", "/backup/log")
    errors = []

    async def append():
        errors.append(await cluster.trio.refused(m.OpenTail("/log"), timeout_s=0.05))

    cluster.before_answer[m.FenceTail] = append
    await cluster.do(m.CreateSnapshot, "/backup", "s")
    assert [error.code for error in errors] == ["deadline_exceeded"]


@pytest.mark.parametrize(("reported", "is_early"), [(5, True), (4, False)])
@in_loop
async def test_seal_uses_time_of_last_record_if_it_was_reported(reported, is_early):
    cluster = await Cluster().start()
    clock, handle = cluster.trio.clock, (await cluster.trio.ask(m.OpenTail("/log", True))).tail.handle
    clock.advance(2)
    await cluster.trio.ask(m.TailReport(cluster.server.server_id, (HeldTail(handle, reported),)))
    reported_ms = clock.wall_ms()
    clock.advance(3)
    await cluster.trio.ask(m.CloseTail("/log", handle))
    assert (await cluster.stat("/log")).mtime_ms == (reported_ms if is_early else clock.wall_ms())


# --- times


@in_loop
async def test_nanoseconds_and_write_times_are_kept():
    cluster = await Cluster().start()
    new = NewAttributes(mtime_us=5, mtime_rest_ns=999)
    await cluster.do(m.CreateFile, "/created", new)
    await cluster.do(m.CommitMany, (), (PackedFile("/packed", (), attributes=new),), 1)
    for path in ("/created", "/packed"):
        assert (await cluster.stat(path)).mtime_ns == 5999
    assert (await cluster.do(m.Truncate, "/created", 3, mtime_ns=7001)).mtime_ns == 7001
