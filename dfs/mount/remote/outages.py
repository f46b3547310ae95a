"""Makes the FUSE requests of a `hard` mount wait until the cluster returns.

Every attempt has the mount's timeout. When it fails because of an outage, a step that is safe to repeat starts again:
a query, a mutation under its call ID, a read or a commit. Only a thread that serves a request waits, and only until
that request has its reply. Background work therefore never waits, and neither does the request of a killed process.

An infinite timeout would be simpler, but the calls of killed processes would occupy the threads and take effect hours
later. A mutation in flight still fails with ETIMEDOUT once the masters may have forgotten its session, because its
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
_FEED: Final = (m.FollowChanges, m.WatchInodes)  # a failure only invalidates caches


log = get_logger(__name__)


def is_outage(error: DfsError) -> bool:
    """Return whether an error means that the cluster cannot serve a request now, and not that it has refused it."""
    if errors.is_out_of_space(error):
        return error.details.get(errors.SPACE) == errors.SPACE_FREEING
    if isinstance(error, errors.ConnectionFailed | errors.DeadlineExceeded | errors.ChainBroken):
        return True
    return error.retry in (Retry.SAME, Retry.REFRESH, Retry.UNKNOWN) or errors.SERVERS_DOWN in error.details


class _PerThread(threading.local):
    request = 0  # the ID of the FUSE request that may wait


class OutageWaits(Interceptor):
    """Thread-safe. The server maintains `callers` and `current`. Nothing waits unless `is_hard` is set."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self.is_hard = False
        self.callers: dict[int, int] = {}  # by request ID: the calling thread, until it has its reply
        self.current = _PerThread()
        self._lock = threading.Lock()
        self._waiting_count = 0
        self._logged_s = -math.inf

    @property
    def is_waiting(self) -> bool:
        """Whether some request has outlasted its timeout."""
        return self._waiting_count > 0

    def outlasts(self, error: DfsError) -> bool:
        """Return whether the programs on this mount must not get an error."""
        return self.is_hard and is_outage(error)

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Let this thread's calls in the block fail at their timeout."""
        request, self.current.request = self.current.request, 0
        try:
            yield
        finally:
            self.current.request = request

    def repeat[**P, R](self, step: Callable[P, R], *arguments: P.args, **options: P.kwargs) -> R:
        """Run a step that is safe to repeat after any error. The calls in it do not wait; the step starts again.

        A commit needs that, because the masters do not keep its chunks through a long outage.
        """
        request, self.current.request = self.current.request, 0  # as `suspended`, which is slower
        try:
            return step(*arguments, **options)
        except DfsError as error:
            return self._wait(request, error, lambda: step(*arguments, **options))
        finally:
            self.current.request = request

    def wrap_ask(self, ask: Ask) -> Ask:
        def waiting[T: m.Message](
            message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
        ) -> T:
            try:
                return ask(message, reply, deadline, is_patient=is_patient)
            except DfsError as error:
                return self._wait(
                    0 if isinstance(message, _FEED) else self.current.request,
                    error,
                    lambda: ask(message, reply, self._deadline(), is_patient=is_patient),
                    lambda error: is_patient or error.retry is not Retry.SAME,
                )

        return waiting

    def wrap_change(self, change: Mutate) -> Mutate:
        """Repeat a mutation that has had no effect, as when it has timed out behind others. See also `Resends`."""

        def waiting[T: m.Message](build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline) -> T:
            try:
                return change(build, reply, deadline)
            except DfsError as error:
                return self._wait(
                    self.current.request,
                    error,
                    lambda: change(build, reply, self._deadline()),
                    lambda error: not error.may_have_happened,
                )

        return waiting

    def resend(self, send: Send, message: m.Message, error: DfsError, sent_s: float) -> tuple[m.Message, bool]:
        """Repeat a mutation under its call ID, after the attempt that began at `sent_s` has failed."""
        assert isinstance(message, m.Mutation), "only mutations are sent"
        doubts: list[DfsError] = []  # of the first attempt that may have been applied

        def may_repeat(error: DfsError) -> bool:
            if error.may_have_happened and not doubts:
                doubts.append(error)
            # The masters refuse any other call of an expired session, but the first one would open it again.
            is_too_late = message.call.sequence == 1 and boot_s() + self._timeout_s - sent_s > RESEND_WITHIN_S
            return not (doubts and is_too_late)

        def attempt() -> tuple[m.Message, bool]:
            nonlocal sent_s
            sent_s = sent_s if doubts else boot_s()
            return send(message, self._deadline())

        try:
            reply, was_resent = self._wait(self.current.request, error, attempt, may_repeat)
        except DfsError as last:
            if doubts:
                last.details[errors.MAY_HAVE_HAPPENED] = "yes"
            raise
        return reply, was_resent or bool(doubts)

    def _deadline(self) -> Deadline:
        return Deadline.after(self._timeout_s)

    def _wait[R](
        self,
        request: int,
        error: DfsError,
        attempt: Callable[[], R],
        may_repeat: Callable[[DfsError], bool] = lambda _error: True,
    ) -> R:
        """Repeat a failed attempt for as long as the outage lasts and `request` needs a reply, or raise its error."""
        while self.outlasts(error) and request in self.callers and may_repeat(error):
            self._begin(error, self.callers.get(request, 0))
            try:
                time.sleep(PAUSE_S)
                if request not in self.callers or not may_repeat(error):
                    break
                result = attempt()
            except DfsError as later:
                error = later
            else:
                self._log_return()
                return result
            finally:
                with self._lock:
                    self._waiting_count -= 1
        raise error

    def _begin(self, error: DfsError, caller: int) -> None:
        with self._lock:
            self._waiting_count += 1
            if (now_s := time.monotonic()) < self._logged_s + LOG_INTERVAL_S:
                return
            self._logged_s = now_s
        action = "calls wait until the cluster returns"
        log.warning("mount_waiting", process=caller, code=error.code, reason=error.message, action=action)

    def _log_return(self) -> None:
        with self._lock:
            logged_s, self._logged_s = self._logged_s, -math.inf
        if logged_s > -math.inf:
            log.info("mount_wait_ended")


class Resends(Interceptor):
    """The part of `OutageWaits` that belongs behind the call journal, which must record each mutation once."""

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
