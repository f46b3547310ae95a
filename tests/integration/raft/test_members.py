"""Tests that operator errors cannot split the cluster, using real Raft nodes on loopback.

Each test makes one error with a configuration file, data directory or machine, and checks that no acknowledged command
is lost.
"""

import asyncio
from pathlib import Path

import pytest

from dfs.errors import ConfigError
from tests.support.sim.raft.group import RaftGroup, run_group
from tests.support.waiting import until

pytestmark = pytest.mark.full


async def begin(group: RaftGroup, *names: str) -> None:
    await group.start(*names)
    await group.propose(b"before")
    await group.until_members()
    await group.check_all_have([b"before"])


@pytest.mark.guarantee("Operator errors do not split the cluster")
def test_master_refuses_to_start_if_its_config_omits_a_known_master() -> None:
    """Shrinking from 5 masters to 3 by rolling restart would make both m1, m2 and m3, m4, m5 a quorum."""

    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash("m1")
        with pytest.raises(ConfigError, match=r"lacks \[master:m4\], \[master:m5\]"):
            await group.start("m1", listed=["m1", "m2", "m3"])
        await group.propose(b"without m1")
        await group.start("m1")
        await group.check_all_have([b"before", b"without m1"])

    run_group(scenario, size=5)


def test_stopped_cluster_rejects_a_config_with_fewer_masters() -> None:
    """m1 and m2 lack the last command. With a list of three masters they would form a quorum and lose it."""

    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash("m1", "m2")
        await group.propose(b"m3, m4 and m5 know")
        await group.crash()
        for name in ("m1", "m2"):
            with pytest.raises(ConfigError, match=r"lacks \[master:m4\]"):
                await group.start(name, listed=["m1", "m2", "m3"])
        await group.start()
        await group.check_all_have([b"before", b"m3, m4 and m5 know"])

    run_group(scenario, size=5)


def test_master_configured_alone_does_not_lead() -> None:
    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash("m3")
        with pytest.raises(ConfigError, match=r"lacks \[master:m1\], \[master:m2\]"):
            await group.start("m3", listed=["m3"])
        await group.propose(b"majority")
        await group.start("m3")
        await group.check_all_have([b"before", b"majority"])

    run_group(scenario)


def test_single_master_rejects_a_config_without_a_possible_quorum() -> None:
    """Two new masters would wait for two members, but there is only one. It keeps working with its old file."""

    async def scenario(group: RaftGroup) -> None:
        await group.start("m1", listed=["m1"])
        await group.propose(b"before")
        await group.crash()
        with pytest.raises(ConfigError, match="add-master"):
            await group.start("m1")
        await group.start("m1", listed=["m1"])
        await group.propose(b"after")
        await group.check_all_have([b"before", b"after"])

    run_group(scenario)


def test_two_masters_are_added_by_rolling_restart() -> None:
    async def scenario(group: RaftGroup) -> None:
        old = ["m1", "m2", "m3"]
        for name in old:
            await group.start(name, listed=old)
        written = [b"before"]
        await group.propose(b"before")
        await group.until_members()
        await group.start("m4", "m5")
        for name in ("m3", "m2", "m1"):
            assert {group.logs[new].status().role for new in ("m4", "m5")} == {"joining"}, "not all masters list them"
            await group.crash(name)
            await group.start(name)
            written.append(b"with " + name.encode())
            await group.propose(written[-1])
        await group.until_members()
        await group.crash("m1", "m2")
        await group.propose(b"by m3, m4 and m5")
        await group.check_all_have([*written, b"by m3, m4 and m5"])

    run_group(scenario, size=5)


def test_unlisted_master_neither_joins_nor_disrupts() -> None:
    async def scenario(group: RaftGroup) -> None:
        old = ["m1", "m2", "m3"]
        for name in old:
            await group.start(name, listed=old)
        await group.propose(b"before")
        await group.start("m4")
        await group.until_join_rounds("m4")
        await group.propose(b"after")
        assert group.logs["m4"].status().role == "joining"
        assert group.machines["m4"].commands == []
        assert group.machines[(await group.leader())[0]].commands == [b"before", b"after"]

    run_group(scenario, size=4)


