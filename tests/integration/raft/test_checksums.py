"""Tests of the comparison of state checksums, and of logs that a leader overwrites, over real connections."""

import os
import shutil
from pathlib import Path

import pytest

from dfs.master.raft_state import MasterState
from dfs.master.state.commands import AddMark, RaiseLevel, encode_command
from dfs.master.state.queries.listings import list_directory
from dfs.raft import checksum_plan, engine
from dfs.raft.storage.offline import read_data_dir
from dfs.rules.feature_level import LEVEL
from tests.support.sim.raft.restored import StateGroup, run_states
from tests.support.waiting import until

pytestmark = pytest.mark.long


async def start(group: StateGroup) -> None:
    await group.start()
    await group.until_members()
    await group.propose(encode_command(1, RaiseLevel(LEVEL)))
    await group.mkdir("/a")
    await group.until_listed(["a"])


def corrupt(group: StateGroup, name: str, bit: int = 20) -> None:
    group.machines[name].parts.find("/a").mtime_us ^= 1 << bit


async def compare(group: StateGroup) -> int:
    """Start a round, and return its log index once all running masters have their result."""
    _, leader = await group.leader()
    await until(lambda: leader.node.engine.is_leader_ready, "the leader is ready")
    index = leader.begin_comparison()
    await until(lambda: all(log.checksum_status.index == index for log in group.logs.values()), "all have a checksum")
    return index


async def compact_log(group: StateGroup) -> None:
    for log in group.logs.values():
        await log.write_checkpoint(60)
    await until(lambda: all(log.node.journal.first_index > 4 for log in group.logs.values()), "compacted logs")


def listing_of(raft_directory: Path) -> list[str]:
    state, data_dir = MasterState(), raft_directory.parent.parent / os.urandom(8).hex()
    shutil.copytree(raft_directory, data_dir / "raft")
    read_data_dir(data_dir, state)
    return [entry.path for entry in list_directory(state.parts, "/", "", 100)[0]]


