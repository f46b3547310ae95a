"""Masters whose state may be wrong acknowledge no change until an administrator has decided."""

from unittest.mock import patch

import pytest

from dfs.errors import NotLeader, Overloaded, ReadOnly
from dfs.health.codes import Code
from dfs.health.diagnosis import diagnose
from dfs.health.observation import Observation
from dfs.master.servers import chunk_report
from dfs.net import messages as m
from dfs.net.parts import CallId, Kind
from dfs.rules.ids import new_session_id
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.network import FromKey, call
from tests.support.sim.cluster.scenarios import (
    restore_newest,
    simulated,
    step_wall_clock,
    wait_for_leader,
    wait_until_idle,
)

pytestmark = pytest.mark.long


def list_servers(cluster):
    """Put the chunk servers into the masters' cluster.ini."""
    object.__setattr__(cluster.config, "chunk_servers", tuple(cluster.servers))  # the masters only count them


async def refuses_from_the_start(cluster, reason):
    """The first attempts come before any chunk server has found the leader."""
    list_servers(cluster)
    for server in cluster.servers:
        server.cut_s = cluster.now + 2
    await wait_for_leader(cluster)
    with pytest.raises(ReadOnly):
        await cluster.change(m.MakeDirectory, "/new")
    for request in (m.Allocate(1), m.OpenTail("/log", True)):
        with pytest.raises(ReadOnly, match=f"{reason}.*dfs admin accept-rollback"):
            await cluster.ask(request)
    await cluster.ask(m.Stat("/"))


@simulated("abc")
async def test_masters_without_their_disks(cluster):
    await cluster.change(m.MakeDirectory, "/only-metadata")
    await cluster.step(3)
    await cluster.recovery.start_empty()
    await refuses_from_the_start(cluster, "started empty")
    assert (await cluster.ask(m.GetClusterStatus())).is_state_missing
    assert (await cluster.ask(m.AcceptRollback())).is_empty_start
    cluster.elect()
    await cluster.step(3)
    await cluster.put("/new", [MIB])
    assert not (await cluster.ask(m.GetClusterStatus())).is_state_missing


async def start_empty_without_servers(cluster):
    await cluster.put("/old", [MIB, MIB])
    await cluster.step(3)
    list_servers(cluster)
    for server in cluster.servers:
        server.stop()
    await cluster.recovery.start_empty()


@simulated("abc")
async def test_empty_masters_report_neither_files_nor_keys_as_missing(cluster):
    key_id = await cluster.clients.create_key("app", "/")
    await start_empty_without_servers(cluster)
    for _ in range(2):  # before and after a chunk server has revealed the loss
        await cluster.step(10)
        follower = next(it for it in cluster.masters if it is not cluster.leader)
        with pytest.raises(NotLeader):
            await call(cluster, None, follower.address, m.Stat("/old", stale_ms=10_000), 5)
        listings = m.ListDirectory("/", "", 10), m.SurveyFiles("/", "", 0, 10)
        for request in m.Stat("/old"), m.Locate("/old"), *listings, FromKey(key_id, m.Stat("/")):
            with pytest.raises(Overloaded, match=r"mount the masters' disks.*dfs admin accept-rollback"):
                await cluster.ask(request)
        for server in cluster.servers:
            server.start()
    await cluster.ask(m.AcceptRollback())
    assert (await cluster.ask(m.ListDirectory("/", "", 10))).entries == ()


@simulated("abc")
async def test_empty_masters_accept_nothing_however_long_the_servers_are_down(cluster):
    await start_empty_without_servers(cluster)
    for _ in range(2):
        await cluster.step(600)
        with pytest.raises(Overloaded, match=r"mount the masters' disks.*dfs admin accept-rollback"):
            await cluster.change(m.MakeDirectory, "/new")
        assert await metadata_findings(cluster) == [Code.STATE_UNCONFIRMED]
        for _ in range(3):
            cluster.add_server("a")  # empty ones that are not listed confirm nothing
        cluster.elect()
    cluster.servers[0].start()
    with pytest.raises(ReadOnly, match="started empty"):
        await cluster.change(m.MakeDirectory, "/new")


