"""Computes the result that the masters will give to a mutation, so that the mount can defer it. No I/O.

Under the *delegation* of a directory, no other client can change that subtree, so the mount's *view* of it determines
the result. The mount can then *defer* the mutation: it replies at once, and sends the change to the masters later. The
rules for attributes are those that the masters use (dfs.net.attributes).

Only a certain success is computed here. Anything else raises `Undecided`, and the mutation is then sent to the masters
at once. Every error therefore comes from them.
"""

import stat
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dfs import paths
from dfs.errors import DfsError
from dfs.mount.write_back.view import FeedEntry, Undecided, View, as_replied, split_request_path
from dfs.net import attributes as rules
from dfs.net import messages as m
from dfs.net.directory_keys import IMPLICIT
from dfs.net.parts import TIME_NOW, FileStatus, Kind, NewAttributes, split_time
from dfs.rules import acl

_NO_ATTRIBUTES: Final = NewAttributes()
_EXTENTS_MAX: Final = 32  # of a file; more may count towards the cluster's limit on extents
_DEFERRABLE_TYPES: Final = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK)

type Update = tuple[str, FileStatus | None]  # a path and its new status in the view; None removes the entry


class Credentials(NamedTuple):
    """Whether the mount has an access key, and the owner that the key gives to new entries."""

    is_key: bool = False
    owner: tuple[int, int] | None = None


class Context(NamedTuple):
    """All that the result depends on, apart from the mutation itself."""

    view: View
    credentials: Credentials
    replication: int  # of the data of deferred changes
    time_us: int  # of this change
    number: int  # an unused number, which becomes the inode of a new entry or the revision of new content
    size: int  # of the data that comes with the mutation


class Plan(NamedTuple):
    change: m.DeferredChange  # to send to the masters later
    reply: m.Message  # to give to the caller now
    updates: tuple[Update, ...]  # to apply to the view, in order
    entries: tuple[FeedEntry, ...]  # the directory entries that it changes


def plan(context: Context, message: m.Mutation) -> Plan:
    """Return the result of a mutation. Raise `Undecided` if it is uncertain, or `Unloaded` as the view does."""
    planner = _PLANNERS[type(message)]
    try:
        return planner(context, message)
    except DfsError:  # a shared rule has refused it, and the masters will report that
        raise Undecided from None


def _create(context: Context, message: m.CreateFile | m.MakeDirectory) -> Plan:
    view = context.view
    requested = message.attributes or _NO_ATTRIBUTES
    is_file = isinstance(message, m.CreateFile)
    link = getattr(message, "link", b"")  # the target, if this creates a symbolic link
    path, directory = _resolve_new_entry(view, message.path)
    if view.get(path) is not None or requested.mode is None:
        raise Undecided
    file_type = stat.S_IFMT(requested.mode) if is_file else stat.S_IFDIR
    if file_type not in _DEFERRABLE_TYPES or len(link) > rules.LINK_SIZE_MAX:
        raise Undecided
    if context.credentials.owner is not None:
        requested = replace(requested, creator=context.credentials.owner)
    default_mode = rules.default_mode(file_type)
    inheritance = rules.inheritance_of(_attributes_of(directory))
    replication = context.replication if is_file else 0
    attributes = rules.new_entry(inheritance, default_mode, replication, new=requested, link=link)
    _require_permitted(context, message, requested, attributes)
    inode = context.number
    empty = FileStatus(
        path=path,
        kind=Kind.FILE if is_file else Kind.DIRECTORY,
        size=len(link),
        stored_size=0,
        mtime_ms=0,
        inode=inode,
        version=inode if is_file else 0,
        replication=attributes.replication,
        extent_count=0,
        link=link,
    )
    status = _with_attributes(context, empty, attributes, _mtime_ns(context, requested))
    change = m.DeferredChange(
        action=m.Action.CREATE_FILE if is_file else m.Action.MAKE_DIRECTORY,
        paths=(path,),
        expected=(_expected(None, directory.inode),),
        time_us=context.time_us,
        number=inode,
        attributes=requested,
        link=link,
    )
    updates = ((path, status), _touch_directory(context, directory))
    return Plan(change, m.StatReply(as_replied(status)), updates, entries=(view.entry(path, inode),))


