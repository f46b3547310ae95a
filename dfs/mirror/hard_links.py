"""Plan the files that have hard links at the source, so that their names share one file at the target too. Pure.

The planner collects the names of each such file while it walks the tree. Afterwards, each file takes three decisions:

1. Are these all the names that matter? A comparison with the *base*, the snapshot that both clusters have, shows only
   the names that have changed. If it may have missed one, the pull must compare the whole tree afterwards.
2. Can a file of the target be kept? It must have the wanted content, and must not stand for another file of the source.
   If there is none, the file is written under its first name. That too can call for a comparison of the whole tree.
3. Which names need a `LINK`? Those that do not lead to the kept or written file, and those whose *stamps* differ. These
   are the extended attributes `STAMP_XATTR` and `PAST_XATTR`, which identify a version in a versioned directory
   (dfs.net.stamps). Each name has its own, and a `LINK` sets them.

A name is *matching* if the target already has the wanted content and attributes there, apart from the stamps.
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
        self.needs_full_comparison = False  # only a plan without a base can find all names of some file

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
            # Suppose that `a` and `b` are one file, and that an interrupted pull has set new stamps on `a`. Only `a`
            # then differs from the base. The write gives it a new file, to which only a full comparison can link `b`.
            if len(names) < source_file.link_count and any(map(_may_be_restamped, matching)):
                self.needs_full_comparison = True
            yield cheapest_write(names, self._base_name)
            file_path = names[0].path
            correct_paths = {file_path}

        for name in names:
            if name.path not in correct_paths:
                yield _link(name, file_path, source_file)

    def _may_have_missed_names(self, source_file: FileStatus, names: Sequence[FileName]) -> bool:
        """Return whether a file may have other names that the comparison with the base did not show.

        If the file has changed since the base, the comparison shows every name that it has in the mirrored directory.
        The rest of its link count is then due to names outside, which do not matter. But an unchanged file shows only
        under its new names: for example, those in a directory that was moved in. In doubt, the result is True, which
        costs only time.
        """
        if not self._base_name or len(names) >= source_file.link_count:
            return False
        if any(name.has_base_inode for name in names):
            return False  # this name is not new, so the comparison shows it because the file itself has changed
        if self._is_base_partial:
            return True  # the names that the base lacks show even if the file is unchanged
        return source_file.ctime_us <= self._base_us  # the file may be unchanged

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


def _may_be_restamped(name: FileName) -> bool:
    """Return whether an interrupted pull may have set the stamps of a matching name, and left its other links alone."""
    return name.has_base_inode and _target_file(name).link_count > 1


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
