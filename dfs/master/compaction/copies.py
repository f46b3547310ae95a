"""The files that were copied during a pass. Its plan does not repoint the copies, so it would duplicate their data."""

from collections.abc import Iterable
from typing import Final

from dfs.errors import DfsError
from dfs.master.compaction.plan import Job
from dfs.master.raft_state import MasterState
from dfs.master.state.tree.namespace import files_below
from dfs.master.state.tree.nodes import count_nodes

NODES_MAX: Final = 100_000  # files and directories examined during one pass; with more, the pass ends


class CopiedFiles:
    """Identifies files by inode, which they keep in snapshots and when they are renamed or deleted."""

    def __init__(self, state: MasterState) -> None:
        self._state = state
        self._inodes: set[int] = set()
        self._nodes_left = NODES_MAX
        if (restore := state.parts.restore) is not None:  # its remaining steps follow the survey
            self.record([restore.source])

    def record(self, paths: Iterable[str]) -> None:
        """Add the files at and below the sources of a command that is about to be applied."""
        for path in paths:
            try:
                node = self._state.parts.find(path)
            except DfsError:
                continue  # the command fails too
            self._nodes_left -= count_nodes(node)
            if self._nodes_left < 0:
                return
            self._inodes.update(file.inode for file in files_below(node))

    def affects(self, job: Job) -> bool:
        """Whether a file of the job may have been copied."""
        return self._nodes_left < 0 or any(holder.inode in self._inodes for batch in job.batches for holder in batch)
