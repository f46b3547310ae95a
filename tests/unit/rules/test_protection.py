"""Which servers fail together, and that the measure of protection agrees with removing every combination of them."""

from dataclasses import replace
from itertools import combinations
from random import Random
from types import SimpleNamespace

import pytest

from dfs.master.state.views import RegisteredServer
from dfs.rules.erasure import Code, coded_capacity
from dfs.rules.protection import group_losses, is_enough_to_start, layout_of, promised_losses

SERVERS = [SimpleNamespace(server_id=number, domain=rack) for number, rack in enumerate("aaabbcd")]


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
        expected = survived(members, parity_count, "server_id"), survived(members, parity_count, "domain")
        assert group_losses(members, parity_count) == expected


@pytest.mark.parametrize(
    ("replication", "parity_count", "rack_count", "promise"),
    [(3, 0, 1, (2, 0)), (3, 0, 3, (2, 1)), (1, 0, 3, (0, 0)), (1, 2, 3, (2, 1)), (4, 2, 2, (3, 1)), (2, 0, 0, (1, 0))],
)
def test_promise(replication, parity_count, rack_count, promise):
    assert promised_losses(replication, parity_count, rack_count) == promise


def registered(racks, hosts, kernels=""):
    """Each argument has a letter for each server. The rack "-" is unset, and a capital one is draining."""
    rows = enumerate(zip(racks, hosts, kernels or [""] * len(racks), strict=True), 1)
    return [
        RegisteredServer(
            bytes([n]), f"c{n}", f"{host}:{n}", rack.lower().replace("-", "default"), rack.isupper(), boot_id=kernel
        )
        for n, (rack, host, kernel) in rows
    ]


def pattern(names):
    """Number the names in the order of their first use."""
    return "".join(str([*dict.fromkeys(names)].index(it)) for it in names)


@pytest.mark.parametrize(
    ("racks", "hosts", "kernels", "domains", "topology"),
    [
        ("aabb", "wxyz", "", "0011", ("rack", False)),
        ("aabb", "xxyy", "", "0011", ("machine", False)),
        ("----", "xxyy", "", "0011", ("machine", False)),
        ("aaaa", "xxyz", "", "0012", ("machine", False)),
        ("a-ab-", "xxyzz", "", "00011", ("rack", False)),
        ("abab", "xxyy", "", "0011", ("machine", False)),
        ("aabab", "xxxyz", "", "00001", ("rack", False)),
        ("abaac", "xxywz", "", "00112", ("machine", False)),
        ("Abbc", "xxyz", "", "0001", ("rack", False)),
        ("abc", "xyz", "kkl", "001", ("machine", False)),
        ("----", "xxyz", "kllm", "0001", ("machine", False)),
        ("aabb", "xxxx", "", "0011", ("rack", True)),
        ("aabB", "xxxy", "", "0011", ("rack", True)),
        ("aab", ("127.0.0.1", "localhost", "[::1]"), "", "001", ("rack", True)),
        ("a-b", "xxy", "kkk", "001", ("machine", True)),
    ],
)
def test_servers_of_one_machine_are_in_one_domain_unless_there_is_no_other(racks, hosts, kernels, domains, topology):
    layout = layout_of(registered(racks, hosts, kernels))
    assert (pattern([it.domain for it in layout.locations.values()]), layout.topology) == (domains, topology)


def test_a_replaced_server_does_not_tie_its_old_machine_to_the_new_one():
    old, other = registered("--", "xy", "kk")
    layout = layout_of([old, other, replace(old, server_id=b"new", boot_id="l")])
    assert (pattern([it.domain for it in layout.locations.values()]), layout.domain_sizes) == ("010", [1, 1])


def test_servers_share_a_disk_only_under_one_kernel():
    devices = (1,), (1, 2), (2,), (3,), (1,)
    servers = [replace(it, devices=own) for it, own in zip(registered("-----", "xxxxy", "kkkkl"), devices, strict=True)]
    assert pattern([it.disk for it in layout_of(servers).locations.values()]) == "00012"


@pytest.mark.parametrize(
    ("witnesses", "absent", "masters", "is_enough"),
    [
        ("bc", "aa", "xxx", True),
        ("b", "aa", "xyz", True),
        ("b", "aa", "xxy", False),
        ("b", "aa", "x", False),
        ("cd", "ab", "xyz", False),
        ("", "aa", "xyz", False),
    ],
)
def test_masters_start_without_one_domain_if_the_rest_is_not_one_machine(witnesses, absent, masters, is_enough):
    places = ([SimpleNamespace(domain=it) for it in domains] for domains in (witnesses, absent))
    assert is_enough_to_start(*places, [f"{host}:{port}" for port, host in enumerate(masters, 1)]) is is_enough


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
