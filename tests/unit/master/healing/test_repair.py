"""Repeated planning heals any cluster: every chunk reaches its goal across domains and is never trimmed below it."""

from dataclasses import dataclass, field, replace
from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dfs.master.healing.repair import (
    LOW_PRIORITY_COPIES_MAX,
    LOW_PRIORITY_COPIES_MIN,
    LOW_PRIORITY_SIZE_MAX,
    SOURCE_COPIES_MAX,
    TARGET_SIZE_MAX,
    CopyCandidate,
    CopyLoad,
    CopyPlan,
    plan_repairs,
)
from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.healing.survey import Bucket, Survey, Work, assess, choose_surplus_replica, may_move
from dfs.master.state.content.chunkmap import ReplicaSet
from dfs.master.state.views import ChunkView
from dfs.net.messages import COPIES_WAITING_MAX
from dfs.rules.ids import ChunkHandle, ServerId

GIB = 1 << 30
LIVE = (Availability.PRESENT, Availability.LEAVING)


def server_id(number: int) -> ServerId:
    return ServerId(bytes([number]) * 16)


def member(
    number: int, availability: Availability = Availability.PRESENT, *, domain: str = "", room: int = GIB
) -> ServerSnapshot:
    takes = availability is Availability.PRESENT
    return ServerSnapshot(
        server_id(number),
        f"c{number}",
        domain or f"r{number}",
        availability,
        room=room if takes else 0,
        free=room,
        is_responsive=True,
        is_confirmed=availability in LIVE,
        is_staying=availability is not Availability.LEAVING,
    )


def view(*numbers: int, goal: int = 3, length: int = 10) -> ChunkView:
    return ChunkView(length, 5, goal, tuple(sorted(map(server_id, numbers))), 1)


def candidate(number: int, chunk: ChunkView, work: Work = Work.COPY) -> CopyCandidate:
    return CopyCandidate(ChunkHandle(number.to_bytes(16, "big")), chunk, work)


def plan(candidates: list[CopyCandidate], server_set: ServerSet, load: CopyLoad | None = None) -> list[CopyPlan]:
    return plan_repairs(candidates, server_set, load or CopyLoad(), Random(1).random)[0]


# --- assessment ---------------------------------------------------------------------------------------


def test_missing_count_depends_on_which_servers_may_return() -> None:
    present, awaited, excused = Availability.PRESENT, Availability.AWAITED, Availability.EXCUSED
    lost, leaving = Availability.LOST, Availability.LEAVING
    for availabilities, goal, missing, urgent, deferred in [
        ((present, present, present), 3, 0, False, False),
        ((present, present, awaited), 3, 0, False, True),
        ((present, present, excused), 3, 0, False, True),
        ((present, present, lost), 3, 1, False, False),
        ((present, awaited, awaited), 3, 2, True, False),  # one live replica: do not wait for the others
        ((present, excused, excused), 3, 0, False, True),  # in maintenance: the administrator takes the risk
        ((present, excused, awaited), 3, 1, True, False),
        ((present, present, leaving), 3, 1, False, False),
        ((leaving,), 1, 1, False, False),
        ((present,), 1, 0, False, False),
        ((lost, lost), 2, 2, False, False),
    ]:
        server_set = ServerSet(member(number, availability) for number, availability in enumerate(availabilities, 1))
        found = assess([server_id(number) for number in range(1, len(availabilities) + 1)], goal, server_set)
        assert (found.missing_count, found.is_urgent, found.is_deferred) == (missing, urgent, deferred), availabilities


@pytest.mark.guarantee("Needed replicas are never removed")
def test_surplus_counts_confirmed_replicas_only() -> None:
    members = [member(number) for number in (1, 2, 3, 4)]
    unsure = ServerSnapshot(server_id(4), "c4", "r4", Availability.PRESENT, room=GIB, is_confirmed=False)
    servers = [server_id(number) for number in (1, 2, 3, 4)]
    assert assess(servers, 3, ServerSet(members)).surplus == 1
    assert assess(servers, 3, ServerSet([*members[:3], unsure])).surplus == 0


def test_trim_prefers_a_domain_with_two_replicas_then_the_fullest_server() -> None:
    server_set = ServerSet([member(1), member(2, domain="x"), member(3, domain="x"), member(4)])
    fills = {server_id(1): 0.9, server_id(2): 0.2, server_id(3): 0.3, server_id(4): 0.1}
    assessment = assess([server_id(number) for number in (1, 2, 3, 4)], 3, server_set)
    victim = choose_surplus_replica(assessment, fills, None)
    assert victim is not None
    assert victim.name == "c3"
    apart = ServerSet([member(number) for number in (1, 2, 3, 4)])
    assessment = assess([server_id(number) for number in (1, 2, 3, 4)], 3, apart)
    assert [
        getattr(choose_surplus_replica(assessment, fills, wanted), "name", "") for wanted in (None, server_id(2))
    ] == [
        "c1",
        "c2",
    ]


