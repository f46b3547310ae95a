"""The safety limits of a chaos run: when a fault may be injected, and when the run must abort.

Invariant: the masters without an injected fault form a quorum, at most `servers_max` chunk servers are down, and every
chunk has a live replica on a server without a fault. All metadata and data therefore stay available. Any failure that
the run did not cause aborts it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from dfs.chaos.scenario import Fault, FaultKind
from dfs.formatting import count_text

UNRESPONSIVE_S_MAX = 10.0  # how long a master without an injected fault may be unresponsive
SINGLE_S_MAX = 15.0  # how long a chunk may have one replica; a write during a fault can briefly leave only one
STATUS_AGE_S_MAX = 30.0  # how long the run may go without a status from a leader; far longer than any election


@dataclass(frozen=True, slots=True)
class MasterView:
    """The observed state of a master. If it is unresponsive, `role` is empty and `unresponsive_s` says for how long."""

    name: str
    role: str
    unresponsive_s: float = 0.0


@dataclass(frozen=True, slots=True)
class ServerView:
    """The observed state (alive, slow, late, dead) and mode (empty, draining, drained, maintenance) of a server."""

    name: str
    state: str
    mode: str = ""
    has_bad_disk: bool = False


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The state of the masters and chunk servers, as observed by the status poll that began at time `at_s`.

    `status_age_s` is the age of the last cluster status received from the leader, or 0.
    """

    at_s: float
    masters: tuple[MasterView, ...]
    servers: tuple[ServerView, ...] = ()
    replication: int = 0
    under_replicated: int = 0  # chunks with fewer live replicas than their goal
    missing: int = 0  # chunks with no live replica
    single: int = 0  # chunks awaiting repair with one live replica
    single_s: float = 0.0  # how long `single` has been nonzero
    status_age_s: float = 0.0

    @property
    def leader(self) -> str:
        """The master that claims to be the leader; empty unless there is exactly one."""
        found = [master.name for master in self.masters if master.role == "leader"]
        return found[0] if len(found) == 1 else ""

    @property
    def quorum(self) -> int:
        return len(self.masters) // 2 + 1


@dataclass(frozen=True, slots=True)
class LeastReplicated:
    """The existing file whose chunk has the fewest live replicas. `path` is empty if the cluster has no chunks."""

    path: str = ""
    replicas: int = 0


def health_problems(view: ClusterView, faulted: Collection[str] = ()) -> list[str]:
    """Return the reasons why the cluster is not healthy.

    Nodes in `faulted` have an injected fault and are ignored, as is the under-replication that they cause.
    """
    masters = [master for master in view.masters if master.name not in faulted]
    servers = [server for server in view.servers if server.name not in faulted]
    found = [
        f"master {master.name} {f'is {master.role}' if master.role else 'does not respond'}"
        for master in masters
        if master.role not in ("leader", "follower")
    ]
    if not view.leader:
        return [*found, "there is no leader"]
    if view.status_age_s > 0:
        return [*found, "the leader does not respond"]
    found += [
        f"chunk server {server.name} is {server.state}" for server in servers if server.state not in ("alive", "slow")
    ]
    found += [f"chunk server {server.name} is in mode {server.mode}" for server in servers if server.mode]
    found += [f"chunk server {server.name} has a failed disk" for server in servers if server.has_bad_disk]
    if not view.servers:
        found.append("no chunk server has registered")
    if view.missing:
        found.append(f"{count_text(view.missing, 'chunk has', 'chunks have')} no live replica")
    if view.under_replicated and len(servers) == len(view.servers):
        found.append(f"{count_text(view.under_replicated, 'chunk is', 'chunks are')} under-replicated")
    return found


def refusals(
    view: ClusterView, kinds: Collection[FaultKind], servers_max: int, least_replicated: LeastReplicated
) -> list[str]:
    """Return the reasons why a chaos run that injects these kinds of faults must not start on this cluster."""
    found = health_problems(view)
    if any(kind.target.is_master for kind in kinds) and len(view.masters) - 1 < view.quorum:
        found.append(
            f"a cluster with {count_text(len(view.masters), 'master')} loses its quorum if one fails; use --fault to"
            " select chunk server faults only"
        )
    if any(not kind.target.is_master for kind in kinds):
        if servers_max > view.replication - 1:
            found.append(
                f"with replication {view.replication} at most"
                f" {count_text(max(0, view.replication - 1), 'chunk server')} may be down, not {servers_max}"
            )
        if len(view.servers) - servers_max < 1:
            found.append(
                f"with {servers_max} of {count_text(len(view.servers), 'chunk server')} down, all writes would fail"
            )
        if least_replicated.path and least_replicated.replicas <= servers_max:
            found.append(
                f"{least_replicated.path} has a chunk with"
                f" {count_text(least_replicated.replicas, 'live replica')}: losing"
                f" {count_text(servers_max, 'server')} could make it unavailable; raise its replication with"
                " `dfs setrep`, or use --fault to select master faults only"
            )
    return found


def reason_to_delay(
    view: ClusterView, fault: Fault, targets: Sequence[str], faulted: Collection[str], servers_max: int
) -> str:
    """Return why a fault must not be injected now, or an empty string. `faulted` holds the nodes with faults."""
    if found := health_problems(view, faulted):
        return found[0]
    masters = {master.name for master in view.masters}
    if fault.kind.target.is_master:
        if len(masters - {*faulted, *targets}) < view.quorum or masters & set(faulted):
            return "more than one master would be down, or the quorum would be lost"
        return ""
    servers_down = set(faulted) - masters
    if len(servers_down | set(targets)) > servers_max:
        return f"more than {count_text(servers_max, 'chunk server')} would be down"
    if view.single or view.under_replicated:
        return "a chunk is under-replicated"
    return ""


def reason_to_abort(view: ClusterView, faulted: Collection[str], servers_max: int) -> str:
    """Return why the chaos run must abort, or an empty string.

    `faulted` holds the nodes that have an injected fault or are recovering from one.
    """
    masters = {master.name for master in view.masters}
    unresponsive = [
        m for m in view.masters if not m.role and m.unresponsive_s > UNRESPONSIVE_S_MAX and m.name not in faulted
    ]
    if unresponsive:
        first = unresponsive[0]
        return f"master {first.name} has no injected fault but has not responded for {first.unresponsive_s:.0f} s"
    if view.status_age_s > STATUS_AGE_S_MAX:
        return f"no leader has responded for {view.status_age_s:.0f} s"
    if view.missing:
        return f"{count_text(view.missing, 'chunk has', 'chunks have')} no live replica"
    gone = [s.name for s in view.servers if s.state == "dead" and s.name not in faulted]
    if gone:
        return f"chunk server {gone[0]} has no injected fault but is dead"
    moved = [s for s in view.servers if s.mode and s.name not in faulted]
    if moved:
        return f"an administrator put chunk server {moved[0].name} in mode {moved[0].mode}"
    left = view.replication - len(set(faulted) - masters)
    if view.single_s > SINGLE_S_MAX and left > 1:
        chunks = count_text(view.single, "chunk has", "chunks have")
        return f"{chunks} had only one live replica for {view.single_s:.0f} s; the injected faults should leave {left}"
    if len(set(faulted) - masters) > servers_max:
        return f"more than {count_text(servers_max, 'chunk server is', 'chunk servers are')} down"
    return ""
