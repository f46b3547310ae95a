"""The JSON documents of files, snapshots, mirrors, quotas, policies, keys and space, for `--json` and the dashboard.

Their keys are stable.
"""

import stat
from collections.abc import Container, Sequence
from typing import Any, Final

from dfs.paths import decode_name
from dfs.rules.formatting import utc_time
lazy from dfs.net import messages as m
lazy from dfs.net.messages import KeyRights, SpaceUsage, period_length_s
lazy from dfs.net.parts import FileStatus, QuotaStatus, SnapshotStatus, TrashEntry
lazy from dfs.net.security.access_key import AccessKey

type Json = dict[str, Any]

_TYPES: Final = {
    stat.S_IFLNK: "link",
    stat.S_IFIFO: "pipe",
    stat.S_IFSOCK: "socket",
    stat.S_IFCHR: "device",
    stat.S_IFBLK: "device",
}


def fields(value: object, names: str) -> Json:
    """Return the attributes of `value` listed in the space-separated `names` as a dict."""
    return {name: getattr(value, name) for name in names.split()}


def type_name(status: FileStatus) -> str:
    """Return file, directory, link, pipe, socket or device."""
    return _TYPES.get(status.mode & ~0o7777) or status.kind.name.lower()


def file_json(status: FileStatus, path: str) -> Json:
    """Return the stable JSON representation of the file or directory at the absolute `path`."""
    return {
        "path": path,
        "name": path.rpartition("/")[2],
        "type": type_name(status),
        "mtime": utc_time(status.mtime_ms),
        **fields(status, "mtime_ms size stored_size inode version replication"),
        **fields(status, "extent_count file_count directory_count"),
        **(_attributes_json(status) if status.mode else {}),
    }


def _attributes_json(status: FileStatus) -> Json:
    link = {"link": decode_name(status.link)} if status.link else {}
    return {
        "mode": f"{status.mode & 0o7777:04o}",
        **fields(status, "uid gid mtime_us ctime_us mtime_ns link_count hole_size"),
        **link,
    }


def trash_entry_json(entry: TrashEntry) -> Json:
    times = {"deleted": utc_time(entry.deleted_ms), "expires": utc_time(entry.expires_ms)}
    return {
        **fields(entry, "trash_id path size deleted_ms expires_ms key uid"),
        "type": entry.kind.name.lower(),
        **times,
    }


def versioning_json(root: m.VersioningStatus) -> Json:
    settings, retention = root.settings, root.settings.retention
    return {
        **fields(root, "path is_mirrored version_count names size stored_size"),
        "state": settings.state.name.lower(),
        "keep_s": settings.keep_s or None,
        "keep_count": settings.keep_count or None,
        "has_locks": settings.has_locks,
        "lock": retention.mode.name.lower() if retention.mode else None,
        "retain_s": retention.duration_ms // 1000 or None,
        "allow_compliance_days": root.allow_compliance_days or None,
    }


def share_json(roots: Sequence[m.VersioningStatus]) -> Json:
    """Return the key `versions` for the document of a directory, if it has versioned directories."""
    names = "version_count", "names", "size", "stored_size"
    return {"versions": {name: sum(getattr(root, name) for root in roots) for name in names}} if roots else {}


def quota_json(quota: QuotaStatus) -> Json:
    limits = {"names": quota.names or None, "stored_size": quota.stored_size or None}
    return {**fields(quota, "path names_used stored_size_used"), **limits}


def coded_share(policy: m.ErasurePolicy) -> float | None:
    """Return the coded fraction of the data under a policy; None before the first survey, or without data."""
    if (usage := policy.usage) is None:
        return None
    total = usage.coded_size + usage.pending_size + usage.young_size + usage.small_size + usage.excluded_size
    return usage.coded_size / total if total else None


def erasure_policy_json(policy: m.ErasurePolicy) -> Json:
    sizes = "coded_size pending_size young_size small_size excluded_size"
    return {
        **fields(policy, "path code after_s is_missing"),
        **(dict.fromkeys(sizes.split()) if policy.usage is None else fields(policy.usage, sizes)),
        "coded_share": coded_share(policy),
        "problem": policy.problem or None,
    }


def snapshot_json(snapshot: SnapshotStatus) -> Json:
    return {**fields(snapshot, " ".join(snapshot.__struct_fields__)), "created": utc_time(snapshot.created_ms)}


def schedule_json(schedule: m.ScheduleStatus) -> Json:
    return {
        **fields(schedule, "directory period keep snapshot_count due_ms"),
        "period_s": period_length_s(schedule.period),
        "due": utc_time(schedule.due_ms),
        "newest": schedule.newest or None,
        "error": schedule.error or None,
    }


def mirror_age_s(mirror: m.MirrorStatus, now_ms: int) -> float:
    return max(0, now_ms - mirror.taken_ms) / 1000


def mirror_state(mirror: m.MirrorStatus, now_ms: int) -> str:
    """Return the first that applies of promoted, stale, damaged, partial, incomplete and ok."""
    if mirror.is_promoted:
        return "promoted"
    if mirror_age_s(mirror, now_ms) > mirror.max_age_s:
        return "stale"
    if mirror.is_suspect:
        return "damaged"
    if mirror.missing_count:
        return "partial"
    return "incomplete" if mirror.is_incomplete else "ok"