@pytest.mark.guarantee("Operator errors do not split the cluster")
def test_old_copy_has_no_vote_before_it_has_caught_up() -> None:
    """m1 and m3 acknowledge a command that is missing from both the copy of m1 and the stopped m2."""

    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash("m1", "m2")
        copy = group.copy_directory("m1")
        await group.start("m1")
        await group.propose(b"m1 and m3 know")
        await group.crash()
        group.put_back("m1", copy)
        await group.start("m1", "m2")
        await asyncio.gather(group.until_join_rounds("m1"), group.until_campaigns("m2"))
        assert not any(log.is_leader for log in group.logs.values())
        assert group.logs["m1"].status().role == "joining"
        await group.start("m3")
        await group.propose(b"after")
        await group.until_members()
        await group.check_all_have([b"before", b"m1 and m3 know", b"after"])

    run_group(scenario)


def test_copies_of_all_masters_wait_for_an_operator() -> None:
    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash()
        copies = {name: group.copy_directory(name) for name in group.peers}
        await group.start()
        await group.propose(b"after")
        await group.crash()
        for name, copy in copies.items():
            group.put_back(name, copy)
        await group.start()
        await group.until_join_rounds(*group.peers)
        assert {log.status().role for log in group.logs.values()} == {"joining"}
        assert not any(log.is_leader for log in group.logs.values())
        assert all(log.node.journal.last_index > 1 for log in group.logs.values()), "their logs are intact"

    run_group(scenario)


def test_replaced_disk_is_rejected() -> None:
    """m1 and the new m3 acknowledge a command. Then m2 and the old m3 start, and both lack it."""

    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash("m3")
        old, new = (group.directory / "m3").rename(group.directory / "old m3"), group.directory / "m3"
        await group.start("m3")
        await group.until_members()
        await group.crash("m2")
        await group.propose(b"m1 and the new m3 know")
        await group.crash()
        kept = new.rename(group.directory / "new m3")
        old.rename(new)
        await group.start("m2", "m3")
        await group.until_campaigns("m2", "m3")
        assert not any(log.is_leader for log in group.logs.values())
        await group.crash("m3")
        new.rename(old)
        kept.rename(new)
        await group.start("m1", "m3")
        await group.check_all_have([b"before", b"m1 and the new m3 know"])

    run_group(scenario)


def test_in_place_rollback_is_detected_by_the_other_masters() -> None:
    """A virtual machine snapshot preserves all file handles, but the other masters remember the log position."""

    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        name = next(name for name, log in group.logs.items() if not log.is_leader)
        await group.crash(name)
        copy = group.copy_directory(name)
        await group.start(name)
        await group.propose(b"after")
        await group.check_all_have([b"before", b"after"])
        last = group.logs[name].node.journal.last_index
        seen = [log.node.identity.seen for other, log in group.logs.items() if other != name]
        await until(lambda: any(heard.get(name, (0, 0))[1] == last for heard in seen), "its acknowledgement")
        await group.crash(name)
        set_back(group.directory / name, copy)
        await group.start(name)
        await until(lambda: name in group.failures, "the master stops")
        assert "was rolled back" in str(group.failures[name])
        await group.crash(name)
        await group.start(name)
        await group.until_members()
        await group.check_all_have([b"before", b"after"])

    run_group(scenario)


def set_back(directory: Path, copy: Path) -> None:
    """Restore the old content of all files in place, and remove newer files."""
    for path in [path for path in directory.rglob("*") if path.is_file()]:
        old = copy / path.relative_to(directory)
        if old.exists():
            path.write_bytes(old.read_bytes())
        else:
            path.unlink()
