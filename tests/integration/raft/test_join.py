"""Tests that a master that lost its disk rejoins without losing changes, using real Raft nodes on loopback."""

import asyncio
import contextlib
import shutil
import time

import pytest

from dfs.errors import DfsError, NoQuorum, StorageCorrupt
from dfs.raft import engine
from dfs.raft.storage.journal import Journal
from tests.support.sim.raft.group import RaftGroup, run_group
from tests.support.waiting import until

pytestmark = pytest.mark.full


def test_new_cluster_needs_all_masters_once_and_then_a_quorum() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start("m1", "m2")
        await group.until_join_rounds("m1", "m2")
        assert [log.status().role for log in group.logs.values()] == ["joining", "joining"]
        await group.start("m3")
        await group.propose(b"one")
        await group.until_members()
        await group.crash()
        await group.start("m1", "m3")
        await group.propose(b"two")
        await group.check_all_have([b"one", b"two"])

    run_group(scenario)


def test_master_that_lost_its_disk_rejoins_and_votes() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        commands = [b"%d" % number for number in range(50)]
        for command in commands:
            await group.propose(command)
        await group.lose_disk("m2")
        await group.propose(b"meanwhile")
        await group.start("m2")
        await group.until_members()
        await group.check_all_have([*commands, b"meanwhile"])
        await group.crash("m1")
        await group.propose(b"after")
        await group.check_all_have([*commands, b"meanwhile", b"after"])

    run_group(scenario)


def test_empty_master_rejoins_from_a_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "KEEP_ENTRIES", 5)

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        commands = [b"%d" % number for number in range(40)]
        for command in commands:
            await group.propose(command)
        await group.check_all_have(commands)
        for log in group.logs.values():
            written = await log.write_checkpoint(20)
            assert written.index >= 40
            assert log.checkpoint_file() is not None
        await until(
            lambda: all(log.node.journal.first_index > 30 for log in group.logs.values()), "the logs are compacted"
        )
        await group.lose_disk("m3")
        await group.start("m3")
        assert group.logs["m3"].checkpoint_file() is None
        await group.until_members()
        await group.check_all_have(commands)
        assert group.logs["m3"].checkpoint_file() is not None

    run_group(scenario)


@pytest.mark.guarantee("Replacing a master loses nothing")
def test_an_empty_master_does_not_elect_a_leader_that_lacks_acknowledged_changes() -> None:
    """m1 and m2 acknowledged a change that m3 never saw. m2 loses its disk and m1 crashes: m3 must not be elected."""

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"known to all")
        await group.check_all_have([b"known to all"])
        await group.crash("m3")
        await group.propose(b"known to m1 and m2")
        await group.check_all_have([b"known to all", b"known to m1 and m2"])
        await group.crash("m1")
        await group.lose_disk("m2")
        await group.start("m2", "m3")
        await asyncio.gather(group.until_join_rounds("m2"), group.until_campaigns("m3"))
        assert not any(log.is_leader for log in group.logs.values())
        assert group.logs["m2"].status().role == "joining"
        assert group.machines["m2"].commands == []
        await group.start("m1")
        await group.propose(b"all are back")
        await group.until_members()
        await group.check_all_have([b"known to all", b"known to m1 and m2", b"all are back"])

    run_group(scenario)


@pytest.mark.guarantee("Replacing a master loses nothing")
def test_two_empty_masters_do_not_bootstrap_over_the_third() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"dear")
        await group.check_all_have([b"dear"])
        await group.until_members()
        await group.crash()
        await group.lose_disk("m1")
        await group.lose_disk("m2")
        await group.start()
        await asyncio.gather(group.until_join_rounds("m1", "m2"), group.until_campaigns("m3"))
        assert [group.logs[name].status().role for name in ("m1", "m2")] == ["joining", "joining"]
        assert not any(log.is_leader for log in group.logs.values())
        assert group.machines["m3"].commands in ([], [b"dear"])  # without a leader the commit index may be stale

    run_group(scenario)


