"""Checks of the chunk servers: registration, heartbeats, reachability and disks."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from dfs.health.checks.nodes import unreported_log_reason
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation, is_intentionally_offline, is_running, may_be_offline, start_text
from dfs.net.parts import DiskReport, ServerStatus
from dfs.net.probes import LARGE_PACKETS
from dfs.rules.addresses import RACK_UNSET
from dfs.rules.formatting import count_text, duration_text, names_text

DISK_WAIT_SLOW_MS: Final = 200
DISK_WAIT_HANGING_MS: Final = 10_000  # a client has given up on the server by then
_FIREWALL_HINT: Final = "check that the firewall allows the server's port, and that its address resolves to its machine"
_MTU_HINT: Final = (
    "use the same MTU on all interfaces and switches between the machines, and allow ICMP; `ping -M do -s SIZE HOST`"
    " finds the limit"
)
_SLOW_HINTS: Final = {
    "disk": "check its disks (smartctl) and other processes that use them",
    "link": "check its machine's network: the speed and errors of the link (ethtool), the cable and the firewall",
    "loss": "check its machine's network: the errors of the link (ethtool -S), the cable and the switch port",
    "delay": "check its log for restarts, and its machine for a lack of CPU or memory and for a link that goes down",
}


def check_servers(seen: Observation) -> Iterator[Finding]:
    if seen.cluster is None:
        return
    yield from _check_registration(seen)
    has_groups = bool(seen.cluster.erasure.groups)
    for server in seen.servers:
        yield from _check_heartbeats(server, unreported_log_reason(seen, server.info.name), has_groups=has_groups)
        yield from _check_twin(server)
        if is_running(server):
            yield from _check_probes(server, seen.probe_failures.get(server.info.name, ""))
            yield from _check_avoidance(server)
            yield from _check_hanging_disk(server)
            yield from _check_scrubbing(server)
    if up := [server.info.name for server in seen.servers if is_running(server) and not server.probe_failure]:
        yield ok("servers", names_text(up), "alive")
    for server in seen.servers:
        yield from (_disk_finding(server.info.name, disk) for disk in server.disks if disk.state != "ok")
    yield from _check_disk_activity(seen)
    if not seen.cluster.protection.is_one_machine:
        yield from _check_racks(seen)


def unregistered_servers(seen: Observation) -> list[str]:
    known = {server.info.name for server in seen.servers}
    return [] if seen.config is None else [it.name for it in seen.config.chunk_servers if it.name not in known]


def _check_registration(seen: Observation) -> Iterator[Finding]:
    todo = "start the server, or check its log for why it cannot register"
    if missing := unregistered_servers(seen):
        names, why = names_text(missing), "no data can be stored on this server"
        subject = count_text(len(missing), "chunk server of cluster.ini is", "chunk servers of cluster.ini are")
        summary = f"servers: {subject} not in the cluster: {names}; start them, or remove them from cluster.ini"
        what = "listed in cluster.ini but never registered"
        yield problem(Code.SERVER_UNREGISTERED, names, what, why, todo, summary=summary)
    if not seen.servers:
        what = "no chunk server has registered"
        yield problem(Code.NO_SERVERS, "cluster", what, "no file can be stored", "start a chunk server", summary=what)


def _check_heartbeats(server: ServerStatus, log_reason: str, *, has_groups: bool) -> Iterator[Finding]:
    name, age_s = server.info.name, server.heartbeat_age_s
    summary = f"chunk server {name} is {server.state}"
    if server.state == "alive":
        return
    if server.state == "slow":
        reason = server.slow_reason or f"a small write with fsync takes {server.disk_wait_ms} ms"
        code, what, summary = Code.SERVER_SLOW, f"slow: {reason}", f"{summary}: {reason}"
        why = "writes wait for it, unless other servers can take its place"
        if server.is_left_out:
            why = "new chunks do without it if the other servers can protect them, and repair adds any copy they lack"
        todo = _SLOW_HINTS.get(server.slow_cause, _SLOW_HINTS["disk"])
    elif is_intentionally_offline(server):
        code, what = Code.SERVER_OFFLINE, f"{server.state}, as expected in mode {server.mode}"
        why = "chunks of a server in maintenance are not re-replicated; a drained server can be removed permanently"
        todo = "end maintenance with `dfs admin maintenance`, or remove the server with `dfs admin remove`"
    elif server.start is not None:
        code, what = Code.SERVER_STARTING, f"{start_text(server)}, {count_text(server.start.loaded_count, 'replica')}"
        summary = f"chunk server {name} is {start_text(server)}"
        why = "its replicas are unavailable until it has loaded its disks; only urgent repairs begin while it advances"
        todo = "wait; if the progress stops, check the server's log and its disks"
    else:
        code = Code.SERVER_DEAD if server.state == "dead" else Code.SERVER_LATE
        silence = f"no heartbeat for {age_s:.0f} s" if age_s >= 0 else "no heartbeat to the current leader yet"
        what = f"{server.state}: {silence}{f'; {log_reason}' if log_reason else ''}"
        why = "its replicas are unavailable; another failure may make chunks unreadable"
        todo = "start the server; if it stays down, its chunks are re-replicated automatically"
        if has_groups:
            todo = "start or replace the server; if it stays down, its chunks are rebuilt automatically on free space"
        if log_reason:
            todo = "fix the logged cause, then restart the server (for a local cluster: `dfs down`, then `dfs up`)"
        if code is Code.SERVER_LATE and age_s < 0:
            summary = f"chunk server {name} has not reported to the new leader yet"
            todo = todo if log_reason else "wait a few seconds; if it still has not reported, check that it is running"
    yield problem(code, f"{name} ({server.info.address})", what, why, todo, summary=summary, node=name)


def _check_twin(server: ServerStatus) -> Iterator[Finding]:
    if server.twin:
        name, what = server.info.name, f"{server.twin} has the same ID, and is refused"
        why = "a data directory was copied, and only one of the two servers can be in the cluster"
        todo = f"stop the copy and empty its data directories; if {name} is the copy, then restart the original"
        yield problem(Code.SERVER_TWIN, name, what, why, todo, summary=f"chunk server {name}: {what}", node=name)


def _check_avoidance(server: ServerStatus) -> Iterator[Finding]:
    """Only clients have seen these failures, so they neither degrade the cluster nor make the server suspect."""
    if server.is_avoided and server.state == "alive" and not server.probe_failure:
        name, what = server.info.name, "some clients keep failing to write to it, although the other nodes reach it"
        why, todo = "their chunks may get fewer copies, which repair adds", "run `dfs doctor` on the clients' machines"
        yield problem(Code.SERVER_AVOIDED, name, what, why, todo, summary=f"chunk server {name}: {what}", node=name)


def _check_probes(server: ServerStatus, own_failure: str) -> Iterator[Finding]:
    """Report the failure of the leader's probes, or else that of the observer's own probe."""
    failure = server.probe_failure or own_failure
    if not failure or (server.state == "slow" and server.slow_cause == "loss"):  # which fails probes by chance
        return
    is_mtu, source = failure == LARGE_PACKETS, "the leader" if server.probe_failure else "this machine"
    what = f"cannot exchange large packets with {source}" if is_mtu else f"cannot be reached from {source}"
    todo = _MTU_HINT if is_mtu else _FIREWALL_HINT
    if server.probe_failure:
        code, what = (
            Code.SERVER_DROPS_LARGE_PACKETS if is_mtu else Code.SERVER_UNREACHABLE,
            f"sends heartbeats but {what}",
        )
        why = "its replicas may be unreadable and are not re-replicated; it gets no new chunks while other servers can"
    else:
        code, why = Code.SERVER_UNREACHABLE_FROM_CLIENT, "reads and writes from this machine are slow or fail"
        todo = todo if is_mtu else f"unless the server has just stopped, {todo}"
    name = server.info.name
    yield problem(
        code, f"{name} ({server.info.address})", what, why, todo, summary=f"chunk server {name} {what}", node=name
    )


def check_reach(seen: Observation) -> Iterator[Finding]:
    """Report the nodes that the holder of an access key cannot reach, given an observation with probes.

    The cluster tolerates a node that is down, so that is only a warning, unless no chunk server is left.
    """
    why, ask = "reads and writes from this machine may be slow or fail", "ask the cluster's administrator"
    for master in seen.unresponsive:
        todo = f"unless it is down, {_FIREWALL_HINT}"
        finding = problem(Code.NODE_UNREACHABLE, master.address, "this master does not answer", why, todo)
        yield replace(finding, is_warning=True)
    reached_count, lost = 0, []
    for server in seen.servers:
        name, address = server.info.name, server.info.address
        if name in seen.probe_failures:
            for finding in _check_probes(server, seen.probe_failures[name]):
                yield replace(finding, todo=f"{finding.todo}; from another network, see `dfs help connect`")
        elif is_running(server) and not (may_be_offline(server) or server.probe_failure):
            reached_count += 1
        elif not may_be_offline(server):
            lost.append(problem(Code.NODE_UNREACHABLE, f"{name} ({address})", "the leader cannot reach it", why, ask))
    yield from (replace(finding, is_warning=reached_count > 0) for finding in lost)
    if reached_count:
        yield ok("ports", "this machine", f"reaches {reached_count} of {count_text(len(seen.servers), 'chunk server')}")


def _check_hanging_disk(server: ServerStatus) -> Iterator[Finding]:
    """Unlike `SERVER_SLOW`, this needs no faster servers to compare with."""
    if server.disk_wait_ms > DISK_WAIT_HANGING_MS:
        name, what = server.info.name, f"a disk hangs: a small write has taken {server.disk_wait_ms // 1000} s"
        why = "writes to that disk fail, and its replicas may be unreadable"
        todo = "check the disks of the server (dmesg, smartctl), and that no file system is frozen"
        yield problem(
            Code.DISK_HANGING, name, what, why, todo, summary=f"a disk of chunk server {name} hangs", node=name
        )


def _check_scrubbing(server: ServerStatus) -> Iterator[Finding]:
    if server.scrub_overdue_s:
        name, age = server.info.name, duration_text(server.scrub_overdue_s)
        what = f"scrubbing is overdue: some replicas were not verified for {age}"
        why = "corruption that goes unnoticed can reach all copies of a chunk"
        todo = "remove or raise scrub_rate in cluster.ini, or raise scrub_period, and restart the server"
        yield problem(Code.SCRUB_OVERDUE, name, what, why, todo, summary=f"chunk server {name}: {what}", node=name)


def _check_racks(seen: Observation) -> Iterator[Finding]:
    racks = defaultdict[str, set[str]](set)
    for server in seen.servers:
        if server.machine and server.info.rack != RACK_UNSET:
            racks[server.machine].add(server.info.rack)
    for machine, labels in sorted(racks.items()):
        if len(labels) > 1:
            what = f"the chunk servers of this machine name different racks: {names_text(sorted(labels))}"
            why = "the machine counts as in the rack that most of them name, or else as a rack of its own"
            yield problem(Code.RACKS_CONFLICT, machine, what, why, "give them the same `rack` in cluster.ini")


def _disk_finding(name: str, disk: DiskReport) -> Finding:
    code, why = Code.DISK_FULL, "the disk receives no new chunks"
    todo = "free some space, or add a disk or a chunk server"
    summary = f"disk {disk.path} of chunk server {name} is {disk.state}"
    if disk.state == "failed":
        code, why = Code.DISK_FAILED, f"{why}, and its replicas are unavailable"
        todo = "fix the cause; for a broken disk, see `dfs help servers replace-a-disk`"
    elif disk.state in ("draining", "drained"):
        code, why, todo, summary = Code.DISK_DRAINING, "", "", f"{summary}: {disk.reason}"
        if disk.is_blocked:
            code, why = Code.DISK_DRAIN_BLOCKED, "the disk still holds data and cannot be removed"
            todo = "free space on the server's other disks or add one; `dfs admin drain-disk` shows the progress"
    found = problem(code, f"{name}: {disk.path}", f"{disk.state}: {disk.reason}", why, todo, summary=summary, node=name)
    return replace(found, cause=disk.reason)


def _check_disk_activity(seen: Observation) -> Iterator[Finding]:
    names = {server.info.server_id: server.info.name for server in seen.servers}
    for load in () if seen.report is None else seen.report.loads:
        name = names.get(load.server_id, load.server_id.hex())
        if load.disk_wait_ms > DISK_WAIT_SLOW_MS:
            what = f"a small write with fsync takes {load.disk_wait_ms} ms on its slowest disk"
            why = "every write waits for the slowest server in its replication chain"
            todo = "check the disk (smartctl) and other processes that use it"
            yield problem(Code.DISK_SLOW, name, what, why, todo, node=name)
        if count := load.scrub.corrupt_count:
            what = f"{count_text(count, 'replica was', 'replicas were')} found corrupt since the server started"
            why = "corrupt replicas are replaced from good ones, but repeated corruption indicates a failing disk"
            todo = "if it recurs, search the server's log for replica_quarantined and replace that disk"
            yield problem(Code.REPLICAS_CORRUPT, name, what, why, todo, node=name)
