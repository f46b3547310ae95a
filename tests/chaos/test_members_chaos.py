"""Tests that a membership change survives the loss of the leader in its middle."""

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.member_cluster import Masters, roles, under_load

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Masters change without an outage")]


# Runs a master that blocks at its first Raft message for as long as the file in the first argument exists.
PAUSED = """
import os, runpy, sys, time
from dfs.raft.engine import Engine
step, gate = Engine.step, sys.argv[1]
def paused(*arguments):
    while os.path.exists(gate):
        time.sleep(0.01)
    step(*arguments)
Engine.step = paused
sys.argv = sys.argv[sys.argv.index("-m") + 1 :]
runpy.run_module("dfs", run_name="__main__")
"""


@pytest.mark.timeout(600)
def test_leader_killed_in_the_middle_of_a_change_loses_nothing(tmp_path: Path) -> None:
    with (
        ClusterUnderTest(tmp_path, chunk_servers=2, settings={"replication": "2"}) as cluster,
        contextlib.closing(Masters(cluster)) as masters,
        cluster.client(timeout_s=WAIT_S) as client,
        ThreadPoolExecutor(1) as executor,
    ):
        with under_load(cluster) as load:
            # Pausing the new master stops the change while it is a learner.
            (gate := tmp_path / "gate").touch()
            launcher = sys.executable, "-c", PAUSED, str(gate)
            address, raft_address = masters.start("m4", "m1", "m2", "m3", launcher=launcher)
            leader = cluster.leader()
            adding = executor.submit(client.admin.add_master, "m4", address, raft_address)
            wait_until(lambda: "learners=m4" in cluster.log_of(leader), WAIT_S, "m4 is a learner")
            assert not adding.done()
            cluster.kill(leader)
            gate.unlink()
            assert [member.is_voter for member in adding.result().members] == [True] * 4
            load.advance()
            cluster.start(leader)
            wait_until(lambda: roles(client).get(leader) == "follower", WAIT_S, "the former leader is back")

            # Kill the leader as soon as it has appended a removal, which may or may not have been replicated.
            leader = cluster.leader()
            victim = next(name for name in ("m1", "m2") if name != leader)
            runner, before = masters.runners[leader], cluster.log_of(leader).count("members_changing")
            removing = executor.submit(client.admin.remove_master, victim)
            wait_until(
                lambda: cluster.log_of(leader).count("members_changing") > before, WAIT_S, "it began", interval_s=0.001
            )
            runner.kill(leader)
            runner.start(leader)
            removing.exception()  # it is refused if the killed leader is still unreachable
            wait_until(lambda: roles(client).get(leader) in ("follower", "leader"), WAIT_S, "the leader is back")
            wait_until(lambda: "leader" in roles(client).values(), WAIT_S, "there is a leader")
            names = {member.name for member in client.admin.remove_master(victim).members}
            assert names == {"m1", "m2", "m3", "m4"} - {victim}

        for name in names:
            masters.runners[name].kill(name)
        for name in names:
            masters.runners[name].start(name)
        wait_until(lambda: "leader" in roles(client).values(), WAIT_S, "there is a leader")
        load.check(client)
        assert set(roles(client)) <= names
