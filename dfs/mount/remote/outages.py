"""Makes the FUSE requests of a `hard` mount wait until the cluster returns.

Every attempt has the mount's timeout. When it fails because of an outage, a step that is safe to repeat starts again:

- A query: `OutageWaits.wrap_ask`.
- A mutation that has its call ID: `Resends`. The masters apply each ID once, however often it is sent.
- A mutation that has certainly had no effect: `OutageWaits.wrap_change`. It gets a new call ID.
- A whole read or commit: `OutageWaits.repeat`.

Only a thread that serves a request waits, and only until that request has its reply. Background work therefore never
waits, and neither does the request of a killed process.

An infinite timeout would be simpler, but the calls of killed processes would occupy the threads and take effect hours
later. A mutation in flight still fails with ETIMEDOUT once the masters may have forgotten its call ID, because its
outcome is then unknown. dfs.mount.interrupts decides which signals end a wait.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from dfs import errors
from dfs.client.rpc.interceptors import Ask, Interceptor, Mutate, Send
from dfs.client.rpc.masters import RESEND_WITHIN_S
from dfs.errors import DfsError, Retry
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.runtime.clock import Deadline, boot_s
from dfs.runtime.log import get_logger

PAUSE_S: Final = 0.2  # between two attempts
LOG_INTERVAL_S: Final = 60.0  # between log entries about one outage
_FEED: Final = (m.FollowChanges, m.WatchInodes)  # these never wait: a failure only invalidates caches
_NO_REQUEST: Final = 0  # in place of a request ID: the thread must not wait

log = get_logger(__name__)


def is_outage(error: DfsError) -> bool:
    """Return whether an error means that the cluster cannot serve a request now, and not that it has refused it."""
    if errors.is_out_of_space(error):
        return error.details.get(errors.SPACE) == errors.SPACE_FREEING
    if isinstance(error, errors.ConnectionFailed | errors.DeadlineExceeded | errors.ChainBroken):
        return True
    return error.retry in (Retry.SAME, Retry.REFRESH, Retry.UNKNOWN) or errors.SERVERS_DOWN in error.details


class _PerThread(threading.local):
    request = _NO_REQUEST  # the ID of the FUSE request that may wait


class _Attempts:
    """The attempts to send one mutation, all under the call ID that is in `message`."""

    def __init__(self, send: Send, message: m.Mutation, *, timeout_s: float, sent_s: float) -> None:
        self._send = send
        self._message = message
        self._timeout_s = timeout_s
        self.is_in_doubt = False  # an attempt has failed with an unknown outcome, so it may have been applied
        self._sent_s = sent_s  # the start of the first such attempt; until there is one, that of the latest attempt

    def may_repeat(self, failure: DfsError) -> bool:
        """Record a failure, and return whether another attempt is certain not to apply the mutation twice.

        The masters remember call IDs per client session, and forget a session that has been idle for long. They then
        refuse its calls, except call number 1, which opens a session: that one would be applied again. It is therefore
        resent only within `RESEND_WITHIN_S`, during which no session expires.
        """
        if failure.may_have_happened:
            self.is_in_doubt = True
        opens_session = self._message.call.sequence == 1
        if self.is_in_doubt and opens_session:
            next_attempt_ends_s = boot_s() + self._timeout_s
            return next_attempt_ends_s - self._sent_s <= RESEND_WITHIN_S
        return True

    def send_again(self) -> tuple[m.Message, bool]:
        if not self.is_in_doubt:
            self._sent_s = boot_s()
        return self._send(self._message, Deadline.after(self._timeout_s))


class OutageWaits(Interceptor):
    """Repeats failed calls during an outage, if `is_hard` is set. Thread-safe.

    The FUSE server maintains `callers` and `current`, which tell whether a thread serves a request that needs a reply.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self.is_hard = False  # the mount option `hard`
        self.callers: dict[int, int] = {}  # the calling thread of each unanswered FUSE request, by request ID
        self.current = _PerThread()
        self._lock = threading.Lock()
        self._waiting_count = 0
        self._logged_s = -math.inf  # when the current outage was last logged

    @property
    def is_waiting(self) -> bool:
        """Whether some request has outlasted its timeout."""
        return self._waiting_count > 0

    def outlasts(self, error: DfsError) -> bool:
        """Return whether this mount waits out an error, instead of reporting it to a program."""
        return self.is_hard and is_outage(error)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Let this thread's calls in the block fail at their timeout."""
        request = self.current.request
        self.current.request = _NO_REQUEST
        try:
            yield
        finally:
            self.current.request = request

    def repeat[**P, R](self, step: Callable[P, R], *arguments: P.args, **options: P.kwargs) -> R:
        """Run a step that is safe to repeat after any error, and start it again for as long as an outage lasts.

        The individual calls in the step do not wait out the outage. A commit must start again as a whole, because the
        masters do not keep its chunks through a long outage.
        """
        request = self.current.request
        self.current.request = _NO_REQUEST  # as `suspended`, which is slower
        try:
            return step(*arguments, **options)
        except DfsError as error:
            return self._wait_out(request, error, lambda: step(*arguments, **options))
        finally:
            self.current.request = request

    def wrap_ask(self, ask: Ask) -> Ask:
        """Repeat a query.

        A caller passes `is_patient=False` to handle the leader's "retry later" errors (`Retry.SAME`) itself. Those are
        raised at once, and only the other signs of an outage are waited out.
        """

        def waiting[T: m.Message](
            message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
        ) -> T:
            try:
                return ask(message, reply, deadline, is_patient=is_patient)
            except DfsError as error:
                request = _NO_REQUEST if isinstance(message, _FEED) else self.current.request
                return self._wait_out(
                    request,
                    error,
                    attempt=lambda: ask(message, reply, self._deadline(), is_patient=is_patient),
                    may_repeat=lambda failure: is_patient or failure.retry is not Retry.SAME,
                )

        return waiting

    def wrap_change(self, change: Mutate) -> Mutate:
        """Repeat a mutation that has had no effect, as when it has timed out while it waited for earlier calls."""

        def waiting[T: m.Message](build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline) -> T:
            try:
                return change(build, reply, deadline)
            except DfsError as error:
                return self._wait_out(
                    self.current.request,
                    error,
                    attempt=lambda: change(build, reply, self._deadline()),
                    may_repeat=lambda failure: not failure.may_have_happened,
                )

        return waiting

    def resend(self, send: Send, message: m.Message, error: DfsError, sent_s: float) -> tuple[m.Message, bool]:
        """Repeat a mutation under its call ID, after the attempt that began at `sent_s` has failed with `error`.

        Like `send`, return the reply and whether an earlier attempt may have been applied.
        """
        assert isinstance(message, m.Mutation), "only mutations are sent"
        attempts = _Attempts(send, message, timeout_s=self._timeout_s, sent_s=sent_s)
        try:
            reply, was_resent = self._wait_out(self.current.request, error, attempts.send_again, attempts.may_repeat)
        except DfsError as last_error:
            if attempts.is_in_doubt:  # the last error alone may suggest that nothing was applied
                last_error.details[errors.MAY_HAVE_HAPPENED] = "yes"
            raise
        return reply, was_resent or attempts.is_in_doubt

    def _deadline(self) -> Deadline:
        return Deadline.after(self._timeout_s)

    def _wait_out[R](
        self,
        request: int,
        error: DfsError,
        attempt: Callable[[], R],
        may_repeat: Callable[[DfsError], bool] = lambda _error: True,
    ) -> R:
        """Repeat a failed attempt for as long as the outage lasts and `request` needs a reply, or raise its error."""
        while self.outlasts(error) and request in self.callers and may_repeat(error):
            self._begin_wait(error, caller=self.callers.get(request, 0))
            try:
                time.sleep(PAUSE_S)
                if request not in self.callers or not may_repeat(error):  # either can change during the pause
                    break
                result = attempt()
            except DfsError as next_error:
                error = next_error
            else:
                self._log_end_of_outage()
                return result
            finally:
                with self._lock:
                    self._waiting_count -= 1
        try:
            raise error
        finally:  # its traceback has this frame, and the cycle would keep the buffers of a failed commit alive
            del error

    def _begin_wait(self, error: DfsError, caller: int) -> None:
        """Increment `_waiting_count`, and log the outage unless that was done recently."""
        with self._lock:
            self._waiting_count += 1
            now_s = time.monotonic()
            if now_s < self._logged_s + LOG_INTERVAL_S:
                return
            self._logged_s = now_s
        action = "calls wait until the cluster returns"
        log.warning("mount_waiting", process=caller, code=error.code, reason=error.message, action=action)

    def _log_end_of_outage(self) -> None:
        with self._lock:
            was_logged = self._logged_s > -math.inf
            self._logged_s = -math.inf
        if was_logged:
            log.info("mount_wait_ended")


class Resends(Interceptor):
    """Repeats a mutation under its call ID, with `OutageWaits.resend`.

    It is a separate interceptor because it belongs behind the call journal, which must record each mutation once.
    """

    def __init__(self, waits: OutageWaits) -> None:
        self._waits = waits

    def wrap_send(self, send: Send) -> Send:
        def waiting(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            sent_s = boot_s()
            try:
                return send(message, deadline)
            except DfsError as error:
                return self._waits.resend(send, message, error, sent_s)

        return waiting
