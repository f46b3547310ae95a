"""Which sessions a lost lock affects."""

import os

from dfs.mount.remote.fencing import SESSIONS_MAX, Sessions, session_of


def test_a_session_whose_leader_is_outside_the_pid_namespace_matches_only_itself(monkeypatch):
    """getsid(2) returns 0 for such a session, which is common in containers."""
    monkeypatch.setattr(os, "getsid", {10: 0, 11: 0, 20: 20}.__getitem__)
    assert Sessions(session_of(10)).overlaps(Sessions(session_of(11)))
    assert not Sessions(session_of(10)).overlaps(Sessions(session_of(20)))


def test_a_process_outside_the_pid_namespace_matches_every_session():
    """FUSE reports its PID as 0."""
    assert Sessions(session_of(0)).overlaps(Sessions(20))
    assert Sessions(20).overlaps(Sessions(session_of(0)))


def test_a_process_that_has_exited_matches_every_session():
    assert Sessions(session_of(2**31 - 1)).overlaps(Sessions(20))


def test_a_set_that_has_overflowed_matches_every_session():
    sessions = Sessions(*range(1, SESSIONS_MAX + 1))
    assert not sessions.overlaps(Sessions(1000))
    sessions.add(2000)
    assert sessions.overlaps(Sessions(1000))
