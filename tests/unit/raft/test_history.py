"""Tests that a master stops if, and only if, its log has diverged from the leader's, including after restarts."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.errors import StorageCorrupt
from dfs.raft.storage.journal import Journal
from dfs.raft.storage.records import LogChecksums, parse_record
from dfs.raft.wire import Append, AppendReply
from tests.support.sim.raft.single import SingleNode as Node
from tests.support.sim.raft.single import append, entries, entry, journal_directory


@pytest.fixture
def directory() -> Iterator[Path]:
    with journal_directory() as name:
        yield name


def summed(message: Append, node: Node, **changes: int) -> Append:
    """Add the checksum that a leader with the same log as `node` would send."""
    sums = node.journal.sums
    total = sums.at(message.previous_index)
    assert total is not None
    return msgspec.structs.replace(message, **{"sum_start": sums.start, "sum": total, **changes})


@pytest.mark.guarantee("Operator errors do not split the cluster")
def test_different_entry_with_the_same_index_and_term_stops_the_follower(directory: Path) -> None:
    """A master restored from an old copy led again in a term it had forgotten; Raft compares only index and term."""
    node = Node(directory)
    node.get("b", append(1, entries(2, 5), previous_term=0))
    heartbeat = append(5, [])
    assert node.get("b", summed(heartbeat, node))
    assert node.get("b", heartbeat), "a leader running an older version sends no checksum"
    assert not node.failures
    assert node.get("b", summed(heartbeat, node, sum=1)) == []
    (error,) = node.failures
    assert isinstance(error, StorageCorrupt)
    assert "diverged: leader b has a different log up to entry 5" in str(error)
    node.close()


def test_checksum_with_a_different_start_is_adopted(directory: Path) -> None:
    node = Node(directory)
    node.get("b", append(1, entries(2, 5), previous_term=0))
    node.get("b", summed(append(4, []), node, sum_start=3, sum=77))
    assert (node.journal.sums.start, node.journal.sums.at(4)) == (3, 77)
    right = node.journal.sums.at(5)
    assert right is not None
    assert node.get("b", summed(append(5, []), node))
    node.get("b", summed(append(5, []), node, sum=right ^ 1))
    assert node.failures
    node.close()


def test_commit_index_survives_a_restart_and_protects_committed_entries(directory: Path) -> None:
    node = Node(directory)
    node.get("b", append(1, entries(2, 9), previous_term=0, commit=6))
    node.engine.tick()
    node.sync()
    again = node.restart()
    assert again.engine.commit_index == 6
    again.get("c", append(6, entries(7, 7, 4), term=4, previous_term=3))
    (error,) = again.failures
    assert "diverged: leader c disagrees with the committed log entry 6" in str(error)
    again.close()


def test_uncommitted_entries_can_be_replaced_after_a_restart(directory: Path) -> None:
    node = Node(directory)
    node.get("b", append(1, entries(2, 9), previous_term=0, commit=6))
    node.engine.tick()
    node.sync()
    again = node.restart()
    (reply,) = again.get("c", append(6, entries(7, 8, 4), term=4, previous_term=1))
    assert isinstance(reply, AppendReply)
    assert (reply.next_index, reply.is_success, again.failures) == (9, True, [])
    again.close()


def test_mark_does_not_cover_its_own_batch(directory: Path) -> None:
    """A torn write may keep the MARK but lose its batch, leaving the entries that the batch would have replaced."""
    journal = Journal(directory / "log", name="a", fsync=False)
    for index in range(1, 6):
        journal.append(b"old", index, 1)
    journal.durable_index = 5
    journal.truncate_from(1)
    journal.append(b"new", 2, 2)
    journal.committed = 2
    mark = parse_record(journal._mark(), 0, journal._salt)
    assert mark is not None
    assert mark.b == 1
    journal.close()


@settings(max_examples=200, deadline=None)
@given(
    truncations=st.lists(st.tuples(st.integers(1, 30), st.integers(1, 9)), max_size=6),
    forgotten=st.integers(0, 20),
)
def test_checksums_depend_only_on_the_log(truncations: list[tuple[int, int]], forgotten: int) -> None:
    """Truncating, rewriting and compacting the log does not affect the checksum."""
    log, sums = [entry(index, 1) for index in range(1, 31)], LogChecksums()
    for one in log:
        sums.append(*one)
    for term, (cut, count) in enumerate(truncations, 2):
        if cut > len(log):
            continue
        new = [entry(index, term) for index in range(cut + 1, cut + 1 + count)]
        log[cut:] = new
        for one in new:
            sums.append(*one)
    sums.forget_before(min(forgotten, len(log)))
    queued = LogChecksums()
    for one in log:
        queued.append(*one)
    assert sums.start == queued.start == 1
    assert sums.at(len(log)) == queued.at(len(log)) is not None


def test_checksums_survive_restarts_and_segment_deletion(directory: Path) -> None:
    def write(journal: Journal, upto: int) -> int:
        journal.attach(lambda *_: None, lambda: None, lambda _error: None)
        journal.set_vote(1, None)
        for index in range(journal.last_index + 1, upto + 1):
            journal.append(b"%d" % index * 300, index, 1)
        total = journal.sums.at(upto)
        assert total is not None
        return total

    queued = LogChecksums()
    for index in range(1, 41):
        queued.append(b"%d" % index * 300, index, 1)
    for upto in (10, 20, 30, 40):
        journal = Journal(directory, name="a", fsync=False, segment_size=4096)
        assert (write(journal, upto), journal.sums.start) == (queued.at(upto), 1)
        if upto == 30:
            journal.release(15)
        journal.close()
    last = Journal(directory, name="a", fsync=False, segment_size=4096)
    assert last.first_index > 1
    last.close()
