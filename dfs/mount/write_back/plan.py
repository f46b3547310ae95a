"""Computes the result that the masters will give to a mutation, so that the mount can defer it. No I/O.

Only a certain success is computed here. Anything else raises `Undecided`, so every error comes from the masters.
"""

import stat
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dfs import paths
from dfs.errors import DfsError
from dfs.mount.write_back.view import Undecided, View, as_replied, split_request_path
from dfs.net import attributes as rules
from dfs.net import messages as m
from dfs.net.directory_keys import IMPLICIT
from dfs.net.parts import TIME_NOW, FileStatus, Kind, NewAttributes, split_time
from dfs.rules import acl

_NOTHING: Final = NewAttributes()
_EXTENTS_MAX: Final = 32  # a longer list may count towards the limit of the cluster
_TYPES: Final = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK)


class Credentials(NamedTuple):
    """Whether the mount has an access key, and the owner that the key gives to new entries."""

    is_key: bool = False
    owner: tuple[int, int] | None = None


class Context(NamedTuple):
    """`number` is the next inode or revision, and `size` that of the data which comes with the mutation."""

    view: View
    credentials: Credentials
    replication: int
    time_us: int
    number: int
    size: int


class Plan(NamedTuple):
    """`updates` are the new entries of the view, in order. `entries` are the changes as the change feed has them."""

    change: m.DeferredChange
    reply: m.Message
    updates: tuple[tuple[str, FileStatus | None], ...]
    entries: tuple[tuple[int, str, int], ...]


def plan(context: Context, message: m.Mutation) -> Plan:
    """Raise `Undecided` or `Unloaded` unless the result of a mutation of the mount is certain."""
    try:
        return _PLANNERS[type(message)](context, message)
    except DfsError:
        raise Undecided from None


def _create(context: Context, message: m.CreateFile | m.MakeDirectory) -> Plan:
    view, new, is_file = context.view, message.attributes or _NOTHING, isinstance(message, m.CreateFile)
    path, directory = _new_entry(view, message.path)
    link = getattr(message, "link", b"")
    kind = stat.S_IFMT(new.mode or 0) if is_file else stat.S_IFDIR
    if view.get(path) is not None or new.mode is None or kind not in _TYPES or len(link) > rules.LINK_SIZE_MAX:
        raise Undecided
    if context.credentials.owner is not None:
        new = replace(new, creator=context.credentials.owner)
    default = rules.default_mode(kind)
    inheritance = rules.inheritance_of(_attributes(directory))
    made = rules.new_entry(inheritance, default, context.replication if is_file else 0, new, link)
    _require_permitted(context, message, new, made)
    number, kind = context.number, Kind.FILE if is_file else Kind.DIRECTORY
    empty = FileStatus(path, kind, len(link), 0, 0, number, number if is_file else 0, made.replication, 0, link=link)
    status = _changed(context, empty, made, _mtime_ns(context, new))
    action = m.Action.CREATE_FILE if is_file else m.Action.MAKE_DIRECTORY
    change = m.DeferredChange(action, (path,), (_expected(None, directory.inode),), context.time_us, number, new, link)
    updates = (path, status), _touched(context, directory)
    return Plan(change, m.StatReply(as_replied(status)), updates, (view.entry(path, number),))


def _write(context: Context, message: m.CommitFile | m.AppendExtents) -> Plan:
    old = context.view.existing(context.view.resolve(*split_request_path(message.path)))
    size, count = context.size, int(context.size > 0)
    if isinstance(message, m.CommitFile):
        action, new, is_expected = m.Action.REPLACE_CONTENT, message.attributes, message.version == old.version
    else:
        mtime_us, rest_ns = split_time(message.mtime_ns) if message.mtime_ns else (None, 0)
        action, new = m.Action.APPEND, NewAttributes(mtime_us=mtime_us, mtime_rest_ns=rest_ns)
        size, count, is_expected = size + old.size, count + old.extent_count, message.seen == (old.version, old.size)
    is_plain = stat.S_ISREG(old.mode) and not old.hole_size and old.replication == context.replication
    if not (is_expected and is_plain) or old.version >= context.number or count > _EXTENTS_MAX:
        raise Undecided
    new = new or _NOTHING
    made = rules.without_content_xattrs(rules.changed(_attributes(old), new))
    _require_permitted(context, message, new, made)
    written = replace(old, size=size, stored_size=size * old.replication, version=context.number, extent_count=count)
    directory = context.view.entry(old.path, old.inode)[0] if action is m.Action.REPLACE_CONTENT else 0
    expected = (_expected(old, directory),)
    change = m.DeferredChange(
        action, (old.path,), expected, context.time_us, context.number, new, draft=message.call.draft
    )
    return _in_place(context, change, _changed(context, written, made, _mtime_ns(context, new)))


def _set_attributes(context: Context, message: m.SetAttributes) -> Plan:
    old, new = context.view.existing(context.view.resolve(*split_request_path(message.path))), message.attributes
    may_exceed = context.credentials.is_key and new.xattrs  # a key does not see all attributes that count
    if message.inode != old.inode or message.version or IMPLICIT in old.xattrs or may_exceed:
        raise Undecided
    if old.kind is Kind.DIRECTORY:
        context.view.require_listed(old.path)
    made = rules.changed(_attributes(old), new)
    _require_permitted(context, message, new, made)
    mtime_ns = old.mtime_ns if new.mtime_us is None else _mtime_ns(context, new)
    change = m.DeferredChange(m.Action.SET_ATTRIBUTES, (old.path,), (_expected(old),), context.time_us, 0, new)
    return _in_place(context, change, _changed(context, old, made, mtime_ns))