def _write(context: Context, message: m.CommitFile | m.AppendExtents) -> Plan:
    """Plan the replacement of a file's content, or an append. The new data is one extent."""
    view = context.view
    old = view.existing(view.resolve(*split_request_path(message.path)))
    size = context.size
    extent_count = 1 if size else 0
    if isinstance(message, m.CommitFile):
        action = m.Action.REPLACE_CONTENT
        requested = message.attributes or _NO_ATTRIBUTES
        is_current = message.version == old.version  # the writer has started from the file's present content
        directory_inode, _name, _inode = view.entry(old.path, old.inode)
    else:
        action = m.Action.APPEND
        mtime_us, rest_ns = split_time(message.mtime_ns) if message.mtime_ns else (None, 0)
        requested = NewAttributes(mtime_us=mtime_us, mtime_rest_ns=rest_ns)
        is_current = message.seen == (old.version, old.size)
        directory_inode = 0  # an append does not depend on the directory that the file is in
        size += old.size
        extent_count += old.extent_count
    is_plain = stat.S_ISREG(old.mode) and not old.hole_size and old.replication == context.replication
    if not is_current or not is_plain:
        raise Undecided
    revision = context.number  # it was reserved in advance, so it may be older than the file's current revision
    if revision <= old.version or extent_count > _EXTENTS_MAX:
        raise Undecided
    attributes = rules.without_content_xattrs(rules.changed(_attributes_of(old), requested))
    _require_permitted(context, message, requested, attributes)
    written = replace(old, size=size, stored_size=size * old.replication, version=revision, extent_count=extent_count)
    status = _with_attributes(context, written, attributes, _mtime_ns(context, requested))
    change = m.DeferredChange(
        action=action,
        paths=(old.path,),
        expected=(_expected(old, directory_inode),),
        time_us=context.time_us,
        number=revision,
        attributes=requested,
        draft=message.call.draft,
    )
    return _plan_in_place(context, change, status)


def _set_attributes(context: Context, message: m.SetAttributes) -> Plan:
    view = context.view
    old = view.existing(view.resolve(*split_request_path(message.path)))
    requested = message.attributes
    # Only the masters check a precondition on the version, or clear the mark of an implicitly created directory.
    if message.inode != old.inode or message.version or IMPLICIT in old.xattrs:
        raise Undecided
    # Some extended attributes are hidden from an access key, so the mount cannot check the limit on their total.
    if context.credentials.is_key and requested.xattrs:
        raise Undecided
    if old.kind is Kind.DIRECTORY:
        view.require_listed(old.path)
    attributes = rules.changed(_attributes_of(old), requested)
    _require_permitted(context, message, requested, attributes)
    mtime_ns = old.mtime_ns if requested.mtime_us is None else _mtime_ns(context, requested)
    change = m.DeferredChange(
        action=m.Action.SET_ATTRIBUTES,
        paths=(old.path,),
        expected=(_expected(old),),
        time_us=context.time_us,
        attributes=requested,
    )
    return _plan_in_place(context, change, _with_attributes(context, old, attributes, mtime_ns))


def _delete(context: Context, message: m.Delete) -> Plan:
    path, directory = _resolve_entry(context.view, message.path)
    old = context.view.existing(path)
    if old.kind is not Kind.FILE or message.inode not in (0, old.inode) or message.version:
        raise Undecided
    action = m.Action.DELETE_PERMANENTLY if message.skip_trash else m.Action.DELETE
    reply = m.DeleteReply(old.kind, file_count=1, size=old.size, expires_ms=0, trash_id=0, changed_us=context.time_us)
    return _plan_removal(context, action, old, directory=directory, reply=reply)


def _remove_directory(context: Context, message: m.RemoveDirectory) -> Plan:
    path, directory = _resolve_entry(context.view, message.path)
    old = context.view.existing(path)
    if context.view.names(path):  # it may have entries
        raise Undecided
    return _plan_removal(context, m.Action.REMOVE_DIRECTORY, old, directory=directory, reply=m.Done())


def _rename(context: Context, message: m.Rename) -> Plan:
    view = context.view
    source, source_directory = _resolve_entry(view, message.source)
    target, target_directory = _resolve_new_entry(view, message.target)
    moved = view.existing(source)
    replaced = view.get(target)
    if moved.kind is not Kind.FILE:  # renaming a directory would change the paths in it
        raise Undecided
    if view.root_of(source_directory.path) != view.root_of(target_directory.path):  # their quotas may differ
        raise Undecided
    if message.whiteout:
        raise Undecided
    if replaced is not None:
        is_replaceable = message.overwrite and replaced.kind is Kind.FILE and replaced is not moved
        if not is_replaceable:
            raise Undecided
    status = replace(moved, path=target, ctime_us=context.time_us)
    change = m.DeferredChange(
        action=m.Action.RENAME,
        paths=(source, target),
        expected=(_expected(moved, source_directory.inode), _expected(replaced, target_directory.inode)),
        time_us=context.time_us,
    )
    updates: list[Update] = [(source, None), (target, status), _touch_directory(context, source_directory)]
    if target_directory.path != source_directory.path:
        updates.append(_touch_directory(context, target_directory))
    target_inode = moved.inode if replaced is None else replaced.inode
    entries = (view.entry(source, moved.inode), view.entry(target, target_inode))
    return Plan(change, m.StatReply(as_replied(status)), tuple(updates), entries)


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
DEFERRABLE_WITHOUT_DATA: Final = frozenset(kind for kind, planner in _PLANNERS.items() if planner is not _write)


