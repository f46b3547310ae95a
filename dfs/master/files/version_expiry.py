"""The leader's task that deletes the old file versions which their directories no longer keep."""

from collections import Counter, deque
from contextlib import suppress
from itertools import islice
from typing import Final

from dfs.errors import Conflict, Overloaded
from dfs.master.component import Component
from dfs.master.files.pacing import Pacer
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ExpireVersions
from dfs.master.state.tree import budget
from dfs.master.state.tree.nodes import Directory
from dfs.master.state.versions.expiry import ExpiryScan
from dfs.paths import join
from dfs.rules.work import BatchWork
from dfs.runtime.log import get_logger

STEP_MAX: Final = 200  # names and versions examined at a time; the paths of all fit in one command
STEPS_MAX: Final = 25  # per run, which then takes a few percent of the leader's time
ROOTS_MAX: Final = 500  # directories whose settings one run reads
REST_FACTOR: Final = 10  # after its scan, a directory is skipped for this many runs per run that the scan took

log = get_logger(__name__)


class VersionExpiryTask:
    """Scans the versioned directories, one step of each in turn. A new leader starts over."""

    name = "version_expiry"
    interval_s = 1.0

    def __init__(self, state: MasterState, leadership: Leadership, pacer: Pacer) -> None:
        self._state, self._leadership, self._pacer = state, leadership, pacer
        self._due: list[str] = []  # the directories that may need a scan
        self._scans: deque[ExpiryScan] = deque()
        self._rests: Counter[str] = Counter()  # by directory: the runs to skip after its scan
        self._expired: Counter[str] = Counter()  # by directory: the versions that are not logged yet

    def component(self) -> Component:
        return Component(tasks=[self])

    async def run_once(self) -> None:
        scanned = {scan.root for scan in self._scans}
        self._due = self._due or sorted(self._state.parts.versioned.keys() - scanned - self._rests.keys())
        due, self._due = self._due[:ROOTS_MAX], self._due[ROOTS_MAX:]
        self._rests -= Counter(self._rests.keys() - scanned)
        self._scans += [ExpiryScan(root) for root in due if self._expires(root)]
        self._rests.update({scan.root: REST_FACTOR for scan in self._scans if self._is_settled(scan.root)})
        left = STEPS_MAX * STEP_MAX
        while left > 0 and any(self._is_settled(scan.root) for scan in self._scans):
            async with self._pacer.step(STEP_MAX) as limit:
                left -= limit
                self._scans.rotate(-1)
                if self._is_settled(self._scans[-1].root) and not await self._step(self._scans[-1], limit):
                    self._scans.pop()
        while self._expired:
            root, count = self._expired.popitem()
            log.info("versions_expired", directory=root, count=count)

    def _is_settled(self, root: str) -> bool:
        try:
            self._state.parts.require_settled(root)
        except Overloaded:
            return False
        return True

    def _expires(self, root: str) -> bool:
        parts = self._state.parts
        return not parts.versioned.get(root, True) and parts.keeper.settings(root).expires

    async def _step(self, scan: ExpiryScan, limit: int) -> bool:
        """Examine the next versions of a directory, and return whether it may have more."""
        parts = self._state.parts
        directory = parts.keeper.node(scan.root)
        if not isinstance(directory, Directory) or not self._expires(scan.root):
            return False
        # The wall clock, because the calendar time stays in the future after a clock was wrong.
        seen, work = [], BatchWork()
        for entry in islice(scan.advance(directory, self._leadership.clock.wall_ms()), limit):
            seen.append(entry)
            work.add(join(scan.root, scan.relative), is_versioned=True)
            if work.total >= budget.WORK_MAX:
                break
        if expired := tuple(filter(None, seen)):
            command = ExpireVersions(scan.root, parts.keeper.settings(scan.root), expired)
            with suppress(Conflict, Overloaded):  # the next scan decides again
                await self._leadership.propose_or_raise(command)
                self._expired[scan.root] += len(expired)
        return len(seen) == limit or work.total >= budget.WORK_MAX