def mirror_json(mirror: m.MirrorStatus, now_ms: int) -> Json:
    return {
        **fields(mirror, "directory source"),
        "state": mirror_state(mirror, now_ms),
        "snapshot": mirror.snapshot or None,
        "age_s": None if mirror.is_promoted else mirror_age_s(mirror, now_ms),
        "max_age_s": mirror.max_age_s,
        "taken": utc_time(mirror.taken_ms),
        "pulled": utc_time(mirror.pulled_ms) if mirror.pulled_ms else None,
        "pulled_ms": mirror.pulled_ms or None,
        **fields(mirror, "taken_ms is_incomplete is_promoted is_suspect saved_count kept_count missing_count"),
        "missing": [fields(entry, "path reason") for entry in mirror.missing],
    }


def key_json(key: m.KeyRecord, now_ms: int = 0) -> Json:
    """Describe a key. Its status is that at `now_ms`, by default at the time of its last change."""
    return {
        "name": key.name,
        "id": key.key_id.hex(),
        "status": key.status(now_ms or key.changed_ms),
        "path": key.root,
        "rights": KeyRights(key.rights).names,
        "grants": [
            {"path": it.path, "rights": KeyRights(it.rights).names, "groups": [*it.groups]} for it in key.grants
        ],
        "uid": key.owner[0] if key.owner else None,
        "gid": key.owner[1] if key.owner else None,
        **fields(key, "generation secret_number created_ms changed_ms"),
        "expires_ms": key.expires_ms or None,
    }


def s3_credentials_json(key: AccessKey) -> Json:
    return {"access_key_id": key.id.hex().upper(), "secret_access_key": key.secret.hex()}


def space_figures_for_key(status: m.GetClusterStatusReply) -> tuple[str, ...]:
    """Return the fields of `SpaceStatus` that an access key got: with the list right, those of its directory."""
    listed = "file_count", "directory_count", "live_size", "chunk_stored_size", "inode_count"
    return "inode_limit", *(listed if status.space.inode_count else ())


def withheld(document: Json, known: Container[str] = ()) -> Json:
    """Return a document in which every number and flag is None, except the `known` ones."""
    result = dict(document)
    for name, value in document.items():
        if isinstance(value, dict):
            result[name] = withheld(value)
        elif isinstance(value, int | float) and name not in known:
            result[name] = None
    return result


def disk_usage(status: m.GetClusterStatusReply, used: int) -> dict[str, int]:
    """Return the parts of the `used` bytes of the live servers that are neither chunks, garbage nor uploads."""
    servers = [server for server in status.servers if server.state != "dead"]
    disks, space = [disk for server in servers for disk in server.disks], status.space
    parts = {
        "surplus_stored_size": sum([server.surplus_size for server in servers]),
        "backup_stored_size": sum([kept.backup.size * len(kept.servers) for kept in status.backup.kept]),
        "quarantined_size": sum([disk.quarantined_size for disk in disks]),
        "reserved_size": sum([disk.reserved_size for disk in disks]),
    }
    away = sum([server.stored_size for server in status.servers if server.state == "dead"])
    known = space.chunk_stored_size - away + space.garbage_stored_size + space.unclaimed_stored_size
    known += sum(parts.values()) - parts["reserved_size"]
    parts["reserved_size"] = max(0, min(parts["reserved_size"], used - known))  # servers may share a disk
    return {**parts, "other_size": max(0, used - known - parts["reserved_size"])}


def df_json(status: m.GetClusterStatusReply, capacity: int, free: int) -> Json:
    """Return the document of `dfs df`. `capacity` and `free` are the totals of the live servers."""
    sizes = "live_size trash_size chunk_stored_size snapshot_size garbage_stored_size unclaimed_stored_size inline_size"
    counts = "file_count directory_count trash_count chunk_count snapshot_count garbage_count unclaimed_count"
    counts += " inline_count unlinked_count unlinked_size inode_count inode_limit"
    disks = {"capacity": capacity, "used": capacity - free, "free": free}
    cluster = fields(status, "replication chunk_size")
    usage = {**usage_json(status.compaction), "pinned_stored_size": status.backup.pinned_size}
    erasure = fields(status.erasure, "coded_size parity_size held_size saved_size")
    rest = disk_usage(status, capacity - free)
    return {**disks, **fields(status.space, f"{sizes} {counts}"), **usage, **erasure, **rest, **cluster}


def usage_json(status: m.CompactionStatus) -> Json:
    """Return the survey's figures, which are None before the first survey. Their age is 0 while they are current."""
    if status.usage is None:
        return dict.fromkeys((*SpaceUsage.__struct_fields__, "usage_age_s"))
    age_s = round(status.usage_age_s, 3) if status.is_usage_stale else 0.0
    return {**fields(status.usage, " ".join(SpaceUsage.__struct_fields__)), "usage_age_s": age_s}
