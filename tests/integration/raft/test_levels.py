"""Tests that a running master's journal locks out older versions as soon as the feature level is raised."""

from pathlib import Path

import pytest

from dfs.raft.storage.records import FORMAT_FIRST, FORMAT_NEWEST, parse_head
from dfs.rules.feature_level import LEVEL
from tests.support.sim.raft.group import CommandList, RaftGroup, run_group
from tests.support.waiting import until

pytestmark = pytest.mark.long


class Raised(CommandList):
    """A state machine whose feature level is raised by the command `raise`."""

    @property
    def level(self) -> int:  # type: ignore[override]
        return LEVEL if b"raise" in self.commands else 1


def newest_format(directory: Path) -> int:
    head = parse_head(max((directory / "raft" / "log").glob("*.seg")).read_bytes())
    assert head is not None
    return head.version


@pytest.mark.guarantee("Unknown data is never skipped")
def test_raised_level_starts_a_segment_that_older_versions_reject() -> None:
    async def scenario(group: RaftGroup) -> None:
        group.MACHINE = Raised
        await group.start()
        await group.propose(b"before")
        assert {newest_format(group.directory / name) for name in group.peers} == {FORMAT_FIRST}
        await group.propose(b"raise")
        await until(
            lambda: {newest_format(group.directory / name) for name in group.peers} == {FORMAT_NEWEST}, "new segments"
        )
        await group.crash()
        await group.start()
        await group.propose(b"after")
        await group.check_all_have([b"before", b"raise", b"after"])

    run_group(scenario)


def test_leader_knows_each_masters_on_disk_level() -> None:
    async def scenario(group: RaftGroup) -> None:
        def known() -> list[dict[str, int]]:
            return [dict(log.disk_levels) for log in group.logs.values() if log.is_leader]

        group.MACHINE = Raised
        await group.start()
        await group.propose(b"before")
        away = next(name for name, log in group.logs.items() if not log.is_leader)
        await group.until_members()
        await group.stop(away)
        await group.propose(b"raise")
        there = dict.fromkeys(set(group.peers) - {away}, LEVEL)
        await until(lambda: known() == [there], "both others")
        assert newest_format(group.directory / away) == FORMAT_FIRST, "an older version could still start there"
        await group.start(away)
        await until(lambda: known() == [dict.fromkeys(group.peers, LEVEL)], "all")
        assert newest_format(group.directory / away) == FORMAT_NEWEST

    run_group(scenario)
