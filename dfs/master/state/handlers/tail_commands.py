"""Command handlers that open and seal the tail chunks of record append (docs/internals/record-append.md).

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
"""

from copy import copy

from dfs.errors import ChunkExists, Conflict, InvalidArgument, IsADirectory, LimitExceeded
from dfs.master.state import error_texts, file_extents
from dfs.master.state.commands import BeginTail, CommitTail, ForgetAppenders, ReopenTail
from dfs.master.state.content import extents
from dfs.master.state.content.chunkmap import CHUNK_LENGTH_MAX
from dfs.master.state.content.edits import Edit, EditKind
from dfs.master.state.handlers.backup_commands import record_empty_seal
from dfs.master.state.handlers.content_commands import clear_set_ids
from dfs.master.state.levels import LEVEL_ID_SKIPS, LEVEL_INODES
from dfs.master.state.operations.declarations import Change, leader_command
from dfs.master.state.operations.version_effects import Effects
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.files import require_content
from dfs.master.state.tree.nodes import Directory, File
from dfs.master.state.tree.tails import TailRecord
from dfs.master.state.versions.rule import Effect
from dfs.master.state.views import Extent
from dfs.net.attributes import new_file
from dfs.net.messages import REPLICATION_MAX, Done
from dfs.net.parts import NewAttributes
from dfs.paths import shown
from dfs.rules.ids import ID_SIZE, allocated_ms, id_text

TOUCH_LAG_MS = 15_000  # how far a writer's own mtime update may precede the leader's report of the last record
REOPENED_MODE = 0o600  # the owner and mode of the original file are unknown


def _opening_effects(parts: StateParts, _sent: BeginTail, found: BeginTail) -> Effects:
    """An existing file changes only when its tail is sealed."""
    return {} if parts.keeper.node(found.path) else {found.path: Effect.APPEND}


@leader_command(
    BeginTail,
    changes={"path": Change.CONTENT},
    shares=(),
    new_chunks=None,
    versions=_opening_effects,
    is_user_change=True,
)
def begin_tail(parts: StateParts, command: BeginTail) -> Done:
    """Open a record-append chunk. All limits and quotas are checked here, because committing it later must not fail."""
    return _open_tail(parts, command, is_lost=False)


@leader_command(
    ReopenTail,
    changes={"path": Change.UNKNOWN},
    shares=(),
    new_chunks=None,
    versions={"path": Effect.APPEND},
    is_user_change=True,
)
def reopen_tail(parts: StateParts, command: ReopenTail) -> Done:
    """Give a tail of a lost state a new file, and create the directories above it."""
    begin = BeginTail(command.path, 0, 0, command.handle, command.servers, command.length, reserves=True)
    return _open_tail(parts, begin, is_lost=True)


def _open_tail(parts: StateParts, command: BeginTail, *, is_lost: bool) -> Done:
    resolved = parts.namespace.locate(command.path, parents=is_lost)
    file = resolved.node
    parts.require_settled(resolved.path)
    for name in (resolved, *resolved.aliases):
        parts.require_returned(name.path)
    if isinstance(file, Directory):
        raise IsADirectory(f"{shown(command.path)} is a directory; only files can be appended to")
    if file is not None:
        require_content(command.path, file)
    present = (0, 0) if file is None else (file.inode, file.version)
    if present != (command.inode, command.version):
        raise Conflict(f"{shown(command.path)} changed while its tail chunk was being created; allocate a new one")
    path = command.path  # normalized, or `locate` would have refused it
    if parts.tails.at(path) is not None:
        raise Conflict(f"{shown(path)} already has an open tail chunk; append to that one")
    _check_handle(parts, command, is_lost=is_lost)
    count = 1 if file is None else extents.count(file.extents) + 1
    if file_extents.exceeds_file_limit(parts, count):
        raise LimitExceeded(
            f"{shown(path)} has reached the limit of {extents.EXTENTS_MAX} extents; merge them with `dfs compact`"
        )
    file_extents.require_room(parts, path, file, count)
    replication = parts.replication if file is None else file.replication
    new = NewAttributes(mode=REOPENED_MODE if is_lost else None, creator=command.creator, umask=command.umask)
    attributes = new_file(parts.namespace.inheritance_at(resolved), replication, new)
    reserved = command.size_max * replication + parts.keeper.kept_by_records(resolved) if command.reserves else 0
    parts.require_file_room(len(resolved.missing) + (file is None), reserved or replication, resolved)
    parts.require_total(0, command.size_max * replication)
    parts.tails.require_memory()
    serial = parts.namespace.next_id if parts.level >= LEVEL_ID_SKIPS else 0
    parts.tails.open(
        TailRecord(path, command.handle, command.servers, parts.clock_ms, reserved, serial),
        (alias.path for alias in resolved.aliases),
    )
    if serial:  # only now, because `open` can fail
        parts.namespace.allocate_id()
    if file is None:
        made = File(0, 0, parts.now_us, parts.now_us, attributes, 0, extents.EMPTY)
        parts.namespace.create_file(resolved, made, parts.now_us)
    elif command.umask is not None:
        clear_set_ids(parts, resolved)
    return Done()


