"""The metrics that a master exports (docs/reference/metrics.md).

Every master exports the metrics of the replicated state. Only the leader receives heartbeats, so only it exports
metrics about chunk servers; on other masters these are absent rather than 0.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import astuple

import dfs
from dfs.documents import mirror_age_s
from dfs.health.checks.erasure import fewest_losses
from dfs.health.diagnosis import diagnose
from dfs.health.observation import Observation
from dfs.health.selections import LEADER_EXPORTS, MASTER_EXPORTS
from dfs.master.assembly import Master
from dfs.master.state.queries.mirrors import mirror_statuses
from dfs.master.state.queries.space import space_status
from dfs.net.messages import BackupStatus, CompactionStatus, ErasureStatus, GetClusterStatusReply, MirrorStatus
from dfs.net.metrics_port import Family, counter, gauge, histogram
from dfs.net.parts import HealingStatus
from dfs.raft.storage.journal import CHECKPOINTS, SYNCS
from dfs.runtime.log import unexpected

SNAPSHOT_TIMEOUT_S: Final = 3.0  # for the event loop to collect the values for one scrape
ROLES: Final = ("leader", "follower", "candidate", "joining", "learner", "removed", "stopped")
STATES: Final = ("alive", "slow", "late", "dead")
MODES: Final = ("draining", "drained", "maintenance")
REPLICAS_LABEL_MAX: Final = 3  # chunks with more live replicas count as "3+"


class MasterMetrics:
    """All metrics of one master. `families` must run on the master's event loop."""

    def __init__(self, master: Master, connection_count: Callable[[], int]) -> None:
        self._name, self._cluster = master.name, master.config.name
        self._master, self._state, self._meter = master, master.state, master.meter
        self._leadership, self._log = master.leadership, master.log
        self._connection_count = connection_count

    def collect_from(self, loop: asyncio.AbstractEventLoop) -> Callable[[], list[Family]]:
        """Return a thread-safe collector that reads the values on `loop`, so that they are consistent."""

        async def snapshot() -> list[Family]:
            return [*self.families()]

        return lambda: asyncio.run_coroutine_threadsafe(snapshot(), loop).result(SNAPSHOT_TIMEOUT_S)

    def families(self) -> Iterator[Family]:
        yield gauge(
            "dfs_build_info",
            "Always 1; the labels identify the node and its version.",
            {(self._cluster, self._name, "master", dfs.__version__): 1.0},
            ("cluster", "node", "role", "version"),
        )
        yield counter(
            "dfs_unexpected_errors",
            "Unexpected errors after which the node continued, by log event.",
            *_by("event", unexpected()),
        )
        yield from self._raft()
        yield from self._work()
        yield from self._files()
        status = self._master.master_status.current()
        if status.disk_capacity:
            yield gauge("dfs_master_disk_capacity_bytes", "Size of the disk of data_dir.", status.disk_capacity)
            yield gauge("dfs_master_disk_free_bytes", "Free space on the disk of data_dir.", status.disk_free)
        view = self._master.cluster_status.current() if self._leadership.is_leader else None
        mirrors = [] if view is None else [*mirror_statuses(self._state.parts)]  # a follower may be out of date
        if view is not None:
            yield from self._servers(view)
            yield from mirror_families(mirrors, status.clock_ms)
        schedules, config = [] if view is None else [*self._master.schedules.statuses()], self._leadership.config
        seen = Observation([status], cluster=view, config=config, mirrors=mirrors, schedules=schedules)
        yield findings_family(seen)
        if view is not None:
            yield server_findings_family(seen)

    def _raft(self) -> Iterator[Family]:
        status, checkpoint, stale_s = self._leadership.status(), self._log.checkpoint_file(), self._log.staleness_s()
        yield gauge("dfs_master_is_leader", "1 if this master is the leader.", float(self._leadership.is_leader))
        roles = {role: role == status.role for role in ROLES}
        yield gauge("dfs_master_role", "1 for the current Raft role of this master.", *_by("role", roles))
        yield gauge("dfs_master_has_leader", "1 if this master knows the leader.", float(status.leader is not None))
        yield gauge("dfs_master_term", "Raft term.", status.term)
        yield gauge("dfs_master_commit_index", "Index of the last committed log entry.", status.commit_index)
        yield gauge("dfs_master_applied_index", "Index of the last applied log entry.", status.applied_index)
        yield counter("dfs_master_leaderships", "Times this master became the leader.", self._meter.leaderships)
        checked = self._log.checksum_status.index
        yield gauge("dfs_master_checksum_index", "Log index of the latest checksum of the state, or 0.", checked)
        if stale_s is not None:
            yield gauge("dfs_master_staleness_seconds", "Upper bound on the staleness of the local state.", stale_s)
        yield histogram("dfs_master_journal_sync_seconds", "Time to write and fsync the journal.", SYNCS.snapshot())
        text = "Time for which the journal write in progress has been waiting for the disk."
        yield gauge("dfs_master_disk_wait_seconds", text, status.disk_wait_s)
        yield histogram("dfs_master_checkpoint_seconds", "Time to write a checkpoint.", CHECKPOINTS.snapshot())
        if checkpoint is not None:
            yield gauge("dfs_master_checkpoint_age_seconds", "Age of the newest checkpoint.", checkpoint.age_s)
            yield gauge("dfs_master_checkpoint_size_bytes", "Size of the newest checkpoint.", checkpoint.size)
            yield gauge("dfs_master_checkpoint_index", "Last log entry in the newest checkpoint.", checkpoint.index)

    def _work(self) -> Iterator[Family]:
        meter = self._meter
        yield histogram(
            "dfs_master_request_seconds",
            "Request latency by message type; mutations include the wait for a quorum.",
            meter.requests.snapshots(),
            "message",
        )
        yield gauge(
            "dfs_master_requests_in_progress",
            "Requests being processed or waiting for a quorum, by message type.",
            *_by("message", dict(sorted(meter.in_progress.items()))),
        )
        failures = _by("code", meter.errors.values())
        yield counter("dfs_master_request_errors", "Requests that were refused or failed, by code.", *failures)
        yield gauge(
            "dfs_master_connections", "Open connections of clients and chunk servers.", self._connection_count()
        )
        yield histogram("dfs_master_loop_lag_seconds", "Event loop lag.", meter.loop_lag.snapshot())
        yield gauge("dfs_master_sessions", "Client sessions in the replicated state.", len(self._state.parts.sessions))

    def _files(self) -> Iterator[Family]:
        space = space_status(self._state.parts, None)
        yield gauge("dfs_files", "Number of files.", space.file_count)
        yield gauge("dfs_directories", "Number of directories.", space.directory_count)
        yield gauge("dfs_live_bytes", "Size of all files, before replication.", space.live_size)
        yield gauge("dfs_trash_bytes", "Size of the trash, before replication.", space.trash_size)
        yield gauge("dfs_trash_entries", "Number of trash entries.", space.trash_count)
        yield gauge("dfs_snapshots", "Number of directory snapshots.", space.snapshot_count)
        yield gauge("dfs_snapshot_bytes", "Size of the files in all snapshots, shared or not.", space.snapshot_size)
        yield gauge("dfs_chunks", "Number of chunks.", space.chunk_count)
        yield gauge("dfs_stored_bytes", "Size of all registered replicas.", space.chunk_stored_size)
        yield gauge("dfs_inline_chunks", "Small chunks stored inline in the masters' state.", space.inline_count)
        yield gauge("dfs_inline_bytes", "Size of all inline chunks.", space.inline_size)
        yield gauge("dfs_garbage_chunks", "Unreferenced chunks that still have replicas.", space.garbage_count)
        yield gauge("dfs_garbage_bytes", "Size of all replicas of unreferenced chunks.", space.garbage_stored_size)

    def _servers(self, view: GetClusterStatusReply) -> Iterator[Family]:
        live = {server.info.server_id for server in view.servers if server.state != "dead"}
        counts = [0] * (REPLICAS_LABEL_MAX + 1)
        for _, live_count, _, chunk_count, _ in self._master.monitor.tallies(live):
            counts[min(live_count, REPLICAS_LABEL_MAX)] += chunk_count
        by_replicas = {f"{it}{'+' if it == REPLICAS_LABEL_MAX else ''}": chunks for it, chunks in enumerate(counts)}
        yield gauge(
            "dfs_chunks_by_live_replicas",
            "Chunks by number of live replicas: 0 is unreadable, 1 has no redundancy.",
            *_by("replicas", by_replicas),
        )
        space = view.space
        yield gauge(
            "dfs_chunks_under_replicated",
            "Chunks with fewer live replicas than their goal.",
            space.under_replicated_live,
        )
        losses = {"server": view.protection.server_losses, "rack": view.protection.rack_losses}
        losses["machine"] = view.protection.machine_losses
        known = {domain: count for domain, count in losses.items() if count is not None}
        text = "Further losses that all data with redundancy survives; -1 if some is unreadable."
        yield gauge("dfs_losses_tolerated", text, *_by("domain", known))
        yield gauge("dfs_chunks_missing", "Chunks without a live replica.", space.missing)
        yield gauge(
            "dfs_masters_rolled_back", "1 while deletions are suspended after a rollback.", int(bool(view.rollback))
        )
        states, modes = Counter(dict.fromkeys(STATES, 0)), Counter(dict.fromkeys(MODES, 0))
        states.update(server.state for server in view.servers)
        modes.update(server.mode for server in view.servers if server.mode)
        ages = {server.info.name: server.heartbeat_age_s for server in view.servers if server.heartbeat_age_s >= 0}
        capacity = sum(server.capacity for server in view.servers if server.info.server_id in live)
        free = sum(server.free for server in view.servers if server.info.server_id in live)
        yield gauge("dfs_chunk_servers", "Chunk servers by state.", *_by("state", states))
        yield gauge("dfs_chunk_servers_set_aside", "Chunk servers by administrative mode.", *_by("mode", modes))
        text = "Time since the leader's last heartbeat from the server."
        yield gauge("dfs_chunk_server_heartbeat_age_seconds", text, *_by("server", ages))
        failing = {server.info.name: bool(server.probe_failure) for server in view.servers}
        text = "1 if the server sends heartbeats, but the leader cannot connect to it or exchange large packets."
        yield gauge("dfs_chunk_server_unreachable", text, *_by("server", failing))
        text = "How far the cluster time is ahead of the clocks."
        yield gauge("dfs_cluster_time_ahead_seconds", text, view.time_ahead_ms / 1000)
        yield gauge("dfs_capacity_bytes", "Capacity of the live chunk servers.", capacity)
        yield gauge("dfs_free_bytes", "Free space on the live chunk servers.", free)
        yield gauge("dfs_delegating_mounts", "Mounts that hold directory delegations.", view.delegation_count)
        text = "Rejected deferred changes of mounts that `dfs status` reports."
        yield gauge("dfs_rejected_changes", text, sum(one.change_count for one in view.rejections))
        text = "Files with the data of those changes, by their location."
        places = {
            place: sum(one.file_count for one in view.rejections if one.is_in_trash is is_in_trash)
            for place, is_in_trash in (("trash", True), ("namespace", False))
        }
        yield gauge("dfs_rejected_files", text, *_by("location", places))
        yield from backup_families(view.backup)
        if view.compaction.state:
            yield from compaction_families(view.compaction)
        if view.healing.is_surveyed:
            yield from healing_families(view.healing)
            yield from erasure_families(view.erasure)


