"""One wrong clock among masters and chunk servers has no effect, and the cluster status reports it."""

import math
from unittest.mock import Mock

import pytest

from dfs.master import cluster_clock
from dfs.master.cluster_clock import ALONE_AFTER_S, MEMORY_S, TOLERANCE_MS, ClusterClock, bounds_of
from dfs.net.messages import (
    Delete,
    GetClusterStatus,
    GetClusterStatusReply,
    GetMasterStatus,
    GetMasterStatusReply,
    Heartbeat,
    HeartbeatReply,
    Locate,
    LocateReply,
    Ping,
    Pong,
)
from dfs.net.parts import DiskReport
from dfs.net.security.auth import Rights, check_token
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from dfs.testing.clock import FakeClock
from tests.support.in_process.healing import run
from tests.support.in_process.masters import FakeChunkServer, MasterTrio, tasks_of

DAY_S = 86400
DAY_MS = DAY_S * 1000


@pytest.mark.parametrize(
    ("others", "bounds"),
    [
        ([], (-math.inf, math.inf)),
        ([5], (-math.inf, math.inf)),  # with two clocks, neither can be outvoted
        ([5, 1], (1, 5)),
        ([1, 2, 9], (1, 9)),
        ([9, 1, 3, 2], (2, 3)),
        ([1, 2, 3, 4, 5], (2, 4)),
    ],
)
def test_a_clock_is_outvoted_by_a_majority_only(others: list[float], bounds: tuple[float, float]) -> None:
    assert bounds_of(others) == bounds
    for side, bound in zip((-1, 1), bounds, strict=True):
        if math.isfinite(bound):
            against = sum(side * other >= side * bound for other in others)  # votes against a clock just past the bound
            assert len(others) + 1 - against > (len(others) + 1) / 2


def clock_among(*ahead_s: float, own_s: float = 0.0) -> tuple[FakeClock, ClusterClock, int]:
    """Return the local clock (`own_s` ahead), a cluster clock that has sampled the others, and the true time."""
    own = FakeClock()
    true_ms = own.wall_ms()
    clock = ClusterClock(own)
    for number, seconds in enumerate(ahead_s):
        clock.record(f"n{number}", true_ms + round(seconds * 1000))
    own.step_wall(own_s)
    return own, clock, true_ms


@pytest.mark.parametrize("wrong_s", [-400 * DAY_S, -2 * DAY_S, 5 * 3600, 400 * DAY_S])
def test_cluster_time_survives_any_one_wrong_clock(wrong_s: int) -> None:
    for others, own_s in [((0, 0), wrong_s), ((wrong_s, 0), 0), ((wrong_s, 0, 0, 0), 0), ((0, 0, 0, 0), wrong_s)]:
        own, clock, true_ms = clock_among(*others, own_s=own_s)
        assert abs(clock.wall_ms() - true_ms) <= TOLERANCE_MS
        before_ms = clock.wall_ms()
        own.advance(7)
        assert clock.wall_ms() == before_ms + 7_000, "it keeps advancing between samples"


def test_small_skew_leaves_local_time_unchanged() -> None:
    own, clock, _ = clock_among(-2, 3, 1, own_s=-1)
    assert clock.wall_ms() == own.wall_ms()


def test_old_samples_expire() -> None:
    own, clock, _ = clock_among(0, 0, own_s=DAY_S)
    assert clock.wall_ms() != own.wall_ms()
    own.advance(MEMORY_S + 1)
    clock.record("n0", own.wall_ms())
    assert clock.wall_ms() == own.wall_ms()


def test_many_clocks_are_not_compared_on_every_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    compare = Mock(wraps=bounds_of)
    monkeypatch.setattr(cluster_clock, "bounds_of", compare)
    own, clock, true_ms = clock_among(*[0.0] * 1000, own_s=DAY_S)
    assert compare.call_count < 500
    own.advance(2)
    clock.record("n0", true_ms + 2000)
    assert abs(clock.wall_ms() - true_ms - 2000) <= TOLERANCE_MS


def test_cluster_time_is_correct_after_suspend(monkeypatch: pytest.MonkeyPatch) -> None:
    """The monotonic clock stopped and the wall clock is wrong, but the boot clock counted the suspend."""
    own, slept_s = FakeClock(), 0.0
    monkeypatch.setattr(cluster_clock, "SYSTEM_CLOCK", own)
    monkeypatch.setattr(cluster_clock, "boot_s", lambda: own.monotonic() + slept_s)
    clock = ClusterClock(own)
    true_ms = own.wall_ms()
    for node in ("m2", "m3"):
        clock.record(node, true_ms)
    slept_s = 1_800.0
    assert abs(clock.wall_ms() - (true_ms + 1_800_000)) <= TOLERANCE_MS


