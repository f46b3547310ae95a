"""The end of a history: without faults, the cluster must heal what can be healed, and then free all its space."""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator

from dfs.client.calls.batches import finished_count, outcomes_of
from dfs.errors import Conflict, DfsError
from dfs.master.compaction.survey import Survey
from dfs.master.state.commands import BALANCE_ASKED
from dfs.master.state.queries.listings import list_directory
from dfs.master.state.tree.file_walk import visible_after
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.rules.ids import ChunkHandle, allocated_ms, id_text, new_session_id
from dfs.rules.partial_names import is_saved_upload
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.disk import WHOLE, Copy, block_pieces
from tests.support.sim.cluster.protection import factor_of, members_of, used_chunks
from tests.support.sim.cluster.servers import SimServer

IDLE_S = 6  # without a write, after which the cluster counts as converged


async def converge(cluster: SimCluster, events: list[asyncio.Task[None]]) -> None:
    """End all faults, make the decisions that are an operator's, and wait until every chunk has its protection."""
    cluster.trace("END OF FAULTS")
    cluster.reply_loss_rate = cluster.outcome_loss_rate = cluster.wrong_parity_rate = 0
    await cluster.settle(lambda: _start_all(cluster) or [it for it in events if not it.done()] or not cluster.leader)
    for server in list(cluster.servers):
        if not server.is_destroyed and _is_leaving(cluster, server):
            cluster.add_server(server.home_rack, place=server.place)  # a later setrep may need as many as before
    write_counts = []
    for _ in range(3):  # a late server may reveal a rollback or a newer copy
        await cluster.step(2)
        with contextlib.suppress(DfsError):
            await cluster.ask(m.AcceptRollback())

    def unfinished() -> object:
        for server in cluster.servers:
            for handle in [handle for handle, copy in server.replicas.items() if copy.intact != WHOLE]:
                server.verify(handle)  # as the scrubber does
        if cluster.parts.history.rollback or cluster.parts.kept_copies.newer:
            cluster.spawn(cluster.ask(m.AcceptRollback()))
        if cluster.master.newer.is_searching and write_counts.count(cluster.write_count) == 10 * IDLE_S:
            cluster.spawn(_remove_destroyed(cluster))  # otherwise the leader waits an hour for their backups
        write_counts.append(cluster.write_count)
        cluster.oracle.protection.check_verdict()
        return (
            "the servers still write"
            if write_counts.count(cluster.write_count) < IDLE_S
            else next(_problems(cluster), None)
        )

    await cluster.settle(unfinished)


async def _remove_destroyed(cluster: SimCluster) -> None:
    destroyed = {server.server_id for server in cluster.servers if server.is_destroyed}
    for tail in [it for it in cluster.parts.tails.all() if destroyed.intersection(it.servers)]:
        with contextlib.suppress(DfsError):  # a tail that no server has would prevent the removal
            await cluster.ask(m.EndTail(tail.path, gives_up=True, is_forced=True))
    for server in cluster.servers:
        if server.is_destroyed and server.server_id in cluster.parts.servers:
            with contextlib.suppress(DfsError):  # the leader may have removed it meanwhile
                await cluster.ask(m.RemoveServer(id_text(server.server_id), is_forced=True))


def _start_all(cluster: SimCluster) -> None:
    for node in cluster.masters:
        if node.replication is not cluster.replication:
            node.install(cluster.replication)
    for node in (*cluster.masters, *(it for it in cluster.servers if not it.is_destroyed)):
        if not node.is_up:
            node.start()


def _is_leaving(cluster: SimCluster, server: SimServer) -> bool:
    return getattr(cluster.parts.servers.get(server.server_id), "is_leaving", False)


def _is_repairable(cluster: SimCluster, handle: ChunkHandle) -> bool:
    """Whether a chunk has a whole copy, can be assembled from damaged replicas, or be decoded from whole members."""

    def copies(member: ChunkHandle) -> list[Copy]:
        return [it for it in cluster.oracle.copies(member) if member == handle or it.intact == WHOLE]

    return cluster.oracle.blocks(cluster.parts, handle, copies) == WHOLE


def _problems(cluster: SimCluster) -> Iterator[object]:
    chunks, protection = cluster.chunks, cluster.oracle.protection
    versions = cluster.replication.lineage.files.versions
    for path in versions.names:
        if due := versions.due(path, cluster.clock.wall_ms()):
            yield "versions have not expired", path, due
    for path, _ in visible_after(cluster.parts.namespace.root, ""):
        if is_saved_upload(path.rpartition("/")[2]):
            yield "an unfinished upload has not expired", path
    handles = [handle for handle, _ in chunks.chunks()]
    lost = {it for handle in handles if not _is_repairable(cluster, handle) for it in members_of(chunks, handle)}
    staying_count = sum(it.is_up and not _is_leaving(cluster, it) for it in cluster.servers)
    for handle in (it for it in handles if it not in lost):
        chunk = chunks.view(handle)
        holders = [it for it in cluster.holders(handle) if it.replicas[handle].length == chunk.length]
        if handle in cluster.replication.lineage.sealed_s and allocated_ms(handle) < cluster.parts.incarnation_start_ms:
            # A restored state sealed the tail again. Only the hourly report finds the replicas of the lost state.
            holders = [it for it in holders if it.server_id in chunk.servers]
        staying = tuple(it.server_id for it in holders if not _is_leaving(cluster, it))
        listed = {it.server_id for it in cluster.servers if it.is_up and it.server_id in chunk.servers}
        if len(staying) != (1 if chunk.group else min(staying_count, chunk.replication)):
            yield "wrong number of replicas", handle, holders, chunk
        if not set(staying) <= listed <= {it.server_id for it in holders}:
            yield "the chunk map is wrong", handle, holders, chunk
        if chunk.group and (listed != set(staying) or len(holders) > 1):
            yield "not drained or trimmed", handle, holders, chunk
        if chunk.group and handle in chunk.group.data and not chunk.reference_count:
            yield "held", handle, chunk
    for handle in (it for it in used_chunks(chunks) if chunks.group_of(it) and it not in lost):
        found, parity_count = protection.tolerance(chunks, handle, cluster.holders), len(chunks.group_of(handle).parity)
        if found.servers < max(parity_count, factor_of(chunks, handle) - 1):
            yield "degraded", handle, found
        if found.racks < protection.has_racks():
            yield "crowded", handle, found
    yield from _unsaved_blocks(cluster, lost)
    status = cluster.master.erasure.status()
    if not lost and (
        status.pending_size or status.problem or status.stored_size != status.coded_size + status.parity_size
    ):
        yield status
    if not lost and chunks.groups and not cluster.parts.erasure_policies:
        yield "groups remain without a policy"
    if not lost and (cluster.master.healing.move_sources or cluster.parts.balance[0] == BALANCE_ASKED):
        yield "balancing has not ended"


