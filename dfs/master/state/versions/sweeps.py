"""Apply the rule to each file of a directory that a command has moved, copied or deleted as a whole.

The command itself stays O(depth). A *sweep* then visits the entries in bounded steps, which the leader proposes.

The command appears atomic, because a request waits until the sweep has visited the names that the request touches. The
leader has those names visited *ahead* of their turn, and the sweep then skips them, whatever they have become. Only a
request for the directory as a whole, or for a tree that contains it, waits for the end. Before
`LEVEL_CONCURRENT_SWEEPS`, all requests for its paths do.

Sweeps take turns. Those that share a name reach it in the order of their commands.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import accumulate, islice
from typing import Final

import msgspec

from dfs.errors import RESTORING, Overloaded
from dfs.master.state.content import extents
from dfs.master.state.table import UNCHANGED, Table
from dfs.master.state.tree import budget
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.file_walk import entries_after
from dfs.master.state.tree.namespace import Namespace
from dfs.master.state.tree.nodes import Directory, File, Node, node_below
from dfs.master.state.versions.bulk import BulkKeeper
from dfs.master.state.versions.keeper import Keeper
from dfs.net.stamps import Written
from dfs.paths import PATH_SIZE_MAX, is_below, shown

STEP_MAX = 200  # entries per step, which takes 15 to 50 ms
WANTED_MAX: Final = 10_000  # paths that wait for a visit; the others are noted when their requests are repeated
_EXTENTS_PER_ENTRY: Final = 64  # referencing this many extents takes as long as one entry
_CHANGES_PER_ENTRY: Final = 5  # a visit takes as long as this many changes of `budget.work_at`
_PATH_SIZE_MAX: Final = PATH_SIZE_MAX + 512  # room for the suffix of a version; longer paths are not validated yet
_ENDED: Final = "/"  # the cursor of a name whose whole tree is done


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

    def paths(self, namespace: Namespace) -> list[str]:
        """Return `path` and the directory's current path, which may be in the trash."""
        return list(dict.fromkeys((self.path, namespace.path_of(self.inode) or self.path)))


