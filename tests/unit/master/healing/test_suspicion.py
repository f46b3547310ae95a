"""The leader finds the machine that limps, does without it while repair keeps up, and raises no false alarm."""

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from dfs.client.plan import ServerHealth
from dfs.errors import InvalidArgument
from dfs.master.healing.placement import SCAN_MAX
from dfs.master.servers.links import Links
from dfs.master.servers.suspects import CATCH_UP_S, CatchUp, Leaders, Verdict, Vitals, judge
from dfs.master.servers.view import COPY_SHARE
from dfs.net import messages as m
from dfs.net.parts import LinkSample
from dfs.raft.fitness import FollowerReport
from dfs.rules.feature_level import LEVEL
from dfs.rules.protection import Location
from tests.support.in_process.healing import Scene, run
from tests.support.in_process.masters import MIB

SPEED = 100 * MIB
NAMED_WITHIN_S = 25


class Machines(Scene):
    """One chunk server on each machine. A link is as slow and as lossy as its worse end."""

    @classmethod
    async def of(cls, count: int = 3, racks: str = "") -> Machines:
        self = await cls.begin(count, racks=racks, dead_after_s=10.0)
        self.speeds, self.losses, self.cut = dict.fromkeys(self.servers, SPEED), Counter(), set()
        self.check_count = 0
        for name, server in self.servers.items():
            server.check_link, server.disk_wait_ms = partial(self._check, name), 10
        await self.in_use(20)
        return self

    def _check(self, name: str, address: str) -> LinkSample:
        self.check_count += 1
        ends = {name, *(it.name for it in self.servers.values() if it.address == address)}
        speed = 0 if ends == self.cut else min(map(self.speeds.get, ends))
        return LinkSample(address, speed, 100, max(self.losses[it] for it in ends), is_check=True)

    def put_master_beside_c2(self, name: str) -> None:
        """Tell the leader that this master is on the machine of c2, and that the others are on that of c3."""
        leader = self.trio.leader
        masters = [replace(it, address=f"10.0.1.{2 if it.name == name else 3}:1") for it in leader.config.masters]
        leader.leadership.config = replace(leader.config, masters=tuple(masters))

    async def in_use(self, seconds: int) -> None:
        for _ in range(seconds):
            self.trio.leader.view.client_read_size += 1
            await self.pass_time(1)

    async def slow(self) -> dict[str, str]:
        return {name: it.slow_reason for name, it in (await self.status())[1].items() if it.slow_reason}

    async def chains(self, calls: int = 20) -> Counter[str]:
        """Return how many of that many new chunks each server gets."""
        replies = [await self.trio.expect(m.AllocateReply, m.Allocate(1)) for _ in range(calls)]
        return Counter(it.servers[index].name for it in replies for index in it.chunks[0].chain)

    def restore(self) -> None:
        self.speeds, self.losses, self.cut = dict.fromkeys(self.servers, SPEED), Counter(), set()
        for server in self.servers.values():
            server.disk_wait_ms = 10


def set_wait(scene: Machines, wait_ms: int, *names: str) -> None:
    for name in names or ("c2",):
        scene.servers[name].disk_wait_ms = wait_ms


def saturate(scene: Machines) -> None:
    """A repair or another program fills the link of c2, which leaves each check a small part and drops packets."""
    scene.speeds["c2"], scene.losses["c2"], scene.servers["c2"].link_traffic = SPEED // 20, 3, SPEED


