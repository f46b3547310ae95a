"""Where and when the members of a 4+2 group are rebuilt."""

from dataclasses import replace

from dfs.master.healing.group_health import GroupHealth
from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.state.content.groups import Slot
from dfs.rules.erasure import Code

LENGTH = 1 << 20
LOST = {"availability": Availability.LOST, "room": 0}
AWAITED = {"availability": Availability.AWAITED, "room": 0}


def targets(domains, **changes):
    """Return the targets of each member that can be copied. The homes are c0 to c5; keywords change a server."""
    servers = [
        ServerSnapshot(bytes([n]), f"c{n}", domain, Availability.PRESENT, 1 << 40, is_confirmed=True)
        for n, domain in enumerate(domains)
    ]
    slots = [Slot(bytes([n]), (bytes([n]),), 3 if n < 4 else 0, 1) for n in range(6)]
    health = GroupHealth(
        Code(4, 2), slots, ServerSet([replace(it, **changes.get(it.name, {})) for it in servers]), LENGTH
    )
    return {copy.member: [it.name for it in copy.targets] for copy in health.copies if copy.targets}


def test_a_server_without_room_for_the_member_is_no_target():
    assert targets("aabbccab", c0=LOST) == {0: ["c6"]}
    assert targets("aabbccab", c0=LOST, c6={"room": LENGTH - 1}) == {0: ["c7"]}


def test_a_domain_that_may_return_is_not_rebuilt_into_crowded_domains():
    assert not targets("aabbccbc", c0=AWAITED, c1=AWAITED)
    assert targets("aabbccbd", c0=AWAITED, c1=AWAITED)[0] == ["c7"]
    assert targets("aabbccbc", c0=LOST, c1=LOST)[0] == ["c6", "c7"]


def test_the_survivors_of_a_lost_group_are_replicated():
    assert not targets("aabbcc", c0=LOST, c4=LOST, c5=AWAITED)
    assert targets("aabbcc", c0=LOST, c4=LOST, c5=LOST).keys() == {1, 2, 3}