def _unsaved_blocks(cluster: SimCluster, lost: set[ChunkHandle]) -> Iterator[object]:
    """A chunk that cannot be repaired must keep only the bytes that are lost."""
    survey = Survey(cluster.parts, damaged=lost) if lost else None
    for handle in sorted(it for it in lost if survey and not _is_repairable(cluster, it)):
        readable = cluster.oracle.blocks(cluster.parts, handle, cluster.readable_copies)
        for use in survey.uses(handle):
            if readable & sum(block_pieces(use.offset, use.length, cluster.chunks.view(handle).length)):
                yield "readable bytes are not saved", handle, use


async def delete_everything(cluster: SimCluster, snapshots: Iterable[str]) -> None:
    """Delete all files and strays. No chunk may remain on any disk, unless it may belong to a lost namespace."""
    cluster.trace("DELETE EVERYTHING")
    await _remove_destroyed(cluster)
    if cluster.parts.writers.is_imported and cluster.parts.is_untouched:
        await cluster.change(m.MakeDirectory, "/used")  # `delete-strays` refuses a state that never had a file
    for _ in range(12):
        with contextlib.suppress(DfsError):
            await _delete_files(cluster, snapshots)
            if not cluster.parts.is_untouched:
                await cluster.ask(m.TakeBackup())
        await cluster.step(cluster.config.garbage_grace_s + 2)
        if not (left := _remaining(cluster)):
            return
        if cluster.parts.writers.is_imported:
            with contextlib.suppress(DfsError):
                await cluster.recovery.delete_strays(cluster.servers, is_forced=True)
        if not cluster.chunks.garbage_count:
            for server in cluster.servers:  # only the hourly report finds an orphan
                cluster.master.reports.request_report(server.server_id)
            await cluster.step(4)
    raise AssertionError(f"these chunks were not deleted: {cluster.shown(left)}")


async def _delete_files(cluster: SimCluster, snapshots: Iterable[str]) -> None:
    for name in snapshots:
        with contextlib.suppress(DfsError):
            await cluster.change(m.RemoveSnapshot, "/cold", name)
    for tail in list(cluster.parts.tails.all()):
        while cluster.master.pins.has_holds:
            await cluster.step(1)
        with contextlib.suppress(Conflict):
            await cluster.ask(m.EndTail(tail.path, gives_up=True, is_forced=True))
    await _delete_versions(cluster)
    for entry in list_directory(cluster.parts, "/", "", 100)[0]:
        await cluster.change(m.Delete, f"/{entry.path}", recursive=True, skip_trash=True)
    if len(cluster.parts.trash):
        await cluster.change(m.EmptyTrash)


async def _delete_versions(cluster: SimCluster) -> None:
    """Delete all file versions, oldest first. Those in compliance mode remain for a later attempt."""
    names = cluster.replication.lineage.files.versions.names
    versions = [(path, it) for path in names for it in reversed(names[path])]
    for path, version in versions:
        if version.lock.is_held:
            await cluster.change(m.ChangeVersion, path, 1, version.id, is_held=False, bypass=True)
    entries = tuple(m.DeletedVersion(path, version_id=it.id) for path, it in versions)
    while entries:
        call = CallId(new_session_id(), 1, 1)
        reply = await cluster.ask(m.DeleteVersions(call, entries, 1, skip_trash=True, bypass=True))
        is_answered = isinstance(reply, m.DeleteVersionsReply)
        entries = entries[finished_count(outcomes_of(reply, len(entries))) :] if is_answered else ()


def _remaining(cluster: SimCluster) -> list[object]:
    began_ms = 0 if cluster.parts.writers.is_imported else cluster.parts.incarnation_start_ms
    held = [(it, handle) for it in cluster.servers for handle in it.disk.handles() if allocated_ms(handle) >= began_ms]
    damaged_tails = {  # `delete-strays` keeps a lost tail whose records it cannot save
        handle
        for it, handle in held
        if handle in it.disk.tails
        and handle in it.disk.damaged
        and allocated_ms(handle) < cluster.parts.incarnation_start_ms
    }
    stored = [(it, handle) for it, handle in held if handle not in damaged_tails]
    return stored or [handle for handle, _ in cluster.chunks.chunks()] or list(cluster.chunks.garbage())
