"""Tests of masters that were restored from different states, or at different times, over real connections."""

from pathlib import Path

import pytest

from dfs.raft import transport
from dfs.raft.storage.offline import read_origin
from dfs.raft.storage.origin import FILE
from tests.support.sim.raft.restored import StateGroup, run_states, state_with
from tests.support.waiting import until

pytestmark = pytest.mark.full

MONDAY, TUESDAY = ("export monday", state_with("/a")), ("export tuesday", state_with("/a", "/b"))


@pytest.fixture(autouse=True)
def _quick_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "REFUSED_RETRY_S", 0.1)


@pytest.mark.guarantee("Masters hold the same state")
def test_master_with_another_export_is_excluded_until_it_is_replaced(tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        group.restore(*TUESDAY, "m1", "m2")
        group.restore(*MONDAY, "m3")
        await group.start()
        await group.mkdir("/c")
        why = await group.until_excluded("m3")
        assert "m3 began with export monday" in why
        assert "with export tuesday" in why
        assert "newer" not in why
        assert group.listing("m3") == ["a"]
        assert not group.logs["m1"].status().excluded
        await group.stop("m3")
        group.move_aside("m3")
        await group.start("m3")
        await group.until_members()
        await group.until_listed(["a", "b", "c"])
        assert read_origin(tmp_path / "m3") == read_origin(tmp_path / "m1")

    run_states(tmp_path, scenario)


def test_three_different_exports_elect_no_leader(tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        for name in group.peers:
            group.restore(f"export {name}", state_with(f"/{name}"), name)
        await group.start()
        for name in group.peers:
            assert f"export {name}" in await group.until_excluded(name)
        await group.until_campaigns(*group.peers)

    run_states(tmp_path, scenario)


@pytest.mark.guarantee("Masters hold the same state")
@pytest.mark.parametrize("past", ["new cluster", "earlier restore", "copied directory"])
def test_master_that_missed_the_restore_keeps_its_newer_state(past: str, tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        if past == "earlier restore":
            group.restore(*MONDAY, *group.peers)
        await group.start()
        await group.until_members()
        await group.mkdir("/newest")
        await group.mkdir("/uncertain")
        await until(lambda: "uncertain" in group.listing("m3"), "m3 has the changes")
        await group.crash()
        if past == "copied directory":
            group.put_back("m3", group.copy_directory("m3"))
        group.restore(*MONDAY, "m1", "m2")
        await group.start("m3", "m1")
        await group.until_excluded("m1")
        await group.start("m2")
        await group.mkdir("/later")
        why = await group.until_excluded("m3")
        assert "holds a state of 1970-01-10 00:00:00 UTC, which may be newer than the restored one" in why
        assert "`dfs admin recover`" in why
        assert "newest" in group.listing("m3")
        await group.stop("m3")
        group.restore(*MONDAY, "m3")
        await group.start("m3")
        await group.until_listed(["a", "later"])

    run_states(tmp_path, scenario)


def test_master_restored_again_gets_no_vote_from_a_master_that_never_met_it(tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        group.restore(*MONDAY, *group.peers)
        await group.start("m1", "m2")
        await group.mkdir("/b")
        await group.crash("m1")
        await group.start("m3")
        await until(lambda: "m2" in group.logs["m3"].node.transport.connected, "m3 has met m2")
        await group.crash("m2")
        group.restore(*MONDAY, "m1")
        await group.start("m1")
        assert "master m1 was restored again" in await group.until_excluded("m1")
        await group.until_campaigns("m1", "m3")
        await group.start("m2")
        await group.until_listed(["a", "b"], "m2", "m3")

    run_states(tmp_path, scenario)


@pytest.mark.parametrize("first", ["m1", "m2"])
def test_empty_master_does_not_link_masters_of_different_origins(first: str, tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        group.restore(*TUESDAY, "m1")
        group.restore(*MONDAY, "m2")
        await group.start(first, "m3")
        await until(lambda: read_origin(tmp_path / "m3") is not None, "m3 has met a master")
        await group.start("m2" if first == "m1" else "m1")
        assert "m3 cannot join" in await group.until_excluded("m3")
        assert not group.logs["m3"].node.membership.may_follow
        await group.stop("m2")
        group.restore(*TUESDAY, "m2")
        await group.start("m2")
        await group.until_members()
        await group.until_listed(["a", "b"])

    run_states(tmp_path, scenario)


def test_directories_without_an_origin_stay_in_an_imported_cluster(tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        group.restore(*MONDAY, *group.peers)
        (tmp_path / "m2" / "raft" / FILE).unlink()
        await group.start()
        await group.mkdir("/b")
        await group.until_listed(["a", "b"])
        await group.crash()
        (tmp_path / "m3" / "raft" / FILE).unlink()
        await group.start()
        await group.mkdir("/c")
        await group.until_listed(["a", "b", "c"])

    run_states(tmp_path, scenario)


def test_masters_that_had_started_empty_can_be_restored_one_by_one(tmp_path: Path) -> None:
    async def scenario(group: StateGroup) -> None:
        group.restore(*MONDAY, "m1")
        await group.start()
        await group.until_join_rounds("m2", "m3")
        await group.stop("m2")
        group.restore(*MONDAY, "m2")
        await group.start("m2")
        await group.until_members()
        await group.until_listed(["a"])

    run_states(tmp_path, scenario)
