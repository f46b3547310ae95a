"""The handler of `WriteBack`, which applies the deferred changes of a mount in order.

Each change is authorized and applied as the mutation that it stands for, so nothing here trusts the mount. A delegation
only ensures that the change succeeds. Without one, the change is *late* (dfs.master.state.handlers.late_changes).

A change that fails is rejected, and so are the later ones that depend on it. If the dependencies are unknown, the
delegate is *fenced*: all of its later changes are rejected.
"""

import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dfs import paths
from dfs.errors import RESERVED_MAX, Conflict, DfsError, Fenced, InvalidArgument, LimitExceeded, Overloaded, TailOpen
from dfs.master.state.clients.delegates import Delegate
from dfs.master.state.clients.rejections import TRASH_IDS_MAX
from dfs.master.state.clients.working_sets import WorkingSet
from dfs.master.state.content import extents as packing
from dfs.master.state.content.extents import Packable
from dfs.master.state.handlers import late_changes
from dfs.master.state.handlers.content_commands import check_replication, live_node, resolve_file, write_stored
from dfs.master.state.handlers.directory_delegations import replenish
from dfs.master.state.handlers.new_content import check_content, require_unreserved
from dfs.master.state.levels import LEVEL_WORKING_SETS
from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import COMMANDS, Handler, mutation, select
from dfs.master.state.operations.rights import APPEND, WRITE, Need, Rights
from dfs.master.state.operations.version_effects import by_handler
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import Reach
from dfs.master.state.tree.budget import Budget, work_at
from dfs.master.state.tree.key_trash import trash_account
from dfs.master.state.tree.nodes import File, stored_size_of
from dfs.net import messages as m
from dfs.net.attributes import ID_MAX, make_attributes
from dfs.net.parts import CallId, NewAttributes
from dfs.rules.ids import ID_SIZE

TIME_AHEAD_MAX_MS: Final = 1000  # how far the time of a change may be ahead of the cluster time
MORE_EXTENTS_MAX: Final = 64  # in one batch, so that the data of a change fits in a flat extent list

type Execute = Callable[[m.Mutation, Handler], m.Message]  # authorizes a mutation, and applies it with a handler


class _Step(NamedTuple):
    """A change of a batch, with its data and the sessions that have made it."""

    change: m.DeferredChange
    extents: list[Packable]
    sessions: tuple[int, ...]


@mutation(
    m.WriteBack,
    paths={},
    rights=Rights(lambda _: (Need(APPEND | WRITE),), identities.own_delegate, needs_directory=False),
    seals=False,
    changes={},
    shares=(),
    new_chunks="chunks",
    versions=by_handler,
    batch="the handler stops where its budget is spent",
    is_user_change=True,
)
def write_back(parts: StateParts, command: m.WriteBack, execute: Execute | None = None) -> m.WriteBackReply:
    assert execute is not None, "only MasterState can apply a batch"
    _check(parts, command)
    contents = _contents(parts, command)
    if any(map(parts.tails.at, late_changes.appended_paths(parts, command))):
        raise TailOpen("records are being appended to a file of this batch; the tail must be sealed first")
    delegate = parts.delegates.get(command.delegate) or Delegate(command.delegate, command.replication, 0)
    if not delegate.directories:  # otherwise its allowance has the room
        require_unreserved(parts, _late_writes(parts, command, contents, delegate))
    execute = partial(_stopping_at_reservations, execute)
    if command.delegate not in parts.delegates or command.start > delegate.count:  # the masters were restored
        delegate.count = command.start
        _fence(parts, delegate, Fenced.code)
    working = parts.delegates.working_sets.get(delegate.id) if command.sessions else None
    if working is not None:
        working.rejected = [one for one in working.rejected if one[0] >= command.start]
    for chunk in command.chunks:  # held until the end, because a later change may replace an earlier one
        parts.chunks.add(chunk.handle, chunk.length, chunk.crc, chunk.servers, command.replication, 1, chunk.content)
    sessions = command.sessions or [()] * len(contents)
    budget = Budget(parts.level)
    for index, step in enumerate(map(_Step, command.changes, contents, sessions, strict=False), command.start):
        if index < delegate.count:
            continue
        if budget.is_spent:  # the mount sends the rest again
            break
        budget.spend(sum(work_at(path, live_node(parts, path)) for path in step.change.paths))
        try:
            if not _apply_or_reject(parts, delegate, working, command.call, step, execute):
                _record_rejection(parts, delegate, command.call, step, execute)
        except Overloaded:  # the mount sends the rest again
            break
        delegate.count += 1
    for chunk in command.chunks:
        parts.chunks.dereference(chunk.handle, command.replication, parts.clock_ms)
    replenish(parts, delegate)
    rejected = () if working is None else tuple(working.rejected)
    return m.WriteBackReply(
        delegate.count, delegate.allowance, delegate.must_return, delegate.rejected_from, delegate.reason, rejected
    )


