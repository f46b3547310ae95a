"""The check of the directories that receive the snapshots of another cluster."""

from collections.abc import Iterator

from dfs.documents import mirror_age_s, mirror_state
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation
from dfs.net.messages import LOCAL_CHANGES, LOST_AT_SOURCE, MirrorStatus
from dfs.paths import shown
from dfs.rules.formatting import count_text, duration_text, shell_quote


def check_mirrors(seen: Observation) -> Iterator[Finding]:
    """Check that each mirror is current and whole, unless it was promoted, and has no snapshots that need a review."""
    now_ms = seen.now_ms
    for mirror in seen.mirrors or ():
        if not mirror.is_promoted:
            yield _age_finding(mirror, now_ms)
            if mirror.missing_count:
                yield _partial_finding(mirror)
            if mirror.is_suspect:
                yield _damaged_finding(mirror)
        if mirror.kept_count:
            yield _source_lost_finding(mirror)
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


def _partial_finding(mirror: MirrorStatus) -> Finding:
    lacks = f"lacks {count_text(mirror.missing_count, 'entry', 'entries')}"
    what = "".join(
        [f"the last pulled snapshot {lacks}", *(f"; {shown(it.path)}: {it.reason}" for it in mirror.missing[:1])]
    )
    why = "after a failover, those entries would be missing or out of date"
    todo = f"`dfs snapshot mirrors {shell_quote(mirror.directory)}` lists the causes; remove them, and pull again"
    summary = f"mirror {shown(mirror.directory)} {lacks}"
    return problem(Code.MIRROR_PARTIAL, mirror.directory, what, why, todo, summary=summary)


def _damaged_finding(mirror: MirrorStatus) -> Finding:
    what = "damaged files were found, and their repair has not finished"
    why = "after a failover, those files would be unreadable or wrong"
    todo = "run `dfs snapshot pull`, which verifies and repairs the mirror"
    summary = f"mirror {shown(mirror.directory)}: {what}"
    return problem(Code.MIRROR_DAMAGED, mirror.directory, what, why, todo, summary=summary)


def _source_lost_finding(mirror: MirrorStatus) -> Finding:
    what = f"the source has lost changes, which are kept in {count_text(mirror.kept_count, 'snapshot')}"
    why = "the source was restored or rolled back, so the mirror may have the only copy of some files"
    todo = (
        f"copy what the source needs from the {LOST_AT_SOURCE}* snapshots, "
        f"then remove them with `dfs snapshot rm {shell_quote(mirror.directory)} NAME`"
    )
    summary = f"mirror {shown(mirror.directory)}: {what}; {todo}"
    return problem(Code.MIRROR_SOURCE_LOST, mirror.directory, what, why, todo, summary=summary)


def _local_changes_finding(mirror: MirrorStatus) -> Finding:
    what = f"local changes of the mirror are saved in {count_text(mirror.saved_count, 'snapshot')}"
    why = "a client wrote to the mirror, and its changes are neither in the live directory nor at the source"
    todo = (
        f"copy what you need from the {LOCAL_CHANGES}* snapshots, "
        f"then remove them with `dfs snapshot rm {shell_quote(mirror.directory)} NAME`"
    )
    return problem(Code.MIRROR_LOCAL_CHANGES, mirror.directory, what, why, todo)