def _by(label: str, values: Mapping[str, float]) -> tuple[dict[tuple[str, ...], float], tuple[str, ...]]:
    """Convert values keyed by one label into the arguments for `gauge` and `counter`."""
    return {(key,): float(value) for key, value in values.items()}, (label,)


def findings_family(seen: Observation) -> Family:
    """Count the findings about this master and, if it is the leader, about the cluster."""
    codes = MASTER_EXPORTS if seen.cluster is None else MASTER_EXPORTS | LEADER_EXPORTS
    counts = Counter(finding.code for finding in diagnose(seen).findings)
    values: dict[tuple[str, ...], float] = {(code.text, code.level.value.lower()): counts[code] for code in codes}
    text = "Current findings of the health checks, by code."
    return gauge("dfs_health_findings", text, dict(sorted(values.items())), ("code", "severity"))


def server_findings_family(seen: Observation) -> Family:
    """List the leader's findings about single chunk servers, so that an alert can name the server."""
    names = {server.info.name for server in seen.servers}
    found = (it for it in diagnose(seen).findings if it.code in LEADER_EXPORTS and it.node in names)
    values: dict[tuple[str, ...], float] = {(it.node, it.code.text): 1 for it in found if it.code}
    text = "1 for each current finding about a chunk server."
    return gauge("dfs_chunk_server_findings", text, dict(sorted(values.items())), ("server", "code"))


