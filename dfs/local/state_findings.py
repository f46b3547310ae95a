"""The `dfs doctor` checks of the masters' state: missing metadata, unfinished upgrades and clock skew.

The state is missing when the chunk servers hold replicas that it does not know, or when some masters have an empty data
directory. This happens if the masters' disks are not mounted or their directories were replaced: the cluster looks new
and empty although all data is intact. Importing an older export has the same effect on the files written after it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from dfs.config import ClusterConfig, MasterConfig
from dfs.feature_level import LEVEL_FIRST
from dfs.formatting import count_text
from dfs.local.cluster_findings import CLUSTER_TIME, clock_skew_finding, skewed_clocks
from dfs.local.findings import Finding, fail, names_text, warn
from dfs.net.messages import GetClusterStatusReply, RollbackStatus
from dfs.net.parts import MasterStatus

MOUNT_HINT = (
    "if a disk is not mounted, stop that master, mount the disk, and start it again (see 'Masters without their state'"
    " in docs/admin/operating.md)"
)
STRAY_REPLICAS_HINT = (
    "if you have a newer export or data_dir of the masters, restore it before storing anything else (see"
    " docs/admin/backup.md); otherwise the replicas are kept but cannot be accessed"
)
ROLLBACK_HINT = (
    "if the masters' newer data directories exist, stop all masters, put those back and start them; store nothing until"
    " then. Otherwise run `dfs admin accept-rollback` (see 'Masters that went back in time' in"
    " docs/admin/troubleshooting.md)"
)


def diagnose_state(
    masters: Sequence[MasterStatus],
    asked_ms: tuple[int, int],
    cluster: GetClusterStatusReply,
    config: ClusterConfig | None,
) -> Iterator[Finding]:
    """Check for missing metadata, an unfinished upgrade and clock skew. For `asked_ms`, see `skewed_clocks`."""
    if cluster.rollback is not None:
        why = "changes since then are missing; no replica is deleted, so the disks can fill"
        yield fail("state", "masters", rollback_text(cluster.rollback), why, ROLLBACK_HINT)
    elif is_state_missing(cluster):
        why = "the masters started a new, empty cluster; the file data is on the chunk servers but has no metadata"
        todo = recovery_text(config.masters if config is not None else ())
        yield fail("state", "masters", missing_state_text(cluster), why, todo)
    elif cluster.stray_count:
        why = "files written after the imported export, or before a master's data_dir was replaced, have no metadata"
        yield warn("state", "masters", stray_replicas_text(cluster), why, STRAY_REPLICAS_HINT)
    upgrade = Upgrade.of(masters, cluster)
    if upgrade.older:
        what = f"older than the newest node, which supports feature level {upgrade.newest}"
        why = "new features stay disabled until all nodes support them; until then every node can be rolled back"
        todo = "upgrade them one at a time, masters first, then chunk servers; then run `dfs admin finish-upgrade`"
        yield warn("upgrade", names_text(upgrade.older), what, why, todo)
    elif not upgrade.is_finished:
        what = f"upgrade not finished: the cluster is at feature level {upgrade.level}, nodes support {upgrade.newest}"
        why = "new features stay disabled so that every node can still be rolled back"
        todo = "once the new version has proved stable, run `dfs admin finish-upgrade`; this cannot be undone"
        yield warn("upgrade", "cluster", what, why, todo)
    for clock in skewed_clocks(masters, asked_ms, cluster.servers):
        if config is None or clock.owner == CLUSTER_TIME:  # nodes in cluster.ini get a more precise, direct check
            why = "trash and grace periods use the wall clock, so data expires too early or too late"
            yield clock_skew_finding(clock.owner, clock.ahead_s, why, is_bad=clock.is_bad)


def diagnose_empty_masters(masters: Sequence[MasterStatus], config: ClusterConfig | None) -> Iterator[Finding]:
    """Check whether masters with empty data directories are preventing an election."""
    if text := empty_masters_text(masters, config.masters if config is not None else ()):
        found, _, todo = text.partition("; ")
        yield fail("state", "masters", found, "too few masters have the metadata to elect a leader", todo)


def rollback_text(rollback: RollbackStatus) -> str:
    seen = datetime.fromtimestamp(rollback.lost_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    return f"the masters went back in time: chunk server {rollback.server} has seen a newer state, of {seen}"


def is_state_missing(cluster: GetClusterStatusReply) -> bool:
    """Return whether the masters seem to have lost their metadata.

    This is assumed if the chunk servers hold more unknown replicas than there are chunks in the metadata, or if
    they hold a metadata backup although the masters have never stored a file.
    """
    if cluster.backup.state == "empty" and cluster.backup.foreign is not None and not cluster.is_imported:
        return True
    return cluster.stray_count > cluster.space.chunk_count and not cluster.is_imported


def may_be_missing(cluster: GetClusterStatusReply) -> bool:
    """Return whether the masters may prove to lack their metadata once all servers have reported their replicas."""
    has_chunks = any(server.chunk_count for server in cluster.servers)
    return has_chunks and not cluster.space.chunk_count and not cluster.is_imported


def missing_state_text(cluster: GetClusterStatusReply) -> str:
    files, strays = count_text(cluster.space.file_count, "file"), count_text(cluster.stray_count, "replica")
    held = strays if cluster.stray_count else "a metadata backup"
    known = f"the masters know {files}, but the chunk servers hold {held} from a different master state"
    return f"{known}: the masters' disks are missing"


def stray_replicas_text(cluster: GetClusterStatusReply) -> str:
    """Describe the replicas that the masters have no metadata for, in a cluster whose other metadata is intact."""
    replicas = count_text(cluster.stray_count, "replica")
    if cluster.is_imported:
        return f"keeping {replicas} from after an import, a restore or a rollback; no file refers to them"
    return f"keeping {replicas} from a different master state"


def recovery_text(masters: Iterable[MasterConfig]) -> str:
    """Return instructions for recovering the masters' missing metadata. `masters`, from cluster.ini, may be empty."""
    locations = ", ".join(f"{master.name} in {master.data_dir}" for master in masters)
    where = f" (they expect their state here: {locations})" if locations else ""
    return (
        f"stop all masters, mount their disks or restore their data directories{where}, and start them again; all files"
        " then reappear. Until then, do not store anything or erase any chunk server's disk. If the directories are"
        " lost, stop all masters and run `dfs admin restore`, which rebuilds them from the newest metadata backup"
    )


