"""Decide which chunks form new erasure groups, and which groups these replace. Pure; it runs in a forked child.

Replicated chunks of similar length form full groups. The remaining ones are regrouped together with the members of
existing groups that need it:

- A group is *stale* if it must be replaced: a member was deleted, is ready to leave, or wants another code. Its
  survivors join new groups, because returning to replicas needs space that a full cluster lacks.
- A group is *sparse* if it is short or its members differ much in length. It is replaced only if that saves enough
  space.

A member that should be replicated again first *expands*: it regains its replicas, and only then leaves its group.

A data member is in one of four states:

- *Claimed*: a live file under a policy uses it, and it should have that policy's code.
- *Unclaimed*: live files use it, but none under a policy, so it should be replicated.
- *Trashed*: only deleted files use it, such as those in the trash.
- *Deleted*: no file uses it. Its `replication` is 0, like that of parity.

A *unit* is a set of chunks that are regrouped together. Units are collected into *batches*, and a batch that is worth
regrouping becomes a *job*. A code `covers` a replication factor if it survives the loss of as many servers.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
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
    """What a plan depends on besides the replicated state."""

    server_set: ServerSet
    placeable: Container[Code]  # the codes of which a full group can be placed now
    size_min: int  # bytes; a shorter chunk stays replicated
    released_by_ms: int  # if a member was deleted after this time, readers may still need its group
    is_space_short: bool = False  # delays are ignored, and jobs are as small as possible
    # Returns the chunks that the compactor will copy. Finding them is slow, so it is done on demand, and the function
    # must cache its result.
    rewritten: Callable[[], Container[ChunkHandle]] = tuple


class PlannedGroup(NamedTuple):
    code: Code
    data: tuple[ChunkHandle, ...]


class Job(NamedTuple):
    """What one `FormGroups` command does."""

    groups: tuple[PlannedGroup, ...]
    replaced: tuple[ChunkHandle, ...] = ()  # the IDs of the groups that it dissolves


@dataclass(slots=True)
class Plan:
    """The work of one pass, and the state of the chunks under each policy before it."""

    jobs: list[Job] = field(default_factory=list)
    expanded: list[ChunkHandle] = field(default_factory=list)  # members whose expansion must start
    retained: list[ChunkHandle] = field(default_factory=list)  # members that stay coded: cancel their expansion
    usage: dict[str, ErasureUsage] = field(default_factory=dict)  # by the path of a policy
    is_waiting: bool = False  # the passage of time alone makes more work

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to do until the state or the servers change."""
        return not (self.jobs or self.expanded or self.retained or self.is_waiting)


class _Chunk(NamedTuple):
    handle: ChunkHandle
    length: int
    code: Code  # that it should have


class _Unit(NamedTuple):
    """Chunks that must be in the same job: one replicated chunk, or the members of a group that stay coded."""

    chunks: Sequence[_Chunk]
    group: Group | None = None  # None for a replicated chunk
    is_stale: bool = False


def make_plan(parts: StateParts, coverage: Coverage, options: Options) -> Plan:
    return _Planner(parts, coverage, options).run()


