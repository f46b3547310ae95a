"""Placement of new chunks: eligibility, domains, weights and chain order, with seeded randomness."""

import random
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.master.healing.placement import Candidate, plan_chains, replicas_needed
from dfs.rules.ids import ServerId

SIZE = 64


def candidate(number: int, domain: str = "r1", room: int = 6400, promised: int = 0, load: int = 0) -> Candidate:
    return Candidate(ServerId(bytes([number]) * 16), domain, room, promised, load)


def plan(candidates: list[Candidate], count: int = 1, replication: int = 3, seed: int = 1) -> list[tuple[int, ...]]:
    chains = plan_chains(candidates, count, replication, SIZE, random.Random(seed).random)
    return [tuple(server_id[0] for server_id in chain) for chain in chains]


@given(
    st.lists(
        st.tuples(st.integers(0, 300), st.integers(0, 300), st.integers(0, 5), st.sampled_from("abc")), max_size=12
    ),
    st.integers(1, 8),
    st.integers(1, 5),
    st.integers(0, 1000),
)
def test_chains_are_as_long_as_possible_and_never_name_a_server_twice(
    rows: list[tuple[int, int, int, str]], count: int, replication: int, seed: int
) -> None:
    candidates = [candidate(n, domain, room, promised, load) for n, (room, promised, load, domain) in enumerate(rows)]
    roomy = {n for n, (room, _, _, _) in enumerate(rows) if room >= SIZE}
    chains = plan(candidates, count, replication, seed)
    assert len(chains) == count
    for chain in chains:
        assert len(chain) == len(set(chain)) == min(replication, len(roomy))
        assert set(chain) <= roomy


@given(st.lists(st.sampled_from("abcd"), min_size=3, max_size=12), st.integers(0, 1000))
def test_a_chain_uses_as_many_domains_as_it_can(domains: list[str], seed: int) -> None:
    candidates = [candidate(number, domain) for number, domain in enumerate(domains)]
    (chain,) = plan(candidates, seed=seed)
    used = Counter(domains[number] for number in chain)
    assert len(used) == min(3, len(set(domains)))


def test_servers_of_one_domain_are_adjacent_in_the_chain() -> None:
    candidates = [candidate(1, "a"), candidate(2, "b"), candidate(3, "a"), candidate(4, "b")]
    for seed in range(50):
        (chain,) = plan(candidates, replication=4, seed=seed)
        domains = ["ab"[number % 2 == 0] for number in chain]
        assert domains in (list("aabb"), list("bbaa")), chain


def test_heads_of_chains_are_spread() -> None:
    heads = Counter(chain[0] for chain in plan([candidate(n, f"r{n}") for n in range(3)], count=600))
    assert set(heads) == {0, 1, 2}
    assert min(heads.values()) > 100


def test_server_with_more_free_space_gets_more_chunks() -> None:
    wins: Counter[int] = Counter()
    for seed in range(400):
        wins.update(plan([candidate(1, room=6400), candidate(2, room=640)], replication=1, seed=seed)[0])
    assert wins[1] > 5 * wins[2] > 0


def test_busy_server_gets_no_chunk_while_an_equal_one_is_idle() -> None:
    assert all(plan([candidate(1, load=1), candidate(2)], replication=1, seed=seed) == [(2,)] for seed in range(50))


def test_free_space_and_domains_come_before_load() -> None:
    busy, idle = candidate(1, room=6400, load=1), candidate(2, room=640)
    wins = Counter(plan([busy, idle], replication=1, seed=seed)[0] for seed in range(400))
    assert wins[1,] > 3 * wins[2,]
    assert all(3 in plan([candidate(1), candidate(2), candidate(3, "r2", load=9)], 1, 2, seed)[0] for seed in range(50))


@given(st.integers(0, 1000))
def test_concurrent_chains_load_equal_servers_equally(seed: int) -> None:
    chains = plan([candidate(n, f"r{n}", room=1000 * SIZE) for n in range(16)], count=16, seed=seed)
    assert set(Counter(number for chain in chains for number in chain).values()) == {3}


def test_server_whose_space_is_all_promised_is_the_last_resort() -> None:
    full, free = candidate(1, room=640, promised=600), candidate(2, "r2", room=640)
    assert all(plan([full, free], replication=1, seed=seed) == [(2,)] for seed in range(50))
    assert sorted(plan([full, free], replication=2)[0]) == [1, 2]
    assert plan([full], replication=1) == [(1,)]


def test_without_candidates_chains_are_empty() -> None:
    assert plan([], count=2) == [(), ()]
    assert plan([candidate(1, room=SIZE - 1)]) == [()]


@pytest.mark.parametrize(
    ("configured", "replication", "servers", "needed"),
    [
        (0, 3, 0, 1),
        (0, 3, 1, 1),
        (0, 3, 2, 2),
        (0, 3, 9, 2),
        (0, 1, 9, 1),  # replication 1 needs only one server
        (1, 3, 9, 1),
        (3, 3, 2, 3),
        (3, 2, 2, 2),
    ],
)
def test_two_replicas_are_required_by_default_with_two_or_more_servers(
    configured: int, replication: int, servers: int, needed: int
) -> None:
    assert replicas_needed(configured, replication, servers) == needed


def test_replicas_in_one_domain_prefer_other_machines_and_then_other_disks() -> None:
    places = [("x", "x1"), ("x", "x1"), ("x", "x2"), ("y", "y1")]
    candidates = [replace(candidate(n), machine=machine, disk=disk) for n, (machine, disk) in enumerate(places)]
    assert all(3 in chain for chain in plan(candidates, 20, replication=2))
    assert all({2, 3} <= set(chain) for chain in plan(candidates, 20, replication=3))


def test_a_batch_of_chunks_is_shared_by_the_number_of_disks() -> None:
    candidates = [replace(candidate(n, room=n * 10**9), disk_count=n) for n in (2, 12)]
    shares = Counter(plan(candidates, 1400, replication=1))
    assert 5 < shares[12,] / shares[2,] < 7
