"""`build_master`: the order of observers, the routing table, the task runner, and the paths that the harnesses take."""

import asyncio
from pathlib import Path

import pytest

from dfs.errors import DfsError
from dfs.master.component import Component
from dfs.master.proposals import ReadIndexQueue
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.security.caller import NODE
from dfs.rules.feature_level import LEVEL
from dfs.runtime.clock import Deadline
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.keys import World
from tests.support.in_process.masters import MasterTrio


def test_observers_are_called_in_a_fixed_order() -> None:
    with World() as world:
        components = world.master.components()

    def owners(hook: str) -> list[str]:
        return [getattr(it, hook).__qualname__.split(".")[0] for it in components if getattr(it, hook)]

    assert owners("on_applied") == [
        *("RecentChanges", "TimeReset", "RollbackGuard", "Pins", "Recalls", "LockQueues", "SweepDriver"),
        *("RecentRelocations", "Reports", "AccessControl", "SpaceReclaimer", "InlineChunks"),
    ]
    assert owners("on_inode_change") == ["RecentChanges", "AccessControl"]
    assert owners("on_leadership") == [
        "Conversion",
        *("Mutations", "healing_component", "SuspicionTask", "TrustAssessor", "BackupCoordinator", "AdminTasks"),
        *("WriteGuard", "OpenWrites", "Recalls", "DelegateTracker", "LockQueues", "ErasureCoordinator", "KeyLimits"),
        "SpaceReclaimer",
    ]


def test_two_handlers_for_one_message_type_are_refused() -> None:
    with World() as world, pytest.raises(AssertionError, match="Ping has two handlers"):
        world.master.dispatcher.install([*world.master.components(), Component(reads={m.Ping: lambda _: m.Done()})])


def test_both_harnesses_take_the_fast_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with MemoryCluster(tmp_path, chunk_servers=0) as cluster, cluster.client(timeout_s=5) as client:
        root = client.stat("/")  # the first request of a connection may arrive with the handshake, on the general path
        monkeypatch.delattr(ReadIndexQueue, "wait")  # the general path
        assert client.stat("/") == root
    with World() as world:
        world.admin.put("/f")
        assert world.admin.do(m.Stat, "/f").size == 4
        assert world.admin.do(m.Locate, "/f", offset=0, takes_inline=True).size == 4


@pytest.mark.parametrize("to", ["m1", "m2"])
@pytest.mark.parametrize("path", ["/f", "/link", "/", "/missing", "/f/below", "relative"])
def test_the_fast_path_and_the_general_path_give_the_same_reply(path: str, to: str) -> None:
    async def general(request: m.Message) -> m.Message:
        try:
            context = RequestContext("test:1", 1, Deadline.after(30), NODE)
            return await world.trio.masters[to].service.handle(request, context)
        except DfsError as error:
            return m.ErrorReply.of(error)

    with World(("m1", "m2")) as world:
        world.admin.put("/f")
        world.admin.symlink("f", "/link")
        for request in (m.Stat(path), m.Stat(path, is_itself=True), m.Locate(path, offset=0, takes_inline=True)):
            assert world.run(world.admin.request(request, to)) == world.run(general(request))


def test_a_started_runner_proposes_the_options_at_an_election_and_stops_cleanly() -> None:
    async def test() -> None:
        trio = await MasterTrio(replication=2).start()
        master, others = trio.masters["m2"], asyncio.all_tasks()
        assert (master.state.level, master.state.parts.replication) == (LEVEL, 3), "no task runs before `start`"
        master.runner.start()
        trio.group.elect("m2")
        await trio.ask(m.MakeDirectory(trio.call(), "/d"))
        assert master.state.parts.replication == 2
        await master.runner.close()
        assert asyncio.all_tasks() <= others

    asyncio.run(test())


def test_a_request_needs_both_a_declaration_and_a_handler() -> None:
    with World() as world:
        components, install = world.master.components(), world.master.dispatcher.install
    with pytest.raises(AssertionError, match=r"declaration or a handler: \['Done'\]"):
        install([*components, Component(reads={m.Done: lambda _: m.Done()})])
    with pytest.raises(AssertionError, match=r"declaration or a handler: \['KeepOpen'\]"):
        install([component for component in components if m.KeepOpen not in component.handlers])
