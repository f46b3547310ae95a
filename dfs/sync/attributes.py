"""Determine the modes, owners, groups, times, extended attributes and ACLs that a sync must set in the target.

The attributes are set after all content has been transferred, because creating or removing an entry changes the time of
its directory, and a read-only directory cannot be filled.
"""

import stat
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final, NamedTuple

from dfs.net.attributes import CAPABILITY
from dfs.net.parts import BUCKET_XATTRS, MOUNT_XATTR, SYSTEM_XATTRS, TIME_MS_MIN, NewAttributes, split_time
from dfs.rules import acl
from dfs.rules.partial_names import is_unfinished
from dfs.sync.patterns import Rules
from dfs.sync.plan import Comparison, child_path, compared_ms

_SET_ID_BITS: Final = stat.S_ISUID | stat.S_ISGID
NO_CHANGES: Final = NewAttributes()
ACLS: Final = (acl.ACCESS, acl.DEFAULT)
SOURCE_XATTR: Final = "user.dfs.sync.source"  # see dfs.sync.source_cluster; a sync never copies or removes it
Xattrs = tuple[tuple[str, bytes], ...]  # sorted by name
XattrChanges = Mapping[str, bytes | None]  # the value None removes an attribute


class Attributes(NamedTuple):
    """The attributes of one entry. `mode` includes the file type, as `st_mode` does."""

    mode: int
    uid: int
    gid: int
    mtime_us: int
    mtime_rest_ns: int = 0
    link_count: int = 1
    xattrs: Xattrs = ()  # those that the options select
    size: int = 0


def is_private_group(uid: int, gid: int) -> bool:
    """Return whether a group is that of one user alone, which by convention has the number of the user."""
    return gid == uid


class Preserve(NamedTuple):
    """The attributes to copy to the target."""

    modes: bool = False
    times: bool = False
    owners: bool = False
    groups: bool = False
    allowed_groups: Collection[int] | None = None  # the groups that the user may assign; None: all
    inherits_group: bool = False  # see dfs.sync.shared_directories
    nanoseconds: bool = False  # the local file system stores nanoseconds, so they are compared
    xattrs: bool = False
    acls: bool = False
    is_privileged: bool = False  # extended attributes outside `user.` can be copied too
    comparison: Comparison = Comparison()  # decides which regular files are copies, and so get attributes

    @property
    def is_enabled(self) -> bool:
        return self.modes or self.times or self.owners or self.groups or self.has_xattrs

    @property
    def has_xattrs(self) -> bool:
        return self.xattrs or self.acls

    def copies_xattr(self, name: str) -> bool:
        """Whether an extended attribute is copied and removed. A copy must not publish a bucket or expire its files."""
        if name.startswith((SYSTEM_XATTRS, BUCKET_XATTRS)):
            return self.acls and name in ACLS
        is_internal = name.startswith(SOURCE_XATTR) or name == MOUNT_XATTR
        return self.xattrs and not is_internal and (self.is_privileged or name.startswith("user."))

    def leaves_group(self, uid: int, gid: int) -> bool:
        """Whether the copy of an entry gets the group of its directory. Any but a user's private group was chosen."""
        return self.inherits_group and is_private_group(uid, gid)

    def may_set_group(self, uid: int, gid: int) -> bool:
        if self.leaves_group(uid, gid):
            return False
        return self.groups and (self.allowed_groups is None or gid in self.allowed_groups)


class Update(NamedTuple):
    """The attributes to set on one entry in the target; the path "" is the target directory itself."""

    path: str
    changes: NewAttributes
    is_directory: bool
    link_count: int = 1  # of a regular file in the target: the number of names that the update would affect
    xattrs: XattrChanges = frozendict()  # to apply after `changes`
    old_xattrs: Xattrs = ()


ListAttributes = Callable[[str], Mapping[str, Attributes]]