def _check_handle(parts: StateParts, command: BeginTail, *, is_lost: bool) -> None:
    handle, servers = command.handle, command.servers
    text = id_text(handle[: ID_SIZE + 1])
    if len(handle) != ID_SIZE or not 1 <= command.size_max <= CHUNK_LENGTH_MAX:
        raise InvalidArgument(f"tail chunk {text} has an invalid handle or size limit ({command.size_max} bytes)")
    if handle in parts.chunks or parts.chunks.is_garbage(handle) or parts.tails.of_handle(handle) is not None:
        raise ChunkExists(error_texts.CHUNK_EXISTS(handle=text), handle=text)
    if allocated_ms(handle) < parts.horizon_ms and not is_lost:
        raise Conflict(f"tail chunk {text} was not opened within the orphan grace period; allocate a new one")
    if not 1 <= len(servers) <= REPLICATION_MAX or len(set(servers)) != len(servers):
        raise InvalidArgument(f"tail chunk {text} needs 1 to {REPLICATION_MAX} distinct servers, got {len(servers)}")
    for server_id in servers:
        if server_id not in parts.servers:
            raise InvalidArgument(f"tail chunk {text} is on server {id_text(server_id)[:64]}, which is not registered")


def _seal_effects(parts: StateParts, _sent: CommitTail, found: CommitTail) -> Effects:
    tail = parts.tails.of_handle(found.handle)
    return {} if tail is None else {tail.path: Effect.APPEND}


@leader_command(
    CommitTail, changes={"path": Change.ENTRY}, shares=(), new_chunks=None, versions=_seal_effects, is_user_change=False
)
def commit_tail(parts: StateParts, command: CommitTail) -> Done:
    """Add a sealed record-append chunk to its file. Only the first attempt succeeds; later ones get `Conflict`.

    `BeginTail` stands for the user's change: a copy of the state that has the open tail also gets its records.
    """
    tail = parts.tails.of_handle(command.handle) if parts.level >= LEVEL_INODES else parts.tails.at(command.path)
    if tail is None or tail.handle != command.handle:
        raise Conflict(f"tail chunk {id_text(command.handle)[:64]} of {shown(command.path)} is not open")
    resolved = parts.namespace.locate(tail.path)
    file = resolved.node
    if not isinstance(file, File):
        raise Conflict(f"{shown(command.path)} is not a file")  # unreachable while the invariants hold
    _check_sealed(parts, command, tail)
    parts.tails.close(tail.path)
    parts.tails.remember(file.inode, command.appenders, command.closed, parts.clock_ms)
    if command.length:
        edit = Edit(EditKind.APPEND, file.version, file.size)
        parts.chunks.add(command.handle, command.length, command.crc, command.servers)
        content = copy(file)
        added = [Extent(command.handle, 0, command.length)]
        file_extents.replace_range(parts, content, file.size, file.size, added, is_record_append=True)
        content.mtime_us, content.mtime_rest_ns, content.ctime_us = parts.now_us, 0, parts.now_us
        if parts.level >= LEVEL_INODES:
            content.mtime_us, content.mtime_rest_ns = _time_of_last_record(parts, command, tail, file)
        parts.namespace.set_content(resolved, content)
        parts.edits.record(file.version, edit)
        parts.tails.appended(file.inode, edit.old_version, file.version)
    else:
        record_empty_seal(parts, command.handle)
    return Done()


def _time_of_last_record(parts: StateParts, command: CommitTail, tail: TailRecord, file: File) -> tuple[int, int]:
    """Return a file's mtime, as (microseconds, extra nanoseconds), after its record-append chunk is sealed.

    Sealing is not a write, so the mtime should be that of the last record. An mtime that a mount set while appending is
    kept. Otherwise the time at which the leader saw the chunk reach its final length is used.
    """
    is_known = tail.begun_ms <= command.written_ms <= parts.clock_ms
    begun_ms, written_ms = tail.begun_ms - parts.clock_offset_ms, command.written_ms - parts.clock_offset_ms
    written_us = max(written_ms * 1000, file.mtime_us + 1) if is_known else parts.now_us
    if file.mtime_ms > max(begun_ms, written_us // 1000 - TOUCH_LAG_MS) and file.mtime_us <= parts.now_us:
        return file.mtime_us, file.mtime_rest_ns
    return min(written_us, parts.now_us), 0


def _check_sealed(parts: StateParts, command: CommitTail, tail: TailRecord) -> None:
    text = id_text(command.handle)
    if not 0 <= command.length <= CHUNK_LENGTH_MAX or not 0 <= command.crc <= 0xFFFFFFFF:
        raise InvalidArgument(f"tail chunk {text} has an invalid length ({command.length}) or CRC ({command.crc})")
    servers = set(command.servers)
    is_imported = allocated_ms(command.handle) < parts.began_ms  # sealed before the import: replicas may be anywhere
    if (
        bool(servers) != bool(command.length)
        or len(servers) != len(command.servers)
        or not (is_imported or servers <= set(tail.servers))
    ):
        raise InvalidArgument(f"tail chunk {text} was sealed on servers that do not match its replication chain")
    for server_id in command.servers:
        if server_id not in parts.servers:
            raise InvalidArgument(f"tail chunk {text} is on server {id_text(server_id)}, which is not registered")


@leader_command(ForgetAppenders, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def forget_appenders(parts: StateParts, command: ForgetAppenders) -> Done:
    if command.idle_ms < 1:
        raise InvalidArgument(f"appender idle timeout must be positive, got {command.idle_ms} ms")
    parts.tails.forget(command.idle_ms, command.limit, parts.clock_ms)
    return Done()
