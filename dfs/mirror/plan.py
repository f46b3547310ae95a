"""Plan the changes that make a mirror equal to a snapshot of its source. Pure.

Both sides are compared with a *base*, a snapshot that they have in common, and only names that differ from it on either
side are examined. Without a common snapshot the base is empty. One algorithm thus serves the first pull, later ones,
resumption and the reversal of local changes.

The caller (dfs.mirror.attempt) takes three phases in order: it calls `find_renames`, applies `move_directories`, and
then applies the steps of a `Planner`, which compares each moved directory with its old place in the base. Rename
detection only saves work: a directory can be compared with any directory of the base, with a correct result.

An earlier pull may have omitted entries (dfs.mirror.omissions). At these *lacking* paths, the target's base is no copy
of the source's, so they are compared without a base.
"""

import heapq
from collections import defaultdict
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, groupby
from typing import NamedTuple

from dfs.client.diff.trees import Differ, Located, child, is_directory, with_renames
from dfs.mirror.donors import FileName, cheapest_write
from dfs.mirror.entries import attributes_of, is_same_file
from dfs.mirror.hard_links import HardLinks
from dfs.mirror.steps import Edit, Step, put_directory, remove_tree
from dfs.net import messages as m


def prefixes(path: str) -> Iterator[str]:
    """Yield the directories above a relative path, without the root, and then the path."""
    return accumulate(path.split("/"), "{}/{}".format)


def find_renames(source: Differ, lacking: Collection[str] = ()) -> dict[str, Located]:
    """Return the source's renames as {new path: entry in the base}, except for entries at or below `lacking` paths."""
    renames: dict[str, Located] = {}
    for old, new, is_renamed in with_renames(source, prefers_names=False):
        if not is_renamed or old is None or new is None:
            continue
        if not any(prefix in lacking for prefix in prefixes(old.path)):
            renames[new.path] = old
    return renames


def move_directories(renames: Mapping[str, Located], base_name: str, staging: str, serial: int) -> Iterator[Step]:
    """Yield the steps that repeat the renames of directories.

    Renames can form a cycle, as when two directories swap names, so all are first moved into the directory `staging`.
    `serial` keeps their temporary names apart from those that an interrupted pull has left there.
    """
    new_paths = sorted(path for path, old in renames.items() if is_directory(old.entry))
    if not new_paths:
        return
    staged_paths = {path: f"{staging}/{serial}-{number}" for number, path in enumerate(new_paths)}
    yield put_directory(staging)
    for path in new_paths:
        in_base = f"{base_name}/{renames[path].path}"  # the masters move the live directory with the same inode
        yield Edit(m.PulledChange(m.PullAction.SET_ASIDE, staged_paths[path], donor=in_base))
    for path in new_paths:
        yield Edit(m.PulledChange(m.PullAction.PLACE, path, source=staged_paths[path]))


class _Directory(NamedTuple):
    """A directory whose entries remain to be compared."""

    path: str
    base_path: str | None  # the directory of the base that it is compared with; None stands for an empty one
    exists_at_target: bool  # before the plan


class _Change(NamedTuple):
    """A name that differs from the base on one side or both. On a side without a difference, it is as in the base."""

    name: str
    in_base: m.DiffEntry | None
    at_source: m.Difference | None
    at_target: m.Difference | None

    @property
    def wanted(self) -> m.DiffEntry | None:
        return self.in_base if self.at_source is None else self.at_source.new

    @property
    def present(self) -> m.DiffEntry | None:
        return self.in_base if self.at_target is None else self.at_target.new


