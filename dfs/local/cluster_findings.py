"""Judge what nodes answered and what the leader knows: ports, versions, clocks, quorum, journals, servers, chunks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from dfs.client.inspection import NodeAnswer
from dfs.config import ClusterConfig, host_of, is_loopback, way_to_start
from dfs.errors import AuthenticationFailed, ConnectionFailed, DeadlineExceeded, DfsError, VersionMismatch
from dfs.formatting import count_text, size_text
from dfs.local.findings import Finding, fail, names_text, ok, warn
from dfs.net.messages import GetClusterStatusReply, GetReportReply
from dfs.net.parts import MasterStatus, ServerStatus
from dfs.net.sockets import NameUnknown, NoRoute

CLOCK_WARN_S, CLOCK_FAIL_S = 1.0, 60.0  # a clock off by more: graces and tokens shift, or end early
DISK_WAIT_SLOW_MS = 200
LAG_MAX = 10_000  # log entries that a follower may be behind
NOTHING_SAID: Mapping[str, str] = {}
FIND_THE_LOST = (
    "look at the network between it and the other masters. If these say that their disks were replaced, other folders"
    " were in their place for a while: replace the one that hears no leader, and no other (see 'Replace a master' in"
    " docs/admin/operating.md)"
)
JOURNAL_LONG = 1_000_000  # entries without a checkpoint; masters write one every 200,000


# --- nodes


def judge_nodes(
    answers: Mapping[str, NodeAnswer], version: str, last_words: Mapping[str, str] = NOTHING_SAID
) -> Iterator[Finding]:
    """Judge what the nodes, by name, said at their ports; `version` is ours. Silent ones have the role of cluster.ini.

    `last_words`: why daemons of this machine ended, or are left out, as far as they said it.
    """
    good = {name: answer for name, answer in answers.items() if answer.error is None}
    cut_off = [name for name in answers if isinstance(answers[name].error, NoRoute) and name not in last_words]
    if cut_off:
        why = "its network is not up, or leads elsewhere; daemons here that lack their address wait for it"
        yield fail("ports", names_text(cut_off), "this machine has no route to them", why, "see `ip address; ip route`")
    start = way_to_start(answer.address for answer in answers.values())
    is_silent = all(type(answer.error) is ConnectionFailed for answer in answers.values())
    if len(answers) > 1 and is_silent and not last_words and start == "`dfs up`":
        why = "the cluster is stopped, or its ports are closed to you"
        yield fail("ports", names_text(answers), "none of them answers", why, f"{start} starts them all")
        return
    for name, answer in answers.items():
        if name in cut_off:
            continue
        where = f"{name} ({answer.address})"
        is_refusal = isinstance(answer.error, AuthenticationFailed)  # it runs, whatever it has said before
        if answer.error is not None and not is_refusal and (reason := last_words.get(name)):
            why = "it does not work like this; starting it again does not help by itself"
            yield fail("ports", where, reason, why, "do what the reason says, then `dfs up`")
        elif isinstance(answer.error, AuthenticationFailed | VersionMismatch):
            todo = "see the message"
            if is_loopback(host_of(answer.address)):
                todo += "; if it is another cluster, as another user's, `dfs up` tells how to have ports of your own"
            yield fail("ports", where, answer.error.message, "it is there, and does not let this program in", todo)
        elif isinstance(answer.error, NameUnknown):
            why = "this machine does not know where it is; daemons here that lack their address wait for it"
            yield fail("ports", where, answer.error.message, why, "correct /etc/hosts, the name service or cluster.ini")
        elif answer.error is not None:
            start = way_to_start((node.address for node in answers.values()), f"dfs-{answer.role}@{name}")
            what, why = answer.error.message, "it is down, or cut off from this machine"
            todo = f"start it there ({start}), look at its log, and at the firewall"
            if isinstance(answer.error, DeadlineExceeded):
                what = "it does not answer in time"
                why = "its process hangs (paused, swapping, a stuck disk), or is cut off"
                end_it = f"end it (kill -9 harms nothing), then {start}"
                todo = f"look at its machine and the firewall; if it hangs, {end_it}"
            yield fail("ports", where, what, why, todo)
        elif answer.node != name:
            why = "two nodes have exchanged their addresses, or cluster.ini is not the same everywhere"
            todo = "give every machine the same cluster.ini"
            yield fail("ports", where, f"{answer.role} {answer.node} answers there", why, todo)
    if good:
        yield ok("ports", names_text(good), "reachable, and they know the secret")
    versions: dict[str, list[str]] = {}
    for name, answer in good.items():
        versions.setdefault(answer.version, []).append(name)
    if list(versions) == [version]:
        yield ok("versions", names_text(good), f"all are {version}, as this program")
    elif versions:
        told = "; ".join(f"{found}: {names_text(names)}" for found, names in sorted(versions.items()))
        why = "before 1.0 different versions may not understand each other"
        todo = "upgrade the older ones: followers, the leader, chunk servers one at a time"
        yield warn("versions", "nodes", f"this program is {version}, nodes are {told}", why, todo)
    yield from _judge_clocks(good)


def _judge_clocks(good: Mapping[str, NodeAnswer]) -> Iterator[Finding]:
    """Compare all clocks, ours included, with the one in the middle."""
    measured = {
        name: (answer.clock_offset_s, answer.clock_error_s)
        for name, answer in good.items()
        if answer.clock_offset_s is not None
    }
    if not measured:
        return
    clocks = {**measured, "this machine": (0.0, 0.0)}
    middle_s = median(offset_s for offset_s, _ in clocks.values())
    worst_s = max(abs(offset_s - middle_s) for offset_s, _ in clocks.values())
    for name, (offset_s, error_s) in clocks.items():
        sure_s = abs(offset_s - middle_s) - error_s
        if sure_s > CLOCK_WARN_S:
            why = "tokens, the trash and grace periods go by the time of day: reads are refused, or things expire early"
            yield wrong_clock(name, offset_s - middle_s, why, is_bad=sure_s > CLOCK_FAIL_S)
    if worst_s <= CLOCK_WARN_S:
        yield ok("clocks", names_text(measured), f"within {max(worst_s, 0.001):.3f} s of each other")


def wrong_clock(owner: str, ahead_s: float, why: str, *, is_bad: bool) -> Finding:
    what = f"{abs(ahead_s):.1f} s {'ahead of' if ahead_s > 0 else 'behind'} the others"
    todo = "run NTP (chrony, systemd-timesyncd) on every machine"
    return (fail if is_bad else warn)("clocks", owner, what, why, todo)


# --- masters


def judge_masters(
    masters: Sequence[MasterStatus],
    silent: Mapping[str, DfsError],
    rafts: Mapping[str, DfsError | None],
    last_words: Mapping[str, str] = NOTHING_SAID,
) -> Iterator[Finding]:
    """Judge the quorum and each master. `rafts`: by name, why its raft port cannot be reached, None if it can.

    `last_words`: as for `judge_nodes`.
    """
    count = len(masters) + len(silent)
    needed = count // 2 + 1
    lost = lost_masters(masters)
    member_count = sum(master.role != "joining" for master in masters) - len(lost)
    leaders = [master for master in masters if master.role == "leader"]
    take = "takes" if member_count == 1 else "take"
    wanted = count_text(needed, "is needed", "are needed")
    shown = f"{member_count} of {count_text(count, 'master')} {take} part, {wanted}"
    leader = max(leaders, key=lambda master: master.term).name if leaders else ""
    if not leaders:
        todo = "ask again in 5 seconds: it may be an election; then start masters, and look at the network between them"
        yield fail("quorum", "masters", f"{shown}; none leads", "no name can be read or changed", todo)
        for name in [master.name for master in masters if master.role != "joining" and master.name in last_words]:
            yield fail("quorum", name, last_words[name], "it may be what keeps them apart", "do what the log says")
    elif member_count < count:
        spare = member_count - needed
        why = "one more loss stops every change" if spare == 0 else f"{spare} more may be lost"
        todo = "start the others; `dfs admin masters` tells how they are"
        yield warn("quorum", "masters", f"{shown}; {leader} leads", why, todo)
    else:
        yield ok("quorum", "masters", f"{shown}; {leader} leads")
    for name in lost:
        why = "it takes no part, and a further loss may stop every change"
        yield fail("quorum", name, f"it hears no leader, and {leader} leads", why, FIND_THE_LOST)
    lead = max((master.commit for master in leaders), default=0)
    for master in masters:
        yield from _judge_unexpected(master.name, master.unexpected_count)
        yield from _judge_journal(master, lead, last_words.get(master.name, ""))
    for name, error in rafts.items():
        if error is not None and name not in silent:
            why = "the other masters may not reach it either (only they need to; this machine may be outside)"
            yield warn("ports", f"{name}: raft_address", error.message, why, "look from another master's machine")


def lost_masters(masters: Sequence[MasterStatus]) -> list[str]:
    """Return the masters that run and hear no leader, while there is one."""
    if not any(master.role == "leader" for master in masters):
        return []
    return [master.name for master in masters if not master.leader and master.role in ("follower", "candidate")]


def judge_old_config(leader: str, source: str) -> Finding:
    """Say that `leader` works, and that `source` does not have its address."""
    why = "this program finds the leader only as long as one of the masters that it knows still answers"
    todo = "copy the cluster.ini of a master here"
    return fail("config", source, f"it is old: {leader} leads, at an address that it does not have", why, todo)


def _judge_journal(master: MasterStatus, lead: int, said: str) -> Iterator[Finding]:
    lag, unsaved = lead - master.applied, master.applied - master.checkpoint_index
    is_out = master.role in ("joining", "stopped")
    if is_out:
        what = f"it is {master.role}{f'; {said}' if said else ''}"
        why = "it has no vote, and does not count for the majority"
        unsaid = "its log says why; a joining master needs each of the others to answer once"
        yield warn("journal", master.name, what, why, "do what the log says" if said else unsaid)
    elif lead and lag > LAG_MAX:
        why = "it cannot take over until it has caught up"
        todo = "look at its disk and network; is it still catching up after a start?"
        yield warn("journal", master.name, f"{lag} log entries behind the leader", why, todo)
    if unsaved > JOURNAL_LONG:
        why = "checkpoints fail there: its next start takes long, and its journal grows without end"
        todo = "look for checkpoint_failed in its log: space, memory for a fork"
        yield warn("journal", master.name, f"{unsaved} log entries since its last checkpoint", why, todo)
    elif not is_out and lag <= LAG_MAX:
        size = f"{size_text(master.checkpoint_size)}, {count_text(unsaved, 'entry', 'entries')} behind"
        kept = size if master.checkpoint_index else "none needed yet"
        yield ok("journal", master.name, f"caught up; checkpoint: {kept}")


def _judge_unexpected(name: str, count: int) -> Iterator[Finding]:
    if count:
        what = f"{count_text(count, 'error')} since its start that its code did not expect"
        why = "it logged each and went on, but it is a bug, a broken disk or a broken machine"
        todo = "look for Traceback in its log and report it; metric dfs_unexpected_errors_total tells which part it is"
        yield warn("errors", name, what, why, todo)


# --- chunk servers


def judge_cluster(
    status: GetClusterStatusReply,
    report: GetReportReply,
    config: ClusterConfig | None,
    last_words: Mapping[str, str] = NOTHING_SAID,
) -> Iterator[Finding]:
    """Judge what the leader knows of the chunk servers and the chunks; `last_words`: see `judge_nodes`."""
    known = {server.info.name for server in status.servers}
    missing = {server.name for server in config.chunk_servers} - known if config is not None else None
    if missing:
        why = "nothing can be stored there"
        todo = "start it; its log says why it cannot register"
        yield warn("servers", names_text(missing), "in cluster.ini, and never registered", why, todo)
    for server in status.servers:
        yield from _judge_server(server, last_words.get(server.info.name, ""))
    up = [server.info.name for server in status.servers if server.state not in ("late", "dead")]
    if up:
        yield ok("servers", names_text(up), "alive")
    yield from _judge_work(status, report)
    if status.healing.blocked_count:
        what = f"{count_text(status.healing.blocked_count, 'chunk')} cannot be copied: {status.healing.blocked_reason}"
        why = "they stay under-replicated, and a further loss may make them unreadable"
        yield fail("repair", "cluster", what, why, "add a chunk server, or space; bring servers back")
    if full := full_text(status, config):
        todo = "remove files, then `dfs expunge`, which tells when the space is free; or add disks or chunk servers"
        yield fail("space", "cluster", full, "what is stored is safe, and can be read", todo)
    yield _judge_chunks(status)
    if status.space.unclaimed_count:
        size = size_text(status.space.unclaimed_stored_size)
        yield ok("space", "cluster", f"{size} of unfinished puts; what interrupted ones left is removed within minutes")


def full_text(status: GetClusterStatusReply, config: ClusterConfig | None) -> str:
    """Return that new files are refused for want of space; empty when there is room."""
    servers = [server for server in status.servers if server.state in ("alive", "slow") and not server.mode]
    rooms = [
        min(server.free, max((disk.free for disk in server.disks if disk.state == "ok"), default=server.free))
        for server in servers
    ]
    count = sum(room >= status.chunk_size for room in rooms)  # one disk has to hold a chunk whole
    has_heard_all = all(server.disks or server.free for server in servers)  # the first heartbeat tells them
    needed = (config.replicas_min if config is not None else 0) or 2
    if not has_heard_all or count >= min(needed, status.replication, len(servers)):
        return ""
    known = count_text(len(servers), "chunk server has", "chunk servers have")
    return f"full: {count} of {known} room for another chunk, so that no file can be stored"


def _judge_server(server: ServerStatus, said: str) -> Iterator[Finding]:
    where = f"{server.info.name} ({server.info.address})"
    yield from _judge_unexpected(server.info.name, server.unexpected_count)
    if server.state == "slow":
        why = "it gets no new chunks while others are quicker, and every put would wait for it"
        todo = "look at its disks (smartctl) and at what else uses them"
        yield warn("servers", where, f"slow: a small synced write takes {server.disk_wait_ms} ms there", why, todo)
    elif server.mode and server.state in ("late", "dead"):
        why = "its replicas are not copied in maintenance; a drained server may be gone for good"
        todo = "`dfs admin maintenance` ends it, `dfs admin remove` forgets a server"
        yield warn("servers", where, f"{server.state}, as is wanted: {server.mode}", why, todo)
    elif server.state in ("late", "dead"):
        age_s = server.heartbeat_age_s
        silent = f"silent for {age_s:.0f} s" if age_s >= 0 else "not heard by this leader yet"
        why = "its replicas do not count; a second loss may make chunks unreadable"
        todo = "start it; if it is gone for good its chunks are copied by themselves"
        if said:
            silent = f"{silent}; {said}"
            todo = "do what the log says, then restart it (after `dfs up`: `dfs down`, `dfs up`)"
        yield (fail if server.state == "dead" else warn)("servers", where, f"{server.state}: {silent}", why, todo)
    for disk in server.disks:
        where, what, why = f"{server.info.name}: {disk.path}", f"{disk.state}: {disk.reason}", "no new chunk goes there"
        if disk.state == "failed":
            todo = (
                "mend what it says; if the disk is broken: 'Replace a chunk server or disk' in docs/admin/operating.md"
            )
            yield fail("disk", where, what, f"{why}, and those there do not count", todo)
        elif disk.state != "ok":
            yield warn("disk", where, what, why, "free space, or add a disk or a server")


def _judge_work(status: GetClusterStatusReply, report: GetReportReply) -> Iterator[Finding]:
    names = {server.info.server_id: server.info.name for server in status.servers}
    for load in report.loads:
        name = names.get(load.server_id, load.server_id.hex())
        if load.disk_wait_ms > DISK_WAIT_SLOW_MS:
            what = f"a small synced write takes {load.disk_wait_ms} ms on its slowest disk"
            why = "every put waits for the slowest server of its chain"
            yield warn("disk", name, what, why, "look at the disk's health (smartctl) and at what else uses it")
        if load.scrub.corrupt_count:
            damaged = count_text(load.scrub.corrupt_count, "replica was", "replicas were")
            why = "they are replaced from good ones; a disk that goes on like this is dying"
            todo = "one: note it. Several: look for replica_quarantined in its log, replace that disk"
            yield warn("disk", name, f"{damaged} found damaged since it started", why, todo)


def _judge_chunks(status: GetClusterStatusReply) -> Finding:
    space = status.space
    known = count_text(space.chunk_count, "chunk")
    if space.missing:
        what = f"{space.missing} of {known} {'has' if space.missing == 1 else 'have'} no live replica"
        todo = "`dfs fsck` names the files, `dfs explain FILE` the servers to bring back"
        return fail("chunks", "cluster", what, "their files cannot be read", todo)
    short = count_text(space.under_replicated_live, "is", "are")
    if space.single:
        what = f"{space.single} of {known} {'has' if space.single == 1 else 'have'} a single copy, {short}"
        why = "the death of one machine makes them unreadable"
        todo = "bring servers back, or add some: `dfs status` tells how the repair is; `dfs fsck` names the files"
        return warn("chunks", "cluster", f"{what} under-replicated", why, todo)
    if space.under_replicated_live:
        are = "is" if space.under_replicated_live == 1 else "are"
        what = f"{space.under_replicated_live} of {known} {are} under-replicated"
        todo = "`dfs explain FILE` tells what happens next; `dfs fsck` names the files"
        return warn("chunks", "cluster", what, "further losses may make them unreadable", todo)
    if space.chunk_count < 2:
        return ok("chunks", "cluster", "the only chunk has its replicas" if space.chunk_count else "there are none yet")
    return ok("chunks", "cluster", f"all {known} have their replicas")


# --- clocks, as masters and heartbeats tell them


CLOCK_NOTE_S = 5.0  # off by more is worth a word; answers and heartbeats are under way for less
CLOCK_BAD_S = 60.0  # off by more is not what NTP leaves: graces shift, and what is deleted goes too early or too late
THIS_MACHINE = "this machine"
CLUSTER_TIME = "the cluster's time"


@dataclass(frozen=True, slots=True)
class WrongClock:
    """A clock and how far it is ahead of the others; negative: behind."""

    owner: str
    ahead_s: float

    @property
    def is_bad(self) -> bool:
        """Whether somebody must set it now. This machine may be anybody's: the cluster does not go by it."""
        return self.owner != THIS_MACHINE and abs(self.ahead_s) > CLOCK_BAD_S


