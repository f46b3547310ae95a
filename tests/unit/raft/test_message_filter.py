"""Tests of the message filter and the pysyncobj overrides, one message at a time on a single node.

docs/internals/testing.md and test_library_defects.py list the library defects that they guard against.
"""

import time
from collections.abc import Iterator
from pathlib import Path

import pysyncobj.syncobj as library
import pytest

from dfs.errors import ConfigError, StorageCorrupt
from dfs.raft import engine
from dfs.raft.engine import CANDIDATE, FOLLOWER, LEADER, EngineStopped, check_library
from dfs.raft.replicated_log import encode_commands
from dfs.raft.storage.checkpoint import (
    CheckpointHead,
    CheckpointSender,
    write_checkpoint,
)
from dfs.raft.storage.journal import SLICE_SIZE_MAX
from dfs.raft.wire import (
    Append,
    AppendPiece,
    AppendReply,
    PreVote,
    PreVoteReply,
    ReadRound,
    ReadRoundReply,
    RequestVote,
    StaleTerm,
    TakeOver,
    Vote,
)
from tests.support.sim.raft.single import ELECTION_TIMEOUT_S, NOTHING, append, entries, entry, journal_directory
from tests.support.sim.raft.single import SingleNode as Node


@pytest.fixture
def directory() -> Iterator[Path]:
    with journal_directory() as name:
        yield name


@pytest.fixture
def node(directory: Path) -> Iterator[Node]:
    node = Node(directory)
    yield node
    node.close()


def filled(node: Node, last: int = 10, commit: int = 1) -> Node:
    """Make the node a follower of b in term 1, with entries up to `last`."""
    (reply,) = node.get("b", append(1, entries(2, last), previous_term=0, commit=commit))
    assert isinstance(reply, AppendReply)
    assert (reply.next_index, reply.is_success) == (last + 1, True)
    node.engine.tick()
    return node


def piece_of(directory: Path, head: CheckpointHead, *, flip: int | None = None, term: int = 2) -> AppendPiece:
    path = directory / "foreign.dfs"
    write_checkpoint(path, head, [b"state"], fsync=False)
    sender = CheckpointSender(path, head.index)
    piece = sender.next_piece()
    sender.close()
    assert piece.is_last
    data = bytearray(piece.data)
    if flip is not None:
        data[flip] ^= 1
    return AppendPiece(term, 7, head.index + 5, head.index, 0, bytes(data), True)


def test_the_installed_library_is_the_one_the_overrides_are_written_for(monkeypatch: pytest.MonkeyPatch) -> None:
    check_library()
    monkeypatch.setattr(library, "VERSION", "0.3.18")
    with pytest.raises(ConfigError, match=r"0\.3\.18 is installed"):
        check_library()


@pytest.mark.guarantee("Raft state is durable")
def test_no_second_vote_in_a_term_after_a_restart(node: Node) -> None:
    ask = RequestVote(5, 100, 4, False)
    assert node.get("b", ask) == [Vote(5)]
    again = node.restart()
    assert again.journal.term == 5
    assert again.get("c", ask) == []
    assert again.get("c", RequestVote(6, 100, 4, False)) == [Vote(6)]


@pytest.mark.guarantee("Raft state is durable")
def test_vote_is_sent_only_after_fsync(node: Node) -> None:
    before = node.journal.durable
    assert node.get("b", RequestVote(5, 100, 4, False)) == [Vote(5)]
    assert node.transport.needed[-1] > before == node.journal.durable


@pytest.mark.guarantee("Raft state is durable")
def test_resent_or_older_message_truncates_nothing(node: Node) -> None:
    filled(node)
    (reply,) = node.get("b", append(1, entries(2, 5), previous_term=0))
    assert node.journal.last_index == 10
    assert isinstance(reply, AppendReply)
    assert (reply.next_index, reply.is_success) == (6, True)
    node.get("b", append(3, []))
    assert node.journal.last_index == 10


def test_real_conflict_is_truncated(node: Node) -> None:
    filled(node)
    node.get("b", append(6, [entry(7, 3, b"new")], term=3))
    assert node.journal.entries[-1] == entry(7, 3, b"new")


