"""Each read is answered from the state at the time leadership is confirmed, and every wait is bounded."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, cast

import pytest

from dfs.errors import DeadlineExceeded, DfsError, InvalidArgument, NotFound, NotLeader, Overloaded
from dfs.master.leadership import BARRIER_TIMEOUT_S, Leadership
from dfs.master.meter import MasterMeter
from dfs.master.proposals import ReadIndexQueue
from dfs.net.aio.server import DirectFuture
from dfs.net.messages import Done, ErrorReply, Message, Stat, encode
from dfs.net.security.caller import NODE
from dfs.raft.replicated_log import Waiter
from dfs.runtime.clock import Deadline

WAIT_S = 30.0


class FakeLeadership:
    """A fake leadership whose ReadIndex confirmations the test completes."""

    def __init__(self) -> None:
        self.waiting: list[Waiter] = []
        self.age_s = 60.0
        self.is_full = False

    def read_index(self, waiter: Waiter) -> None:
        if self.is_full:
            raise Overloaded("too many reads wait")
        self.waiting.append(waiter)

    def end(self, error: DfsError | None = None) -> None:
        """Complete the confirmation for all waiting reads."""
        waiting, self.waiting = self.waiting, []
        for waiter in waiting:
            waiter.on_complete(None, error)

    def failure(self, error: DfsError) -> DfsError:
        return NotLeader("ask m2") if isinstance(error, NotLeader) else error

    def is_within(self, age_s: float) -> bool:
        return self.age_s <= age_s


class Reads:
    """A `ReadIndexQueue` over a fake state that records its version at each read."""

    def __init__(self) -> None:
        self.leadership = FakeLeadership()
        self.meter = MasterMeter()
        self.queue = ReadIndexQueue(cast(Leadership, self.leadership), self.meter, lambda message, _: message)
        self.changes = 0
        self.seen: list[tuple[str, int]] = []

    def ask(self, path: str, *, stale_ms: int = 0, seconds: float = WAIT_S) -> DirectFuture:
        return self.queue.wait(Stat(path, stale_ms), self._read, Deadline.after(seconds), NODE)

    def ask_fast_path(self, header: bytes, wait_s: float = WAIT_S) -> list[Message] | None:
        """Send a read on the fast path; return the list that will hold the reply, or None if the path declines it."""
        answers: list[Message] = []
        way = self.queue.fast_path(Stat, self._read, lambda message: not message.stale_ms)
        return answers if way(header, wait_s, answers.append, NODE) else None

    def _read(self, message: Stat) -> Message:
        if message.path == "/gone":
            raise NotFound("it is gone")
        if message.path == "/bug":
            raise ZeroDivisionError
        self.seen.append((message.path, self.changes))
        return Done()


def run(test: Callable[[Reads], Any]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(WAIT_S):
            await test(Reads())

    asyncio.run(bounded())


def test_read_uses_the_state_at_the_time_of_confirmation() -> None:
    async def test(reads: Reads) -> None:
        answers = [reads.ask("/a"), reads.ask("/b")]
        reads.changes = 1
        assert not any(answer.is_done for answer in answers)
        reads.leadership.end()
        assert [answer.result() for answer in answers] == [Done(), Done()]
        assert reads.seen == [("/a", 1), ("/b", 1)]
        assert reads.meter.in_progress == {"Stat": 0}

    run(test)


def test_failed_confirmation_redirects_waiting_reads_and_next_read_retries() -> None:
    async def test(reads: Reads) -> None:
        waiting = [reads.ask("/a"), reads.ask("/b")]
        reads.leadership.end(NotLeader("m1 does not lead"))
        for answer in waiting:
            with pytest.raises(NotLeader, match="ask m2"):
                await answer
        after = reads.ask("/c")
        reads.leadership.end()
        assert await after == Done()
        assert reads.seen == [("/c", 0)]
        assert reads.meter.errors.values() == {"not_leader": 2}

    run(test)


def test_failing_read_or_callback_does_not_block_other_reads() -> None:
    def take_badly(_answer: DirectFuture) -> None:
        raise ZeroDivisionError

    async def test(reads: Reads) -> None:
        gone, bug, taken_badly, good = (reads.ask(path) for path in ("/gone", "/bug", "/a", "/b"))
        taken_badly.then(take_badly)
        reads.leadership.end()
        assert await good == Done()
        with pytest.raises(NotFound):
            await gone
        with pytest.raises(ZeroDivisionError):
            await bug
        assert reads.meter.in_progress == {"Stat": 0}

    run(test)


def test_read_uses_the_client_deadline_up_to_a_limit() -> None:
    async def test(reads: Reads) -> None:
        asked = ((1.0, 1.0), (3.0, 3.0), (600.0, BARRIER_TIMEOUT_S))
        begun_s = time.monotonic()
        for seconds, _ in asked:
            reads.ask("/a", seconds=seconds)
        ended_s = time.monotonic()
        for waiter, (_, wait_s) in zip(reads.leadership.waiting, asked, strict=True):
            assert begun_s + wait_s <= waiter.deadline_s <= ended_s + wait_s
        late = reads.ask("/b", seconds=-1.0)
        with pytest.raises(DeadlineExceeded):
            late.result()

    run(test)


def test_stale_read_needs_no_confirmation_if_the_state_is_fresh_enough() -> None:
    async def test(reads: Reads) -> None:
        old = reads.ask("/a", stale_ms=60_000)
        assert old.is_done
        assert old.result() == Done()
        younger = reads.ask("/b", stale_ms=59_000)
        assert not younger.is_done
        reads.leadership.end()
        assert await younger == Done()
        with pytest.raises(InvalidArgument, match="must not be negative"):
            reads.ask("/c", stale_ms=-1).result()

    run(test)


def test_read_rejected_by_the_log_fails_immediately() -> None:
    async def test(reads: Reads) -> None:
        reads.leadership.is_full = True
        with pytest.raises(Overloaded, match="too many reads"):
            reads.ask("/c").result()
        assert reads.meter.errors.values() == {"overloaded": 1}

    run(test)


def test_fast_path_gives_the_same_replies_and_metrics() -> None:
    async def test(reads: Reads) -> None:
        good, gone, bug = (reads.ask_fast_path(encode(Stat(path))) for path in ("/a", "/gone", "/bug"))
        reads.changes = 1
        assert (good, gone, bug) == ([], [], [])
        reads.leadership.end()
        assert good == [Done()]
        assert reads.seen == [("/a", 1)]
        codes = [reply.code for answers in (gone, bug) for reply in answers or () if isinstance(reply, ErrorReply)]
        assert codes == ["not_found", "internal"]
        late = reads.ask_fast_path(encode(Stat("/b")))
        reads.leadership.end(NotLeader("m1 does not lead"))
        reads.leadership.is_full = True
        refused = reads.ask_fast_path(encode(Stat("/b")))
        codes = [reply.code for answers in (late, refused) for reply in answers or () if isinstance(reply, ErrorReply)]
        assert codes == ["not_leader", "overloaded"]
        assert reads.meter.in_progress == {"Stat": 0}
        assert reads.meter.errors.values() == {"not_found": 1, "internal": 1, "not_leader": 1, "overloaded": 1}

    run(test)


def test_stale_or_malformed_reads_take_the_slow_path() -> None:
    async def test(reads: Reads) -> None:
        for header in (encode(Stat("/a", 100)), encode(Stat("/a", -1)), b"", b"\x91\x01", b"\x91\xa2\xff\xff"):
            assert reads.ask_fast_path(header) is None
        assert reads.ask_fast_path(encode(Stat("/a")), 600.0) == []
        (waiter,) = reads.leadership.waiting
        assert waiter.deadline_s <= time.monotonic() + BARRIER_TIMEOUT_S
        reads.leadership.end()

    run(test)
