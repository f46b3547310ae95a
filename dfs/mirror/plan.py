"""Plan the changes that make a mirror equal to a snapshot of its source. Pure.

Both sides are compared with a *base* that they have in common, and only names that differ from it on either side are
examined. Without a common snapshot the base is empty. One algorithm thus serves the first pull, later ones, resumption
and the reversal of local changes. Rename detection only saves work: any base directory gives a correct result.
"""

import heapq
from collections import defaultdict
from collections.abc import Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, groupby
from typing import NamedTuple

from msgspec.structs import replace

from dfs.client.diff.trees import Differ, Located, child, entries_below, is_directory, with_renames
from dfs.net import messages as m
from dfs.net.parts import KEPT_NUMBER, TRUSTED_XATTRS, FileStatus, NewAttributes, NewExtent, split_time
from dfs.net.stamps import HISTORY, PAST_XATTR, STAMP_XATTR

Action = m.PullAction
Links = tuple[tuple[int, int], ...]  # (file, number of names) of the files with hard links that a step changes


class Write(NamedTuple):
    """Store the source's file `entry` at `path`. `earlier` is another version of it at the source."""

    path: str
    entry: m.DiffEntry
    links: Links
    donor: str = ""  # a file of the target with the content of `earlier`, or else of `entry`; relative to `.snapshot`
    earlier: Located | None = None
    present: m.DiffEntry | None = None  # an intact file at `path` that may have some of the bytes that `donor` lacks
    is_in_base: bool = True  # otherwise `earlier` is in the wanted snapshot

    @property
    def needs_data(self) -> bool:
        return self.entry.status.extent_count > 0 and (not self.donor or self.earlier is not None)


class Edit(NamedTuple):
    """A change that needs no data."""

    change: m.PulledChange
    links: Links = ()


Step = Write | Edit


def attributes_of(status: FileStatus) -> NewAttributes:
    """Return the attributes that a mirror keeps."""
    time_us, rest_ns = split_time(status.mtime_ns)
    xattrs = status.xattrs and tuple([it for it in status.xattrs if not it[0].startswith(TRUSTED_XATTRS)])
    return NewAttributes(status.mode, status.uid, status.gid, time_us, xattrs, mtime_rest_ns=rest_ns)


def put_directory(path: str, status: FileStatus | None = None) -> Edit:
    """Without a status, only root can enter the directory."""
    return Edit(m.PulledChange(Action.DIRECTORY, path, attributes=None if status is None else attributes_of(status)))


def prefixes(path: str) -> Iterator[str]:
    """Yield the directories above a relative path, without the root, and then the path."""
    return accumulate(path.split("/"), "{}/{}".format)


def find_renames(source: Differ, lacking: Collection[str] = ()) -> dict[str, Located]:
    """Return the entry in the base for each path that the source has renamed something to, unless it is `lacking`."""
    matches = with_renames(source, prefers_names=False)
    found = {it.new.path: it.old for it in matches if it.is_renamed and it.old is not None and it.new is not None}
    return {path: old for path, old in found.items() if not any(it in lacking for it in prefixes(old.path))}


def move_directories(renames: Mapping[str, Located], base_name: str, staging: str, serial: int) -> Iterator[Step]:
    """Yield the steps that repeat the renames of directories. They pass through `staging`, because they can cycle."""
    moved = sorted(path for path, old in renames.items() if is_directory(old.entry))
    aside = {path: f"{staging}/{serial}-{number}" for number, path in enumerate(moved)}
    if moved:
        yield put_directory(staging)
    for path in moved:
        yield Edit(m.PulledChange(Action.SET_ASIDE, aside[path], donor=f"{base_name}/{renames[path].path}"))
    for path in moved:
        yield Edit(m.PulledChange(Action.PLACE, path, aside[path]))


def remove(target: Differ, path: str, status: FileStatus) -> Iterator[Step]:
    """Yield the steps that remove an entry.

    Hard links go one by one. In a removed tree they would count until it is freed, which changes the other names.
    """
    below = entries_below(target, path) if status.file_count and HISTORY not in path else ()
    linked = [(links, inner) for inner, entry in below if (links := _links(entry.status))]
    yield from (Edit(m.PulledChange(Action.REMOVE, inner), links) for links, inner in sorted(linked))
    yield Edit(m.PulledChange(Action.REMOVE, path), _links(status))


def distrust(target: Differ, damaged: Container[str]) -> Iterator[Step]:
    """Yield the steps that give damaged files a content ID of their own, so that every pull tries to replace them."""
    for path, entry in entries_below(target):
        status, content_id = entry.status, entry.content_id
        if path in damaged and status.extent_count:
            whole, donor = (NewExtent(KEPT_NUMBER, 0, status.size),), f"{m.PULL_PROGRESS}/{path}"
            change = m.PulledChange(Action.FILE, path, "", attributes_of(status), b"", 0, whole, donor, content_id)
            yield Edit(change, _links(status))