class _Planner:
    def __init__(self, parts: StateParts, coverage: Coverage, options: Options) -> None:
        self._parts = parts
        self._options = options
        self._claims = coverage.claims  # by handle: the policy that applies to a chunk
        self._unclaimed = coverage.unclaimed_members() if parts.chunks.groups else set()
        self._policy_codes = {policy.code for policy in parts.erasure_policies.values()}
        # By the path of a policy, and then by the field of `ErasureUsage`.
        self._usage: dict[str, Counter[str]] = {path: Counter() for path in parts.erasure_policies}
        self._plan = Plan()

    def run(self) -> Plan:
        old_units = self._units_of_groups()
        full_jobs, leftovers = _full_groups(self._new_chunks())
        regrouping_jobs = self._regrouping_jobs(old_units, leftovers)
        self._count_unplanned_as_small(leftovers, regrouping_jobs)

        plan = self._plan
        jobs = regrouping_jobs[: PLAN_JOBS_MAX // 2] + full_jobs  # the other half is left for new groups
        plan.jobs = jobs[:PLAN_JOBS_MAX]
        del plan.expanded[PLAN_EXPANSIONS_MAX:]
        del plan.retained[PLAN_EXPANSIONS_MAX:]
        plan.usage = {path: ErasureUsage(**sizes) for path, sizes in self._usage.items()}
        return plan

    def _regrouping_jobs(self, old_units: Iterable[_Unit], leftovers: Iterable[_Chunk]) -> list[Job]:
        """Return the jobs for the stale and sparse groups, and for the replicated chunks that fill no group."""
        options = self._options
        jobs: list[Job] = []
        pools: defaultdict[Code, list[_Unit]] = defaultdict(list)  # the units that can share jobs
        for unit in old_units:
            # A stale unit is empty if no member stays coded; its job only dissolves the group. A sparse unit that
            # cannot be placed matches neither branch, and its group stays.
            is_placeable = bool(unit.chunks) and all(chunk.code in options.placeable for chunk in unit.chunks)
            if unit.is_stale and (options.is_space_short or not is_placeable):
                jobs += _jobs([[unit]])  # on its own, it needs the least space and the fewest servers
            elif is_placeable:
                pools[unit.chunks[0].code].append(unit)
        for chunk in leftovers:
            pools[chunk.code].append(_Unit([chunk]))
        group_count = 1 if options.is_space_short else JOB_GROUPS
        for code, pool in pools.items():
            jobs += _jobs(_batches(pool, code, group_count))
        return jobs

    # --- replicated chunks

    def _new_chunks(self) -> Iterator[_Chunk]:
        """Count every chunk under a policy, and yield those that can join a group now."""
        options = self._options
        for handle, claim in self._claims.items():
            chunk = self._parts.chunks.view(handle)
            assert chunk is not None, "an extent refers to an unknown chunk"
            code = self._parts.erasure_policies[claim.path].code
            category = self._category(chunk, claim, code)
            self._usage[claim.path][category] += chunk.length
            if category != "pending_size" or chunk.group is not None:
                continue  # `_examine` handles the members of groups
            if code not in options.placeable or handle in options.rewritten():
                continue
            if any(server.availability.is_live for server in options.server_set.members_of(chunk.servers)):
                yield _Chunk(handle, chunk.length, code)

    def _count_unplanned_as_small(self, leftovers: Iterable[_Chunk], jobs: Iterable[Job]) -> None:
        """Correct the usage for the chunks that no job takes, which would otherwise be pending forever."""
        planned = {handle for job in jobs for group in job.groups for handle in group.data}
        for chunk in leftovers:
            if chunk.handle not in planned:
                usage = self._usage[self._claims[chunk.handle].path]
                usage["pending_size"] -= chunk.length
                usage["small_size"] += chunk.length

    def _category(self, chunk: ChunkView, claim: Claim, code: Code) -> str:
        """Return the field of `ErasureUsage` in which a chunk counts. Only pending chunks are converted to `code`."""
        is_too_long = chunk.length > CHUNK_LENGTH_MAX - DESCRIPTION_SIZE_MAX  # its parity is longer by up to that much
        if is_too_long or not code.covers(chunk.replication):
            return "excluded_size"
        if chunk.group is not None:
            return "coded_size" if chunk.group.code == code else "pending_size"
        saves_space = chunk.replication * code.data_count > code.width
        is_due = claim.is_due or (self._options.is_space_short and saves_space)
        if not is_due:
            return "young_size"
        if chunk.is_inline or chunk.length < self._options.size_min:
            return "small_size"
        return "pending_size"

    # --- existing groups

    def _units_of_groups(self) -> list[_Unit]:
        """Examine every group, and return a unit for each that can be replaced now."""
        units = []
        for group in self._parts.chunks.groups:
            unit = self._examine(group)
            if unit is not None:
                units.append(unit)
        return sorted(units, key=self._merge_order)

    def _examine(self, group: Group) -> _Unit | None:
        """Plan the expansions of a group. If it is stale or sparse and can be replaced now, return its unit."""
        members = self._parts.chunks.member_views(group)
        used = {handle: chunk for handle, chunk in members.items() if chunk.replication}
        if not used:
            return None  # dfs.master.healing.group_repair drops it
        wanted_codes = {handle: self._wanted_code(handle, chunk, group) for handle, chunk in used.items()}
        self._plan_expansions(group, wanted_codes)

        has_deleted_member = len(used) < len(group.data)
        if has_deleted_member and group.released_ms > self._options.released_by_ms:
            self._plan.is_waiting = True
            return None

        must_free_space = has_deleted_member and self._options.is_space_short
        staying: list[_Chunk] = []
        for handle, chunk in used.items():
            code = wanted_codes[handle]
            if code is not None:
                staying.append(_Chunk(handle, chunk.length, code))
            elif self._can_leave(chunk):
                continue  # it has expanded, and joins no new group
            elif must_free_space and group.code.covers(chunk.replication):
                # Its replicas need the space that the group holds, so it stays coded for now.
                staying.append(_Chunk(handle, chunk.length, group.code))
            else:
                return None  # the group stays until this member has expanded

        is_stale = len(staying) < len(group.data) or any(chunk.code != group.code for chunk in staying)
        if (is_stale or _is_sparse(staying)) and self._is_replaceable(group, is_stale=is_stale):
            return _Unit(staying, group, is_stale)
        return None

    def _plan_expansions(self, group: Group, wanted_codes: Mapping[ChunkHandle, Code | None]) -> None:
        """Start the expansion of the used members that want no code, and cancel that of the others."""
        for handle, member in zip(group.members, self._parts.chunks.members(group), strict=True):
            if handle not in wanted_codes:
                continue
            should_expand = wanted_codes[handle] is None
            if should_expand and not member.is_expanding:
                self._plan.expanded.append(handle)
            elif member.is_expanding and not should_expand:
                self._plan.retained.append(handle)

    def _merge_order(self, unit: _Unit) -> tuple[int, list[ServerId]]:
        """Sort the emptiest groups first, and those of one copyset together, which spares copies of their members."""
        assert unit.group is not None, "the unit is a replicated chunk"
        return len(unit.chunks), sorted([member.home for member in self._parts.chunks.members(unit.group)])

    def _wanted_code(self, handle: ChunkHandle, chunk: ChunkView, group: Group) -> Code | None:
        """Return the code that a member should have, or None for replication."""
        policies = self._parts.erasure_policies
        if not policies or handle in self._unclaimed:
            return None
        claim = self._claims.get(handle)
        code = self._code_of_trashed(chunk, group) if claim is None else policies[claim.path].code
        if code.covers(chunk.replication) and code not in self._options.placeable:
            code = group.code  # it keeps its code until a group with the new one can be placed
        return code if code.covers(chunk.replication) else None

    def _code_of_trashed(self, chunk: ChunkView, group: Group) -> Code:
        """Return the code for a trashed member, to which no policy applies.

        It keeps its code while any policy has that code. Otherwise it takes the smallest code of a policy that suits
        it, because the obsolete one could need more servers than the cluster still has.
        """
        codes = [code for code in self._policy_codes if code.covers(chunk.replication)]
        return group.code if group.code in codes else min(codes, default=group.code)

    def _can_leave(self, chunk: ChunkView) -> bool:
        return can_leave(chunk.servers, replicas_to_leave(self._parts, chunk), self._options.server_set)

    def _is_replaceable(self, group: Group, *, is_stale: bool) -> bool:
        """Return whether the health of a group allows its replacement.

        A group that needs repair usually waits for it. The exception is a stale group that is still readable. Its
        repair needs a free server, and may never happen if the remaining servers can hold only a narrower group, so it
        is replaced without waiting. It does wait for `deferred` members, whose home may return or can move to an
        existing replica.
        """
        health = GroupHealth(group.code, self._parts.chunks.slots(group), self._options.server_set)
        if health.is_placed:  # every member has a home that it can keep
            return True
        return is_stale and not health.deferred and health.data_losses().servers != UNREADABLE


# --- grouping by length


def _length_class(length: int) -> int:
    """Return a number that chunks of similar length share. The parity of a group is as long as its longest member."""
    return round(math.log(length, LENGTH_RATIO))


def _longest(chunks: Iterable[_Chunk]) -> int:
    return max([chunk.length for chunk in chunks])


def _size(chunks: Iterable[_Chunk]) -> int:
    return sum([chunk.length for chunk in chunks])


def _parity_size(chunks: Sequence[_Chunk]) -> int:
    """Return the size of the parity of a group of these chunks. For one chunk, that equals its other replicas."""
    return chunks[0].code.parity_count * _longest(chunks)


def _is_sparse(chunks: Sequence[_Chunk]) -> bool:
    data_count = chunks[0].code.data_count
    return len(chunks) < data_count or _size(chunks) < FILL_MIN * data_count * _longest(chunks)


def _planned(chunks: Sequence[_Chunk]) -> PlannedGroup:
    return PlannedGroup(chunks[0].code, tuple([chunk.handle for chunk in chunks]))


def _full_groups(chunks: Iterable[_Chunk]) -> tuple[list[Job], list[_Chunk]]:
    """Group neighbours of similar length, which tend to be deleted together. Also return the remaining chunks."""
    jobs: list[Job] = []
    filling: defaultdict[tuple[Code, int], list[_Chunk]] = defaultdict(list)  # by code and length class
    for chunk in chunks:
        key = (chunk.code, _length_class(chunk.length))
        filling[key].append(chunk)
        if len(filling[key]) == chunk.code.data_count:
            group = filling.pop(key)
            if len(jobs) < PLAN_JOBS_MAX:
                jobs.append(Job(groups=(_planned(group),)))
    leftovers = [chunk for group in filling.values() for chunk in group]
    return jobs, leftovers


def _batches(units: Iterable[_Unit], code: Code, group_count: int) -> Iterator[list[_Unit]]:
    """Yield units of similar length whose chunks fill about `group_count` groups. The last batch may be empty."""
    batch: list[_Unit] = []
    chunk_count = 0
    size = 0
    for unit in sorted(units, key=lambda unit: _length_class(_longest(unit.chunks)), reverse=True):
        batch.append(unit)
        chunk_count += len(unit.chunks)
        size += _size(unit.chunks)
        fullness = max(chunk_count / (code.data_count * group_count), size / JOB_SIZE_MAX)
        has_only_full_groups = chunk_count % code.data_count == 0
        if (fullness >= 1 and has_only_full_groups) or fullness >= 2:
            yield batch
            batch = []
            chunk_count = 0
            size = 0
    yield batch


def _jobs(batches: Iterable[Sequence[_Unit]]) -> Iterator[Job]:
    """Regroup the chunks of each batch by length, and yield a job for it if that is necessary or saves enough space."""
    for batch in batches:
        chunks = [chunk for unit in batch for chunk in unit.chunks]
        new_groups = {frozenset(group): group for group in _grouped_by_length(chunks)}
        changed_units = []
        for unit in batch:
            members = frozenset(unit.chunks)
            if not unit.is_stale and members in new_groups:
                del new_groups[members]  # it comes out as it went in, so it is left alone
            else:
                changed_units.append(unit)

        # Both sizes are of parity. The surplus replicas of a replicated chunk count as its parity.
        written_size = sum([_parity_size(group) for group in new_groups.values()])
        saved_size = sum([_parity_size(unit.chunks) for unit in changed_units if unit.chunks]) - written_size
        is_necessary = any(unit.is_stale for unit in changed_units)
        if is_necessary or 0 < written_size <= WRITTEN_PER_SAVED * saved_size:
            yield Job(
                groups=tuple([_planned(group) for group in new_groups.values()]),
                replaced=tuple([unit.group.id for unit in changed_units if unit.group is not None]),
            )


def _grouped_by_length(chunks: Iterable[_Chunk]) -> Iterator[list[_Chunk]]:
    """Yield groups of chunks with the same code, from the longest chunks down. The last of each code may be short."""
    by_code: defaultdict[Code, list[_Chunk]] = defaultdict(list)
    for chunk in sorted(chunks, key=lambda chunk: _length_class(chunk.length), reverse=True):
        by_code[chunk.code].append(chunk)
    for code, same_code in by_code.items():
        for start in range(0, len(same_code), code.data_count):
            yield same_code[start : start + code.data_count]