def test_kill_during_catch_up_does_not_grant_membership() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        for number in range(20):
            await group.propose(b"%d" % number)
        await group.lose_disk("m2")
        await group.start("m2")
        await until(lambda: group.logs["m2"].node.journal.last_index > 1, "m2 receives entries")
        (group.directory / "m2" / "raft" / "member").unlink(missing_ok=True)  # as if it had crashed before joining
        await group.crash("m2")
        await group.crash("m1")
        await group.start("m2")
        await group.until_join_rounds("m2")
        assert group.logs["m2"].status().role == "joining", "m1 has not reported its term"
        await group.start("m1")
        await group.until_members()
        await group.propose(b"end")
        await group.check_all_have([*(b"%d" % number for number in range(20)), b"end"])

    run_group(scenario)


def test_member_without_a_journal_is_rejected() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"one")
        await group.until_members()
        await group.crash("m2")
        shutil.rmtree(group.directory / "m2" / "raft" / "log")
        with pytest.raises(StorageCorrupt, match="the journal is missing"):
            await group.start("m2")

    run_group(scenario)


def test_journal_reset_just_before_a_power_loss_is_valid() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        commands = [b"%d" % number for number in range(20)]
        for command in commands:
            await group.propose(command)
        await group.until_members()
        node = group.logs["m2"].node
        await until(lambda: node.engine.applied_index == node.journal.last_index, "m2 has applied its log")
        checkpoint = await group.logs["m2"].write_checkpoint(20)
        assert checkpoint is not None
        assert checkpoint.index == node.journal.last_index, "nothing is lost that m2 has acknowledged"
        await group.crash("m2")
        journal = Journal(group.directory / "m2" / "raft" / "log", name="m2", fsync=False)
        journal.attach(lambda *_: None, lambda: None, pytest.fail)
        journal.reset()  # without the two entries that would follow
        journal.close()
        await group.start("m2")
        await group.crash("m1")
        await group.propose(b"end")
        await group.check_all_have([*commands, b"end"])

    run_group(scenario)


def test_leadership_transfer_loses_nothing() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"begin")
        written: list[bytes] = [b"begin"]
        is_over = False

        async def writer() -> None:
            while not is_over:
                await group.propose(b"%d" % len(written))
                written.append(b"%d" % len(written))

        task = asyncio.ensure_future(writer())
        await group.until_members()
        for _ in range(4):
            old, _ = await group.leader()
            target = next(name for name in group.logs if name != old)
            with contextlib.suppress(NoQuorum):  # the transfer may time out on a busy machine
                await group.logs[old].hand_over(target, 5)
                assert group.logs[old].status().leader == target
        is_over = True
        await task
        with pytest.raises(DfsError, match="no other master"):
            await (await group.leader())[1].hand_over("m9", 5)
        history = [command for name in group.logs for command in group.machines[name].commands]
        assert set(written) <= set(history)

    run_group(scenario)


def test_followers_bound_their_staleness_without_a_leader() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"one")
        await until(lambda: all((log.staleness_s() or 99) < 2 for log in group.logs.values()), "all states are fresh")
        leader, _ = await group.leader()
        follower = next(name for name in group.logs if name != leader)
        await group.propose(b"two")
        asked_s = time.monotonic()
        await until(
            lambda: (group.logs[follower].staleness_s() or 99) < time.monotonic() - asked_s, "a newer staleness bound"
        )
        assert group.machines[follower].commands == [b"one", b"two"]
        await group.crash(*(name for name in group.logs if name != follower))
        age_s = group.logs[follower].staleness_s()
        assert age_s is not None
        await asyncio.sleep(0.5)
        assert (group.logs[follower].staleness_s() or 0) >= age_s + 0.5

    run_group(scenario)


def test_staleness_includes_suspended_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """`CLOCK_MONOTONIC` stops during a suspend (clock_gettime(2)), while the other masters keep running."""
    asleep_s = 0.0
    clock_gettime = time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda clock: clock_gettime(clock) + asleep_s)

    async def scenario(group: RaftGroup) -> None:
        nonlocal asleep_s
        await group.start()
        await group.propose(b"one")
        leader, _ = await group.leader()
        follower = next(log for name, log in group.logs.items() if name != leader)
        await until(lambda: (follower.staleness_s() or 99) < 60, "a staleness bound")
        asleep_s = 3600.0
        assert (follower.staleness_s() or 0) >= 3600
        await until(lambda: (follower.staleness_s() or 99) < 60, "a staleness bound from after the suspend")

    run_group(scenario)