@pytest.mark.parametrize("large", [6, 7, 8])
def test_conflict_next_to_a_large_entry_is_truncated(node: Node, large: int) -> None:
    old = [(bytes(SLICE_SIZE_MAX), index, 1) if index == large else entry(index, 1) for index in range(2, 11)]
    node.get("b", append(1, old, previous_term=0))
    node.get("b", append(6, [entry(7, 3, b"new")], term=3))
    assert not node.failures
    assert node.journal.entries[-1] == entry(7, 3, b"new")


@pytest.mark.guarantee("Raft state is durable")
def test_overwriting_a_committed_entry_stops_the_node(node: Node) -> None:
    filled(node, commit=8)
    assert node.engine.commit_index == 8
    node.get("b", append(6, [entry(7, 3, b"new")], term=3))
    assert "overwrites the committed log entry 7" in str(node.failures[0])
    assert node.journal.last_index == 10
    with pytest.raises(EngineStopped):
        node.engine.tick()


def test_reply_beyond_the_leaders_log_is_ignored(node: Node) -> None:
    node.lead()
    outcome = node.propose(b"x")
    node.sync()
    node.acknowledge("b", node.journal.last_index + 2)
    node.engine.tick()
    assert outcome == []
    second = node.propose(b"y")
    node.sync()
    node.engine.tick()
    assert (outcome, second) == ([], [])
    node.acknowledge("b", node.journal.last_index)
    node.engine.tick()
    assert outcome == [([1], 0)]


def test_reply_from_an_older_term_is_ignored(node: Node) -> None:
    node.lead()
    outcome = node.propose(b"x")
    node.sync()
    node.filter.received("b", AppendReply(node.journal.term - 1, 1, node.journal.last_index + 1, False, True))
    node.engine.tick()
    assert outcome == []


def test_one_voter_counts_once(directory: Path) -> None:
    node = Node(directory, peers=("b", "c", "d", "e"))
    node.engine.may_campaign = True
    node.engine.tick()
    node.filter.received("b", Vote(1))
    node.filter.received("b", Vote(1))
    assert node.engine.role == CANDIDATE
    node.filter.received("c", Vote(1))
    assert node.engine.role == LEADER


@pytest.mark.guarantee("Acknowledged writes are durable")
def test_no_commit_before_the_leaders_own_fsync(node: Node) -> None:
    node.lead()
    outcome = node.propose(b"x")
    node.acknowledge("b")
    node.acknowledge("c")
    node.engine.tick()
    assert outcome == []
    node.sync()
    node.engine.tick()
    assert outcome == [([1], 0)]


def test_follower_never_forwards_a_command(node: Node) -> None:
    filled(node)
    node.transport.sent.clear()
    node.engine.propose([b"x"], lambda _results, _reason: None)
    node.engine.tick()
    assert node.transport.sent == []


def test_exception_in_apply_stops_the_node_after_one_attempt(node: Node) -> None:
    node.lead()
    node.propose(b"poison")
    node.sync()
    node.acknowledge("b")
    for _ in range(3):
        with pytest.raises(EngineStopped):
            node.engine.tick()
    assert node.machine.attempts == 1
    assert "report this bug" in str(node.failures[0])
    assert len(node.failures) == 1


def test_live_leader_is_not_deposed_by_a_vote_request(node: Node) -> None:
    node.lead()
    term = node.journal.term
    assert node.get("c", RequestVote(10**6, 10**6, 10**6, False)) == []
    assert node.engine.is_leader
    assert node.journal.term == term


def test_follower_with_an_active_leader_refuses_votes_and_prevotes(node: Node) -> None:
    filled(node)
    assert node.get("c", RequestVote(9, 100, 8, False)) == []
    assert node.journal.term == 1
    (reply,) = node.get("c", PreVote(1, 4, 2, 100, 8))
    assert reply == PreVoteReply(1, 4, False)


def test_no_election_without_a_successful_prevote(node: Node) -> None:
    node.engine.election_deadline_s = 0.0
    for _ in range(5):
        node.engine.tick()
    assert node.engine.role == FOLLOWER
    assert node.journal.term == 0


