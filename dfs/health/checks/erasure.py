"""Checks of the erasure groups and of the conversion, and the phrases that describe the leader's assessment."""

from __future__ import annotations

from collections.abc import Iterator

from dfs.erasure import UNREADABLE
from dfs.formatting import count_text
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation
from dfs.net.messages import ErasureStatus


def check_erasure(seen: Observation) -> Iterator[Finding]:
    if seen.cluster is None:
        return
    status = seen.cluster.erasure
    if not status.is_assessed:
        what = "the new leader has not assessed the erasure groups yet"
        why = "coded data may be degraded or unreadable without being reported"
        todo = "wait before you stop a chunk server; this takes up to a few minutes on a large cluster"
        yield problem(Code.GROUPS_UNASSESSED, "cluster", what, why, todo, summary=what)
    if (losses := fewest_losses(status)) is not None:
        yield from _check_groups(status, f"coded data {survival_text(*losses)}" if losses[0] != UNREADABLE else "")
    if status.problem:
        what = f"conversion is blocked: {status.problem}"
        why = "new data stays replicated, and the space of deleted coded data may not be freed"
        todo = "fix the cause; `dfs erasure ls` shows the affected policies"
        yield problem(Code.ERASURE_BLOCKED, "cluster", what, why, todo, summary=f"erasure coding: {what}")


def _check_groups(status: ErasureStatus, survival: str) -> Iterator[Finding]:
    groups = count_text(sum(group.count for group in status.groups), "erasure group")
    if count := status.degraded_count:
        what = f"{count} of {groups} {'is' if count == 1 else 'are'} degraded"
        why = f"{survival}, and reads that need decoding are slower" if survival else "some coded data is unreadable"
        todo = (
            "restart stopped chunk servers, or replace failed disks; a member is rebuilt only on a server that has no"
            " other member of its group"
        )
        summary = f"{count_text(count, 'erasure group')} degraded"
        yield problem(Code.GROUPS_DEGRADED, "cluster", what, why, todo, summary=summary)
    if count := status.misplaced_count:
        what = f"{count} of {groups} would not survive the loss of a rack"
        why = "one rack holds more members of a group than its parity can replace"
        todo = "restart or add chunk servers in the other racks; the members then move automatically"
        yield problem(Code.GROUPS_MISPLACED, "cluster", what, why, todo, summary=f"erasure coding: {what}")
    if not (status.degraded_count or status.misplaced_count):
        yield ok("erasure", "cluster", f"{groups}; {survival}")


def fewest_losses(status: ErasureStatus) -> tuple[int, int] | None:
    """Return the further server losses and rack losses that all coded data survives; None if there is none."""
    if not status.groups:
        return None
    return min(group.server_losses for group in status.groups), min(group.rack_losses for group in status.groups)


def survival_text(server_losses: int, rack_losses: int) -> str:
    """Return a predicate such as `survives the loss of 2 servers or 1 rack`."""
    if server_losses == UNREADABLE:
        return "cannot be decoded"
    if not server_losses:
        return "survives no further loss"
    racks = f" or {count_text(rack_losses, 'rack')}" if rack_losses > 0 else ", but not of a rack"
    return f"survives the loss of {count_text(server_losses, 'server')}{racks}"
