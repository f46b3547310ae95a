"""The check of snapshot schedules."""

from collections.abc import Iterator
from typing import Final

from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation
from dfs.net.messages import period_length_s
from dfs.paths import shown
from dfs.rules.formatting import NAMES_MAX, count_text

LATE_MS: Final = 10 * 60 * 1000  # a snapshot that has been due for this long is reported even without an error
LATE_MIN_MS: Final = 2 * 60 * 1000  # allows for an election and for clock skew
_WHY: Final = "new changes are in no snapshot; the existing snapshots are kept"


def check_schedules(seen: Observation) -> Iterator[Finding]:
    """Check that every snapshot schedule has taken its snapshot for the current period."""
    schedules, now_ms = seen.schedules, seen.now_ms
    bad = [one for one in schedules if one.error or now_ms - one.due_ms > _tolerance_ms(one.period)]
    for one in bad[:NAMES_MAX]:
        if one.error:
            what = f"the {one.period} snapshot cannot be taken: {one.error}"
            todo = "remove the cause; the leader retries automatically"
            summary = f"the {one.period} snapshot of {shown(one.directory)} cannot be taken: {one.error}"
            yield problem(Code.SCHEDULE_FAILING, one.directory, what, _WHY, todo, summary=summary)
        else:
            what = f"the {one.period} snapshot is {(now_ms - one.due_ms) // 60_000} minutes late"
            yield problem(Code.SCHEDULE_LATE, one.directory, what, _WHY, "check the leader's log and the clocks")
    if len(bad) > NAMES_MAX:
        what = f"{count_text(len(bad), 'snapshot schedule')} in total are failing or late"
        yield problem(Code.SCHEDULE_LATE, "cluster", what, _WHY, "`dfs snapshot schedule ls`")
    if schedules and not bad:
        yield ok("schedule", "cluster", f"{count_text(len(schedules), 'snapshot schedule')} on time")


def _tolerance_ms(period: str) -> int:
    """A schedule with a short interval is late once it has missed a whole period."""
    return min(LATE_MS, max(LATE_MIN_MS, 1000 * period_length_s(period)))