def _resolve_entry(view: View, request_path: str) -> tuple[str, FileStatus]:
    """Return the full path of an entry and the status of its directory."""
    inode, name = split_request_path(request_path)
    if not name:
        raise Undecided
    path = view.resolve(inode, name)
    directory = view.existing(view.resolve(inode))
    return path, directory


def _resolve_new_entry(view: View, request_path: str) -> tuple[str, FileStatus]:
    path, directory = _resolve_entry(view, request_path)
    paths.split(path)  # raises an error if the path is invalid or too long
    return path, directory


def _require_permitted(
    context: Context, message: m.Mutation, requested: NewAttributes, resulting: rules.Attributes
) -> None:
    """Raise `Undecided` if the masters may refuse or alter the attributes.

    Their rules for an access key are in dfs.master.state.access.key_attributes.
    """
    if requested.xattrs:
        rules.check_new(message)  # raises an error for a malformed access control list
    is_key, owner = context.credentials
    if is_key:
        if any(name not in (acl.ACCESS, acl.DEFAULT) for name, _ in requested.xattrs):
            raise Undecided
        if not stat.S_ISDIR(resulting.mode) and rules.is_privileged(resulting.mode, resulting.xattrs):
            raise Undecided
    if owner is not None:
        uid, gid = owner
        if requested.uid not in (None, uid) or requested.gid not in (None, gid):
            raise Undecided


def _plan_in_place(context: Context, change: m.DeferredChange, status: FileStatus) -> Plan:
    """Return the plan of a change that gives one entry a new status, and leaves its directory as it is."""
    update = (status.path, status)
    entry = context.view.entry(status.path, status.inode)
    return Plan(change, m.StatReply(as_replied(status)), updates=(update,), entries=(entry,))


def _plan_removal(
    context: Context, action: m.Action, old: FileStatus, *, directory: FileStatus, reply: m.Message
) -> Plan:
    change = m.DeferredChange(
        action=action, paths=(old.path,), expected=(_expected(old, directory.inode),), time_us=context.time_us
    )
    updates = ((old.path, None), _touch_directory(context, directory))
    return Plan(change, reply, updates, entries=(context.view.entry(old.path, old.inode),))


def _attributes_of(status: FileStatus) -> rules.Attributes:
    return rules.Attributes(
        mode=status.mode,
        uid=status.uid,
        gid=status.gid,
        replication=status.replication,
        link=status.link,
        xattrs=status.xattrs,
    )


def _expected(status: FileStatus | None, directory_inode: int = 0) -> m.Expected:
    """Describe an entry as the mount saw it. After a revocation, a change applies only if it is still the same."""
    if status is None:
        return m.Expected(directory=directory_inode)
    return m.Expected(
        inode=status.inode,
        version=status.version,
        mode=status.mode,
        uid=status.uid,
        gid=status.gid,
        directory=directory_inode,
    )


def _mtime_ns(context: Context, requested: NewAttributes) -> int:
    """Return the requested modification time, or else the time of the change."""
    if requested.mtime_us is None or requested.mtime_us == TIME_NOW:
        return context.time_us * 1000
    return requested.mtime_us * 1000 + requested.mtime_rest_ns


def _with_attributes(context: Context, old: FileStatus, attributes: rules.Attributes, mtime_ns: int) -> FileStatus:
    """Return a status with new attributes and times."""
    mtime_us, rest_ns = divmod(mtime_ns, 1000)
    return replace(
        old,
        mode=attributes.mode,
        uid=attributes.uid,
        gid=attributes.gid,
        xattrs=attributes.xattrs,
        mtime_ms=mtime_us // 1000,
        mtime_us=mtime_us,
        mtime_rest_ns=rest_ns,
        ctime_us=context.time_us,
    )


def _touch_directory(context: Context, directory: FileStatus) -> Update:
    """Return the update of a directory whose entries change."""
    time_us = context.time_us
    status = replace(directory, mtime_ms=time_us // 1000, mtime_us=time_us, mtime_rest_ns=0, ctime_us=time_us)
    return directory.path, status