@simulated("abc", wait_for_chunk_servers=False)
async def test_without_the_setting_restarted_masters_wait_only_for_running_servers(cluster):
    await roll_back_without_servers(cluster)
    await wait_for_leader(cluster)
    assert await metadata_findings(cluster) == [Code.STATE_UNCONFIRMED]
    await cluster.change(m.MakeDirectory, "/early")
    cluster.servers[0].start()
    await cluster.step(5)
    with pytest.raises(ReadOnly, match="went back in time"):
        await cluster.change(m.MakeDirectory, "/late")


@simulated("abc", wait_for_chunk_servers=False)
async def test_without_the_setting_a_running_server_reveals_a_rollback_before_any_change(cluster):
    await roll_back_without_servers(cluster)
    for server in cluster.servers:
        server.start()
    await refuses_from_the_start(cluster, "went back in time")


@simulated("abc", wait_for_chunk_servers=False)
async def test_without_the_setting_a_new_cluster_accepts_changes_without_its_servers(cluster):
    list_servers(cluster)
    for server in cluster.servers:
        server.stop()
    cluster.elect()
    await cluster.step(60)
    await cluster.change(m.MakeDirectory, "/new")
    assert (await cluster.ask(m.Stat("/new"))).status.kind is Kind.DIRECTORY


@simulated("abcd")
async def test_a_new_cluster_does_not_wait_for_a_server_that_has_reported_and_was_removed(cluster):
    list_servers(cluster)
    cluster.elect()
    await cluster.step(3)
    cluster.servers[0].stop()
    await cluster.step(8)
    await cluster.ask(m.RemoveServer("c1"))
    await cluster.change(m.MakeDirectory, "/new")
    assert await metadata_findings(cluster) == []


@simulated("abc")
async def test_masters_that_were_allowed_to_write_before_any_server_had_started(cluster):
    await start_empty_without_servers(cluster)
    await cluster.step(30)
    assert (await cluster.ask(m.AcceptRollback())).was_unconfirmed
    await cluster.change(m.MakeDirectory, "/early")
    for server in cluster.servers:
        server.start()
    await cluster.step(5)
    with pytest.raises(ReadOnly, match="started empty"):
        await cluster.change(m.MakeDirectory, "/late")


@simulated("abc")
async def test_masters_that_went_back_in_time(cluster):
    await cluster.put("/old", [MIB])
    await cluster.step(3)
    image = cluster.replication.image()
    await cluster.put("/lost", [MIB])
    await cluster.step(3)
    await cluster.recovery.roll_back(image)
    await refuses_from_the_start(cluster, "went back in time")
    assert not (await cluster.ask(m.AcceptRollback())).is_empty_start
    await cluster.put("/new", [MIB])


@simulated("abc")
async def test_a_restore_is_writable_although_a_newer_copy_is_kept(cluster):
    await cluster.put("/old", [MIB])
    await cluster.ask(m.TakeBackup())
    await cluster.put("/lost", [MIB] * 3)
    await restore_newest(cluster)
    await cluster.step(5)
    assert (await cluster.ask(m.GetClusterStatus())).stray_count
    await cluster.put("/new", [MIB])


@simulated("abc")
async def test_a_failover_does_not_wait_for_the_chunk_servers(cluster):
    await cluster.put("/old", [MIB])
    await cluster.step(3)
    for server in cluster.servers:
        server.cut_s = cluster.now + 10
    cluster.leader.stop()
    await wait_for_leader(cluster)
    elected_s = cluster.now
    await cluster.change(m.MakeDirectory, "/new")
    assert cluster.now < elected_s + 0.5


@simulated("aabb")
async def test_a_failover_after_a_rolling_restart_of_an_idle_cluster_does_not_wait(cluster):
    await cluster.put("/old", [MIB])
    await wait_until_idle(cluster)
    await cluster.step(60)  # the first backup is a change too
    for follower in [it for it in cluster.masters if it is not cluster.leader]:
        follower.stop()
        await cluster.step(5)
        follower.start()
        await cluster.step(3)
    for node in *cluster.servers[:2], cluster.leader:
        node.stop()
    await wait_for_leader(cluster)
    assert not (await cluster.ask(m.GetClusterStatus())).is_unconfirmed


