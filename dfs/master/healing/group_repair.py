"""The task that carries out what `GroupHealth` decides: repair, moves, trims, and the end of unused erasure groups.

A group has at most one copy in progress, so two of its members are never sent to the same server.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice

from dfs.master.healing.balance import MoveBudget
from dfs.master.healing.group_health import GroupHealth, WantedCopy, dependents, undecodable
from dfs.master.healing.group_survey import GroupSurvey
from dfs.master.healing.monitor import PAUSE_FACTOR, ReplicationMonitor
from dfs.master.healing.orders import FailureHistory
from dfs.master.healing.repair import CLUSTER_COPIES_MAX, CopyCandidate, CopyLoad, CopyPlan, choose_target
from dfs.master.healing.reports import batches
from dfs.master.healing.server_set import ServerSet, ServerSnapshot
from dfs.master.healing.survey import Work
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import FormGroups, MoveHomes
from dfs.master.state.content.chunkmap import CHUNK_LENGTH_MAX
from dfs.master.state.content.groups import Shape
from dfs.master.state.queries.groups import is_backed_up
from dfs.master.state.views import Group
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.rules.protection import Occupancy
from dfs.runtime.log import get_logger

ASSESSED_PER_SLICE = 25  # shapes or groups between two yields to the event loop: about 3 ms
GROUPS_PER_BUCKET = 250  # groups examined per run and priority
SCANNED_PER_SLICE = 100  # shapes that are scanned between two yields
PAUSE_MAX_S = 60.0  # between two surveys while the groups change
GROUPS_PER_BALANCE = 100  # groups examined per balancing run

log = get_logger(__name__)


async def _shapes(state: MasterState) -> AsyncIterator[Shape]:
    """Yield all shapes. Commands may be applied in between."""
    for number, shape in enumerate(state.parts.chunks.groups.shapes(), 1):
        yield shape
        if number % SCANNED_PER_SLICE == 0:
            await asyncio.sleep(0)


def shapes_on(state: MasterState, server_id: ServerId) -> AsyncIterator[Shape]:
    """Yield the shapes that have a replica on a server. Commands may be applied in between."""
    return (it async for it in _shapes(state) if any(server_id in slot.servers for slot in it.slots))


async def count_undecodable(state: MasterState, usable: set[ServerId]) -> int:
    """Count the coded chunks that the `usable` servers cannot serve."""
    return sum([len(it.ids) * undecodable(it.code, it.slots, usable) async for it in _shapes(state)])


async def count_dependents(state: MasterState, server_id: ServerId, usable: Collection[ServerId]) -> int:
    """Count the coded chunks that the other `usable` servers cannot serve, and that this server helps to read."""
    shapes = shapes_on(state, server_id)
    return sum([len(it.ids) * dependents(it.code, it.slots, server_id, usable) async for it in shapes])


@dataclass(slots=True)
class _Changes:
    """The commands that one run has decided on."""

    homes: list[tuple[ChunkHandle, ServerId]] = field(default_factory=list)
    trims: dict[ServerId, list[ChunkHandle]] = field(default_factory=lambda: defaultdict(list))
    unused: list[ChunkHandle] = field(default_factory=list)


class GroupRepairTask:
    """Keeps each member of an erasure group on a home of its own, and nowhere else if that keeps it safe."""

    name = "groups"

    def __init__(
        self,
        state: MasterState,
        monitor: ReplicationMonitor,
        leadership: Leadership,
        unlist: Callable[[Mapping[ServerId, Sequence[ChunkHandle]]], Awaitable[None]],
        rng: random.Random,
    ) -> None:
        self._state, self._monitor, self._leadership, self._unlist, self._rng = state, monitor, leadership, unlist, rng
        self._healing, self._clock = monitor.healing, monitor.clock
        self._surveyed_servers: object = None
        self._surveyed_key: object = None
        self._not_before_s = 0.0

    @property
    def interval_s(self) -> float:
        """A new leader reports the cluster as degraded until the first run."""
        return self._monitor.config.heartbeat_interval_s / (1 if self._monitor.are_groups_assessed else 10)

    async def run_once(self) -> None:
        for _, shapes in sorted((await self._survey()).work.items()):
            server_set, load, changes = self._monitor.server_set(), self._healing.copies.load(), _Changes()
            released_by_ms = self._monitor.released_by_ms()
            for number, group in enumerate(self._sample(shapes, GROUPS_PER_BUCKET), 1):
                health = self._health(group, server_set)
                if health.is_used:
                    self._heal(group, health, load, changes)
                elif group.released_ms <= released_by_ms and not self._healing.awaits_trim(group.members, server_set):
                    changes.unused.append(group.id)
                if number % ASSESSED_PER_SLICE == 0:
                    await asyncio.sleep(0)
            await self._propose(changes)

    async def _survey(self) -> GroupSurvey:
        """Assess all shapes, unless neither the groups nor the servers have changed."""
        table, server_set, survey = self._state.parts.chunks.groups, self._monitor.server_set(), self._monitor.groups
        rooms = (*server_set, *map(ServerSnapshot.above_watermark, server_set))
        key = table.change_token, [min(it.room, CHUNK_LENGTH_MAX) for it in rooms]
        servers, busy_s = server_set.fingerprint(), 0.0
        is_recent = key == self._surveyed_key or self._clock.monotonic() < self._not_before_s
        if survey is not None and servers == self._surveyed_servers and is_recent:
            return survey
        survey, shapes = GroupSurvey(server_set), table.shapes()
        survey.parity_size, survey.weakening_count = table.parity_size, table.weakening_count
        for start in range(0, len(shapes), ASSESSED_PER_SLICE):
            begun_s = self._clock.monotonic()
            for shape in shapes[start : start + ASSESSED_PER_SLICE]:
                survey.take(shape)
            busy_s += self._clock.monotonic() - begun_s
            await asyncio.sleep(0)
        self._monitor.set_groups(survey)
        self._surveyed_servers, self._surveyed_key = servers, key
        self._not_before_s = self._clock.monotonic() + min(PAUSE_MAX_S, PAUSE_FACTOR * busy_s)
        return survey

    def _sample(self, shapes: Sequence[Shape], limit: int) -> Iterator[Group]:
        """Yield up to `limit` groups. The choice is random, so that those that must wait cannot starve the others."""
        ids: list[ChunkHandle] = []
        for shape in self._rng.sample(shapes, min(limit, len(shapes))):
            if count := min(limit - len(ids), len(shape.ids)):
                start = self._rng.randrange(0, len(shape.ids), count)
                ids += islice(shape.ids, start, start + count)
        return filter(None, (self._state.parts.chunks.groups.get(group_id) for group_id in ids))

    def _health(self, group: Group, server_set: ServerSet) -> GroupHealth:
        chunks = self._state.parts.chunks
        return GroupHealth(group.code, chunks.slots(group), server_set, chunks.members(group)[-1].length)

    def _heal(self, group: Group, health: GroupHealth, load: CopyLoad, changes: _Changes) -> None:
        if orders := list(filter(None, map(self._healing.copies.get, group.members))):
            for order in orders:
                if health.is_urgent and not order.plan.is_urgent:
                    self._healing.copies.escalate(order)
        elif homes := health.new_homes or self._finished_moves(group, health):
            changes.homes += [(group.members[member], server_id) for member, server_id in homes.items()]
        elif not any(self._order(group, health, copy, load) for copy in health.copies):
            self._trim(group, health, changes)

    def _finished_moves(self, group: Group, health: GroupHealth) -> dict[int, ServerId]:
        for member, (handle, slot) in enumerate(zip(group.members, health.slots, strict=True)):
            if self._healing.move_sources.get(handle) == slot.home:
                for server in health.possible_homes(member, health.live[member]):
                    return {member: server.server_id}
        return {}

    def _trim(self, group: Group, health: GroupHealth, changes: _Changes) -> None:
        healing = self._healing
        if not (surplus := health.surplus()) or not healing.converting.isdisjoint(group.members):
            return
        if not self._monitor.trust.current().is_settled:
            return  # the newer state may rely on the replicas
        if not is_backed_up(self._state.parts, group.changed_ms):
            healing.backup_wanted_ms = max(healing.backup_wanted_ms, group.changed_ms)
            return
        for member, server_id in surplus:
            if len(changes.trims[server_id]) < healing.trims.room(server_id):
                changes.trims[server_id].append(group.members[member])
                healing.move_sources.pop(group.members[member], None)

    async def _propose(self, changes: _Changes) -> None:
        for moves in batches(changes.homes):
            await self._leadership.propose_or_raise(MoveHomes(tuple(moves)))
        await self._unlist(changes.trims)
        if changes.unused:
            await self._leadership.propose_or_raise(FormGroups((), (), tuple(changes.unused)))
            log.info("groups_dropped", count=len(changes.unused))

    def _order(self, group: Group, health: GroupHealth, copy: WantedCopy, load: CopyLoad) -> bool:
        """Order a copy if a target has the capacity now. A member without a live replica is computed."""
        handle, copies, now_s = group.members[copy.member], self._healing.copies, self._clock.monotonic()
        chunk, live = self._state.parts.chunks.view(handle), health.live[copy.member]
        if chunk is None or copies.is_backing_off(handle, now_s) or load.total >= CLUSTER_COPIES_MAX:
            return False
        avoided = (copies.failure_history(handle) or FailureHistory()).targets
        candidate = CopyCandidate(handle, chunk, copy.work, avoid_targets=avoided)
        taken = health.others(copy.member) if copy.is_home else Occupancy(live)
        targets = health.preferred_homes(copy.member, copy.targets, avoided) if copy.is_home else copy.targets
        target = choose_target(candidate, targets, taken, load, self._rng.random, is_urgent=health.is_urgent)
        if target is None:
            return False
        sources = tuple([it.server_id for it in sorted(live, key=lambda it: not it.is_responsive) or [target]])
        moved = chunk.home if copy.work is Work.MOVE else None
        copies.add(CopyPlan(handle, chunk, copy.work, target.server_id, sources, health.is_urgent, moved), now_s)
        load.add(target.server_id, sources[0], chunk.length)
        return True

    # --- moves on behalf of other tasks

    def move(
        self,
        group: Group,
        source: ServerId,
        server_set: ServerSet,
        load: CopyLoad,
        budget: MoveBudget | None = None,
    ) -> bool:
        """Order the move of a group's member away from `source`, if that costs no protection."""
        if not self._monitor.config.backup_interval_s:
            return False  # the old replica could not be trimmed
        healing, health = self._healing, self._health(group, server_set)
        member = health.movable_from(source)
        if member is None or any(it in healing.copies or it in healing.move_sources for it in group.members):
            return False
        length = self._state.parts.chunks.members(group)[member].length
        targets = healing.move_targets(group.members[member], health.balance_targets(member))
        if budget is not None:
            targets.sort(key=health.rank)
            targets = list(islice((it for it in targets if budget.take(source, it.server_id, length)), 1))
        return self._order(group, health, WantedCopy(member, Work.MOVE, targets), load)

    async def balance(self, budget: MoveBudget) -> int:
        """Order moves along the balancer's flows; return how many."""
        flows, chunks = self._monitor.flows, self._state.parts.chunks
        if not flows or not chunks.groups:
            return 0
        server_set, load, count = self._monitor.server_set(), self._healing.copies.load(), 0
        for number, group in enumerate(self._sample(await self._movable_shapes(server_set), GROUPS_PER_BALANCE), 1):
            sources = [member.home for member in self._state.parts.chunks.members(group) if member.home in flows]
            count += any(self.move(group, source, server_set, load, budget) for source in sources)
            if number % ASSESSED_PER_SLICE == 0:
                await asyncio.sleep(0)
        return count

    async def _movable_shapes(self, server_set: ServerSet) -> list[Shape]:
        shapes, found = self._state.parts.chunks.groups.shapes(), []
        for number, shape in enumerate(self._rng.sample(shapes, min(GROUPS_PER_BUCKET, len(shapes))), 1):
            health = GroupHealth(shape.code, shape.slots, server_set)
            for source, targets in self._monitor.flows.items():
                member = health.movable_from(source)
                if member is not None and any(it.server_id in targets for it in health.balance_targets(member)):
                    found.append(shape)
                    break
            if number % ASSESSED_PER_SLICE == 0:
                await asyncio.sleep(0)
        return found
