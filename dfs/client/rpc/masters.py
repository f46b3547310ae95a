"""Send requests to the leader across crashes, pauses and elections, applying each mutation exactly once.

Each attempt has its own short timeout, so that a paused or partitioned master does not use up the call's deadline.
While a master is unresponsive, the client polls the others for a new leader. It thus fails over promptly without
resending to a leader that is merely slow. An error's `retry` attribute decides what happens next.

If a follower names a leader that the client cannot reach, a thread looks for a follower that relays connections to it.
Calls do not wait for that thread, so it does not delay the failover from a leader that is dead.

A mutation has a call ID (session, sequence) and is resent with that ID until its outcome is known. The masters keep
each result until the client acknowledges it, by sending a higher `first_unacked` sequence number. An abandoned call
counts as finished, so the masters reject a delayed duplicate of it.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from dfs.client.plan import MasterRound, attempt_timeout_s, backoff_s
from dfs.client.rpc.cluster_identity import ClusterIdentity
from dfs.client.rpc.connections import ChannelPool, ForkGuard, exchange, next_request_id, receive_answer, send_call
from dfs.client.rpc.handshake_queue import HandshakeQueue
from dfs.client.rpc.interceptors import Ask, Interceptor, Mutate, Send, chain
from dfs.client.rpc.level_check import LevelCheck
from dfs.client.rpc.master_addresses import MasterAddresses
from dfs.client.rpc.outage import Outage, is_network_failure
from dfs.errors import (
    IDLE_CLOSED,
    IN_PROGRESS,
    SPACE,
    SPACE_EXHAUSTED,
    AuthenticationFailed,
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    InvalidArgument,
    NoQuorum,
    NotLeader,
    Overloaded,
    Retry,
    SessionExpired,
    Unsupported,
)
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.net.members import hinted_masters
from dfs.net.parts import CallId
from dfs.rules.addresses import way_to_start
from dfs.rules.ids import ID_SIZE, SessionId, new_session_id
from dfs.runtime.clock import Deadline, StallTimeout, boot_s, random_fraction, running_s
from dfs.runtime.log import get_logger
from dfs.system.waits import Condition

ATTEMPT_TIMEOUT_S = 2.0  # for the first attempt; doubles each time the same master times out
LEADER_POLL_DIVISOR = 4  # poll the other masters each time 1/4 of the attempt timeout passes without a reply
OPINION_TIMEOUT_S = 0.25  # for each of those polls
CONNECT_TIMEOUT_S = 1.0  # for the first connection and handshake; doubles in the same way
RESEND_WITHIN_S = 600.0  # a mutation is not resent after this time, which is far below any session_expiry
UNRESPONSIVE_S = 2.0  # an unresponsive master is skipped for this long, unless all are unresponsive
UNREACHABLE_GRACE_S = 5.0  # a client that has never reached its cluster retries for this long, as during a start
REFRESH_S = 10.0  # how often a client in use asks the leader for the current masters
SHORT_ATTEMPT_S = 1.0  # the timeout of a shorter retry says nothing about the master
FALLBACK_AFTER_S = 3.0  # without a leader for this long, former addresses are tried too
SEARCH_PAUSE_S = 0.5  # between two searches for a route to the leader
TASK_RETRY_S = 0.2  # pause before a task is requested again that the leader could not start
BRIEF_MAX = 80  # characters per master in an error message
NO_LEADER = "has no leader"  # summary of a NotLeader or NoQuorum reply that names no leader
UNREACHED_ADVICE = "check that master, and the network and firewall on the way to its address"
NETWORK_ADVICE = "check this machine's network, and that the masters are running at these addresses"
RESOLVED_HINT_KEY = "leader"  # detail of a NotLeader error: the leader's client address

log = get_logger(__name__)
Progress = Callable[[str], None] | None


class _InFlight(NamedTuple):
    """A request in flight to the leader, which times out at the deadline `attempt`.

    From time `poll_at` on, the client also asks the other masters whether there is a new leader.
    """

    address: str
    channel: Channel
    request_id: int
    attempt: Deadline
    poll_at: Deadline


class _CallAttempts:
    """The history of one call's attempts, which determines the error to raise if the call fails."""

    def __init__(self, asked: _InFlight | None = None) -> None:
        self.asked = asked  # the fast-path request, until the slow path takes it over
        self.started_s = time.monotonic()
        self.started_boot_s = boot_s()  # includes time spent in system suspend
        self.is_uncertain = False  # an attempt was sent without a definite reply and may have been applied
        self.retryable_error: DfsError | None = None  # the leader's retryable error, if that was the latest result
        self.retries = 0
        self.answered: set[str] = set()
        self.unreached: set[str] = set()  # the masters whose latest attempt got no reply
        self.unconnected: set[str] = set()  # those of them to which no connection could be made
        self.unrouted: set[str] = set()  # those of them for which the network may be the reason
        self.has_lost_contact = False  # the call could not connect to a cluster that the client had reached
        self.redirects: dict[str, DfsError] = {}  # by address: the latest reply, if it named a leader
        self.timeouts: dict[str, int] = {}
        self.last_results: dict[str, str] = {}  # by address: a summary of the latest reply or failure
        self.refusals: dict[str, DfsError] = {}  # by address: a permanent connection error
        self.overloads: dict[str, DfsError] = {}  # by address: the latest attempt was refused at a connection limit
        self._attempt_s = self.started_s  # when the latest attempt began
        self._superseded: tuple[DfsError | None, dict[str, DfsError]] = None, {}  # the errors before that

    @property
    def results(self) -> str:
        """The latest result from each master, formatted for an error message."""
        return "; ".join(f"{address}: {text}" for address, text in self.last_results.items())

    @property
    def needs_fallback(self) -> bool:
        """Whether the addresses in use may be wrong: no master has replied, or none has led for a while."""
        is_late = time.monotonic() - self.started_s > FALLBACK_AFTER_S
        return self.retryable_error is None and (is_late or not self.answered)

    @property
    def is_cut_off(self) -> bool:
        """Whether the network may be the reason why the latest attempt at each master has failed."""
        return bool(self.unrouted) and self.unrouted.issuperset(self.last_results)

    @property
    def is_unconnected(self) -> bool:
        """Whether the latest attempt at each master has failed to connect."""
        return bool(self.unconnected) and self.unconnected.issuperset(self.last_results)

    @property
    def leaderless(self) -> bool:
        """Whether at least one master replied, and the latest reply of each said that it is not the leader."""
        return bool(self.answered) and all(
            address in self.redirects or self.last_results.get(address) == NO_LEADER for address in self.answered
        )

    @property
    def unreached_leader(self) -> str:
        """The leader that a follower's latest reply names, unless that master has itself denied being the leader."""
        for error in self.redirects.values():
            address = error.details[RESOLVED_HINT_KEY]
            if address not in self.redirects and self.last_results.get(address) != NO_LEADER:
                return _named_leader(error)
        return ""

    def record_result(self, address: str, result: str) -> None:
        self.last_results[address] = result
        self.redirects.pop(address, None)

    def record_error_reply(self, address: str, error: DfsError) -> None:
        self.record_result(address, _brief(error))
        if _named_leader(error):
            self.redirects[address] = error

    def begin_attempt(self, address: str) -> float:
        """Forget the errors that a new attempt supersedes, and return the time."""
        self._attempt_s, self._superseded = time.monotonic(), (self.retryable_error, dict(self.overloads))
        self.retryable_error = None
        self.overloads.pop(address, None)
        self.unconnected.discard(address)
        self.unrouted.discard(address)
        return self._attempt_s

    def record_timeout(self, address: str, result: str, deadline: Deadline) -> None:
        """Record a timeout. The earlier results stay the cause if the call's deadline left the attempt no time."""
        self.timeouts[address] = self.timeouts.get(address, 0) + 1
        if deadline.due_s - self._attempt_s < SHORT_ATTEMPT_S:
            self.retryable_error, self.overloads = self._superseded
            self.last_results.setdefault(address, result)
        else:
            self.record_result(address, result)

    def record_refusal(self, address: str, error: DfsError) -> None:
        """Record a permanent connection error, which supersedes that master's earlier replies and timeouts."""
        self.refusals[address] = error
        self.answered.discard(address)
        self.timeouts.pop(address, None)

    def majority_refusal(self, addresses: tuple[str, ...]) -> AuthenticationFailed | None:
        """Return the error if a majority of these masters has rejected the client's credentials."""
        found = [error for error in map(self.refusals.get, addresses) if isinstance(error, AuthenticationFailed)]
        return found[0] if 2 * len(found) > len(addresses) else None


