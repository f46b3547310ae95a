"""The `dfs doctor` checks of a running cluster: ports, versions, clocks, quorum, journals, servers and chunks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from dfs.client.inspection import NodeAnswer
from dfs.config import ClusterConfig, host_of, is_loopback, way_to_start
from dfs.errors import AuthenticationFailed, ConnectionFailed, DeadlineExceeded, DfsError, VersionMismatch
from dfs.formatting import count_text, shell_quote, size_text
from dfs.local.findings import Finding, fail, names_text, ok, warn
from dfs.net.messages import GetClusterStatusReply, GetReportReply
from dfs.net.parts import MasterStatus, ServerStatus
from dfs.net.sockets import NameUnknown, NoRoute

CLOCK_WARN_S, CLOCK_FAIL_S = 1.0, 60.0  # larger clock skew makes tokens and grace periods expire early or late
DISK_WAIT_SLOW_MS = 200
LAG_MAX = 10_000  # log entries by which a follower may lag
NO_LOG_REASONS: Mapping[str, str] = {}
LEADERLESS_MASTER_HINT = (
    "check the network between this master and the others. If the others log that their disks were replaced, they ran"
    " on different data directories for a while: replace only the master that has no leader (see 'Replace a master' in"
    " docs/admin/operating.md)"
)
JOURNAL_LONG = 1_000_000  # entries since the last checkpoint; masters write a checkpoint every 200,000


# --- nodes


def diagnose_nodes(
    answers: Mapping[str, NodeAnswer], version: str, log_reasons: Mapping[str, str] = NO_LOG_REASONS
) -> Iterator[Finding]:
    """Check the reachability, version and clock of each node.

    `answers` maps node names to ping results; an unreachable node has the role given in cluster.ini. `version` is the
    version of this client. `log_reasons` maps local daemons to the logged reason why they exited or cannot join.
    """
    good = {name: answer for name, answer in answers.items() if answer.error is None}
    unroutable = [name for name in answers if isinstance(answers[name].error, NoRoute) and name not in log_reasons]
    if unroutable:
        why = "the network is down or misrouted; local daemons wait until their address is available"
        yield fail("ports", names_text(unroutable), "no route from this machine", why, "check `ip address; ip route`")
    start = way_to_start(answer.address for answer in answers.values())
    all_refused = all(type(answer.error) is ConnectionFailed for answer in answers.values())
    if len(answers) > 1 and all_refused and not log_reasons and start == "`dfs up`":
        why = "the cluster is stopped, or a firewall blocks its ports"
        yield fail("ports", names_text(answers), "no node responds", why, f"start the cluster with {start}")
        return
    for name, answer in answers.items():
        if name in unroutable:
            continue
        where = f"{name} ({answer.address})"
        is_refusal = isinstance(answer.error, AuthenticationFailed)  # the node is running, so its log is out of date
        if answer.error is not None and not is_refusal and (reason := log_reasons.get(name)):
            why = "the daemon cannot work until the cause is fixed; a restart alone does not help"
            yield fail("ports", where, reason, why, "fix the reported cause, then run `dfs up`")
        elif isinstance(answer.error, AuthenticationFailed | VersionMismatch):
            todo = "follow the error message"
            if is_loopback(host_of(answer.address)):
                todo += "; if another user's cluster has these ports, `dfs up` shows how to choose different ones"
            yield fail("ports", where, answer.error.message, "the node is running but rejects this client", todo)
        elif isinstance(answer.error, NameUnknown):
            why = "this machine cannot resolve the host name; local daemons wait until their address resolves"
            yield fail("ports", where, answer.error.message, why, "correct /etc/hosts, DNS or cluster.ini")
        elif answer.error is not None:
            unit = shell_quote(f"dfs-{answer.role}@{name}")
            start = way_to_start((node.address for node in answers.values()), unit)
            what, why = answer.error.message, "the node is down or unreachable from this machine"
            todo = f"start the node on its machine ({start}); check its log and the firewall"
            if isinstance(answer.error, DeadlineExceeded):
                what = "the request timed out"
                why = "the process is hung (paused, swapping or blocked on a disk) or unreachable"
                kill_hint = f"kill it (kill -9 is safe), then run {start}"
                todo = f"check its machine and the firewall; if the process is hung, {kill_hint}"
            yield fail("ports", where, what, why, todo)
        elif answer.node != name:
            why = "two nodes have swapped addresses, or cluster.ini differs between machines"
            todo = "use the same cluster.ini on every machine"
            yield fail("ports", where, f"{answer.role} {answer.node} responds at this address", why, todo)
    if good:
        yield ok("ports", names_text(good), "reachable and authenticated")
    versions: dict[str, list[str]] = {}
    for name, answer in good.items():
        versions.setdefault(answer.version, []).append(name)
    if list(versions) == [version]:
        yield ok("versions", names_text(good), f"all run {version}, the same as this client")
    elif versions:
        reported = "; ".join(f"{found}: {names_text(names)}" for found, names in sorted(versions.items()))
        why = "before 1.0, different versions may be incompatible"
        todo = "upgrade the older nodes one at a time: followers, then the leader, then chunk servers"
        yield warn("versions", "nodes", f"this client is {version}, nodes are {reported}", why, todo)
    yield from _check_clocks(good)


def _check_clocks(good: Mapping[str, NodeAnswer]) -> Iterator[Finding]:
    """Compare every clock, including this machine's, with the median."""
    measured = {
        name: (answer.clock_offset_s, answer.clock_error_s)
        for name, answer in good.items()
        if answer.clock_offset_s is not None
    }
    if not measured:
        return
    clocks = {**measured, "this machine": (0.0, 0.0)}
    median_s = median(offset_s for offset_s, _ in clocks.values())
    worst_s = max(abs(offset_s - median_s) for offset_s, _ in clocks.values())
    for name, (offset_s, error_s) in clocks.items():
        min_skew_s = abs(offset_s - median_s) - error_s
        if min_skew_s > CLOCK_WARN_S:
            why = "tokens, trash and grace periods use the wall clock: reads may fail, or data may expire early"
            yield clock_skew_finding(name, offset_s - median_s, why, is_bad=min_skew_s > CLOCK_FAIL_S)
    if worst_s <= CLOCK_WARN_S:
        yield ok("clocks", names_text(measured), f"within {max(worst_s, 0.001):.3f} s of each other")


