"""Recognizes the kernel's retry of a system call that failed with ESTALE.

The kernel retries only once, in the same thread, so the retry must not fail with ESTALE again. That holds across a
daemon crash, because each refusal is in the handover state.
"""

import threading
import time
from dataclasses import dataclass
from typing import Final

from dfs.mount.fuse import protocol as k
from dfs.mount.handover.state import HandoverState

RETRY_WITHIN_S: Final = 10.0  # how long the kernel may take to retry
_PENDING: Final = k.RESENT  # no request has this ID


@dataclass(slots=True)
class _Refusal:
    request: int  # that failed with ESTALE
    ended_by: int  # the last request of the retry, or `_PENDING`
    slot: int
    since_s: float


class StaleRetries:
    """The last refusal of each thread. Thread-safe."""

    def __init__(self, handover: HandoverState) -> None:
        self._handover = handover
        self._lock = threading.Lock()
        self._refusals = {
            record.key: _Refusal(request, record.extra, record.slot, time.monotonic())
            for record, request in handover.refusals()
        }

    def begin(self, caller: k.Header) -> None:
        """Record that a request is about to fail with ESTALE."""
        now_s, request = time.monotonic(), caller.unique & ~k.RESENT
        with self._lock:
            slot = self._handover.save_refusal(caller.pid, request, _PENDING)
            for thread, old in tuple(self._refusals.items()):
                if thread == caller.pid or now_s - old.since_s > RETRY_WITHIN_S:
                    self._handover.records.drop([self._refusals.pop(thread).slot])
            self._refusals[caller.pid] = _Refusal(request, _PENDING, slot, now_s)

    def is_retry(self, caller: k.Header) -> bool:
        """Return whether a request belongs to a retry."""
        refusal = self._refusals.get(caller.pid)
        if refusal is None or time.monotonic() - refusal.since_s > RETRY_WITHIN_S:
            return False
        if refusal.ended_by == _PENDING:
            return caller.unique != refusal.request | k.RESENT  # then the kernel never got the ESTALE
        return caller.unique == refusal.ended_by | k.RESENT

    def end(self, caller: k.Header) -> bool:
        """Return whether a request belongs to a retry, which ends with it."""
        if caller.pid not in self._refusals:
            return False
        with self._lock:
            if not self.is_retry(caller):
                return False
            refusal = self._refusals[caller.pid]
            refusal.ended_by = caller.unique & ~k.RESENT
            self._handover.records.set_extra(refusal.slot, refusal.ended_by)
            return True
