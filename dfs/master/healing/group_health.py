"""The assessment of an erasure group: the losses that it can still take, and what it needs next. Pure.

Repair, drain, balancing, trimming and the status all use it. Members are identified by their index in `slots`.

A member that cannot have a safe home gets *extra replicas*. With m + 1 of them in two domains, no promised loss can
take it, so the group is as safe as a complete one.

Extra replicas use only the space above the low watermarks. Narrower groups after the loss of a machine, such as 2+2,
would take 2 bytes per byte instead of 2.5. But every group would get new parity twice, and could not be trimmed before
a backup.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from functools import reduce
from itertools import islice
from typing import NamedTuple

from dfs.master.healing.copysets import is_restricted, replacement_rank
from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.healing.survey import Work, assess
from dfs.master.state.content.groups import Slot
from dfs.rules.erasure import UNREADABLE, Code
from dfs.rules.ids import ServerId
from dfs.rules.protection import Losses, Occupancy, domain_limit, group_losses, promised_losses, replica_losses

HOMES_PREFERRED = 2  # of the possible new homes of a member, in a large cluster
_MAY_RETURN = (Availability.AWAITED, Availability.EXCUSED)


class WantedCopy(NamedTuple):
    """A member needs a replica on one of `targets`, which is empty if no server can take it."""

    member: int
    work: Work
    targets: Sequence[ServerSnapshot]
    is_home: bool = True  # otherwise it is one of several replicas


class GroupHealth:
    """The health of the groups that have these slots. A server needs room for `length` bytes to take a member."""

    def __init__(self, code: Code, slots: Sequence[Slot], server_set: ServerSet, length: int = 1) -> None:
        self.code, self.slots, self._server_set, self._length = code, slots, server_set, length
        self.live = [[it for it in server_set.members_of(slot.servers) if it.availability.is_live] for slot in slots]
        self._homes = [server_set.get(slot.home) for slot in slots]
        self._domain_max = domain_limit(server_set.domain_sizes, code.parity_count, len(slots))
        self._places = self._find_places()
        self._promise = promised_losses(0, code.parity_count, len(server_set.domain_sizes))
        self.losses = self._measure()
        needed = len(slots) - code.parity_count
        self.registered_losses = max(UNREADABLE, sum([bool(slot.servers) for slot in slots]) - needed)
        self.is_used = any(slot.replication for slot in slots)
        self.is_placed = True  # every member has a home that it can keep
        self.deferred: list[int] = []  # members that wait for a server
        self.homeless: list[int] = []  # members whose home is lost, and that no server can replace
        self.new_homes: dict[int, ServerId] = {}
        self.copies: list[WantedCopy] = []  # the most important first
        if self.is_used:
            for member in sorted(range(len(slots)), key=lambda it: (bool(self.live[it]), not slots[it].replication)):
                self._check_home(member)
            for member in range(len(slots)):
                self._check_replicas(member)
            self._check_domains()

    def _find_places(self) -> list[ServerSnapshot]:
        """Return one live server for each member that has any."""
        places = [home for home in self._homes if home is not None and home.availability.is_live]
        for home, live in zip(self._homes, self.live, strict=True):
            if live and (home is None or not home.availability.is_live):
                places.append(min(live, key=places.count))
        return places

    # --- what the data survives

    def _measure(self) -> Losses:
        """Count further replicas only if the homes do not keep the promise, since they are about to be trimmed."""
        homes = [[it for it in live if it is home] for home, live in zip(self._homes, self.live, strict=True)]
        losses = group_losses(homes, self.code.parity_count)
        return losses if losses.covers(self._promise) else group_losses(self.live, self.code.parity_count)

    def losses_of(self, member: int) -> Losses:
        """Return the losses that a member survives, through either its group or its replicas."""
        return self.losses.at_least(replica_losses(self.live[member]))

    def data_losses(self) -> Losses:
        """Return the losses that all members with files survive. The group must be used."""
        return reduce(Losses.at_most, [self.losses_of(it) for it, slot in enumerate(self.slots) if slot.replication])

    @property
    def is_degraded(self) -> bool:
        return self.losses.servers < self._promise.servers

    @property
    def is_urgent(self) -> bool:
        """Whether one more failure would lose data."""
        return self.data_losses().servers <= 0

    # --- what it needs

    def _check_home(self, member: int) -> None:
        home = self._homes[member]
        availability = Availability.LOST if home is None else home.availability
        if home is not None and availability is Availability.PRESENT:
            if not self._fits_domain(member, home):
                self._find_home(member, Work.SPREAD)
        elif availability is Availability.EXCUSED or (
            availability is Availability.AWAITED and (self.live[member] or self.data_losses().servers != 0)
        ):
            self.is_placed = False
            self.deferred.append(member)
        else:
            self._find_home(member, Work.COPY)

    def _find_home(self, member: int, work: Work) -> None:
        """Prefer a server that has a replica. A member whose home is lost takes a crowded domain if it must."""
        self.is_placed = False
        home = self._homes[member]
        for is_strict in (True,) if home is not None and home.availability is not Availability.LOST else (True, False):
            if holders := self.possible_homes(member, self.live[member], is_strict=is_strict):
                if confirmed := [it for it in holders if it.is_confirmed]:
                    self._homes[member], self.new_homes[member] = confirmed[0], confirmed[0].server_id
                self.deferred.append(member)
                return
            targets = [it for it in self.move_targets(member, is_strict=is_strict) if it.has_codec or self.live[member]]
            if targets:
                break
        if not targets and self._server_set.is_complete and (home is None or home.availability is Availability.LOST):
            self.homeless.append(member)
        else:
            self._want(member, work, targets)

    def _check_replicas(self, member: int) -> None:
        """Replicate a member that is leaving or homeless, or whose group has lost too many members to protect it."""
        slot, safe_count = self.slots[member], self._promise.servers + 1
        goal, eligible = slot.goal, self._eligible()
        if slot.replication and self._is_lost():
            goal = max(slot.replication, safe_count)
        elif member in self.homeless and goal < safe_count:
            goal, eligible = safe_count, self._spare()
        if goal <= 1:
            return
        replicas = assess(slot.servers, goal, self._server_set)
        if replicas.missing_count:
            self._want(member, Work.COPY, [it for it in eligible if it.server_id not in slot.servers], is_home=False)
        elif replicas.is_crowded:
            self._want(
                member, Work.SPREAD, [it for it in eligible if it.domain != replicas.kept[0].domain], is_home=False
            )

    def _check_domains(self) -> None:
        """If a domain has the only replicas of too many members, and none can move, replicate some in another."""
        if not self._promise.domains or self.new_homes or any(copy.targets for copy in self.copies):
            return
        confined = defaultdict[str, list[int]](list)
        for member in self._files_first():
            staying = (it for it in self._server_set.members_of(self.slots[member].servers) if it.is_staying)
            if len(domains := {it.domain for it in staying if it.availability is not Availability.LOST}) == 1:
                confined[domains.pop()].append(member)
        for domain, members in confined.items():
            for member in members[: -self.code.parity_count]:
                targets = [
                    it for it in self._spare() if it.domain != domain and it.server_id not in self.slots[member].servers
                ]
                self._want(member, Work.SPREAD, targets, is_home=False)

    def _files_first(self) -> list[int]:
        """Return the members, first those that files use: their extra replicas outlast a regrouping."""
        return sorted(range(len(self.slots)), key=lambda it: not self.slots[it].replication)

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

    def _spare(self) -> list[ServerSnapshot]:
        """Return the servers that can take an extra replica without getting short of space."""
        return [it for it in map(ServerSnapshot.above_watermark, self._eligible()) if it.room >= self._length]

    def _want(self, member: int, work: Work, targets: Sequence[ServerSnapshot], *, is_home: bool = True) -> None:
        if not self.live[member]:  # the target computes it
            targets = [it for it in targets if it.has_codec and self.losses.servers != UNREADABLE]
        self.copies.append(WantedCopy(member, work, targets, is_home))

    def possible_homes(
        self, member: int, servers: Iterable[ServerSnapshot], *, is_strict: bool = True
    ) -> list[ServerSnapshot]:
        """Return those of `servers` that could become a member's home, with `is_strict` without crowding a domain."""
        taken = {home.server_id for home in self._homes if home is not None}
        free = [it for it in servers if it.availability is Availability.PRESENT and it.server_id not in taken]
        return [it for it in free if not is_strict or self._fits_domain(member, it)]

    def move_targets(self, member: int, *, is_strict: bool = True) -> list[ServerSnapshot]:
        """Return the servers to which a member could be copied in order to move its home."""
        used = {*self.slots[member].servers, *(it.server_id for it in self._places)}
        servers = [it for it in self._eligible() if it.server_id not in used]
        return self.possible_homes(member, servers, is_strict=is_strict)

    def balance_targets(self, member: int) -> list[ServerSnapshot]:
        """Return the `move_targets` that need no extra replica afterwards."""
        domain, others = self.live[member][0].domain, self.others(member)
        targets = self.move_targets(member)
        if not self._promise.domains:
            return targets
        return [it for it in targets if it.domain == domain or others.beside(it)[0] < self.code.parity_count]

    def preferred_homes(
        self, member: int, targets: Sequence[ServerSnapshot], avoided: Collection[ServerId]
    ) -> Sequence[ServerSnapshot]:
        """In a large cluster, return only a few of `targets`, so that repair does not multiply the sets of servers."""
        if not is_restricted(self._server_set.staying_count, len(self.slots)):
            return targets
        others = self.others(member)

        def rank(server: ServerSnapshot) -> tuple[bool, bool, bool, tuple[int, ...], bytes]:
            is_full = server.above_watermark().room < self._length
            is_avoided = server.server_id in avoided
            return is_avoided, not server.is_responsive, is_full, others.beside(server), self.rank(server)

        return sorted(targets, key=rank)[:HOMES_PREFERRED]

    def rank(self, server: ServerSnapshot) -> bytes:
        return replacement_rank([slot.home for slot in self.slots], server.server_id)

    def _fits_domain(self, member: int, server: ServerSnapshot) -> bool:
        return self._domain_max == len(self.slots) or self.others(member).beside(server)[0] < self._domain_max

    def others(self, member: int) -> Occupancy:
        """Count the other members by their homes, unless they are about to move."""
        others = (home for index, home in enumerate(self._homes) if home is not None and index != member)
        return Occupancy([it for it in others if it.availability in (Availability.PRESENT, *_MAY_RETURN)])

    def movable_from(self, server_id: ServerId) -> int | None:
        """Return the member whose only replica is on this server, if the group is well enough to move it."""
        found = (index for index, slot in enumerate(self.slots) if slot.servers == (server_id,) and slot.goal == 1)
        return next(found, None) if self.is_used and self.is_placed else None

    def surplus(self) -> list[tuple[int, ServerId]]:
        """Return the replicas to trim. There are none until every home is responsive and has confirmed its member."""
        if not (self.is_used and self.is_placed and all(it.is_confirmed and it.is_reachable for it in self._places)):
            return []
        found, needed = [], self._needed_for_domains()
        for member, slot in enumerate(self.slots):
            others = [it for it in self.live[member] if it.server_id != slot.home and it.is_confirmed]
            others.sort(key=lambda it: (not it.is_staying, it.domain == self._server_set[slot.home].domain))
            if sum([it.is_staying for it in others]) >= slot.goal - 1:
                found += [(member, it.server_id) for it in others[slot.goal - 1 :]]
        return [it for it in found if it not in needed]

    def _needed_for_domains(self) -> set[tuple[int, ServerId]]:
        """Return the replicas in other domains that make up for the homes which a domain has too many of."""
        assert self.is_placed, "each member needs a place"
        needed, domains = set[tuple[int, ServerId]](), [it.domain for it in self._places]
        for domain, count in Counter(domains).items() if self._promise.domains else ():
            members = [it for it in self._files_first() if domains[it] == domain]
            extras = [(member, it) for member in members for it in self.live[member] if it.domain != domain]
            extras.sort(key=lambda it: not (it[1].is_staying and it[1].is_confirmed))
            best: dict[int, ServerId] = {}
            for member, server in extras:
                best.setdefault(member, server.server_id)
            needed.update(islice(best.items(), max(0, count - self.code.parity_count)))
        return needed


def can_leave(servers: Sequence[ServerId], needed: int, server_set: ServerSet) -> bool:
    """Whether a member can do without its group: its confirmed replicas keep the promise of `needed` replicas."""
    confirmed = [it for it in assess(servers, needed, server_set).kept if it.is_confirmed]
    return not needed or replica_losses(confirmed).covers(promised_losses(needed, 0, len(server_set.domain_sizes)))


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
    sizes = Counter([it.domain for it in others]).values()
    for code, width in sorted(widths, key=lambda it: -it[1]):
        if len(others) < width:
            return f"the erasure code {code} needs {width} servers, but only {len(others)} others are running"
        if domain_limit(sizes, code.parity_count, width) > domain_limit(
            server_set.domain_sizes, code.parity_count, width
        ):
            return f"data with the erasure code {code} would no longer survive the loss of a failure domain"
    return ""