def test_a_prevote_changes_nothing_and_is_refused_to_a_shorter_log(node: Node) -> None:
    filled(node)
    node.engine.leader_seen_at_s -= 100
    assert node.get("c", PreVote(1, 1, 2, 9, 1)) == [PreVoteReply(1, 1, False)]
    assert node.get("c", PreVote(1, 2, 2, 10, 1)) == [PreVoteReply(1, 2, True)]
    assert (node.journal.term, node.journal.vote) == (1, None)


def test_leadership_transfer_bypasses_the_active_leader_check(node: Node) -> None:
    filled(node)
    node.filter.received("b", TakeOver(1))
    node.transport.sent.clear()
    node.engine.tick()
    assert ("c", RequestVote(2, 10, 1, True)) in node.transport.sent


def test_stale_sender_gets_the_current_term(node: Node) -> None:
    node.get("b", RequestVote(5, 100, 4, False))
    assert node.get("c", append(1, [], term=3, previous_term=0)) == [StaleTerm(5)]
    assert node.get("c", RequestVote(4, 1, 0, False)) == [StaleTerm(5)]
    assert node.get("c", ReadRound(4, 1)) == [StaleTerm(5)]


def test_leader_steps_down_on_a_higher_term_without_voting(node: Node) -> None:
    node.lead()
    node.filter.received("b", StaleTerm(77))
    assert node.engine.role == FOLLOWER
    assert (node.journal.term, node.journal.vote) == (77, None)


def test_read_round_is_answered_only_in_the_same_term(node: Node) -> None:
    filled(node)
    assert node.get("b", ReadRound(1, 8)) == [ReadRoundReply(1, 8)]
    assert node.get("b", ReadRound(2, 9)) == []


def test_conflict_reply_goes_back_a_whole_term(node: Node) -> None:
    filled(node, commit=4)
    (reply,) = node.get("b", append(9, [entry(10, 3)], term=3, previous_term=2))
    assert isinstance(reply, AppendReply)
    assert (reply.next_index, reply.is_reset) == (5, True)


def test_gap_reply_names_the_end_of_the_followers_log(node: Node) -> None:
    filled(node)
    (reply,) = node.get("b", append(50, [entry(51, 1)]))
    assert isinstance(reply, AppendReply)
    assert (reply.next_index, reply.is_reset) == (11, True)


def test_acknowledgement_does_not_cause_retransmission(node: Node) -> None:
    node.lead()
    for _ in range(5):
        node.propose(b"x")
    node.sync()
    node.acknowledge("b", node.journal.last_index - 2)
    node.transport.sent.clear()
    node.propose(b"y")
    sizes = [len(sent.entries) for to, sent in node.transport.sent if to == "b" and isinstance(sent, Append)]
    assert sizes == [1]


def test_a_second_reset_for_the_same_gap_is_not_streamed_twice(node: Node) -> None:
    node.lead()
    for _ in range(5):
        node.propose(b"x")
    node.sync()
    node.filter.received("b", AppendReply(node.journal.term, 2, 3, True, False))
    node.transport.sent.clear()
    node.engine.replicate()
    node.filter.received("b", AppendReply(node.journal.term, 3, 3, True, False))
    node.engine.replicate()
    counts = [len(sent.entries) for to, sent in node.transport.sent if to == "b" and isinstance(sent, Append)]
    assert sum(counts) == node.journal.last_index - 2


def test_large_command_is_sent_whole_and_unpickled(node: Node) -> None:
    node.lead()
    node.propose(bytes(3 << 20))
    (sent,) = [sent for to, sent in node.transport.sent if to == "c" and isinstance(sent, Append) and sent.entries][-1:]
    assert len(sent.entries[0][0]) > 3 << 20


def install(node: Node, piece: AppendPiece) -> list[AppendReply]:
    """Deliver the last piece and tick until idle; return the replies that acknowledge or reject."""
    node.get("b", piece)
    while node.engine.has_more_work:
        node.engine.tick()
    replies = [sent for to, sent in node.transport.sent if to == "b" and isinstance(sent, AppendReply)]
    assert replies, "the leader gets a liveness reply"
    return [reply for reply in replies if reply.is_success or reply.is_reset]


