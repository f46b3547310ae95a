"""Tests of the Raft journal's threads: failure to start one, a bug in the writer, and shutdown during a batch."""

import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from dfs.errors import DfsError, InternalError
from dfs.raft.storage import journal as raft_journal
from dfs.raft.storage.journal import SPARE_THREAD, Journal
from tests.support.sim.raft.single import journal_directory

SEGMENT = 16 * 1024
WAIT_S = 60.0


class Loop:
    """A stand-in for the event loop, which runs posted callbacks when the test asks it to."""

    def __init__(self, journal: Journal) -> None:
        self.failures: list[DfsError] = []
        self._posted: list[tuple[Callable[..., None], tuple[object, ...]]] = []
        self._changed = threading.Condition()
        journal.attach(self._post, lambda: None, self.failures.append)

    def _post(self, callback: Callable[..., None], *arguments: object) -> None:
        with self._changed:
            self._posted.append((callback, arguments))
            self._changed.notify_all()

    def wait(self) -> None:
        """Wait until a callback has been posted."""
        with self._changed:
            assert self._changed.wait_for(lambda: self._posted, WAIT_S), "the writer thread timed out"

    def run(self) -> None:
        with self._changed:
            posted, self._posted = self._posted, []
        for callback, arguments in posted:
            callback(*arguments)


@pytest.fixture
def journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Journal]:
    monkeypatch.setattr(raft_journal, "INLINE_SYNC_S", 0.0)  # always use the writer thread
    opened = Journal(tmp_path / "log", name="m1", fsync=False, segment_size=SEGMENT)
    yield opened
    opened.close()


def fill_segment(journal: Journal, loop: Loop) -> None:
    """Write records until the next ones need a new segment."""
    for index in range(1, 17):
        journal.append(bytes(1000), index, 1)
        journal.flush()
        loop.wait()
        loop.run()


def test_journal_works_when_a_thread_cannot_be_started(journal: Journal, monkeypatch: pytest.MonkeyPatch) -> None:
    loop, start = Loop(journal), threading.Thread.start

    def refused(thread: threading.Thread) -> None:
        if thread.name == "raft-journal-spare":
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refused)
    fill_segment(journal, loop)
    assert (journal.durable_index, loop.failures) == (16, [])
    assert len([*journal.directory.glob("*.seg")]) > 1
    monkeypatch.undo()
    journal.append(b"later", 17, 1)
    journal.flush()
    loop.wait()
    loop.run()
    assert journal.durable_index == 17


def test_bug_in_the_writer_thread_stops_the_master(journal: Journal, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = Loop(journal)

    def broken(_journal: Journal, _batch: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(Journal, "_write_batch", broken)
    journal.append(b"lost", 1, 1)
    journal.flush()
    loop.wait()
    loop.run()
    assert [type(error) for error in loop.failures] == [InternalError]
    monkeypatch.undo()
    journal._sync_latency_s = -1.0
    journal.append(b"later", 2, 1)
    journal.flush()
    assert journal.durable_index == 0, "an unknown part of the batch is on disk"


class SlowlyCleared(list[bytes]):
    """A record buffer that pauses a thread after it has joined the records and before it clears them."""

    def __init__(self, records: list[bytes]) -> None:
        super().__init__(records)
        self.is_joined, self.may_go_on = threading.Event(), threading.Event()

    def clear(self) -> None:
        self.is_joined.set()
        self.may_go_on.wait(WAIT_S)
        super().clear()


def test_close_writes_no_record_twice(journal: Journal) -> None:
    """A batch completes after the event loop has stopped the journal, while another thread is closing it."""
    loop = Loop(journal)
    journal.set_vote(1, None)
    journal.append(b"first", 1, 1)
    journal.flush()
    loop.wait()  # the batch is on disk, and its completion is queued
    journal.append(b"second", 2, 1)
    records = journal._buffer = SlowlyCleared(journal._buffer)
    records.may_go_on.set()
    journal.stop()
    records.may_go_on.clear()
    closer = threading.Thread(target=journal.close)
    closer.start()
    assert records.is_joined.wait(WAIT_S)
    loop.run()  # deliver the completion
    records.may_go_on.set()
    closer.join(WAIT_S)
    again = Journal(journal.directory, name="m1", fsync=False, segment_size=SEGMENT)
    assert [entry[0] for entry in again.entries] == [b"first", b"second"]
    again.close()


def test_journal_directory_waits_for_preallocation(monkeypatch: pytest.MonkeyPatch) -> None:
    goes_on = threading.Event()
    fill = Journal._fill_spare
    prepared: list[str] = []

    def late(journal: Journal, **options: bool) -> None:
        if threading.current_thread().name == SPARE_THREAD:
            assert goes_on.wait(WAIT_S)
        fill(journal, **options)
        prepared.append(threading.current_thread().name)

    monkeypatch.setattr(Journal, "_fill_spare", late)
    with journal_directory() as directory:
        Journal(directory / "log", name="m1", fsync=False, segment_size=SEGMENT)
        threading.Timer(0.1, goes_on.set).start()
    assert SPARE_THREAD in prepared
    assert not directory.exists()


@pytest.mark.parametrize("is_idle", [False, True])
def test_disk_wait_grows_only_while_a_write_hangs(
    journal: Journal, monkeypatch: pytest.MonkeyPatch, is_idle: bool
) -> None:
    loop, is_entered, is_released, clock = Loop(journal), threading.Event(), threading.Event(), Mock(wraps=time)
    write = raft_journal.write_all

    def hang(fd: int, data: bytes, offset: int) -> None:
        if threading.current_thread().name != SPARE_THREAD:
            is_entered.set()
            assert is_released.wait(WAIT_S)
        write(fd, data, offset)

    journal._preparer.join()
    clock.monotonic = lambda: 100.0
    monkeypatch.setattr(raft_journal, "time", clock)
    monkeypatch.setattr(raft_journal, "write_all", hang)
    assert journal.disk_wait_s == 0
    if is_idle:
        journal.probe()
    else:
        journal.append(b"x", 1, 1)
        journal.flush()
    assert is_entered.wait(WAIT_S)
    clock.monotonic = lambda: 130.0
    wait_s = journal.disk_wait_s
    is_released.set()
    journal.close()
    assert (wait_s, journal.disk_wait_s, loop.failures) == (30, 0, [])


def test_new_segment_on_a_slow_disk_is_no_hang(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each sync takes 5 seconds, and one job of the writer thread needs many."""
    waits_s, start = [], threading.Thread.start

    def start_except_spare(thread: threading.Thread) -> None:
        if thread.name == SPARE_THREAD:
            raise RuntimeError("the writer thread preallocates the segment itself")
        start(thread)

    def sync(_fd: int) -> None:
        waits_s.append(None)
        waits_s[-1] = opened.disk_wait_s

    monkeypatch.setattr(raft_journal, "_FILL_SIZE", 1024)
    monkeypatch.setattr(threading.Thread, "start", start_except_spare)
    opened = Journal(tmp_path / "log", name="m1", segment_size=SEGMENT)
    monkeypatch.setattr(raft_journal, "time", Mock(wraps=time, monotonic=lambda: 5.0 * len(waits_s)))
    monkeypatch.setattr(raft_journal.os, "fdatasync", sync)
    fill_segment(opened, Loop(opened))
    opened.close()
    assert len(waits_s) > 16 + SEGMENT // 1024
    assert max(waits_s) <= 10
