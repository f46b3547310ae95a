"""The JSON document of `dfs status` and its parts, which the dashboard and other commands share. Keys are stable."""

from msgspec.structs import asdict

from dfs.documents import Json, fields, mirror_json, space_figures_for_key, usage_json, withheld
from dfs.health.checks.erasure import fewest_losses
from dfs.health.codes import Level
from dfs.health.diagnosis import Diagnosis
from dfs.health.observation import Encryption, is_starting
from dfs.health.survival import Survival, survival
from dfs.net.messages import BackupFile, BackupStatus, CompactionStatus, ErasureStatus, GetClusterStatusReply
from dfs.net.parts import BalanceStatus, HealingStatus, MasterStatus, ProtectionStatus, ServerStatus

_SERVER_FIGURES_FOR_KEYS = ("capacity", "free", "heartbeat_age_s", "level")


def status_json(diagnosis: Diagnosis) -> Json:
    seen, cluster = diagnosis.seen, diagnosis.seen.cluster
    masters = [_master_json(master) for master in seen.masters]
    masters += [
        {**fields(master, "name address"), "is_reachable": False, "error": master.error.message}
        for master in seen.unresponsive
    ]
    value = {
        "health": diagnosis.verdict,
        **fields(diagnosis, "problems notes reasons unchecked"),
        "findings": findings_json(diagnosis),
        "masters": masters,
        "mirrors": None if seen.mirrors is None else [mirror_json(mirror, seen.now_ms) for mirror in seen.mirrors],
    }
    if cluster is None:
        return {**value, "chunk_servers": None, "space": None, "error": seen.error.message if seen.error else None}
    more = "left_count left_size stored_size disk_wait_ms level clock_ahead_ms"
    value = {
        **value,
        "chunk_servers": [
            {**server_json(server), "mode_until_ms": server.mode_until_ms or None, **fields(server, more)}
            for server in cluster.servers
        ],
        "space": asdict(cluster.space),
        "backup": backup_json(cluster.backup),
        "compaction": _compaction_json(cluster.compaction),
        "erasure": erasure_json(cluster.erasure),
        "healing": healing_json(cluster.healing),
        "rollback": None if cluster.rollback is None else asdict(cluster.rollback),
        "rejections": [asdict(rejection) for rejection in cluster.rejections],
        **fields(cluster, "replication chunk_size level stray_count lost_tail_count time_ahead_ms"),
        "protection": _protection_json(cluster.protection, survival(seen)),
        "error": None,
    }
    return _without_withheld(value, cluster) if seen.uses_key else value


def _protection_json(protection: ProtectionStatus, found: Survival) -> Json:
    return {**asdict(protection), **fields(found, "master_losses machine_losses"), "summary": found.text or None}


def _without_withheld(value: Json, cluster: GetClusterStatusReply) -> Json:
    """Replace the figures that the masters send to an access key as 0."""
    parts = {name: withheld(value[name]) for name in ("backup", "erasure", "healing", "protection")}
    for part in (parts["backup"], parts["healing"]["balance"]):
        part["state"] = None
    servers = [withheld(server, _SERVER_FIGURES_FOR_KEYS) for server in value["chunk_servers"]]
    for server in servers:
        server["disks"] = [withheld(disk, ("capacity", "free")) for disk in server["disks"]]
    space = withheld(value["space"], space_figures_for_key(cluster))
    unknown = dict.fromkeys(("stray_count", "lost_tail_count", "time_ahead_ms"))
    return {**value, **parts, **unknown, "space": space, "chunk_servers": servers}


def findings_json(diagnosis: Diagnosis) -> list[Json]:
    """Return the failures, then the warnings."""
    return [it.as_json() for level in (Level.FAIL, Level.WARN) for it in diagnosis.findings if it.level is level]


def _master_json(master: MasterStatus) -> Json:
    is_measured = master.disk_capacity > 0
    return {
        **fields(master, "name role term applied commit version level disk_wait_ms"),
        "is_reachable": True,
        "leader": master.leader or None,
        "uptime_s": round(master.uptime_s, 3),
        "excluded": master.excluded or None,
        "disk_capacity": master.disk_capacity if is_measured else None,
        "disk_free": master.disk_free if is_measured else None,
        "error": None,
    }


def server_json(server: ServerStatus) -> Json:
    return {
        **fields(server.info, "name address rack"),
        "server_id": server.info.server_id.hex(),
        **fields(server, "state capacity free chunk_count"),
        "heartbeat_age_s": None if server.heartbeat_age_s < 0 else round(server.heartbeat_age_s, 3),
        "mode": server.mode or None,
        "probe_failure": server.probe_failure or None,
        "codec_error": server.codec_error or None,
        "machine": server.machine or None,
        "start": asdict(server.start) if server.start is not None and is_starting(server) else None,
        "disks": [{**asdict(disk), "reason": disk.reason or None} for disk in server.disks],
    }


def encryption_json(encryption: Encryption | None) -> Json | None:
    if encryption is None:
        return None
    accepts = True if encryption.plaintext_nodes else None if encryption.unknown_nodes else False
    nodes = {"plaintext_nodes": list(encryption.plaintext_nodes), "unknown_nodes": list(encryption.unknown_nodes)}
    return {"accepts_plaintext": accepts, **nodes}


def backup_json(status: BackupStatus) -> Json:
    newest = status.newest
    return {
        "state": status.state,
        "newest": None if newest is None else backup_file_json(newest, list(status.servers)),
        "age_s": None if newest is None else round(status.age_s, 3),
        **fields(status, "interval_s pinned_size"),
        "kept": [
            {**backup_file_json(it.backup, list(it.servers)), **fields(it, "chunks is_restorable")}
            for it in status.kept
        ],
        "newer_copies": [asdict(copy) for copy in status.newer_copies],
        "error": status.error or None,
    }


def backup_file_json(backup: BackupFile, servers: list[str]) -> Json:
    return {**fields(backup, "id taken_ms size"), "servers": servers}


def _compaction_json(status: CompactionStatus) -> Json | None:
    """Return None for an access key."""
    if not status.state:
        return None
    progress = fields(status, "state left_size copied_size copied_count extent_count")
    return {**progress, **usage_json(status), "error": status.error or None}


def erasure_json(status: ErasureStatus) -> Json:
    server_losses, rack_losses = fewest_losses(status) or (None, None)
    return {
        **fields(status, "policy_count coded_size parity_size held_size stored_size saved_size pending_size"),
        "server_losses": server_losses,
        "rack_losses": rack_losses,
        "degraded_count": status.degraded_count,
        "misplaced_count": status.misplaced_count,
        "homeless_count": status.homeless_count,
        "groups": [asdict(group) for group in status.groups],
        "problem": status.problem or None,
    }


def healing_json(healing: HealingStatus) -> Json:
    return {
        **asdict(healing),
        "waiting": dict(zip(("none", "one", "more"), healing.waiting, strict=True)),
        "eta_s": eta_json(healing.eta_s),
        "safe_eta_s": eta_json(healing.safe_eta_s),
        "balance": balance_json(healing.balance),
    }


def balance_json(status: BalanceStatus) -> Json:
    return {**asdict(status), "spread": round(status.spread, 4), "eta_s": eta_json(status.eta_s)}


def eta_json(seconds: float) -> float | None:
    return None if seconds < 0 else round(seconds, 1)