def test_checkpoint_piece_commits_nothing(node: Node) -> None:
    node.lead()
    outcome = node.propose(b"never committed")
    node.engine.adopt_term(2)
    committed = node.engine.commit_index
    sender_head = CheckpointHead((NOTHING, 499, 2), entry(500, 2))
    piece = piece_of(node.directory, sender_head)
    first = AppendPiece(piece.term, 1, 600, 500, 0, piece.data[:20], False)
    node.filter.received("b", first)
    node.engine.tick()
    assert node.engine.commit_index == committed
    assert node.machine.commands == []
    assert outcome == []


def test_commit_index_stops_at_the_last_compared_entry(node: Node) -> None:
    filled(node)
    node.get("b", append(3, entries(4, 5), commit=10))  # this leader may have different entries from 6 on
    assert node.engine.commit_index == 5


def test_a_whole_checkpoint_replaces_state_and_log(node: Node) -> None:
    filled(node)
    head = CheckpointHead((NOTHING, 499, 2), entry(500, 2, b"last"))
    (reply,) = install(node, piece_of(node.directory, head))
    assert node.machine.commands == [b"state"]
    assert (reply.next_index, reply.is_success) == (501, True)
    again = node.restart()
    assert again.machine.commands == [b"state"]
    assert (again.engine.applied_index, again.journal.last_index) == (500, 500)


def test_checkpoint_restores_a_term_lost_in_a_power_failure(node: Node) -> None:
    filled(node)
    node.sync()
    node.close()  # simulate a power loss: nothing after this reaches the journal
    draft = node.directory / "draft"
    write_checkpoint(draft, CheckpointHead((NOTHING, 499, 2), entry(500, 3, b"last")), [b"state"], fsync=False)
    node.checkpoints.publish(draft, 500)
    again = Node(node.directory)
    assert (again.journal.term, again.journal.vote, again.journal.last_term) == (3, None, 3)
    once_more = again.restart()
    assert (once_more.journal.term, once_more.engine.applied_index) == (3, 500)
    once_more.close()


def test_damaged_checkpoint_is_neither_loaded_nor_acknowledged(node: Node) -> None:
    filled(node, commit=10)
    before = list(node.machine.commands)
    head = CheckpointHead((NOTHING, 499, 2), entry(500, 2))
    assert install(node, piece_of(node.directory, head, flip=60)) == []
    assert node.machine.commands == before
    assert node.checkpoints.newest() is None


def test_older_checkpoint_rolls_nothing_back(node: Node) -> None:
    filled(node, commit=10)
    before = list(node.machine.commands)
    assert install(node, piece_of(node.directory, CheckpointHead((NOTHING, 4, 1), entry(5, 1)), term=1)) == []
    assert node.machine.commands == before
    assert node.engine.applied_index == 10


def test_checkpoint_older_than_the_log_rolls_nothing_back(node: Node) -> None:
    install(node, piece_of(node.directory, CheckpointHead((NOTHING, 499, 2), entry(500, 2))))
    assert node.engine.applied_index == 500
    assert install(node, piece_of(node.directory, CheckpointHead((NOTHING, 299, 2), entry(300, 2)))) == []
    assert node.engine.applied_index == 500
    assert node.checkpoints.indexes() == [500]


@pytest.mark.guarantee("A large state does not cause elections")
def test_follower_replies_but_ignores_entries_during_an_installation(node: Node) -> None:
    filled(node, commit=10)
    before = list(node.machine.commands)
    head = CheckpointHead((NOTHING, 499, 2), entry(500, 2))
    node.get("b", piece_of(node.directory, head))
    assert node.engine.is_installing
    node.engine.leader_seen_at_s = leader_seen_at_s = time.monotonic() - 100
    (reply,) = node.get("b", append(500, entries(501, 502, 2), term=2, previous_term=2, commit=502))
    assert isinstance(reply, AppendReply)
    assert (reply.is_success, reply.is_reset) == (False, False), "neither acknowledged nor rejected"
    assert node.engine.leader_seen_at_s > leader_seen_at_s + 90
    assert node.engine.leader_name == "b"
    assert node.get("c", PreVote(2, 1, 3, 900, 2)) == [PreVoteReply(2, 1, False)]
    assert node.machine.commands == before
    assert node.checkpoints.newest() is None, "the file is published only after it is verified"
    while node.engine.has_more_work:
        node.engine.tick()
    node.sync()
    assert node.machine.commands == [b"state"]
    (reply,) = node.get("b", append(500, entries(501, 502, 2), term=2, previous_term=2, commit=502))
    assert isinstance(reply, AppendReply)
    assert (reply.next_index, reply.is_success) == (503, True)