class Masters:
    """Routes requests to the masters of one cluster and tracks the leader. Thread-safe."""

    def __init__(
        self,
        cluster: str,
        addresses: tuple[str, ...],
        pool: ChannelPool,
        *,
        attempt_timeout_s: float = ATTEMPT_TIMEOUT_S,
        unreachable_grace_s: float = UNREACHABLE_GRACE_S,
        file: Path | None = None,
        interceptors: Sequence[Interceptor] = (),
        identity: ClusterIdentity | None = None,
    ) -> None:
        """With a `file`, track changes of the masters' addresses and remember them there."""
        self._identity, self._verify = identity, None if identity is None else identity.verify
        # None without interceptors: the reference cycle would keep the sockets of an unclosed client open.
        self._intercepted: Ask | None = None
        if interceptors:
            self._intercepted = chain([one.wrap_ask for one in interceptors], self._call)
        self._cluster = cluster
        self._level = LevelCheck(cluster)
        self._configured = addresses
        self._pool = pool
        self._attempt_timeout_s = attempt_timeout_s
        self._unreachable_grace_s = unreachable_grace_s
        # A call need not use its whole timeout if all masters or chunk servers refuse it. Once a master has replied,
        # a refusal is taken for a restart.
        self.fails_early = True
        self.outage = Outage()
        self._owner = ForkGuard()  # check before locking: a forked child inherits locks held by other threads
        self._lock = threading.Lock()
        self.known = MasterAddresses(addresses, file)
        self._refresh_at_s = float("inf") if file is None else time.monotonic() + REFRESH_S
        self._has_refreshed = False
        self._leader: str | None = None
        self._turn = 0  # round-robin counter of `call_any`
        self._unresponsive_until_s: dict[str, float] = {}
        self._handshakes: dict[str, HandshakeQueue] = {}  # by address
        self._asking = threading.Lock()  # held by the thread that polls for a new leader
        self._search_at_s = 0.0  # when the next search for a route may begin; infinite during one

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of the current masters, as far as they are known."""
        return self.known.current

    def current_leader(self) -> str | None:
        """Return the leader's address, or None if a `call` must first find it or refresh the masters' addresses."""
        return self._leader if time.monotonic() < self._refresh_at_s else None

    def refresh(self) -> None:
        """Ask the leader for the current masters, if a connection to it is idle. A failure is ignored."""
        address = self._leader
        with contextlib.suppress(DfsError):
            if address is None or (channel := self._pool.take_idle(address)) is None:
                return
            self._refresh_at_s = time.monotonic() + REFRESH_S
            for relayed in self._pool.relays:
                if relayed == address:  # the direct route may work again
                    self._search_route(address, ())
                else:
                    self._pool.set_route(relayed, "")
            with self._pool.lent(address, channel):
                reply = exchange(channel, m.GetMasterStatus(), Deadline.after(OPINION_TIMEOUT_S))
            if isinstance(reply, m.GetMasterStatusReply):
                self.known.learn(reply.masters, is_leader=reply.master.role == "leader")
                self._has_refreshed = True
                if self._identity is not None:  # a new cluster gets it after the first connections
                    self._identity.learn(reply)

    def close(self) -> None:
        """Check the masters' addresses at least once, so that short-lived clients also follow changes."""
        self._search_at_s = float("inf")
        if not self._has_refreshed:
            self.refresh()

    def ask[T: m.Message](self, address: str, message: m.Message, reply: type[T], deadline: Deadline) -> T:
        """Send one request to the master at `address`, whether or not it is the leader."""
        self._owner.check()
        answer = self._pool.call(address, message, deadline, verify=self._verify)
        self._record_reply()
        return expect(answer, reply)

    def call[T: m.Message](
        self, message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
    ) -> T:
        """Return the leader's reply. With `is_patient=False`, raise "retry later" errors instead of retrying.

        Raise the leader's error, `ConnectionFailed` if no master is reachable, `NoQuorum` if there is no leader by the
        deadline, or `DeadlineExceeded`. The last two have the detail `may_have_happened` if a mutation's outcome is
        unknown.
        """
        return (self._intercepted or self._call)(message, reply, deadline, is_patient=is_patient)

    def _call[T: m.Message](
        self, message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
    ) -> T:
        try:
            return expect(self.call_reporting_resends(message, deadline, is_patient=is_patient)[0], reply)
        except DfsError as error:
            raise _about(error, message) from None

    def call_any[T: m.Message](self, message: m.Message, reply: type[T], deadline: Deadline) -> T:
        """Send a stale-tolerant read to any master that can serve it, falling back to the leader.

        The first master is chosen round-robin to spread the load.
        """
        self._owner.check()
        with self._lock:
            self._turn += 1
            known = self.addresses
            shift = self._turn % len(known)
            order = known[shift:] + known[:shift]
        unresponsive = self._unresponsive()
        for address in order:
            if address in unresponsive:
                continue
            if deadline.has_passed:
                break
            attempt = self._timeout(address, self._attempt_timeout_s, deadline)
            try:
                with self._pool.channel(address, attempt, verify=self._verify) as channel:
                    self._level.verify(channel, message, attempt)
                return self.ask(address, message, reply, attempt)
            except DeadlineExceeded, ConnectionFailed:
                with self._lock:
                    self._unresponsive_until_s[address] = time.monotonic() + UNRESPONSIVE_S
                if deadline.has_passed:
                    raise
            except DfsError as error:
                if error.retry is Retry.NEVER:
                    raise _about(error, message) from None
        return self.call(message, reply, deadline)

    def call_reporting_resends(
        self, message: m.Message, deadline: Deadline, *, is_patient: bool = True
    ) -> tuple[m.Message, bool]:
        """Send a request to the leader; return its reply and whether an earlier attempt may have been applied.

        An `ErrorReply` is returned, not raised.
        """
        if time.monotonic() >= self._refresh_at_s:
            self.refresh()
        asked = self._ask_leader(message, deadline)
        if isinstance(asked, m.Message):
            return asked, False
        self._owner.check()  # on the fast path, the pool checks
        history = _CallAttempts(asked)
        while True:
            final = self._ask_round(message, deadline, history, is_patient=is_patient)
            if final is None and history.needs_fallback and (others := self.known.fallback()):
                final = self._ask_round(message, deadline, history, is_patient=is_patient, others=others)
            if final is not None:
                return final, history.is_uncertain
            history.retries += 1
            self._check_retry(message, deadline, history)
            time.sleep(min(backoff_s(history.retries, random_fraction()), deadline.remaining_s()))

    def _ask_leader(self, message: m.Message, deadline: Deadline) -> m.Message | _InFlight | None:
        """Try the fast path: send the request to the known leader over an idle connection and return the reply.

        Otherwise return the in-flight request for the retry loop to take over, or None if nothing was sent.
        """
        address = self._leader
        if (
            address is None
            or address in self._unresponsive_until_s
            or (channel := self._pool.take_idle(address)) is None
        ):
            return None
        if self._level.is_due(channel, message):
            self._pool.give(address, channel)
            return None
        attempt = self._timeout(address, self._attempt_timeout_s, deadline)
        poll_interval_s = self._attempt_timeout_s / LEADER_POLL_DIVISOR
        poll_at, request_id = attempt.no_later_than(poll_interval_s), next_request_id()
        try:
            answer = channel.ask(message, m.Message, attempt, wait_s=poll_interval_s, request_id=request_id)
        except DfsError:  # the request was not sent completely, so it had no effect
            channel.close()
            return None
        except BaseException:
            channel.close()
            raise
        if answer is None:
            return _InFlight(address, channel, request_id, attempt, poll_at)
        self._pool.give(address, channel)
        return answer

    def _timeout(self, address: str, timeout_s: float, deadline: Deadline) -> StallTimeout:
        """Return the timeout of one attempt. It outlasts the deadline only while bytes are moving."""
        at_s, link = min(deadline.due_s, time.monotonic() + timeout_s), self._pool.link
        return StallTimeout(at_s, timeout_s, partial(link.record_slow, address), link.excuse)

    # --- one round --------------------------------------------------------------------------------------

    def _ask_round(
        self,
        message: m.Message,
        deadline: Deadline,
        history: _CallAttempts,
        *,
        is_patient: bool,
        others: tuple[str, ...] = (),
    ) -> m.Message | None:
        """Try each master, or each of `others`, at most once; return the final reply, or None to try again."""
        known = others or self.addresses
        if history.asked is not None:
            order = MasterRound(known, None, ())
            order.hint(history.asked.address)  # even if it was removed: the first attempt uses its connection
        else:
            order = MasterRound(known, self._leader, self._unresponsive() if self._unresponsive_until_s else ())
        while (address := order.next()) is not None and (history.asked or not self._is_over(deadline, history)):
            is_old = boot_s() - history.started_boot_s > RESEND_WITHIN_S  # a resend this late could be applied twice
            if is_old and history.is_uncertain and isinstance(message, m.Mutation):
                raise self._unknown_outcome(message, history)
            answer = self._attempt(address, message, deadline, history)
            if not isinstance(answer, m.ErrorReply):
                if answer is not None:
                    self._record_leader(address)
                    return answer
                if (leader := self._leader) is not None:  # discovered by polling during this attempt
                    order.hint(leader)
                continue
            error = answer.error()
            history.answered.add(address)
            history.unreached.discard(address)
            if isinstance(error, DeadlineExceeded):  # the master hit the attempt's deadline, not the call's
                history.is_uncertain = True
                self._record_timeout(address, _brief(error), deadline, history)
                continue
            history.record_error_reply(address, error)
            waits = is_patient and error.details.get(SPACE) != SPACE_EXHAUSTED
            if error.retry is Retry.NEVER or (error.retry is Retry.SAME and not waits):
                return answer
            if error.retry in (Retry.SAME, Retry.UNKNOWN):  # the call ID makes a resend idempotent
                self._record_leader(address)
                history.retryable_error = error
                history.is_uncertain |= error.retry is Retry.UNKNOWN
                return None
            self._follow(error, address, order, history)
        return None

    def _unresponsive(self) -> list[str]:
        """Return the masters that recently timed out."""
        with self._lock:
            now_s = time.monotonic()
            return [address for address, until_s in self._unresponsive_until_s.items() if until_s > now_s]

    def _attempt(
        self, address: str, message: m.Message, deadline: Deadline, history: _CallAttempts
    ) -> m.Message | None:
        """Return one master's reply, or None after recording in `history` why there was none."""
        timeouts, started_s = history.timeouts.get(address, 0), history.begin_attempt(address)
        timeout_s = attempt_timeout_s(self._attempt_timeout_s, timeouts)
        asked, history.asked = history.asked, None
        is_sent = asked is not None
        attempt: Deadline
        try:
            if asked is None:
                connect_s = min(timeout_s, attempt_timeout_s(CONNECT_TIMEOUT_S, timeouts))
                channel = self._take_channel(address, connect_s, deadline)
                attempt = self._timeout(address, timeout_s, deadline)
            else:
                channel, attempt = asked.channel, asked.attempt
            with self._pool.lent(address, channel):
                self._level.verify(channel, message, attempt)
                is_sent = True
                answer = self._exchange(address, channel, message, attempt, asked)
                self._record_reply()
                is_refused = isinstance(answer, m.ErrorReply) and answer.code == AuthenticationFailed.code
                if not (is_refused and self._pool.has_newer_key(channel.key)):
                    return answer
                channel.close()
            history.record_result(address, "the access key was rotated")
            return None
        except InvalidArgument:  # the message could not be encoded, so nothing was sent
            raise
        except (NotLeader, NoQuorum, Unsupported) as error:  # the result of a check of the master
            return m.ErrorReply.of(error)
        except Overloaded as error:  # the master closed the connection without executing the request
            history.record_result(address, _brief(error))
            if IDLE_CLOSED not in error.details:
                history.overloads[address] = error
            return None
        except DeadlineExceeded as error:
            failure: DfsError = error
            waited_s = running_s(started_s)
            result = error.details.get("why") or f"no answer within {waited_s:.2g} s"
            self._record_timeout(address, result, deadline, history)
            if is_sent:
                self._pool.close_suspects()
        except DfsError as error:
            failure = error
            history.record_result(address, _brief(error))
            if error.retry is Retry.NEVER:  # for example, a wrong secret or an incompatible version
                history.record_refusal(address, error)
            self._forget_leader(address)
        history.is_uncertain |= is_sent
        history.unreached.add(address)
        if not is_sent:
            history.unconnected.add(address)
            if is_network_failure(failure, has_proxy=bool(self._pool.proxy)):
                history.unrouted.add(address)
        log.debug("master_attempt_failed", address=address, reason=failure.message)
        return None

    def _take_channel(self, address: str, timeout_s: float, deadline: Deadline) -> Channel:
        """Wait for a turn to connect; return a connection that is idle by then, or else a new one."""
        with self._handshakes.setdefault(address, HandshakeQueue(address)).turn(timeout_s, deadline) as until:
            return self._pool.take(address, until, verify=self._verify)

    # --- waiting for an unresponsive master --------------------------------------------------------------

    def _exchange(
        self, address: str, channel: Channel, message: m.Message, attempt: Deadline, asked: _InFlight | None
    ) -> m.Message:
        """Send the request, unless it is already in flight (`asked`), and return the reply.

        Raise `DeadlineExceeded` if the attempt times out or another master becomes leader.
        """
        request_id = send_call(channel, message, attempt) if asked is None else asked.request_id
        poll_interval_s = self._attempt_timeout_s / LEADER_POLL_DIVISOR
        poll_at = attempt.no_later_than(poll_interval_s) if asked is None else asked.poll_at
        while not channel.wait_reply(poll_at, attempt):
            attempt.check(f"waiting for master {address}")
            if not self._pool.link.is_congested and self._has_other_leader(address, attempt):  # polls would time out
                raise DeadlineExceeded(f"master {address} did not reply, and another master is the leader")
            poll_at = attempt.no_later_than(poll_interval_s)
        return receive_answer(channel, message, request_id, attempt)

    def _has_other_leader(self, unresponsive: str, attempt: Deadline) -> bool:
        """Return whether another master is the leader, polling the others unless another thread is doing so."""
        if self._asking.acquire(blocking=False):
            try:
                for address in self.addresses:
                    if address == unresponsive or attempt.has_passed or self._leader not in (None, unresponsive):
                        continue
                    asking = attempt.no_later_than(OPINION_TIMEOUT_S)
                    with contextlib.suppress(DfsError):
                        status = self.ask(address, m.GetMasterStatus(), m.GetMasterStatusReply, asking).master
                        if status.role == "leader":
                            self._record_leader(address)
            finally:
                self._asking.release()
        return self._leader not in (None, unresponsive)

    # --- leader tracking ---------------------------------------------------------------------------------

    def _record_leader(self, address: str) -> None:
        if self._leader != address or address in self._unresponsive_until_s:
            with self._lock:
                self._leader = address
                self._unresponsive_until_s.pop(address, None)
            self._add_addresses((address,))

    def _record_reply(self) -> None:
        if not self.outage.has_reached:
            self.fails_early = False
        self.outage.record_reply()

    def _add_addresses(self, addresses: tuple[str, ...]) -> None:
        if self.known.add(addresses) and self.known.file is not None:
            self._refresh_at_s, self._has_refreshed = 0.0, False

    def _forget_leader(self, address: str) -> None:
        with self._lock:
            if self._leader == address:
                self._leader = None

    def _record_timeout(self, address: str, result: str, deadline: Deadline, history: _CallAttempts) -> None:
        history.record_timeout(address, result, deadline)
        with self._lock:
            self._unresponsive_until_s[address] = time.monotonic() + UNRESPONSIVE_S
            if self._leader == address:
                self._leader = None

    def _follow(self, error: DfsError, address: str, order: MasterRound, history: _CallAttempts) -> None:
        """Follow the leader hint in a follower's error."""
        self._forget_leader(address)
        self._add_addresses(hinted_masters(error))
        hint = error.details.get(RESOLVED_HINT_KEY, "")
        if not hint or hint == address:
            return
        self._add_addresses((hint,))
        order.hint(hint)
        if hint in history.unreached or hint in self._unresponsive():
            self._search_route(hint, (address, *(other for other in self.addresses if other not in (address, hint))))

    def _search_route(self, leader: str, followers: Sequence[str]) -> None:
        """Start a thread that looks for a route to the leader, unless one is running or has just ended."""

        def search() -> None:
            try:
                if self._pool.find_route(leader, followers, CONNECT_TIMEOUT_S, self._verify):
                    log.info("leader_relayed", leader=leader, follower=self._pool.relays.get(leader))
                    with self._lock:
                        self._unresponsive_until_s.pop(leader, None)
                    self._pool.find_route(leader, (), CONNECT_TIMEOUT_S, self._verify)  # it may only have paused
            finally:
                self._search_at_s = time.monotonic() + SEARCH_PAUSE_S

        with self._lock:
            if time.monotonic() < self._search_at_s:
                return
            self._search_at_s = float("inf")
        try:
            threading.Thread(target=search, name="dfs-route", daemon=True).start()
        except RuntimeError:  # the process is exiting, or has reached its limit of threads
            self._search_at_s = time.monotonic() + SEARCH_PAUSE_S

    # --- failing a call -------------------------------------------------------------------------------------

    def _is_over(self, deadline: Deadline, history: _CallAttempts) -> bool:
        return deadline.has_passed or (history.has_lost_contact and self.outage.is_abandoned)

    def _check_retry(self, message: m.Message, deadline: Deadline, history: _CallAttempts) -> None:
        """Return if the masters should be tried again; otherwise raise the most informative error seen so far."""
        waited_s = running_s(history.started_s)
        is_in_doubt = history.is_uncertain and isinstance(message, m.Mutation)
        if not history.answered and (refusal := history.majority_refusal(self.addresses)):
            raise _refused_resend(refusal.message) if is_in_doubt else refusal
        if not self._is_over(deadline, history):
            may_return = history.is_cut_off or (history.is_unconnected and not self.fails_early)
            if may_return and self.outage.has_reached and not history.refusals:
                history.has_lost_contact = True
                self.outage.record_wait(waited_s, history.results)
            if history.answered or history.timeouts or history.is_uncertain or history.overloads:
                return  # a master is running, so it may recover or a leader may be elected
            if history.has_lost_contact and not history.refusals:
                return
            if not history.refusals and (waited_s < self._unreachable_grace_s or not self.fails_early):
                return
        if is_in_doubt:
            raise self._unknown_outcome(message, history)
        if history.retryable_error is not None:
            raise history.retryable_error
        if history.overloads:
            raise next(iter(history.overloads.values()))
        if not history.answered:
            if history.refusals:
                raise next(iter(history.refusals.values()))
            if not history.last_results:
                raise DeadlineExceeded(f"timed out before contacting a master of cluster {self._cluster!r}")
            raise self._unreachable(history)
        if leader := history.unreached_leader:
            raise NoQuorum(
                f"cannot reach the leader of cluster {self._cluster!r}, {leader}, for {waited_s:.1f} s "
                f"({history.results}); {UNREACHED_ADVICE}"
            )
        raise NoQuorum(
            f"no quorum: cluster {self._cluster!r} has had no leader for {waited_s:.1f} s ({history.results}); "
            f"{self._quorum_advice}"
        )

    def _unreachable(self, history: _CallAttempts) -> ConnectionFailed:
        advice = f"check that they are running ({way_to_start(self._configured)}) and that the addresses are correct"
        if history.is_cut_off and (history.has_lost_contact or not (history.timeouts or self._pool.proxy)):
            advice = NETWORK_ADVICE
        text = f"cannot reach any master of cluster {self._cluster!r} ({history.results}); {advice}"
        return ConnectionFailed(text, address=self._configured[0])

    def _unknown_outcome(self, message: m.Message, history: _CallAttempts) -> DfsError:
        """Return the error for a mutation that was sent but whose outcome is unknown."""
        name, waited_s = type(message).__name__, running_s(history.started_s)
        if history.leaderless and not history.retryable_error:
            if leader := history.unreached_leader:
                return NoQuorum(
                    f"cannot reach the leader, {leader}, for {waited_s:.1f} s ({history.results}); {name} may or may "
                    f"not have been applied: {UNREACHED_ADVICE}, then check before retrying",
                    may_have_happened="yes",
                )
            return NoQuorum(
                f"no quorum for {waited_s:.1f} s ({history.results}); {name} may or may not have been applied: "
                f"{self._quorum_advice}, then check before retrying",
                may_have_happened="yes",
            )
        return DeadlineExceeded(
            f"{name} has no known outcome after {waited_s:.1f} s: it may or may not have been applied; check before "
            f"retrying ({history.results})",
            may_have_happened="yes",
        )

    @property
    def _quorum_advice(self) -> str:
        count = len(self.known.members.members if self.known.members else self._configured)
        return f"start masters until {count // 2 + 1} of {count} are running and can reach each other"