@simulated("abcd")
async def test_the_orphans_of_a_server_that_was_away_do_not_stop_writes(cluster):
    await cluster.put("/kept", [MIB])
    await cluster.put("/deleted", [MIB] * 12, 4)
    await cluster.step(3)
    cluster.servers[0].stop()
    await cluster.step(8)
    await cluster.ask(m.RemoveServer("c1"))
    await cluster.change(m.Delete, "/deleted", skip_trash=True)
    await cluster.step(600)
    with patch.object(chunk_report, "ORPHANS_MAX", 5):
        cluster.servers[0].start()
        await cluster.step(5)
        status = await cluster.ask(m.GetClusterStatus())
        assert (status.stray_count > len(cluster.chunks), status.is_state_missing) == (True, False)
        await cluster.change(m.MakeDirectory, "/new")


@simulated("abc")
async def test_the_retry_of_an_applied_call_gets_its_result(cluster):
    await cluster.put("/old", [MIB])
    call = m.MakeDirectory(CallId(new_session_id(), 1, 1), "/once")
    reply = await cluster.ask(call)
    await cluster.step(3)
    image = cluster.replication.image()
    await cluster.put("/lost", [MIB])
    await cluster.step(3)
    await cluster.recovery.roll_back(image)
    await refuses_from_the_start(cluster, "went back in time")
    assert await cluster.ask(call) == reply


async def roll_back_without_servers(cluster, clock_error_s=0):
    await cluster.put("/old", [MIB])
    await cluster.step(3)
    image = cluster.replication.image()
    await cluster.put("/lost", [MIB])
    await cluster.step(3)
    for server in cluster.servers:
        server.stop()
    step_wall_clock(cluster, clock_error_s)
    await cluster.recovery.roll_back(image)
    step_wall_clock(cluster, -clock_error_s)


async def metadata_findings(cluster):
    findings = diagnose(Observation(cluster=await cluster.ask(m.GetClusterStatus()))).findings
    return [it.code for it in findings if it.topic == "state"]


async def waits_for(cluster, witness):
    for _ in range(3):  # also under the following leaders
        await cluster.step(60)
        assert await metadata_findings(cluster) == [Code.STATE_UNCONFIRMED]
        with pytest.raises(Overloaded, match="dfs admin accept-rollback"):
            await cluster.change(m.MakeDirectory, "/new")
        cluster.elect()
    witness.start()
    with pytest.raises(ReadOnly, match="went back in time"):
        await cluster.change(m.MakeDirectory, "/new")
    assert await metadata_findings(cluster) == [Code.ROLLED_BACK]


@simulated("abc")
async def test_restarted_masters_wait_for_a_chunk_server_although_their_clock_was_behind(cluster):
    await roll_back_without_servers(cluster, clock_error_s=-600)
    await waits_for(cluster, cluster.servers[0])


@simulated("abcd")
async def test_a_new_server_and_one_that_was_down_confirm_nothing(cluster):
    await cluster.put("/first", [MIB])
    await cluster.step(3)
    cluster.servers[3].stop()
    await cluster.step(90)
    await roll_back_without_servers(cluster)
    cluster.servers[3].start()
    cluster.add_server("a")
    await waits_for(cluster, cluster.servers[0])


async def roll_back_with_servers(cluster, count):
    """The first servers know nothing later than the state, as if they had been rolled back too. Start only those."""
    await cluster.put("/old", [MIB])
    await cluster.step(3)
    for server in cluster.servers[:count]:
        server.stop()
    image = cluster.replication.image()
    await cluster.change(m.MakeDirectory, "/lost")
    await cluster.step(3)
    for server in cluster.servers[count:]:
        server.stop()
    await cluster.recovery.roll_back(image)
    for server in cluster.servers[:count]:
        server.start()


