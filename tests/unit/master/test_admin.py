"""Does a master hand over, write checkpoints, end upgrades and answer old reads only as it may? Without Raft."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from dfs.clock import Deadline
from dfs.errors import Conflict, DiskFailed, InvalidArgument, NoQuorum, NotFound, NotLeader, OutcomeUnknown, Unsupported
from dfs.feature_level import LEVEL, LEVEL_FIRST
from dfs.master import raft_state, upgrade
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel, SetServerMode, encode_command
from dfs.master.upgrade import FoundingDuty
from dfs.net import messages
from dfs.net.messages import (
    FinishUpgrade,
    FinishUpgradeReply,
    GetClusterStatus,
    GetClusterStatusReply,
    GetMasterStatus,
    GetMasterStatusReply,
    ListDirectory,
    ListDirectoryReply,
    Locate,
    LocateReply,
    MakeDirectory,
    Message,
    ReadCheckpoint,
    ReadCheckpointReply,
    RegisterServer,
    Stat,
    StatReply,
    TransferLeadership,
    TransferLeadershipReply,
    WriteCheckpoint,
    WriteCheckpointReply,
)
from dfs.net.parts import NewAttributes
from dfs.raft.checkpoint import read_pieces
from tests.support.in_process.masters import MasterTrio, PretendServer


def run(test: Callable[[MasterTrio], Awaitable[None]]) -> None:
    async def body() -> None:
        await test(await MasterTrio().start())

    asyncio.run(body())


def test_the_leader_hands_over_to_the_master_that_is_named() -> None:
    async def test(trio: MasterTrio) -> None:
        for _ in range(2):  # asked twice, it is done already
            reply = await trio.expect(TransferLeadershipReply, TransferLeadership("m2"))
            assert (reply.leader, trio.group.leader) == ("m2", "m2")
        refused = await trio.refused(TransferLeadership("m3"), to="m1")
        assert isinstance(refused, NotLeader)
        assert refused.details["leader"] == trio.config.master("m2").address

    run(test)


def test_nobody_leads_who_is_unknown_or_out_of_reach() -> None:
    async def test(trio: MasterTrio) -> None:
        refused = await trio.refused(TransferLeadership("m9"))
        assert isinstance(refused, InvalidArgument)
        assert "it has m1, m2, m3" in refused.message
        trio.group.cut_off("m3")
        assert isinstance(await trio.refused(TransferLeadership("m3")), NoQuorum)
        assert trio.group.leader == "m1"

    run(test)


def test_a_leader_that_stops_hands_over_to_a_master_that_can_lead_and_sends_callers_there() -> None:
    async def test(trio: MasterTrio) -> None:
        trio.group.cut_off("m2")
        await trio.services["m1"].leadership.retire(Deadline.after(5))
        assert trio.group.leader == "m3"
        refused = await trio.refused(TransferLeadership("m1"), to="m1")
        assert refused.details["leader"] == trio.config.master("m3").address

    run(test)


def test_a_leader_that_nobody_can_follow_and_a_follower_stop_without_handing_over() -> None:
    async def test(trio: MasterTrio) -> None:
        await trio.services["m2"].leadership.retire(Deadline.after(5))
        assert trio.group.leader == "m1"
        trio.group.cut_off("m3")
        await trio.services["m1"].leadership.retire(Deadline(0.0))
        assert trio.group.leader == "m1"

    run(test)


def test_any_master_writes_a_checkpoint_and_gives_it_away_in_pieces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.net.messages.CHECKPOINT_PIECE_MAX", 100)

    async def test(trio: MasterTrio) -> None:
        trio.logs["m2"].disk = tmp_path
        await trio.ask(MakeDirectory(trio.call(), "/a"))
        written = (await trio.expect(WriteCheckpointReply, WriteCheckpoint(), to="m2")).checkpoint
        pieces: list[bytes] = []
        while True:
            offset = sum(map(len, pieces))
            reply = await trio.expect(ReadCheckpointReply, ReadCheckpoint(written.index, offset), to="m2")
            pieces.append(reply.data)
            if reply.is_last:
                break
        assert len(pieces) > 2
        copy = tmp_path / "copy"
        copy.write_bytes(b"".join(pieces))
        assert copy.stat().st_size == written.size
        state = MasterState()
        state.load(read_pieces(copy))
        assert state.stat("/a").path == "/a"
        status = (await trio.expect(GetMasterStatusReply, GetMasterStatus(), to="m2")).master
        assert (status.checkpoint_index, status.checkpoint_size) == (written.index, written.size)

    run(test)


def test_a_checkpoint_for_an_export_is_the_leaders_alone(tmp_path: Path) -> None:
    async def test(trio: MasterTrio) -> None:
        trio.logs["m2"].disk = tmp_path
        assert isinstance(await trio.refused(WriteCheckpoint(is_current=True), to="m2"), NotLeader)
        assert isinstance(await trio.refused(WriteCheckpoint(is_current=True)), DiskFailed)

    run(test)


def test_a_checkpoint_that_was_replaced_is_told_apart_from_its_end(tmp_path: Path) -> None:
    async def test(trio: MasterTrio) -> None:
        trio.logs["m1"].disk = tmp_path
        first = (await trio.expect(WriteCheckpointReply, WriteCheckpoint())).checkpoint
        assert isinstance(await trio.refused(ReadCheckpoint(first.index, first.size + 1)), InvalidArgument)
        assert isinstance(await trio.refused(ReadCheckpoint(first.index, -1)), InvalidArgument)
        for number in range(3):
            await trio.ask(MakeDirectory(trio.call(), f"/{number}"))
            await trio.ask(WriteCheckpoint())
        assert isinstance(await trio.refused(ReadCheckpoint(first.index, 0)), Conflict)

    run(test)


def test_a_piece_of_a_checkpoint_fits_into_a_frame() -> None:
    assert messages.CHECKPOINT_PIECE_MAX < 8 * 1024 * 1024 - 1024


# --- reads that allow an age


def test_a_follower_answers_only_within_the_age_that_it_can_prove() -> None:
    async def test(trio: MasterTrio) -> None:
        await trio.ask(MakeDirectory(trio.call(), "/a"))
        log = trio.logs["m2"]
        for age_s, stale_ms in ((None, 60_000), (2.0, 1999), (2.0, 0)):
            log.age_s = age_s
            refused = await trio.refused(Stat("/a", stale_ms), to="m2")
            assert isinstance(refused, NotLeader)
        log.age_s = 2.0
        assert (await trio.expect(StatReply, Stat("/a", 2000), to="m2")).status.path == "/a"
        listed = await trio.expect(ListDirectoryReply, ListDirectory("/", "", 10, 2000), to="m2")
        assert [entry.path for entry in listed.entries] == ["a"]
        assert isinstance(await trio.refused(Stat("/b", 2000), to="m2"), NotFound)
        assert isinstance(await trio.refused(Stat("/a", -1), to="m2"), InvalidArgument)

    run(test)


def test_old_reads_are_answered_while_nobody_leads() -> None:
    async def test(trio: MasterTrio) -> None:
        await trio.ask(MakeDirectory(trio.call(), "/a"))
        trio.logs["m2"].age_s = 1.0
        trio.group.cut_off("m1")
        assert trio.group.leader is None
        assert (await trio.expect(StatReply, Stat("/a", 5000), to="m2")).status.path == "/a"
        assert isinstance(await trio.refused(Stat("/a"), to="m2"), NoQuorum)

    run(test)


def test_a_follower_takes_no_server_for_dead_only_because_it_hears_none() -> None:
    async def test(trio: MasterTrio) -> None:
        servers = [PretendServer(trio, number) for number in (1, 2, 3)]
        for server in servers:
            await server.join()
        await trio.store("/f")
        trio.clock.advance(1000.0)
        trio.logs["m2"].age_s = 1.0
        found = await trio.expect(LocateReply, Locate("/f", stale_ms=5000), to="m2")
        assert len(found.extents[0].replicas) == 3
        assert all(server.is_alive for server in found.servers)
        assert not any(server.is_alive for server in (await trio.expect(LocateReply, Locate("/f"))).servers)

    run(test)


# --- upgrades


async def _register(trio: MasterTrio, server: PretendServer, level: int) -> None:
    await trio.ask(
        RegisterServer(server.server_id, server.name, server.address, server.rack, server.incarnation, 1 << 30, level)
    )


def test_an_upgrade_is_finished_when_every_node_runs_the_new_release_and_not_before() -> None:
    async def test(trio: MasterTrio) -> None:
        async def missing() -> tuple[str, ...]:
            reply = await trio.expect(FinishUpgradeReply, FinishUpgrade())
            assert (reply.level, reply.newest) == (LEVEL_FIRST, LEVEL)
            return reply.missing

        server = PretendServer(trio, 1)
        await _register(trio, server, LEVEL_FIRST)
        trio.logs["m2"].level = LEVEL_FIRST
        trio.group.cut_off("m3")
        assert await missing() == ("master m2", "master m3", "chunk server c1")
        trio.logs["m2"].level = LEVEL
        assert await missing() == ("master m3", "chunk server c1")
        trio.group.heal("m3")
        assert await missing() == ("chunk server c1",)
        server.incarnation = b"upgraded"
        await _register(trio, server, LEVEL)
        for is_plan, level in ((True, LEVEL_FIRST), (False, LEVEL), (False, LEVEL)):
            reply = await trio.expect(FinishUpgradeReply, FinishUpgrade(is_plan))
            assert reply == FinishUpgradeReply(level, LEVEL, ())
        assert {service.state.level for service in trio.services.values()} == {LEVEL}

    run(test)


def test_an_upgrade_is_finished_when_every_master_has_it_on_its_disk_and_asking_again_goes_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(trio: MasterTrio) -> None:
        async def finish(*, is_plan: bool = False) -> FinishUpgradeReply:
            return await trio.expect(FinishUpgradeReply, FinishUpgrade(is_plan))

        trio.group.doze("m3")
        for is_plan in (False, True, False):
            reply = await finish(is_plan=is_plan)
            assert reply == FinishUpgradeReply(LEVEL, LEVEL, ("master m3",)), "an older program could start there"
        trio.group.cut_off("m3")
        trio.group.elect("m2")
        assert (await finish()).missing == ("master m3",), "another leader goes on with it"
        trio.group.heal("m3")
        trio.group.wake("m3")
        assert await finish() == FinishUpgradeReply(LEVEL, LEVEL, ())

    monkeypatch.setattr(upgrade, "RAISE_WAIT_S", 0.05)
    run(test)


def test_a_finish_that_its_leader_did_not_survive_is_brought_to_its_end() -> None:
    async def test(trio: MasterTrio) -> None:
        await trio.leader.leadership.propose_or_raise(RaiseLevel(LEVEL))
        trio.group.elect("m2")
        assert not trio.leader.state.life
        assert (await trio.expect(FinishUpgradeReply, FinishUpgrade())).missing == ()
        assert trio.leader.state.life, "chunks name their writers"

    run(test)


def test_a_drained_server_and_a_removed_one_do_not_keep_an_upgrade_from_its_end() -> None:
    async def test(trio: MasterTrio) -> None:
        server = PretendServer(trio, 1)
        await server.join()
        await trio.store("/f", replication=1)
        await trio.leader.leadership.propose_or_raise(SetServerMode(server.server_id, True, 0))
        assert (await trio.expect(FinishUpgradeReply, FinishUpgrade(True))).missing == ("chunk server c1",)
        await trio.ask(messages.Delete(trio.call(), "/f", skip_trash=True))
        assert (await trio.expect(FinishUpgradeReply, FinishUpgrade(True))).missing == ()

    run(test)


def test_a_new_leader_waits_until_it_has_heard_every_server() -> None:
    async def test(trio: MasterTrio) -> None:
        server = PretendServer(trio, 1)
        await _register(trio, server, LEVEL)
        trio.group.elect("m2")
        trio.group.elect("m1")
        assert (await trio.expect(FinishUpgradeReply, FinishUpgrade())).missing == ("chunk server c1",)
        await _register(trio, server, LEVEL)
        assert (await trio.expect(FinishUpgradeReply, FinishUpgrade())).level == LEVEL

    run(test)


@pytest.mark.parametrize("was_used", [False, True])
def test_only_a_cluster_that_never_had_a_file_begins_at_the_newest_level_by_itself(was_used: bool) -> None:
    async def test(trio: MasterTrio) -> None:
        duty = FoundingDuty(trio.leader.upgrade, trio.leader.state)
        trio.group.cut_off("m3")
        if was_used:
            await trio.ask(MakeDirectory(trio.call(), "/d"))
            await trio.ask(messages.RemoveDirectory(trio.call(), "/d"))
        await duty.run_once()
        assert trio.leader.state.level == LEVEL_FIRST, "m3 may be an older program"
        trio.group.heal("m3")
        await duty.run_once()
        assert trio.leader.state.level == (LEVEL_FIRST if was_used else LEVEL)

    run(test)


def test_a_leader_that_has_not_applied_its_log_yet_takes_no_old_cluster_for_a_new_one() -> None:
    async def test(trio: MasterTrio) -> None:
        leader = trio.leader
        applies_late(trio, MakeDirectory(trio.call(), "/d"))
        await FoundingDuty(leader.upgrade, leader.state).run_once()
        assert leader.state.stat("/d").inode
        assert leader.state.level == LEVEL_FIRST, "older programs may still be wanted back"

    run(test)


def test_a_leader_that_has_not_applied_its_log_yet_keeps_the_attributes_of_new_files() -> None:
    async def test(trio: MasterTrio) -> None:
        applies_late(trio, RaiseLevel(LEVEL))
        made = await trio.expect(StatReply, MakeDirectory(trio.call(), "/d", attributes=NewAttributes(mode=0o700)))
        assert made.status.mode & 0o777 == 0o700
        await trio.expect(StatReply, messages.SetAttributes(trio.call(), "/d", NewAttributes(uid=7)))

    run(test)


def applies_late(trio: MasterTrio, command: Message) -> None:
    """Let the leader apply a command of the log only when it is asked to have all."""
    log = trio.logs["m1"]
    prove = log.read_barrier

    async def read_barrier(timeout_s: float) -> None:
        log.read_barrier = prove  # type: ignore[method-assign]
        await log.propose(encode_command(1000, command), timeout_s)
        await prove(timeout_s)

    log.read_barrier = read_barrier  # type: ignore[method-assign]


def test_a_new_cluster_never_seems_to_be_in_the_midst_of_an_upgrade() -> None:
    async def test(trio: MasterTrio) -> None:
        assert (await trio.expect(GetClusterStatusReply, GetClusterStatus())).level == LEVEL
        await FoundingDuty(trio.leader.upgrade, trio.leader.state).run_once()
        await trio.expect(StatReply, MakeDirectory(trio.call(), "/d"))
        assert (await trio.expect(GetClusterStatusReply, GetClusterStatus())).level == LEVEL

    run(test)


def test_a_call_that_needs_the_new_release_is_refused_until_the_upgrade_is_finished(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(raft_state, "SINCE", {MakeDirectory: LEVEL})

    async def test(trio: MasterTrio) -> None:
        call = trio.call()
        refused = await trio.refused(MakeDirectory(call, "/d"))
        assert isinstance(refused, Unsupported)
        assert "dfs admin finish-upgrade" in refused.message
        assert trio.logs["m1"].proposals == 0, "an older master would have met it"
        await trio.ask(FinishUpgrade())
        await trio.expect(StatReply, MakeDirectory(call, "/d"))

    run(test)


def test_a_master_without_memory_ends_and_catches_up_when_it_is_started_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(trio: MasterTrio) -> None:
        state, call = trio.leader.state, trio.call()
        monkeypatch.setattr(state._parts.namespace, "locate", lambda *_, **__: bytes(1 << 62))
        assert isinstance(await trio.refused(MakeDirectory(call, "/d")), OutcomeUnknown)
        assert trio.group.reachable() == ["m2", "m3"]
        trio.group.elect("m2")
        await trio.expect(StatReply, MakeDirectory(call, "/d"))
        service = await trio.start_master("m1")
        assert list(service.state.dump()) == list(trio.leader.state.dump())

    run(test)
