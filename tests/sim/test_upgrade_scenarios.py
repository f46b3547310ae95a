"""Finishing an upgrade in a simulated cluster."""

import pytest

from dfs.master.state.levels import LEVEL_FIRST
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.scenarios import simulated, wait_for_leader

pytestmark = pytest.mark.long


@simulated("abcdef", level=LEVEL_FIRST)
async def test_upgraded_servers_are_ready_just_after_an_election(cluster):
    await cluster.put("/file", [MIB])
    cluster.level = LEVEL
    cluster.elect()
    await wait_for_leader(cluster)
    reply = await cluster.ask(m.FinishUpgrade(is_plan=True))
    assert not [name for name in reply.missing if name.startswith("chunk server")]
