"""Checks of the erasure groups and of the conversion."""

from collections.abc import Iterator
from functools import reduce

from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation, is_running
from dfs.net.messages import ErasureStatus
from dfs.rules.erasure import UNREADABLE
from dfs.rules.formatting import count_text
from dfs.rules.protection import Losses


def check_erasure(seen: Observation) -> Iterator[Finding]:
    if seen.cluster is None:
        return
    status = seen.cluster.erasure
    is_outdated = not (seen.cluster.protection.is_current or status.degraded_count or status.misplaced_count)
    if is_outdated or not status.is_assessed:
        what = "the new leader has not assessed the erasure groups yet"
        if status.is_assessed:
            what = "the leader has not assessed the erasure groups since a server or a replica changed"
        why = "coded data may be degraded or unreadable without being reported"
        todo = "wait before you stop a chunk server; this takes up to a few minutes on a large cluster"
        yield problem(Code.GROUPS_UNASSESSED, "cluster", what, why, todo, summary=what)
    for server in filter(is_running, seen.servers):
        if server.codec_error:
            name, why = server.info.name, "it can neither decode for readers, nor rebuild or convert chunks"
            summary = f"chunk server {name} cannot decode erasure groups"
            todo = "reinstall pyeclib on its machine, and restart the server"
            yield problem(Code.CODEC_UNUSABLE, name, server.codec_error, why, todo, summary=summary, node=name)
    if (losses := fewest_losses(status)) is not None:
        topology = seen.cluster.protection.topology
        survival = f"coded data {losses.text(topology)}" if losses.servers != UNREADABLE else ""
        yield from _check_groups(status, survival, topology.domain_kind)
    if status.problem:
        what = f"conversion is blocked: {status.problem}"
        why = "new data stays replicated, and the space of deleted coded data may not be freed"
        todo = "fix the cause; `dfs erasure ls` shows the affected policies"
        yield problem(Code.ERASURE_BLOCKED, "cluster", what, why, todo, summary=f"erasure coding: {what}")


def _check_groups(status: ErasureStatus, survival: str, domain: str) -> Iterator[Finding]:
    groups = count_text(sum(group.count for group in status.groups), "erasure group")
    if count := status.degraded_count:
        what = f"{count} of {groups} {'is' if count == 1 else 'are'} degraded"
        why = f"{survival}, and reads that need decoding are slower" if survival else "some coded data is unreadable"
        todo = (
            "restart stopped chunk servers, or replace failed disks; after repair_after, lost members are rebuilt or"
            " replicated if the other servers have the space"
        )
        summary = f"{count_text(count, 'erasure group')} degraded"
        yield problem(Code.GROUPS_DEGRADED, "cluster", what, why, todo, summary=summary)
    if count := status.misplaced_count:
        what = f"{count} of {groups} would not survive the loss of a {domain}"
        why = f"one {domain} holds more members of a group than its parity can replace"
        todo = f"members move or are copied automatically; if this persists, add servers or space in other {domain}s"
        yield problem(Code.GROUPS_MISPLACED, "cluster", what, why, todo, summary=what)
    if count := status.homeless_count:
        what = f"{count} of {groups} {'has' if count == 1 else 'have'} a member for which no server is free"
        why = "such a member is replicated instead, which takes more space"
        todo = "restart or replace the lost chunk servers; the extra replicas are then deleted automatically"
        summary = f"erasure coding: {what}; {why} until a chunk server is restarted or added"
        yield problem(Code.GROUPS_REPLICATED, "cluster", what, why, todo, summary=summary)
    if not (status.degraded_count or status.misplaced_count):
        yield ok("erasure", "cluster", f"{groups}; {survival}")


def fewest_losses(status: ErasureStatus) -> Losses | None:
    """Return the further losses that all coded data survives; None if there is none."""
    if not status.groups:
        return None
    return reduce(Losses.at_most, [Losses(group.server_losses, group.rack_losses) for group in status.groups])
