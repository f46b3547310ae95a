"""Tests of the messages that a master with an empty disk may handle and send, on a single node."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.errors import ProtocolError
from dfs.raft.membership import Membership, PeerStatus, write_marker
from dfs.raft.wire import (
    AppendReply,
    Introduction,
    JoinQuery,
    JoinReply,
    PreVote,
    ReadRound,
    Refusal,
    Refused,
    RequestVote,
    StaleTerm,
    TakeOver,
    Vote,
)
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from tests.support.sim.raft.group import CommandList
from tests.support.sim.raft.single import SingleNode as Node
from tests.support.sim.raft.single import append, entries, journal_directory


@pytest.fixture
def directory() -> Iterator[Path]:
    with journal_directory() as name:
        yield name


@pytest.fixture
def node(directory: Path) -> Iterator[Node]:
    node = Node(directory)
    yield node
    node.engine.stop()


def joining_master(directory: Path) -> tuple[Node, Membership]:
    membership = Membership(directory, "a", ("b", "c"), fsync=False)
    node = Node(directory, membership=membership)
    membership.round_due(100.0)
    return node, membership


def test_empty_master_ignores_raft_until_all_peers_report_their_terms(directory: Path) -> None:
    node, membership = joining_master(directory)
    answers = [
        *node.get("b", append(1, entries(2, 5), previous_term=0)),
        *node.get("b", RequestVote(9, 9, 9, True)),
        *node.get("b", PreVote(9, 1, 10, 9, 9)),
        *node.get("b", ReadRound(9, 1)),
        *node.get("b", StaleTerm(9)),
    ]
    assert answers == []
    assert (node.journal.term, node.journal.last_index) == (0, 1)
    assert node.get("b", JoinQuery(1, 77)) == [JoinReply(0, 77, PeerStatus.EMPTY, 1)]
    assert not membership.may_follow
    node.engine.stop()


def test_joining_master_rejects_entries_from_a_stale_leader(directory: Path) -> None:
    node, membership = joining_master(directory)
    node.get("b", JoinReply(5, membership.round, PeerStatus.LEADER, 5))
    node.get("c", JoinReply(6, membership.round, PeerStatus.MEMBER, 5))
    assert node.journal.term == 6
    assert node.get("b", append(1, entries(2, 5, 5), term=5, previous_term=0)) == [StaleTerm(6)]
    assert node.journal.last_index == 1
    answer = node.get("c", append(1, entries(2, 5, 5), term=6, previous_term=0))
    assert [type(message) for message in answer] == [AppendReply]
    assert node.journal.last_index == 5
    node.engine.stop()


def test_joining_master_does_not_vote_before_catching_up(directory: Path) -> None:
    node, membership = joining_master(directory)
    node.get("b", JoinReply(5, membership.round, PeerStatus.LEADER, 4))
    node.get("c", JoinReply(5, membership.round, PeerStatus.MEMBER, 2))
    for message in (RequestVote(6, 9, 9, True), PreVote(6, 1, 7, 9, 9), TakeOver(5)):
        assert node.get("c", message) == []
    assert not node.engine.may_campaign
    node.get("b", append(1, entries(2, 4, 5), term=5, previous_term=0))
    node.sync()
    membership.matched = node.engine.matched
    assert membership.is_caught_up(node.journal.term, node.journal.durable_index)
    membership.admit()
    assert node.get("c", RequestVote(6, 4, 5, True)) == [Vote(6)]
    node.engine.stop()


def test_join_reply_reports_the_masters_status(node: Node) -> None:
    assert node.get("b", JoinQuery(0, 3)) == [JoinReply(0, 3, PeerStatus.BLANK, 1)]
    node.lead()
    (answer,) = node.get("b", JoinQuery(0, 4))
    assert answer == JoinReply(node.journal.term, 4, PeerStatus.LEADER, node.journal.last_index, 1, has_log=True)
    with pytest.raises(ProtocolError, match="unknown peer status 9"):
        node.filter.received("b", JoinReply(1, 1, 9, 1))
    assert not node.failures


def test_master_older_than_the_previous_release_is_rejected_at_any_level(node: Node) -> None:
    refusal = node.filter.refusal("b", Introduction(1, 1, "d", 1, True, LEVEL_PREVIOUS - 1, {}))
    assert refusal is not None
    assert "stop all nodes, and upgrade them" in refusal[1]


def test_master_below_the_cluster_feature_level_is_rejected(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    older, newer = (Introduction(1, 1, "d", 1, True, level, {}) for level in (LEVEL_PREVIOUS, LEVEL))
    assert node.filter.refusal("b", older) is None
    monkeypatch.setattr(CommandList, "level", LEVEL)
    refusal = node.filter.refusal("b", older)
    assert refusal is not None
    assert f"master b supports only {LEVEL_PREVIOUS}: upgrade that master" in refusal[1]
    assert node.filter.refusal("b", newer) is None
    node.filter.link_made("b", newer)
    assert node.filter.levels == {"b": LEVEL}


def test_rolled_back_master_loses_its_membership(directory: Path) -> None:
    write_marker(directory, "a", fsync=False)
    membership = Membership(directory, "a", ("b", "c"), fsync=False)
    node = Node(directory, membership=membership)
    disk = node.identity.disk
    node.filter.received("b", Refused(5, Refusal.SET_BACK, "the disk of master a was set back to an earlier state"))
    assert "rolled back and has lost state that master b saw" in str(node.failures[0])
    assert not Membership(directory, "a", ("b", "c"), fsync=False).is_member
    assert node.identity.disk != disk
    node.close()
