"""Plan the files that have hard links at the source, so that their names share one file at the target too. Pure.

The planner collects the names of each such file while it walks the tree. A name is *matching* if the target already has
the wanted content and attributes there, apart from its *stamps*. These are the extended attributes `STAMP_XATTR` and
`PAST_XATTR`, which identify a version in a versioned directory (dfs.net.stamps). Each name has its own.

After the walk, each file gets its steps:

1. A matching file of the target is kept, unless it stands for another file of the source. If there is none, the file is
   written under its first name.
2. Each name that does not lead to that file, or whose stamps differ, gets a `LINK`, which also sets the stamps.

A plan with a *base*, the snapshot that both clusters have, sees only the names that have changed since then. If it may
have missed a name, it sets `needs_full_comparison`, and the pull follows it with a plan that compares the whole tree.
There are three such cases. In each example, `a` and `b` are one file at the source, and the plan sees only `a`:

- The file is unchanged, and `a` is new, because its directory was moved into the mirrored one. See
  `_may_have_missed_names`.
- An interrupted pull has set new stamps on `a`. Writing `a` gives it a new file, and leaves `b` with the old one. See
  `_write_may_split_file`.
- Only the target has changed `a`. The planner detects this case, and sets the flag instead of calling `add`.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from dfs.mirror.donors import FileName, cheapest_write
from dfs.mirror.entries import is_equal, stamps_of, without_stamps
from dfs.mirror.steps import Edit, Step, links_of_source
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes


class HardLinks:
    """The files with hard links of one plan. The arguments describe its base; see `dfs.mirror.plan.Planner`."""

    def __init__(self, *, base_name: str, base_us: int, is_base_partial: bool) -> None:
        self._base_name = base_name  # "" if the plan has no base, and so compares the whole tree
        self._base_us = base_us  # a file with a later ctime has changed since the base
        self._is_base_partial = is_base_partial  # the target's copy of the base lacks some entries
        self._names: defaultdict[int, list[FileName]] = defaultdict(list)  # by the source's inode
        self._claimed_inodes: set[int] = set()  # of the target; each is kept for one file of the source
        self.needs_full_comparison = False  # see the three cases in the module's docstring

    def add(self, name: FileName) -> None:
        self._names[name.wanted.status.inode].append(name)

    def steps(self) -> Iterator[Step]:
        """Yield the steps for all names that were added."""
        for names in self._names.values():
            yield from self._steps_for_file(names)

    def _steps_for_file(self, names: Sequence[FileName]) -> Iterator[Step]:
        source_file = names[0].wanted.status
        matching = [name for name in names if _matches_except_for_stamps(name)]

        if self._may_have_missed_names(source_file, names):
            self.needs_full_comparison = True
            if len(matching) == len(names):
                return  # no name needs content, so only links can be wrong, and the full comparison decides on those

        kept = self._kept_with_base(matching) if self._base_name else self._kept_without_base(matching)
        if kept:
            file_path = kept[0].path
            correct_paths = {name.path for name in kept if name.is_current}
        else:
            if _write_may_split_file(source_file, names, matching):
                self.needs_full_comparison = True
            yield cheapest_write(names, self._base_name)
            file_path = names[0].path
            correct_paths = {file_path}

        for name in names:
            if name.path not in correct_paths:
                yield _link(name, file_path, source_file)

    def _may_have_missed_names(self, source_file: FileStatus, names: Sequence[FileName]) -> bool:
        """Return whether a file may have other names in the mirrored directory. A needless True costs only time."""
        if not self._base_name or len(names) >= source_file.link_count:
            return False
        # A file that has changed since the base shows under all its names in the mirrored directory. The rest of its
        # link count is then due to names outside, which do not matter. An unchanged file shows only under new names.
        return not self._has_certainly_changed(source_file, names)

    def _has_certainly_changed(self, source_file: FileStatus, names: Sequence[FileName]) -> bool:
        """Return whether the file itself, and not only one of its paths, is known to have changed since the base."""
        if any(name.has_base_inode for name in names):
            return True  # this name is not new, so only a change of the file can have made it show
        if self._is_base_partial:
            return False  # the names that the base lacks show even if the file is unchanged
        return source_file.ctime_us > self._base_us

    def _kept_with_base(self, matching: Sequence[FileName]) -> list[FileName]:
        """Return those of the matching names that lead to the file to keep, or none."""
        if untouched := [name for name in matching if name.is_untouched]:
            return untouched
        # An interrupted pull may have stored the file under names that the base lacks. It is kept only if it has no
        # further names, because those may belong to another file of the source.
        new_names = [name for name in matching if name.earlier is None]
        if not new_names:
            return []
        candidate = _target_file(new_names[0])
        own_names = _names_of(candidate.inode, new_names)
        has_other_names = len(own_names) != candidate.link_count
        return [] if has_other_names else own_names

    def _kept_without_base(self, matching: Sequence[FileName]) -> list[FileName]:
        """Claim the first matching file that no other file has claimed, and return its names, or none."""
        for name in matching:
            inode = _target_file(name).inode
            if inode not in self._claimed_inodes:
                self._claimed_inodes.add(inode)
                return _names_of(inode, matching)
        return []


def _matches_except_for_stamps(name: FileName) -> bool:
    """Return whether the target has the wanted file at a path, apart from the stamps, which a `LINK` can set."""
    return name.intact is not None and is_equal(without_stamps(name.intact), without_stamps(name.wanted))


def _write_may_split_file(source_file: FileStatus, names: Sequence[FileName], matching: Sequence[FileName]) -> bool:
    """Return whether a rewrite of the file may leave hard links outside the plan with its old content."""
    if len(names) >= source_file.link_count:
        return False
    # A matching name that the base already had may show only because an interrupted pull has set its stamps.
    return any(name.has_base_inode and _target_file(name).link_count > 1 for name in matching)


def _target_file(name: FileName) -> FileStatus:
    assert name.present is not None, "a matching name has no file at the target"
    return name.present.status


def _names_of(target_inode: int, matching: Sequence[FileName]) -> list[FileName]:
    return [name for name in matching if _target_file(name).inode == target_inode]


def _link(name: FileName, file_path: str, source_file: FileStatus) -> Edit:
    """Return the step that makes a name a hard link to the file at `file_path`, and sets its stamps."""
    stamps = NewAttributes(xattrs=stamps_of(name.wanted))
    change = m.PulledChange(action=m.PullAction.LINK, path=name.path, source=file_path, attributes=stamps)
    # The masters update all names of two files: the one that gains this name, and the one that loses it.
    return Edit(change, links=links_of_source(source_file) + name.present_links)