def _refused_resend(reason: str) -> AuthenticationFailed:
    """Return the error for a resend with invalid credentials, which cannot retrieve the first attempt's result."""
    text = f"{reason}; an earlier attempt of the call may have been applied"
    return AuthenticationFailed(text, may_have_happened="yes")


def _named_leader(error: DfsError) -> str:
    """Describe the leader that a redirect names, such as "master m1 at HOST:PORT"; return "" for any other error."""
    address = error.details.get(RESOLVED_HINT_KEY, "") if isinstance(error, NotLeader) else ""
    return address and (error.message.partition("; the leader is ")[2] or address)


def _brief(error: DfsError) -> str:
    """Return a short summary of an error, for a message that lists several masters."""
    match error:
        case NotLeader() | NoQuorum():
            return f"follows {leader}" if (leader := _named_leader(error)) else NO_LEADER
        case ConnectionFailed():  # keep only REASON of "cannot connect to ADDRESS: REASON; ADVICE"
            why = error.message.partition(": ")[2]
            return (why or error.message).partition(";")[0][:BRIEF_MAX]
        case _:
            return error.message.partition(";")[0][:BRIEF_MAX]


@dataclass(slots=True)
class ClientSession:
    """A client session, which makes retries idempotent. Calls run one at a time until the masters confirm it.

    Their reply to call 1 is that confirmation, and sets `is_open`. No later call can open a session.
    """

    id: SessionId
    next_sequence: int = 1
    unfinished: set[int] = field(default_factory=set)
    is_open: bool = False

    def may_begin(self) -> bool:
        """Return whether another call may start, given the masters' limit on outstanding calls per session."""
        if not self.unfinished:
            return True
        return self.is_open and self.next_sequence - min(self.unfinished) < m.OUTSTANDING_CALLS_MAX

    def begin(self) -> CallId:
        sequence = self.next_sequence
        self.next_sequence += 1
        self.unfinished.add(sequence)
        return CallId(self.id, sequence, min(self.unfinished))


