"""Acquires directory delegations, sends the deferred changes in batches, and returns the delegations.

A *delegation* reserves a subtree for this mount, which answers changes there locally and puts them in a *queue*. The
mount holds all of its delegations under one random ID, that of the *delegate*. A delegate lives as follows:

1. The first `AcquireDirectory` registers it. Later ones add subtrees.
2. One thread sends the queue with `WriteBack`. The reply says which changes were applied, and which were *rejected*.
3. Another thread polls with `FollowRecalls`. The masters *recall* the delegations when another client needs them.
4. After a recall, an idle period, or a call with an unknown outcome, the delegate is *ending*: it takes no more
   changes. Once the queue is empty, `ReturnDirectories` ends it. The next delegation gets a new delegate.

Neither thread needs a lock that a FUSE request can hold while it waits for the masters. A daemon that takes over sends
the queue of its predecessor, and then returns its delegations.
"""

import math
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.core import Core
from dfs.client.write.upload import NO_CALL
from dfs.mount.handover.formats import DELEGATE
from dfs.mount.handover.state import HandoverState
from dfs.mount.status import GONE
from dfs.mount.write_back.batches import Batches
from dfs.mount.write_back.delegate import Delegate, DelegateNote, lease_s
from dfs.mount.write_back.pace import QUEUE_SIZE_MIN
from dfs.mount.write_back.queue import Queue, Queued
from dfs.mount.write_back.rejections import Rejections
from dfs.mount.write_back.view import FeedEntry
from dfs.net import messages as m
from dfs.rules.ids import new_session_id
from dfs.runtime.clock import Deadline, boot_s
from dfs.runtime.log import get_logger
from dfs.system.waits import Condition

WRITE_BACK_AFTER_S: Final = 0.05  # the age of the oldest change at which a batch is sent
RETURN_AFTER_S: Final = 1.0  # without a change, the delegations are returned
RETRY_S: Final = 1.0  # after a failure, unless a program is waiting
BUSY_PAUSE_S: Final = 0.1  # after the masters have put off a part of a batch
POLLS_PER_LEASE: Final = 5  # for recalls
_AT_ONCE: Final = 0.0  # a due time that has always passed
_DEPENDENT: Final = ""  # in place of an error code: the change was rejected because of an earlier one
_REASONS: Final = {  # of a rejection, by its error code
    _DEPENDENT: "it may depend on an earlier change that was rejected",
    errors.Conflict.code: "another client has changed the same entry",
}

log = get_logger(__name__)