def _late_writes(
    parts: StateParts, command: m.WriteBack, contents: list[list[Packable]], delegate: Delegate
) -> Iterator[tuple[str, int]]:
    """Yield the paths of the unapplied changes, each with the most stored bytes that its change adds there."""
    applied_count = max(0, delegate.count - command.start)
    for sent, extents in zip(command.changes[applied_count:], contents[applied_count:], strict=True):
        change = late_changes.relocated(parts, sent) if command.sessions else sent
        node = live_node(parts, change.paths[0])
        old_size = 0 if node is None else stored_size_of(node)
        replication = node.replication if isinstance(node, File) else delegate.replication
        stored_size = sum(length for _, _, length in extents) * replication
        if change.action is m.Action.APPEND and parts.versioned.governing(change.paths[0]):
            stored_size += old_size  # the old content may be kept as a version
        yield change.paths[0], stored_size
        if change.action is m.Action.RENAME:
            yield change.paths[1], old_size


def _stopping_at_reservations(execute: Execute, command: m.Mutation, handler: Handler) -> m.Message:
    """Do not reject a change that needs the quota of a tail. It starts the next batch, for which the tail is sealed."""
    try:
        return execute(command, handler)
    except TailOpen as error:
        if RESERVED_MAX in error.details:
            raise Overloaded(error.message) from None
        raise


def _contents(parts: StateParts, command: m.WriteBack) -> list[list[Packable]]:
    """Validate the data of a batch, and return the extents of each change."""
    first = ((index, change.extent) for index, change in enumerate(command.changes) if change.extent)
    placed, contents = [*first, *command.more_extents], [list[Packable]() for _ in command.changes]
    stored = check_content(parts, command.chunks, [extent for _, extent in placed]).extents
    for (index, _), extent in zip(placed, stored, strict=True):
        contents[index].append(extent)
    return contents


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
    if command.sessions and (
        len(command.sessions) != len(command.changes) or max(map(len, command.sessions)) > m.CHANGE_SESSIONS_MAX
    ):
        raise InvalidArgument("the sessions of a batch do not match its changes")
    if len(command.more_extents) > MORE_EXTENTS_MAX:
        raise LimitExceeded(f"request has {len(command.more_extents)} more extents, the limit is {MORE_EXTENTS_MAX}")
    for index, extent in command.more_extents:
        if not 0 <= index < len(command.changes) or command.changes[index].extent is None or extent.chunk < 0:
            raise InvalidArgument("a deferred change has an invalid extent")
    if parts.is_untouched:
        raise Conflict("the masters hold no files; the changes must wait until their state is restored")


def _fence(parts: StateParts, delegate: Delegate, reason: str) -> None:
    parts.delegates.revoke(delegate, parts.now_us)
    if delegate.rejected_from is None:
        delegate.rejected_from, delegate.reason = delegate.count, reason