def wrong_clocks(
    masters: Sequence[MasterStatus], asked_ms: tuple[int, int], servers: Iterable[ServerStatus]
) -> list[WrongClock]:
    """Return clocks that are off by more than CLOCK_NOTE_S, the worst first.

    `asked_ms`: this machine's time of day when the masters were asked, and when the last one had answered.
    """
    begun_ms, ended_ms = asked_ms
    here_s, unsure_s = (begun_ms + ended_ms) / 2000, (ended_ms - begun_ms) / 2000
    told = {f"master {master.name}": master.clock_ms / 1000 for master in masters if master.clock_ms}
    voters = [*told.values(), *([here_s] if len(told) % 2 == 0 else [])]  # an odd number has a middle
    found = [*_apart({**told, THIS_MACHINE: here_s}, voters, unsure_s)] if told else []
    heard = {
        f"chunk server {server.info.name}": server.clock_ahead_ms / 1000
        for server in servers
        if server.state != "dead" and server.heartbeat_age_s >= 0
    }
    voters = [*heard.values(), 0.0, *([0.0] if len(heard) % 2 else [])]
    found += _apart({**heard, CLUSTER_TIME: 0.0}, voters, 0.0)
    return sorted(found, key=lambda clock: -abs(clock.ahead_s))


def _apart(clocks: Mapping[str, float], voters: Sequence[float], unsure_s: float) -> Iterator[WrongClock]:
    middle_s = median(voters)
    for owner, time_s in clocks.items():
        if abs(time_s - middle_s) - unsure_s > CLOCK_NOTE_S:
            yield WrongClock(owner, time_s - middle_s)