@pytest.mark.guarantee("Masters hold the same state")
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_master_that_differs_stops_serving_until_it_is_replaced(role: str, tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        await start(group)
        await compare(group)
        assert len({log.checksum_status.checksum for log in group.logs.values()}) == 1
        leader, _ = await group.leader()
        odd = leader if role == "leader" else min(group.logs.keys() - {leader})
        corrupt(group, odd)
        await compare(group)
        why = await group.until_excluded(odd)
        assert "move its data_dir aside (do not delete it)" in why
        await group.mkdir("/b")
        await group.stop(odd)
        await group.start(odd)
        assert await group.until_excluded(odd) == why
        await group.stop(odd)
        assert listing_of(tmp_path / odd / "raft") == ["a"]
        group.move_aside(odd)
        await group.start(odd)
        await group.until_members()
        await compare(group)
        assert len({log.checksum_status.checksum for log in group.logs.values()}) == 1

    run_states(tmp_path, scenario)


@pytest.mark.parametrize("size", [2, 3])
def test_masters_without_an_agreeing_quorum_keep_serving_and_say_so(size: int, tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        await start(group)
        for bit, name in enumerate(group.logs, 20):
            corrupt(group, name, bit)
        await compare(group)
        await until(lambda: all(log.checksum_status.dispute for log in group.logs.values()), "all report it")
        await group.mkdir("/b")
        await group.until_listed(["a", "b"])
        for bit, name in enumerate(group.logs, 20):
            corrupt(group, name, bit)
        await compare(group)
        await until(lambda: not any(log.checksum_status.dispute for log in group.logs.values()), "all agree again")

    run_states(tmp_path, scenario, size=size)


def test_master_that_received_a_checkpoint_outvotes_no_other_until_a_round_confirms_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "KEEP_ENTRIES", 0)

    async def scenario(group: StateGroup) -> None:
        await start(group)
        leader, _ = await group.leader()
        correct, rebuilt = sorted(group.logs.keys() - {leader})
        await group.stop(rebuilt)
        group.move_aside(rebuilt)
        corrupt(group, leader)
        for name in "bcdef":
            await group.mkdir(f"/{name}")
        await group.until_listed(list("abcdef"))
        await compact_log(group)
        await group.start(rebuilt)
        await group.until_members()
        await group.stop(rebuilt)  # a restart does not make its state independent
        await group.start(rebuilt)
        await compare(group)
        log, copied = group.logs[correct], group.logs[rebuilt].checksum_status.checksum
        await until(lambda: bool(log.checksum_status.dispute or log.status().excluded), "the round is judged")
        assert not log.status().excluded
        assert f"{rebuilt} received" in log.checksum_status.dispute
        for name, other in group.logs.items():
            if other.checksum_status.checksum == copied:
                corrupt(group, name)  # flips the bit back
        await compare(group)
        await until(lambda: not (tmp_path / rebuilt / "raft" / "unconfirmed").exists(), "the round confirms it")
        corrupt(group, correct)
        await compare(group)
        await group.until_excluded(correct)

    run_states(tmp_path, scenario)


def test_master_that_returns_decides_the_round_that_it_missed(tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        await start(group)
        await group.stop("m3")
        corrupt(group, "m1")
        await compare(group)
        await until(lambda: bool(group.logs["m1"].checksum_status.dispute), "m1 reports the difference")
        await group.mkdir("/b")
        await group.start("m3")
        assert "differs from that of m2, m3" in await group.until_excluded("m1")
        await until(lambda: not group.logs["m2"].checksum_status.dispute, "m2 is confirmed")

    run_states(tmp_path, scenario)


def test_periodic_rounds_pause_while_idle_and_include_a_master_that_got_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checksum_plan, "interval_s", lambda _duration_s: 0.5)
    monkeypatch.setattr(engine, "KEEP_ENTRIES", 0)

    def is_checked(group: StateGroup) -> bool:
        ends = {(log.checksum_status.index, log.node.journal.last_index) for log in group.logs.values()}
        return len(ends) == 1 and len(set(*ends)) == 1

    async def scenario(group: StateGroup) -> None:
        await start(group)
        await group.stop("m3")
        for name in "bcdef":
            await group.mkdir(f"/{name}")
        await until(lambda: is_checked(group), "a periodic round")
        await compact_log(group)
        await group.start("m3")
        await until(lambda: is_checked(group), "a round with m3")
        assert group.logs["m3"].checkpoint_file() is not None
        assert len({log.checksum_status.checksum for log in group.logs.values()}) == 1
        checksums = (await group.leader())[1].node.filter.checksums
        await until(lambda: not checksums.is_round_due(float("inf")), "no further round is due")
        await group.mkdir("/g")
        assert checksums.is_round_due(float("inf"))
        assert not list((tmp_path / "m3").glob("raft.*")), "a master that only lagged keeps no copy"

    run_states(tmp_path, scenario)


def test_no_round_starts_before_the_conversion(tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        await group.start()
        await group.propose(encode_command(1, RaiseLevel(3)))
        _, leader = await group.leader()
        assert not leader.node.filter.checksums.is_round_due(float("inf"))

    run_states(tmp_path, scenario, size=2)


@pytest.mark.parametrize("is_copy", [False, True])
def test_newest_log_is_kept_when_rolled_back_masters_overwrite_it(
    is_copy: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "KEEP_ENTRIES", 0)
    monkeypatch.setattr("dfs.raft.message_filter.MessageFilter._record_position", lambda *_: None)  # not yet saved

    async def scenario(group: StateGroup) -> None:
        await start(group)
        await group.crash()
        snapshots = {name: group.copy_directory(name) for name in ("m1", "m2")}
        await group.start()
        await group.mkdir("/newest")
        if not is_copy:
            await group.propose(encode_command(1, AddMark(7)))
        await group.mkdir("/newest2")
        await group.until_listed(["a", "newest", "newest2"])
        await group.crash()
        for name, snapshot in snapshots.items():
            group.put_back(name, snapshot)
            (tmp_path / name / "raft" / "log" / "segments.json").unlink()  # a disk snapshot does not look like a copy
        if is_copy:
            group.put_back("m3", group.copy_directory("m3"))
        await group.start("m1", "m2")
        for name in "bcdefghijk":
            await group.mkdir(f"/{name}")
        await group.until_listed(list("abcdefghijk"))
        await compact_log(group)
        await group.start("m3")
        await group.until_listed(list("abcdefghijk"))
        assert listing_of(tmp_path / "m3" / "raft.superseded.1") == ["a", "newest", "newest2"]

    run_states(tmp_path, scenario)
