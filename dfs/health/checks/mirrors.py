"""The check of the directories that receive the snapshots of another cluster."""

from __future__ import annotations

from collections.abc import Iterator

from dfs.documents import mirror_age_s, mirror_state
from dfs.formatting import count_text, duration_text, shell_quote
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation
from dfs.net.messages import LOCAL_CHANGES, MirrorStatus
from dfs.paths import shown


def check_mirrors(seen: Observation) -> Iterator[Finding]:
    """Check that each mirror is within its maximum age, unless it was promoted, and has no saved local changes."""
    now_ms = seen.now_ms
    for mirror in seen.mirrors or ():
        if not mirror.is_promoted:
            yield _age_finding(mirror, now_ms)
        if mirror.saved_count:
            yield _local_changes_finding(mirror)


def _age_finding(mirror: MirrorStatus, now_ms: int) -> Finding:
    age = duration_text(mirror_age_s(mirror, now_ms))
    state = f"is {age} old" if mirror.snapshot else f"has no complete snapshot after {age}"
    what = f"the mirror of {shown(mirror.source)} {state} (maximum {duration_text(mirror.max_age_s)})"
    if mirror.is_incomplete:
        what += "; a pull is running or was interrupted"
    if mirror_state(mirror, now_ms) != "stale":
        return ok("mirror", mirror.directory, what)
    why = "a failover would lose all changes that have not been pulled"
    todo = (
        "check the log of `dfs snapshot pull` and the source's snapshot schedule; "
        f"to end the mirror, run `dfs snapshot promote {shell_quote(mirror.directory)}`"
    )
    summary = f"mirror {shown(mirror.directory)} {state}"
    return problem(Code.MIRROR_STALE, mirror.directory, what, why, todo, summary=summary)


def _local_changes_finding(mirror: MirrorStatus) -> Finding:
    what = f"local changes of the mirror are saved in {count_text(mirror.saved_count, 'snapshot')}"
    why = "a client wrote to the mirror, and its changes are neither in the live directory nor at the source"
    todo = (
        f"copy what you need from the {LOCAL_CHANGES}* snapshots, "
        f"then remove them with `dfs snapshot rm {shell_quote(mirror.directory)} NAME`"
    )
    return problem(Code.MIRROR_LOCAL_CHANGES, mirror.directory, what, why, todo)