class Sender:
    """Owns the queue and the current delegate, if any, and runs that delegate's two threads.

    Thread-safe. `lock` guards the fields, and is never held during a request.
    """

    def __init__(
        self,
        core: Core,
        handover: HandoverState,
        rejections: Rejections,
        chunk_size: int,
        invalidate: Callable[[Sequence[FeedEntry]], None],
    ) -> None:
        """`invalidate` drops the cached entries whose changes may have had another result than was computed."""
        self._core = core
        self._handover = handover
        self._invalidate = invalidate
        self.batches = Batches(core, chunk_size)
        self.lock = threading.RLock()
        self.changed = Condition(self.lock)
        self.queue = Queue(handover)
        self.rejections = rejections
        self.delegate: Delegate | None = None
        self.failure: errors.DfsError | None = None  # of the sending thread's last request; None after a success
        self._attempt_count = 0  # of the requests that the sending thread has begun
        self._failed_attempt = 0  # the number of the attempt that caused `failure`
        self._due_s = _AT_ONCE  # when the next request is sent
        self._is_stopped = False
        for record in handover.latest(DELEGATE):  # the previous daemon's delegate, if it had one
            note = msgspec.msgpack.decode(record.body, type=DelegateNote)
            self.delegate = Delegate(note, record.slot)
            self.delegate.is_ending = True
            self.delegate.pace.queue_size_max = QUEUE_SIZE_MIN  # the link may be slow

    def reject_queue_before(self, time_ns: int) -> None:
        """Have the masters reject the whole queue if it began before a time. Call this before `resume`.

        This keeps a queue that an earlier mount has left from overwriting the work of a later Kubernetes pod. The
        delegations are returned before the queue is sent, so the masters no longer know the delegate, and move the data
        of its changes to the trash.
        """
        if self.delegate is None or not self.queue:
            return
        oldest = self.queue.changes[0].change
        if oldest.time_us * 1000 < time_ns:
            self._send_return(self.delegate)

    def resume(self) -> None:
        """Finish the work of the previous daemon, if any."""
        if (delegate := self.delegate) is not None:
            self._start_threads(delegate)

    def close(self, deadline: Deadline) -> None:
        """Send all changes, with retries until the deadline. Then try to return the delegations."""
        with self.lock:
            self.start_return()
            self.changed.wait_for(lambda: not self.queue, deadline.remaining_s())
            with suppress(errors.DfsError):
                self.return_and_wait(deadline)
            self.stop()

    def stop(self) -> None:
        """End the threads without sending anything more."""
        with self.lock:
            self._is_stopped = True
            self.start_return()  # here it only refuses further changes, and wakes the threads

    # --- requests of other threads --------------------------------------------------------------------------

    def acquire(self, inode: int, deadline: Deadline) -> None:
        """Acquire the delegation of a directory. One thread at a time may call this, while the queue is empty."""
        with self.lock:
            delegate = self.delegate
            is_new = delegate is None
            if delegate is None:
                note = DelegateNote(id=bytes(new_session_id()), start=self.queue.end)
                slot = self._handover.replace(None, DELEGATE, key=0, value=note)
                delegate = Delegate(note, slot)
                self.delegate = delegate
            asked_s = boot_s()
        request = m.AcquireDirectory(
            NO_CALL, path=paths.at_inode(inode), delegate=delegate.note.id, is_new=is_new, has_working_set=True
        )
        try:
            with self._handover.calls.unrecorded():
                grant = self._core.calls.call(lambda call: replace(request, call=call), m.DirectoryGrant, deadline)
            with self.lock:
                if self.delegate is delegate:
                    delegate.take_grant(inode, grant, asked_s)
                    delegate.slot = self._handover.replace(delegate.slot, DELEGATE, key=0, value=delegate.note)
        except errors.DfsError as error:
            if error.may_have_happened or isinstance(error, errors.Fenced):  # it is not known what the delegate holds
                self.start_return()
            elif is_new:  # the masters do not know the ID, so there is nothing to return
                self._drop_delegate(delegate)
            raise
        finally:
            if is_new and self.delegate is delegate:
                self._start_threads(delegate)

    def add(self, queued: Queued, message: m.Mutation, reply: m.Message) -> None:
        """Queue a change. It is sent after `WRITE_BACK_AFTER_S`, or as soon as a batch is full."""
        assert self.lock.locked()
        self.queue.append(queued, message, reply)
        if len(self.queue) == 1:
            self._due_s = boot_s() + WRITE_BACK_AFTER_S
            self.changed.notify_all()
        elif len(self.queue) == m.WRITE_BACK_CHANGES_MAX:
            self._hurry()

    def unsent_paths(self) -> list[str]:
        """Return the paths of the queued changes, each once. For a rename, that is the target."""
        with self.lock:
            return list(dict.fromkeys(queued.change.paths[-1] for queued in self.queue.changes))

    def flush(self, deadline: Deadline, end: int | None = None) -> None:
        """Wait until the changes before the index `end`, or all current ones, are applied or rejected."""
        with self.lock:
            if end is None:
                end = self.queue.end
            self._await(lambda: self.queue.start >= end, deadline)

    def start_return(self) -> None:
        """Take no more changes. The sending thread then sends the queue, and returns the delegations."""
        with self.lock:
            if self.delegate is not None:
                self.delegate.is_ending = True
                self._hurry()

    def return_and_wait(self, deadline: Deadline) -> None:
        """Like `start_return`, but wait until the delegations are returned."""
        with self.lock:
            if (delegate := self.delegate) is not None:
                self.start_return()
                self._await(lambda: self.delegate is not delegate, deadline)

    def _await(self, is_done: Callable[[], bool], deadline: Deadline) -> None:
        """Make the sending thread skip its pauses until `is_done`.

        If it fails, raise its error, but only that of an attempt that began after this call: an older one may be stale.
        """
        assert self.lock.locked()
        earlier_attempts = self._attempt_count
        while not is_done():
            if self.failure is not None and self._failed_attempt > earlier_attempts:
                raise _for_waiter(self.failure)
            if self._due_s != _AT_ONCE:
                self._hurry()
            self.changed.wait(deadline.check("writing back earlier changes"))

    def _hurry(self) -> None:
        assert self.lock.locked()
        self._due_s = _AT_ONCE
        self.changed.notify_all()

    # --- the threads ----------------------------------------------------------------------------------------

    def _start_threads(self, delegate: Delegate) -> None:
        for work in self._send_queue, self._follow_recalls:
            threading.Thread(target=work, args=(delegate,), name="dfs-mount-write-back", daemon=True).start()

    def _send_queue(self, delegate: Delegate) -> None:
        """Run the sending thread: send batches, and finally return the delegations."""
        while (batch := self._next_batch(delegate)) is not None:
            try:
                if batch:
                    self._send_batch(delegate, batch)
                else:
                    self._send_return(delegate)
                    self._drop_delegate(delegate)
            except errors.DfsError as error:
                self._record_failure(error)
            except Exception:  # without this thread, the changes would be lost
                log.exception("mount_write_back_crashed")
                crash = errors.InternalError("the changes could not be written back; see the log of the mount")
                self._record_failure(crash)

    def _next_batch(self, delegate: Delegate) -> list[Queued] | None:
        """Wait until a request is due. An empty batch means to return the delegations, and None ends the thread."""
        with self.lock:
            while self.delegate is delegate and not self._is_stopped:
                is_idle = not self.queue and not delegate.is_ending
                due_s = delegate.used_s + RETURN_AFTER_S if is_idle else self._due_s
                wait_s = due_s - boot_s()
                if wait_s > 0:
                    self.changed.wait(wait_s)
                    continue
                if is_idle:
                    delegate.is_ending = True
                self._attempt_count += 1
                self._due_s = _AT_ONCE if delegate.is_ending else boot_s() + WRITE_BACK_AFTER_S
                return self.queue.batch(delegate.pace.batch_size_max)
            return None

    def _send_batch(self, delegate: Delegate, batch: list[Queued]) -> None:
        """Send a batch, and remove the changes that the masters have applied or rejected from the queue."""
        start = self.queue.start - delegate.note.start  # the masters count from the delegate's first change
        began_s = boot_s()
        sent_count, reply = self.batches.send(delegate, start, batch)
        sent_size = sum(queued.size for queued in batch[:sent_count])
        delegate.pace.record(sent_size, duration_s=boot_s() - began_s)
        done = batch[: reply.count - start]  # the masters may put off the last changes
        rejected: list[Queued] = []
        for position, queued in enumerate(done, start):
            if (code := _rejection_code(reply, position)) is not None:
                _log_rejection(queued.change, code)
                rejected.append(queued)
        if reply.must_return:  # the results may differ from those that the mount has computed
            self.start_return()
            self._invalidate([entry for queued in done for entry in queued.entries])
        with self.lock:
            if rejected:
                self.rejections.add(rejected)
            self.queue.remove(len(done))
            delegate.set_allowance(reply.allowance, unsent=self.queue.changes)
            self.failure = None
            fills_batch = len(self.queue) >= m.WRITE_BACK_CHANGES_MAX or self.queue.size >= delegate.pace.batch_size_max
            if fills_batch or delegate.is_ending:
                self._due_s = _AT_ONCE
            self.changed.notify_all()
            if len(done) < sent_count:  # the masters are busy
                self.changed.wait_for(lambda: self._is_stopped, BUSY_PAUSE_S)

    def _send_return(self, delegate: Delegate) -> None:
        self._core.change(lambda call: m.ReturnDirectories(call, delegate.note.id), m.Done)

    def _record_failure(self, error: errors.DfsError) -> None:
        """Record a failed attempt for the threads that wait, and schedule the next one."""
        with self.lock:
            is_new_error = self.failure is None or self.failure.code != error.code
            if self.queue and is_new_error:
                oldest = self.queue.changes[0].change
                log.warning("mount_commit_failed", path=oldest.paths[0], code=error.code, reason=error.message)
            self.failure = error
            self._failed_attempt = self._attempt_count
            self._due_s = boot_s() + RETRY_S
            self.changed.notify_all()

    def _drop_delegate(self, delegate: Delegate) -> None:
        with self.lock:
            self._handover.records.drop([delegate.slot])
            self.delegate = None
            self.failure = None
            delegate.is_ending = True
            self.changed.notify_all()

    def _follow_recalls(self, delegate: Delegate) -> None:
        """Renew the lease with each poll that finds no recall. After a recall or an error, end the delegate.

        Polling continues until the delegations are returned. Otherwise the leader would take the mount for
        unresponsive, and let other clients into parts of its subtrees (dfs.master.files.delegate_tracker).
        """
        poll_s = lease_s() / POLLS_PER_LEASE
        request = m.FollowRecalls(delegate.note.id, wait_ms=math.ceil(poll_s * 1000))
        while self.delegate is delegate and not self._is_stopped:
            asked_s = boot_s()
            try:
                reply = self._core.ask(request, m.FollowRecallsReply)
                is_valid = not reply.are_directories_recalled
            except errors.DfsError:
                is_valid = False
            with self.lock:
                if is_valid and not delegate.is_ending:
                    delegate.valid_until_s = asked_s + lease_s()
                    continue
                if self.delegate is delegate:
                    self.start_return()
                pause_s = asked_s + poll_s - boot_s()
                self.changed.wait_for(lambda: self.delegate is not delegate, pause_s)