def _times_ms(source: Attributes, target: Attributes) -> tuple[int, int]:
    return compared_ms(source.mtime_us // 1000), compared_ms(target.mtime_us // 1000)


def _is_copy(source: Attributes, target: Attributes, preserve: Preserve) -> bool:
    """Whether two entries have the same type, which is not a device, and as regular files count as unchanged."""
    kind = stat.S_IFMT(source.mode)
    if kind != stat.S_IFMT(target.mode) or kind in (stat.S_IFCHR, stat.S_IFBLK):
        return False
    if kind != stat.S_IFREG:
        return True
    source_ms, target_ms = _times_ms(source, target)
    return source_ms == target_ms or (source.size == target.size and preserve.comparison.accepts(source_ms, target_ms))


def _sets_time(source: Attributes, target: Attributes, preserve: Preserve) -> bool:
    """Whether a copy needs the time of its source.

    Later syncs take an equal time for equal content, so the time of a regular file is left to the content pass. As in
    rsync, the exception is --size-only with -t, which declares files of the same size to be equal.
    """
    if not preserve.times:
        return False
    if stat.S_ISREG(source.mode) or preserve.comparison.window_s is not None:
        return not preserve.comparison.is_same_time(*_times_ms(source, target))
    has_other_rest = preserve.nanoseconds and source.mtime_rest_ns != target.mtime_rest_ns
    return source.mtime_us != target.mtime_us or has_other_rest


def changes_for(source: Attributes, target: Attributes, preserve: Preserve) -> NewAttributes | None:
    """Return the mode, owner and time to set on a target entry so that it matches the source, or None.

    Also return None for a device, for entries of different types, and for regular files that differ.
    """
    kind, mtime_us, rest_ns, min_us = stat.S_IFMT(source.mode), None, 0, TIME_MS_MIN * 1000
    if not _is_copy(source, target, preserve):
        return None
    source, target = (
        side._replace(mtime_us=min_us, mtime_rest_ns=0) if side.mtime_us < min_us else side for side in (source, target)
    )
    if _sets_time(source, target, preserve):
        mtime_us, rest_ns = split_time(source.mtime_us * 1000 + source.mtime_rest_ns)
    uid = source.uid if preserve.owners else target.uid
    gid = source.gid if preserve.may_set_group(source.uid, source.gid) else target.gid
    is_owner_changed = (uid, gid) != (target.uid, target.gid)
    mode = stat.S_IMODE(source.mode if preserve.modes else target.mode)
    if kind == stat.S_IFDIR and preserve.leaves_group(source.uid, source.gid):
        mode |= target.mode & stat.S_ISGID
    if kind == stat.S_IFREG and (uid, gid) != (source.uid, source.gid) and (preserve.modes or is_owner_changed):
        mode &= ~_SET_ID_BITS  # as `cp -p` does: the program would run as a different user or group
    # chown clears the set-id bits of a local file, so they are set again.
    sets_mode = kind != stat.S_IFLNK and (
        mode != stat.S_IMODE(target.mode) or (is_owner_changed and mode & _SET_ID_BITS)
    )
    changes = NewAttributes(
        mode=mode if sets_mode else None,
        uid=None if uid == target.uid else uid,
        gid=None if gid == target.gid else gid,
        mtime_us=mtime_us,
        mtime_rest_ns=rest_ns,
    )
    return None if changes == NO_CHANGES else changes


def _xattr_changes(source: Attributes, target: Attributes, changes: NewAttributes, preserve: Preserve) -> XattrChanges:
    """Return the changes that give a target entry the extended attributes of the source, after the other `changes`."""
    if not (source.xattrs or target.xattrs) or not _is_copy(source, target, preserve):
        return {}
    new, old = dict(source.xattrs), dict(target.xattrs)
    differing = {name: new.get(name) for name in sorted(new.keys() | old.keys()) if new.get(name) != old.get(name)}
    if CAPABILITY in new and (changes.uid, changes.gid) != (None, None):  # chown clears it on a local file
        differing[CAPABILITY] = new[CAPABILITY]
    return differing


def plan_attributes(
    roots: tuple[Attributes, Attributes],
    list_source: ListAttributes,
    list_target: ListAttributes,
    preserve: Preserve,
    rules: Rules,
) -> Iterator[Update]:
    """Yield the updates for entries that exist in both trees, each directory after its contents."""

    def pairs(directory: str) -> Iterator[tuple[str, Attributes, Attributes]]:
        source, target = list_source(directory), list_target(directory)
        for name in sorted(source.keys() & target.keys()):
            path = child_path(directory, name)
            is_directory = stat.S_ISDIR(source[name].mode)
            if not (is_unfinished(name, is_directory=is_directory) or rules.excludes(path, is_directory=is_directory)):
                yield path, source[name], target[name]

    stack = [(("", *roots), pairs(""))]
    while stack:
        pair = next(stack[-1][1], None)
        if pair is None:
            pair, _ = stack.pop()
        elif stat.S_ISDIR(pair[1].mode) and stat.S_ISDIR(pair[2].mode):
            stack.append((pair, pairs(pair[0])))
            continue
        path, source, target = pair
        changes = changes_for(source, target, preserve) or NO_CHANGES
        xattrs = _xattr_changes(source, target, changes, preserve)
        if xattrs or changes is not NO_CHANGES:
            link_count = target.link_count if stat.S_ISREG(target.mode) else 1
            yield Update(path, changes, stat.S_ISDIR(source.mode), link_count, xattrs, target.xattrs)
