"""The leader's handling of directory delegations in a simulated cluster, with its real timeouts."""

import contextlib

import pytest

from dfs.errors import Overloaded
from dfs.net import messages as m
from dfs.net.parts import CallId, NewChunk, NewExtent, ReplicaReport
from dfs.paths import at_inode
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle, new_session_id
from tests.support.sim.cluster import servers
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.files import Files
from tests.support.sim.cluster.scenarios import simulated, wait_for_leader, wait_until

pytestmark = pytest.mark.long

DELEGATE = b"d" * 16
TIMEOUT_S = m.RECALL_TIMEOUT_MS / 1000


class Mount:
    """Has the delegation of /tree, and has listed /tree/listed. It never returns the delegation."""

    async def start(self, cluster, *, has_working_set=True):
        self.cluster, self.count = cluster, 0
        for name in "listed", "untouched":
            await cluster.change(m.MakeDirectory, f"/tree/{name}", parents=True)
        self.grant = await self.send(m.AcquireDirectory, "/tree", DELEGATE, True, has_working_set)
        await cluster.ask(m.ListDirectory("/tree/listed", "", 10, under=DELEGATE))
        return self

    async def send(self, kind, *arguments):
        return await self.cluster.ask(kind(CallId(new_session_id(), 1, 1, under=DELEGATE), *arguments))

    async def write_back(self, name):
        parent = self.cluster.parts.namespace.find("/tree/listed").inode
        number = self.grant.allowance.numbers[0][0] + self.count
        expected, time_us = (m.Expected(directory=parent),), self.grant.time_us + 1 + self.count
        change = m.DeferredChange(m.Action.MAKE_DIRECTORY, (f"/tree/listed/{name}",), expected, time_us, number)
        reply = await self.send(m.WriteBack, DELEGATE, self.count, (change,), (), 3, ((1,),))
        self.count = reply.count
        return reply


async def waiting_time(cluster, path):
    began_s = cluster.now
    while True:
        with contextlib.suppress(Overloaded):
            await cluster.change(m.MakeDirectory, path)
            return cluster.now - began_s
        await cluster.step(0.05)


@simulated("abc")
async def test_a_dead_mount_blocks_only_the_directories_that_it_has_used(cluster):
    await Mount().start(cluster)
    assert await waiting_time(cluster, "/tree/untouched/new") < TIMEOUT_S / 3
    assert [one.state for one in (await cluster.ask(m.ListDelegations())).entries] == ["recalled"]
    with pytest.raises(Overloaded):
        await cluster.ask(m.ListDirectory("/tree/untouched", "", 10, under=DELEGATE))
    assert await waiting_time(cluster, "/tree/listed/new") > TIMEOUT_S / 2
    assert [one.state for one in (await cluster.ask(m.ListDelegations())).entries] == ["revoked"]


@simulated("abc")
async def test_a_mount_of_an_earlier_release_blocks_its_whole_subtree(cluster):
    await Mount().start(cluster, has_working_set=False)
    assert await waiting_time(cluster, "/tree/untouched/new") >= TIMEOUT_S


@simulated("abc")
async def test_a_mount_that_polls_is_narrowed_only_just_before_its_revocation(cluster):
    mount = await Mount().start(cluster)
    waiter = cluster.spawn(waiting_time(cluster, "/tree/untouched/new"))
    while not waiter.done():
        await cluster.ask(m.FollowRecalls(DELEGATE))
        await cluster.step(1)
    assert TIMEOUT_S / 2 < waiter.result() < TIMEOUT_S
    await waiting_time(cluster, "/tree/listed/unrelated")
    assert (await mount.write_back("mine")).rejected == ()


@simulated("abc")
async def test_the_entries_of_a_listed_directory_stay_blocked(cluster):
    await Mount().start(cluster)
    await cluster.ask(m.ListDirectory("/tree", "", 10, under=DELEGATE))
    await waiting_time(cluster, "/tree/untouched/new")
    top = cluster.parts.namespace.find("/tree").inode
    await cluster.ask(m.Stat(at_inode(top)))
    with pytest.raises(Overloaded):
        await cluster.ask(m.Stat(at_inode(top, "listed")))
    with pytest.raises(Overloaded):
        await cluster.change(m.Delete, "/tree/untouched", recursive=True)


@pytest.mark.parametrize("elected_after_s", [0, 1, 2.3, 2.5, 2.7, 5])
def test_no_leader_frees_a_listed_directory_before_the_timeout(elected_after_s):
    async def scenario(cluster):
        await Mount().start(cluster)
        await cluster.step(elected_after_s)
        cluster.elect()
        await wait_for_leader(cluster)
        assert await waiting_time(cluster, "/tree/listed/new") > TIMEOUT_S - 1

    SimCluster("abc").run(scenario)


@simulated("abc")
async def test_a_recall_waits_while_batches_arrive_up_to_its_bound(cluster):
    mount = await Mount().start(cluster)
    waiter = cluster.spawn(waiting_time(cluster, "/tree/listed/new"))
    while not waiter.done():
        await cluster.step(TIMEOUT_S / 2)
        await mount.write_back(str(mount.count))
    assert waiter.result() == pytest.approx(m.RECALL_EXTENSION_MAX * TIMEOUT_S, abs=2)


@pytest.mark.parametrize("name", ["lock", "another"])
def test_a_name_that_came_and_went_conflicts_also_under_a_new_leader(name):
    async def scenario(cluster):
        mount = await Mount().start(cluster)
        await waiting_time(cluster, f"/tree/listed/{name}")
        await cluster.change(m.RemoveDirectory, f"/tree/listed/{name}")
        await cluster.recovery.restart_masters()
        await wait_for_leader(cluster)
        assert (await mount.write_back("lock")).rejected == (((0, "conflict"),) if name == "lock" else ())

    SimCluster("abc").run(scenario)


def test_data_that_the_masters_hold_for_a_mount_moves_to_the_servers_when_they_return(monkeypatch):
    monkeypatch.setattr(servers, "report_of", lambda handle, length: ReplicaReport(handle, length, crc32c(b"data")))
    monkeypatch.setattr(Files, "compare", lambda *_: None)  # its model has neither deferred changes nor inline chunks
    SimCluster("abc", replicas_min=3).run(hold_and_move)


async def hold_and_move(cluster):
    mount = await Mount().start(cluster)
    for server in cluster.servers:
        server.stop()
    await cluster.step(5)
    path, number, time_us = ("/tree/f",), mount.grant.allowance.numbers[0][0], mount.grant.time_us
    changes = (
        m.DeferredChange(m.Action.CREATE_FILE, path, (m.Expected(),), time_us + 1, number),
        m.DeferredChange(m.Action.APPEND, path, (m.Expected(),), time_us + 2, number + 1, extent=NewExtent(0, 0, 4)),
    )
    chunk = NewChunk(ChunkHandle(b""), 4, crc32c(b"data"), (), b"data")
    assert (await mount.send(m.WriteBack, DELEGATE, 0, changes, (chunk,), 3)).count == 2
    ((handle, _),) = cluster.chunks.inline.items()
    for server in cluster.servers:
        server.start()
    await wait_until(cluster, lambda: handle not in cluster.chunks.inline)
    assert len(cluster.holders(handle)) == 3
