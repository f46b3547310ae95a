"""Do masters stay one cluster whatever people do to their files, folders and machines? Real logs on loopback.

Each test does what an operator does by mistake, and then asks whether an acknowledged command is gone.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dfs.errors import ConfigError
from tests.support.raft.group import RaftGroup, run_group, wait_until

QUIET_S = 2.5 * RaftGroup.ELECTION_TIMEOUT_S[1]  # an election that can happen does


async def begin(group: RaftGroup, *names: str) -> None:
    await group.start(*names)
    await group.propose(b"before")
    await group.until_members()
    await group.check_all_have([b"before"])


def test_a_master_whose_file_lacks_one_it_knew_refuses_to_start() -> None:
    """5 masters to 3, one restart at a time: m1 and m2 would be a majority, and m3, m4 and m5 another one."""

    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash("m1")
        with pytest.raises(ConfigError, match=r"lacks \[master:m4\], \[master:m5\]"):
            await group.start("m1", listed=["m1", "m2", "m3"])
        await group.propose(b"without m1")
        await group.start("m1")
        await group.check_all_have([b"before", b"without m1"])

    run_group(scenario, size=5)


def test_masters_that_all_stopped_refuse_a_file_that_lacks_some_of_them() -> None:
    """m1 and m2 do not know the last command; with m3 switched on later they would have gone on without it."""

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


def test_a_master_whose_file_lists_only_itself_does_not_lead_alone() -> None:
    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash("m3")
        with pytest.raises(ConfigError, match=r"lacks \[master:m1\], \[master:m2\]"):
            await group.start("m3", listed=["m3"])
        await group.propose(b"majority")
        await group.start("m3")
        await group.check_all_have([b"before", b"majority"])

    run_group(scenario)


def test_a_single_master_refuses_a_file_with_which_nobody_could_lead() -> None:
    """Two new masters wait for two members, and there is one: it goes on alone with its old file."""

    async def scenario(group: RaftGroup) -> None:
        await group.start("m1", listed=["m1"])
        await group.propose(b"before")
        await group.crash()
        with pytest.raises(ConfigError, match="export"):
            await group.start("m1")
        await group.start("m1", listed=["m1"])
        await group.propose(b"after")
        await group.check_all_have([b"before", b"after"])

    run_group(scenario)


def test_two_masters_are_added_by_one_restart_after_the_other() -> None:
    async def scenario(group: RaftGroup) -> None:
        old = ["m1", "m2", "m3"]
        for name in old:
            await group.start(name, listed=old)
        written = [b"before"]
        await group.propose(b"before")
        await group.until_members()
        await group.start("m4", "m5")
        for name in ("m3", "m2", "m1"):
            assert {group.logs[new].status().role for new in ("m4", "m5")} == {"joining"}, "not all know them"
            await group.crash(name)
            await group.start(name)
            written.append(b"with " + name.encode())
            await group.propose(written[-1])
        await group.until_members()
        await group.crash("m1", "m2")
        await group.propose(b"by m3, m4 and m5")
        await group.check_all_have([*written, b"by m3, m4 and m5"])

    run_group(scenario, size=5)


def test_a_master_that_others_do_not_list_joins_nothing_and_harms_nobody() -> None:
    async def scenario(group: RaftGroup) -> None:
        old = ["m1", "m2", "m3"]
        for name in old:
            await group.start(name, listed=old)
        await group.propose(b"before")
        await group.start("m4")
        await asyncio.sleep(QUIET_S)
        await group.propose(b"after")
        assert group.logs["m4"].status().role == "joining"
        assert group.machines["m4"].commands == []
        assert group.machines[(await group.leader())[0]].commands == [b"before", b"after"]

    run_group(scenario, size=4)


def test_an_older_copy_of_a_folder_has_no_vote_before_it_has_caught_up() -> None:
    """m1 and m3 acknowledge a command that the copy of m1 and the absent m2 do not know."""

    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash("m1", "m2")
        copy = group.copy_folder("m1")
        await group.start("m1")
        await group.propose(b"m1 and m3 know")
        await group.crash()
        group.put_back("m1", copy)
        await group.start("m1", "m2")
        await asyncio.sleep(QUIET_S)
        assert not any(log.is_leader for log in group.logs.values())
        assert group.logs["m1"].status().role == "joining"
        await group.start("m3")
        await group.propose(b"after")
        await group.until_members()
        await group.check_all_have([b"before", b"m1 and m3 know", b"after"])

    run_group(scenario)


def test_copies_of_all_masters_wait_for_a_person_and_found_no_new_cluster() -> None:
    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash()
        copies = {name: group.copy_folder(name) for name in group.peers}
        await group.start()
        await group.propose(b"after")
        await group.crash()
        for name, copy in copies.items():
            group.put_back(name, copy)
        await group.start()
        await asyncio.sleep(QUIET_S)
        assert {log.status().role for log in group.logs.values()} == {"joining"}
        assert not any(log.is_leader for log in group.logs.values())
        assert all(log.node.journal.last_index > 1 for log in group.logs.values()), "their logs are there"

    run_group(scenario)


def test_nobody_listens_to_a_disk_that_was_replaced() -> None:
    """m1 and the new m3 acknowledge a command; then the old m3 starts, and m2, and neither knows it."""

    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        await group.crash("m3")
        old, new = (group.folder / "m3").rename(group.folder / "old m3"), group.folder / "m3"
        await group.start("m3")
        await group.until_members()
        await group.crash("m2")
        await group.propose(b"m1 and the new m3 know")
        await group.crash()
        kept = new.rename(group.folder / "new m3")
        old.rename(new)
        await group.start("m2", "m3")
        await asyncio.sleep(QUIET_S)
        assert not any(log.is_leader for log in group.logs.values())
        await group.crash("m3")
        new.rename(old)
        kept.rename(new)
        await group.start("m1", "m3")
        await group.check_all_have([b"before", b"m1 and the new m3 know"])

    run_group(scenario)


def test_a_disk_that_was_set_back_in_place_is_found_out_by_the_others() -> None:
    """A snapshot of a virtual machine keeps the handles of all files; but the others heard what it had."""

    async def scenario(group: RaftGroup) -> None:
        await begin(group)
        name = next(name for name, log in group.logs.items() if not log.is_leader)
        await group.crash(name)
        copy = group.copy_folder(name)
        await group.start(name)
        await group.propose(b"after")
        await group.check_all_have([b"before", b"after"])
        last = group.logs[name].node.journal.last_index
        seen = [log.node.identity.seen for other, log in group.logs.items() if other != name]
        await wait_until(lambda: any(heard.get(name, (0, 0))[1] == last for heard in seen), "others hear what it has")
        await group.crash(name)
        set_back(group.folder / name, copy)
        await group.start(name)
        await wait_until(lambda: name in group.failures, "it stops")
        assert "has forgotten" in str(group.failures[name])
        await group.crash(name)
        await group.start(name)
        await group.until_members()
        await group.check_all_have([b"before", b"after"])

    run_group(scenario)


def set_back(folder: Path, copy: Path) -> None:
    """Give all files of a folder the bytes that they had, and remove the younger ones."""
    for path in [path for path in folder.rglob("*") if path.is_file()]:
        old = copy / path.relative_to(folder)
        if old.exists():
            path.write_bytes(old.read_bytes())
        else:
            path.unlink()