def _links(status: FileStatus) -> Links:
    return ((status.inode, status.link_count),) if status.link_count > 1 else ()


class _Directory(NamedTuple):
    path: str
    base: str | None
    exists: bool  # at the target, before the plan


class _Name(NamedTuple):
    """A name that differs from the base. On a side where it does not, the other side's base entry stands in."""

    path: str
    wanted: m.DiffEntry
    present: m.DiffEntry | None
    earlier: Located | None
    has_same_inode: bool  # at the source, as in the base
    is_untouched: bool  # the same on both sides

    @property
    def present_links(self) -> Links:
        return () if self.present is None else _links(self.present.status)


@dataclass(kw_only=True)
class Planner:
    """`source` and `target` compare the base with the wanted snapshot and with the target's current state.

    The steps may be applied while they are planned: none changes a name that the planner has yet to read.
    """

    source: Differ
    target: Differ
    staging: str  # a name that is left alone
    base_name: str = ""  # at the target; "" if there is no base
    base_us: int = 0  # no file in the source's base has a later ctime
    renames: Mapping[str, Located] = field(default_factory=dict)
    damaged: Container[str] = ()  # paths whose present content must not be used
    lacking: Collection[str] = ()  # paths at which the target's base is no copy of the source's
    may_lack_links: bool = False  # set by `steps` if only a plan without a base can find all names of a file
    _linked: defaultdict[int, list[_Name]] = field(default_factory=lambda: defaultdict(list))  # by source inode

    def steps(self) -> Iterator[Step]:
        level = [_Directory("", "" if self.base_name else None, exists=True)]
        ways: defaultdict[str | None, set[str]] = defaultdict(set)  # the names that lead to a lacking path, by parent
        for path in (it for lacking in self.lacking for it in prefixes(lacking)):
            ways[path.rpartition("/")[0]].add(path.rpartition("/")[2])
        while level:
            directories, level = level, []
            unseen = {it: set(ways[it.base]) for it in directories if it.base in ways}
            for directory, name, remote, local in self._differences(directories):
                if directory.base is None or child(directory.base, name) not in self.lacking:
                    unseen.get(directory, set()).discard(name)
                    yield from self._reconcile(directory, remote, local, level)
            for directory, rest in unseen.items():
                yield from self._revisit(directory, rest, level)
        kept: set[int] = set()
        for names in self._linked.values():
            yield from self._link(names, kept)

    def _revisit(self, parent: _Directory, names: set[str], below: list[_Directory]) -> Iterator[Step]:
        """Compare the lacking entries of a directory without a base, and enter the unchanged ones above others."""
        lacking = {name for name in names if child(parent.base, name) in self.lacking}
        above = sorted(names - lacking - {self.staging})
        below += [_Directory(child(parent.path, name), child(parent.base, name), exists=True) for name in above]
        for _, name, remote, local in self._differences([parent._replace(base=None)] if lacking else []):
            if name in lacking:
                yield from self._reconcile(parent, remote, local, below)

    def _differences(
        self, directories: Sequence[_Directory]
    ) -> Iterator[tuple[_Directory, str, m.Difference | None, m.Difference | None]]:
        remote = self.source([(it.base, it.path) for it in directories])
        local = self.target([(it.base, it.path if it.exists else None) for it in directories])
        merged = heapq.merge(
            ((it.pair, it.name, 0, it) for it in remote),
            ((it.pair, it.name, 1, it) for it in local if not _is_same_file(it.old, it.new)),
        )
        for (index, name), group in groupby(merged, key=lambda item: item[:2]):
            sides = {side: found for _, _, side, found in group}
            yield directories[index], name, sides.get(0), sides.get(1)

    def _reconcile(
        self, parent: _Directory, remote: m.Difference | None, local: m.Difference | None, below: list[_Directory]
    ) -> Iterator[Step]:
        either = remote or local
        assert either is not None, "a name differs on neither side"
        path, old = child(parent.path, either.name), either.old
        wanted, present = old if remote is None else remote.new, old if local is None else local.new
        if path == self.staging:
            return
        if present is not None and (wanted is None or present.status.kind is not wanted.status.kind):
            yield from remove(self.target, path, present.status)
            present = None
        if wanted is None:
            return
        earlier = self.renames.get(path)
        if earlier is None and old is not None and old.status.kind is wanted.status.kind:
            earlier = Located(child(parent.base, either.name), old)
        if is_directory(wanted):
            if present is None or attributes_of(present.status) != attributes_of(wanted.status):
                yield put_directory(path, wanted.status)
            below.append(_Directory(path, None if earlier is None else earlier.path, present is not None))
            return
        has_same_inode = old is not None and old.status.inode == wanted.status.inode
        name = _Name(path, wanted, present, earlier, has_same_inode, has_same_inode and local is None)
        if wanted.status.link_count > 1 and remote is not None:
            self._linked[wanted.status.inode].append(name)
            return
        self.may_lack_links |= wanted.status.link_count > 1
        if not self._is_current(name) or (name.present_links and not name.is_untouched):
            yield self._write([name])

    def _write(self, names: Sequence[_Name]) -> Write:
        """Return the cheapest way to store a file under the first of its names."""
        path, wanted = names[0].path, names[0].wanted
        versions = [name.earlier for name in names if name.earlier is not None]
        links = names[0].present_links
        for name in names:
            present = self._intact(name)
            if present and _has_same_content(present, wanted) and present.status.mtime_ns == wanted.status.mtime_ns:
                return Write(path, wanted, links, f"{m.PULL_PROGRESS}/{name.path}")
        for earlier in versions:
            if _has_same_content(earlier.entry, wanted):
                return Write(path, wanted, links, f"{self.base_name}/{earlier.path}")
        present = self._intact(names[0])
        for earlier in versions:
            if earlier.entry.status.extent_count:
                is_newer = present is not None and not _has_same_content(present, earlier.entry)
                donor = f"{self.base_name}/{earlier.path}"
                return Write(path, wanted, links, donor, earlier, present if is_newer else None)
        return Write(path, wanted, links, present=present)

    def _intact(self, name: _Name) -> m.DiffEntry | None:
        return None if name.path in self.damaged else name.present

    def _is_current(self, name: _Name) -> bool:
        return (present := self._intact(name)) is not None and is_equal(present, name.wanted)

    def _is_current_inode(self, name: _Name) -> bool:
        """Whether a hard link is current, except for the stamps that a `LINK` can set."""
        if (present := self._intact(name)) is None:
            return False
        return is_equal(_without_stamps(present), _without_stamps(name.wanted))

    def _link(self, names: Sequence[_Name], kept: set[int]) -> Iterator[Step]:
        """Yield the steps for the names of one file. `kept` has the target's inodes that other files keep."""
        status = names[0].wanted.status
        # A change of the file shows under all its names. Otherwise, these names may have arrived with their directory.
        has_changed = (status.ctime_us > self.base_us and not self.lacking) or any(
            name.has_same_inode for name in names
        )
        is_partial = bool(self.base_name) and not has_changed and len(names) < status.link_count
        self.may_lack_links |= is_partial
        equal = {it.path: it.present.status.inode for it in names if it.present and self._is_current_inode(it)}
        if is_partial and len(equal) == len(names):
            return
        if self.base_name:
            done = [name.path for name in names if name.is_untouched and name.path in equal]
            done = done or _names_of_one_file([it for it in names if it.path in equal and it.earlier is None])
        else:
            inode = next((inode for inode in equal.values() if inode not in kept), 0)
            done = [path for path in equal if equal[path] == inode]
            kept.add(inode)
        is_done = set(done)
        if not done:
            # An interrupted pull may have set the stamps of only these names. The write detaches them from the others.
            is_restamped = any(it.has_same_inode and it.present_links and it.path in equal for it in names)
            self.may_lack_links |= is_restamped and len(names) < status.link_count
            yield self._write(names)
            done, names = [names[0].path], names[1:]
        for name in names:
            if name.path not in is_done or not self._is_current(name):
                links = ((-status.inode, status.link_count), *name.present_links)  # negative for the source's files
                stamps = NewAttributes(xattrs=_stamps(name.wanted))
                yield Edit(m.PulledChange(Action.LINK, name.path, done[0], stamps), links)