@dataclass(kw_only=True)
class Planner:
    """Walks the changed directories breadth first, and yields the steps for each name that differs.

    The steps may be applied while they are planned: none changes a name that the planner has yet to read.

    A `Differ` takes a list of directory pairs, each (path in the base, path now), where None is an empty directory. It
    yields the names that differ, sorted by `pair`, which is an index into that list, and then by name.
    """

    source: Differ  # compares the base with the wanted snapshot
    target: Differ  # compares the base with the target's current state
    staging: str  # the name of the pull's own directory, which is left alone
    base_name: str = ""  # at the target; "" if there is no base
    base_us: int = 0  # a file of the source with a later ctime has changed since the base; for `HardLinks`
    renames: Mapping[str, Located] = field(default_factory=dict)  # from `find_renames`
    damaged: Container[str] = ()  # paths whose present content must not be used
    lacking: Collection[str] = ()  # paths at which the target's base is no copy of the source's

    def __post_init__(self) -> None:
        self._next_level: list[_Directory] = []  # the subdirectories found so far in the level that is being compared
        self._hard_links = HardLinks(base_name=self.base_name, base_us=self.base_us, is_base_partial=bool(self.lacking))

    @property
    def needs_full_comparison(self) -> bool:
        """Whether a plan without a base must follow, to find all hard links of a file. Valid after the last step."""
        return self._hard_links.needs_full_comparison

    def steps(self) -> Iterator[Step]:
        toward_lacking = _names_toward(self.lacking)
        root = _Directory(path="", base_path="" if self.base_name else None, exists_at_target=True)
        self._next_level = [root]
        while self._next_level:
            level = self._next_level
            self._next_level = []
            yield from self._compare_level(level, toward_lacking)
        yield from self._hard_links.steps()

    # --- the walk

    def _compare_level(self, level: Sequence[_Directory], toward_lacking: Mapping[str, set[str]]) -> Iterator[Step]:
        """Yield the steps for the entries of some directories, and add their subdirectories to the next level.

        A lacking path must be reached even if neither side has changed it. If `a/b/c` is lacking, `unvisited` starts
        with `a` for the root, `b` for `a`, and `c` for `a/b`. The main loop enters `a` and `b` if they have changed,
        and `_visit_lacking` does so otherwise. `c` is always left to `_visit_lacking`.
        """
        unvisited = {
            directory: set(toward_lacking[directory.base_path])
            for directory in level
            if directory.base_path is not None and directory.base_path in toward_lacking
        }
        for directory, change in self._changes(level):
            if self._is_lacking(directory, change.name):
                continue  # it stays in `unvisited`, for `_visit_lacking`
            if directory in unvisited:
                unvisited[directory].discard(change.name)
            yield from self._reconcile(directory, change)
        for directory, names in unvisited.items():
            yield from self._visit_lacking(directory, names)

    def _is_lacking(self, directory: _Directory, name: str) -> bool:
        return directory.base_path is not None and child(directory.base_path, name) in self.lacking

    def _visit_lacking(self, parent: _Directory, names: set[str]) -> Iterator[Step]:
        """Compare those of the names that are lacking without a base. Enter the others, which lead to lacking paths."""
        lacking_names = {name for name in names if self._is_lacking(parent, name)}
        for name in sorted(names - lacking_names - {self.staging}):
            subdirectory = _Directory(child(parent.path, name), child(parent.base_path, name), exists_at_target=True)
            self._next_level.append(subdirectory)
        if not lacking_names:
            return
        for _, change in self._changes([parent._replace(base_path=None)]):
            if change.name in lacking_names:
                yield from self._reconcile(parent, change)  # it has no `in_base`, so the parent's base is not used

    def _changes(self, directories: Sequence[_Directory]) -> Iterator[tuple[_Directory, _Change]]:
        """Compare some directories with the base on both sides, and merge the differences by name."""
        source_pairs = [(base_path, path) for path, base_path, _ in directories]
        target_pairs = [(base_path, path if exists else None) for path, base_path, exists in directories]
        at_source = (("source", difference) for difference in self.source(source_pairs))
        at_target = (("target", difference) for difference in self.target(target_pairs) if _is_mirrored(difference))
        merged = heapq.merge(at_source, at_target, key=_directory_and_name)
        for (directory_index, name), group in groupby(merged, key=_directory_and_name):
            by_side = dict(group)
            either = by_side.get("source") or by_side["target"]
            change = _Change(name, in_base=either.old, at_source=by_side.get("source"), at_target=by_side.get("target"))
            yield directories[directory_index], change

    # --- one name

    def _reconcile(self, parent: _Directory, change: _Change) -> Iterator[Step]:
        """Yield the steps that give one name its wanted entry."""
        path = child(parent.path, change.name)
        if path == self.staging:
            return
        wanted = change.wanted
        present = change.present
        if present is not None and not _has_same_kind(present, wanted):
            yield from remove_tree(self.target, path, present.status)
            present = None
        if wanted is None:
            return

        earlier = self.renames.get(path)  # the entry's predecessor in the base
        if earlier is None and change.in_base is not None and _has_same_kind(change.in_base, wanted):
            earlier = Located(child(parent.base_path, change.name), change.in_base)

        if is_directory(wanted):
            if present is None or attributes_of(present.status) != attributes_of(wanted.status):
                yield put_directory(path, wanted.status)
            base_path = None if earlier is None else earlier.path
            self._next_level.append(_Directory(path, base_path, exists_at_target=present is not None))
        else:
            name = FileName(  # a path, with its file at the source, at the target and in the base
                path=path,
                wanted=wanted,
                present=present,
                earlier=earlier,
                is_damaged=path in self.damaged,
                has_base_inode=change.in_base is not None and change.in_base.status.inode == wanted.status.inode,
                is_changed_at_target=change.at_target is not None,
            )
            yield from self._reconcile_file(name, is_changed_at_source=change.at_source is not None)

    def _reconcile_file(self, name: FileName, *, is_changed_at_source: bool) -> Iterator[Step]:
        if name.wanted.status.link_count > 1:
            if is_changed_at_source:
                self._hard_links.add(name)  # its steps follow the walk, when the other names are known
                return
            # Only the target has changed this name, so the source's differences do not show the file's other names.
            self._hard_links.needs_full_comparison = True
        # A file with hard links at the target is stored again, even if it is current, to detach it from those. That is
        # unnecessary if the name is as in the base on both sides: its links are then those of the base, and the plan
        # has a step for each that the source has removed or replaced.
        must_detach = bool(name.present_links) and not name.is_untouched
        if must_detach or not name.is_current:
            yield cheapest_write([name], self.base_name)


def _names_toward(paths: Collection[str]) -> dict[str, set[str]]:
    """Return, for each directory above any of the paths, the names in it that lead to them."""
    names: defaultdict[str, set[str]] = defaultdict(set)
    for path in paths:
        for prefix in prefixes(path):
            parent, _, name = prefix.rpartition("/")
            names[parent].add(name)
    return dict(names)


def _directory_and_name(labelled: tuple[str, m.Difference]) -> tuple[int, str]:
    """Return the key by which a `Differ` sorts its differences."""
    _, difference = labelled
    return difference.pair, difference.name


def _is_mirrored(difference: m.Difference) -> bool:
    """Return False if a file has changed only in what a mirror does not keep, such as its link count."""
    if difference.old is None or difference.new is None or is_directory(difference.new):
        return True
    return not is_same_file(difference.old, difference.new)


def _has_same_kind(entry: m.DiffEntry, other: m.DiffEntry | None) -> bool:
    return other is not None and entry.status.kind is other.status.kind