FAULTS = {
    "a small write with fsync takes 9000 ms": lambda it: set_wait(it, 9000),
    "a small write with fsync takes": lambda it: set_wait(it, 500),
    "its link moves 10.0 MiB/s": lambda it: it.speeds.update(c2=SPEED // 10),
    "its link loses 5%": lambda it: it.losses.update(c2=5),
    "cannot send it data": lambda it: it.speeds.update(c2=0),
    "and 10.0.1.3 cannot exchange data": lambda it: it.cut.update({"c2", "c3"}),
}
NON_FAULTS = {
    "half the speed": lambda it: it.speeds.update(c2=SPEED // 2),
    "all links slow": lambda it: it.speeds.update(dict.fromkeys(it.servers, SPEED // 50)),
    "all links lossy": lambda it: it.losses.update(dict.fromkeys(it.servers, 5)),
    "all disks slow": lambda it: set_wait(it, 900, *it.servers),
    "a disk below the floor": lambda it: set_wait(it, 90),
    "a busy link": saturate,
}


@pytest.mark.guarantee("A machine that limps is treated like a stopped one")
@pytest.mark.parametrize("reason", FAULTS)
def test_limping_machine_is_named_left_out_and_taken_back(reason: str) -> None:
    async def test() -> None:
        scene = await Machines.of()
        await scene.store("/f")
        FAULTS[reason](scene)
        await scene.in_use(NAMED_WITHIN_S)
        ((name, text),) = (await scene.slow()).items()
        assert (name, reason in text) == ("c2", True), text
        assert await scene.chains() == {"c1": 20, "c3": 20}
        servers = (await scene.trio.expect(m.LocateReply, m.Locate("/f"))).servers
        assert all(ServerHealth().order(servers, 0, turn, lambda _: 2)[-1].name == "c2" for turn in range(3))
        await scene.pass_time(120)
        assert [*await scene.slow()] == ["c2"], "the suspicion outlasts the traffic"
        scene.restore()
        await scene.pass_time(20)
        assert not await scene.slow()
        assert await scene.chains() == {"c1": 20, "c2": 20, "c3": 20}

    run(test())


@pytest.mark.parametrize("count", [3, 7])
@pytest.mark.parametrize("name", NON_FAULTS)
def test_no_false_alarm(name: str, count: int) -> None:
    async def test() -> None:
        scene = await Machines.of(count)
        NON_FAULTS[name](scene)
        for _ in range(40):
            await scene.in_use(1)
            assert not await scene.slow()

    run(test())


def test_busy_link_has_traffic_between_the_expiry_of_its_peak_and_the_next_heartbeat() -> None:
    links = Links(1.0)
    for second in range(20):
        links.record_traffic("busy", SPEED - second, second)
        assert links.traffic("busy", second + 0.5) == SPEED - max(0, second - 4)
    assert links.traffic("busy", 25) == 0


@pytest.mark.parametrize("fault", [FAULTS["its link loses 5%"], FAULTS["a small write with fsync takes"]])
def test_only_a_bad_link_makes_the_leader_leave_its_machine(fault) -> None:
    async def test() -> None:
        scene = await Machines.of()
        leader = scene.trio.leader
        scene.put_master_beside_c2(leader.name)
        fault(scene)
        await scene.in_use(NAMED_WITHIN_S)
        is_link = bool(scene.losses)
        assert (leader.log.fitness.has_bad_link, leader.name in leader.log.fitness.suspects) == (is_link, is_link)

    run(test())


@pytest.mark.parametrize("is_still_bad", [True, False])
def test_new_leader_avoids_the_bad_link_of_its_predecessor_until_its_own_checks_decide(is_still_bad: bool) -> None:
    async def test() -> None:
        scene = await Machines.of()
        leader = scene.trio.leader
        former = next(it.name for it in leader.config.masters if it.name != leader.name)
        scene.put_master_beside_c2(former)
        scene.speeds["c2"] = SPEED // 10 if is_still_bad else SPEED
        leader.view.links, leader.view.began_s = Links(1.0), scene.trio.clock.monotonic()
        leader.log.fitness.reports[former] = FollowerReport(0.0, 0.01, 0.01, 0, True, has_bad_link=True)
        await scene.in_use(2)
        assert await scene.slow() == {"c2": "the previous leader found its link bad"}
        assert await scene.chains() == {"c1": 20, "c3": 20}
        await scene.in_use(50)
        assert ["its link moves" in it for it in (await scene.slow()).values()] == [True] * is_still_bad
        await scene.pass_time(200)
        assert bool(await scene.slow()) == is_still_bad, "the report does not count again when the checks expire"

    run(test())


def test_no_client_can_make_a_machine_suspect() -> None:
    async def test() -> None:
        scene = await Machines.of()
        victim = scene.servers["c2"]
        for _ in range(40):
            await scene.trio.expect(m.AllocateReply, m.Allocate(1, 0, (victim.server_id,)))
            for name in "c1", "c3":  # as after transfers that the client has slowed down or cut short
                scene.servers[name].link_samples += [LinkSample(victim.address, 1000, 100, 50)]
            await scene.in_use(1)
            assert not await scene.slow()
        assert (await scene.status())[1]["c2"].is_avoided

    run(test())


def test_idle_cluster_and_real_transfers_need_no_checks() -> None:
    async def test() -> None:
        scene = await Machines.of()
        scene.speeds["c2"] = round(SPEED / 3.5)  # in doubt, but not slow
        await scene.pass_time(40)
        scene.restore()
        before = scene.check_count
        await scene.pass_time(100)
        for _ in range(60):
            for server in scene.servers.values():
                server.link_samples += [LinkSample(it.address, SPEED, 1000) for it in scene.servers.values()]
            await scene.in_use(1)
        assert scene.check_count == before > 0

    run(test())


def test_chunk_that_never_finishes_has_the_links_checked() -> None:
    async def test() -> None:
        scene = await Machines.of()
        await scene.pass_time(40)
        scene.speeds["c2"], scene.servers["c1"].active_streams = SPEED // 1000, 1
        await scene.pass_time(NAMED_WITHIN_S)
        assert [*await scene.slow()] == ["c2"]

    run(test())


def test_only_one_failure_domain_is_written_without() -> None:
    async def test() -> None:
        scene = await Machines.of(6, racks="aabbcc")
        set_wait(scene, 2000, "c1")
        set_wait(scene, 900, "c3")
        await scene.in_use(NAMED_WITHIN_S)
        servers = (await scene.status())[1]
        assert [name for name, it in servers.items() if it.state == "slow"] == ["c1", "c3"]
        assert [name for name, it in servers.items() if it.is_left_out] == ["c1"]

    run(test())


@pytest.mark.parametrize("count", [6, SCAN_MAX + 2])
def test_slow_link_gets_chunks_by_its_speed_where_others_can_take_its_place(count: int) -> None:
    async def test() -> None:
        scene = await Machines.of(count)
        scene.speeds["c2"] = SPEED // 10
        await scene.in_use(NAMED_WITHIN_S)
        assert "c2" not in await scene.chains(2 * count), "the others finish sooner, although each has several chunks"
        counts = await scene.chains(20 * count)
        assert counts.total() == 3 * 20 * count
        assert 0 < counts["c2"] < counts["c1"] / 5

    run(test())


@pytest.mark.parametrize("racks", ["aba", "abaa"])
def test_slow_server_is_not_left_out_of_the_only_other_failure_domain(racks: str) -> None:
    async def test() -> None:
        scene = await Machines.of(len(racks), racks)
        set_wait(scene, 600)
        await scene.in_use(NAMED_WITHIN_S)
        assert ([*await scene.slow()], (await scene.chains())["c2"]) == (["c2"], 20)

    run(test())


def test_much_worse_machine_replaces_the_suspect() -> None:
    async def test() -> None:
        scene = await Machines.of(5)
        scene.speeds["c2"] = SPEED // 6
        await scene.in_use(NAMED_WITHIN_S)
        set_wait(scene, 3000, "c4")
        await scene.in_use(NAMED_WITHIN_S)
        assert [*await scene.slow()] == ["c2", "c4"]
        assert [name for name, it in (await scene.status())[1].items() if it.is_left_out] == ["c4"]

    run(test())


def test_machine_with_half_of_the_servers_can_be_suspect() -> None:
    places = [Location(bytes([number]), machine, machine) for number, machine in enumerate("xxyz")]
    servers = [Vitals(it, 9000 if it.machine == "x" else 10, 0, 0) for it in places]
    assert judge(servers, Links(1.0), 0.0, Verdict(), Leaders()).suspects == {b"\0", b"\1"}


def test_pause_in_the_suspicion_does_not_excuse_the_backlog() -> None:
    catch_up = CatchUp()
    for second in range(round(2 * CATCH_UP_S) + 1):
        catch_up.update(second, waiting_count=2 * second + 1, copied_count=second, has_suspect=second % 50 != 49)
    assert catch_up.is_behind


def test_suspect_is_used_if_too_few_others_remain() -> None:
    async def test() -> None:
        scene = await Machines.of()
        scene.speeds["c2"] = SPEED // 10
        await scene.in_use(NAMED_WITHIN_S)
        scene.away.add("c3")
        await scene.in_use(5)
        assert await scene.chains() == {"c1": 20, "c2": 20}

    run(test())


@pytest.mark.guarantee("Healthy means protected")
@pytest.mark.parametrize("copies_max", [1, 3])
def test_machine_that_is_always_slower_leaves_no_data_underprotected(copies_max: int) -> None:
    """Two chunks are written each second, and the slow machine copies one or three."""

    async def test() -> None:
        scene = await Machines.of()
        scene.speeds["c2"], scene.servers["c2"].copies_max = SPEED // 10, copies_max
        handles, short_counts = [], []
        for second in range(round(5 * CATCH_UP_S)):
            handles += await scene.store(f"/{second}", 2)
            await scene.in_use(1)
            short_counts.append(sum(len(scene.holders(it)) < 3 for it in handles))
        assert ("c2" in await scene.chains()) == (copies_max == 1), "it is left out only while repair keeps up"
        assert (await scene.servers["c2"].beat()).copy_rate_max == COPY_SHARE * SPEED / 10
        assert 0 < max(short_counts) <= 3 * CATCH_UP_S
        assert short_counts[-1] <= (0 if copies_max == 1 else 10)

    run(test())


def test_flapping_server_is_suspect_but_one_outage_is_not() -> None:
    async def test() -> None:
        scene = await Machines.of()
        for absence_count in range(1, 4):
            scene.away.add("c2")
            await scene.in_use(4)
            scene.away.clear()
            await scene.in_use(3)
            assert bool(await scene.slow()) == (absence_count == 3)
        await scene.in_use(20)
        assert not await scene.slow()

    run(test())


def test_server_in_a_crash_loop_stays_suspect_right_after_a_start() -> None:
    async def test() -> None:
        scene = await Machines.of()
        scene.away.add("c2")
        for start in range(3):
            scene.servers["c2"].incarnation = bytes([start])
            await scene.servers["c2"].register()
            await scene.in_use(1)
        assert [*await scene.slow()] == ["c2"]

    run(test())


def test_server_whose_heartbeats_are_always_late_is_slow() -> None:
    async def test() -> None:
        scene = await Machines.of()
        for second in range(30):
            scene.away = {"c2"} if second % 2 else set()
            await scene.in_use(1)
        assert "its heartbeats are" in (await scene.slow())["c2"]

    run(test())


def test_follower_counts_the_servers_that_cannot_reach_the_leader() -> None:
    async def test() -> None:
        scene = await Machines.of()
        trio = scene.trio
        name, follower = next(it for it in trio.masters.items() if it[1] is not trio.leader)
        count = follower.runner._routines["redirects"].args[0].run_once
        counts = []
        for second in range(12):
            await count()
            counts.append(follower.log.fitness.stranded[1])
            for server in scene.servers.values():
                if second == 0 or (second < 5 and server.name != "c1"):
                    await trio.refused(m.Heartbeat(server.server_id, server.incarnation, 1, 1, 0, 0, ()), to=name)
            trio.clock.advance(1)
        assert counts[:3] + counts[5:6] + counts[-1:] == [0, 0, 0, 2, 0]

    run(test())


def test_refused_clone_never_takes_the_id_of_its_original() -> None:
    async def test() -> None:
        scene = await Machines.of()
        trio, original = scene.trio, scene.servers["c1"]
        clone = partial(m.RegisterServer, original.server_id, "c4", "10.0.1.4:7500", "r", capacity=1, level=LEVEL)
        restarted, clone = clone(incarnation=b"again"), partial(clone, incarnation=b"clone")
        assert "twin" not in (await trio.refused(clone())).details, "it could be the same server at a new address"
        await scene.in_use(1)
        scene.away.add("c1")
        await scene.in_use(15)
        assert "twin" in (await trio.refused(clone())).details
        assert (await scene.status())[1]["c1"].twin == "c4 (10.0.1.4:7500)"
        trio.leader.view.reset(trio.clock.monotonic())  # as for a new leader
        assert isinstance(await trio.refused(clone(is_twin=True)), InvalidArgument)
        await trio.expect(m.RegisterServerReply, restarted)  # an administrator has chosen the clone

    run(test())


def test_server_that_has_moved_gets_its_id_after_the_old_process_has_gone() -> None:
    async def test() -> None:
        scene = await Machines.of()
        moved = m.RegisterServer(scene.servers["c1"].server_id, "c1", "10.0.1.9:7500", "r1", b"moved", 1, level=LEVEL)
        scene.away.add("c1")
        await scene.trio.refused(moved)
        await scene.in_use(3)
        await scene.trio.expect(m.RegisterServerReply, moved)
        assert not (await scene.status())[1]["c1"].twin

    run(test())
