"""A leader that limps yields to a master that is doing better, and only then."""

import threading

import pytest

from dfs.raft import fitness
from dfs.raft.fitness import REPORT_AGE_MAX_S, SYNCS_KEPT, Disk, Fitness, FollowerReport
from tests.support.sim.raft.group import RaftGroup, run_group
from tests.support.waiting import until

GOOD = FollowerReport(at_s=0.0, worst_s=0.02, usual_s=0.01, stranded_count=0, campaigns_last=False)
SLOW = GOOD._replace(worst_s=0.6, usual_s=0.5)


def disk(usual_s: float = 0.01, wait_s: float = 0.0) -> Disk:
    return Disk([usual_s] * SYNCS_KEPT, wait_s)


def successor(own, m2=GOOD, m3=GOOD, *, ahead=True, now_s=0.0, **facts) -> str | None:
    found = Fitness(reports={"m2": m2, "m3": m3}, **facts).handover(own, {"m2": ahead, "m3": ahead}, 2, now_s)
    return found and found.successor


def test_leader_yields_for_a_hanging_or_slow_disk() -> None:
    assert successor(disk()) is None
    assert successor(disk(wait_s=5)) == "m2"
    assert successor(disk(usual_s=0.5), m2=GOOD._replace(worst_s=0.05)) == "m3"


def test_leader_stays_after_a_single_slow_sync_or_on_a_merely_slower_disk() -> None:
    assert successor(Disk([0.01] * (SYNCS_KEPT - 1) + [3.0], 1.0)) is None
    assert successor(disk(usual_s=0.15)) is None


def test_leader_stays_unless_a_quorum_is_doing_better() -> None:
    assert successor(disk(usual_s=0.5), SLOW, SLOW) is None
    assert successor(disk(usual_s=0.5), GOOD, SLOW) is None
    assert successor(disk(wait_s=5), ahead=False) is None  # the followers may have had nothing to write
    assert successor(disk(wait_s=5), m3=GOOD._replace(worst_s=5.0)) is None
    assert successor(disk(wait_s=5), now_s=REPORT_AGE_MAX_S + 1) is None


def test_only_a_hanging_leader_yields_to_a_master_that_has_just_limped() -> None:
    limped = GOOD._replace(campaigns_last=True)
    assert successor(disk(wait_s=5), m2=limped) == "m3"
    assert successor(disk(wait_s=5), limped, limped) == "m2"
    assert successor(disk(usual_s=0.5), limped, limped) is None
    assert successor(disk(), limped, limped, has_bad_link=True) is None


def test_leader_yields_to_the_master_that_more_chunk_servers_reach() -> None:
    assert successor(disk(), m3=GOOD._replace(stranded_count=2), heard_count=1) == "m3"
    assert successor(disk(), m3=GOOD._replace(stranded_count=1), heard_count=2) is None


def test_leader_leaves_a_machine_with_a_bad_link() -> None:
    assert successor(disk(), suspects=frozenset({"m1", "m2"}), has_bad_link=True) == "m3"
    assert successor(disk(), suspects=frozenset({"m1"})) is None


def test_follower_limps_if_it_is_suspect_or_usually_slow() -> None:
    known = Fitness(suspects=frozenset({"m2"}), reports={"m2": GOOD, "m3": SLOW, "m4": GOOD._replace(worst_s=3.0)})
    assert [known.is_limping(name, disk()) for name in ("m2", "m3", "m4")] == [True, True, False]
    assert not known.is_limping("m3", disk(usual_s=0.5))


@pytest.mark.guarantee("A machine that limps is treated like a stopped one")
def test_changes_resume_while_the_former_leaders_disk_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fitness, "HANGING_S", 0.5)
    thawed = threading.Event()

    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.propose(b"before")
        await group.until_members()
        name, leader = await group.leader()
        journal = leader.node.journal
        append = journal._append
        monkeypatch.setattr(journal, "_append", lambda data: thawed.wait() and append(data))
        monkeypatch.setattr(journal, "_write_inline", lambda _batch: False)
        try:
            await group.propose(b"during")
            assert (await group.leader())[0] != name
            await until(lambda: leader.node.engine.campaign_delay_s > 0, "the former leader campaigns last")
        finally:
            thawed.set()
        assert b"during" in await group.agree()

    run_group(scenario)


def test_successor_learns_that_the_leader_has_yielded_for_a_bad_link() -> None:
    async def scenario(group: RaftGroup) -> None:
        await group.start()
        await group.until_members()
        name, leader = await group.leader()
        leader.fitness.has_bad_link = True
        await until(lambda: not leader.is_leader, "the leader yields")
        reports = (await group.leader())[1].fitness.reports
        await until(lambda: len(reports) == 2, "both followers report")
        assert [peer for peer, it in reports.items() if it.has_bad_link] == [name]

    run_group(scenario)
