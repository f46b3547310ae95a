"""The assessment of an erasure group: the losses that it can still take, and what it needs next. Pure.

Repair, drain, balancing, trimming and the status all use it. Members are identified by their index in `slots`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from dfs.erasure import UNREADABLE, Code, losses_tolerated
from dfs.ids import ServerId
from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.healing.survey import Work, assess
from dfs.master.state.cluster.topology import rack_limit
from dfs.master.state.content.groups import Slot

_MAY_RETURN = (Availability.AWAITED, Availability.EXCUSED)


class Losses(NamedTuple):
    """How many more servers, or racks, may fail in the worst case; `UNREADABLE` if too many have."""

    servers: int
    racks: int


class WantedCopy(NamedTuple):
    """A member needs a replica on one of `targets`, which is empty if no server can take it."""

    member: int
    work: Work
    targets: Sequence[ServerSnapshot]


class GroupHealth:
    """The health of the groups that have these slots. A server needs room for `length` bytes to take a member."""

    def __init__(self, code: Code, slots: Sequence[Slot], server_set: ServerSet, length: int = 1) -> None:
        self.code, self.slots, self._server_set, self._length = code, slots, server_set, length
        self.live = [[it for it in server_set.members_of(slot.servers) if it.availability.is_live] for slot in slots]
        self._homes = [server_set.get(slot.home) for slot in slots]
        self._rack_max = rack_limit(server_set.rack_sizes, code.parity_count, len(slots))
        self._places = self._find_places()
        needed = len(slots) - code.parity_count
        self.losses = Losses(
            losses_tolerated([it.server_id for it in self._places], needed),
            losses_tolerated([it.rack for it in self._places], needed),
        )
        self.registered_losses = max(UNREADABLE, sum([bool(slot.servers) for slot in slots]) - needed)
        self.is_used = any(slot.replication for slot in slots)
        self.is_placed = True  # every member has a home that it can keep
        self.deferred: list[int] = []  # members that wait for a server
        self.new_homes: dict[int, ServerId] = {}
        self.copies: list[WantedCopy] = []  # the most important first
        if self.is_used:
            for member in sorted(range(len(slots)), key=lambda it: (bool(self.live[it]), not slots[it].replication)):
                self._check_home(member)
            for member in range(len(slots)):
                self._check_replicas(member)

    def _find_places(self) -> list[ServerSnapshot]:
        """Return one live server for each member that has any. Ignoring the others never overstates the health."""
        places = [home for home in self._homes if home is not None and home.availability.is_live]
        for home, live in zip(self._homes, self.live, strict=True):
            if live and (home is None or not home.availability.is_live):
                places.append(min(live, key=places.count))
        return places

    # --- what the data survives

    def losses_of(self, member: int) -> Losses:
        """Return the losses that a member survives, through either its group or its replicas."""
        live = self.live[member]
        return Losses(
            max(self.losses.servers, len(live) - 1), max(self.losses.racks, len({it.rack for it in live}) - 1)
        )

    def data_losses(self) -> Losses:
        """Return the losses that all members with files survive. The group must be used."""
        used = [self.losses_of(member) for member, slot in enumerate(self.slots) if slot.replication]
        return Losses(min([it.servers for it in used]), min([it.racks for it in used]))

    @property
    def is_degraded(self) -> bool:
        return self.losses.servers < self.code.parity_count

    @property
    def is_urgent(self) -> bool:
        """Whether one more failure would lose data."""
        return self.data_losses().servers <= 0

    # --- what it needs

    def _check_home(self, member: int) -> None:
        home = self._homes[member]
        availability = Availability.LOST if home is None else home.availability
        if home is not None and availability is Availability.PRESENT:
            if not self._fits_rack(member, home):
                self._find_home(member, Work.SPREAD)
        elif availability is Availability.EXCUSED or (
            availability is Availability.AWAITED and (self.live[member] or self.data_losses().servers != 0)
        ):
            self.is_placed = False
            self.deferred.append(member)
        else:
            self._find_home(member, Work.COPY)

    def _find_home(self, member: int, work: Work) -> None:
        """Prefer a server that has a replica. A member whose home is lost takes a crowded rack if it must."""
        self.is_placed = False
        home = self._homes[member]
        for is_strict in (True,) if home is not None and home.availability is not Availability.LOST else (True, False):
            if holders := self.possible_homes(member, self.live[member], is_strict=is_strict):
                if confirmed := [it for it in holders if it.is_confirmed]:
                    self._homes[member], self.new_homes[member] = confirmed[0], confirmed[0].server_id
                self.deferred.append(member)
                return
            if targets := self.move_targets(member, is_strict=is_strict):
                break
        self._want(member, work, targets)

    def _check_replicas(self, member: int) -> None:
        """Replicate a member that is leaving, or whose group has lost too many members to protect it."""
        slot = self.slots[member]
        goal = slot.replication if self._is_lost() else slot.goal
        if goal <= 1:
            return
        replicas, eligible = assess(slot.servers, goal, self._server_set), self._eligible()
        if replicas.missing_count:
            self._want(member, Work.COPY, [it for it in eligible if it.server_id not in slot.servers])
        elif replicas.is_crowded:
            self._want(member, Work.SPREAD, [it for it in eligible if it.rack != replicas.kept[0].rack])

    def _is_lost(self) -> bool:
        """Whether the group is undecodable even with the servers that are expected to return."""
        if self.losses.servers != UNREADABLE:
            return False
        holders = (self._server_set.members_of(slot.servers) for slot in self.slots)
        return (
            sum([all(it.availability is Availability.LOST for it in found) for found in holders])
            > self.code.parity_count
        )

    def _eligible(self) -> list[ServerSnapshot]:
        return [server for server in self._server_set.eligible_servers if server.room >= self._length]

    def _want(self, member: int, work: Work, targets: Sequence[ServerSnapshot]) -> None:
        self.copies.append(WantedCopy(member, work, targets if self.losses_of(member).servers != UNREADABLE else ()))

    def possible_homes(
        self, member: int, servers: Iterable[ServerSnapshot], *, is_strict: bool = True
    ) -> list[ServerSnapshot]:
        """Return those of `servers` that could become a member's home, with `is_strict` without crowding a rack."""
        taken = {home.server_id for home in self._homes if home is not None}
        free = [it for it in servers if it.availability is Availability.PRESENT and it.server_id not in taken]
        return [it for it in free if not is_strict or self._fits_rack(member, it)]

    def move_targets(self, member: int, *, is_strict: bool = True) -> list[ServerSnapshot]:
        """Return the servers to which a member could be copied in order to move its home."""
        used = {*self.slots[member].servers, *(it.server_id for it in self._places)}
        servers = [it for it in self._eligible() if it.server_id not in used]
        return self.possible_homes(member, servers, is_strict=is_strict)

    def _fits_rack(self, member: int, server: ServerSnapshot) -> bool:
        return self._rack_max == len(self.slots) or self.other_racks(member)[server.rack] < self._rack_max

    def other_racks(self, member: int) -> Counter[str]:
        """Count the other members in each rack, unless they are about to move."""
        others = (home for index, home in enumerate(self._homes) if home is not None and index != member)
        return Counter([it.rack for it in others if it.availability in (Availability.PRESENT, *_MAY_RETURN)])

    def movable_from(self, server_id: ServerId) -> int | None:
        """Return the member whose only replica is on this server, if the group is well enough to move it."""
        found = (index for index, slot in enumerate(self.slots) if slot.servers == (server_id,) and slot.goal == 1)
        return next(found, None) if self.is_used and self.is_placed else None

    def surplus(self) -> list[tuple[int, ServerId]]:
        """Return the replicas to trim. There are none until every home is responsive and has confirmed its member."""
        if not (self.is_used and self.is_placed and all(it.is_confirmed and it.is_reachable for it in self._places)):
            return []
        found = []
        for member, slot in enumerate(self.slots):
            others = [it for it in self.live[member] if it.server_id != slot.home and it.is_confirmed]
            others.sort(key=lambda it: (not it.is_staying, it.rack == self._server_set[slot.home].rack))
            if sum([it.is_staying for it in others]) >= slot.goal - 1:
                found += [(member, it.server_id) for it in others[slot.goal - 1 :]]
        return found


