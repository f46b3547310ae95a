"""The measure of protection agrees with removing every combination of servers and racks."""

from itertools import combinations
from random import Random
from types import SimpleNamespace

import pytest

from dfs.erasure import Code, coded_capacity
from dfs.protection import group_losses, promised_losses

SERVERS = [SimpleNamespace(server_id=number, rack=rack) for number, rack in enumerate("aaabbcd")]


def survived(members, parity_count, field):
    domains = {getattr(it, field) for it in SERVERS}
    for count in range(len(domains) + 1):
        for lost in combinations(domains, count):
            if sum(all(getattr(it, field) in lost for it in places) for places in members) > parity_count:
                return count - 1
    raise AssertionError("the group survives the loss of everything")


def test_losses_of_random_groups():
    rng = Random(1)
    for _ in range(500):
        parity_count, counts = rng.randint(0, 3), rng.choice(((0, 1, 1, 1), (1,), (0, 1, 1, 2, 3)))
        members = [rng.sample(SERVERS, rng.choice(counts)) for _ in range(parity_count + rng.randint(1, 4))]
        expected = survived(members, parity_count, "server_id"), survived(members, parity_count, "rack")
        assert group_losses(members, parity_count) == expected


@pytest.mark.parametrize(
    ("replication", "parity_count", "rack_count", "promise"),
    [(3, 0, 1, (2, 0)), (3, 0, 3, (2, 1)), (1, 0, 3, (0, 0)), (1, 2, 3, (2, 1)), (4, 2, 2, (3, 1)), (2, 0, 0, (1, 0))],
)
def test_promise(replication, parity_count, rack_count, promise):
    assert promised_losses(replication, parity_count, rack_count) == promise


@pytest.mark.parametrize(
    ("racks", "capacity"),
    [
        ([[60, 60]] * 3, 240),
        ([[20, 160]] * 3, 80),
        ([[60] * 12], 480),
        ([[60] * 8, [60, 60], [60, 60]], 240),
        ([[9]], 0),
    ],
)
def test_capacity_of_a_code(racks, capacity):
    assert coded_capacity(Code(4, 2), racks) == capacity
