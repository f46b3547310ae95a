"""Wait for a cluster to become healthy, and describe why it is not.

Only the `wanted` nodes are expected to run, so findings about the others are ignored. The cluster is settled when, in
addition, no effect of an earlier start or failure is still pending.
"""

import contextlib
import time
from collections.abc import Callable, Collection

from dfs.admin.health_collector import Extra, observe
from dfs.chunk.storage.backups import backups_in
from dfs.client import ClusterAccess, DfsClient
from dfs.config import ClusterConfig
from dfs.errors import DeadlineExceeded, DfsError, Unsupported
from dfs.health.checks.masters import CONVERTING
from dfs.health.checks.nodes import check_old_masters
from dfs.health.checks.servers import unregistered_servers
from dfs.health.checks.state import may_be_missing
from dfs.health.codes import Code, Effect
from dfs.health.diagnosis import Diagnosis, diagnose
from dfs.health.findings import Finding
from dfs.health.observation import Observation
from dfs.health.selections import ASSESSMENT_PENDING, SETTLED_AWAITS, STATUS_EXPLAINS, UP_AWAITS
from dfs.net.messages import GetClusterStatusReply
from dfs.net.parts import MasterStatus
from dfs.rules.formatting import count_text
from dfs.runtime.clock import Deadline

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
    loading its state, which restarts the timeout. So does a conversion of old data.
    """
    wait_s = deadline.remaining_s()
    with DfsClient(ClusterAccess.from_config(config), timeout_s=_CALL_TIMEOUT_S) as client:
        while True:
            missing = describe_missing(config, wanted, client, must_settle=must_settle)
            if check() or missing == CONVERTING:
                deadline = Deadline.after(wait_s)
            if missing is None:
                _wait_for_assessment(config, client, deadline.no_later_than(REPORT_WAIT_S))
                return
            if deadline.has_passed:
                state = "settled" if must_settle else "healthy"
                text = f"the cluster is not {state}: {missing}; logs are in {config.run_dir}"
                raise DeadlineExceeded(text, missing=missing)
            time.sleep(min(POLL_INTERVAL_S, deadline.remaining_s()))


def wait_until_joined(
    config: ClusterConfig,
    wanted: Collection[str],
    running: Collection[str],
    deadline: Deadline,
    check: Callable[[], bool],
) -> bool:
    """Wait like `wait_until_healthy` for some of the nodes that are `running` on this machine, and return true.

    If too few masters run to elect a leader, wait only until the `wanted` nodes respond, and return false.
    """
    wait_s = deadline.remaining_s()

    def pause(missing: str) -> None:
        nonlocal deadline
        if check():
            deadline = Deadline.after(wait_s)
        if deadline.has_passed:
            raise DeadlineExceeded(f"{missing}; logs are in {config.run_dir}", missing=missing)
        time.sleep(POLL_INTERVAL_S)

    with DfsClient(ClusterAccess.from_config(config), timeout_s=_CALL_TIMEOUT_S) as client:
        while silent := unresponsive_nodes(config, client, wanted):
            pause("; ".join(f"{name} does not respond ({error})" for name, error in silent.items()))
        responded_s = time.monotonic()
        while True:
            elapsed_s = time.monotonic() - responded_s
            seen = observe(client, config, awaits_election=False)
            voters = _expected_masters(config, seen, config.nodes)
            present = voters & {*running, *(master.name for master in seen.masters)}
            joining = {master.name for master in seen.masters if master.role == "joining"}  # these need all others
            if present != voters and 2 * len(present - joining) <= len(voters):
                return False
            # Until the next heartbeat, the leader describes the disks of the server's previous process.
            stale = [it.info.name for it in seen.servers if it.info.name in wanted and it.heartbeat_age_s > elapsed_s]
            if not stale:
                break
            pause(f"the leader has no heartbeat from {', '.join(stale)}")
    wait_until_healthy(config, wanted, deadline, check)
    return True


def unresponsive_nodes(config: ClusterConfig, client: DfsClient, names: Collection[str]) -> dict[str, DfsError]:
    """Ping the named nodes, and return the errors by name."""
    answers = client.inspection.ping((config.nodes[name].address for name in names), _CALL_TIMEOUT_S)
    return {name: answer.error for name, answer in zip(names, answers, strict=True) if answer.error is not None}


def _wait_for_assessment(config: ClusterConfig, client: DfsClient, deadline: Deadline) -> None:
    """A large cluster needs longer, which is no failure of its start."""
    while diagnose(observe(client, config)).select(ASSESSMENT_PENDING) and not deadline.has_passed:
        time.sleep(POLL_INTERVAL_S)


def _responding_masters(config: ClusterConfig) -> list[MasterStatus]:
    with DfsClient(ClusterAccess.from_config(config), timeout_s=_CALL_TIMEOUT_S) as client:
        return [answer for answer in client.master_statuses() if isinstance(answer, MasterStatus)]


def refuse_old_masters(config: ClusterConfig) -> None:
    """Raise `Unsupported` if masters are running beside which no node of this release may start."""
    if too_old := check_old_masters(_responding_masters(config)):
        raise Unsupported(too_old.summary)


def masters_with_leader(config: ClusterConfig) -> frozenset[str]:
    """Return the names of the leader and of the masters that follow it."""
    found = _responding_masters(config)
    leaders = {master.name for master in found if master.role == "leader"}
    return frozenset(master.name for master in found if master.leader in leaders)


def check_started(config: ClusterConfig, client: DfsClient, wait_s: float = REPORT_WAIT_S) -> list[str]:
    """Describe what makes a cluster that has started degraded, as `dfs status` would.

    Raise `DfsError` if the masters are running without the metadata for the chunks that the servers hold.
    """
    deadline = Deadline.after(wait_s)
    while True:
        diagnosis = diagnose(observe(client, config, Extra.VERDICT))
        if (cluster := diagnosis.seen.cluster) is None:
            raise diagnosis.seen.error or DfsError("the leader does not respond")
        if missing := diagnosis.select({Code.STATE_MISSING}):
            raise DfsError(f"{missing[0].what}. To recover, {missing[0].todo}")
        is_decided = cluster.is_imported or cluster.is_start_accepted
        is_backup_unseen = cluster.backup.state == "empty" and not is_decided and _has_local_backup(config)
        if deadline.has_passed or not (is_backup_unseen or may_be_missing(cluster)):
            return [_describe(finding) for finding in diagnosis.findings if finding.effect is Effect.DEGRADED]
        time.sleep(POLL_INTERVAL_S)


def _has_local_backup(config: ClusterConfig) -> bool:
    with contextlib.suppress(OSError):
        return any(backups_in(data_dir) for server in config.chunk_servers for data_dir in server.data_dirs)
    return False


def _describe(finding: Finding) -> str:
    if finding.code in (Code.DISK_FAILED, Code.DISK_FULL):
        return f"{finding.summary}: {finding.cause}"
    if finding.code is Code.MASTER_REJECTS_CLIENT:
        why = "the secret or the cluster name in cluster.ini has changed since the master started"
        return f"{finding.summary}: {why}; run `dfs down`, then `dfs up`"
    is_explained = finding.code in STATUS_EXPLAINS or finding.code is Code.MASTER_ISOLATED
    return f"{finding.summary}; {finding.todo}" if is_explained else finding.summary


def describe_missing(
    config: ClusterConfig, wanted: Collection[str], client: DfsClient, *, must_settle: bool = False
) -> str | None:
    """Return why the `wanted` nodes are not healthy or, with `must_settle`, not settled; otherwise None."""
    # The leader reports a server as alive until it has missed several heartbeats, so ping each server too.
    servers = {server.name for server in config.chunk_servers if server.name in wanted}
    seen = observe(client, config, Extra.PINGS, pinged=servers, awaits_election=False)
    if seen.is_converting:
        return CONVERTING
    masters = _expected_masters(config, seen, wanted)
    codes = UP_AWAITS | SETTLED_AWAITS if must_settle else UP_AWAITS
    found = _concerning(diagnose(seen), codes, masters | servers)
    following = {master.leader for master in seen.masters if master.name in masters}
    if found or seen.cluster is None or seen.leader is None or (masters and following != {seen.leader.name}):
        election = _describe_election(seen, masters)
        texts = [election if it.code in (Code.NO_LEADER, Code.MASTER_DOWN) else _describe(it) for it in found]
        return "; ".join(dict.fromkeys(texts)) or election
    if not must_settle:
        return None
    stopped = {server.name for server in config.chunk_servers} - servers
    return pending_healing(seen.cluster, stopped)


def _describe_election(seen: Observation, masters: Collection[str]) -> str:
    down = [it for it in seen.unresponsive if it.name in masters and not it.is_refusal]
    leaders = ", ".join(f"{it.name} follows {it.leader or 'no leader'}" for it in seen.masters if it.name in masters)
    text = "; ".join(f"master {master.name} does not respond ({master.error})" for master in down)
    return text or f"the masters have no common leader{f' ({leaders})' if leaders else ''}"


def _expected_masters(config: ClusterConfig, seen: Observation, wanted: Collection[str]) -> set[str]:
    """Return the masters that must follow the leader. This excludes those that are removed or not added yet."""
    if (members := seen.members) is None:
        return {master.name for master in config.masters if master.name in wanted}
    added = {master.name for master in seen.masters} if members.version else set()
    return {member.name for member in members.members if member.is_voter and member.name in {*wanted, *added}}


def _concerning(diagnosis: Diagnosis, codes: Collection[Code], nodes: Collection[str]) -> list[Finding]:
    """Return the findings with these codes that are about one of `nodes` or about the whole cluster."""
    found = [finding for finding in diagnosis.select(codes) if not finding.node or finding.node in nodes]
    if not any(name in nodes for name in unregistered_servers(diagnosis.seen)):
        return [finding for finding in found if finding.code is not Code.SERVER_UNREGISTERED]
    return found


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
    if not cluster.protection.is_current:
        return "the leader has not assessed the erasure groups"
    has_room = sum(server.state == "alive" for server in cluster.servers) >= cluster.replication
    # An erasure group without a free server stays degraded. The leader finds that out after `repair_after`.
    is_degraded = bool(cluster.erasure.degraded_count)
    missing = (healing.deferred_count if is_degraded else cluster.space.under_replicated_live) if has_room else 0
    queued = sum(healing.waiting) - (0 if has_room and not is_degraded else healing.blocked_count)
    if count := max(missing, queued, healing.copying_count):
        return f"repair is not finished for {count_text(count, 'chunk')}"
    if healing.surplus_count:
        return f"surplus replicas remain of {count_text(healing.surplus_count, 'chunk')}"
    return None


def single_copy_notes(config: ClusterConfig, client: DfsClient) -> list[str]:
    """Name the data with only one copy, which accompanies every verdict."""
    return [finding.summary for finding in diagnose(observe(client, config)).select({Code.CHUNKS_WITHOUT_REDUNDANCY})]