class Calls:
    """Assigns call IDs to mutations, and starts a new session when the current one expires. Thread-safe."""

    def __init__(self, masters: Masters, interceptors: Sequence[Interceptor] = ()) -> None:
        self._call_masters = masters.call_reporting_resends
        send: Send = self._send
        self.send = chain([one.wrap_send for one in interceptors], send)  # for a mutation that has its call ID
        self._intercepted: Mutate | None = None
        if interceptors:
            self._intercepted = chain([one.wrap_change for one in interceptors], self._call)
        self._owner = ForkGuard()
        self._lock = threading.Lock()
        self._changed = Condition(self._lock)
        self._waiter_count = 0
        self._session = ClientSession(new_session_id())

    @property
    def session_id(self) -> SessionId:
        """The ID of the client session that the next mutation will use."""
        return self._session.id

    @property
    def position(self) -> tuple[SessionId, int]:
        """A value that changes with each mutation."""
        return self._session.id, self._session.next_sequence

    def call[T: m.Message](self, build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline) -> T:
        """Send a mutation, `build(call ID)`, so that it is applied exactly once; return its reply or raise its error.

        `DeadlineExceeded` or `NoQuorum` with the detail `may_have_happened` means that the outcome is unknown.
        """
        return (self._intercepted or self._call)(build, reply, deadline)

    def _call[T: m.Message](self, build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline) -> T:
        self._owner.check()
        answer, session, was_resent = self._call_once(build, deadline)
        if not isinstance(answer, m.ErrorReply):
            return expect(answer, reply)
        if _is_expired(answer) and not was_resent:
            # Nothing was applied: the idle session expired, or its first call never arrived.
            self._renew(session)
            answer, session, was_resent = self._call_once(build, deadline)
        if _is_expired(answer):
            self._renew(session)
            if was_resent:
                raise DeadlineExceeded(
                    "the client's session expired while the call was retried: it may or may not have been applied; "
                    "check before retrying",
                    may_have_happened="yes",
                )
        if was_resent and isinstance(answer, m.ErrorReply) and answer.code == AuthenticationFailed.code:
            raise _refused_resend(answer.text)
        return expect(answer, reply)

    def _call_once(
        self, build: Callable[[CallId], m.Mutation], deadline: Deadline
    ) -> tuple[m.Message, ClientSession, bool]:
        session, call_id = self._begin(deadline)
        try:
            answer, was_resent = self.send(build(call_id), deadline)
            return answer, session, was_resent
        except DfsError as error:
            if error.may_have_happened:  # a later call in this session would let the masters discard the reply
                self._renew(session)
            raise
        finally:
            if not session.is_open:  # call 1 has failed, or an interceptor has replayed an earlier call in its place
                self._renew(session)
            with self._lock:
                session.unfinished.discard(call_id.sequence)
                if self._waiter_count:
                    self._changed.notify_all()

    def _send(self, message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
        """Send the mutation that the interceptors pass on, and note whether it has opened the current session."""
        answer, was_resent = self._call_masters(message, deadline)
        session = self._session
        if not session.is_open and isinstance(message, m.Mutation) and message.call.session == session.id:
            session.is_open = not _is_expired(answer)
        return answer, was_resent

    def _begin(self, deadline: Deadline) -> tuple[ClientSession, CallId]:
        with self._lock:
            while not self._session.may_begin():
                self._waiter_count += 1
                try:
                    self._changed.wait(deadline.check("waiting for earlier calls of this client"))
                finally:
                    self._waiter_count -= 1
            return self._session, self._session.begin()

    def _renew(self, expired: ClientSession) -> None:
        with self._lock:
            if self._session is expired:
                self._session = ClientSession(new_session_id())
                self._changed.notify_all()


class Caller:
    """Base class for APIs that call the leader, with a timeout of `timeout_s` for each call."""

    _known_level = 0  # the highest feature level that the cluster has reported; it never decreases

    def __init__(self, masters: Masters, calls: Calls, timeout_s: float) -> None:
        self._masters, self._calls, self._timeout_s = masters, calls, timeout_s

    def _has_feature_level(self, level: int) -> bool:
        """Return whether the cluster has reached a feature level. Only a positive result is cached."""
        if self._known_level < level:
            self._known_level = self._ask(m.GetClusterStatus(), m.GetClusterStatusReply).level
        return self._known_level >= level

    def _ask[T: m.Message](self, message: m.Message, reply: type[T]) -> T:
        return self._masters.call(message, reply, Deadline.after(self._timeout_s))

    def _run_task[T: m.Message](self, message: m.Message, reply: type[T], progress: Progress = None) -> T:
        """Ask for a task of the leader, and wait while it runs."""
        message = replace(message, run=os.urandom(ID_SIZE))
        deadline = Deadline.after(self._timeout_s)
        while True:
            try:
                return self._masters.call(message, reply, deadline, is_patient=False)
            except DfsError as error:
                if IN_PROGRESS in error.details:
                    deadline = Deadline.after(self._timeout_s)
                    if progress is not None:
                        progress(error.message)
                elif error.retry is not Retry.SAME or deadline.remaining_s() <= TASK_RETRY_S:
                    raise
                else:
                    time.sleep(TASK_RETRY_S)

    def _change[T: m.Message](self, build: Callable[[CallId], m.Mutation], reply: type[T]) -> T:
        try:
            return self._calls.call(build, reply, Deadline.after(self._timeout_s))
        except DfsError as error:
            raise _about(error, build(CallId(SessionId(b""), 0, 0))) from None


def _about(error: DfsError, message: m.Message) -> DfsError:
    """Attach the request's paths to an error, as `filename` and `filename2` are attached to an `OSError`."""
    if isinstance(error, ConnectionError | TimeoutError):
        return error
    names = [getattr(message, field, None) for field in ("path", "source", "target")]
    return error.about(*(name for name in names if name is not None))


def _is_expired(answer: m.Message) -> bool:
    return isinstance(answer, m.ErrorReply) and answer.code == SessionExpired.code
