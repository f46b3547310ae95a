"""Tests of upload keepalives and of abandoning an upload."""

import threading
from typing import cast

import pytest

from dfs.client.plan import ServerHealth
from dfs.client.rpc.masters import Masters
from dfs.client.write import allocation
from dfs.client.write.allocation import KEEPALIVE_FRACTION, KEPT_SIZE, Allocator, ChunkReserve
from dfs.errors import Conflict, NoQuorum
from dfs.net.messages import AbandonWrites, Allocate, AllocateReply, Done, KeepWrites, Message
from dfs.net.parts import AllocatedChunk, ServerInfo
from dfs.rules.ids import ChunkHandle, ServerId, new_chunk_handle
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import WAIT_S, wait_until

SERVER = ServerInfo(ServerId(b"s" * 16), "c1", "10.0.0.1:7421", "r", True)


class RecordingMasters:
    """A fake `Masters` that allocates chunks and records keepalive and abandon requests."""

    def __init__(self, keep_within_s: float) -> None:
        self.heard: list[Message] = []
        self.answers: list[Exception] = []  # errors for the next requests
        self._keep_within_s = keep_within_s

    def call(self, message: Message, _reply: type[Message], _deadline: Deadline, **_: bool) -> Message:
        self.heard.append(message)
        if not isinstance(message, Allocate):
            if self.answers:
                raise self.answers.pop(0)
            return Done()
        chunks = tuple(AllocatedChunk(new_chunk_handle(), b"token", (0,)) for _ in range(message.count))
        within_s = cast(int, self._keep_within_s)  # a fraction, to keep the test fast
        return AllocateReply(chunks, (SERVER,), 1 << 26, 1, 86_400, 3600, within_s)

    def said(self, kind: type[Message]) -> list[Message]:
        return [message for message in self.heard if isinstance(message, kind)]


def made(masters: RecordingMasters) -> Allocator:
    return Allocator(ChunkReserve(cast(Masters, masters), ServerHealth()), 1, 10.0)


def test_long_upload_sends_keepalives_for_all_its_chunks() -> None:
    masters = RecordingMasters(0.01)
    allocator = made(masters)
    first = allocator.take().handle
    allocator.keep(KEPT_SIZE)
    allocator.take()
    wait_until(lambda: len(masters.said(KeepWrites)) > 2, WAIT_S, "the writes are renewed repeatedly")
    allocator.end(is_abandoned=False)
    assert set(masters.said(KeepWrites)) == {KeepWrites(first)}
    assert not masters.said(AbandonWrites)
    asked = masters.said(Allocate)
    assert [cast(Allocate, request).first for request in asked] == [ChunkHandle(b""), first]
    assert all(cast(Allocate, request).is_kept for request in asked)


def test_failed_upload_is_abandoned_once_even_without_reply() -> None:
    masters = RecordingMasters(1000)
    allocator = made(masters)
    first = allocator.take().handle
    allocator.keep(KEPT_SIZE)
    masters.answers = [NoQuorum("nobody leads")]
    allocator.end(is_abandoned=True)
    assert masters.heard[1:] == [AbandonWrites(first)]


@pytest.mark.parametrize(
    ("length", "keep_within_s"), [(KEPT_SIZE - 1, 1000), (KEPT_SIZE, 0)], ids=["small", "never abandoned"]
)
def test_other_uploads_send_no_keepalives(length: int, keep_within_s: float) -> None:
    masters, before = RecordingMasters(keep_within_s), threading.active_count()
    allocator = made(masters)
    allocator.take()
    allocator.keep(length)
    assert threading.active_count() <= before
    allocator.end(is_abandoned=True)
    assert len(masters.heard) == 1


def test_expired_upload_stores_nothing_more() -> None:
    masters = RecordingMasters(0.01)
    allocator = made(masters)
    allocator.take()
    masters.answers = [NoQuorum("for a moment"), Conflict("given up", given_up="yes")]
    allocator.keep(KEPT_SIZE)
    wait_until(lambda: not masters.answers, WAIT_S, "all answers are used")
    wait_until(lambda: allocator.lost is not None, WAIT_S, "the loss is noticed")
    for action in (allocator.take, allocator.check_commit_time):
        with pytest.raises(Conflict, match="given up"):
            action()
    allocator.end(is_abandoned=True)


def test_deferred_commits_share_keepalive_thread_and_send_no_abandon() -> None:
    masters, before = RecordingMasters(0.01), threading.active_count()
    reserve = ChunkReserve(cast(Masters, masters), ServerHealth())
    puts = [Allocator(reserve, 1, 10.0) for _ in range(9)]
    words = {KeepWrites(put.take().handle) for put in puts}
    for put in puts:
        put.keep(1, waits=True)
    assert threading.active_count() <= before + 1
    wait_until(lambda: set(masters.said(KeepWrites)) == words, WAIT_S, "all writers are renewed")
    for put in puts:
        put.end(is_abandoned=True)
    wait_until(lambda: threading.active_count() <= before, WAIT_S, "the thread has exited")
    assert not masters.said(AbandonWrites)


def test_lost_keepalives_are_tolerated() -> None:
    assert 3 * KEEPALIVE_FRACTION < 1
    assert allocation.KEPT_SIZE <= 1 << 26