def _rejection_code(reply: m.WriteBackReply, position: int) -> str | None:
    """Return the error code of a rejected change, which may be `_DEPENDENT`, or None if it was applied."""
    if reply.rejected_from is not None:
        if position == reply.rejected_from:
            return reply.reason
        if position > reply.rejected_from:
            return _DEPENDENT
    return next((code for index, code in reply.rejected if index == position), None)


def _log_rejection(change: m.DeferredChange, code: str) -> None:
    names = dict(zip(("path", "target"), change.paths, strict=False))
    reason = _REASONS.get(code, "the masters could not apply it")
    action = change.action.name.lower()
    log.error("mount_change_rejected", action=action, **names, code=code or errors.Conflict.code, reason=reason)


def _for_waiter(failure: errors.DfsError) -> errors.DfsError:
    """Return the error for a call that was not sent, because the batch before it has failed.

    It must not suggest that the call's own file is gone, or that the call may have been applied.
    """
    text = f"earlier changes could not be written back: {failure.message}"
    if isinstance(failure, GONE) or failure.retry is errors.Retry.UNKNOWN:
        return errors.DfsError(text)
    details = {name: value for name, value in failure.details.items() if name != errors.MAY_HAVE_HAPPENED}
    return m.ErrorReply(failure.code, text, details).error()
