"""The handler of `WriteBack`, which applies the deferred changes of a mount in order.

Each change is authorized and applied as the mutation that it stands for, so nothing here trusts the mount. A delegation
only ensures that the change succeeds. Without one, the change is *late*, and must find its entries as the mount saw
them. The first failure fences the delegate, so the state always has a prefix of its changes.
"""

from __future__ import annotations

import stat
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeAlias

from dfs import paths
from dfs.errors import Conflict, DfsError, Fenced, InvalidArgument, LimitExceeded, Overloaded
from dfs.feature_level import LEVEL_WRITE_BACK
from dfs.ids import ID_SIZE
from dfs.master.state.clients.delegates import Delegate
from dfs.master.state.content import extents as packing
from dfs.master.state.content.extents import Packable
from dfs.master.state.handlers.content_commands import check_content, check_replication, resolve_file, write_stored
from dfs.master.state.handlers.directory_delegations import replenish
from dfs.master.state.operations import effects, identities
from dfs.master.state.operations.declarations import COMMANDS, Handler, mutation, select
from dfs.master.state.operations.rights import APPEND, WRITE, Need, Rights
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import Subtree
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.attributes import ID_MAX, make_attributes
from dfs.net.parts import CallId, NewAttributes

TIME_AHEAD_MAX_MS: Final = 1000  # how far the time of a change may be ahead of the cluster time

Execute: TypeAlias = Callable[[m.Mutation, Handler], m.Message]  # authorizes a mutation, and applies it with a handler


@mutation(
    m.WriteBack,
    since=LEVEL_WRITE_BACK,
    paths={},
    rights=Rights(lambda _: (Need(APPEND | WRITE),), identities.own_delegate, needs_directory=False),
    seals=False,
    changes={},
    shares=(),
    new_chunks="chunks",
    is_user_change=True,
)
def write_back(parts: StateParts, command: m.WriteBack, execute: Execute | None = None) -> m.WriteBackReply:
    assert execute is not None, "only MasterState can apply a batch"
    _check(parts, command)
    stored = iter(check_content(parts, command.chunks, [one.extent for one in command.changes if one.extent]).extents)
    delegate = parts.delegates.get(command.delegate) or Delegate(command.delegate, command.replication, 0)
    if command.delegate not in parts.delegates or command.start > delegate.count:  # the masters were restored
        delegate.count = command.start
        _fence(parts, delegate, Fenced.code)
    for chunk in command.chunks:  # held until the end, because a later change may replace an earlier one
        parts.chunks.add(chunk.handle, chunk.length, chunk.crc, chunk.servers, command.replication, 1, chunk.content)
    for index, change in enumerate(command.changes, command.start):
        extents = [next(stored)] if change.extent else []
        if index < delegate.count:
            continue
        try:
            if delegate.rejected_from is None:
                _apply(parts, delegate, command.call, change, extents, execute)
            if delegate.rejected_from is not None and extents:
                _save(parts, delegate, command.call, change, extents[0], execute)
        except Overloaded:  # the mount sends the rest again
            break
        delegate.count += 1
    for chunk in command.chunks:
        parts.chunks.dereference(chunk.handle, command.replication, parts.clock_ms)
    replenish(parts, delegate)
    return m.WriteBackReply(
        delegate.count, delegate.allowance, delegate.must_return, delegate.rejected_from, delegate.reason
    )


def _check(parts: StateParts, command: m.WriteBack) -> None:
    if len(command.changes) > m.WRITE_BACK_CHANGES_MAX:
        raise LimitExceeded(f"request has {len(command.changes)} changes, the limit is {m.WRITE_BACK_CHANGES_MAX}")
    if not 0 <= command.start < 1 << 62:
        raise InvalidArgument(f"the position of a batch is out of range: {command.start}")
    check_replication(command.replication)
    for change in command.changes:
        if not len(change.paths) == len(change.expected) == 1 + (change.action is m.Action.RENAME):
            raise InvalidArgument("a deferred change has the wrong number of paths")
        if change.extent is not None and (change.extent.chunk < 0 or not change.is_write):
            raise InvalidArgument("a deferred change has an invalid extent")
    if parts.is_untouched:
        raise Conflict("the masters hold no files; the changes must wait until their state is restored")


def _fence(parts: StateParts, delegate: Delegate, reason: str) -> None:
    parts.delegates.revoke(delegate)
    if delegate.rejected_from is None:
        delegate.rejected_from, delegate.reason = delegate.count, reason


def _apply(
    parts: StateParts,
    delegate: Delegate,
    call: CallId,
    change: m.DeferredChange,
    extents: list[Packable],
    execute: Execute,
) -> None:
    """Apply one change with its own time and number, or fence the delegate. Raise only `Overloaded`."""

    def handle(_: StateParts, found: Any) -> m.Message:
        _require_unchanged(parts, delegate, change, found)
        if change.is_write:
            return write_stored(parts, found, extents)
        return COMMANDS[type(found)].handler(parts, found)

    number = change.number if change.is_creation or change.is_write else None
    if number is not None and not any(start <= number < end for start, end in delegate.numbers):
        _fence(parts, delegate, InvalidArgument.code)
        return
    parts.begin_change()
    allowance, now_us, replication = (delegate.names, delegate.size), parts.now_us, parts.replication
    if delegate.directories:  # a late change gets the current time, so that incremental backups find it
        latest_us = (parts.calendar_ms + TIME_AHEAD_MAX_MS) * 1000
        parts.now_us = min(max(change.time_us, delegate.time_us), latest_us)
    time_us, parts.replication, parts.namespace.reserved_id = parts.now_us, delegate.replication, number
    delegate.names = max(0, delegate.names - change.is_creation)
    delegate.size = max(0, delegate.size - (extents[0][2] if extents else 0))
    try:
        execute(_as_mutation(call, change), handle)
    except Overloaded:
        delegate.names, delegate.size = allowance
        raise
    except DfsError as error:
        _fence(parts, delegate, error.code)
        return
    finally:
        parts.now_us, parts.replication, parts.namespace.reserved_id = max(now_us, time_us), replication, None
    delegate.time_us = time_us
    delegate.must_return |= time_us != change.time_us
    if number is not None:
        delegate.numbers = tuple((max(start, number + 1), end) for start, end in delegate.numbers if number + 1 < end)