@pytest.mark.guarantee("A large state does not cause elections")
@pytest.mark.parametrize(("size", "is_patient"), [(2**20, False), (400 * 2**30, True)])
def test_election_timeouts_allow_for_the_fork_of_a_large_state(
    node: Node, size: int, is_patient: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    silence_s = 2 * ELECTION_TIMEOUT_S[1]
    with node.checkpoints.path(1).open("wb") as file:
        file.truncate(size)
    node.engine.checkpoint_done(1, is_good=True)
    node.get("b", append(1, [], previous_term=0))
    assert (node.engine.election_deadline_s > node.engine.leader_seen_at_s + silence_s) == is_patient
    node.lead()
    monkeypatch.setattr(library, "monotonicTime", lambda: time.monotonic() + silence_s)
    node.engine.tick()
    assert node.engine.is_leader == is_patient


@pytest.mark.guarantee("A large state does not cause elections")
@pytest.mark.parametrize(("size", "is_patient"), [(100_000, False), (2**20, True)])
def test_follower_waits_while_the_leader_may_be_applying_a_large_entry(node: Node, size: int, is_patient: bool) -> None:
    large = encode_commands([bytes(size)])
    filled(node).get("b", append(10, [(large, 11, 1)]))
    late_s = node.engine.leader_seen_at_s + ELECTION_TIMEOUT_S[0]
    assert node.engine.may_leader_be_applying(late_s + 1) == is_patient
    assert not node.engine.may_leader_be_applying(late_s + engine.APPLY_MAX_S)
    node.get("b", append(11, [], commit=11))
    while node.engine.has_more_work:
        node.engine.tick()
    assert not node.engine.may_leader_be_applying(node.engine.leader_seen_at_s + ELECTION_TIMEOUT_S[0] + 1)


@pytest.mark.guarantee("A large state does not cause elections")
def test_leader_waits_while_its_followers_repeat_a_slow_entry(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.lead()
    node.engine.allow_for_pause(1.0)
    late_s = node.engine._SyncObj__lastResponseTime[engine.MasterHandle("b")] + ELECTION_TIMEOUT_S[1] + 2
    monkeypatch.setattr(library, "monotonicTime", lambda: late_s)
    node.engine.end_allowance(time.monotonic())
    node.engine.tick()
    assert node.engine.is_leader
    node.engine.end_allowance(time.monotonic() + engine.PAUSE_MEMORY_S)
    node.engine.tick()
    assert not node.engine.is_leader


@pytest.mark.guarantee("A large state does not cause elections")
def test_follower_is_patient_for_a_while_after_a_slow_entry(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def patience_s() -> float:
        node.get("b", append(10, []))
        return node.engine.election_deadline_s - node.engine.leader_seen_at_s

    monkeypatch.setattr(library.random, "random", lambda: 0.0)
    filled(node).engine.allow_for_pause(1.0)
    assert patience_s() > ELECTION_TIMEOUT_S[0] + 2
    node.engine.end_allowance(time.monotonic() + engine.PAUSE_MEMORY_S)
    assert patience_s() < ELECTION_TIMEOUT_S[0] + 2


def test_second_checkpoint_does_not_disturb_an_installation(node: Node) -> None:
    filled(node)
    node.get("b", piece_of(node.directory, CheckpointHead((NOTHING, 499, 2), entry(500, 2))))
    second = piece_of(node.directory, CheckpointHead((NOTHING, 599, 2), entry(600, 2)))
    (reply,) = install(node, second)
    assert (reply.next_index, node.checkpoints.indexes()) == (501, [500])


def test_leader_stays_while_its_only_follower_receives_a_checkpoint(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.lead()
    term, began_s = node.journal.term, time.monotonic()
    now_s = began_s
    monkeypatch.setattr(library, "monotonicTime", lambda: now_s)
    for turn in range(1, 21):  # ten times as long as a leader stays without replies from a quorum
        now_s = began_s + turn * ELECTION_TIMEOUT_S[1] / 2
        node.filter.received("c", AppendReply(term, turn, 2, False, False))
        node.engine.tick()
    assert node.engine.is_leader
    assert node.engine.match_index("c") == node.journal.last_index, "liveness replies do not change the match index"


def checkpointed(directory: Path, *at: int, last: int = 10) -> Node:
    """Create and close a follower with a log up to `last` and a checkpoint at each index in `at`."""
    node = filled(Node(directory), last=last, commit=last)
    for index in at:
        draft = directory / "draft"
        write_checkpoint(
            draft, CheckpointHead(entry(index - 1, 1), entry(index, 1)), node.machine.commands[: index - 1], fsync=False
        )
        node.checkpoints.publish(draft, index)
    node.close()
    return node


@pytest.mark.guarantee("Raft state is durable")
def test_damaged_checkpoint_prevents_startup_with_advice(directory: Path) -> None:
    node = checkpointed(directory, 4, 8)
    newest = node.checkpoints.path(8)
    data = bytearray(newest.read_bytes())
    data[len(data) // 2] ^= 1
    newest.write_bytes(data)
    with pytest.raises(StorageCorrupt, match=r"journal reaches back to the previous checkpoint .* move checkpoint-0*8"):
        Node(directory)
    newest.rename(directory / "moved away")
    again = Node(directory)
    filled_again = again.get("b", append(10, [], commit=10))
    again.engine.tick()
    assert filled_again
    assert again.machine.commands == node.machine.commands


def test_checkpoint_with_a_wrong_digest_does_not_replace_the_journal(directory: Path) -> None:
    node = checkpointed(directory, 4)
    later = node.checkpoints.path(500)
    write_checkpoint(later, CheckpointHead(entry(499, 9), entry(500, 9)), node.machine.commands, fsync=False)
    data = later.read_bytes()
    later.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    with pytest.raises(StorageCorrupt, match="digest"):
        Node(directory)
    later.unlink()
    again = Node(directory)
    assert (again.journal.last_index, again.journal.term) == (10, 1)
    again.close()


def test_entries_after_the_checkpoint_are_kept(directory: Path) -> None:
    checkpointed(directory, 6)
    again = Node(directory)
    assert again.journal.last_index == 10
    assert again.engine.applied_index == 6
    assert len(again.machine.commands) == 5
    again.close()


def test_missing_checkpoint_prevents_startup(directory: Path) -> None:
    node = filled(Node(directory))
    install(node, piece_of(directory, CheckpointHead((NOTHING, 499, 2), entry(500, 2))))
    node.close()
    node.checkpoints.path(500).unlink()
    with pytest.raises(StorageCorrupt, match="checkpoint before it is missing"):
        Node(directory)


@pytest.mark.parametrize(("name", "limit"), [("KEEP_ENTRIES", 3), ("KEEP_SIZE", 2500)])
def test_the_log_keeps_a_tail_behind_a_checkpoint(
    node: Node, monkeypatch: pytest.MonkeyPatch, name: str, limit: int
) -> None:
    monkeypatch.setattr(engine, name, limit)
    node.lead()
    for _ in range(10):
        node.propose(b"x" * 1000)
        node.sync()
        node.acknowledge("b")
    node.engine.tick()
    node.engine.checkpoint_soon()
    node.engine.tick()
    deadline = time.monotonic() + 20
    while node.engine.checkpoints.writer.is_writing:
        assert time.monotonic() < deadline
        node.engine.tick()
    index = node.engine.checkpoint_index
    assert node.journal.first_index == index - 4
    assert node.checkpoints.indexes() == [index]
