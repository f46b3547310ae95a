"""What becomes of uncommitted changes, for each combination of facts."""

import pytest
from msgspec.structs import replace

from dfs.mount.commit.outcome import Facts, Outcome, Yielding, outcome_of
from dfs.net.parts import FileStatus
from tests.support.sample_messages import sample

BASE = replace(sample(FileStatus), version=1, ctime_us=1, size=5, link_count=1)
WRITTEN = replace(BASE, version=2, ctime_us=2)
STATUSES = {  # the outcomes without and with `yields`
    "gone": (None, Outcome.APPLIED, Outcome.APPLIED),
    "unchanged": (BASE, Outcome.APPLIED, Outcome.APPLIED),
    "compacted": (replace(BASE, version=2), Outcome.APPLIED, Outcome.APPLIED),
    "chmod": (replace(BASE, ctime_us=2), Outcome.APPLIED, Outcome.APPLIED),
    "written": (WRITTEN, Outcome.MERGED, Outcome.SUPERSEDED),
    "emptied": (replace(WRITTEN, size=0), Outcome.MERGED, Outcome.MERGED),
    "written and deleted": (replace(WRITTEN, link_count=0), Outcome.MERGED, Outcome.MERGED),
}


@pytest.mark.parametrize("yields", [False, True])
@pytest.mark.parametrize("status", STATUSES)
def test_a_rejection_precedes_a_loss_which_precedes_the_versions(status, yields):
    now, *expected = STATUSES[status]
    facts = Facts(BASE, now, is_rejected=False, is_lost=False, yields=Yielding() if yields else None)
    assert outcome_of(facts) is expected[yields]
    assert outcome_of(facts._replace(is_lost=True)) is Outcome.LOST
    assert outcome_of(facts._replace(is_lost=True, is_rejected=True)) is Outcome.REJECTED
