"""What must happen before a master's first proposals: a check of the clock, and a skip of the identifiers.

See dfs.master.state.cluster.lineage for the reason for the skip.
"""

import math
import random
from typing import Any

from dfs.errors import DfsError, NoQuorum
from dfs.master.deletion.rollback import RollbackGuard
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.cluster.lineage import IDS_PER_MS, SKIP_MAX, SKIP_MIN
from dfs.master.state.commands import AsKey, BeginTail, RecordRollback, SkipIdentifiers
from dfs.master.state.parts import TIME_MAX_MS
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL_PREVIOUS


class FirstProposals:
    """Call `precede` before each proposal. It is also the log's waiter for the skip, which never times out."""

    deadline_s = math.inf
    is_done = False

    def __init__(self, state: MasterState, leadership: Leadership, guard: RollbackGuard, rng: random.Random) -> None:
        self._state, self._leadership, self._guard, self._rng = state, leadership, guard, rng
        self._has_skipped = False  # or the skip is in the log, ahead of all later proposals

    def precede(self, command: m.Message) -> None:
        """Propose the skip if it is due. Raise `NoQuorum` while the first command would get an outdated timestamp."""
        if self._has_skipped and type(command) is not RecordRollback:  # a resumed VM snapshot keeps its processes
            return
        state = self._state
        if state.parts.incarnation_start_ms == TIME_MAX_MS and self._leadership.is_time_withheld:
            # The first timestamp separates this incarnation from the history marks and chunks of the lost one.
            raise NoQuorum(
                f"master {self._leadership.name} is comparing its clock with those of the other nodes; retry"
            )
        if state.level < LEVEL_PREVIOUS or type(command) is SkipIdentifiers:
            return  # an unconverted state cannot apply the skip, which precedes the next command instead
        if state.parts.is_untouched:
            if not isinstance(command, m.Mutation | AsKey | BeginTail):
                return
            if self._guard.are_servers_new and self._leadership.is_within(math.inf):
                self._has_skipped = True  # a new cluster, not masters that have lost their disks
                return
        floor = min(self._leadership.clock.wall_ms(), TIME_MAX_MS) * IDS_PER_MS
        self._leadership.submit(SkipIdentifiers(floor, self._rng.randint(SKIP_MIN, SKIP_MAX)), self)
        self._has_skipped = True

    def on_complete(self, _result: Any, error: DfsError | None) -> None:
        if error is not None:
            self._has_skipped = False
