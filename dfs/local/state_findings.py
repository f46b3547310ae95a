"""Judge the masters' state as a whole: does it belong to the chunks, is its upgrade finished, is its time right?

Masters without their state: what the chunk servers hold is not theirs, or some have nothing where others have all. That
is so when the disks of masters are not mounted, or another folder took their place: the cluster looks new and empty
while every byte is there. It is also so, for a part, after an older export was imported.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from dfs.config import ClusterConfig, MasterConfig
from dfs.feature_level import LEVEL_FIRST
from dfs.formatting import count_text
from dfs.local.cluster_findings import CLUSTER_TIME, wrong_clock, wrong_clocks
from dfs.local.findings import Finding, fail, names_text, warn
from dfs.net.messages import GetClusterStatusReply
from dfs.net.parts import MasterStatus

MOUNT = (
    "if a disk is not mounted, stop that master, mount the disk, and start it again (see 'Masters without their state'"
    " in docs/admin/operating.md)"
)
WAY_OUT_OF_SOME = (
    "if a newer export or data_dir of the masters can be found, use it before anything else is stored (see 'Export and"
    " import' in docs/admin/operating.md); else they are only kept"
)


def judge_state(
    masters: Sequence[MasterStatus],
    asked_ms: tuple[int, int],
    cluster: GetClusterStatusReply,
    config: ClusterConfig | None,
) -> Iterator[Finding]:
    """`asked_ms`: this machine's time of day when the masters were asked, and when the last one had answered."""
    if is_state_missing(cluster):
        why = "a new and empty cluster runs; the bytes of all files are on the chunk servers, without their names"
        todo = way_out(config.masters if config is not None else ())
        yield fail("state", "masters", missing_state_text(cluster), why, todo)
    elif cluster.stray_count:
        why = "files that were stored after an imported export, or before a master's folder was replaced, have no names"
        yield warn("state", "masters", kept_text(cluster), why, WAY_OUT_OF_SOME)
    upgrade = Upgrade.of(masters, cluster)
    if upgrade.older:
        what = f"older than the newest program here (which knows level {upgrade.newest})"
        why = "nothing new is used before all nodes understand it; until then each can be rolled back"
        todo = "upgrade them, too: masters first, then chunk servers, one at a time; then `dfs admin finish-upgrade`"
        yield warn("upgrade", names_text(upgrade.older), what, why, todo)
    elif not upgrade.is_finished:
        what = f"upgrade not finished: the cluster is at level {upgrade.level}, its programs know {upgrade.newest}"
        why = "what is new is not used yet, so that each node can still be rolled back"
        todo = "when all has run well for a while: `dfs admin finish-upgrade`; there is no way back after it"
        yield warn("upgrade", "cluster", what, why, todo)
    for clock in wrong_clocks(masters, asked_ms, cluster.servers):
        if config is None or clock.owner == CLUSTER_TIME:  # each node of cluster.ini is asked by itself, more exactly
            why = "the trash and grace periods go by the time of day: things expire early or late"
            yield wrong_clock(clock.owner, clock.ahead_s, why, is_bad=clock.is_bad)


def judge_folders(masters: Sequence[MasterStatus], config: ClusterConfig | None) -> Iterator[Finding]:
    """Judge what masters found on their disks, while none leads."""
    if text := empty_folders_text(masters, config.masters if config is not None else ()):
        found, _, todo = text.partition("; ")
        yield fail("state", "masters", found, "too few are left that know all files, so none may lead", todo)


def is_state_missing(cluster: GetClusterStatusReply) -> bool:
    """Return whether the servers hold more replicas of another state than this one has chunks: it is not theirs."""
    return cluster.stray_count > cluster.space.chunk_count and not cluster.is_imported


def may_be_missing(cluster: GetClusterStatusReply) -> bool:
    """Return whether that may turn out when the servers have reported all they hold."""
    has_chunks = any(server.chunk_count for server in cluster.servers)
    return has_chunks and not cluster.space.chunk_count and not cluster.is_imported


def missing_state_text(cluster: GetClusterStatusReply) -> str:
    files, strays = count_text(cluster.space.file_count, "file"), count_text(cluster.stray_count, "replica")
    known = f"the masters know {files}, and the chunk servers hold {strays} of another state"
    return f"{known}: the masters' disks are missing"


def kept_text(cluster: GetClusterStatusReply) -> str:
    """Return what the strays are, where the state is not missing."""
    replicas = count_text(cluster.stray_count, "replica")
    if cluster.is_imported:
        return f"{replicas} of chunks that were written after the imported export are kept, without names"
    return f"{replicas} of another state of the masters are kept"


def way_out(masters: Iterable[MasterConfig]) -> str:
    """Return what to do when the state is missing; `masters` are those of cluster.ini, if there is one."""
    looked = ", ".join(f"{master.name} in {master.data_dir}" for master in masters)
    where = f" (they look for their state here: {looked})" if looked else ""
    return (
        f"stop all masters, mount their disks or bring their folders back, start them: every file is there again{where}"
        "; until then store nothing, and empty no disk of a chunk server"
    )


def empty_folders_text(masters: Iterable[MasterStatus], sections: Iterable[MasterConfig]) -> str:
    """Return which masters found no state while another has one; empty when that is not so.

    With a leader they fetch it; without one the disks that have it are wanted. `sections`: those of cluster.ini.
    """
    roles = {master.name: master.role for master in masters}
    empty = sorted(name for name, role in roles.items() if role == "joining")
    if not empty or len(empty) == len(roles) or "leader" in roles.values():
        return ""
    folders = {section.name: f" ({section.data_dir})" for section in sections}
    named = ", ".join(name + folders.get(name, "") for name in empty)
    return f"{named} found no state of their own in data_dir; {MOUNT}"


@dataclass(frozen=True, slots=True)
class Upgrade:
    """How far an upgrade is. `older`: nodes that answer and do not know the newest level, such as "master m2"."""

    level: int
    newest: int
    older: tuple[str, ...]

    @classmethod
    def of(cls, masters: Sequence[MasterStatus], cluster: GetClusterStatusReply) -> Upgrade:
        levels = {f"master {master.name}": master.level for master in masters}
        if not any(master.role == "leader" and master.level == LEVEL_FIRST for master in masters):  # which tells none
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


def is_being_founded(masters: Sequence[MasterStatus], cluster: GetClusterStatusReply) -> bool:
    """Whether a new cluster is about to get the newest level: what is stored before would keep it at the first one.

    `masters`: all of them. With an older node, or one that is away, it begins as it is.
    """
    is_new = cluster.level > max(master.state_level for master in masters)  # the leader tells where it will begin
    are_there = all(server.state == "alive" for server in cluster.servers)
    return is_new and are_there and not Upgrade.of(masters, cluster).older
