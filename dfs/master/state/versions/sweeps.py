"""Apply the rule to each file of a directory that a command has moved, copied or deleted as a whole.

The command itself stays O(depth). A *sweep* then visits the files in bounded steps, which the leader proposes.
Requests for its paths wait until it ends, so the command is atomic for a directory of any size.

Sweeps take turns. Those that share a path reach it in the order of their commands.
"""

from collections import deque
from itertools import islice
from typing import Final

import msgspec

from dfs.errors import RESTORING, Overloaded
from dfs.master.state.content import extents
from dfs.master.state.table import UNCHANGED, Table
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.file_walk import entries_after
from dfs.master.state.tree.namespace import Namespace
from dfs.master.state.tree.nodes import Directory, File
from dfs.master.state.versions.keeper import Keeper
from dfs.net.stamps import Written
from dfs.paths import is_below, join, shown

STEP_MAX = 200  # entries per step, which takes about 50 ms
_EXTENTS_PER_ENTRY: Final = 64  # referencing this many extents takes as long as one entry


class Sweep(msgspec.Struct, array_like=True, gc=False):
    """The directory `inode`, which has left `path` or arrived there. Its entries up to `after` are done."""

    inode: int
    path: str
    has_left: bool
    time_us: int
    after: str = ""

    def tree(self, namespace: Namespace) -> Directory:
        place = namespace.path_of(self.inode)
        tree = None if place is None else namespace.node_at(place)
        assert isinstance(tree, Directory), "a directory has disappeared during its sweep"
        return tree

    def paths(self, namespace: Namespace) -> tuple[str, str]:
        """Return `path` and the directory's current path, which may be in the trash."""
        return self.path, namespace.path_of(self.inode) or self.path

    def blocks(self, namespace: Namespace, *paths: str, is_shallow: bool = False) -> bool:
        """Return whether an access to one of these paths could see or disturb this sweep."""
        return any(
            is_below(path, busy) or (not is_shallow and not is_detached(busy) and is_below(busy, path))
            for busy in self.paths(namespace)
            for path in paths
        )


class SweepQueue(deque[Sweep]):
    """The unfinished sweeps, oldest first."""

    def check(self, namespace: Namespace, path: str, *, is_shallow: bool) -> None:
        """Raise `Overloaded` if a request for `path` could see or disturb a sweep, as `Restore.check` does."""
        for sweep in self:
            if sweep.blocks(namespace, path, is_shallow=is_shallow):
                text = f"the masters are recording the versions below {shown(sweep.path)}; try again in a moment"
                raise Overloaded(text, **{RESTORING: "yes"})

    def step(self, keeper: Keeper) -> None:
        """Continue the oldest sweeps."""
        budget = STEP_MAX
        while self and budget > 0:
            if (budget := _continue(keeper._replace(now_us=self[0].time_us), self[0], budget)) > 0:
                self.popleft()

    def index_for(self, namespace: Namespace, turn: int) -> int:
        """Return the position of the sweep whose turn it is, or of an older sweep that blocks it."""
        sweeps, index = list(self), turn % len(self)
        for earlier in reversed(range(index)):
            if sweeps[earlier].blocks(namespace, *sweeps[index].paths(namespace)):
                index = earlier
        return index

    def take_turn(self, keeper: Keeper, turn: int, limit: int) -> None:
        """Visit up to `limit` entries of one sweep."""
        sweep = self[index := self.index_for(keeper.namespace, turn)]
        if _continue(keeper._replace(now_us=sweep.time_us), sweep, min(limit, STEP_MAX)) > 0:
            del self[index]

    def check_invariants(self) -> None:
        assert all(sweep.inode > 0 and not is_detached(sweep.path) for sweep in self), "a sweep has no live path"


def _continue(keeper: Keeper, sweep: Sweep, budget: int) -> int:
    """Visit the next entries, and return the budget that is left. It is positive only if the sweep has ended."""
    for relative, node in list(islice(entries_after(sweep.tree(keeper.namespace), sweep.after), budget)):
        path, sweep.after, budget = join(sweep.path, relative), relative, budget - 1
        if isinstance(node, File):
            budget -= node.link_count - 1 + extents.weight(node.extents) // _EXTENTS_PER_ENTRY
            if sweep.has_left:
                keeper.displace(path, node)
                keeper.record_absence(path)
            else:
                keeper.stamp(path, Written.WHOLE, [sweep.path])
        if not node.attributes.is_regular:
            if sweep.has_left:
                has_files = isinstance(node, Directory) and node.file_count > 0  # they get their versions after it
                keeper.timelines.record_departure(path, node.attributes, has_files=has_files)
            else:
                keeper.timelines.record_arrival(path)
        if budget <= 0:
            break
    return budget


class SweepRows(msgspec.Struct, frozen=True, array_like=True, tag=232):
    rows: list[Sweep]  # absent before LEVEL_VERSIONS


SWEEPS: Final = Table[SweepQueue, Sweep](
    piece=SweepRows,
    export_name="version_sweep",
    export_fields={},
    rows=lambda sweeps: ((32 + len(sweep.path) + len(sweep.after), sweep) for sweep in sweeps),
    restore=SweepQueue.append,
    check_invariants=SweepQueue.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # a directory in or above a sweep cannot be renamed
)
