"""Tests of the join protocol for a master with an empty disk, and of the staleness bound."""

from pathlib import Path

import pytest

from dfs.errors import StorageCorrupt
from dfs.raft.membership import MARKER, ROUND_TIMEOUT_S, Membership, PeerStatus, write_marker
from dfs.raft.membership import QUERY_INTERVAL_S as JOIN_INTERVAL_S
from dfs.raft.rounds import QUERY_INTERVAL_S, StalenessBound

EMPTY, BLANK, MEMBER, LEADER = PeerStatus


def joining_master(directory: Path, *peers: str) -> Membership:
    """Return the membership of an empty master that has just sent its join queries."""
    made = Membership(directory, "a", peers, fsync=False)
    assert made.round_due(100.0) == made.round
    return made


def test_an_empty_master_may_neither_vote_nor_follow(tmp_path: Path) -> None:
    made = joining_master(tmp_path, "b", "c")
    assert (made.is_member, made.may_follow, made.is_founder) == (False, False, False)


def test_empty_master_follows_once_all_peers_report_their_terms(tmp_path: Path) -> None:
    made = joining_master(tmp_path, "b", "c")
    assert not made.answered("b", made.round, 7, LEADER, 50)
    assert not made.may_follow
    assert made.answered("c", made.round, 9, MEMBER, 40)
    assert (made.may_follow, made.term) == (True, 9)


def test_reply_to_another_process_or_round_is_ignored(tmp_path: Path) -> None:
    made, other = joining_master(tmp_path, "b", "c"), joining_master(tmp_path, "b", "c")
    assert made.round != other.round
    for peer in ("b", "c"):
        assert not made.answered(peer, other.round, 1, MEMBER, 1)
        assert not made.answered(peer, made.round - 1, 1, MEMBER, 1)
    assert not made.may_follow


def test_replies_of_different_rounds_are_not_combined(tmp_path: Path) -> None:
    made = joining_master(tmp_path, "b", "c")
    made.answered("b", made.round, 0, EMPTY, 1)
    before = made.round
    assert made.round_due(100.0 + 2 * JOIN_INTERVAL_S) == before, "the round is retried until it times out"
    assert made.round_due(100.0 + 2 * ROUND_TIMEOUT_S) == before + 1
    made.answered("c", made.round, 0, EMPTY, 1)
    assert not made.is_founder


@pytest.mark.parametrize("standings", [(EMPTY, EMPTY), (EMPTY, BLANK), (BLANK, BLANK)])
def test_all_empty_masters_bootstrap_a_cluster(standings: tuple[PeerStatus, PeerStatus], tmp_path: Path) -> None:
    made = joining_master(tmp_path, "b", "c")
    for peer, standing in zip("bc", standings, strict=True):
        made.answered(peer, made.round, 0, standing, 1)
    assert made.is_founder
    made.admit()
    assert Membership(tmp_path, "a", ("b", "c"), fsync=False).is_member


def test_two_empty_masters_of_three_never_bootstrap(tmp_path: Path) -> None:
    made = joining_master(tmp_path, "b", "c")
    made.answered("b", made.round, 0, EMPTY, 1)
    assert not any((made.is_founder, made.may_follow))
    made.answered("c", made.round, 5, MEMBER, 9)
    assert not any((made.is_founder, made.may_follow))
    assert not made.is_caught_up(5, 100)


@pytest.mark.parametrize(
    ("peer_count", "members", "follows"),
    [(1, 1, True), (2, 1, False), (2, 2, True), (3, 2, True), (4, 2, False), (4, 3, True), (8, 4, False), (8, 5, True)],
)
def test_enough_members_are_needed(peer_count: int, members: int, follows: bool, tmp_path: Path) -> None:
    peers = [f"p{number}" for number in range(peer_count)]
    made = joining_master(tmp_path, *peers)
    for number, peer in enumerate(peers):
        made.answered(peer, made.round, 3, MEMBER if number < members else EMPTY, 9)
    assert made.may_follow is follows
    assert not made.is_founder


def test_master_joins_once_the_leaders_log_is_on_its_disk(tmp_path: Path) -> None:
    made = joining_master(tmp_path, "b", "c")
    made.answered("b", made.round, 4, LEADER, 50)
    made.answered("c", made.round, 4, MEMBER, 45)
    made.matched = (4, 49)
    assert not made.is_caught_up(4, 49)
    made.matched = (4, 60)
    assert not made.is_caught_up(4, 49), "not yet on disk"
    assert not made.is_caught_up(5, 60), "that leader has been deposed"
    assert made.is_caught_up(4, 50)


