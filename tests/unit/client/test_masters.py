"""Tests of call IDs, retries and session renewal."""

import threading
from collections.abc import Callable
from unittest.mock import MagicMock

import pytest

from dfs.client.rpc.connections import ChannelPool
from dfs.client.rpc.link import Link
from dfs.client.rpc.masters import Calls, ClientSession, Masters, _CallAttempts, _InFlight
from dfs.errors import (
    ERRORS,
    AlreadyExists,
    DeadlineExceeded,
    DfsError,
    NoQuorum,
    NotLeader,
    Overloaded,
    Retry,
    SessionExpired,
)
from dfs.net.messages import OUTSTANDING_CALLS_MAX, Done, ErrorReply, MakeDirectory, Message, Mutation, Stat
from dfs.net.parts import CallId
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import new_session_id
from dfs.runtime.clock import Deadline

EXPIRED = ErrorReply.of(SessionExpired("gone"))


class ScriptedMasters:
    """A fake `Masters` that calls `answer` with each call ID."""

    def __init__(self, answer: Callable[[CallId], tuple[Message, bool]]) -> None:
        self.answer = answer
        self.seen: list[CallId] = []

    def call_reporting_resends(self, message: Mutation, deadline: Deadline) -> tuple[Message, bool]:
        self.seen.append(message.call)
        return self.answer(message.call)


def calls_to(masters: ScriptedMasters) -> Calls:
    return Calls(masters)  # type: ignore[arg-type]


def make(calls: Calls, path: str = "/x") -> Message:
    return calls.call(lambda call: MakeDirectory(call, path), Done, Deadline.after(60))


@pytest.mark.parametrize("cls", ERRORS.values(), ids=lambda cls: cls.__name__)
def test_only_non_retryable_errors_are_final(monkeypatch: pytest.MonkeyPatch, cls: type[DfsError]) -> None:
    masters = Masters("test", ("a:1", "b:1"), MagicMock(ChannelPool, proxy=""))
    answer = ErrorReply.of(cls("x"))
    monkeypatch.setattr(masters, "_attempt", lambda *_: answer)
    final = masters._ask_round(Stat("/"), Deadline.after(60), _CallAttempts(), is_patient=True)
    is_final = cls.retry is Retry.NEVER and cls is not DeadlineExceeded  # DeadlineExceeded ends only the attempt
    assert final is (answer if is_final else None)


def mock_pool() -> MagicMock:
    pool = MagicMock(ChannelPool, link=Link(), proxy="")
    pool.take.return_value.peer_level = LEVEL
    return pool


