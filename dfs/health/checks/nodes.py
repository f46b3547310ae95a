"""Checks that apply to masters and chunk servers alike: reachability, versions, encryption and unexpected errors."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from dfs import __version__
from dfs.errors import AuthenticationFailed, ConnectionFailed, DeadlineExceeded, VersionMismatch
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation
from dfs.net.parts import MasterStatus
from dfs.net.probes import NodeAnswer
from dfs.net.sockets import NameUnknown, NoRoute
from dfs.rules.addresses import host_of, is_loopback, is_one_machine, way_to_start
from dfs.rules.feature_level import LEVEL_PREVIOUS, STOP_AND_UPGRADE
from dfs.rules.formatting import count_text, names_text, shell_quote

PLAINTEXT_RISK: Final = "anyone on the network can read and change files in transit, and access keys are refused"
ROLES: Final = {"master": "master", "chunk": "chunk server"}


def check_reachability(seen: Observation) -> Iterator[Finding]:
    """Check that every pinged node responds under its own name, and that the masters' Raft ports are open."""
    answers, reasons = seen.pings, seen.log_reasons
    unroutable = [name for name in answers if isinstance(answers[name].error, NoRoute) and name not in reasons]
    if unroutable:
        why = "the network is down or misrouted; local daemons wait until their address is available"
        what, todo = "no route from this machine", "check `ip address; ip route`"
        yield problem(Code.NODE_UNREACHABLE, names_text(unroutable), what, why, todo)
    is_local = is_one_machine(answer.address for answer in answers.values())
    all_refused = all(type(answer.error) is ConnectionFailed for answer in answers.values())
    if len(answers) > 1 and all_refused and not reasons and is_local:
        why, todo = "the cluster is stopped, or a firewall blocks its ports", "start the cluster with `dfs up`"
        yield problem(Code.NODE_UNREACHABLE, names_text(answers), "no node responds", why, todo)
        return
    for name in answers:
        if name not in unroutable and (found := _check_answer(name, answers, reasons.get(name, ""))) is not None:
            yield found
    if good := [name for name, answer in answers.items() if answer.error is None]:
        yield ok("ports", names_text(good), "reachable and authenticated")
    unresponsive = {master.name for master in seen.unresponsive}
    for name, error in seen.raft_errors.items():
        if name not in unresponsive:
            why = "the other masters may not reach it either (only masters need access to this port)"
            todo = "check from another master's machine"
            yield problem(Code.RAFT_PORT_UNREACHABLE, f"{name}: raft_address", error.message, why, todo, node=name)


def _check_answer(name: str, answers: Mapping[str, NodeAnswer], log_reason: str) -> Finding | None:
    answer = answers[name]
    where, error, code = f"{name} ({answer.address})", answer.error, Code.NODE_UNREACHABLE
    if error is None:
        if answer.node == name:
            return None
        what = f"{answer.role} {answer.node} responds at this address"
        why = "two nodes have swapped addresses, or cluster.ini differs between machines"
        return problem(Code.NODE_MISMATCH, where, what, why, "use the same cluster.ini on every machine", node=name)
    what = error.message
    if log_reason and not isinstance(error, AuthenticationFailed):  # a node that rejects us runs, so its log is stale
        what, why = log_reason, "the daemon cannot work until the cause is fixed; a restart alone does not help"
        todo = "fix the reported cause, then run `dfs up`"
    elif isinstance(error, AuthenticationFailed | VersionMismatch):
        code, why = Code.NODE_REJECTS_CLIENT, "the node is running but rejects this client"
        todo = "follow the error message"
        if is_loopback(host_of(answer.address)):
            todo += "; if another user's cluster has these ports, `dfs up` shows how to choose different ones"
    elif isinstance(error, NameUnknown):
        why = "this machine cannot resolve the host name; local daemons wait until their address resolves"
        todo = "correct /etc/hosts, DNS or cluster.ini"
    else:
        start = way_to_start((node.address for node in answers.values()), shell_quote(f"dfs-{answer.role}@{name}"))
        why = "the node is down or unreachable from this machine"
        todo = f"start the node on its machine ({start}); check its log and the firewall"
        if isinstance(error, DeadlineExceeded):
            what = "the request timed out"
            why = "the process is hung (paused, swapping or blocked on a disk) or unreachable"
            kill_hint = f"kill it (kill -9 is safe), then run {start}"
            todo = f"check its machine and the firewall; if the process is hung, {kill_hint}"
    summary = f"{ROLES.get(answer.role, 'node')} {name} does not respond ({error})"
    return problem(code, where, what, why, todo, summary=summary, node=name)