def clock_skew_finding(owner: str, ahead_s: float, why: str, *, is_bad: bool) -> Finding:
    what = f"{abs(ahead_s):.1f} s {'ahead of' if ahead_s > 0 else 'behind'} the others"
    todo = "run NTP (chrony, systemd-timesyncd) on every machine"
    return (fail if is_bad else warn)("clocks", owner, what, why, todo)


# --- masters


def diagnose_masters(
    masters: Sequence[MasterStatus],
    unresponsive: Mapping[str, DfsError],
    rafts: Mapping[str, DfsError | None],
    log_reasons: Mapping[str, str] = NO_LOG_REASONS,
) -> Iterator[Finding]:
    """Check the quorum and each master.

    `unresponsive` maps masters to their errors. `rafts` maps master names to the error from connecting to their
    Raft port, or None if it is reachable. For `log_reasons`, see `diagnose_nodes`.
    """
    count = len(masters) + len(unresponsive)
    needed = count // 2 + 1
    lost = leaderless_masters(masters)
    member_count = sum(master.role not in ("joining", "learner") for master in masters) - len(lost)
    leaders = [master for master in masters if master.role == "leader"]
    take = "is" if member_count == 1 else "are"
    wanted = count_text(needed, "is needed", "are needed")
    shown = f"{member_count} of {count_text(count, 'master')} {take} voting, {wanted}"
    leader = max(leaders, key=lambda master: master.term).name if leaders else ""
    if not leaders:
        todo = "retry in 5 seconds in case of an election; then start stopped masters and check their network"
        yield fail("quorum", "masters", f"{shown}; no leader", "the namespace cannot be read or changed", todo)
        for name in [master.name for master in masters if master.role != "joining" and master.name in log_reasons]:
            yield fail("quorum", name, log_reasons[name], "this may prevent an election", "fix the logged cause")
    elif member_count < count:
        spare = member_count - needed
        why = "one more failure stops all writes" if spare == 0 else f"{spare} more can fail"
        todo = "start the other masters; `dfs admin masters` shows their state"
        yield warn("quorum", "masters", f"{shown}; {leader} is the leader", why, todo)
    else:
        yield ok("quorum", "masters", f"{shown}; {leader} is the leader")
    for name in lost:
        why = "this master does not count towards the quorum, so another failure may stop all writes"
        yield fail("quorum", name, f"has no contact with the leader, {leader}", why, LEADERLESS_MASTER_HINT)
    lead = max((master.commit for master in leaders), default=0)
    for master in masters:
        yield from _check_unexpected_errors(master.name, master.unexpected_count)
        yield from _check_journal(master, lead, log_reasons.get(master.name, ""))
    for name, error in rafts.items():
        if error is not None and name not in unresponsive:
            why = "the other masters may not reach it either (only masters need access to this port)"
            yield warn("ports", f"{name}: raft_address", error.message, why, "check from another master's machine")