class SweepQueue(deque[Sweep]):
    """The unfinished sweeps, oldest first."""

    def __init__(self) -> None:
        super().__init__()
        self.is_concurrent = False  # True from LEVEL_CONCURRENT_SWEEPS on
        # By `inode` and `has_left` of a sweep: the names that were visited ahead, each with the cursor of its own tree.
        self.ahead: dict[tuple[int, bool], dict[str, str]] = {}
        self.wanted: dict[tuple[str, bool], None] = {}  # what requests wait for, with `is_shallow`; not replicated

    # --- requests

    def check(self, namespace: Namespace, paths: Iterable[str], *, is_shallow: bool = False) -> None:
        """Raise `Overloaded` if a request for these paths could see or disturb a sweep, as `Restore.check` does."""
        if self and (sweep := self.want(namespace, paths, is_shallow=is_shallow)) is not None:
            text = f"the masters are recording the versions below {shown(sweep.path)}; try again in a moment"
            raise Overloaded(text, **{RESTORING: "yes"})

    def want(self, namespace: Namespace, paths: Iterable[str], *, is_shallow: bool = False) -> Sweep | None:
        """Note the paths that the leader should have visited next. Return the oldest sweep that blocks any of them."""
        oldest, paths = None, list(paths)
        for sweep in self:
            for path, relative in self.blocked(sweep, namespace, paths, is_shallow=is_shallow):
                oldest = oldest or sweep
                if relative and len(self.wanted) < WANTED_MAX:
                    self.wanted[path, is_shallow] = None
        return oldest

    def take_wanted(self) -> tuple[tuple[str, ...], bool] | None:
        """Remove and return the oldest wanted paths, as many as one step can visit, and their `is_shallow`."""
        if not self.wanted:
            return None
        _, is_shallow = next(iter(self.wanted))
        paths = tuple(islice((path for path, it in self.wanted if it == is_shallow), STEP_MAX))
        for path in paths:
            del self.wanted[path, is_shallow]
        return paths, is_shallow

    def blocked(
        self, sweep: Sweep, namespace: Namespace, paths: Iterable[str], *, is_shallow: bool = False
    ) -> Iterator[tuple[str, str]]:
        """Yield the paths that must wait for a sweep, each with its name in the sweep, or "" if it awaits the end."""
        tops = sweep.paths(namespace)
        for path in paths:
            for top in tops:
                if is_below(path, top):
                    if not self.is_concurrent or len(path.encode()) > _PATH_SIZE_MAX:
                        yield path, ""
                    elif not self.is_done(sweep, relative := path[len(top) + 1 :], is_shallow=is_shallow):
                        yield path, relative
                elif not is_shallow and not is_detached(top) and is_below(top, path):
                    yield path, ""

    def is_done(self, sweep: Sweep, relative: str, *, is_shallow: bool) -> bool:
        """Whether a sweep has passed a name and, unless `is_shallow`, all possible names below it."""
        names, ahead = _names(relative), self.ahead.get((sweep.inode, sweep.has_left), {})
        ancestry = (*_ancestry(relative.rpartition("/")[0]), relative) if ahead and relative else ()
        for depth, cursor in enumerate((sweep.after, *map(ahead.get, ancestry))):
            if cursor or (cursor is not None and depth == len(names)):
                rest, passed = names[depth:], cursor.split("/")
                if cursor == _ENDED or (rest <= passed and (is_shallow or rest != passed[: len(rest)])):
                    return True
        return False

    # --- steps

    def begin(self, keeper: Keeper, sweeps: Iterable[Sweep]) -> None:
        """Add the sweeps of a command, and do their first step."""
        first = len(self)
        self.extend(sweeps)
        self.step(keeper, first)

    def step(self, keeper: Keeper, index: int = 0) -> None:
        """Continue the sweeps from a position on, in order."""
        limit = STEP_MAX
        while index < len(self) and limit > 0:
            limit = self._continue(keeper, index, limit)

    def index_for(self, namespace: Namespace, turn: int) -> int:
        """Return the position of the sweep whose turn it is, or of an older sweep that blocks it."""
        sweeps, index = list(self), turn % len(self)
        for earlier in reversed(range(index)):
            if any(self.blocked(sweeps[earlier], namespace, sweeps[index].paths(namespace))):
                index = earlier
        return index

    def take_turn(self, keeper: Keeper, turn: int, limit: int) -> None:
        """Visit up to `limit` entries of one sweep."""
        self._continue(keeper, self.index_for(keeper.namespace, turn), min(limit, STEP_MAX))

    def _continue(self, keeper: Keeper, index: int, limit: int) -> int:
        """Visit the next entries, and return what is left of `limit`. It is positive only if the sweep has ended."""
        sweep = self[index]
        visitor = _Visitor(self, sweep, keeper, limit)
        if (cursor := visitor.walk("", visitor.tree, sweep.after)) == _ENDED:
            del self[index]
            self.ahead.pop((sweep.inode, sweep.has_left), None)
            self.wanted = self.wanted if self else {}
        else:
            sweep.after = cursor
        return visitor.left

    def visit_ahead(self, keeper: Keeper, paths: Iterable[str], limit: int, *, is_shallow: bool) -> None:
        """Visit up to `limit` entries for which requests for these paths wait."""
        limit, paths = min(limit, STEP_MAX), list(paths)
        for sweep in self:
            visitor = _Visitor(self, sweep, keeper, limit)
            for _, relative in self.blocked(sweep, keeper.namespace, paths, is_shallow=is_shallow):
                if relative:
                    visitor.visit_ahead(relative, is_shallow=is_shallow)
                if visitor.left <= 0:
                    return  # a later sweep must not overtake this one
            limit = visitor.left

    def check_invariants(self) -> None:
        assert all(sweep.inode > 0 and not is_detached(sweep.path) for sweep in self), "a sweep has no live path"
        assert self.ahead.keys() <= {(it.inode, it.has_left) for it in self}, "names are ahead of no sweep"


def _names(relative: str) -> list[str]:
    return relative.split("/") if relative else []


@lru_cache(maxsize=16)  # the names of a page share their ancestors
def _ancestry(relative: str) -> tuple[str, ...]:
    """Return the relative path of each ancestor, and then that of the name itself."""
    return tuple(accumulate(_names(relative), lambda above, name: f"{above}/{name}"))