def backup_families(backup: BackupStatus) -> Iterator[Family]:
    text = "Age of the newest metadata backup; without one, time spent waiting for the first."
    yield gauge("dfs_backup_age_seconds", text, backup.age_s)
    yield gauge("dfs_backup_interval_seconds", "Time between metadata backups; 0 if disabled.", backup.interval_s)
    size = 0 if backup.newest is None else backup.newest.size
    yield gauge("dfs_backup_size_bytes", "Size of the newest metadata backup; 0 if there is none.", size)
    missing = max(0, backup.copies_wanted - len(backup.servers)) if size else 0
    yield gauge("dfs_backup_missing_copies", "Copies of the newest metadata backup that are unavailable.", missing)
    yield gauge("dfs_garbage_pinned_bytes", "Garbage that a metadata backup or an export pins.", backup.pinned_size)


def mirror_families(mirrors: Sequence[MirrorStatus], now_ms: int) -> Iterator[Family]:
    active = [mirror for mirror in mirrors if not mirror.is_promoted]
    ages = _by("directory", {it.directory: mirror_age_s(it, now_ms) for it in active})
    yield gauge("dfs_mirror_age_seconds", "Time since the source took the last completely pulled snapshot.", *ages)
    limits = _by("directory", {it.directory: it.max_age_s for it in active})
    yield gauge("dfs_mirror_max_age_seconds", "Age above which the mirror is stale.", *limits)
    incomplete = _by("directory", {it.directory: it.is_incomplete for it in active})
    yield gauge("dfs_mirror_incomplete", "1 if a pull is running or was interrupted.", *incomplete)
    saved = _by("directory", {it.directory: it.saved_count for it in mirrors})
    yield gauge("dfs_mirror_saved_snapshots", "Snapshots that save local changes of the mirror.", *saved)
    kept = _by("directory", {it.directory: it.kept_count for it in mirrors})
    yield gauge("dfs_mirror_kept_snapshots", "Snapshots that keep a state which the source has lost.", *kept)
    missing = _by("directory", {it.directory: it.missing_count for it in active})
    yield gauge("dfs_mirror_missing_entries", "Entries that the last pulled snapshot lacks.", *missing)
    damaged = _by("directory", {it.directory: it.is_suspect for it in active})
    yield gauge("dfs_mirror_damaged", "1 if damaged files were found, and their repair has not finished.", *damaged)