def leaderless_masters(masters: Sequence[MasterStatus]) -> list[str]:
    """Return the running masters that know no leader although the cluster has one."""
    if not any(master.role == "leader" for master in masters):
        return []
    return [master.name for master in masters if not master.leader and master.role in ("follower", "candidate")]


def outdated_config_finding(leader: str, source: str) -> Finding:
    """Return the check result for a configuration `source` that lacks the address of the current leader."""
    why = "this client can find the leader only while one of the listed masters still responds"
    todo = "copy cluster.ini from a master to this machine"
    return fail("config", source, f"out of date: the address of the leader, {leader}, is not listed", why, todo)


def _check_journal(master: MasterStatus, lead: int, log_reason: str) -> Iterator[Finding]:
    lag, unsaved = lead - master.applied, master.applied - master.checkpoint_index
    is_out = master.role in ("joining", "stopped")
    if is_out:
        what = f"the master is {master.role}{f'; {log_reason}' if log_reason else ''}"
        why = "it cannot vote and does not count towards the quorum"
        default_hint = "check its log; a joining master needs one reply from each of the other masters"
        yield warn("journal", master.name, what, why, "fix the logged cause" if log_reason else default_hint)
    elif lead and lag > LAG_MAX:
        why = "the master cannot become the leader until it has caught up"
        todo = "check its disk and network, unless it is still catching up after a restart"
        yield warn("journal", master.name, f"{lag} log entries behind the leader", why, todo)
    if unsaved > JOURNAL_LONG:
        why = "checkpoints are failing: the journal grows without limit and the next start will be slow"
        todo = "search its log for checkpoint_failed; check free disk space and the memory needed to fork"
        yield warn("journal", master.name, f"{unsaved} log entries since its last checkpoint", why, todo)
    elif not is_out and lag <= LAG_MAX:
        size = f"{size_text(master.checkpoint_size)}, {count_text(unsaved, 'entry', 'entries')} behind"
        kept = size if master.checkpoint_index else "none needed yet"
        yield ok("journal", master.name, f"caught up; checkpoint: {kept}")


def _check_unexpected_errors(name: str, count: int) -> Iterator[Finding]:
    if count:
        what = f"{count_text(count, 'unexpected error')} since the daemon started"
        why = "the daemon kept running, but this indicates a bug or faulty hardware"
        todo = "search its log for Traceback and report it; the metric dfs_unexpected_errors_total shows the component"
        yield warn("errors", name, what, why, todo)


# --- chunk servers


def diagnose_cluster(
    status: GetClusterStatusReply,
    report: GetReportReply,
    config: ClusterConfig | None,
    log_reasons: Mapping[str, str] = NO_LOG_REASONS,
) -> Iterator[Finding]:
    """Check the chunk servers and chunks as the leader reports them. For `log_reasons`, see `diagnose_nodes`."""
    known = {server.info.name for server in status.servers}
    missing = {server.name for server in config.chunk_servers} - known if config is not None else None
    if missing:
        why = "no data can be stored on this server"
        todo = "start the server, or check its log for why it cannot register"
        yield warn("servers", names_text(missing), "listed in cluster.ini but never registered", why, todo)
    for server in status.servers:
        yield from _check_server(server, log_reasons.get(server.info.name, ""))
    up = [server.info.name for server in status.servers if server.state not in ("late", "dead")]
    if up:
        yield ok("servers", names_text(up), "alive")
    yield from _check_disk_health(status, report)
    if status.healing.blocked_count:
        blocked = count_text(status.healing.blocked_count, "chunk")
        what = f"{blocked} cannot be re-replicated: {status.healing.blocked_reason}"
        why = "these chunks stay under-replicated, and another failure may make them unreadable"
        yield fail("repair", "cluster", what, why, "restart stopped chunk servers, or add a server or disk space")
    if full := full_text(status, config):
        todo = "delete files and run `dfs expunge`, which reports when the space is free, or add disks or chunk servers"
        yield fail("space", "cluster", full, "writes fail; existing data is safe and readable", todo)
    yield _check_chunks(status)
    if status.space.unclaimed_count:
        size = size_text(status.space.unclaimed_stored_size)
        yield ok("space", "cluster", f"{size} in unfinished uploads; interrupted uploads are removed within minutes")


