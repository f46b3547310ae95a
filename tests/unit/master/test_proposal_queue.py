"""Each mutation is answered directly from the log's callback, with its result or error, and every wait is bounded."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, cast

import pytest

from dfs.errors import (
    DeadlineExceeded,
    DfsError,
    InternalError,
    InvalidName,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    TailOpen,
)
from dfs.master import proposals
from dfs.master.files.tails import TailCoordinator
from dfs.master.leadership import PROPOSE_TIMEOUT_S, Leadership
from dfs.master.meter import MasterMeter
from dfs.master.proposals import ProposalQueue
from dfs.master.raft_state import MasterState
from dfs.net.aio.server import DirectFuture
from dfs.net.messages import Done, ErrorReply, Message, Mutation, Touch
from dfs.net.parts import CallId
from dfs.net.security.caller import NODE
from dfs.raft.replicated_log import Waiter
from dfs.rules.ids import new_session_id
from dfs.runtime.clock import Deadline

WAIT_S = 30.0


class FakeLeadership:
    """A fake log in which the test decides the outcome of each command."""

    def __init__(self) -> None:
        self.submitted: list[tuple[Message, Waiter]] = []
        self.refuses: DfsError | None = None

    def submit(self, command: Message, waiter: Waiter) -> None:
        if self.refuses is not None:
            raise self.refuses
        self.submitted.append((command, waiter))

    def end(self, result: object, error: DfsError | None = None) -> None:
        self.submitted.pop(0)[1].on_complete(result, error)

    def failure(self, error: DfsError) -> DfsError:
        return NotLeader("ask m2") if isinstance(error, NotLeader) else error

    no_reply = staticmethod(Leadership.no_reply)


class FakeTails:
    """A fake tail coordinator that finishes sealing when the test sets `sealed`."""

    def __init__(self) -> None:
        self.sealed = asyncio.Event()
        self.asked: list[Mutation] = []

    async def propose_sealed(self, command: Mutation, deadline: Deadline, *_: object) -> Message:
        self.asked.append(command)
        await self.sealed.wait()
        deadline.check("sealing")
        return Done()


class Changes:
    """A `ProposalQueue` with fake dependencies."""

    def __init__(self) -> None:
        self.leadership, self.tails, self.meter = FakeLeadership(), FakeTails(), MasterMeter()
        self.queue = ProposalQueue(
            cast(Leadership, self.leadership), cast(TailCoordinator, self.tails), MasterState(), self.meter
        )
        self._session = new_session_id()
        self._sequence = 0

    def ask(self, path: str = "/a", *, seconds: float = WAIT_S, sequence: int = 0) -> DirectFuture:
        self._sequence = sequence or self._sequence + 1
        call = CallId(self._session, self._sequence, self._sequence)
        return self.queue.wait(Touch(call, path), Deadline.after(seconds), NODE)


def run(test: Callable[[Changes], Any]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(WAIT_S):
            await test(Changes())

    asyncio.run(bounded())


def test_mutation_is_answered_from_the_log_callback() -> None:
    async def test(changes: Changes) -> None:
        first, second = changes.ask("/a"), changes.ask("/b")
        assert not first.is_done
        assert changes.meter.in_progress == {"Touch": 2}
        changes.leadership.end(Done())
        changes.leadership.end(ErrorReply.of(NotFound("no such thing")))
        assert (first.result(), second.result()) == (Done(), ErrorReply.of(NotFound("no such thing")))
        assert changes.meter.in_progress == {"Touch": 0}
        assert changes.meter.errors.values() == {"not_found": 1}

    run(test)


@pytest.mark.parametrize(
    ("error", "expected"),
    [(NotLeader("m1 does not lead"), "ask m2"), (OutcomeUnknown("leadership was lost"), "leadership was lost")],
)
def test_log_errors_are_passed_to_the_client(error: DfsError, expected: str) -> None:
    async def test(changes: Changes) -> None:
        refused_later = changes.ask()
        changes.leadership.end(None, error)
        with pytest.raises(type(error), match=expected):
            refused_later.result()
        changes.leadership.refuses = error
        refused_at_once = changes.ask()
        with pytest.raises(type(error)):
            refused_at_once.result()
        assert changes.meter.in_progress == {"Touch": 0}

    run(test)


def test_a_bad_path_is_not_logged_unless_the_call_makes_a_session() -> None:
    async def test(changes: Changes) -> None:
        first = changes.ask("no/root", sequence=1)
        assert not first.is_done
        second = changes.ask("no/root", sequence=2)
        with pytest.raises(InvalidName):
            second.result()
        assert len(changes.leadership.submitted) == 1

    run(test)


def test_mutation_uses_the_client_deadline_and_is_not_submitted_after_it() -> None:
    async def test(changes: Changes) -> None:
        asked = ((1.0, 1.0), (600.0, PROPOSE_TIMEOUT_S))
        begun_s = time.monotonic()
        for seconds, _ in asked:
            changes.ask(seconds=seconds)
        ended_s = time.monotonic()
        for (_, waiter), (_, wait_s) in zip(changes.leadership.submitted, asked, strict=True):
            assert begun_s + wait_s <= waiter.deadline_s <= ended_s + wait_s
        late = changes.ask(seconds=-1.0)
        with pytest.raises(DeadlineExceeded):
            late.result()
        assert len(changes.leadership.submitted) == 2

    run(test)


def test_mutation_blocked_by_open_tails_waits_without_blocking_others() -> None:
    async def test(changes: Changes) -> None:
        waiting, other = changes.ask("/tail"), changes.ask("/b")
        changes.leadership.end(ErrorReply.of(TailOpen("records are being appended")))
        changes.leadership.end(Done())
        assert other.is_done
        await asyncio.sleep(0)
        assert not waiting.is_done
        assert [command.path for command in changes.tails.asked if isinstance(command, Touch)] == ["/tail"]
        changes.tails.sealed.set()
        assert await waiting == Done()

    run(test)


def test_sealing_times_out_after_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals, "SEAL_GRACE_S", 0.0)

    async def test(changes: Changes) -> None:
        waiting = changes.ask("/tail", seconds=0.5)
        changes.leadership.end(ErrorReply.of(TailOpen("records are being appended")))
        with pytest.raises(DeadlineExceeded, match="sealing open tails"):
            await waiting
        assert changes.meter.in_progress == {"Touch": 0}

    run(test)


def test_non_message_result_is_an_internal_error() -> None:
    async def test(changes: Changes) -> None:
        answer = changes.ask()
        changes.leadership.end("nonsense")
        with pytest.raises(InternalError, match="answered Touch with str"):
            answer.result()

    run(test)
