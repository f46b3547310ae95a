"""Handlers for the leader's internal commands: servers, replicas, expiry, options, writers and the feature level.

The background tasks in `dfs.master` decide when to propose them.
"""

from dataclasses import replace

from dfs.errors import Conflict, InvalidArgument, NotFound
from dfs.master.state import commands
from dfs.master.state.clients.sessions import ALL_WRITERS, WRITER_ID_MAX, WRITERS_MAX
from dfs.master.state.cluster.backups import Pin
from dfs.master.state.handlers.backup_commands import pin_export, record_collection, record_losses
from dfs.master.state.handlers.content_commands import check_replication
from dfs.master.state.handlers.hold_commands import hold_all
from dfs.master.state.levels import (
    LEVEL_COMPACTION,
    LEVEL_CREATED,
    LEVEL_FIRST,
    LEVEL_MIRRORS,
    LEVEL_PULL_NOTES,
    LEVEL_TIMELINES,
)
from dfs.master.state.operations.declarations import leader_command
from dfs.master.state.parts import TIME_MAX_MS, StateParts
from dfs.master.state.queries.groups import may_trim
from dfs.master.state.views import RegisteredServer
from dfs.net.messages import Done, EmptyTrashReply
from dfs.rules.ids import ServerId, id_text


@leader_command(commands.SetServerMode, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def set_server_mode(parts: StateParts, command: commands.SetServerMode) -> Done:
    server = _known(parts, command.server_id)
    if not 0 <= command.maintenance_until_ms <= TIME_MAX_MS:
        raise InvalidArgument(f"maintenance end time {command.maintenance_until_ms} ms is out of range")
    parts.servers[server.server_id] = replace(
        server, is_leaving=command.is_leaving, maintenance_until_ms=command.maintenance_until_ms
    )
    return Done()


@leader_command(commands.ForgetServer, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def forget_server(parts: StateParts, command: commands.ForgetServer) -> Done:
    """Remove a server that nothing refers to. The leader unregisters its replicas first, in bounded batches."""
    server_id = _known(parts, command.server_id).server_id
    replicas, garbage = parts.chunks.replica_count_of(server_id), parts.chunks.garbage_count_of(server_id)
    if replicas or garbage:
        raise Conflict(
            f"cannot remove chunk server {id_text(server_id)}: it still has {replicas} registered replicas and "
            f"{garbage} garbage chunks"
        )
    tails = sum(server_id in tail.servers for tail in parts.tails.all())
    if tails:
        raise Conflict(
            f"cannot remove chunk server {id_text(server_id)}: it holds {tails} open tails; retry after the leader "
            "has sealed them, which it does automatically"
        )
    del parts.servers[server_id]
    return Done()


@leader_command(commands.TrimReplicas, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def trim_replicas(parts: StateParts, command: commands.TrimReplicas) -> Done:
    """Unregister surplus replicas. Each chunk is rechecked here, so none survives fewer losses than promised."""
    for handle in command.handles:
        chunk = parts.chunks.view(handle)
        if chunk is not None and may_trim(parts, chunk, command.server_id):
            parts.chunks.drop_replica(handle, command.server_id, is_surplus=True)
    return Done()


@leader_command(commands.SetBalance, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def set_balance(parts: StateParts, command: commands.SetBalance) -> Done:
    if command.mode not in commands.BALANCE_MODES:
        raise InvalidArgument(f"unknown balance mode {command.mode}")
    if not 0 <= command.threshold_ppm <= commands.BALANCE_THRESHOLD_MAX_PPM:
        raise InvalidArgument(f"balance threshold must be between 0 and 100%, got {command.threshold_ppm} ppm")
    parts.balance_mode, parts.balance_threshold_ppm = command.mode, command.threshold_ppm
    return Done()


def _known(parts: StateParts, server_id: ServerId) -> RegisteredServer:
    server = parts.servers.get(server_id)
    if server is None:
        raise NotFound(f"no chunk server has the ID {id_text(server_id)}")
    return server


@leader_command(commands.PutServer, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def put_server(parts: StateParts, command: commands.PutServer) -> Done:
    parts.servers.put(RegisteredServer(command.server_id, command.name, command.address, command.rack))
    return Done()


@leader_command(commands.PutHardware, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def put_hardware(parts: StateParts, command: commands.PutHardware) -> Done:
    parts.servers.put_hardware(_known(parts, command.server_id), command.boot_id, command.devices)
    return Done()


@leader_command(commands.ChangeReplicas, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def change_replicas(parts: StateParts, command: commands.ChangeReplicas) -> Done:
    """Register and unregister replicas.

    A lost replica of a garbage chunk counts as deleted. A server that lost an unsealed record-append chunk is removed
    from that chunk's replication chain.
    """
    server = parts.servers.get(command.server_id)
    if server is None:
        return Done()
    record_losses(parts, server.server_id, (change.handle for change in command.changes if not change.is_added))
    for change in command.changes:
        if change.is_added:
            parts.chunks.add_replica(change.handle, server.server_id, change.length, change.crc)
        elif not parts.tails.leave(change.handle, server.server_id):
            parts.chunks.drop_replica(change.handle, server.server_id)
    return Done()


@leader_command(commands.MoveInline, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def move_inline(parts: StateParts, command: commands.MoveInline) -> Done:
    """Drop the inline data of each chunk that has a registered replica on all servers that the command lists."""
    for move in command.moves:
        parts.chunks.drop_inline_data(move.handle, move.servers)
    return Done()


@leader_command(commands.ExpireTrash, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def expire_trash(parts: StateParts, command: commands.ExpireTrash) -> EmptyTrashReply:
    """Release expired trash entries in O(entries). Their subtrees are freed in bounded steps after each command."""
    parts.sweeps.step(parts.keeper)  # not after every command: a batch of them would stall the master
    due: list[int] = []
    for trash_id in parts.trash.oldest_ids(command.limit):
        entry = parts.trash.get(trash_id)
        if entry is None or entry.deleted_ms + parts.trash_keep_ms > parts.clock_ms:
            break
        due.append(trash_id)
    size = parts.namespace.purge(due)
    oldest_ms = parts.trash.oldest_ms()
    return EmptyTrashReply(len(due), size, oldest_ms is not None and oldest_ms + parts.trash_keep_ms <= parts.clock_ms)


@leader_command(commands.ContinueSweep, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def continue_sweep(parts: StateParts, command: commands.ContinueSweep) -> Done:
    if parts.sweeps and command.limit > 0:
        parts.sweeps.take_turn(parts.keeper, command.turn, command.limit)
    return Done()


@leader_command(commands.ExpireKeyTrash, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def expire_key_trash(parts: StateParts, command: commands.ExpireKeyTrash) -> EmptyTrashReply:
    accounts = parts.yielding_accounts(command.key_id)
    due = sorted({it for it in command.trash_ids if parts.trash.of_keys.is_charged(it, accounts)})
    return EmptyTrashReply(len(due), parts.namespace.purge(due), False)


@leader_command(commands.ForgetGarbage, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def forget_garbage(parts: StateParts, command: commands.ForgetGarbage) -> Done:
    record_collection(parts, command.handles)
    record_losses(parts, command.server_id, command.handles)
    for handle in command.handles:
        parts.chunks.forget_garbage(handle, command.server_id)
    return Done()


@leader_command(commands.BeginIncarnation, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def begin_incarnation(parts: StateParts, command: commands.BeginIncarnation) -> Done:
    if not 0 < command.incarnation <= WRITER_ID_MAX:
        raise InvalidArgument(f"incarnation ID {command.incarnation} is out of range")
    parts.writers.incarnation = parts.writers.incarnation or command.incarnation
    return Done()


@leader_command(commands.FenceWriters, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def fence_writers(parts: StateParts, command: commands.FenceWriters) -> Done:
    """Mark the uncommitted chunks of abandoned uploads as impossible to commit.

    The cutoff time is capped at the replicated state's clock, so chunks allocated later stay valid.
    """
    if max(len(command.writers), len(command.living)) > WRITERS_MAX or ALL_WRITERS in (
        *command.writers,
        *command.living,
    ):
        raise InvalidArgument(f"a command can list at most {WRITERS_MAX} writers, and ID {ALL_WRITERS} is reserved")
    parts.writers.advance(min(command.horizon_ms, parts.clock_ms), command.living)
    parts.writers.abandon(command.writers, parts.clock_ms)
    return Done()


@leader_command(commands.FenceStrays, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def fence_strays(parts: StateParts, _command: commands.FenceStrays) -> Done:
    parts.horizon_ms = max(parts.horizon_ms, min(parts.began_ms, parts.clock_ms))
    return Done()


@leader_command(commands.ExpireSessions, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def expire_sessions(parts: StateParts, command: commands.ExpireSessions) -> Done:
    if command.idle_ms < 1:
        raise InvalidArgument(f"session idle timeout must be positive, got {command.idle_ms} ms")
    parts.sessions.expire(command.idle_ms, command.limit, parts.clock_ms)
    return Done()


@leader_command(commands.SetOptions, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def set_options(parts: StateParts, command: commands.SetOptions) -> Done:
    check_replication(command.replication)
    if not 0 <= command.trash_keep_ms <= TIME_MAX_MS:
        raise InvalidArgument(f"trash retention of {command.trash_keep_ms} ms is out of range")
    if not 1 <= command.orphan_grace_ms <= TIME_MAX_MS:
        raise InvalidArgument(f"orphan grace period of {command.orphan_grace_ms} ms is out of range")
    parts.trash_keep_ms, parts.replication = command.trash_keep_ms, command.replication
    parts.orphan_grace_ms = command.orphan_grace_ms
    parts.tick(parts.clock_ms)  # a shorter grace period advances the horizon immediately
    return Done()


@leader_command(commands.RaiseLevel, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def raise_level(parts: StateParts, command: commands.RaiseLevel) -> Done:
    starts_compaction = parts.level < LEVEL_COMPACTION <= command.level
    if parts.level < LEVEL_MIRRORS <= command.level:
        parts.lineage.choose_salt(parts.clock_ms, parts.writers.incarnation)
    if parts.level < LEVEL_PULL_NOTES <= command.level:
        parts.removed_snapshots.cover(parts.calendar_ms)
    if parts.level == LEVEL_FIRST and parts.is_untouched and command.level >= LEVEL_CREATED:
        parts.lineage.created_level = command.level
    starts_timelines = parts.level < LEVEL_TIMELINES <= command.level
    parts.raise_level(command.level)
    for root in sorted(parts.versioned) if starts_timelines else ():
        if not parts.versioned[root]:
            parts.keeper.timelines.follow_state(root, is_new=True)
    if starts_compaction and command.export_keep_ms:
        pin_export(parts, commands.PinExport(Pin(0, parts.clock_ms, parts.clock_ms + command.export_keep_ms)))
    if starts_compaction and command.hold_ms:
        hold_all(parts, parts.clock_ms + command.hold_ms)
    return Done()
