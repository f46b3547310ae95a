"""The leader's compactor: it schedules surveys, runs their jobs at a limited rate, and serves runs on request.

The survey's child may need as much memory as the master. In return, there is no index from chunks to files, so
compaction takes no memory between passes. A run on request ignores `compaction_rate`, `compaction = no` and holds.

On a full cluster, only dead bytes are reclaimed, and the new chunks may use half of `disk_reserve`. A chunk whose live
bytes exceed that space cannot be freed.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from dfs import paths
from dfs.errors import DfsError, InvalidArgument, NotADirectory, NotEnoughServers, Overloaded, ReadOnly
from dfs.master.children import Child
from dfs.master.compaction.copies import CopiedFiles
from dfs.master.compaction.coverage import Coverage, coverage_fingerprint, member_size_min
from dfs.master.compaction.mover import Mover, Unreadable
from dfs.master.compaction.plan import Job, Options, Planner
from dfs.master.compaction.survey import Survey
from dfs.master.component import Component
from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.host import Host
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import ANY, WRITE, on_path, on_root
from dfs.master.state.queries.files import regular_file
from dfs.master.state.queries.space import space_status
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.messages import CompactionStatus, SpaceUsage
from dfs.net.parts import SpaceStatus
from dfs.net.security.caller import NODE, Caller
from dfs.rules.ids import ID_SIZE, ChunkHandle
from dfs.runtime.log import get_logger

WORKER: Final = "dfs.client.workers.compaction"
SURVEY_DUTY: Final = 0.05  # largest share of one CPU that background surveys use
SURVEY_TIMEOUT_S: Final = 3600.0
QUICK_SURVEY_S: Final = 2.0  # `df` waits this long for current figures
POLL_S: Final = 1.0  # longest wait of a `Compact` request
ABANDONED_AFTER_S: Final = 60.0  # a run on request stops if its client has not polled for this long
RUNS_MAX: Final = 64  # runs on request; a finished one is kept while there is room, in case its reply was lost
PASSES_MAX: Final = 16  # of one run on request
UNREADABLE_S: Final = 600.0  # how long a chunk that could not be read is left alone
UNREADABLE_MAX: Final = 10_000
SALVAGE_RETRY_S: Final = 30.0  # a salvage that found no servers is repeated this often, even if the state is unchanged
FULL_SIZE_MIN: Final = 256 * 1024  # a full cluster uses chunks of a quarter of the disk reserve, but at least this

type Select = Callable[[Planner], list[Job]]

log = get_logger(__name__)


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """The first frame from the forked child. One frame for each job follows."""

    usage: SpaceUsage
    size: int
    chunk_count: int
    is_partial: bool
    cpu_s: float


@dataclass(slots=True)
class Run:
    """The progress of a background pass, or of a run on request, which has a `polled_s`."""

    polled_s: float | None = None
    size: int = 0
    chunk_count: int = 0
    file_count: int = 0
    conflict_count: int = 0
    moved: set[int] = field(default_factory=set)  # inodes, until the run ends
    skipped: set[int] = field(default_factory=set)
    task: asyncio.Task[DfsError | None] | None = None
    caller: Caller = NODE
    blocked: str = ""  # why a salvage found no servers


class Compactor:
    """One pass runs at a time. A run on request interrupts a background pass. Not thread-safe."""

    name = "compaction"

    def __init__(
        self, state: MasterState, leadership: Leadership, mover: Mover, trust: TrustAssessor, host: Host
    ) -> None:
        self._state, self._leadership, self._mover, self._trust, self._host = state, leadership, mover, trust, host
        self._config, self._clock = leadership.config, leadership.clock
        self.interval_s = self._config.compaction_interval_s
        self._lock = asyncio.Lock()
        self._runs: dict[bytes, Run] = {}
        self._unreadable: dict[ChunkHandle, float] = {}
        self._is_in_pass = False
        self._usage: SpaceUsage | None = None
        self._surveyed: object = None  # `_fingerprint` at the last survey
        self._settled: object = None  # the same, at the last background pass that found nothing to do
        self._surveyed_s = self._survey_duration_s = self._due_s = 0.0
        self._is_surveying = False
        self._left_size = self._copied_size = self._chunk_count = 0
        self._error = ""  # of the last background pass
        self._retry_s = math.inf  # when to repeat a blocked salvage

    def component(self) -> Component:
        return Component(handlers={m.Compact: self.compact, m.SurveySpace: self.survey_space}, tasks=[self])

    # --- status

    def status(self, space: SpaceStatus) -> CompactionStatus:
        mode = "running" if self._left_size else "idle" if self._config.compaction else "off"
        age_s = -1.0 if self._usage is None else self._clock.monotonic() - self._surveyed_s
        is_stale = self._surveyed != self._fingerprint(space)
        totals = self._left_size, self._copied_size, self._chunk_count, self._state.parts.chunks.pages.extent_count
        return CompactionStatus(mode, self._usage, age_s, is_stale, *totals, self._error)

    def _fingerprint(self, space: SpaceStatus | None = None) -> object:
        """Return a value that changes whenever the result of a survey may."""
        space, parts = space or space_status(self._state.parts, None), self._state.parts
        names = space.inode_count, space.trash_count, space.snapshot_count, space.unlinked_count
        return parts.namespace.next_id, names, space.chunk_count, space.chunk_stored_size

    # --- requests

    @request(m.SurveySpace, paths={}, rights=on_root(ANY), is_audited=False, is_counted=False)
    async def survey_space(self, _message: m.SurveySpace, context: RequestContext) -> m.Message:
        if not context.caller.is_node:  # a key does not see the result, so it must not cause the work
            return m.Done()
        await self._leadership.barrier(context.deadline)
        if (
            self._survey_duration_s < QUICK_SURVEY_S
            and not self._is_surveying
            and self._surveyed != self._fingerprint()
        ):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(QUICK_SURVEY_S, context.deadline.remaining_s() / 2)):
                    await self._survey(lambda _planner: [])
        return m.Done()

    @request(
        m.Compact,
        paths={"path": follow(on_deleted=True)},
        rights=on_path(WRITE, node_only_flag="is_repack"),
        is_audited=True,
        is_counted=False,
    )
    async def compact(self, message: m.Compact, context: RequestContext) -> m.Message:
        await self._leadership.barrier(context.deadline)
        run = self._runs.get(message.run) or self._start(message, context.caller)
        if run.caller != context.caller:
            raise InvalidArgument("the ID of this compaction run is already in use")
        assert run.task is not None
        run.polled_s = self._clock.monotonic()
        await asyncio.wait([run.task], timeout=min(POLL_S, context.deadline.remaining_s() / 2))
        if run.task.done() and (error := run.task.result()) is not None:
            self._runs.pop(message.run, None)  # a retry starts again
            raise error
        return m.CompactReply(run.task.done(), run.file_count, run.size, run.chunk_count, run.conflict_count)

    def _start(self, message: m.Compact, caller: Caller) -> Run:
        if len(message.run) != ID_SIZE:
            raise InvalidArgument(f"the ID of a compaction run must have {ID_SIZE} bytes, got {len(message.run)}")
        waiting = [run for run in self._runs.values() if not _is_done(run)]
        if len(waiting) >= RUNS_MAX:
            raise Overloaded(f"{RUNS_MAX} compaction runs are waiting; try again later")
        if not caller.is_node and sum(run.caller == caller for run in waiting) >= RUNS_MAX // 4:
            raise Overloaded(f"this access key has {RUNS_MAX // 4} compaction runs, its limit; try again later")
        self._select(message, caller)  # report an invalid path at once
        if len(self._runs) >= RUNS_MAX:
            del self._runs[next(key for key, run in self._runs.items() if _is_done(run))]
        run = self._runs[message.run] = Run(self._clock.monotonic(), caller=caller)
        run.task = asyncio.create_task(self._run_on_request(message, run))
        return run

    def _select(self, message: m.Compact, caller: Caller) -> Select | None:
        """Return what to plan for a request, or None if there is clearly nothing to do."""
        path = authorize_caller(self._state.parts, message, caller).path
        if message.is_repack:
            tree = self._state.parts.find(path)
            if isinstance(tree, File):
                raise NotADirectory(f"{paths.shown(path)} is a file")
            return lambda planner: planner.repack(tree)
        file = regular_file(self._state.parts, path)
        if self._state.parts.namespace.split_snapshot(path) is not None:
            raise ReadOnly(f"{paths.shown(path)} is in a snapshot and is read-only; compact the live file instead")
        return None if len(file.extents) in (0, ID_SIZE) else lambda planner: planner.compact(file)

    def _is_abandoned(self, run: Run) -> bool:
        return run.polled_s is not None and self._clock.monotonic() - run.polled_s > ABANDONED_AFTER_S

    async def _run_on_request(self, message: m.Compact, run: Run) -> DfsError | None:
        try:
            async with self._lock:
                for _ in range(PASSES_MAX):
                    select = None if self._is_abandoned(run) else self._select(message, run.caller)
                    if select is None or not await self._pass(select, run):
                        break
        except DfsError as error:
            return error
        finally:
            run.file_count, run.conflict_count = len(run.moved), len(run.skipped - run.moved)
            run.moved, run.skipped = set(), set()
        return None

    # --- passes

    async def run_once(self) -> None:
        """Run a background pass if the state has changed and the surveys' duty cycle allows it."""
        state, now_s = self._state, self._clock.monotonic()
        if state.parts.is_blocked or not len(state.parts.chunks) or self._lock.locked():
            return
        if not self._trust.current().is_settled:
            return  # the chunks of a newer state are not deleted, so every copy would only use more space
        self._unreadable = {handle: until_s for handle, until_s in self._unreadable.items() if until_s > now_s}
        files = self._fingerprint(), coverage_fingerprint(state.parts, self._clock.wall_ms())
        seen = files, self._mover.live_servers(), self._mover.is_full(), len(self._unreadable)
        damaged = self._mover.partly_lost()
        if now_s < self._due_s or ((seen, damaged) == self._settled and now_s < self._retry_s):
            return
        run, self._settled = Run(), None
        try:
            async with self._lock:
                is_left = await self._pass(self._plan_background, run)
        except DfsError as error:
            if self._leadership.is_leader:
                self._error = error.message
            raise
        self._settled = None if is_left or run.size or run.chunk_count else (seen, damaged)
        if run.blocked or not (is_left and self._has_requests()):  # an interrupted pass may not have tried the salvage
            self._record_salvage(run.blocked)

    def _record_salvage(self, blocked: str) -> None:
        """Report why a salvage found no servers, and schedule its retry. With "", clear both."""
        error = blocked and f"the readable blocks of a damaged chunk cannot be saved: {blocked}"
        if blocked and error != self._error:
            log.warning("salvage_blocked", reason=blocked)
        self._error = error
        self._retry_s = self._clock.monotonic() + SALVAGE_RETRY_S if blocked else math.inf

    def _plan_background(self, planner: Planner) -> list[Job]:
        """Saving data is repair, so it goes first, and does not depend on the `compaction` setting."""
        jobs = planner.salvage()
        return jobs + planner.everything(self._config.compaction_min_gain) if self._config.compaction else jobs

    async def _pass(self, select: Select, run: Run) -> bool:
        """Survey, plan and run the jobs; return whether work was left for another pass."""
        copied = CopiedFiles(self._state)
        self._state.on_share, self._is_in_pass = copied.record, True
        count, size = self._chunk_count, self._copied_size
        try:
            summary, jobs = await self._survey(select, is_background=run.polled_s is None)
            self._left_size = summary.size
            run.chunk_count += summary.chunk_count if jobs else 0
            is_complete = True
            if jobs:
                async with self._host.start_worker(self._leadership, WORKER) as worker:
                    is_complete = await self._run_jobs(worker, jobs, run, copied)
        finally:
            self._state.on_share, self._is_in_pass, self._left_size = None, False, 0
            if self._chunk_count > count:
                log.info("compacted", chunks=self._chunk_count - count, size=self._copied_size - size)
        return summary.is_partial or not is_complete

    def chunks_to_rewrite(self) -> set[ChunkHandle]:
        """Return the chunks that a background pass would copy now. This surveys the state, so call it in a child."""
        if not self._config.compaction:
            return set()
        planner = Planner(Survey(self._state.parts), self._options())
        return {source.handle for job in planner.everything(self._config.compaction_min_gain) for source in job.sources}

    def _options(self) -> Options:
        config, is_full, live = self._config, self._mover.is_full(), self._mover.live_servers()
        size_max = (
            min(config.chunk_size, max(FULL_SIZE_MIN, config.disk_reserve // 4)) if is_full else config.chunk_size
        )
        return Options(size_max, live, self._unreadable, is_full, member_size_min(config.chunk_size))

    async def _survey(self, select: Select, *, is_background: bool = False) -> tuple[Summary, list[bytes]]:
        """Survey the state and plan in a forked child. Return the summary and the encoded jobs."""
        options, parts = self._options(), self._state.parts

        def produce() -> Iterator[bytes]:
            small = Coverage(parts, self._clock.wall_ms()).small_chunks(options.pack_size_min) if is_background else {}
            survey = Survey(parts, small, self._mover.partly_lost())
            planner = Planner(survey, options)
            jobs = select(planner)
            size = sum([job.size for job in jobs])
            summary = Summary(survey.usage, size, planner.chunk_count, planner.is_partial, time.process_time())
            yield msgspec.msgpack.encode(summary)
            yield from map(msgspec.msgpack.encode, jobs)

        fingerprint, began_s, frames = self._fingerprint(), self._clock.monotonic(), []
        self._is_surveying = True
        try:
            async with self._host.fork_state(self._leadership, produce) as fork, asyncio.timeout(SURVEY_TIMEOUT_S):
                while (frame := await fork.receive()) is not None:
                    frames.append(frame)
        finally:
            self._is_surveying, self._survey_duration_s = False, self._clock.monotonic() - began_s
        summary = msgspec.msgpack.decode(frames[0], type=Summary)
        self._survey_duration_s = summary.cpu_s
        if self._is_in_pass:
            self._due_s = began_s + summary.cpu_s / SURVEY_DUTY
        self._usage, self._surveyed, self._surveyed_s = summary.usage, fingerprint, began_s
        return summary, frames[1:]

    async def _run_jobs(self, worker: Child, jobs: list[bytes], run: Run, copied: CopiedFiles) -> bool:
        """Return whether all jobs were run."""
        is_background, is_complete = run.polled_s is None, True
        for encoded in jobs:
            if self._is_abandoned(run) or (
                is_background and (self._has_requests() or not self._trust.current().is_settled)
            ):
                return False
            job, began_s = msgspec.msgpack.decode(encoded, type=Job), self._clock.monotonic()
            if copied.affects(job):
                is_complete = False
                continue
            try:
                size, changed = await self._mover.run(worker, job, partial(copied.affects, job))
            except Unreadable as failure:
                if not is_background:
                    raise failure.error from None
                log.warning("compaction_skips_chunk", handle=failure.handle, reason=failure.error.message)
                if len(self._unreadable) < UNREADABLE_MAX:
                    self._unreadable[failure.handle] = began_s + UNREADABLE_S
                is_complete = False
                continue
            except NotEnoughServers as error:
                if not job.is_salvage:
                    raise
                run.blocked = error.message  # the other jobs may free the space
                continue
            if not changed and copied.affects(job):
                is_complete = False
                continue
            run.size += size
            run.skipped.update(holder.inode for batch in job.batches for holder in batch if not holder.snapshot_path)
            run.moved.update(holder.inode for holder in changed if not holder.snapshot_path)
            self._left_size, self._copied_size = self._left_size - job.size, self._copied_size + size
            self._chunk_count += bool(changed)
            if is_background and self._config.compaction_rate and not job.is_salvage:
                await self._pause(began_s + size / self._config.compaction_rate)
        return is_complete

    async def _pause(self, until_s: float) -> None:
        while (left_s := until_s - self._clock.monotonic()) > 0 and not self._has_requests():
            self._leadership.require()
            await asyncio.sleep(min(left_s, POLL_S))

    def _has_requests(self) -> bool:
        return not all(map(_is_done, self._runs.values()))


def _is_done(run: Run) -> bool:
    return run.task is None or run.task.done()