# --- in the masters -----------------------------------------------------------------------------------


async def beat(server: FakeChunkServer, clock_ms: int) -> HeartbeatReply:
    """Send a heartbeat that includes the server's wall-clock time."""
    size, free = 2 * server.free, server.free
    disks = (DiskReport("/data", size, free, 0, "ok"),)
    message = Heartbeat(server.server_id, server.incarnation, size, free, 0, 0, disks, clock_ms=clock_ms)
    return await server.trio.expect(HeartbeatReply, message)


async def started() -> tuple[MasterTrio, list[FakeChunkServer]]:
    """Return masters and three chunk servers with correct clocks. Trash is kept for a day."""
    trio = await MasterTrio(trash_keep_s=float(DAY_S)).start()
    servers = [FakeChunkServer(trio, number) for number in range(1, 4)]
    for server in servers:
        await server.join()
        await beat(server, trio.clock.wall_ms())
    return trio, servers


async def run_tasks(trio: MasterTrio) -> None:
    for task in tasks_of(trio.leader, "options", "trash", "garbage"):
        await task.run_once()


@pytest.mark.guarantee("One wrong clock is harmless")
def test_a_leader_whose_clock_is_days_ahead_expires_nothing_early() -> None:
    async def test() -> None:
        trio, servers = await started()
        await run_tasks(trio)
        await trio.store("/f")
        await trio.ask(Delete(trio.call(), "/f"))
        true_ms = trio.clock.wall_ms()
        trio.clock.step_wall(10 * DAY_S)
        await run_tasks(trio)
        assert len(trio.leader.state.parts.trash) == 1
        assert trio.leader.state.clock_ms <= true_ms + 2 * TOLERANCE_MS
        reply = await beat(servers[0], true_ms)
        assert abs(reply.clock_ms - true_ms) <= TOLERANCE_MS

    run(test())


@pytest.mark.guarantee("One wrong clock is harmless")
@pytest.mark.parametrize("wrong_s", [-2 * DAY_S, 2 * DAY_S])
def test_tokens_from_a_leader_with_a_wrong_clock_are_valid(wrong_s: int) -> None:
    async def test() -> None:
        trio, _ = await started()
        (handle,) = await trio.store("/f")
        true_ms = trio.clock.wall_ms()
        trio.clock.step_wall(wrong_s)
        found = await trio.expect(LocateReply, Locate("/f"))
        check_token(trio.key, found.extents[0].token, handle, Rights.READ, true_ms)
        with pytest.raises(Exception, match="expired"):
            check_token(trio.key, found.extents[0].token, handle, Rights.READ, true_ms + DAY_MS)

    run(test())


def test_new_master_does_not_jump_the_state_clock_before_sampling_others() -> None:
    """The state clock never goes back, so anything that a wrong clock expires in the first second is lost."""

    async def test() -> None:
        trio, _ = await started()
        state_ms = trio.leader.state.clock_ms
        trio.clock.step_wall(10 * DAY_S)
        await trio.start_master("m2")
        trio.group.elect("m2")
        await run_tasks(trio)
        assert trio.leader.state.clock_ms == state_ms
        trio.clock.advance(ALONE_AFTER_S + 1)
        await run_tasks(trio)
        assert trio.leader.state.clock_ms == trio.clock.wall_ms(), "without other samples, it trusts its own clock"

    run(test())


def test_status_reports_clock_skew() -> None:
    async def test() -> None:
        trio, servers = await started()
        true_ms = trio.clock.wall_ms()
        await beat(servers[1], true_ms - 5 * 3_600_000)
        reply = await trio.expect(GetClusterStatusReply, GetClusterStatus())
        assert [status.clock_ahead_ms for status in reply.servers] == [0, -5 * 3_600_000, 0]
        trio.clock.step_wall(DAY_S)
        master = await trio.expect(GetMasterStatusReply, GetMasterStatus())
        pong = await trio.expect(Pong, Ping())
        assert master.master.clock_ms == pong.now_ms == true_ms + DAY_MS, "the local time, even if it is wrong"

    run(test())


def test_status_reports_the_feature_level_of_each_server() -> None:
    async def test() -> None:
        trio, (_, older, _) = await started()
        older.incarnation, older.level = b"restart", LEVEL_PREVIOUS
        await older.register()
        levels = [server.level for server in trio.leader.cluster_status.current().servers]
        assert levels == [LEVEL, LEVEL_PREVIOUS, LEVEL]

    run(test())
