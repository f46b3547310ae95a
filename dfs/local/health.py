"""Wait for a cluster to become healthy, and describe why it is not.

A cluster is healthy when the expected masters agree on a leader and every expected chunk server sends heartbeats and
responds to pings. It is settled when, in addition, no effect of an earlier start or failure is still pending.
`check_state` verifies that the masters' metadata belongs to the stored chunks.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection

from dfs.chunk.backups import backups_in
from dfs.client import ClusterAccess, DfsClient
from dfs.clock import Deadline
from dfs.config import ClusterConfig
from dfs.errors import AuthenticationFailed, DeadlineExceeded, DfsError
from dfs.feature_level import LEVEL_FIRST
from dfs.formatting import count_text
from dfs.local import state_findings
from dfs.local.cluster_findings import LEADERLESS_MASTER_HINT, full_text, leaderless_masters
from dfs.net.messages import GetClusterStatusReply, TransportStatus
from dfs.net.parts import MasterStatus

POLL_INTERVAL_S = 0.1
REPORT_WAIT_S = 5.0  # time for live chunk servers to report all their replicas to a new leader
_CALL_TIMEOUT_S = 3.0


def wait_until_healthy(
    config: ClusterConfig,
    wanted: Collection[str],
    deadline: Deadline,
    check: Callable[[], bool],
    *,
    must_settle: bool = False,
) -> None:
    """Wait until the `wanted` nodes are healthy; at the deadline, raise `DeadlineExceeded` describing the problem.

    `check` is called after each poll and may raise to abort the wait. It returns whether a master has made progress in
    loading its state, which restarts the timeout.
    """
    wait_s = deadline.remaining_s()
    with DfsClient(ClusterAccess.from_config(config), timeout_s=_CALL_TIMEOUT_S) as client:
        while True:
            missing = describe_missing(config, wanted, client)
            if missing is None and must_settle:
                missing = describe_unsettled(config, wanted, client)
            if check():
                deadline = Deadline.after(wait_s)
            if missing is None:
                return
            if deadline.has_passed:
                state = "settled" if must_settle else "healthy"
                raise DeadlineExceeded(f"the cluster is not {state}: {missing}; logs are in {config.run_dir}")
            time.sleep(min(POLL_INTERVAL_S, deadline.remaining_s()))


def masters_with_leader(config: ClusterConfig) -> frozenset[str]:
    """Return the names of the leader and of the masters that follow it."""
    with DfsClient(ClusterAccess.from_config(config), timeout_s=_CALL_TIMEOUT_S) as client:
        found = [answer for answer in client.master_statuses() if isinstance(answer, MasterStatus)]
    leaders = {master.name for master in found if master.role == "leader"}
    return frozenset(master.name for master in found if master.leader in leaders)


def check_state(config: ClusterConfig, client: DfsClient, wait_s: float = REPORT_WAIT_S) -> None:
    """Raise `DfsError` if the masters are running without the metadata for the chunks that the servers hold."""
    deadline = Deadline.after(wait_s)
    while True:
        cluster = client.cluster_status()
        if state_findings.is_state_missing(cluster):
            raise DfsError(
                f"{state_findings.missing_state_text(cluster)}."
                f" To recover, {state_findings.recovery_text(config.masters)}"
            )
        is_backup_unseen = cluster.backup.state == "empty" and not cluster.is_imported and _has_local_backup(config)
        if deadline.has_passed or not (is_backup_unseen or state_findings.may_be_missing(cluster)):
            return
        time.sleep(POLL_INTERVAL_S)


def _has_local_backup(config: ClusterConfig) -> bool:
    with contextlib.suppress(OSError):
        return any(backups_in(data_dir) for server in config.chunk_servers for data_dir in server.data_dirs)
    return False


def describe_disks(config: ClusterConfig, client: DfsClient) -> list[str]:
    """Describe failed and full disks, which do not prevent a chunk server from starting."""
    status = client.cluster_status()
    found = [
        f"disk {disk.path} of chunk server {server.info.name} is {disk.state}: {disk.reason}"
        for server in status.servers
        for disk in server.disks
        if disk.state != "ok"
    ]
    return [*found, *filter(None, [full_text(status, config)])]


def describe_missing(config: ClusterConfig, wanted: Collection[str], client: DfsClient) -> str | None:
    """Return why the `wanted` nodes are not healthy, or None if they are."""
    names = {master.address: master.name for master in config.masters}
    leaders: dict[str, str] = {}
    found: list[MasterStatus] = []
    for answer in client.master_statuses():
        if isinstance(answer, MasterStatus):
            leaders[answer.name] = answer.leader
            found.append(answer)
        else:
            address, error = answer
            if names.get(address) in wanted and isinstance(error, AuthenticationFailed):
                why = "the secret or the cluster name in cluster.ini has changed since the master started"
                return f"master {names[address]} rejects this client: {why}; run `dfs down`, then `dfs up`"
            if names.get(address) in wanted:
                return f"master {names[address]} does not respond ({error})"
    masters = [name for name in names.values() if name in wanted]
    if (members := client.inspection.members()) is not None:  # ignore masters that are removed or not added yet
        voters = [member.name for member in members.members if member.is_voter]
        masters = [name for name in voters if name in wanted or (members.version and name in leaders)]
    leading = {leaders.get(name, "") for name in masters}
    if len(leading) != 1 or "" in leading or not leading <= set(masters):
        seen = ", ".join(f"{name} follows {leaders.get(name) or 'no leader'}" for name in masters)
        empty = state_findings.empty_masters_text(found, config.masters)
        todo = empty or (LEADERLESS_MASTER_HINT if leaderless_masters(found) else "")
        return f"the masters have no common leader ({seen}){f'; {todo}' if todo else ''}"
    servers = {server.name for server in config.chunk_servers if server.name in wanted}
    if not servers:
        return None
    try:
        cluster = client.cluster_status()
    except DfsError as error:
        return f"the leader does not respond ({error})"
    absent = sorted(servers - {one.info.name for one in cluster.servers if one.state in ("alive", "slow")})
    if absent:
        return f"the leader receives no heartbeat from chunk server {', '.join(absent)}"
    # The leader reports a server as alive until `dead_after` has passed, so ping each server too.
    addresses = {server.address: server.name for server in config.chunk_servers if server.name in servers}
    for pong in client.inspection.ping(addresses, _CALL_TIMEOUT_S):
        if pong.error is not None:
            return f"chunk server {addresses[pong.address]} does not respond ({pong.error})"
    if len(found) == len(config.masters) and state_findings.is_bootstrapping(found, cluster):
        return "the masters are still setting the feature level of the new cluster"
    return None


def describe_unsettled(config: ClusterConfig, wanted: Collection[str], client: DfsClient) -> str | None:
    """Return what is still changing in a healthy cluster in which only the `wanted` nodes run, or None."""
    try:
        cluster = client.cluster_status()
    except DfsError as error:
        return f"the leader does not respond ({error})"
    if pending := pending_healing(cluster, {node.name for node in config.chunk_servers} - set(wanted)):
        return pending
    masters = [answer for answer in client.master_statuses() if isinstance(answer, MasterStatus)]
    level = max((master.state_level for master in masters), default=LEVEL_FIRST)
    nodes = {name: config.nodes[name].address for name in wanted}
    for name, reply in client.inspection.transport(nodes, _CALL_TIMEOUT_S).items():
        if level > LEVEL_FIRST and isinstance(reply, TransportStatus) and 0 <= reply.known_level < level:
            return f"{name} has not learned feature level {level}"
    return None


def pending_healing(cluster: GetClusterStatusReply, stopped: Collection[str]) -> str | None:
    """Return what the leader has yet to notice or repair while the chunk servers in `stopped` are down, or None."""
    for server in cluster.servers:
        expected = "dead" if server.info.name in stopped else "alive"  # a new leader presumes that all are late
        if server.state != expected:
            return f"chunk server {server.info.name} is {server.state}, not {expected}"
        if expected == "alive" and not server.disks:
            return f"chunk server {server.info.name} has not reported its disks"
    healing = cluster.healing
    if not healing.is_surveyed:
        return "the leader has not scanned the chunk map"
    has_room = sum(server.state == "alive" for server in cluster.servers) >= cluster.replication
    missing = cluster.space.under_replicated_live if has_room else 0
    queued = sum(healing.waiting) - (0 if has_room else healing.blocked_count)
    if count := max(missing, queued, healing.copying_count):
        return f"repair is not finished for {count_text(count, 'chunk')}"
    if healing.surplus_count:
        return f"surplus replicas remain of {count_text(healing.surplus_count, 'chunk')}"
    return None