def compaction_families(status: CompactionStatus) -> Iterator[Family]:
    if status.usage is not None:
        sizes = _by("use", dict(zip(("live", "trash", "snapshots", "dead"), astuple(status.usage), strict=True)))
        yield gauge("dfs_chunk_usage_bytes", "Size of all replicas by use, as of the last survey.", *sizes)
        age_s = status.usage_age_s if status.is_usage_stale else 0.0
        yield gauge("dfs_chunk_usage_age_seconds", "Age of that survey if files have changed since.", age_s)
    yield gauge("dfs_paged_extents", "Extents in long extent lists.", status.extent_count)
    yield gauge("dfs_compaction_left_bytes", "Bytes that the current compaction pass has to copy.", status.left_size)
    yield counter("dfs_compaction_copied_bytes", "Bytes copied for compaction.", status.copied_size)
    yield counter("dfs_compaction_copied_chunks", "Chunks written for compaction.", status.copied_count)
    yield gauge("dfs_compaction_failing", "1 if the last compaction pass failed.", float(bool(status.error)))


def erasure_families(status: ErasureStatus) -> Iterator[Family]:
    yield gauge("dfs_erasure_policies", "Number of erasure policies.", status.policy_count)
    groups: dict[tuple[str, ...], float] = {
        (it.code, str(it.server_losses), str(it.rack_losses)): it.count for it in status.groups
    }
    text = "Erasure groups by the further losses that their data survives; -1 is unreadable."
    yield gauge("dfs_erasure_groups", text, groups, ("code", "server_losses", "rack_losses"))
    losses = _by("domain", dict(zip(("server", "rack"), fewest_losses(status) or (), strict=False)))
    yield gauge("dfs_erasure_losses_tolerated", "Further losses that all coded data survives.", *losses)
    yield gauge(
        "dfs_erasure_degraded_groups",
        "Erasure groups that survive fewer server losses than their code.",
        status.degraded_count,
    )
    text = "Other erasure groups that would not survive the loss of a rack."
    yield gauge("dfs_erasure_misplaced_groups", text, status.misplaced_count)
    yield gauge("dfs_erasure_coded_bytes", "Size of the coded data, without parity.", status.coded_size)
    yield gauge("dfs_erasure_parity_bytes", "Size of all parity chunks.", status.parity_size)
    yield gauge("dfs_erasure_held_bytes", "Deleted data that erasure groups still need.", status.held_size)
    yield gauge("dfs_erasure_stored_bytes", "Size of all replicas of all members of groups.", status.stored_size)
    yield gauge("dfs_erasure_saved_bytes", "Space saved compared with replication.", status.saved_size)
    yield gauge("dfs_erasure_pending_bytes", "Data that is due for conversion.", status.pending_size)


