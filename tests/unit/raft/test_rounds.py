"""Tests that a round succeeds exactly when a quorum has replied to that round."""

import pytest

from dfs.raft.rounds import Round


@pytest.mark.parametrize(("peers", "needed"), [(0, 0), (2, 1), (4, 2)])
def test_round_needs_a_quorum_including_the_sender(peers: int, needed: int) -> None:
    round_ = Round(peers)
    number = round_.begin()
    for peer in range(needed):
        assert not round_.take()
        round_.answer(f"m{peer}", number)
    assert round_.take()
    assert round_.answered == frozenset(f"m{peer}" for peer in range(needed))


def test_reply_to_an_earlier_round_is_ignored() -> None:
    round_ = Round(2)
    earlier = round_.begin()
    number = round_.begin()
    round_.answer("m1", earlier)
    assert not round_.take()
    round_.answer("m1", number)
    assert round_.take()


def test_peer_counts_once_and_a_round_succeeds_once() -> None:
    round_ = Round(4)
    number = round_.begin()
    round_.answer("m1", number)
    round_.answer("m1", number)
    assert not round_.take()
    round_.answer("m2", number)
    assert round_.take()
    assert not round_.take()


def test_reply_after_the_end_of_a_round_is_ignored() -> None:
    round_ = Round(4)
    number = round_.begin()
    round_.answer("m1", number)
    round_.cancel()
    round_.answer("m2", number)
    assert not round_.take()
    assert round_.answered == {"m1"}
