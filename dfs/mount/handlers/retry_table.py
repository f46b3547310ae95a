"""The last requests of each thread that dfs.mount.handlers.stale_retries has refused with ESTALE.

They are also in the handover state, so that a restarted daemon recognizes a retry. That daemon gets the unanswered
requests again, with `k.RESENT` in their IDs.
"""

import threading
import time
from collections import OrderedDict
from dataclasses import dataclass
from typing import Final, NamedTuple

from dfs.mount.fuse import protocol as k
from dfs.mount.handover.state import HandoverState

RETRY_WITHIN_S: Final = 10.0  # how long the kernel may take to retry for a stale file
THREADS_MAX: Final = 1000  # threads whose last refusal for a stale path is remembered
_NOT_ENDED: Final = k.RESENT  # how a REFUSAL record stores an `ended_by` of None; no request has this ID


@dataclass(slots=True)
class FileRefusal:
    """A request that was refused because of a stale file. The request IDs are stored without `k.RESENT`."""

    request: int
    ended_by: int | None  # the last request of the retry, once that has ended
    slot: int  # of its REFUSAL record
    since_s: float

    def is_retried_by(self, caller: k.Header) -> bool:
        """Return whether a request of the refused thread belongs to the retry."""
        if time.monotonic() - self.since_s > RETRY_WITHIN_S:
            return False
        if self.ended_by is None:
            # If the refused request is resent, the previous daemon died before the kernel got the ESTALE.
            return caller.unique != self.request | k.RESENT
        return caller.unique == self.ended_by | k.RESENT  # the retry has ended, unless its last request is resent


class PathRefusal(NamedTuple):
    """A request for a node, or for its entry `name`, that was refused because of a stale path."""

    node: int
    name: str
    # When the invalidation of the outdated dentry was queued. This tells one move of a directory from the next. It is
    # None for a refusal by an earlier daemon, which does not record it.
    invalidated_s: float | None
    is_deferred: bool  # the request was a lookup and has passed; a creation of `name` is to be refused in its place

    def is_retry_of(self, earlier: PathRefusal) -> bool:
        """Return whether this request repeats an earlier one that has got ESTALE for the same move."""
        is_same_request = self.node == earlier.node and self.name == earlier.name
        return not earlier.is_deferred and is_same_request and earlier.invalidated_s in (self.invalidated_s, None)


@dataclass(slots=True)
class _Thread:
    """What is remembered about a calling thread. The two refusals are independent of each other."""

    file_refusal: FileRefusal | None = None
    path_refusal: PathRefusal | None = None
    path_slot: int | None = None  # of the STALE_PATH record, unless `path_refusal` is deferred


class RetryTable:
    """The last refusals of each thread, and their records in the handover state. Thread-safe.

    A file refusal expires after `RETRY_WITHIN_S`. A path refusal is evicted once `THREADS_MAX` threads have later ones.
    """

    def __init__(self, handover: HandoverState) -> None:
        self._handover = handover
        self._lock = threading.Lock()  # for changes; a thread's own entry is read without it
        self.threads: dict[int, _Thread] = {}  # by thread ID; only this class modifies it
        self._eviction_order: OrderedDict[int, None] = OrderedDict()  # the IDs with a `path_refusal`, oldest first
        for record, request in handover.refusals():
            ended_by = None if record.extra == _NOT_ENDED else record.extra
            refusal = FileRefusal(request=request, ended_by=ended_by, slot=record.slot, since_s=time.monotonic())
            self.threads[record.key] = _Thread(file_refusal=refusal)
        for record, name in handover.stale_paths():
            thread = self.threads.setdefault(record.key, _Thread())
            thread.path_refusal = PathRefusal(node=record.extra, name=name, invalidated_s=None, is_deferred=False)
            thread.path_slot = record.slot
            self._eviction_order[record.key] = None

    def begin_file_retry(self, caller: k.Header) -> None:
        """Make a request the file refusal of its thread."""
        now_s = time.monotonic()
        request = caller.unique & ~k.RESENT
        with self._lock:
            slot = self._handover.save_refusal(caller.pid, request, _NOT_ENDED)
            self._forget_file_refusals(caller.pid, now_s)
            thread = self.threads.setdefault(caller.pid, _Thread())
            thread.file_refusal = FileRefusal(request=request, ended_by=None, slot=slot, since_s=now_s)

    def end_file_retry(self, caller: k.Header) -> bool:
        """End the retry of a thread's file refusal if a request belongs to it. Return whether it does."""
        with self._lock:
            thread = self.threads.get(caller.pid)
            refusal = None if thread is None else thread.file_refusal
            if refusal is None or not refusal.is_retried_by(caller):
                return False
            refusal.ended_by = caller.unique & ~k.RESENT
            self._handover.records.set_extra(refusal.slot, refusal.ended_by)
            return True

    def _forget_file_refusals(self, thread_id: int, now_s: float) -> None:
        """Remove the refusal of one thread, and the expired ones of all others."""
        assert self._lock.locked()
        for other_id, thread in tuple(self.threads.items()):
            refusal = thread.file_refusal
            if refusal is None:
                continue
            if other_id == thread_id or now_s - refusal.since_s > RETRY_WITHIN_S:
                thread.file_refusal = None
                if thread.path_refusal is None:
                    del self.threads[other_id]
                self._handover.records.drop([refusal.slot])

    def remember_path_refusal(self, thread_id: int, refusal: PathRefusal) -> None:
        """Replace the path refusal of a thread, in constant time."""
        with self._lock:
            self._forget_path_refusal(thread_id)
            if len(self._eviction_order) >= THREADS_MAX:
                oldest_id = next(iter(self._eviction_order))
                self._forget_path_refusal(oldest_id)
            thread = self.threads.setdefault(thread_id, _Thread())
            thread.path_refusal = refusal
            self._eviction_order[thread_id] = None
            if not refusal.is_deferred:
                thread.path_slot = self._handover.save_stale_path(thread_id, refusal.node, refusal.name)

    def take_path_refusal(self, thread_id: int) -> PathRefusal | None:
        """Remove and return the path refusal of a thread."""
        with self._lock:
            return self._forget_path_refusal(thread_id)

    def _forget_path_refusal(self, thread_id: int) -> PathRefusal | None:
        assert self._lock.locked()
        thread = self.threads.get(thread_id)
        if thread is None:
            return None
        if thread.path_slot is not None:
            self._handover.records.drop([thread.path_slot])
            thread.path_slot = None
        refusal = thread.path_refusal
        thread.path_refusal = None
        self._eviction_order.pop(thread_id, None)
        if thread.file_refusal is None:
            del self.threads[thread_id]
        return refusal