def _apply_or_reject(
    parts: StateParts,
    delegate: Delegate,
    working: WorkingSet | None,
    call: CallId,
    step: _Step,
    execute: Execute,
) -> bool:
    """Return whether a change was applied. `working` is None unless the batch has sessions. Raise only `Overloaded`."""
    change, extents, sessions = step
    if delegate.rejected_from is not None:
        return False
    if working is not None and any(index == delegate.count for index, _ in working.rejected[-1:]):
        return False  # an earlier batch could not save its data yet
    code = ""
    if working is None or not working.depends_on_rejected(change, sessions):
        is_movable = working is not None and not delegate.directories
        found = late_changes.relocated(parts, change) if is_movable else change
        try:
            _apply(parts, delegate, call, found, extents, execute, may_merge=is_movable)
            return True
        except Overloaded:
            raise
        except DfsError as error:
            code = error.code
    if working is None or working.is_full:
        _fence(parts, delegate, code or Conflict.code)
    else:
        parts.delegates.revoke(delegate, parts.now_us)
        working.reject(delegate.count, change, sessions, code)
    return False


def _apply(
    parts: StateParts,
    delegate: Delegate,
    call: CallId,
    change: m.DeferredChange,
    extents: list[Packable],
    execute: Execute,
    *,
    may_merge: bool,
) -> None:
    """Apply one change with its own time and number, or raise its error."""

    def handle(_: StateParts, found: Any) -> m.Message:
        _require_unchanged(parts, delegate, change, found, is_merged=is_merged)
        if change.is_write:
            return write_stored(parts, found, extents)
        return COMMANDS[type(found)].handler(parts, found)

    number = change.number if change.is_creation or change.is_write else None
    if number is not None and not any(start <= number < end for start, end in delegate.numbers):
        raise InvalidArgument(f"the number {number} is not reserved for this mount")
    if is_merged := may_merge and late_changes.is_merged(parts, change):  # it gets the current time and a new revision
        change, number = replace(change, attributes=None), None
    parts.begin_change()
    allowance, now_us, replication = (delegate.names, delegate.size), parts.now_us, parts.replication
    if delegate.directories:  # a late change gets the current time, so that incremental backups find it
        latest_us = (parts.calendar_ms + TIME_AHEAD_MAX_MS) * 1000
        parts.now_us = min(max(change.time_us, delegate.time_us), latest_us)
    time_us, parts.replication, parts.namespace.reserved_id = parts.now_us, delegate.replication, number
    delegate.names = max(0, delegate.names - change.is_creation)
    delegate.size = max(0, delegate.size - sum(length for _, _, length in extents))
    try:
        execute(_as_mutation(call, change), handle)
    except Overloaded:
        delegate.names, delegate.size = allowance
        raise
    finally:
        parts.now_us, parts.replication, parts.namespace.reserved_id = max(now_us, time_us), replication, None
    delegate.time_us = time_us
    delegate.must_return |= time_us != change.time_us
    if number is not None:
        delegate.numbers = tuple((max(start, number + 1), end) for start, end in delegate.numbers if number + 1 < end)
    if change.action is m.Action.MAKE_DIRECTORY and delegate.id in parts.delegates.working_sets:
        parts.delegates.working_sets.include(delegate.id, (change.number,))


def _as_mutation(call: CallId, change: m.DeferredChange) -> m.Mutation:
    path, new = change.paths[0], change.attributes or NewAttributes()
    call = replace(call, uid=change.uid)
    match change.action:
        case m.Action.CREATE_FILE:
            return m.CreateFile(call, path, new, is_exclusive=True, link=change.link)
        case m.Action.REPLACE_CONTENT:
            return m.CommitFile(replace(call, draft=change.draft), path, (), (), 0, overwrite=True, attributes=new)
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