def _delete(context: Context, message: m.Delete) -> Plan:
    path, directory = _entry(context.view, message.path)
    old = context.view.existing(path)
    if old.kind is not Kind.FILE or message.inode not in (0, old.inode) or message.version:
        raise Undecided
    action = m.Action.DELETE_PERMANENTLY if message.skip_trash else m.Action.DELETE
    return _removal(context, action, directory, old, m.DeleteReply(old.kind, 1, old.size, 0, 0, context.time_us))


def _remove_directory(context: Context, message: m.RemoveDirectory) -> Plan:
    path, directory = _entry(context.view, message.path)
    old = context.view.existing(path)
    if context.view.names(path):
        raise Undecided
    return _removal(context, m.Action.REMOVE_DIRECTORY, directory, old, m.Done())


def _rename(context: Context, message: m.Rename) -> Plan:
    """Renaming a directory would change the paths in it. Two subtrees may have different quotas."""
    view = context.view
    (source, directory), (target, new_directory) = _entry(view, message.source), _new_entry(view, message.target)
    old, replaced = view.existing(source), view.get(target)
    if old.kind is not Kind.FILE or view.root_of(directory.path) != view.root_of(new_directory.path):
        raise Undecided
    if message.whiteout or (replaced and (replaced is old or replaced.kind is not Kind.FILE or not message.overwrite)):
        raise Undecided
    status = replace(old, path=target, ctime_us=context.time_us)
    expected = _expected(old, directory.inode), _expected(replaced, new_directory.inode)
    change = m.DeferredChange(m.Action.RENAME, (source, target), expected, context.time_us)
    touched = dict([_touched(context, directory), _touched(context, new_directory)])
    updates = (source, None), (target, status), *touched.items()
    entries = view.entry(source, old.inode), view.entry(target, (replaced or old).inode)
    return Plan(change, m.StatReply(as_replied(status)), updates, entries)


_PLANNERS: Final[dict[type[m.Mutation], Callable[[Context, Any], Plan]]] = {
    m.CreateFile: _create,
    m.MakeDirectory: _create,
    m.CommitFile: _write,
    m.AppendExtents: _write,
    m.SetAttributes: _set_attributes,
    m.Delete: _delete,
    m.RemoveDirectory: _remove_directory,
    m.Rename: _rename,
}
WITHOUT_DATA: Final = frozenset(kind for kind, planner in _PLANNERS.items() if planner is not _write)


def _entry(view: View, request_path: str) -> tuple[str, FileStatus]:
    """Return the path of an entry and the status of its directory."""
    inode, name = split_request_path(request_path)
    if not name:
        raise Undecided
    return view.resolve(inode, name), view.existing(view.resolve(inode))


def _new_entry(view: View, request_path: str) -> tuple[str, FileStatus]:
    path, directory = _entry(view, request_path)
    paths.split(path)  # checks the limits
    return path, directory


def _require_permitted(context: Context, message: m.Mutation, new: NewAttributes, made: rules.Attributes) -> None:
    """Leave the attributes that the masters may refuse or alter to them (dfs.master.state.access.key_attributes)."""
    if new.xattrs:
        rules.check_new(message)
    is_key, owner = context.credentials
    if is_key and any(name not in (acl.ACCESS, acl.DEFAULT) for name, _ in new.xattrs):
        raise Undecided
    if is_key and not stat.S_ISDIR(made.mode) and rules.is_privileged(made.mode, made.xattrs):
        raise Undecided
    if owner is not None and (new.uid not in (None, owner[0]) or new.gid not in (None, owner[1])):
        raise Undecided


def _in_place(context: Context, change: m.DeferredChange, status: FileStatus) -> Plan:
    entry = context.view.entry(status.path, status.inode)
    return Plan(change, m.StatReply(as_replied(status)), ((status.path, status),), (entry,))


def _removal(context: Context, action: m.Action, directory: FileStatus, old: FileStatus, reply: m.Message) -> Plan:
    change = m.DeferredChange(action, (old.path,), (_expected(old, directory.inode),), context.time_us)
    updates = (old.path, None), _touched(context, directory)
    return Plan(change, reply, updates, (context.view.entry(old.path, old.inode),))


def _attributes(status: FileStatus) -> rules.Attributes:
    return rules.Attributes(status.mode, status.uid, status.gid, status.replication, status.link, status.xattrs)


def _expected(status: FileStatus | None, directory: int = 0) -> m.Expected:
    if status is None:
        return m.Expected(directory=directory)
    return m.Expected(status.inode, status.version, status.mode, status.uid, status.gid, directory)


def _mtime_ns(context: Context, new: NewAttributes) -> int:
    if new.mtime_us is None or new.mtime_us == TIME_NOW:
        return context.time_us * 1000
    return new.mtime_us * 1000 + new.mtime_rest_ns


def _changed(context: Context, old: FileStatus, made: rules.Attributes, mtime_ns: int) -> FileStatus:
    mtime_us, rest_ns = divmod(mtime_ns, 1000)
    return replace(
        old,
        mode=made.mode,
        uid=made.uid,
        gid=made.gid,
        xattrs=made.xattrs,
        mtime_ms=mtime_us // 1000,
        mtime_us=mtime_us,
        mtime_rest_ns=rest_ns,
        ctime_us=context.time_us,
    )


def _touched(context: Context, directory: FileStatus) -> tuple[str, FileStatus]:
    """Return the update of a directory whose entries change."""
    time_us = context.time_us
    status = replace(directory, mtime_ms=time_us // 1000, mtime_us=time_us, mtime_rest_ns=0, ctime_us=time_us)
    return directory.path, status