def can_leave(servers: Sequence[ServerId], needed: int, server_set: ServerSet) -> bool:
    """Whether a member can do without its group: it has `needed` confirmed replicas, and in two racks if possible."""
    racks = [it.rack for it in assess(servers, needed, server_set).kept if it.is_confirmed]
    return len(racks) >= needed and len(set(racks)) >= min(2, needed, len(server_set.rack_sizes))


def undecodable(code: Code, slots: Sequence[Slot], usable: set[ServerId]) -> int:
    """Count the members with files that the `usable` servers can neither read nor decode."""
    absent = [slot for slot in slots if usable.isdisjoint(slot.servers)]
    return sum([bool(slot.replication) for slot in absent]) if len(absent) > code.parity_count else 0


def dependents(code: Code, slots: Sequence[Slot], server_id: ServerId, usable: Collection[ServerId]) -> int:
    """Count the members with files that the other `usable` servers cannot serve, if this server has one they lack."""
    others = set(usable) - {server_id}
    is_needed = any(server_id in slot.servers and others.isdisjoint(slot.servers) for slot in slots)
    return undecodable(code, slots, others) if is_needed else 0


def why_indispensable(server_id: ServerId, widths: Iterable[tuple[Code, int]], server_set: ServerSet) -> str:
    """Return why groups of these codes and widths cannot do without a server, or "" if they can."""
    others = [it for it in server_set if it.availability is Availability.PRESENT and it.server_id != server_id]
    sizes = Counter([it.rack for it in others]).values()
    for code, width in sorted(widths, key=lambda it: -it[1]):
        if len(others) < width:
            return f"the erasure code {code} needs {width} servers, but only {len(others)} others are running"
        if rack_limit(sizes, code.parity_count, width) > rack_limit(server_set.rack_sizes, code.parity_count, width):
            return f"data with the erasure code {code} would no longer survive the loss of a rack"
    return ""