def test_connection_to_a_removed_master_is_not_pooled_for_another_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another thread has learned of the removal while a request to that master was in flight."""
    pool, channel, deadline = mock_pool(), MagicMock(peer_level=LEVEL), Deadline.after(60)
    masters = Masters("test", ("a:1", "b:1"), pool)
    replies = iter([ErrorReply.of(NotLeader("removed")), Done()])
    monkeypatch.setattr(masters, "_ask_leader", lambda *_: _InFlight("removed:1", channel, 1, deadline, deadline))
    monkeypatch.setattr(masters, "_exchange", lambda *_: next(replies))
    masters.call(Stat("/"), Done, deadline)
    assert [it.args for it in pool.lent.call_args_list] == [("removed:1", channel), ("a:1", pool.take.return_value)]


@pytest.mark.parametrize("last", [DeadlineExceeded("no reply"), ErrorReply.of(DeadlineExceeded("too late"))])
@pytest.mark.parametrize(
    ("request_", "reply", "error"),
    [
        (MakeDirectory(CallId(new_session_id(), 1, 1), "/x"), ErrorReply.of(NotLeader("none")), NoQuorum),
        (Stat("/"), ErrorReply.of(NotLeader("none")), NoQuorum),
        (Stat("/"), ErrorReply.of(Overloaded("waiting")), Overloaded),
        (Stat("/"), Overloaded("too many connections"), Overloaded),
    ],
)
def test_an_attempt_that_the_deadline_cuts_short_keeps_the_known_cause(monkeypatch, request_, reply, error, last):
    masters, replies = Masters("test", ("a:1",), mock_pool()), [last, reply]
    masters._pool.lent.return_value.__exit__.return_value = False

    def exchange(*_):
        if isinstance(result := replies.pop(), DfsError):
            raise result
        return result

    monkeypatch.setattr(masters, "_exchange", exchange)
    monkeypatch.setattr(Deadline, "has_passed", property(lambda _: not replies))
    monkeypatch.setattr("dfs.client.rpc.masters.SHORT_ATTEMPT_S", 600)
    with pytest.raises(error):
        masters.call(request_, Done, Deadline.after(60))


def test_sequences_grow_by_one_and_first_unacked_follows() -> None:
    masters = ScriptedMasters(lambda _: (Done(), False))
    calls = calls_to(masters)
    for _ in range(3):
        make(calls)
    assert [(call.sequence, call.first_unacked) for call in masters.seen] == [(1, 1), (2, 2), (3, 3)]
    assert len({call.session for call in masters.seen}) == 1


def test_an_error_is_a_result_and_finishes_its_call() -> None:
    masters = ScriptedMasters(lambda _: (ErrorReply.of(AlreadyExists("x")), False))
    calls = calls_to(masters)
    for _ in range(2):
        with pytest.raises(AlreadyExists):
            make(calls)
    assert masters.seen[1].first_unacked == 2


def test_first_unacked_waits_for_the_slowest_call() -> None:
    released, is_waiting = threading.Event(), threading.Event()

    def answer(call: CallId) -> tuple[Message, bool]:
        if call.sequence == 2:
            is_waiting.set()
            assert released.wait(60)
        return Done(), False

    masters = ScriptedMasters(answer)
    calls = calls_to(masters)
    make(calls)
    slow = threading.Thread(target=make, args=(calls,))
    slow.start()
    assert is_waiting.wait(60)
    make(calls)
    make(calls)
    assert [call.first_unacked for call in masters.seen] == [1, 2, 2, 2]
    released.set()
    slow.join()
    make(calls)
    assert masters.seen[-1].first_unacked == 5


def test_no_call_overtakes_the_one_that_opens_the_session() -> None:
    released, is_waiting = threading.Event(), threading.Event()

    def answer(call: CallId) -> tuple[Message, bool]:
        if call.sequence == 1:
            is_waiting.set()
            assert released.wait(60)
        return Done(), False

    masters = ScriptedMasters(answer)
    calls = calls_to(masters)
    threads = [threading.Thread(target=make, args=(calls,)) for _ in range(5)]
    for thread in threads:
        thread.start()
    assert is_waiting.wait(60)
    with pytest.raises(DeadlineExceeded):
        calls.call(lambda call: MakeDirectory(call, "/y"), Done, Deadline.after(0.05))
    assert [call.sequence for call in masters.seen] == [1]
    released.set()
    for thread in threads:
        thread.join()
    assert sorted(call.sequence for call in masters.seen) == [1, 2, 3, 4, 5]


def test_an_expired_session_is_renewed_once_for_a_fresh_call() -> None:
    masters = ScriptedMasters(lambda _: (Done(), False))
    calls = calls_to(masters)
    make(calls)
    old = masters.seen[0].session
    masters.answer = lambda call: (EXPIRED, False) if call.session == old else (Done(), False)
    make(calls)
    assert [call.sequence for call in masters.seen] == [1, 2, 1]
    assert masters.seen[2].session != old


def test_second_session_expiry_is_an_error() -> None:
    masters = ScriptedMasters(lambda _: (EXPIRED, False))
    with pytest.raises(SessionExpired):
        make(calls_to(masters))
    assert len(masters.seen) == 2


def test_resent_call_is_not_retried_in_new_session() -> None:
    masters = ScriptedMasters(lambda _: (EXPIRED, True))
    with pytest.raises(DeadlineExceeded, match="may or may not have been applied") as caught:
        make(calls_to(masters))
    assert caught.value.details["may_have_happened"] == "yes"
    assert len(masters.seen) == 1


def test_first_unacked_passes_abandoned_call() -> None:
    def give_up(call: CallId) -> tuple[Message, bool]:
        raise DeadlineExceeded("gave up")

    masters = ScriptedMasters(lambda _: (Done(), False))
    calls = calls_to(masters)
    make(calls)
    masters.answer = give_up
    with pytest.raises(DeadlineExceeded):
        make(calls)
    masters.answer = lambda _: (Done(), False)
    make(calls)
    assert masters.seen[-1] == CallId(masters.seen[0].session, 3, 3)


def test_outstanding_calls_are_limited() -> None:
    session = ClientSession(new_session_id())
    session.begin()
    session.unfinished.clear()
    session.is_open = True
    slowest = session.begin()
    while session.may_begin():
        call = session.begin()
        session.unfinished.discard(call.sequence)
        assert call.sequence - call.first_unacked < OUTSTANDING_CALLS_MAX
    assert call.first_unacked == slowest.sequence
    session.unfinished.discard(slowest.sequence)
    assert session.may_begin()