@simulated("abc")
async def test_a_server_that_stopped_with_the_state_confirms_nothing(cluster):
    await roll_back_with_servers(cluster, 1)
    await waits_for(cluster, cluster.servers[1])


@simulated("abc")
async def test_a_majority_does_not_overrule_a_server_that_reports_a_moment_later(cluster):
    await roll_back_with_servers(cluster, 2)
    await wait_for_leader(cluster)
    cluster.servers[2].start()
    cluster.servers[2].cut_s = cluster.now + 1.5
    with pytest.raises(ReadOnly, match="went back in time"):
        await cluster.change(m.MakeDirectory, "/new")


@simulated("abc")
async def test_restarted_masters_do_not_wait_for_a_minority_that_is_down(cluster):
    await cluster.put("/old", [MIB])
    await cluster.step(3)
    cluster.servers[0].stop()
    for step in "stop", "start":
        for master in cluster.masters:
            getattr(master, step)()
        await cluster.step(2)
    await wait_for_leader(cluster)
    await cluster.change(m.MakeDirectory, "/new")
    assert await metadata_findings(cluster) == []


@simulated("abcdef")
async def test_restarted_masters_do_not_wait_for_servers_that_were_drained_and_powered_off(cluster):
    await cluster.put("/old", [MIB])
    for server in cluster.servers[:3]:
        await cluster.ask(m.DecommissionServer(server.name))
    await cluster.step(30)
    for node in *cluster.servers[:3], *cluster.masters:
        node.stop()
    await cluster.step(2)
    for master in cluster.masters:
        master.start()
    await cluster.step(15)
    assert await metadata_findings(cluster) == []
    await cluster.change(m.MakeDirectory, "/new")


@simulated("abc")
async def test_an_administrator_ends_the_wait_for_lost_servers(cluster):
    await roll_back_without_servers(cluster)
    await cluster.step(30)
    assert (await cluster.ask(m.AcceptRollback())).was_unconfirmed
    assert await metadata_findings(cluster) == []
    for name in "/one", "/two":
        await cluster.change(m.MakeDirectory, name)
        await cluster.step(3)
        cluster.elect()


@simulated("abc")
async def test_an_early_write_does_not_hide_an_empty_start_beside_small_files(cluster):
    await cluster.change(m.MakeDirectory, "/only-metadata")
    await cluster.step(3)
    for server in cluster.servers:
        server.stop()
    await cluster.recovery.start_empty()
    await cluster.step(15)
    await cluster.ask(m.AcceptRollback())
    await cluster.change(m.MakeDirectory, "/early")
    for server in cluster.servers:
        server.start()
    for _ in range(2):
        await cluster.step(15)
        assert (await cluster.ask(m.GetClusterStatus())).is_state_missing
        with pytest.raises(ReadOnly, match="started empty"):
            await cluster.change(m.MakeDirectory, "/late")
        cluster.elect()
    await cluster.step(5)
    assert (await cluster.ask(m.AcceptRollback())).is_empty_start
    await cluster.change(m.MakeDirectory, "/late")


@simulated("abc")
async def test_a_restore_is_writable_without_chunk_servers(cluster):
    await cluster.put("/old", [MIB])
    await cluster.step(3)
    await cluster.ask(m.TakeBackup())
    await restore_newest(cluster)
    for server in cluster.servers:
        server.stop()
    await cluster.step(30)
    await cluster.change(m.MakeDirectory, "/new")
    assert (await cluster.ask(m.Stat("/new"))).status.kind is Kind.DIRECTORY


@simulated("abc")
async def test_a_restarted_follower_refers_to_the_leader(cluster):
    await cluster.put("/old", [MIB])
    await cluster.step(30)
    cluster.paused.add("history")  # as in an idle cluster
    follower = next(it for it in cluster.masters if it is not cluster.leader)
    follower.stop()
    await cluster.step(5)
    follower.start()
    await cluster.step(2)
    with pytest.raises(NotLeader):
        await call(cluster, None, follower.address, m.MakeDirectory(CallId(new_session_id(), 1, 1), "/new"), 5)
