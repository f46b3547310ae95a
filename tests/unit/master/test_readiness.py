"""Tests for the readiness of a master."""

import pytest

from dfs.master.readiness import readiness_problem
from dfs.raft.replicated_log import LogStatus


@pytest.mark.parametrize(
    ("role", "leader", "staleness_s", "problem"),
    [
        ("leader", "m1", 0.0, ""),
        ("follower", "m1", 0.3, ""),
        ("candidate", None, 1.5, ""),
        ("candidate", None, 6.0, "there is no leader"),
        ("follower", "m1", None, "this master is catching up with the leader"),
        ("follower", "m1", 6.0, "this master is catching up with the leader"),
        ("learner", "m1", 0.1, "this master does not vote (learner)"),
        ("joining", "m1", 0.1, "this master does not vote (joining)"),
        ("stopped", None, None, "this master does not vote (stopped)"),
    ],
)
def test_only_a_current_voter_is_ready(role, leader, staleness_s, problem):
    assert readiness_problem(LogStatus(role, 1, 1, 1, leader), staleness_s) == problem