def full_text(status: GetClusterStatusReply, config: ClusterConfig | None) -> str:
    """Return a message if the cluster is too full to store a new file, otherwise an empty string."""
    servers = [server for server in status.servers if server.state in ("alive", "slow") and not server.mode]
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


def _check_server(server: ServerStatus, log_reason: str) -> Iterator[Finding]:
    where = f"{server.info.name} ({server.info.address})"
    yield from _check_unexpected_errors(server.info.name, server.unexpected_count)
    if server.state == "slow":
        why = "the server gets no new chunks while faster ones are available, because writes would wait for it"
        todo = "check its disks (smartctl) and other processes that use them"
        yield warn("servers", where, f"slow: a small write with fsync takes {server.disk_wait_ms} ms", why, todo)
    elif server.mode and server.state in ("late", "dead"):
        why = "chunks of a server in maintenance are not re-replicated; a drained server can be removed permanently"
        todo = "end maintenance with `dfs admin maintenance`, or remove the server with `dfs admin remove`"
        yield warn("servers", where, f"{server.state}, as expected in mode {server.mode}", why, todo)
    elif server.state in ("late", "dead"):
        age_s = server.heartbeat_age_s
        unresponsive = f"no heartbeat for {age_s:.0f} s" if age_s >= 0 else "no heartbeat to the current leader yet"
        why = "its replicas are unavailable; another failure may make chunks unreadable"
        todo = "start the server; if it stays down, its chunks are re-replicated automatically"
        if log_reason:
            unresponsive = f"{unresponsive}; {log_reason}"
            todo = "fix the logged cause, then restart the server (for a local cluster: `dfs down`, then `dfs up`)"
        yield (fail if server.state == "dead" else warn)("servers", where, f"{server.state}: {unresponsive}", why, todo)
    for disk in server.disks:
        where, what = f"{server.info.name}: {disk.path}", f"{disk.state}: {disk.reason}"
        why = "the disk receives no new chunks"
        if disk.state == "failed":
            todo = "fix the cause; for a broken disk, see 'Replace a chunk server or disk' in docs/admin/operating.md"
            yield fail("disk", where, what, f"{why}, and its replicas are unavailable", todo)
        elif disk.state != "ok":
            yield warn("disk", where, what, why, "free some space, or add a disk or a chunk server")


def _check_disk_health(status: GetClusterStatusReply, report: GetReportReply) -> Iterator[Finding]:
    names = {server.info.server_id: server.info.name for server in status.servers}
    for load in report.loads:
        name = names.get(load.server_id, load.server_id.hex())
        if load.disk_wait_ms > DISK_WAIT_SLOW_MS:
            what = f"a small write with fsync takes {load.disk_wait_ms} ms on its slowest disk"
            why = "every write waits for the slowest server in its replication chain"
            yield warn("disk", name, what, why, "check the disk (smartctl) and other processes that use it")
        if load.scrub.corrupt_count:
            damaged = count_text(load.scrub.corrupt_count, "replica was", "replicas were")
            why = "corrupt replicas are replaced from good ones, but repeated corruption indicates a failing disk"
            todo = "if it recurs, search the server's log for replica_quarantined and replace that disk"
            yield warn("disk", name, f"{damaged} found corrupt since the server started", why, todo)


def lost_count(status: GetClusterStatusReply) -> int:
    """Return the number of chunks that have no replica on a live server, not even a damaged one."""
    return max(0, status.space.missing - status.healing.salvage_count)


