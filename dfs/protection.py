"""The one measure of protection: the losses that data is promised to survive, and those that it survives now. Pure.

Repair, placement, compaction, the status and `fsck` all use it (docs/internals/healing.md#protection).
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence
from itertools import combinations
from typing import Final, NamedTuple, Protocol

from dfs.erasure import UNREADABLE, losses_tolerated
from dfs.formatting import count_text
from dfs.ids import ServerId

RACKS_PROMISED: Final = 1  # in a cluster with several


class Place(Protocol):
    """A chunk server that has a replica."""

    @property
    def server_id(self) -> ServerId: ...

    @property
    def rack(self) -> str: ...


class Losses(NamedTuple):
    """How many servers, or else how many racks, may fail in the worst case; `UNREADABLE` if too many have."""

    servers: int
    racks: int

    def covers(self, other: Losses) -> bool:
        return self.servers >= other.servers and self.racks >= other.racks

    def at_most(self, other: Losses) -> Losses:
        return Losses(min(self.servers, other.servers), min(self.racks, other.racks))

    def at_least(self, other: Losses) -> Losses:
        return Losses(max(self.servers, other.servers), max(self.racks, other.racks))

    @property
    def text(self) -> str:
        """A predicate such as `survives the loss of 2 servers or 1 rack`."""
        if self.servers == UNREADABLE:
            return "cannot be decoded"
        if not self.servers:
            return "survives no further loss"
        racks = f" or {count_text(self.racks, 'rack')}" if self.racks > 0 else ", but not of a rack"
        return f"survives the loss of {count_text(self.servers, 'server')}{racks}"


def promised_losses(replication: int, parity_count: int, rack_count: int) -> Losses:
    """Return the promise for data with this replication factor, and this much parity if it is coded."""
    servers = max(replication - 1, parity_count)
    return Losses(servers, max(0, min(RACKS_PROMISED, servers, rack_count - 1)))


def replica_losses(places: Collection[Place]) -> Losses:
    """Return what a chunk survives through its own replicas."""
    return Losses(len(places) - 1, len({it.rack for it in places}) - 1)


def group_losses(members: Sequence[Collection[Place]], parity_count: int) -> Losses:
    """Return what an erasure group survives, given the replicas of each member."""
    return Losses(
        _survived([{it.server_id for it in places} for places in members], parity_count),
        _survived([{it.rack for it in places} for places in members], parity_count),
    )


def _survived(members: Sequence[Collection[Hashable]], parity_count: int) -> int:
    """A group fails once `parity_count` + 1 members have lost all their replicas."""
    if all(len(domains) <= 1 for domains in members):
        return losses_tolerated([it for domains in members for it in domains], len(members) - parity_count)
    return min(len(set[Hashable]().union(*lost)) for lost in combinations(members, parity_count + 1)) - 1
