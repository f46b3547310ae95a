"""Find the leading master and call it, through deaths, pauses and elections; apply each change exactly once.

Each attempt has a short time of its own, so that a paused or cut-off master does not eat the time of the call. While
one says nothing the others are asked who leads: the call goes to a new leader at once, and a slow one is not troubled
twice. What follows a failure is decided by the error's `retry` alone.

A change gets a name, (session, sequence), and is resent under that name until its outcome is known. The masters keep
results until `first_unacked` passes them. A call that was given up counts as finished: a late copy of it is refused by
the masters then, and can do no harm.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from dfs.client.plan import MASTERS_MAX, MasterRound, attempt_timeout_s, backoff_s
from dfs.client.rpc.connections import ChannelPool, ForkGuard, exchange, next_request_id, receive_answer, send_call
from dfs.clock import Deadline, boot_s, draw
from dfs.config import way_to_start
from dfs.errors import (
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    InvalidArgument,
    NoQuorum,
    NotLeader,
    Retry,
    SessionExpired,
)
from dfs.ids import SessionId, new_session_id
from dfs.log import get_logger
from dfs.net import messages as m
from dfs.net.blocking import Channel, expect
from dfs.net.parts import CallId

ATTEMPT_TIMEOUT_S = 2.0  # of the first attempt at a master; it doubles for one that was silent
OPINION_SHARE = 4  # after this part of an attempt's time without a word the other masters are asked, and then again
OPINION_TIMEOUT_S = 0.25  # for one of them to say whether it leads
CONNECT_TIMEOUT_S = 1.0  # of the first attempt, for a greeting; it doubles likewise
RESEND_WITHIN_S = 600.0  # an unanswered change is not sent again after that: far below any session_expiry
SILENT_S = 2.0  # a master that was silent is left out for so long, unless all are
UNREACHABLE_GRACE_S = 5.0  # masters that all refuse connections may be restarting: ask again for so long
BRIEF_MAX = 80  # characters about one master in an error: three of them fit on one line
NO_LEADER = "has no leader"  # what a master without a quorum is quoted with
RESOLVED_HINT_KEY = "leader"  # detail of a NotLeader error: the leader's client address

log = get_logger(__name__)
T = TypeVar("T", bound=m.Message)
Send = Callable[[m.Message, Deadline], tuple[m.Message, bool]]  # as `Masters.call_reporting_resends`


class _Asked(NamedTuple):
    """A call that was sent to the leader. It is waited for until `attempt`, and by nobody else until `patience`."""

    address: str
    channel: Channel
    request_id: int
    attempt: Deadline
    patience: Deadline


class _CallAttempts:
    """What happened in one call so far: the judge between errors at its end."""

    def __init__(self, asked: _Asked | None = None) -> None:
        self.asked = asked  # the first attempt, until it is taken over
        self.started_s = time.monotonic()
        self.started_boot_s = boot_s()  # sleep of this computer counts
        self.is_uncertain = False  # an attempt was sent and got no clear answer: it may have an effect
        self.pressing: DfsError | None = None  # what the leader keeps saying ("later"), if that was the last word
        self.repetitions = 0
        self.answered: set[str] = set()
        self.silences: dict[str, int] = {}
        self.last_words: dict[str, str] = {}  # by address: its last answer or failure, in short
        self.refusals: dict[str, DfsError] = {}  # by address: why it will never talk to us

    @property
    def words(self) -> str:
        """The last word of each master, for an error."""
        return "; ".join(f"{address}: {text}" for address, text in self.last_words.items())

    @property
    def leaderless(self) -> bool:
        """Whether a master answered, and the last word of each that did was that nobody leads."""
        words = [self.last_words.get(address) for address in self.answered]
        return bool(words) and all(word == NO_LEADER for word in words)


class Masters:
    """The masters of one cluster as a client meets them. Thread-safe."""

    def __init__(
        self,
        cluster: str,
        addresses: tuple[str, ...],
        pool: ChannelPool,
        *,
        attempt_timeout_s: float = ATTEMPT_TIMEOUT_S,
        unreachable_grace_s: float = UNREACHABLE_GRACE_S,
    ) -> None:
        self._cluster = cluster
        self._configured = addresses
        self._pool = pool
        self._attempt_timeout_s = attempt_timeout_s
        self._unreachable_grace_s = unreachable_grace_s
        self._owner = ForkGuard()  # asked before any lock: a fork leaves those held that other threads have
        self._lock = threading.Lock()
        self._known = tuple(dict.fromkeys(addresses))  # exchanged as a whole
        self._leader: str | None = None
        self._turn = 0  # whom `call_any` asks first
        self._silent_until_s: dict[str, float] = {}
        self._asking = threading.Lock()  # held by the one thread that asks who leads

    @property
    def addresses(self) -> tuple[str, ...]:
        """All masters known by now, the configured ones first."""
        return self._known

    def ask(self, address: str, message: m.Message, reply: type[T], deadline: Deadline) -> T:
        """Return what the master at `address` itself answers, whoever leads."""
        self._owner.check()
        with self._pool.channel(address, deadline) as channel:
            answer = exchange(channel, message, deadline)
        return expect(answer, reply)

    def call(self, message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True) -> T:
        """Return the leader's reply. `is_patient` false: hand out errors that say "ask the same again later".

        Raises the leader's error; `ConnectionFailed` when no master can be reached; `NoQuorum` when none leads until
        the deadline; `DeadlineExceeded` when that has passed already. It or `NoQuorum` has the detail
        `may_have_happened` when a mutation has no known outcome.
        """
        try:
            return expect(self.call_reporting_resends(message, deadline, is_patient=is_patient)[0], reply)
        except DfsError as error:
            raise _about(error, message) from None

    def call_any(self, message: m.Message, reply: type[T], deadline: Deadline) -> T:
        """Return what any master says that may answer (a read that allows an age); the last resort is the leader.

        Each call begins with another master, so that the reads of a client are spread over all.
        """
        self._owner.check()
        with self._lock:
            self._turn += 1
            cut = self._turn % len(self._known)
            order = self._known[cut:] + self._known[:cut]
        silent = self._silent()
        for address in order:
            if address in silent:
                continue
            if deadline.has_passed:
                break
            try:
                return self.ask(address, message, reply, deadline.no_later_than(self._attempt_timeout_s))
            except (DeadlineExceeded, ConnectionFailed):
                with self._lock:
                    self._silent_until_s[address] = time.monotonic() + SILENT_S
                if deadline.has_passed:
                    raise
            except DfsError as error:
                if error.retry is Retry.NEVER:
                    raise _about(error, message) from None
        return self.call(message, reply, deadline)

    def call_reporting_resends(
        self, message: m.Message, deadline: Deadline, *, is_patient: bool = True
    ) -> tuple[m.Message, bool]:
        """Return (the final reply, maybe an `ErrorReply`; whether an earlier attempt may have had an effect too)."""
        self._owner.check()
        asked = self._ask_leader(message, deadline)
        if isinstance(asked, m.Message):
            return asked, False
        story = _CallAttempts(asked)
        while True:
            final = self._ask_round(message, deadline, story, is_patient=is_patient)
            if final is not None:
                return final, story.is_uncertain
            story.repetitions += 1
            self._check_worth_repeating(message, deadline, story)
            time.sleep(min(backoff_s(story.repetitions, draw()), deadline.remaining_s()))

    def _ask_leader(self, message: m.Message, deadline: Deadline) -> m.Message | _Asked | None:
        """Go the short way of nearly all calls: ask the leader over an idle connection, and return its answer.

        All else is left to those who repeat calls: they go on with what was sent, or begin anew (None).
        """
        address = self._leader
        if address is None or address in self._silent_until_s or (channel := self._pool.take_idle(address)) is None:
            return None
        attempt, patience_s = deadline.no_later_than(self._attempt_timeout_s), self._attempt_timeout_s / OPINION_SHARE
        patience, request_id = attempt.no_later_than(patience_s), next_request_id()
        try:
            answer = channel.ask(message, m.Message, attempt, wait_s=patience_s, request_id=request_id)
        except DfsError:  # it was not sent to its end, so nothing has happened
            channel.close()
            return None
        except BaseException:
            channel.close()
            raise
        if answer is None:
            return _Asked(address, channel, request_id, attempt, patience)
        self._pool.give(address, channel)
        return answer

    # --- one round --------------------------------------------------------------------------------------

    def _ask_round(
        self, message: m.Message, deadline: Deadline, story: _CallAttempts, *, is_patient: bool
    ) -> m.Message | None:
        """Ask each master at most once; return the final reply, `None` when there is none yet."""
        if story.asked is not None:
            order = MasterRound(self._known, story.asked.address, ())
        else:
            order = MasterRound(self._known, self._leader, self._silent() if self._silent_until_s else ())
        while (address := order.next()) is not None and (story.asked is not None or not deadline.has_passed):
            is_old = boot_s() - story.started_boot_s > RESEND_WITHIN_S  # sent again, it might happen twice
            if is_old and story.is_uncertain and isinstance(message, m.Mutation):
                raise self._unknown_outcome(message, story)
            answer = self._attempt(address, message, deadline, story)
            if not isinstance(answer, m.ErrorReply):
                if answer is not None:
                    self._note_leader(address)
                    return answer
                if (leader := self._leader) is not None:  # it was found while this one said nothing
                    order.hint(leader)
                continue
            error = answer.error()
            story.answered.add(address)
            story.last_words[address] = _brief(error)
            if isinstance(error, DeadlineExceeded):  # its own patience was the attempt's time, not the call's
                story.is_uncertain = True
                self._note_silence(address, story)
                continue
            if error.retry is Retry.NEVER or (error.retry is Retry.SAME and not is_patient):
                return answer
            if error.retry in (Retry.SAME, Retry.UNKNOWN):  # a call id makes the resend of an unknown outcome safe
                self._note_leader(address)
                story.pressing = error
                story.is_uncertain |= error.retry is Retry.UNKNOWN
                return None
            self._follow(error, address, order)
        return None

    def _silent(self) -> list[str]:
        """Return the masters that were silent lately."""
        with self._lock:
            now_s = time.monotonic()
            return [address for address, until_s in self._silent_until_s.items() if until_s > now_s]

    def _attempt(self, address: str, message: m.Message, deadline: Deadline, story: _CallAttempts) -> m.Message | None:
        """Return the answer of one master, `None` when it gave none; the story tells why."""
        silences, started_s = story.silences.get(address, 0), time.monotonic()
        attempt = Deadline(min(deadline.at_s, started_s + attempt_timeout_s(self._attempt_timeout_s, silences)))
        story.pressing = None
        asked, story.asked = story.asked, None
        is_sent = asked is not None
        try:
            if asked is None:
                greeting_s = attempt_timeout_s(CONNECT_TIMEOUT_S, silences)
                channel = self._pool.take(address, attempt.no_later_than(greeting_s))
                is_sent = True
            else:
                channel, attempt = asked.channel, asked.attempt
            with self._pool.lent(address, channel):
                return self._exchange(address, channel, message, attempt, asked)
        except InvalidArgument:  # the message cannot be written: nothing was sent
            raise
        except DeadlineExceeded as error:
            reason = error.message
            waited_s = time.monotonic() - started_s
            story.last_words[address] = error.details.get("why") or f"no answer within {waited_s:.2g} s"
            self._note_silence(address, story)
        except DfsError as error:
            reason = error.message
            story.last_words[address] = _brief(error)
            if error.retry is Retry.NEVER:  # a wrong secret, a foreign version
                story.refusals[address] = error
            self._forget_leader(address)
        story.is_uncertain |= is_sent
        log.debug("master_attempt_failed", address=address, reason=reason)
        return None

    # --- while nothing is said ---------------------------------------------------------------------------

    def _exchange(
        self, address: str, channel: Channel, message: m.Message, attempt: Deadline, asked: _Asked | None
    ) -> m.Message:
        """Return the answer of a master, which may have been `asked` and waited for already; raise `DeadlineExceeded`
        when it is too late, or another master leads."""
        request_id = send_call(channel, message, attempt) if asked is None else asked.request_id
        patience_s = self._attempt_timeout_s / OPINION_SHARE
        patience = attempt.no_later_than(patience_s) if asked is None else asked.patience
        while not channel.wait_readable(patience):
            attempt.check(f"waiting for master {address}")
            if self._leads_another(address, attempt):
                raise DeadlineExceeded(f"master {address} said nothing, and another one leads")
            patience = attempt.no_later_than(patience_s)
        return receive_answer(channel, message, request_id, attempt)

    def _leads_another(self, silent: str, attempt: Deadline) -> bool:
        """Ask the other masters whether they lead, unless another thread does; note the one that does."""
        if self._asking.acquire(blocking=False):
            try:
                for address in self.addresses:
                    if address == silent or attempt.has_passed or self._leader not in (None, silent):
                        continue
                    asking = attempt.no_later_than(OPINION_TIMEOUT_S)
                    with contextlib.suppress(DfsError):
                        status = self.ask(address, m.GetMasterStatus(), m.GetMasterStatusReply, asking).master
                        if status.role == "leader":
                            self._note_leader(address)
            finally:
                self._asking.release()
        return self._leader not in (None, silent)

    # --- what was learnt ---------------------------------------------------------------------------------

    def _note_leader(self, address: str) -> None:
        if self._leader != address or address in self._silent_until_s:
            with self._lock:
                self._leader = address
                self._silent_until_s.pop(address, None)

    def _forget_leader(self, address: str) -> None:
        with self._lock:
            if self._leader == address:
                self._leader = None

    def _note_silence(self, address: str, story: _CallAttempts) -> None:
        story.silences[address] = story.silences.get(address, 0) + 1
        with self._lock:
            self._silent_until_s[address] = time.monotonic() + SILENT_S
            if self._leader == address:
                self._leader = None

    def _follow(self, error: DfsError, address: str, order: MasterRound) -> None:
        """Take the hint of a master that does not lead."""
        self._forget_leader(address)
        hint = error.details.get(RESOLVED_HINT_KEY, "")
        if not hint or hint == address:
            return
        with self._lock:
            if hint not in self._known:
                if len(self._known) >= MASTERS_MAX:
                    return
                self._known = (*self._known, hint)
        order.hint(hint)

    # --- the end of a call ----------------------------------------------------------------------------------

    def _check_worth_repeating(self, message: m.Message, deadline: Deadline, story: _CallAttempts) -> None:
        """Raise the error that tells the story when there is no time, or no sense, in another round."""
        waited_s = time.monotonic() - story.started_s
        if not deadline.has_passed:
            if story.answered or story.silences or story.is_uncertain:
                return  # somebody is there: it may come to itself, or a leader may be elected
            if not story.refusals and waited_s < self._unreachable_grace_s:
                return
        if story.is_uncertain and isinstance(message, m.Mutation):
            raise self._unknown_outcome(message, story)
        if story.pressing is not None:
            raise story.pressing
        if not story.answered:
            if story.refusals:
                raise next(iter(story.refusals.values()))
            if not story.last_words:
                raise DeadlineExceeded(f"no time was left to ask a master of cluster {self._cluster!r}")
            raise ConnectionFailed(
                f"cannot reach any master of cluster {self._cluster!r} ({story.words}); do they run "
                f"({way_to_start(self._configured)}), and are the addresses right?",
                address=self._configured[0],
            )
        raise NoQuorum(
            f"no quorum: no master of cluster {self._cluster!r} led for {waited_s:.1f} s ({story.words}); "
            f"{self._needed}"
        )

    def _unknown_outcome(self, message: m.Mutation, story: _CallAttempts) -> DfsError:
        """Return the error of a change that was sent and that nobody gave the outcome of."""
        name, waited_s = type(message).__name__, time.monotonic() - story.started_s
        if story.leaderless and not story.pressing:
            return NoQuorum(
                f"no quorum for {waited_s:.1f} s ({story.words}); {name} may have happened or not: {self._needed}, and "
                "look before you repeat it",
                may_have_happened="yes",
            )
        return DeadlineExceeded(
            f"{name} has no known outcome after {waited_s:.1f} s: it may have happened or not; look before you repeat "
            f"it ({story.words})",
            may_have_happened="yes",
        )

    @property
    def _needed(self) -> str:
        count = len(self._configured)
        return f"start masters until {count // 2 + 1} of {count} run and reach each other"


def _brief(error: DfsError) -> str:
    """Return the few words that a list of masters has room for."""
    match error:
        case NotLeader() | NoQuorum():
            return NO_LEADER
        case ConnectionFailed():  # "cannot connect to ADDRESS: nobody listens there; is the daemon running?"
            why = error.message.partition(": ")[2].partition(";")[0].removesuffix(" there")
            return (why or error.message)[:BRIEF_MAX]
        case _:
            return error.message.partition(";")[0][:BRIEF_MAX]


@dataclass(slots=True)
class Session:
    """`is_open`: a first call came back, so that the masters know the session; until then calls go one by one."""

    id: SessionId
    next_sequence: int = 1
    unfinished: set[int] = field(default_factory=set)
    is_open: bool = False

    def may_begin(self) -> bool:
        """Return whether another call may start: the masters must know the session, and keep few results for it."""
        if not self.unfinished:
            return True
        return self.is_open and self.next_sequence - min(self.unfinished) < m.OUTSTANDING_CALLS_MAX

    def begin(self) -> CallId:
        sequence = self.next_sequence
        self.next_sequence += 1
        self.unfinished.add(sequence)
        return CallId(self.id, sequence, min(self.unfinished))


class Calls:
    """Makes mutations under call ids of one session, which is renewed when the masters forgot it. Thread-safe."""

    def __init__(self, masters: Masters) -> None:
        self.send: Send = masters.call_reporting_resends  # a program that must outlive its processes notes calls here
        self._owner = ForkGuard()
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._session = Session(new_session_id())

    @property
    def session_id(self) -> SessionId:
        """The session of the next call."""
        return self._session.id

    def call(self, build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline) -> T:
        """Apply the mutation that `build` makes for a call id, exactly once; return its reply or raise its error.

        `DeadlineExceeded` or `NoQuorum` with the detail `may_have_happened`: the outcome is not known.
        """
        self._owner.check()
        answer, session, was_resent = self._call_once(build, deadline)
        if _is_expired(answer) and not was_resent:
            # Nothing was applied: the masters forgot an idle session, or never heard its first call.
            self._renew(session)
            answer, session, was_resent = self._call_once(build, deadline)
        if _is_expired(answer):
            self._renew(session)
            if was_resent:
                raise DeadlineExceeded(
                    "the masters forgot this client while the call was repeated: it may have happened or not; look "
                    "before you repeat it",
                    may_have_happened="yes",
                )
        return expect(answer, reply)

    def _call_once(self, build: Callable[[CallId], m.Mutation], deadline: Deadline) -> tuple[m.Message, Session, bool]:
        session, call_id = self._begin(deadline)
        answer: m.Message | None = None
        try:
            answer, was_resent = self.send(build(call_id), deadline)
            return answer, session, was_resent
        except DfsError as error:
            if error.may_have_happened:  # a later call of this session would let the masters forget its reply
                self._renew(session)
            raise
        finally:
            with self._lock:
                session.unfinished.discard(call_id.sequence)
                if not session.is_open:
                    session.is_open = answer is not None and not _is_expired(answer)
                self._changed.notify_all()

    def _begin(self, deadline: Deadline) -> tuple[Session, CallId]:
        with self._lock:
            while not self._session.may_begin():
                self._changed.wait(deadline.check("waiting for earlier calls of this client"))
            return self._session, self._session.begin()

    def _renew(self, expired: Session) -> None:
        with self._lock:
            if self._session is expired:
                self._session = Session(new_session_id())
                self._changed.notify_all()


class Caller:
    """Base of what calls the leader for a program, each time for at most `timeout_s`."""

    def __init__(self, masters: Masters, calls: Calls, timeout_s: float) -> None:
        self._masters, self._calls, self._timeout_s = masters, calls, timeout_s

    def _ask(self, message: m.Message, reply: type[T]) -> T:
        return self._masters.call(message, reply, Deadline.after(self._timeout_s))

    def _change(self, build: Callable[[CallId], m.Mutation], reply: type[T]) -> T:
        try:
            return self._calls.call(build, reply, Deadline.after(self._timeout_s))
        except DfsError as error:
            raise _about(error, build(CallId(SessionId(b""), 0, 0))) from None


def _about(error: DfsError, message: m.Message) -> DfsError:
    """Return the error of a call with the files that it named, as Python's own errors have them."""
    if isinstance(error, ConnectionError | TimeoutError):
        return error
    names = [getattr(message, field, None) for field in ("path", "source", "target")]
    return error.about(*(name for name in names if name is not None))


def _is_expired(answer: m.Message) -> bool:
    return isinstance(answer, m.ErrorReply) and answer.code == SessionExpired.code
