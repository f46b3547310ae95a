"""Checks of the stored data: space for new chunks, live replicas and repair."""

from collections.abc import Iterator

from dfs.config import ClusterConfig
from dfs.health.checks.state import time_text
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation, is_running
from dfs.net.messages import GetClusterStatusReply
from dfs.net.parts import ProtectionStatus, ServerStatus
from dfs.rules.formatting import count_text, names_text, size_text


def check_chunks(seen: Observation) -> Iterator[Finding]:
    if (status := seen.cluster) is None:
        return
    if count := status.healing.blocked_count:
        what = f"{count_text(count, 'chunk')} cannot be re-replicated: {status.healing.blocked_reason}"
        why = "these chunks stay under-replicated, and another failure may make them unreadable"
        todo = "restart stopped chunk servers, or add a server or disk space"
        if advice := deleted_data_advice(status):
            todo = f"{advice}. Otherwise, {todo}"
        yield problem(Code.REPAIR_BLOCKED, "cluster", what, why, todo)
    if full := full_text(status, seen.config):
        why = "writes fail, unless the trash of their access key gives way; existing data is safe and readable"
        todo = "delete files and run `dfs trash empty`, which says when the space is free, or add disks or servers"
        if status.space.snapshot_count or seen.uses_key:
            todo += ". Snapshots keep the space of their files; `dfs snapshot du` shows how much each holds"
        if old_size := sum(root.size for root in seen.versioned):
            todo += f". Old file versions hold {size_text(old_size)}, which `dfs versions rm --skip-trash` deletes"
        yield problem(Code.CLUSTER_FULL, "cluster", full, why, todo, summary=full)
    yield from _check_expired_trash(status)
    if seen.uses_key:
        return
    yield from _check_single_copies(status)
    if found := [*_check_replicas(status), *_check_protection(status.protection)]:
        yield from found
    elif (count := status.space.chunk_count) < 2:
        yield ok("chunks", "cluster", "the only chunk is fully replicated" if count else "no chunks yet")
    elif status.erasure.is_assessed:
        coded = " or erasure-coded" if status.erasure.groups else ""
        yield ok("chunks", "cluster", f"all {count} chunks are fully replicated{coded}")
    if status.space.unclaimed_count:
        size = size_text(status.space.unclaimed_stored_size)
        yield ok("space", "cluster", f"{size} in unfinished uploads; interrupted uploads are removed within minutes")


def has_room(server: ServerStatus, chunk_size: int) -> bool:
    """Whether a server can store another chunk."""
    if not server.disks:
        return server.free >= chunk_size
    return any(disk.state == "ok" and disk.free >= chunk_size for disk in server.disks)


def deleted_data_advice(status: GetClusterStatusReply) -> str:
    """Return how to free space for a blocked repair, or "" unless a server is full while deleted data is kept."""
    usable = (it for it in status.servers if is_running(it) and not it.mode)
    working = (it for it in usable if any(disk.state in ("ok", "full") for disk in it.disks))
    full = [server.info.name for server in working if not has_room(server, status.chunk_size)]
    space, ways = status.space, []
    if space.trash_size:
        ways.append(f"the trash holds {size_text(space.trash_size)}, which `dfs trash empty` deletes permanently")
    if space.snapshot_count:
        ways.append("`dfs snapshot du` shows what the removal of each snapshot would free")
    if not (full and ways):
        return ""
    return (
        f"{names_text(full)} {'is' if len(full) == 1 else 'are'} full, and deleted data takes space: {'; '.join(ways)}"
    )


def _check_expired_trash(status: GetClusterStatusReply) -> Iterator[Finding]:
    if expired := status.expired_trash:
        entries = count_text(sum(it.entry_count for it in expired), "trash entry", "trash entries")
        size, keys = size_text(sum(it.size for it in expired)), names_text([it.key_name for it in expired])
        last = time_text(max(it.time_ms for it in expired))
        what = f"{entries} ({size}) expired early because the cluster was full, the last at {last}; deleted by: {keys}"
        why = "the oldest trash of an access key gives way to its writes, so its deletes may not be undoable for long"
        todo = "add disks or chunk servers, or lower trash_keep"
        yield problem(Code.TRASH_EXPIRED_EARLY, "cluster", what, why, todo, summary=f"trash: {what}")


def full_text(status: GetClusterStatusReply, config: ClusterConfig | None) -> str:
    """Return a message if the cluster is too full to store a new file, otherwise an empty string."""
    servers = [server for server in status.servers if is_running(server) and not server.mode]
    free_sizes = [
        min(server.free, max((disk.free for disk in server.disks if disk.state == "ok"), default=server.free))
        for server in servers
    ]
    count = sum(size >= status.chunk_size for size in free_sizes)  # a chunk must fit on a single disk
    all_reported = all(server.disks or server.free for server in servers)  # unknown until the first heartbeat
    needed = (config.replicas_min if config is not None else 0) or 2
    if not all_reported or count >= min(needed, status.replication, len(servers)):
        return ""
    known = count_text(len(servers), "chunk server has", "chunk servers have")
    return f"full: {count} of {known} space for another chunk, so no file can be stored"


