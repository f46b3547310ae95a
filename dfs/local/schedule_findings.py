"""The `dfs doctor` check of snapshot schedules."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from dfs.formatting import count_text
from dfs.local.findings import NAMES_MAX, Finding, fail, ok, warn
from dfs.net.messages import ScheduleStatus

LATE_MS: Final = 10 * 60 * 1000  # a snapshot that has been due for this long is reported even without an error
_WHY: Final = "new changes are in no snapshot; the existing snapshots are kept"


def diagnose_schedules(schedules: Sequence[ScheduleStatus], now_ms: int) -> Iterator[Finding]:
    """Check that every snapshot schedule has taken its snapshot for the current period."""
    bad = [one for one in schedules if one.error or now_ms - one.due_ms > LATE_MS]
    for one in bad[:NAMES_MAX]:
        if one.error:
            what = f"the {one.period} snapshot cannot be taken: {one.error}"
            yield fail("schedule", one.directory, what, _WHY, "remove the cause; the leader retries automatically")
        else:
            what = f"the {one.period} snapshot is {(now_ms - one.due_ms) // 60_000} minutes late"
            yield warn("schedule", one.directory, what, _WHY, "check the leader's log and the clocks")
    if len(bad) > NAMES_MAX:
        what = f"{count_text(len(bad), 'snapshot schedule')} in total are failing or late"
        yield warn("schedule", "cluster", what, _WHY, "`dfs snapshot schedule ls`")
    if schedules and not bad:
        yield ok("schedule", "cluster", f"{count_text(len(schedules), 'snapshot schedule')} on time")