def healing_families(healing: HealingStatus) -> Iterator[Family]:
    waiting = _by("replicas", dict(zip(("0", "1", "2+"), healing.waiting, strict=True)))
    yield gauge("dfs_repair_waiting_chunks", "Chunks waiting for repair, by live replicas.", *waiting)
    yield gauge("dfs_repair_waiting_bytes", "Bytes waiting to be copied for repair.", healing.waiting_size)
    yield gauge(
        "dfs_repair_deferred_chunks", "Chunks whose repair waits for an unresponsive server.", healing.deferred_count
    )
    yield gauge(
        "dfs_repair_blocked_chunks", "Chunks for which no server can accept a new replica.", healing.blocked_count
    )
    yield gauge("dfs_repair_copying_chunks", "Outstanding copy orders.", healing.copying_count)
    yield gauge("dfs_repair_rate_bytes_per_second", "Recent repair throughput in bytes per second.", healing.rate)
    yield counter("dfs_repair_copied_chunks", "Chunks copied for repair under this leader.", healing.copied_count)
    yield counter("dfs_repair_copied_bytes", "Bytes copied for repair under this leader.", healing.copied_size)
    yield counter("dfs_repair_failed_copies", "Failed repair copies under this leader.", healing.failed_count)
    for name, text, eta_s in (
        ("dfs_time_to_safe_seconds", "Estimated time until no chunk is down to one live replica.", healing.safe_eta_s),
        ("dfs_time_to_healed_seconds", "Estimated time until repair is complete.", healing.eta_s),
    ):
        if eta_s >= 0:  # omitted while there is no estimate
            yield gauge(name, text, eta_s)
    yield gauge("dfs_chunks_damaged", "Chunks whose live replicas are all damaged.", healing.salvage_count)
    yield gauge("dfs_chunks_surplus", "Chunks with more live replicas than their goal.", healing.surplus_count)
    yield gauge("dfs_chunks_misplaced", "Chunks confined to one rack that could span several.", healing.misplaced_count)
    balance = healing.balance
    yield gauge("dfs_balance_spread_ratio", "Utilization gap between the fullest and emptiest server.", balance.spread)
    yield gauge("dfs_balance_left_bytes", "Bytes that balancing still has to move.", balance.left_size)