def _node_levels(seen: Observation) -> dict[tuple[str, str], int]:
    """Return the highest feature level that each live node supports, by role and name."""
    levels = {("master", master.name): master.level for master in seen.masters}
    for server in seen.servers:
        if server.state != "dead" and server.heartbeat_age_s >= 0:
            levels["chunk server", server.info.name] = server.level
    return levels


def check_old_masters(masters: Iterable[MasterStatus]) -> Finding | None:
    """Report the masters that cannot run beside this release, which rules out a rolling upgrade."""
    names = [master.name for master in masters if master.level < LEVEL_PREVIOUS]
    if not names:
        return None
    what = f"dfs {__version__} cannot work with masters that do not support feature level {LEVEL_PREVIOUS}"
    why, where = "a rolling upgrade would lock out the remaining nodes", names_text(names)
    return problem(
        Code.MASTERS_TOO_OLD, where, what, why, STOP_AND_UPGRADE, summary=f"{what} ({where}): {STOP_AND_UPGRADE}"
    )


def check_versions(seen: Observation) -> Iterator[Finding]:
    """Check that the pinged nodes run the same release as this client."""
    releases: dict[str, list[str]] = {}
    for name, answer in seen.pings.items():
        if answer.error is None:
            releases.setdefault(answer.version, []).append(name)
    if list(releases) == [__version__]:
        yield ok("versions", names_text(releases[__version__]), f"all run {__version__}, the same as this client")
    elif releases:
        reported = "; ".join(f"{release}: {names_text(names)}" for release, names in sorted(releases.items()))
        why = "features of the newer release are unavailable until all nodes and clients run it"
        todo = "upgrade the older nodes one at a time: followers, then the leader, then chunk servers"
        yield problem(Code.VERSIONS_DIFFER, "nodes", f"this client is {__version__}, nodes are {reported}", why, todo)


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The progress of an upgrade. `older` lists live nodes below the newest feature level, such as "master m2"."""

    newest: int
    older: tuple[str, ...]

    @classmethod
    def of(cls, seen: Observation, cluster_level: int) -> Upgrade:
        levels = _node_levels(seen)
        newest = max([cluster_level, *levels.values()])
        return cls(newest, tuple(sorted(" ".join(node) for node, level in levels.items() if 0 < level < newest)))


def check_upgrade(seen: Observation) -> Iterator[Finding]:
    if seen.cluster is None:
        return
    level = seen.cluster.level
    upgrade = Upgrade.of(seen, level)
    if older := upgrade.older:
        what = f"older than the newest node, which supports feature level {upgrade.newest}"
        why = "new features stay disabled until all nodes support them; until then every node can be rolled back"
        todo = "upgrade them one at a time, masters first, then chunk servers; then run `dfs admin finish-upgrade`"
        run = "runs" if len(older) == 1 else "run"
        summary = f"upgrade: {', '.join(older)} {run} an older version; upgrade every node"
        yield problem(Code.NODES_OUTDATED, names_text(older), what, why, todo, summary=summary)
    elif level < upgrade.newest:
        what = f"upgrade not finished: the cluster is at feature level {level}, nodes support {upgrade.newest}"
        why = "new features stay disabled so that every node can still be rolled back"
        todo = "once the new version has proved stable, run `dfs admin finish-upgrade`; this cannot be undone"
        summary = "upgrade: not finished: run `dfs admin finish-upgrade`"
        yield problem(Code.UPGRADE_UNFINISHED, "cluster", what, why, todo, summary=summary)


def check_encryption(seen: Observation) -> Iterator[Finding]:
    """Check that the running nodes enforce `encrypt`. `diagnose_config` reports a cluster.ini that turns it off."""
    if (found := seen.encryption) is None or seen.config is None or not seen.config.encrypt:
        return
    if found.plaintext_nodes:
        todo = "upgrade these nodes or copy cluster.ini to them, then restart them one at a time"
        yield problem(Code.PLAINTEXT_ACCEPTED, "cluster", found.text, PLAINTEXT_RISK, todo)
    else:
        yield ok("tls", "cluster", found.text)


def check_unexpected_errors(seen: Observation) -> Iterator[Finding]:
    counts = [(master.name, master.unexpected_count) for master in seen.masters]
    counts += [(server.info.name, server.unexpected_count) for server in seen.servers]
    why = "the daemon kept running, but this indicates a bug or faulty hardware"
    todo = "search its log for Traceback and report it; the metric dfs_unexpected_errors_total shows the component"
    for name, count in counts:
        if count:
            what = f"{count_text(count, 'unexpected error')} since the daemon started"
            yield problem(Code.UNEXPECTED_ERRORS, name, what, why, todo, node=name)


def unreported_log_reason(seen: Observation, name: str) -> str:
    """Return the logged reason why a node exited or cannot join, unless `check_reachability` reports it."""
    answer = seen.pings.get(name)
    return "" if answer is not None and answer.error is not None else seen.log_reasons.get(name, "")
