"""Decide which chunks form new erasure groups, and which groups these replace. Pure; it runs in a forked child.

A group is *stale* if it must be replaced: a member was deleted, is ready to leave, or wants another code. A group is
*sparse* if it is short or its members differ much in length. It is replaced only if that saves enough space.

The survivors of a stale group join new groups, because returning to replicas needs space that a full cluster lacks.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dfs.master.compaction.coverage import Claim, Coverage
from dfs.master.healing.group_health import GroupHealth, can_leave
from dfs.master.healing.server_set import ServerSet
from dfs.master.state.content.chunkmap import CHUNK_LENGTH_MAX
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.groups import replicas_to_leave
from dfs.master.state.views import ChunkView, Group
from dfs.net.messages import ErasureUsage
from dfs.rules.erasure import DESCRIPTION_SIZE_MAX, UNREADABLE, Code
from dfs.rules.ids import ChunkHandle, ServerId

LENGTH_RATIO: Final = 1.15  # chunks whose lengths differ by less than this factor are grouped in file order
FILL_MIN: Final = 0.9  # share of a group's capacity below which it is sparse
WRITTEN_PER_SAVED: Final = 4  # a job without a stale group writes at most this much parity per saved byte
JOB_GROUPS: Final = 4  # a job ends when it fills this many groups exactly, or at twice as many
JOB_SIZE_MAX: Final = 1 << 30  # bytes of data; the parity must be committed within minutes
PLAN_JOBS_MAX: Final = 2048
PLAN_EXPANSIONS_MAX: Final = 20_000


@dataclass(frozen=True, slots=True)
class Options:
    """`placeable` has the codes of which a full group can be placed now, and `rewritten` what the compactor copies."""

    server_set: ServerSet
    placeable: Container[Code]
    size_min: int
    released_by_ms: int
    is_space_short: bool = False  # delays are ignored, and jobs are as small as possible
    rewritten: Callable[[], Container[ChunkHandle]] = tuple  # takes a survey, so it is called only for candidates


class PlannedGroup(NamedTuple):
    code: Code
    data: tuple[ChunkHandle, ...]


class Job(NamedTuple):
    """What one `FormGroups` command does."""

    groups: tuple[PlannedGroup, ...]
    replaced: tuple[ChunkHandle, ...] = ()


@dataclass(slots=True)
class Plan:
    """The work of one pass, and the state of the chunks under each policy before it."""

    jobs: list[Job] = field(default_factory=list)
    expanded: list[ChunkHandle] = field(default_factory=list)  # members that must regain their replicas
    retained: list[ChunkHandle] = field(default_factory=list)  # members that need not any more
    usage: dict[str, ErasureUsage] = field(default_factory=dict)
    is_waiting: bool = False  # the passage of time alone makes more work


class _Chunk(NamedTuple):
    handle: ChunkHandle
    length: int
    code: Code


class _Unit(NamedTuple):
    """Chunks that must be in the same job: one replicated chunk, or the members of a group that stay coded."""

    chunks: Sequence[_Chunk]
    group: Group | None = None
    is_stale: bool = False


def make_plan(parts: StateParts, coverage: Coverage, options: Options) -> Plan:
    return _Planner(parts, coverage, options).run()


class _Planner:
    def __init__(self, parts: StateParts, coverage: Coverage, options: Options) -> None:
        self._parts, self._claims, self._options = parts, coverage.claims, options
        self._unclaimed = coverage.unclaimed_members() if parts.chunks.groups else set()
        self._sizes: dict[str, Counter[str]] = {path: Counter() for path in parts.erasure_policies}
        self._codes = {policy.code for policy in parts.erasure_policies.values()}
        self._plan = Plan()

    def run(self) -> Plan:
        plan, pools = self._plan, defaultdict[Code, list[_Unit]](list)
        units = filter(None, map(self._unit_of, self._parts.chunks.groups))
        for unit in sorted(units, key=self._merge_order):
            is_placeable = bool(unit.chunks) and all(it.code in self._options.placeable for it in unit.chunks)
            if unit.is_stale and (self._options.is_space_short or not is_placeable):
                plan.jobs += _jobs([[unit]])
            elif is_placeable:
                pools[unit.chunks[0].code].append(unit)
        full, leftovers = _full_groups(self._new_chunks())
        for chunk in leftovers:
            pools[chunk.code].append(_Unit([chunk]))
        for code, pool in pools.items():
            plan.jobs += _jobs(_batches(pool, code, 1 if self._options.is_space_short else JOB_GROUPS))
        planned = {handle for job in plan.jobs for group in job.groups for handle in group.data}
        for chunk in leftovers:
            if chunk.handle not in planned:
                self._sizes[self._claims[chunk.handle].path].update(pending_size=-chunk.length, small_size=chunk.length)
        plan.jobs = (plan.jobs[: PLAN_JOBS_MAX // 2] + full)[:PLAN_JOBS_MAX]
        del plan.expanded[PLAN_EXPANSIONS_MAX:], plan.retained[PLAN_EXPANSIONS_MAX:]
        plan.usage = {path: ErasureUsage(**sizes) for path, sizes in self._sizes.items()}
        return plan

    # --- replicated chunks

    def _new_chunks(self) -> Iterator[_Chunk]:
        """Count every chunk under a policy, and yield those that can join a group now."""
        options = self._options
        for handle, claim in self._claims.items():
            chunk, code = self._parts.chunks.view(handle), self._parts.erasure_policies[claim.path].code
            assert chunk is not None, "an extent refers to an unknown chunk"
            category = self._category(chunk, claim, code)
            self._sizes[claim.path][category] += chunk.length
            if (
                category != "pending_size"
                or chunk.group
                or code not in options.placeable
                or handle in options.rewritten()
            ):
                continue
            if any(server.availability.is_live for server in options.server_set.members_of(chunk.servers)):
                yield _Chunk(handle, chunk.length, code)

    def _category(self, chunk: ChunkView, claim: Claim, code: Code) -> str:
        """Return the field of `ErasureUsage` in which a chunk counts."""
        if not code.covers(chunk.replication) or chunk.length > CHUNK_LENGTH_MAX - DESCRIPTION_SIZE_MAX:
            return "excluded_size"
        if chunk.group is not None:
            return "coded_size" if chunk.group.code == code else "pending_size"
        saves_space = chunk.replication * code.data_count > code.width
        if not (claim.is_due or (self._options.is_space_short and saves_space)):
            return "young_size"
        return "small_size" if chunk.is_inline or chunk.length < self._options.size_min else "pending_size"

    # --- existing groups

    def _unit_of(self, group: Group) -> _Unit | None:
        """Return the members that stay coded, if the group is stale or sparse and can be replaced now."""
        used = {handle: it for handle, it in self._parts.chunks.member_views(group).items() if it.replication}
        if not used:
            return None  # dfs.master.healing.group_repair drops it
        codes = {handle: self._wanted_code(handle, chunk, group) for handle, chunk in used.items()}
        for handle, member in zip(group.members, self._parts.chunks.members(group), strict=True):
            if handle in used and member.is_expanding != (codes[handle] is None):
                (self._plan.retained if member.is_expanding else self._plan.expanded).append(handle)
        has_released = len(used) < len(group.data)
        if has_released and group.released_ms > self._options.released_by_ms:
            self._plan.is_waiting = True
            return None
        for handle, chunk in used.items():
            if codes[handle] is None and not self._can_leave(chunk):
                if not (has_released and self._options.is_space_short and group.code.covers(chunk.replication)):
                    return None
                codes[handle] = group.code  # its replicas need the space that the group holds
        chunks = [_Chunk(handle, used[handle].length, code) for handle, code in codes.items() if code is not None]
        is_stale = has_released or any(code != group.code for code in codes.values())
        if (is_stale or _is_sparse(chunks)) and self._is_ready(group, is_stale=is_stale):
            return _Unit(chunks, group, is_stale)
        return None

    def _merge_order(self, unit: _Unit) -> tuple[int, list[ServerId]]:
        """The emptiest groups come first, and those of one copyset together, which spares copies of their members."""
        assert unit.group is not None, "the unit is a replicated chunk"
        return len(unit.chunks), sorted([member.home for member in self._parts.chunks.members(unit.group)])

    def _wanted_code(self, handle: ChunkHandle, chunk: ChunkView, group: Group) -> Code | None:
        """Return the code that a member should have, or None for replication."""
        policies, claim = self._parts.erasure_policies, self._claims.get(handle)
        if not policies or handle in self._unclaimed:
            return None
        code = self._code_of_deleted(chunk, group) if claim is None else policies[claim.path].code
        if code.covers(chunk.replication) and code not in self._options.placeable:
            code = group.code
        return code if code.covers(chunk.replication) else None

    def _code_of_deleted(self, chunk: ChunkView, group: Group) -> Code:
        """A deleted file keeps its code while any policy has it. An obsolete code could need too many servers."""
        codes = [code for code in self._codes if code.covers(chunk.replication)]
        return group.code if group.code in codes else min(codes, default=group.code)

    def _can_leave(self, chunk: ChunkView) -> bool:
        return can_leave(chunk.servers, replicas_to_leave(self._parts, chunk), self._options.server_set)

    def _is_ready(self, group: Group, *, is_stale: bool) -> bool:
        """Repair goes first, unless it is blocked: a narrower group may be all that the remaining servers can hold."""
        health = GroupHealth(group.code, self._parts.chunks.slots(group), self._options.server_set)
        return health.is_placed or (is_stale and not health.deferred and health.data_losses().servers != UNREADABLE)


def _length_class(length: int) -> int:
    return round(math.log(length, LENGTH_RATIO))


def _longest(chunks: Iterable[_Chunk]) -> int:
    return max([chunk.length for chunk in chunks])


def _size(chunks: Iterable[_Chunk]) -> int:
    return sum([chunk.length for chunk in chunks])


def _parity_size(chunks: Sequence[_Chunk]) -> int:
    """Return the parity of a group of these chunks. For one chunk, that equals its other replicas."""
    return chunks[0].code.parity_count * _longest(chunks)


def _is_sparse(chunks: Sequence[_Chunk]) -> bool:
    width = chunks[0].code.data_count
    return len(chunks) < width or _size(chunks) < FILL_MIN * width * _longest(chunks)


def _planned(chunks: Sequence[_Chunk]) -> PlannedGroup:
    return PlannedGroup(chunks[0].code, tuple([chunk.handle for chunk in chunks]))


def _full_groups(chunks: Iterable[_Chunk]) -> tuple[list[Job], list[_Chunk]]:
    """Group neighbours of similar length, which tend to be deleted together. Also return the remaining chunks."""
    jobs, filling = list[Job](), defaultdict[tuple[Code, int], list[_Chunk]](list)
    for chunk in chunks:
        key = chunk.code, _length_class(chunk.length)
        filling[key].append(chunk)
        if len(filling[key]) == chunk.code.data_count:
            group = filling.pop(key)
            jobs += [Job((_planned(group),))] if len(jobs) < PLAN_JOBS_MAX else []
    return jobs, [chunk for group in filling.values() for chunk in group]


def _batches(units: Iterable[_Unit], code: Code, group_count: int) -> Iterator[list[_Unit]]:
    """Yield units of similar length whose chunks fill about `group_count` groups."""
    batch: list[_Unit] = []
    count = size = 0
    for unit in sorted(units, key=lambda it: -_length_class(_longest(it.chunks))):
        batch.append(unit)
        count, size = count + len(unit.chunks), size + _size(unit.chunks)
        filled = max(count / (code.data_count * group_count), size / JOB_SIZE_MAX)
        if filled >= 2 or (filled >= 1 and not count % code.data_count):
            yield batch
            batch, count, size = [], 0, 0
    yield batch


def _jobs(batches: Iterable[Sequence[_Unit]]) -> Iterator[Job]:
    """Regroup the chunks of each batch by length. A unit that comes out as it went in is left alone, unless stale."""
    for batch in batches:
        groups = {frozenset(group): group for group in _arranged(chunk for unit in batch for chunk in unit.chunks)}
        changed = [unit for unit in batch if unit.is_stale or groups.pop(frozenset(unit.chunks), None) is None]
        written = sum(map(_parity_size, groups.values()))
        saved = sum([_parity_size(unit.chunks) for unit in changed if unit.chunks]) - written
        if any(unit.is_stale for unit in changed) or 0 < written <= WRITTEN_PER_SAVED * saved:
            replaced = tuple([unit.group.id for unit in changed if unit.group is not None])
            yield Job(tuple(map(_planned, groups.values())), replaced)


def _arranged(chunks: Iterable[_Chunk]) -> Iterator[list[_Chunk]]:
    by_code = defaultdict[Code, list[_Chunk]](list)
    for chunk in sorted(chunks, key=lambda it: -_length_class(it.length)):
        by_code[chunk.code].append(chunk)
    for code, found in by_code.items():
        yield from (found[start : start + code.data_count] for start in range(0, len(found), code.data_count))