class _Visitor:
    """The work of one sweep in one command. `left` is the number of entries that it may still visit."""

    def __init__(self, queue: SweepQueue, sweep: Sweep, keeper: Keeper, left: int) -> None:
        self._queue, self._sweep, self._keeper = queue, sweep, keeper._replace(now_us=sweep.time_us)
        self._bulk: BulkKeeper | None = None
        self.tree, self.left = sweep.tree(keeper.namespace), left

    def walk(self, prefix: str, directory: Directory, after: str) -> str:
        """Visit the entries of a directory that follow a cursor, and return the new cursor."""
        queue, sweep = self._queue, self._sweep
        may_skip = (sweep.inode, sweep.has_left) in queue.ahead
        for relative, node in list(islice(entries_after(directory, after), self.left)):
            self._spend(prefix + relative, node)
            if not (may_skip and queue.is_done(sweep, prefix + relative, is_shallow=True)):
                self._visit(prefix + relative, node)
            if self.left <= 0:
                return relative
        return _ENDED

    def visit_ahead(self, relative: str, *, is_shallow: bool) -> None:
        """Visit a name after its ancestors and, unless `is_shallow`, then its tree. The name need not exist."""
        queue, sweep = self._queue, self._sweep
        ahead, ancestry = queue.ahead.setdefault((sweep.inode, sweep.has_left), {}), _ancestry(relative)
        first = bisect_left(ancestry, True, key=lambda it: not queue.is_done(sweep, it, is_shallow=True))
        for name in ancestry[first:]:
            self._spend(name, node := self._node(name))
            if node is not None:
                self._visit(name, node)
            ahead[name] = "" if isinstance(node, Directory) else _ENDED
            if self.left <= 0 or ahead[name] == _ENDED:
                return
        if not is_shallow:
            node, after = self._node(relative), ahead.get(relative, "")
            ahead[relative] = self.walk(f"{relative}/", node, after) if isinstance(node, Directory) else _ENDED

    def _node(self, relative: str) -> Node | None:
        return node_below(self._sweep.tree(self._keeper.namespace), _names(relative))

    def _spend(self, relative: str, node: Node | None) -> None:
        self.left -= 1
        if isinstance(node, File):
            self.left -= node.link_count - 1 + extents.weight(node.extents) // _EXTENTS_PER_ENTRY
        if self._queue.is_concurrent:
            work = _CHANGES_PER_ENTRY * budget.work_at(f"{self._sweep.path}/{relative}", node)
            self.left -= work * STEP_MAX // budget.WORK_MAX

    def _visit(self, relative: str, node: Node) -> None:
        sweep, keeper = self._sweep, self._keeper
        directory, _, name = (path := f"{sweep.path}/{relative}").rpartition("/")
        if isinstance(node, File):
            if self._bulk is None or self._bulk.path != directory:
                self._bulk = BulkKeeper(keeper, directory)
            if self._bulk.accepts(path, node):
                return self._bulk.record_departure(name, node) if sweep.has_left else self._bulk.record_arrival(name)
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
        return None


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


class AheadRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A name that a sweep has visited ahead of its turn. Its tree is done up to `after`; "/" is the end."""

    inode: int
    has_left: bool
    name: str
    after: str


class AheadRows(msgspec.Struct, frozen=True, array_like=True, tag=280):
    rows: list[AheadRow]  # absent before LEVEL_CONCURRENT_SWEEPS


def _ahead_rows(sweeps: SweepQueue) -> Iterator[tuple[int, AheadRow]]:
    for (inode, has_left), ahead in sweeps.ahead.items():
        yield from ((16 + len(it) + len(after), AheadRow(inode, has_left, it, after)) for it, after in ahead.items())


SWEPT_AHEAD: Final = Table[SweepQueue, AheadRow](
    piece=AheadRows,
    export_name="swept_ahead",
    export_fields={},
    rows=_ahead_rows,
    restore=lambda sweeps, row: sweeps.ahead.setdefault((row.inode, row.has_left), {}).update({row.name: row.after}),
    check_invariants=SweepQueue.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