def lost_count(status: GetClusterStatusReply) -> int:
    """Return the number of chunks that have no replica on a live server, not even a damaged one."""
    return max(0, status.space.missing - status.healing.salvage_count)


def _check_replicas(status: GetClusterStatusReply) -> Iterator[Finding]:
    def share(count: int, singular: str = "has", plural: str = "have") -> str:
        return f"{count} of {count_text(status.space.chunk_count, 'chunk')} {singular if count == 1 else plural}"

    if count := lost_count(status):
        what, why = f"{share(count)} no live replica", "the affected files cannot be read"
        todo = f"{_fsck(status)} lists the affected files; `dfs explain FILE` shows which servers to restart"
        summary = f"{count_text(count, 'chunk')} without any live replica"
        yield problem(Code.CHUNKS_MISSING, "cluster", what, why, todo, summary=summary)
    if count := status.healing.salvage_count:
        what = f"{share(count)} only damaged replicas"
        why = "a block that is corrupt in every replica cannot be read; all other blocks are kept and readable"
        todo = "the chunks are rebuilt automatically; if this persists, restore what `dfs fsck --snapshots` lists"
        todo += ". Files in snapshots and in the trash count too. `dfs snapshot pull --verify` repairs a mirror"
        summary = f"{count_text(count, 'chunk')} with only damaged replicas"
        yield problem(Code.CHUNKS_DAMAGED, "cluster", what, why, todo, summary=summary)
    if count := status.space.under_replicated_live:
        what, why = f"{share(count, 'is', 'are')} under-replicated", "further failures may make these chunks unreadable"
        todo = f"{_fsck(status)} lists the affected files; `dfs explain FILE` shows the pending repair"
        summary = f"{count_text(count, 'chunk')} under-replicated"
        yield problem(Code.CHUNKS_UNDER_REPLICATED, "cluster", what, why, todo, summary=summary)
    if count := status.space.single:
        left = "no redundancy left" if status.erasure.groups else "only one replica"  # a healthy member has one too
        what, why = f"{share(count)} {left}", "a single machine failure can make these chunks unreadable"
        todo = f"restart or add chunk servers; `dfs status` shows repair progress, {_fsck(status)} lists the files"
        summary = f"{count_text(count, 'chunk has', 'chunks have')} {left}"
        yield problem(Code.CHUNKS_SINGLE_REPLICA, "cluster", what, why, todo, summary=summary)


def _check_protection(protection: ProtectionStatus) -> Iterator[Finding]:
    domain = protection.domain_kind
    if names := protection.unchecked_servers:
        what = f"the leader is still checking the replicas of {names_text(names)}"
        why = "a server may have lost replicas while it was stopped, or during an election"
        todo = "wait before you stop a chunk server; this takes seconds, or minutes on a large cluster"
        yield problem(Code.REPLICAS_UNCHECKED, "cluster", what, why, todo, summary=what)
    if count := protection.single_rack_count:
        what = f"{count_text(count, 'chunk')} would not survive the loss of a {domain}"
        why = f"all their replicas are in one {domain}"
        todo = f"replicas move automatically; if this persists, add servers or space in other {domain}s"
        yield problem(Code.CHUNKS_SINGLE_RACK, "cluster", what, why, todo, summary=what)
    if count := protection.weak_tail_count:
        what = f"the appended records of {count_text(count, 'file')} have too few replicas"
        why = f"the newest records are on too few servers, or in only one {domain}"
        todo = "restart or add chunk servers; the tails are then sealed and repaired automatically"
        todo += ". If no server has the records, see `dfs admin seal --help`"
        yield problem(Code.TAILS_UNDER_REPLICATED, "cluster", what, why, todo, summary=what)


def _check_single_copies(status: GetClusterStatusReply) -> Iterator[Finding]:
    """The masters cannot tell whether the factor was chosen, or is from before `replication` was raised."""
    if count := status.protection.single_copy_count:
        amount = f"{size_text(status.protection.single_copy_size)} in {count_text(count, 'chunk')}"
        what = f"{amount} {'has' if count == 1 else 'have'} only one copy, although replication is {status.replication}"
        why = (
            "their files, which may be in snapshots or the trash, have a factor of 1, so one failed disk destroys them"
        )
        todo = f"{_fsck(status)} names the files; {single_copy_remedy(status)}"
        yield problem(Code.CHUNKS_WITHOUT_REDUNDANCY, "cluster", what, why, todo, summary=f"{what}: {todo}")


def single_copy_remedy(status: GetClusterStatusReply) -> str:
    """Return how to add replicas to all data whose replication factor is 1."""
    command = f"`dfs setrep -R {status.replication} --retained /`"
    return f"unless that is intended, run {command}, which also covers snapshots and the trash"


def _fsck(status: GetClusterStatusReply) -> str:
    return "`dfs fsck --snapshots`" if status.space.snapshot_count else "`dfs fsck`"