def _as_mutation(call: CallId, change: m.DeferredChange) -> m.Mutation:
    path, new = change.paths[0], change.attributes or NewAttributes()
    match change.action:
        case m.Action.CREATE_FILE:
            return m.CreateFile(call, path, new, is_exclusive=True, link=change.link)
        case m.Action.REPLACE_CONTENT:
            return m.CommitFile(call, path, (), (), 0, overwrite=True, attributes=new)
        case m.Action.DELETE | m.Action.DELETE_PERMANENTLY:
            return m.Delete(call, path, skip_trash=change.action is m.Action.DELETE_PERMANENTLY)
        case m.Action.APPEND:
            return m.AppendExtents(call, path, (), (), attributes=new)
        case m.Action.MAKE_DIRECTORY:
            return m.MakeDirectory(call, path, attributes=new)
        case m.Action.SET_ATTRIBUTES:
            return m.SetAttributes(call, path, new, is_itself=True)
        case m.Action.RENAME:
            return m.Rename(call, path, change.paths[1], overwrite=True)
        case m.Action.REMOVE_DIRECTORY:
            return m.RemoveDirectory(call, path)


def _require_unchanged(parts: StateParts, delegate: Delegate, change: m.DeferredChange, found: m.Message) -> None:
    """Raise `Conflict` if another client may have changed what the mount based a change on."""
    for field, path, expected in zip(COMMANDS[type(found)].paths, change.paths, change.expected, strict=True):
        if delegate.directories:
            is_unchanged = parts.delegates.subtree_of(path) in delegate.directories
        else:
            is_unchanged = _is_as_expected(parts, path, expected)
        if not is_unchanged or select(found, field) != (path,):  # a directory may have become a symbolic link
            raise Conflict(f"{paths.shown(path)} was changed by another client")


def _is_as_expected(parts: StateParts, path: str, expected: m.Expected) -> bool:
    node, directory = effects.find(parts, path), effects.find(parts, paths.parent(path))
    inode = expected.directory and (0 if directory is None else directory.inode)
    if node is None:
        return expected == m.Expected(directory=inode)
    attributes, version = node.attributes, node.version if isinstance(node, File) else 0
    return expected == m.Expected(node.inode, version, attributes.mode, attributes.uid, attributes.gid, inode)


def _save(
    parts: StateParts, delegate: Delegate, call: CallId, change: m.DeferredChange, extent: Packable, execute: Execute
) -> None:
    """Keep the data of a rejected change in a file that only its owner can read. Raise only `Overloaded`.

    The file goes to the trash. If that is disabled, it gets a live name if the quotas allow it.
    """
    key, seen = parts.keys.get(delegate.id[:-ID_SIZE]), change.expected[0]
    root = paths.ROOT if key is None else key.root
    path = _saved_path(parts, root, change)
    uid, gid = (key and key.owner) or (min(max(0, seen.uid), ID_MAX), min(max(0, seen.gid), ID_MAX))
    attributes = make_attributes(stat.S_IFREG | seen.mode & stat.S_IRWXU, uid, gid, parts.replication)
    file = File(0, 0, parts.now_us, parts.now_us, attributes, extent[2], packing.pack([extent]))

    def link(_: StateParts, found: m.CommitFile) -> m.Message:
        resolved = resolve_file(parts, found, found.path)
        parts.require_room(len(resolved.missing) + 1, file.size * file.replication, resolved)
        parts.namespace.create_file(resolved, file, parts.now_us)
        return m.Done()

    try:
        if not parts.trash_keep_ms:
            execute(m.CommitFile(call, path, (), (), 0, parents=True), link)
    except Overloaded:
        raise
    except DfsError:
        pass
    parts.chunks.reference(extent[0], file.replication)
    if not file.inode:
        file.inode = file.version = parts.namespace.allocate_id()
        trash_id = parts.namespace.add_to_trash(path, file, parts.clock_ms)
        if key is not None:
            parts.trash.charge(key.key_id, trash_id, Subtree(parts, root).space_quota())


def _saved_path(parts: StateParts, root: str, change: m.DeferredChange) -> str:
    """Return a valid path below `root` for the data of a rejected change."""
    suffix = "rejected", change.expected[0].inode, change.number
    with suppress(DfsError):
        for name in paths.split(path := paths.saved_path(change.paths[0], *suffix)):
            paths.check_canonical(name)
        parts.namespace.check_changeable(path)
        if paths.is_below(paths.parent(path), root):
            return path
    return paths.saved_path(paths.join(root, "unnamed"), *suffix)