def _stamps(entry: m.DiffEntry) -> tuple[tuple[str, bytes], ...]:
    return tuple(it for it in entry.status.xattrs if it[0] in (STAMP_XATTR, PAST_XATTR))


def _without_stamps(entry: m.DiffEntry) -> m.DiffEntry:
    xattrs = tuple(it for it in entry.status.xattrs if it not in _stamps(entry))
    return replace(entry, status=replace(entry.status, xattrs=xattrs))


def _names_of_one_file(names: Sequence[_Name]) -> list[str]:
    """Return the paths of the first name's file at the target, if it has no others."""
    first = names[0].present if names else None
    own = [it.path for it in names if first and it.present and it.present.status.inode == first.status.inode]
    return own if first and len(own) == first.status.link_count else []


def _has_same_content(one: m.DiffEntry, other: m.DiffEntry) -> bool:
    return (one.content_id, one.status.size, one.status.link) == (
        other.content_id,
        other.status.size,
        other.status.link,
    )


def is_equal(one: m.DiffEntry, other: m.DiffEntry) -> bool:
    return _has_same_content(one, other) and attributes_of(one.status) == attributes_of(other.status)


def _is_same_file(old: m.DiffEntry | None, new: m.DiffEntry | None) -> bool:
    """Whether a file of the target has changed only in what is not mirrored, such as its link count."""
    if old is None or new is None or is_directory(new):
        return False
    return old.status.inode == new.status.inode and is_equal(old, new)