def empty_masters_text(masters: Iterable[MasterStatus], sections: Iterable[MasterConfig]) -> str:
    """Describe the masters that have no state while another master has one; return an empty string if there are none.

    This is only a problem without a leader, from which they would fetch the state. `sections` comes from cluster.ini.
    """
    roles = {master.name: master.role for master in masters}
    empty = sorted(name for name, role in roles.items() if role == "joining")
    if not empty or len(empty) == len(roles) or "leader" in roles.values():
        return ""
    directories = {section.name: f" ({section.data_dir})" for section in sections}
    named = ", ".join(name + directories.get(name, "") for name in empty)
    return f"{named} found no state in data_dir; {MOUNT_HINT}"


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The progress of an upgrade. `older` lists live nodes below the newest feature level, such as "master m2"."""

    level: int
    newest: int
    older: tuple[str, ...]

    @classmethod
    def of(cls, masters: Sequence[MasterStatus], cluster: GetClusterStatusReply) -> Upgrade:
        levels = {f"master {master.name}": master.level for master in masters}
        # A level-1 leader does not report the feature levels of chunk servers.
        if not any(master.role == "leader" and master.level == LEVEL_FIRST for master in masters):
            levels |= {
                f"chunk server {server.info.name}": server.level
                for server in cluster.servers
                if server.state != "dead" and server.heartbeat_age_s >= 0
            }
        newest = max([cluster.level, *levels.values()])
        return cls(cluster.level, newest, tuple(sorted(name for name, level in levels.items() if 0 < level < newest)))

    @property
    def is_finished(self) -> bool:
        return self.level >= self.newest and not self.older


def is_bootstrapping(masters: Sequence[MasterStatus], cluster: GetClusterStatusReply) -> bool:
    """Return whether a new cluster is about to move to the newest feature level.

    Storing anything before then would keep it at level 1. `masters` must include every master. If a node is older or
    down, the cluster stays at its current level.
    """
    is_new = cluster.level > max(master.state_level for master in masters)  # the leader reports the target level
    all_alive = all(server.state == "alive" for server in cluster.servers)
    return is_new and all_alive and not Upgrade.of(masters, cluster).older
