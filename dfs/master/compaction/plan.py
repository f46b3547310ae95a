"""Decide what to rewrite. Pure; it runs in a forked child of the leader, after the survey.

A *rewrite* is a list of chunk ranges that are worth copying. A *job* is one new chunk: the ranges that it is made of,
and the files to repoint.

The constants below determine the write amplification. A chunk is rewritten once a fifth of it is dead. Under uniformly
random 4 KiB writes, the removed extents count too, and a region qualifies when 17% of it has been overwritten. Each
replica then writes about 6.3 bytes for each byte of the application, and the file has at most one extent for each
13 KiB, whatever its size. Once the masters hold half of their limit of extents, more is rewritten to save memory.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from operator import itemgetter
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from dfs.master.compaction.coverage import MEMBER_SIZE_MIN
from dfs.master.compaction.survey import Area, Range, Survey, Use, covered, union
from dfs.master.state.content import extent_tree, extents
from dfs.master.state.content.extents import HOLE, Packable
from dfs.master.state.file_extents import EXTENTS_TOTAL_MAX, extents_in
from dfs.master.state.handlers.relocation import WORK_MAX, ChunkRange, SurveyedHolder
from dfs.master.state.tree.namespace import files_below
from dfs.master.state.tree.nodes import File, Node
from dfs.rules.grouping import filled
from dfs.rules.ids import ChunkHandle, ServerId

COPIED_PER_RECLAIMED: Final = 4  # a chunk is rewritten when that copies at most this many bytes per reclaimed byte
EXTENT_WEIGHT: Final = 1024  # removing an extent is worth as much as reclaiming this many bytes
CROWDED_EXTENT_WEIGHT: Final = 1024 * 1024  # the same, when the masters hold half of `EXTENTS_TOTAL_MAX`
GAP_MAX: Final = 256 * 1024  # overwritten bytes between two extents of a chunk that are copied to join the two
RUN_MIN: Final = 64  # appended extents that are merged at a time
RUN_GROWTH_MIN: Final = 4  # a merged run is at least this many times as long as its longest extent
DEAD_SIZE_MIN: Final = 64 * 1024  # per chunk, in a run on request
PACK_SIZE: Final = 8 * 1024 * 1024  # of the chunks into which small ones are packed for erasure coding
SOURCES_MAX: Final = 1024  # ranges in one new chunk
PLAN_JOBS_MAX: Final = 2048
PLAN_SOURCES_MAX: Final = 250_000
COMMAND_WORK: Final = WORK_MAX // 16  # planned per command, which leaves room for the writes until it is applied
RANGE_WORK: Final = 8  # replacing a range of a file costs as much as examining this many extents


@dataclass(frozen=True, slots=True)
class Options:
    """`size_max` limits new chunks. The chunks in `unreadable`, and those on no server in `live`, are left alone."""

    size_max: int
    live: frozenset[ServerId]
    unreadable: Container[ChunkHandle] = ()
    is_full: bool = False  # the cluster is full, so only dead bytes count
    pack_size_min: int = MEMBER_SIZE_MIN


class Job(msgspec.Struct, frozen=True, array_like=True):
    """A new chunk, and the files to repoint to it, in one batch for each command."""

    sources: tuple[ChunkRange, ...]
    batches: tuple[tuple[SurveyedHolder, ...], ...]
    is_salvage: bool = False  # the sources are partly lost, and only their readable blocks are copied

    @property
    def size(self) -> int:
        return sum([source.length for source in self.sources])


class Rewrite(NamedTuple):
    """Ranges to copy, in their new order. `benefit` is in bytes. A `is_merge` gets chunks of its own."""

    sources: Sequence[Packable]
    benefit: int
    is_merge: bool = False


class Planner:
    """Turns a survey into jobs. No byte is copied twice, so what files share stays shared."""

    def __init__(self, survey: Survey, options: Options) -> None:
        self._survey, self._chunks, self._options = survey, survey.chunks, options
        is_crowded = self._chunks.pages.extent_count > EXTENTS_TOTAL_MAX // 2
        self._extent_weight = 0 if options.is_full else CROWDED_EXTENT_WEIGHT if is_crowded else EXTENT_WEIGHT
        self._taken: dict[ChunkHandle, list[Range]] = defaultdict(list)
        self._uses = lru_cache(SOURCES_MAX)(survey.uses)
        self._is_contended = lru_cache(SOURCES_MAX)(self._find_contention)
        self.chunk_count = 0  # chunks selected for rewriting
        self.is_partial = False  # a limit cut the plan or a merge short, so another pass has more to do

    # --- what to copy

    def everything(self, benefit_min: int) -> list[Job]:
        """Plan a background pass, unless all of it is worth less than `benefit_min` bytes."""
        survey = self._survey
        rewrites = self._reclaim(survey.handles(), 0)
        for number, file in enumerate(survey.files if self._extent_weight else ()):
            if extents.count(file.extents) >= RUN_MIN and survey.area_of(number) is Area.LIVE:
                rewrites += self._appended_runs(number, file)
        is_worth = sum([rewrite.benefit for rewrite in rewrites]) >= benefit_min
        return self._jobs([*(rewrites if is_worth else ()), *self._small_packs()])

    def salvage(self) -> list[Job]:
        """Plan to move the readable bytes of each partly lost chunk, so that it keeps only the lost ones."""
        rewrites = [
            Rewrite(self._used_ranges(handle), 0, is_merge=True)
            for handle in sorted(self._survey.damaged)
            if handle not in self._options.unreadable
        ]
        return [replace(job, is_salvage=True) for job in self._jobs(rewrites)]

    def _used_ranges(self, handle: ChunkHandle) -> list[Packable]:
        used = union([(use.offset, use.offset + use.length) for use in self._uses(handle)])
        return [(handle, start, stop - start) for start, stop in used]

    def repack(self, tree: Node) -> list[Job]:
        """Plan to reclaim the dead bytes of the chunks that the files of a tree use."""
        return self._jobs(self._reclaim_below(tree))

    def compact(self, file: File) -> list[Job]:
        """Plan to merge every run of a file's small extents, and to reclaim the dead bytes of its chunks."""
        rewrites, size_max = [], self._options.size_max
        run: list[Packable] = []
        size = 0
        for extent in (*(extent for _, extent in extents_in(self._chunks, file)), (HOLE, 0, 0)):
            handle, _, length = extent
            is_small = handle != HOLE and length <= size_max // 2 and self._is_readable(handle)
            if not is_small or size + length > size_max:
                if len(run) > 1 and _is_disjoint(run):
                    rewrites.append(Rewrite(run, 0, is_merge=True))
                    self.is_partial |= len(run) > SOURCES_MAX
                run, size = [], 0
            if is_small:
                run.append(extent)
                size += length
        return self._jobs(rewrites + self._reclaim_below(file))

    def _reclaim_below(self, tree: Node) -> list[Rewrite]:
        dead = self._survey.dead_sizes
        used = (extent.handle for file in files_below(tree) for _, extent in extents_in(self._chunks, file))
        return self._reclaim(dict.fromkeys(handle for handle in used if handle in dead), DEAD_SIZE_MIN)

    def _reclaim(self, handles: Iterable[ChunkHandle], dead_min: int) -> list[Rewrite]:
        """Return the rewrites of the chunks that are worth it, those that yield most for each copied byte first."""
        dead = self._survey.dead_sizes
        rewrites = (self._chunk_rewrite(handle) for handle in handles if dead.get(handle, 0) >= dead_min)
        found = [rewrite for rewrite in rewrites if rewrite is not None]
        self.chunk_count += len(found)
        # The ratio is rounded so that neighbours in a file, which are equally worn, stay in order.
        return sorted(found, key=lambda rewrite: _size(rewrite.sources) // rewrite.benefit)

    def _chunk_rewrite(self, handle: ChunkHandle) -> Rewrite | None:
        """Return the rewrite of a chunk's live bytes, with the overwrites between them if that pays off."""
        dead, uses = self._survey.dead_sizes.get(handle, 0), self._survey.uses(handle)
        chunk = self._chunks.view(handle)
        if (not dead and len(uses) == 1) or chunk is None or not self._is_readable(handle):
            return None
        live = chunk.length - dead
        if (dead + 2 * len(uses) * self._extent_weight) * COPIED_PER_RECLAIMED < live:
            return None
        uses.sort(key=lambda use: (self._survey.files_of(use)[0], use.file_offset))
        own: list[Packable] = [(handle, use.offset, use.length) for use in uses]
        if (joined := self._joined(handle, uses, dead, live)) is not None:
            return Rewrite([*joined.sources, *own], joined.benefit)
        return Rewrite(own, dead) if dead * COPIED_PER_RECLAIMED >= live else None

    def _joined(self, handle: ChunkHandle, uses: Sequence[Use], dead: int, live: int) -> Rewrite | None:
        """Return the spans of a chunk's first file from each of its extents in the chunk to the next."""
        survey = self._survey
        number = survey.files_of(uses[0])[0]
        places = [(use.file_offset, use.file_offset + use.length) for use in uses if survey.files_of(use)[0] == number]
        if len(places) < 2 or survey.area_of(number) is not Area.LIVE or not self._extent_weight:
            return None
        file = survey.files[number]
        spans = [(start, stop - GAP_MAX) for start, stop in union([(start, stop + GAP_MAX) for start, stop in places])]
        span_size = sum([stop - start for start, stop in spans])
        copied = live + span_size - sum([stop - start for start, stop in places])
        removed_max = sum([self._count(file, *span) - 1 for span in spans])
        if (dead + removed_max * self._extent_weight) * COPIED_PER_RECLAIMED < copied or self._is_contended(handle):
            return None
        sources: list[Packable] = []
        removed = 0
        for span in spans:
            follows = False
            for _, extent in extents_in(self._chunks, file, *span):
                is_movable = extent.handle == handle or self._is_movable(extent.handle)
                if is_movable:
                    sources.append(extent)
                removed += follows and is_movable
                follows = is_movable
        benefit = dead + removed * self._extent_weight
        copied = live + _size([source for source in sources if source[0] != handle])
        return Rewrite(sources, benefit) if removed and benefit * COPIED_PER_RECLAIMED >= copied else None

    def _appended_runs(self, number: int, file: File) -> Iterator[Rewrite]:
        """Yield the long runs of small extents whose chunks the file uses entirely, as appends produce them."""

        @lru_cache(SOURCES_MAX)
        def is_appended(handle: ChunkHandle) -> bool:
            if handle in self._survey.dead_sizes or not self._is_movable(handle):
                return False
            chunk, own = (
                self._chunks.view(handle),
                [u for u in self._uses(handle) if number in self._survey.files_of(u)],
            )
            return chunk is not None and covered(own) == chunk.length

        size_max = self._options.size_max
        run: list[Packable] = []
        for extent in (*(extent for _, extent in extents_in(self._chunks, file)), (HOLE, 0, 0)):
            if extent[2] <= size_max // RUN_MIN and is_appended(extent[0]):
                run.append(extent)
            elif run:
                for tier in _size_tiers(run):
                    yield Rewrite(tier, len(tier) * self._extent_weight, is_merge=True)
                run = []

    def _small_packs(self) -> Iterator[Rewrite]:
        """Yield packs of the small chunks under erasure policies, in file order and in sizes that fill whole groups."""
        size_min, size_max = self._options.pack_size_min, self._options.size_max
        pools: dict[tuple[str, int], list[Packable]] = defaultdict(list)
        for handle, path in self._survey.small.items() if size_max >= 2 * size_min else ():
            if (chunk := self._chunks.view(handle)) is not None and self._is_readable(handle):
                pools[path, chunk.replication] += self._used_ranges(handle)
        for (path, _), sources in pools.items():
            width, total = self._survey.parts.erasure_policies[path].code.data_count, _size(sources)
            count = width * -(-total // (width * min(PACK_SIZE, size_max - size_min)))
            for pack in filled(sources, itemgetter(2), max(size_min, total // count), SOURCES_MAX):
                if _size(pack) >= size_min or len(pack) == SOURCES_MAX:
                    yield Rewrite(pack, 0, is_merge=True)

    def _is_movable(self, handle: ChunkHandle) -> bool:
        return handle != HOLE and self._is_readable(handle) and not self._is_contended(handle)

    def _is_readable(self, handle: ChunkHandle) -> bool:
        chunk = self._chunks.view(handle)
        if chunk is None or handle in self._options.unreadable:
            return False
        return chunk.is_inline or not self._options.live.isdisjoint(chunk.servers)

    def _find_contention(self, handle: ChunkHandle) -> bool:
        """Whether live files arrange the bytes of a chunk differently. Merging for one would fragment the other."""
        survey = self._survey
        uses = {use[:3]: use for use in self._uses(handle) if survey.area_of(survey.files_of(use)[0]) is Area.LIVE}
        return len(uses) > 1 and sum([length for _, length, _ in uses]) > covered(uses.values())

    def _count(self, file: File, start: int, stop: int) -> int:
        """Return the number of extents in a non-empty range of a file."""
        root = self._chunks.pages.root(file.extents, file.size)
        return extent_tree.position_of(root, stop - 1) + 1 - extent_tree.position_of(root, start)

    # --- how to copy it

    def _jobs(self, rewrites: Iterable[Rewrite]) -> list[Job]:
        jobs: list[Job] = []
        count = 0
        for sources in self._packed(rewrites):
            if len(jobs) == PLAN_JOBS_MAX or count >= PLAN_SOURCES_MAX:
                self.is_partial = True
                break
            jobs.append(Job(tuple(sources), tuple(self._batches(sources))))
            count += len(sources)
        return jobs

    def _packed(self, rewrites: Iterable[Rewrite]) -> Iterator[list[ChunkRange]]:
        """Yield the ranges of each new chunk. Different replication factors are not mixed."""
        packs: dict[int, _Pack] = defaultdict(lambda: _Pack(self._options.size_max))
        for rewrite in rewrites:
            sources = [piece for source in rewrite.sources for piece in self._take(*source)]
            if not sources:
                continue
            views = (self._chunks.view(handle) for handle in {source.handle for source in sources})
            replication = max([view.replication for view in views if view is not None])
            pack = _Pack(self._options.size_max) if rewrite.is_merge else packs[replication]
            full = [] if pack.has_room(sources) else pack.flush()
            full += pack.add(sources) + (pack.flush() if rewrite.is_merge else [])
            yield from full
        yield from (chunk for pack in packs.values() for chunk in pack.flush())

    def _take(self, handle: ChunkHandle, offset: int, length: int) -> list[ChunkRange]:
        """Claim and return the parts of a range that no earlier rewrite has claimed."""
        taken, end, free = self._taken[handle], offset + length, []
        first = last = bisect_right(taken, offset, key=lambda found: found[1])
        position = offset
        while last < len(taken) and taken[last][0] < end:
            if taken[last][0] > position:
                free.append(ChunkRange(handle, position, taken[last][0] - position))
            position, last = taken[last][1], last + 1
        if position < end:
            free.append(ChunkRange(handle, position, end - position))
        taken[first:last] = [(min(offset, taken[first][0]) if last > first else offset, max(end, position))]
        return free

    def _batches(self, sources: Sequence[ChunkRange]) -> Iterator[tuple[SurveyedHolder, ...]]:
        """Yield every file that uses the ranges, live files first, in batches that one command can handle."""
        batch: list[SurveyedHolder] = []
        work = 0
        for number, places in sorted(self._places(sources).items()):
            file, path = self._survey.files[number], self._survey.snapshot_paths.get(number, "")
            ranges: list[Range] = []
            work += file.link_count
            for start, stop, count in self._spans(file, places):
                if work + count > COMMAND_WORK and (batch or ranges):
                    yield (
                        *batch,
                        *([SurveyedHolder(file.inode, path, file.ctime_us, tuple(ranges))] if ranges else []),
                    )
                    batch, ranges, work = [], [], file.link_count
                ranges.append((start, stop))
                work += RANGE_WORK + count
            batch.append(SurveyedHolder(file.inode, path, file.ctime_us, tuple(ranges)))
        yield tuple(batch)

    def _places(self, sources: Sequence[ChunkRange]) -> dict[int, list[Range]]:
        """Return, for each file that uses the ranges, the file offsets at which it does."""
        by_chunk: dict[ChunkHandle, list[Range]] = defaultdict(list)
        for source in sources:
            by_chunk[source.handle].append((source.offset, source.offset + source.length))
        places: dict[int, list[Range]] = defaultdict(list)
        for handle, ranges in by_chunk.items():
            ranges.sort()
            stops = [stop for _, stop in ranges]
            for use in self._uses(handle):
                index, end, shift = (
                    bisect_right(stops, use.offset),
                    use.offset + use.length,
                    use.file_offset - use.offset,
                )
                while index < len(ranges) and ranges[index][0] < end:
                    place = max(ranges[index][0], use.offset) + shift, min(stops[index], end) + shift
                    for number in self._survey.files_of(use):
                        places[number].append(place)
                    index += 1
        return places

    def _spans(self, file: File, places: list[Range]) -> Iterator[tuple[int, int, int]]:
        """Join nearby places in a file into (start, stop, number of extents)."""
        places.sort()
        (start, stop), count = places[0], 1
        for next_start, next_stop in places[1:]:
            between = self._count(file, stop, next_start) if next_start > stop else 0
            if between > RANGE_WORK or count >= COMMAND_WORK:
                yield start, stop, count
                start, count, between = next_start, 0, 0
            stop, count = next_stop, count + 1 + between
        yield start, stop, count


class _Pack:
    """The ranges of the new chunk that is being filled. Methods return the chunks that they complete."""

    def __init__(self, size_max: int) -> None:
        self._size_max, self._size = size_max, 0
        self._sources: list[ChunkRange] = []

    def has_room(self, sources: Sequence[ChunkRange]) -> bool:
        size = self._size + sum([source.length for source in sources])
        return size <= self._size_max and len(self._sources) + len(sources) <= SOURCES_MAX

    def add(self, sources: Iterable[ChunkRange]) -> list[list[ChunkRange]]:
        full = []
        for source in sources:
            offset, end = source.offset, source.offset + source.length
            while offset < end:
                length = min(end - offset, self._size_max)
                if self._size + length > self._size_max or len(self._sources) == SOURCES_MAX:
                    full += self.flush()
                self._sources.append(ChunkRange(source.handle, offset, length))
                self._size, offset = self._size + length, offset + length
        return full

    def flush(self) -> list[list[ChunkRange]]:
        sources, self._sources, self._size = self._sources, [], 0
        return [sources] if sources else []


def _size(sources: Iterable[Packable]) -> int:
    return sum([length for _, _, length in sources])


def _is_disjoint(sources: Iterable[Packable]) -> bool:
    """Whether no byte occurs twice. A file that repeats its own bytes cannot be merged without duplicating them."""
    ordered = sorted(sources)
    return all(a[0] != b[0] or a[1] + a[2] <= b[1] for a, b in pairwise(ordered))


def _size_tiers(run: Sequence[Packable]) -> Iterator[Sequence[Packable]]:
    """Yield the parts of a run that are worth merging. A byte is thus copied O(log file size) times."""
    if len(run) < RUN_MIN:
        return
    limit = _size(run) // RUN_GROWTH_MIN
    large = [index for index, (_, _, length) in enumerate(run) if length > limit]
    if not large:
        yield run
        return
    for before, after in zip([-1, *large], [*large, len(run)], strict=True):
        yield from _size_tiers(run[before + 1 : after])