def _require_unchanged(
    parts: StateParts, delegate: Delegate, change: m.DeferredChange, found: m.Message, *, is_merged: bool
) -> None:
    """Raise `Conflict` if another client may have changed what the mount based a change on."""
    for field, path, expected in zip(COMMANDS[type(found)].paths, change.paths, change.expected, strict=True):
        if delegate.directories:
            is_unchanged = parts.delegates.subtree_of(path) in delegate.directories
        else:
            is_unchanged = late_changes.is_as_expected(parts, delegate.id, path, expected, is_merged=is_merged)
        if not is_unchanged or select(found, field) != (path,):  # a directory may have become a symbolic link
            raise Conflict(f"{paths.shown(path)} was changed by another client")


def _record_rejection(parts: StateParts, delegate: Delegate, call: CallId, step: _Step, execute: Execute) -> None:
    """Save the data of a rejected change, and record where it is. Raise only `Overloaded`."""
    path, trash_id = _save(parts, delegate, call, step, execute) if step.extents else ("", 0)
    if parts.level >= LEVEL_WORKING_SETS:
        rejection = parts.rejections.record(delegate.id, step.change.paths[0][: paths.PATH_SIZE_MAX], parts.clock_ms)
        if trash_id and len(rejection.trash_ids) < TRASH_IDS_MAX:
            rejection.trash_ids.append(trash_id)
        elif path and not trash_id:
            rejection.live_count, rejection.live_path = rejection.live_count + 1, path


def _save(parts: StateParts, delegate: Delegate, call: CallId, step: _Step, execute: Execute) -> tuple[str, int]:
    """Keep the data of a rejected change in a file that only its owner can read; return its path and its trash ID.

    The file goes to the trash. If that is disabled, it gets a live name if the quotas allow it.
    """
    change, extents = step.change, step.extents
    key, seen = parts.keys.get(delegate.id[:-ID_SIZE]), change.expected[0]
    path = _saved_path(parts, key, change)
    uid, gid = (key and key.owner) or (min(max(0, seen.uid), ID_MAX), min(max(0, seen.gid), ID_MAX))
    attributes = make_attributes(stat.S_IFREG | seen.mode & stat.S_IRWXU, uid, gid, parts.replication)
    size, trash_id = sum(length for _, _, length in extents), 0
    file = File(0, 0, parts.now_us, parts.now_us, attributes, size, packing.pack(extents))

    def link(_: StateParts, found: m.CommitFile) -> m.Message:
        resolved = resolve_file(parts, found, found.path)
        parts.require_file_room(len(resolved.missing) + 1, file.size * file.replication, resolved)
        parts.namespace.create_file(resolved, file, parts.now_us)
        return m.Done()

    try:
        if not parts.trash_keep_ms:
            execute(m.CommitFile(call, path, (), (), 0, parents=True), link)
    except Overloaded:
        raise
    except DfsError:
        pass
    for handle, _, _ in extents:
        parts.chunks.reference(handle, file.replication)
    if not file.inode:
        file.inode = file.version = parts.namespace.allocate_id()
        trash_id = parts.namespace.add_to_trash(path, file, parts.clock_ms)
        if key is not None:
            parts.trash.charge(trash_account(key), trash_id, Reach(parts, key.grants).space_quota())
    return path, trash_id


def _saved_path(parts: StateParts, key: m.KeyRecord | None, change: m.DeferredChange) -> str:
    """Return a valid path for the data of a rejected change, in the grant for which it was written.

    If the key may have lost that grant, the data goes to the root directory. Its other grants have other readers.
    """
    suffix = "rejected", change.expected[0].inode, change.number
    if key is None:
        root = paths.ROOT
    elif (granted := key.grants.root_of(change.paths[0], WRITE)) is None and key.reductions:
        return paths.saved_path("/unnamed", *suffix)
    else:
        root = granted or key.grants.roots(WRITE)[0]
    with suppress(DfsError):
        for name in paths.split(path := paths.saved_path(change.paths[0], *suffix)):
            paths.check_canonical(name)
        parts.namespace.check_changeable(path)
        if paths.is_below(paths.parent(path), root):
            return path
    return paths.saved_path(paths.join(root, "unnamed"), *suffix)
