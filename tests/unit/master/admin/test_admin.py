"""Leadership transfer, checkpoints, stale reads and upgrades, over the in-memory log."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from dfs.errors import (
    Conflict,
    DiskFailed,
    InvalidArgument,
    NoQuorum,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    Unsupported,
)
from dfs.master.admin import upgrade
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import SetServerMode, encode_command
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.operations.declarations import Since
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages
from dfs.net.messages import (
    FinishUpgrade,
    FinishUpgradeReply,
    GetMasterStatus,
    GetMasterStatusReply,
    ListDirectory,
    ListDirectoryReply,
    Locate,
    LocateReply,
    MakeDirectory,
    ReadCheckpoint,
    ReadCheckpointReply,
    Stat,
    StatReply,
    TransferLeadership,
    TransferLeadershipReply,
    WriteCheckpoint,
    WriteCheckpointReply,
)
from dfs.raft.storage.checkpoint import read_pieces
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from dfs.runtime.clock import Deadline
from tests.support.in_process.masters import FakeChunkServer, MasterTrio


def run(test: Callable[[MasterTrio], Awaitable[None]], level: int = LEVEL) -> None:
    async def body() -> None:
        await test(await MasterTrio().start(level))

    asyncio.run(body())


def test_leadership_is_transferred_to_the_named_master() -> None:
    async def test(trio: MasterTrio) -> None:
        for _ in range(2):  # the request is idempotent
            reply = await trio.expect(TransferLeadershipReply, TransferLeadership("m2"))
            assert (reply.leader, trio.group.leader) == ("m2", "m2")
        refused = await trio.refused(TransferLeadership("m3"), to="m1")
        assert isinstance(refused, NotLeader)
        assert refused.details["leader"] == trio.config.master("m2").address

    run(test)


def test_transfer_to_an_unknown_or_unreachable_master_fails() -> None:
    async def test(trio: MasterTrio) -> None:
        refused = await trio.refused(TransferLeadership("m9"))
        assert isinstance(refused, InvalidArgument)
        assert "it has m1, m2, m3" in refused.message
        trio.group.cut_off("m3")
        assert isinstance(await trio.refused(TransferLeadership("m3")), NoQuorum)
        assert trio.group.leader == "m1"

    run(test)


@pytest.mark.guarantee("A rolling restart fails no request")
def test_stopping_leader_transfers_leadership_and_redirects_clients() -> None:
    async def test(trio: MasterTrio) -> None:
        trio.group.cut_off("m2")
        await trio.masters["m1"].leadership.step_down(Deadline.after(5))
        assert trio.group.leader == "m3"
        refused = await trio.refused(TransferLeadership("m1"), to="m1")
        assert refused.details["leader"] == trio.config.master("m3").address

    run(test)


def test_follower_or_leader_without_successor_stops_without_transfer() -> None:
    async def test(trio: MasterTrio) -> None:
        await trio.masters["m2"].leadership.step_down(Deadline.after(5))
        assert trio.group.leader == "m1"
        trio.group.cut_off("m3")
        await trio.masters["m1"].leadership.step_down(Deadline(0.0))
        assert trio.group.leader == "m1"

    run(test)


def test_any_master_writes_a_checkpoint_and_serves_it_in_pieces(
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
        assert stat_path(state.parts, "/a").path == "/a"
        status = (await trio.expect(GetMasterStatusReply, GetMasterStatus(), to="m2")).master
        assert (status.checkpoint_index, status.checkpoint_size) == (written.index, written.size)

    run(test)


def test_only_the_leader_writes_a_checkpoint_for_an_export(tmp_path: Path) -> None:
    async def test(trio: MasterTrio) -> None:
        trio.logs["m2"].disk = tmp_path
        assert isinstance(await trio.refused(WriteCheckpoint(is_current=True), to="m2"), NotLeader)
        assert isinstance(await trio.refused(WriteCheckpoint(is_current=True)), DiskFailed)

    run(test)


def test_replaced_checkpoint_and_bad_offset_give_different_errors(tmp_path: Path) -> None:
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


# --- stale reads --------------------------------------------------------------------------------------


def test_follower_serves_stale_reads_only_within_its_staleness_bound() -> None:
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


def test_stale_reads_work_without_a_leader() -> None:
    async def test(trio: MasterTrio) -> None:
        await trio.ask(MakeDirectory(trio.call(), "/a"))
        trio.logs["m2"].age_s = 1.0
        trio.group.cut_off("m1")
        assert trio.group.leader is None
        assert (await trio.expect(StatReply, Stat("/a", 5000), to="m2")).status.path == "/a"
        assert isinstance(await trio.refused(Stat("/a"), to="m2"), NoQuorum)

    run(test)


def test_follower_presumes_all_servers_alive() -> None:
    async def test(trio: MasterTrio) -> None:
        servers = [FakeChunkServer(trio, number) for number in (1, 2, 3)]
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


def test_upgrade_finishes_only_when_every_node_is_upgraded() -> None:
    async def test(trio: MasterTrio) -> None:
        async def missing() -> tuple[str, ...]:
            reply = await trio.expect(FinishUpgradeReply, FinishUpgrade())
            assert (reply.level, reply.newest) == (LEVEL_PREVIOUS, LEVEL)
            return reply.missing

        server = FakeChunkServer(trio, 1)
        server.level = LEVEL_PREVIOUS
        await server.register()
        trio.logs["m2"].level = LEVEL_PREVIOUS
        trio.group.cut_off("m3")
        assert await missing() == ("master m2", "master m3", "chunk server c1")
        trio.logs["m2"].level = LEVEL
        assert await missing() == ("master m3", "chunk server c1")
        trio.group.heal("m3")
        assert await missing() == ("chunk server c1",)
        server.incarnation, server.level = b"upgraded", LEVEL
        await server.register()
        for is_plan, level in ((True, LEVEL_PREVIOUS), (False, LEVEL), (False, LEVEL)):
            reply = await trio.expect(FinishUpgradeReply, FinishUpgrade(is_plan))
            assert reply == FinishUpgradeReply(level, LEVEL, ())
        assert {master.state.level for master in trio.masters.values()} == {LEVEL}

    run(test, LEVEL_PREVIOUS)


def test_upgrade_finishes_only_when_every_master_has_persisted_the_level(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test(trio: MasterTrio) -> None:
        async def finish(*, is_plan: bool = False) -> FinishUpgradeReply:
            return await trio.expect(FinishUpgradeReply, FinishUpgrade(is_plan))

        trio.group.doze("m3")
        for is_plan in (False, True, False):
            reply = await finish(is_plan=is_plan)
            assert reply == FinishUpgradeReply(LEVEL, LEVEL, ("master m3",)), "an older version could still start there"
        trio.group.cut_off("m3")
        trio.group.elect("m2")
        assert (await finish()).missing == ("master m3",), "the next leader continues the upgrade"
        trio.group.heal("m3")
        trio.group.wake("m3")
        assert await finish() == FinishUpgradeReply(LEVEL, LEVEL, ())

    monkeypatch.setattr(upgrade, "RAISE_WAIT_S", 0.05)
    run(test, LEVEL_PREVIOUS)


def test_chunk_server_older_than_the_previous_release_cannot_register() -> None:
    async def test(trio: MasterTrio) -> None:
        server = FakeChunkServer(trio, 1)
        server.level = LEVEL_PREVIOUS - 1
        with pytest.raises(InvalidArgument, match="stop all nodes, and upgrade them"):
            await server.register()
        assert (await server.beat()).must_register
        assert not trio.leader.state.parts.servers

    run(test)


async def unconverted() -> MasterTrio:
    """Return empty masters whose leader has proposed nothing yet."""
    trio = MasterTrio()
    for name in trio.group.names:
        await trio.start_master(name)
    trio.group.elect("m1")
    return trio


def test_new_cluster_with_a_master_of_the_previous_release_begins_at_its_level() -> None:
    async def test() -> None:
        trio = await unconverted()
        trio.logs["m3"].level = LEVEL_PREVIOUS
        await trio.leader.conversion.run_once()
        assert trio.leader.state.level == LEVEL_PREVIOUS

    asyncio.run(test())


def test_leader_with_unapplied_log_does_not_treat_an_old_cluster_as_new() -> None:
    async def test() -> None:
        trio = await unconverted()
        log = trio.logs["m1"]

        async def apply_earlier_term(timeout_s: float) -> None:
            await log.propose(encode_command(trio.clock.wall_ms(), MakeDirectory(trio.call(), "/d")), timeout_s)

        log.read_barrier = apply_earlier_term  # type: ignore[method-assign]
        await trio.leader.conversion.run_once()
        assert trio.leader.state.level == LEVEL_PREVIOUS, "a rollback to the previous release must stay possible"

    asyncio.run(test())


def test_drained_server_does_not_block_an_upgrade() -> None:
    async def test(trio: MasterTrio) -> None:
        server = FakeChunkServer(trio, 1)
        server.level = LEVEL_PREVIOUS
        await server.join()
        await trio.store("/f", replication=1)
        await trio.leader.leadership.propose_or_raise(SetServerMode(server.server_id, True, 0))
        assert (await trio.expect(FinishUpgradeReply, FinishUpgrade(True))).missing == ("chunk server c1",)
        await trio.ask(messages.Delete(trio.call(), "/f", skip_trash=True))
        assert (await trio.expect(FinishUpgradeReply, FinishUpgrade(True))).missing == ()

    run(test, LEVEL_PREVIOUS)


def test_upgrade_under_a_new_leader_waits_for_every_server_to_register() -> None:
    async def test(trio: MasterTrio) -> None:
        server = FakeChunkServer(trio, 1)
        await server.register()
        trio.group.elect("m2")
        trio.group.elect("m1")
        with pytest.raises(Overloaded, match="waiting for the chunk servers"):
            await trio.ask(FinishUpgrade())
        await server.register()
        assert (await trio.expect(FinishUpgradeReply, FinishUpgrade())).level == LEVEL

    run(test, LEVEL_PREVIOUS)


def test_a_call_that_needs_the_new_release_is_refused_until_the_upgrade_is_finished(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(COMMANDS, MakeDirectory, dataclasses.replace(COMMANDS[MakeDirectory], since=Since(LEVEL)))

    async def test(trio: MasterTrio) -> None:
        call, before = trio.call(), trio.logs["m1"].proposals
        refused = await trio.refused(MakeDirectory(call, "/d"))
        assert isinstance(refused, Unsupported)
        assert "dfs admin finish-upgrade" in refused.message
        assert trio.logs["m1"].proposals == before, "an older master could not apply it"
        await trio.ask(FinishUpgrade())
        await trio.expect(StatReply, MakeDirectory(call, "/d"))

    run(test, LEVEL_PREVIOUS)


def test_master_stops_when_out_of_memory_and_catches_up_after_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(trio: MasterTrio) -> None:
        state, call = trio.leader.state, trio.call()
        monkeypatch.setattr(state._parts.namespace, "locate", lambda *_, **__: bytes(1 << 62))
        assert isinstance(await trio.refused(MakeDirectory(call, "/d")), OutcomeUnknown)
        assert trio.group.reachable() == ["m2", "m3"]
        trio.group.elect("m2")
        await trio.expect(StatReply, MakeDirectory(call, "/d"))
        master = await trio.start_master("m1")
        assert list(master.state.dump()) == list(trio.leader.state.dump())

    run(test)