def test_match_with_a_stale_leader_does_not_count(tmp_path: Path) -> None:
    made = joining_master(tmp_path, "b", "c")
    made.answered("b", made.round, 4, LEADER, 50)
    made.answered("c", made.round, 6, MEMBER, 70)
    made.matched = (4, 60)
    assert not made.is_caught_up(4, 60), "c is in term 6, so the leader of term 4 is stale"
    made.answered("c", made.round, 6, LEADER, 70)
    made.matched = (6, 70)
    assert made.is_caught_up(6, 70)


def test_single_master_bootstraps_its_cluster(tmp_path: Path) -> None:
    assert joining_master(tmp_path).is_founder


def test_member_stays_a_member_and_sends_no_join_query(tmp_path: Path) -> None:
    write_marker(tmp_path, "a", fsync=True)
    made = Membership(tmp_path, "a", ("b", "c"), fsync=True)
    assert (made.is_member, made.may_follow, made.is_founder) == (True, True, False)
    assert made.round_due(100.0) is None
    made.check(has_journal=True)


def test_a_member_without_its_journal_refuses_to_start(tmp_path: Path) -> None:
    write_marker(tmp_path, "a", fsync=False)
    with pytest.raises(StorageCorrupt, match=r"journal is missing; keep this data_dir.*dfs admin recover"):
        Membership(tmp_path, "a", ("b", "c"), fsync=False).check(has_journal=False)


@pytest.mark.parametrize(
    "content",
    [b"", b"rubbish", b'{"format":1,"master":"b"}', b'{"format":2,"master":"a"}', b'{"format":1,"master":"\xff"}'],
)
def test_marker_of_another_master_is_rejected(content: bytes, tmp_path: Path) -> None:
    (tmp_path / MARKER).write_bytes(content)
    with pytest.raises(StorageCorrupt, match="does not belong to master 'a'"):
        Membership(tmp_path, "a", ("b", "c"), fsync=False)


# --- the staleness bound


def test_staleness_counts_from_the_query_once_the_log_is_applied() -> None:
    age = StalenessBound()
    assert age.staleness_s(10.0, 100) is None
    assert age.query_due(10.0) == 1
    assert age.query_due(10.0 + QUERY_INTERVAL_S / 2) is None
    age.answered(1, 101)
    assert age.staleness_s(11.0, 100) is None, "entry 101 is not applied here yet"
    assert age.staleness_s(12.0, 101) == 2.0
    assert age.staleness_s(20.0, 101) == 10.0, "the bound grows without replies"


def test_unknown_and_late_replies_do_not_reduce_staleness() -> None:
    age = StalenessBound()
    assert age.query_due(10.0) == 1
    age.answered(7, 1)
    assert age.staleness_s(11.0, 100) is None
    assert age.query_due(12.0) == 2
    age.answered(2, 50)
    age.answered(1, 50)
    assert age.staleness_s(13.0, 50) == 1.0


# --- copies


@pytest.mark.guarantee("Operator errors do not split the cluster")
def test_copies_do_not_bootstrap_and_report_the_longest_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    made = joining_master(tmp_path, "b", "c")
    made.log_end = (3, 70)
    for now_s in (100.0, 120.0, 140.0):
        made.round_due(now_s)
        made.answered("b", made.round, 4, EMPTY, 60, 4, has_log=True)
        made.answered("c", made.round, 4, EMPTY, 1, 0)
        assert not any((made.is_founder, made.may_follow))
    reported = [vars(record) for record in caplog.records if record.getMessage() == "only_copies"]
    assert reported
    assert "b has the longest log" in str(reported[0]), "the term takes precedence over the length"


def test_empty_master_does_not_bootstrap_next_to_a_copy_with_a_log(tmp_path: Path) -> None:
    made = joining_master(tmp_path, "b", "c")
    made.answered("b", made.round, 0, BLANK, 1)
    made.answered("c", made.round, 0, EMPTY, 9, 1, has_log=True)
    assert not made.is_founder


def test_revoked_membership_survives_a_restart(tmp_path: Path) -> None:
    write_marker(tmp_path, "a", fsync=True)
    made = Membership(tmp_path, "a", ("b", "c"), fsync=True)
    made.leave()
    assert (made.is_member, made.may_follow) == (False, False)
    assert not Membership(tmp_path, "a", ("b", "c"), fsync=True).is_member