# --- planning -------------------------------------------------------------------------------------


def test_a_copy_goes_to_another_domain_and_comes_from_the_least_busy_server() -> None:
    server_set = ServerSet([member(1, domain="a"), member(2, domain="b"), member(3, domain="a"), member(4, domain="c")])
    load = CopyLoad()
    load.add(server_id(3), server_id(1), 5)
    (found,) = plan([candidate(1, view(1, 2))], server_set, load)
    assert found.target == server_id(4)
    assert found.sources == (server_id(2), server_id(1))


def test_target_source_and_low_priority_limits_hold() -> None:
    pair = ServerSet([member(1), member(2)])
    many = [candidate(number, view(1, goal=2)) for number in range(3 * COPIES_WAITING_MAX)]
    assert len(plan(many, pair)) == COPIES_WAITING_MAX
    large = [candidate(number, view(1, 3, goal=3, length=TARGET_SIZE_MAX // 4 + 1)) for number in range(200)]
    trio = ServerSet([member(1), member(2, room=100 * GIB), member(3)])
    assert len(plan(large, trio)) == 3, "no more bytes than the limit wait for one server"
    urgent = [candidate(number, view(1, goal=3, length=TARGET_SIZE_MAX // 4 + 1)) for number in range(20)]
    assert len(plan(urgent, ServerSet([member(1), member(2, room=100 * GIB)]))) == 20, "urgent ones have no such limit"
    domain = ServerSet([member(1, domain="a"), member(2, domain="a"), member(3, domain="b", room=100 * GIB)])
    for length, count in (
        (10, LOW_PRIORITY_COPIES_MAX),
        (LOW_PRIORITY_SIZE_MAX // 20, 20),
        (LOW_PRIORITY_SIZE_MAX, LOW_PRIORITY_COPIES_MIN),
    ):
        low_priority = [
            candidate(number, view(1, 2, goal=2, length=length), Work.SPREAD)
            for number in range(2 * LOW_PRIORITY_COPIES_MAX)
        ]
        assert len(plan(low_priority, domain)) == count, f"of chunks with {length} bytes"
    wide = ServerSet([member(number) for number in range(1, 8)])
    assert (
        len(plan([candidate(number, view(1, goal=2)) for number in range(2 * SOURCE_COPIES_MAX)], wide))
        == SOURCE_COPIES_MAX
    )


def test_a_server_without_room_for_the_chunk_is_never_chosen() -> None:
    server_set = ServerSet([member(1), member(2, room=99), member(3, room=100)])
    plans = plan([candidate(number, view(1, goal=2, length=100)) for number in range(3)], server_set)
    assert [found.target for found in plans] == [server_id(3)], "outstanding copies use up the free space"


def test_servers_that_failed_before_are_tried_last() -> None:
    server_set = ServerSet([member(number) for number in (1, 2, 3, 4)])
    chunk = view(1, 2)
    avoiding = CopyCandidate(
        ChunkHandle(b"h" * 16), chunk, Work.COPY, avoid_targets={server_id(3)}, avoid_sources={server_id(1)}
    )
    for seed in range(5):
        (found,), _ = plan_repairs([avoiding], server_set, CopyLoad(), Random(seed).random)
        assert (found.target, found.sources[0]) == (server_id(4), server_id(2))
    only = ServerSet([member(number) for number in (1, 2, 3)])
    assert [found.target for found in plan([avoiding], only)] == [server_id(3)], "better than no target"


# --- plan and execute until nothing is left -----------------------------------------------------------


@dataclass
class ModelCluster:
    """A model cluster that executes copies and deletions immediately. `chunks` maps number to (servers, goal)."""

    members: dict[int, ServerSnapshot]
    chunks: dict[int, tuple[set[int], int]]
    rng: Random
    order: list[tuple[int, int]] = field(default_factory=list)  # (live replicas at that time, chunk)

    def server_set(self) -> ServerSet:
        return ServerSet(self.members.values())

    def view(self, number: int) -> ChunkView:
        servers, goal = self.chunks[number]
        return view(*servers, goal=goal)

    def survey(self) -> Survey:
        survey = Survey(self.server_set())
        for number in self.chunks:
            found = self.view(number)
            survey.take(ReplicaSet(found.servers, found.goal, 1, found.length))
        return survey

    def buckets(self) -> dict[Bucket, list[int]]:
        survey = self.survey()
        found: dict[Bucket, list[int]] = {}
        for number in self.chunks:
            bucket = survey.wanted.get((self.view(number).servers, self.view(number).goal))
            if bucket is not None:
                found.setdefault(bucket, []).append(number)
        assert {bucket: len(numbers) for bucket, numbers in found.items()} == dict(survey.counts)
        return found

    def live(self, number: int) -> int:
        return sum(self.members[server].availability in LIVE for server in self.chunks[number][0])

    def tick(self) -> bool:
        """Plan and execute one round; return whether there was any work."""
        did = False
        load = CopyLoad()
        for bucket, numbers in sorted(self.buckets().items()):
            if bucket.work is Work.TRIM:
                did |= self.trim(numbers)
                continue
            asked = [candidate(number, self.view(number), bucket.work) for number in numbers]
            plans, _ = plan_repairs(asked, self.server_set(), load, self.rng.random)
            for made in plans:
                self.perform(made)
            did |= bool(plans)
        return did

    def perform(self, made: CopyPlan) -> None:
        number, target = int.from_bytes(made.handle, "big"), made.target[0]
        servers, _ = self.chunks[number]
        assert target not in servers, "two replicas on one server"
        assert all(self.members[source[0]].availability in LIVE and source[0] in servers for source in made.sources)
        assert self.members[target].availability is Availability.PRESENT
        assert made.is_urgent == assess(self.view(number).servers, self.chunks[number][1], self.server_set()).is_urgent
        if made.work is Work.COPY:
            self.order.append((self.live(number), number))
        servers.add(target)

    def trim(self, numbers: list[int]) -> bool:
        for number in numbers:
            servers, goal = self.chunks[number]
            assessment = assess(self.view(number).servers, goal, self.server_set())
            domains = {m.domain for m in assessment.kept}
            victim = choose_surplus_replica(assessment, {}, None)
            assert victim is not None
            servers.remove(victim.server_id[0])
            kept = assess(self.view(number).servers, goal, self.server_set()).kept
            assert len(kept) >= goal, "trimmed below its goal"
            assert len({m.domain for m in kept}) >= min(len(domains), goal), "trimming reduced the number of domains"
        return bool(numbers)


clusters = st.builds(
    lambda servers, chunks, seed: (servers, chunks, seed),
    st.lists(
        st.tuples(st.sampled_from([*[Availability.PRESENT] * 4, *Availability]), st.sampled_from("abc")),
        min_size=1,
        max_size=8,
    ),
    st.lists(st.tuples(st.sets(st.integers(1, 8), min_size=1, max_size=5), st.integers(1, 4)), max_size=12),
    st.integers(0, 99),
)


@pytest.mark.guarantee("Lost replicas are re-created")
@settings(max_examples=150, deadline=None)
@given(clusters)
def test_planning_until_nothing_is_left_heals_any_cluster(
    drawn: tuple[list[tuple[Availability, str]], list[tuple[set[int], int]], int],
) -> None:
    servers, chunks, seed = drawn
    members = {
        number: member(number, availability, domain=domain) for number, (availability, domain) in enumerate(servers, 1)
    }
    placed = {
        number: ({server for server in where if server in members} or {1}, goal)
        for number, (where, goal) in enumerate(chunks)
    }
    cluster = ModelCluster(members, placed, Random(seed))
    ticks = 0
    while cluster.tick():
        ticks += 1
        assert ticks < 50, "planning does not terminate"
    present = sum(m.availability is Availability.PRESENT for m in members.values())
    domains = {m.domain for m in members.values() if m.availability is Availability.PRESENT}
    for number, (where, goal) in cluster.chunks.items():
        assessment = assess(cluster.view(number).servers, goal, cluster.server_set())
        if not assessment.live:
            continue
        counted = [
            s
            for s in where
            if members[s].availability in (Availability.PRESENT, Availability.AWAITED, Availability.EXCUSED)
        ]
        assert len(counted) >= min(goal, present), f"chunk {number} on {where} is below its goal of {goal}"
        assert not assessment.surplus
        if len(assessment.kept) >= goal > 1 and len(domains) > 1:
            assert len({m.domain for m in assessment.kept}) > 1, f"chunk {number} is in one domain"


@pytest.mark.guarantee("Lost replicas are re-created")
def test_the_most_endangered_chunks_are_copied_first() -> None:
    members = {number: member(number) for number in range(1, 6)}
    members[6], members[7] = member(6, Availability.LOST), member(7, Availability.LOST)
    chunks = {number: ({1, 2, 6}, 3) for number in range(100)}
    chunks |= {number: ({1 + number % 5, 6, 7}, 3) for number in range(100, 130)}
    cluster = ModelCluster(members, chunks, Random(3))
    cluster.tick()
    lives = [live for live, _ in cluster.order]
    assert lives[:30] == [1] * 30
    assert {number for _, number in cluster.order[:30]} == set(range(100, 130))
    assert set(lives[30:]) == {2}


def test_a_survey_adds_up_to_what_each_chunk_needs() -> None:
    leaving = member(4, Availability.LEAVING)
    server_set = ServerSet([member(1), member(2), member(3, Availability.LOST), leaving, member(5)])
    survey = Survey(server_set)
    for servers, goal, count in [((1, 2, 3), 3, 7), ((3,), 3, 2), ((1, 3), 2, 5), ((1, 2, 5), 3, 100), ((1, 4), 2, 3)]:
        survey.take(ReplicaSet(tuple(map(server_id, servers)), goal, count, 10 * count))
    assert survey.waiting == [2, 5, 10]
    assert survey.waiting_size == 70 + 50 + 30
    assert survey.single_size == 50
    assert survey.left == {leaving.server_id: [3, 30]}
    assert survey.blocked_count == 0
    assert survey.stored[server_id(1)] == 10 * (7 + 5 + 100 + 3)


def test_chunks_without_a_possible_target_are_blocked_and_not_scanned_for() -> None:
    survey = Survey(ServerSet([member(1), member(2)]))
    survey.take(ReplicaSet((server_id(1), server_id(2)), 3, 9, 90))
    assert (survey.waiting, survey.blocked_count) == ([0, 0, 9], 9)
    assert not survey.wanted


@pytest.mark.guarantee("Decommissioning is safe")
@pytest.mark.parametrize("goal", [1, 2, 3])
def test_draining_leaves_nothing_that_depends_on_the_server(goal: int) -> None:
    members = {number: member(number, domain=f"r{number % 2}") for number in range(1, 5)}
    members[1] = member(1, Availability.LEAVING)
    chunks = {number: (set(Random(number).sample(range(1, 5), goal)), goal) for number in range(40)}
    cluster = ModelCluster(members, chunks, Random(1))
    assert cluster.survey().left
    while cluster.tick():
        pass
    assert not cluster.survey().left
    for where, _ in cluster.chunks.values():
        assert len(where - {1}) == goal


@given(
    st.lists(st.tuples(st.sampled_from("abc"), st.sampled_from(LIVE)), max_size=4),
    st.text("abc", min_size=2, max_size=2),
)
@example([("a", Availability.LEAVING)], "aa")
@example([("a", Availability.LEAVING), ("b", Availability.PRESENT)], "ab")
def test_a_move_does_not_count_on_the_domain_of_a_draining_server(others, domains):
    source, target = member(8, domain=domains[0]), member(9, domain=domains[1])
    holders = [source, *(member(number, state, domain=domain) for number, (domain, state) in enumerate(others))]
    server_set, servers = ServerSet([*holders, target]), [it.server_id for it in holders]
    if may_move(servers, source, target, server_set):
        before = assess(servers, 1, server_set).kept
        after = assess([*servers[1:], target.server_id], 1, server_set).kept
        assert len({it.domain for it in after}) >= len({it.domain for it in before})
    else:
        assert source.domain != target.domain


def test_repair_weighs_a_server_by_the_free_space_of_all_its_disks() -> None:
    targets = [replace(member(n), free=n * GIB, disk_count=n) for n in (2, 12)]
    server_set, rand = ServerSet([member(1), *targets]), Random(1).random
    plans = [plan_repairs([candidate(n, view(1, goal=2))], server_set, CopyLoad(), rand)[0][0] for n in range(700)]
    assert 80 < sum(it.target == server_id(2) for it in plans) < 120


def test_limits_on_outstanding_bytes_grow_with_the_disks_of_the_target() -> None:
    target = replace(member(3, domain="b", room=100 * GIB), disk_count=2)
    servers = ServerSet([member(1, domain="a"), member(2, domain="a"), target])
    for goal, work, length, count in (
        (3, Work.COPY, TARGET_SIZE_MAX // 4, 8),
        (2, Work.SPREAD, LOW_PRIORITY_SIZE_MAX // 20, 40),
        (2, Work.SPREAD, LOW_PRIORITY_SIZE_MAX, 2 * LOW_PRIORITY_COPIES_MIN),
    ):
        candidates = [candidate(number, view(1, 2, goal=goal, length=length), work) for number in range(200)]
        assert len(plan(candidates, servers)) == count


def test_repair_is_blocked_if_the_other_servers_have_less_room_than_a_chunk() -> None:
    for room, blocked_count in (999, 5), (1000, 0):
        survey = Survey(ServerSet([member(1), member(2, room=room)]))
        survey.take(ReplicaSet((server_id(1),), 2, 5, 5000))
        assert (survey.blocked_count, survey.is_repairing) == (blocked_count, True)
