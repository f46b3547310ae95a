"""An in-process cluster whose calendar moves only when a test says so, for restores to a time."""

import time
from itertools import islice

from dfs.master.cluster_clock import ALONE_AFTER_S
from dfs.master.state.commands import ExpireVersions
from dfs.master.state.file_extents import extents_in
from dfs.master.state.tree.file_walk import visible_after
from dfs.master.state.tree.nodes import Directory
from dfs.master.state.versions.expiry import ExpiryScan
from dfs.rules.feature_level import LEVEL
from dfs.testing.clock import FakeClock
from tests.support.in_process.cluster import MemoryCluster


class _Calendar(FakeClock):
    lead_s = 0.0

    def monotonic(self):
        return time.monotonic() + self.lead_s


class TimedCluster(MemoryCluster):
    def __init__(self, folder, level=LEVEL):
        self.clock = _Calendar(wall_ms=int(time.time()) * 1000)
        super().__init__(folder, chunk_servers=1, replication=1, clock=self.clock, level=level)
        self.clock.lead_s = ALONE_AFTER_S  # the master now trusts its clock, also after a jump

    @property
    def parts(self):
        return self.masters[0].state.parts

    def mark(self):
        """Return a time that separates all earlier changes from all later ones."""
        self.clock.advance(1)
        return self.clock.wall_ms() - 500

    def upgrade(self):
        self.run(self.masters[0].upgrade.raise_level("a test"))

    def expire(self, root, limit=None):
        """Expire what is due, as the leader's task would."""
        keeper = self.parts.keeper
        due = islice(filter(None, ExpiryScan(root).advance(keeper.node(root), self.clock.wall_ms())), limit)
        self.run(self.masters[0].leadership.propose_or_raise(ExpireVersions(root, keeper.settings(root), tuple(due))))

    def tree(self, path):
        """Return the mode of each directory, the target of each link and the extents of each file, by relative path."""
        if (top := self.parts.keeper.node(path)) is None:
            return {}
        below = visible_after(top, "") if isinstance(top, Directory) else ()
        return {"": self._described(top), **{f"/{name}": self._described(node) for name, node in below}}

    def _described(self, node):
        if not node.attributes.is_regular:
            return node.attributes.link or oct(node.attributes.mode)
        return [extent for _, extent in extents_in(self.parts.chunks, node)]
