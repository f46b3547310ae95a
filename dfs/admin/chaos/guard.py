"""The safety limits of a chaos run: when a fault may be injected, and when the run must abort.

Invariant: the masters without an injected fault form a quorum, at most `servers_max` chunk servers are down, and every
chunk can be read or decoded from the servers without a fault. All metadata and data therefore stay available. Any
failure that the run did not cause aborts it.

The losses that an erasure group can take come from the leader, which computes them with dfs.rules.erasure.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from dfs.admin.chaos.scenario import Fault, FaultKind
from dfs.health.codes import Code
from dfs.health.diagnosis import diagnose
from dfs.health.findings import Finding
from dfs.health.observation import Observation
from dfs.health.selections import CHAOS_AWAITS, CHAOS_REFUSES
from dfs.net.messages import GroupCount
from dfs.rules import erasure
from dfs.rules.formatting import count_text

UNRESPONSIVE_S_MAX = 10.0  # how long a master without an injected fault may be unresponsive
SINGLE_S_MAX = 15.0  # how long a chunk may have one replica; a write during a fault can briefly leave only one
STATUS_AGE_S_MAX = 30.0  # how long the run may go without a status from a leader; far longer than any election
_VOTING = ("leader", "follower")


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
    findings: Sequence[Finding] = ()
    groups: Sequence[GroupCount] = ()  # erasure groups, including those of snapshots and the trash

    @property
    def leader(self) -> str:
        """The master that claims to be the leader; empty unless there is exactly one."""
        found = [master.name for master in self.masters if master.role == "leader"]
        return found[0] if len(found) == 1 else ""

    @property
    def quorum(self) -> int:
        return len(self.masters) // 2 + 1


def view_of(at_s: float, seen: Observation, unresponsive_s: Mapping[str, float]) -> ClusterView:
    """Summarize an observation. `unresponsive_s` says for how long each unresponsive master has not replied."""
    masters = [MasterView(master.name, master.role) for master in seen.masters]
    masters += [MasterView(master.name, "", unresponsive_s[master.name]) for master in seen.unresponsive]
    servers = [ServerView(server.info.name, server.state, server.mode) for server in seen.servers]
    view = ClusterView(
        at_s,
        tuple(sorted(masters, key=lambda master: master.name)),
        tuple(sorted(servers, key=lambda server: server.name)),
        findings=diagnose(seen).findings,
    )
    if (status := seen.cluster) is None:
        return view
    return replace(
        view,
        replication=status.replication,
        under_replicated=status.space.under_replicated_live,
        missing=status.space.missing,
        single=status.healing.waiting[1] if status.healing.is_surveyed else 0,
        groups=status.erasure.groups,
    )


@dataclass(frozen=True, slots=True)
class LeastReplicated:
    """The existing file whose chunk has the fewest live replicas. `path` is empty if no chunk is replicated."""

    path: str = ""
    replicas: int = 0


def health_problems(view: ClusterView, faulted: Collection[str] = (), ignored: Collection[Code] = ()) -> list[str]:
    """Return the reasons why the cluster is not ready for a fault, except findings with an `ignored` code.

    Nodes in `faulted` have an injected fault and are ignored, as is the under-replication that they cause.
    """
    codes = CHAOS_AWAITS.difference(ignored)
    if any(server.name in faulted for server in view.servers):
        codes -= {Code.CHUNKS_UNDER_REPLICATED}
    found = [finding.summary for finding in view.findings if finding.code in codes and finding.node not in faulted]
    found += [
        f"chunk server {it.name} is in mode {it.mode}" for it in view.servers if it.mode and it.name not in faulted
    ]
    is_led = view.leader and all(it.role in _VOTING or it.name in faulted for it in view.masters)
    if not found and (view.status_age_s or not is_led):
        return ["the masters have not agreed on a leader"]
    return found


def refusals(
    view: ClusterView, kinds: Collection[FaultKind], servers_max: int, least_replicated: LeastReplicated
) -> list[str]:
    """Return the reasons why a chaos run that injects these kinds of faults must not start on this cluster."""
    found = health_problems(view) + [finding.summary for finding in view.findings if finding.code in CHAOS_REFUSES]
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
        if reason := _why_groups_fail(view, servers_max):
            found.append(f"{reason}; lower --servers-down, or use --fault to select master faults only")
    return found


def _why_groups_fail(view: ClusterView, server_count: int) -> str:
    """Return why erasure-coded data could become unreadable without this many more servers, or an empty string."""
    weakest = min(view.groups, key=lambda groups: groups.server_losses, default=None)
    if weakest is None or weakest.server_losses >= server_count:
        return ""
    losses = count_text(max(0, weakest.server_losses), "chunk server")
    return f"data with the erasure code {weakest.code} survives the loss of {losses}, not {server_count}"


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
    return _why_groups_fail(view, len(servers_down | set(targets)))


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
    # The leader counts a member of a whole erasure group like a chunk with one replica more than its parity chunks.
    coded = [erasure.Code.parse(groups.code).parity_count + 1 for groups in view.groups]
    left = min([view.replication, *coded]) - len(set(faulted) - masters)
    if view.single_s > SINGLE_S_MAX and left > 1:
        chunks = count_text(view.single, "chunk has", "chunks have")
        return f"{chunks} had only one live replica for {view.single_s:.0f} s; the injected faults should leave {left}"
    if len(set(faulted) - masters) > servers_max:
        return f"more than {count_text(servers_max, 'chunk server is', 'chunk servers are')} down"
    return ""
