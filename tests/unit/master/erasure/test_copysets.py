"""A large cluster places its groups on a bounded number of server sets, also when it repairs them."""

from collections import Counter
from random import Random

from dfs.master.erasure.placement import Placement
from dfs.master.healing.copysets import RINGS, copysets
from dfs.master.healing.group_health import GroupHealth
from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.state.content.groups import Slot
from dfs.master.state.views import NO_HOME, ChunkView
from dfs.rules.erasure import Code
from dfs.rules.ids import ServerId

CODE, ROOM = Code(4, 2), 1 << 40
SERVERS = [
    ServerSnapshot(ServerId(Random(n).randbytes(16)), f"c{n}", f"r{n % 10}", Availability.PRESENT, ROOM, ROOM)
    for n in range(30)
]
RACKS = {it.server_id: it.domain for it in SERVERS}


def place(rng, usable=SERVERS):
    data = [ChunkView(1000, 7, 3, tuple(rng.sample(list(RACKS), 3)), 1) for _ in range(4)]
    homes = Placement(usable, [3] * 10, data, rng.random, SERVERS).homes(CODE, data, [()] * 4)
    return homes, sum(home not in chunk.servers for home, chunk in zip(homes, data, strict=False))


def test_groups_share_few_sets_and_fill_the_servers_evenly():
    rng = Random(1)
    placed = [place(rng, SERVERS[1:] if number % 4 else SERVERS) for number in range(1500)]  # one is often late
    assert len({frozenset(homes) for homes, _ in placed}) <= RINGS * len(SERVERS)
    assert all(max(Counter(map(RACKS.get, homes)).values()) <= 2 for homes, _ in placed)
    counts = sorted(Counter(home for homes, _ in placed for home in homes).values())[1:]
    assert counts[-1] < 1.6 * counts[0]
    assert sum(copied for _, copied in placed) < len(placed), "most data stays where it is"


def test_a_new_server_changes_few_sets():
    before, after = (set(copysets(tuple(RACKS.items())[:count], 6, 2)) for count in (29, 30))
    assert len(before - after) <= 6 * RINGS


def test_groups_that_lose_a_member_stay_together():
    homes, _ = place(Random(1))
    server_set, targets = ServerSet(it for it in SERVERS if it.server_id != homes[0]), set()
    for seed in range(20):
        slots = [Slot(NO_HOME, (), 3, 1), *(Slot(it, (it,), 3, 1) for it in Random(seed).sample(homes[1:], 5))]
        health = GroupHealth(CODE, slots, server_set)
        targets.update(health.preferred_homes(0, health.copies[0].targets, ()))
    assert len(targets) == 2
