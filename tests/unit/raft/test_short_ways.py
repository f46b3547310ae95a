"""Do the short ways of an ordinary change decide what the library would, and who gets an entry first?"""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from pysyncobj.config import SERIALIZER_STATE

from dfs.raft import library_storage
from dfs.raft.journal import QUICK_S
from dfs.raft.wire import Append, ReadRound, Vote
from tests.support.raft.single import SingleNode, append, entries, journal_folder


@pytest.fixture
def node() -> Iterator[SingleNode]:
    with journal_folder() as folder:
        node = SingleNode(folder)
        yield node
        node.close()


def sent_entries(node: SingleNode) -> list[str]:
    """Return who was sent entries since the last look."""
    peers = [peer for peer, message in node.transport.sent if isinstance(message, Append) and message.entries]
    node.transport.sent.clear()
    return peers


def change(node: SingleNode) -> list[str]:
    """Propose a change; return who gets it at once."""
    node.engine.propose([b"x"], lambda _results, _reason: None)
    node.engine.tick()
    sent_entries(node)
    node.engine.replicate_to_majority()
    return sent_entries(node)


def test_an_entry_of_an_older_term_is_committed_only_by_one_of_the_own_term(node: SingleNode) -> None:
    """Raft, figure 8: that a majority holds it does not keep a later leader from replacing it."""
    node.get("b", append(1, entries(2, 3), previous_term=0))
    node.engine.may_campaign = True
    node.engine.tick()
    node.filter.received("c", Vote(node.journal.term))
    node.sync()
    assert (node.engine.is_leader, node.journal.last_index) == (True, 4)
    node.acknowledge("c", 4)
    node.engine.tick()
    assert node.engine.commit_index == 1
    node.acknowledge("c", 5)
    node.engine.tick()
    assert (node.engine.commit_index, node.engine.applied_index) == (4, 4)


def test_a_change_goes_to_the_promptest_follower_and_to_the_other_with_many(node: SingleNode) -> None:
    node.lead()
    (prompt,) = change(node)
    assert change(node) == [prompt]
    (other,) = {"b", "c"} - {prompt}
    node.engine.replicate()
    assert sent_entries(node) == [other]
    node.sync()
    node.acknowledge(other)
    assert change(node) == [other], "it was the first to acknowledge what both had been sent"
    node.engine.replicate()
    node.acknowledge(prompt)
    node.acknowledge(other)
    assert change(node) == [other], "nobody was quicker"


def test_a_change_goes_to_whoever_is_connected(node: SingleNode) -> None:
    node.lead()
    (prompt,) = change(node)
    (other,) = {"b", "c"} - {prompt}
    node.engine.peer_lost(prompt)
    assert change(node) == [other]


def test_a_turn_does_more_while_somebody_lacks_what_it_was_sent(node: SingleNode) -> None:
    node.lead()
    node.engine.replicate()
    assert not node.engine.needs_full_turn
    node.engine.peer_lost("b")
    node.engine.peer_connected("b")
    assert node.engine.needs_full_turn


def test_where_somebody_reads_no_sync_holds_up_the_loop_for_long(node: SingleNode) -> None:
    node.get("b", append(1, entries(2, 3), previous_term=0))
    node.journal._pace_s = 10 * QUICK_S
    node.journal.patience_s = 20 * QUICK_S
    assert node.journal.is_quick
    node.get("b", ReadRound(1, 1))
    assert not node.journal.is_quick


def test_states_of_a_checkpoint_have_the_numbers_of_the_library() -> None:
    states = SERIALIZER_STATE.NOT_SERIALIZING, SERIALIZER_STATE.SERIALIZING
    states += SERIALIZER_STATE.SUCCESS, SERIALIZER_STATE.FAILED
    assert states == (library_storage.IDLE, library_storage.WRITING, library_storage.WRITTEN, library_storage.FAILED)
