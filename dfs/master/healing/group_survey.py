"""Cluster-wide totals of the health of erasure groups, in one step per shape. Pure."""

from collections import Counter, defaultdict
from collections.abc import Iterator

from dfs.master.healing.group_health import GroupHealth
from dfs.master.healing.server_set import Availability, ServerSet
from dfs.master.healing.survey import MANY, Bucket, Survey, Work
from dfs.master.state.content.chunkmap import Tally
from dfs.master.state.content.groups import Shape
from dfs.net.messages import ErasureStatus, GroupCount
from dfs.rules.erasure import UNREADABLE
from dfs.rules.protection import promised_losses

UNUSED = Bucket(Work.TRIM, (-1, 0))  # groups that no file uses


class GroupSurvey:
    """Call `take` for each shape. `totals` is what the groups add to the survey of replicated chunks."""

    def __init__(self, server_set: ServerSet) -> None:
        self.server_set, self.totals = server_set, Survey(server_set)
        self.work: dict[Bucket, list[Shape]] = defaultdict(list)
        self.parity_size = 0  # a shape does not tell parity from unused members, so the caller sets this
        self._counts: dict[tuple[int, int, str], list[int]] = defaultdict(lambda: [0, 0])
        self._tallies: dict[tuple[int, int, int], list[int]] = defaultdict(lambda: [0, 0])
        self._present_domains = {
            it.server_id: it.domain for it in server_set if it.availability is Availability.PRESENT
        }
        self._settled: dict[object, GroupHealth] = {}
        self._sizes: Counter[str] = Counter()
        self._degraded_count = self._misplaced_count = self._homeless_count = 0
        self.weakening_count = 0  # that of the group table when the survey began

    def take(self, shape: Shape) -> None:
        if not shape.ids:
            return
        health = self._assess(shape)
        self._count_space(shape)
        if not health.is_used:
            self.work[UNUSED].append(shape)
            return
        self._count_health(shape, health)
        self._count_repairs(shape, health)
        surplus = health.surplus()
        self.totals.surplus_count += len(shape.ids) * len({member for member, _ in surplus})
        works = {copy.work for copy in health.copies if copy.targets}
        self.totals.is_repairing_groups |= Work.COPY in works
        if health.new_homes or Work.COPY in works:
            self.work[Bucket(Work.COPY, health.data_losses())].append(shape)
        elif (works or surplus) and self.server_set.is_complete:
            self.work[Bucket(Work.SPREAD if works else Work.TRIM)].append(shape)

    def _assess(self, shape: Shape) -> GroupHealth:
        """Shapes that need nothing and differ only in their servers share one result; a large cluster has many."""
        key, slots, domains = None, shape.slots, self._present_domains
        if all(slot.servers == (slot.home,) and slot.goal == 1 and slot.home in domains for slot in slots):
            domain_counts = tuple(sorted(Counter([domains[slot.home] for slot in slots]).values()))
            key = shape.code, domain_counts, tuple([slot.replication for slot in slots])
        health = self._settled.get(key) or GroupHealth(
            shape.code, slots, self.server_set, max(shape.sizes) // len(shape.ids)
        )
        if key is not None and health.is_placed and not health.copies:
            self._settled[key] = health
        return health

    def _count_space(self, shape: Shape) -> None:
        for slot, size in zip(shape.slots, shape.sizes, strict=True):
            self._sizes["used" if slot.replication else "unused"] += size * len(slot.servers)
            self._sizes["replicated"] += size * (slot.replication - (not slot.servers))  # a lost member saves nothing

    def _count_health(self, shape: Shape, health: GroupHealth) -> None:
        losses, count = health.data_losses(), len(shape.ids)
        counted = self._counts[losses.servers, losses.domains, str(shape.code)]
        counted[0] += count
        promise = promised_losses(0, shape.code.parity_count, len(self.server_set.domain_sizes))
        self._homeless_count += count if health.homeless else 0
        if health.is_degraded:
            self._degraded_count += count
        elif losses.domains < promise.domains:
            self._misplaced_count += count
        for member, (slot, size) in enumerate(zip(shape.slots, shape.sizes, strict=True)):
            if slot.replication:
                registered = max(len(slot.servers), health.registered_losses + 1)
                goal = promised_losses(slot.replication, shape.code.parity_count, 0).servers + 1
                tally = self._tallies[registered, health.losses_of(member).servers + 1, goal]
                tally[0] += count
                tally[1] += size
                counted[1] += size

    def _count_repairs(self, shape: Shape, health: GroupHealth) -> None:
        totals, count = self.totals, len(shape.ids)
        totals.deferred_count += count * len(health.deferred)
        if any(copy.work is Work.SPREAD and copy.targets for copy in health.copies):
            totals.misplaced_count += count
        for member in {copy.member for copy in health.copies if copy.work is Work.COPY}:
            losses = health.losses_of(member).servers
            if losses == UNREADABLE:
                totals.waiting[0] += count if shape.slots[member].replication else 0
                continue
            totals.waiting[min(losses + 1, MANY)] += count
            totals.waiting_size += shape.sizes[member]
            totals.single_size += 0 if losses else shape.sizes[member]
            totals.blocked_count += 0 if any(it.targets for it in health.copies if it.member == member) else count

    def tallies(self) -> Iterator[Tally]:
        """Yield the members that files use, as chunks with as many replicas as would survive the same losses."""
        return ((*key, count, size) for key, (count, size) in self._tallies.items())

    def status(self) -> ErasureStatus:
        counts = sorted(self._counts.items())
        groups = tuple([GroupCount(code, servers, domains, *totals) for (servers, domains, code), totals in counts])
        stored = self._sizes["used"] + self._sizes["unused"]
        return ErasureStatus(
            groups=groups,
            coded_size=sum([it.size for it in groups]),
            parity_size=self.parity_size,
            held_size=max(0, self._sizes["unused"] - self.parity_size),
            stored_size=stored,
            saved_size=self._sizes["replicated"] - stored,
            degraded_count=self._degraded_count,
            misplaced_count=self._misplaced_count,
            homeless_count=self._homeless_count,
        )
