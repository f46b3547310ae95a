"""Tests of operator errors around membership changes, on real Raft nodes. The simulation covers the faults."""

import pytest

from dfs.errors import Conflict
from dfs.raft.change_plan import MemberChange
from tests.support.sim.raft.group import RaftGroup, run_group
from tests.support.waiting import until


async def add(group: RaftGroup, leader: str, name: str) -> None:
    while await group.logs[leader].change_members(MemberChange("add", name, "", group.peers[name]), 1.0):
        pass


def test_master_that_started_its_own_cluster_is_not_added() -> None:
    async def scenario(group: RaftGroup) -> None:
        for name in ("m1", "m2"):
            await group.start(name, listed=[name])
        await until(lambda: all(log.is_leader for log in group.logs.values()), "two clusters")
        for name, log in group.logs.items():
            await log.propose(name.encode(), 60)
        with pytest.raises(Conflict, match="another cluster"):
            await add(group, "m1", "m2")
        assert [machine.commands for machine in group.machines.values()] == [[b"m1"], [b"m2"]]

    run_group(scenario, size=2)


def test_wiped_master_whose_config_lists_only_itself_is_stopped() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start("m1", listed=["m1"])
        await group.propose(b"kept")
        for name in ("m2", "m3"):
            await group.start(name, listed=["m1", name])
            await add(group, "m1", name)
        await group.crash("m2", "m3")
        await group.lose_disk("m1")
        await group.start("m1", listed=["m1"])
        await group.until_members()
        await group.start("m2", "m3")
        await until(lambda: group.logs["m1"].status().role == "removed", "m1 has left its empty cluster")
        await group.lose_disk("m1")
        await group.start("m1")
        await group.until_members()
        await group.check_all_have([b"kept"])

    run_group(scenario)