def _check_chunks(status: GetClusterStatusReply) -> Finding:
    space = status.space
    known = count_text(space.chunk_count, "chunk")
    if lost := lost_count(status):
        what = f"{lost} of {known} {'has' if lost == 1 else 'have'} no live replica"
        todo = "`dfs fsck` lists the affected files; `dfs explain FILE` shows which servers to restart"
        return fail("chunks", "cluster", what, "the affected files cannot be read", todo)
    if damaged := status.healing.salvage_count:
        what = f"{damaged} of {known} {'has' if damaged == 1 else 'have'} only damaged replicas"
        why = "a block that is corrupt in every replica cannot be read; all other blocks are kept and readable"
        todo = "the chunks are rebuilt automatically; if this persists, restore the files that `dfs fsck` lists"
        return fail("chunks", "cluster", what, why, todo)
    short = count_text(space.under_replicated_live, "is", "are")
    if space.single:
        what = f"{space.single} of {known} {'has' if space.single == 1 else 'have'} only one replica, {short}"
        why = "a single machine failure can make these chunks unreadable"
        todo = "restart or add chunk servers; `dfs status` shows repair progress, `dfs fsck` lists the affected files"
        return warn("chunks", "cluster", f"{what} under-replicated", why, todo)
    if space.under_replicated_live:
        are = "is" if space.under_replicated_live == 1 else "are"
        what = f"{space.under_replicated_live} of {known} {are} under-replicated"
        todo = "`dfs fsck` lists the affected files; `dfs explain FILE` shows the pending repair"
        return warn("chunks", "cluster", what, "further failures may make these chunks unreadable", todo)
    if space.chunk_count < 2:
        return ok("chunks", "cluster", "the only chunk is fully replicated" if space.chunk_count else "no chunks yet")
    return ok("chunks", "cluster", f"all {known} are fully replicated")


# --- clock skew, from master statuses and heartbeats


CLOCK_REPORT_S = 5.0  # smaller differences may be the latency of replies and heartbeats
CLOCK_BAD_S = 60.0  # larger skew means that NTP is not working; deleted data then expires too early or too late
THIS_MACHINE = "this machine"
CLUSTER_TIME = "the cluster's time"


@dataclass(frozen=True, slots=True)
class SkewedClock:
    """A skewed clock. `ahead_s` is its offset from the other clocks, negative if it is behind."""

    owner: str
    ahead_s: float

    @property
    def is_bad(self) -> bool:
        """Whether the clock needs correcting now. The client's own clock never does: the cluster does not use it."""
        return self.owner != THIS_MACHINE and abs(self.ahead_s) > CLOCK_BAD_S


def skewed_clocks(
    masters: Sequence[MasterStatus], asked_ms: tuple[int, int], servers: Iterable[ServerStatus]
) -> list[SkewedClock]:
    """Return the clocks that are skewed by more than CLOCK_REPORT_S, worst first.

    `asked_ms` holds this machine's wall-clock time before the first status request and after the last reply.
    """
    begun_ms, ended_ms = asked_ms
    here_s, uncertainty_s = (begun_ms + ended_ms) / 2000, (ended_ms - begun_ms) / 2000
    reported = {f"master {master.name}": master.clock_ms / 1000 for master in masters if master.clock_ms}
    voters = [
        *reported.values(),
        *([here_s] if len(reported) % 2 == 0 else []),
    ]  # an odd count makes the median a real clock
    found = [*_skewed({**reported, THIS_MACHINE: here_s}, voters, uncertainty_s)] if reported else []
    server_clocks = {
        f"chunk server {server.info.name}": server.clock_ahead_ms / 1000
        for server in servers
        if server.state != "dead" and server.heartbeat_age_s >= 0
    }
    voters = [*server_clocks.values(), 0.0, *([0.0] if len(server_clocks) % 2 else [])]
    found += _skewed({**server_clocks, CLUSTER_TIME: 0.0}, voters, 0.0)
    return sorted(found, key=lambda clock: -abs(clock.ahead_s))


def _skewed(clocks: Mapping[str, float], voters: Sequence[float], uncertainty_s: float) -> Iterator[SkewedClock]:
    median_s = median(voters)
    for owner, time_s in clocks.items():
        if abs(time_s - median_s) - uncertainty_s > CLOCK_REPORT_S:
            yield SkewedClock(owner, time_s - median_s)
