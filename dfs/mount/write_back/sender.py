"""Acquires directory delegations, sends the queue in batches, and returns the delegations when recalled or idle.

A delegate has two threads: one sends, and one waits for recalls. Neither needs a lock that a FUSE request can hold
while it waits for the masters. A successor sends the queue of its predecessor, and then returns its delegations.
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
from dfs.net import messages as m
from dfs.rules.ids import new_session_id
from dfs.runtime.clock import Deadline, boot_s
from dfs.runtime.log import get_logger
from dfs.system.waits import Condition

WRITE_BACK_AFTER_S: Final = 0.05  # the age of the oldest change at which a batch is sent
RETURN_AFTER_S: Final = 1.0  # without a change, the delegations are returned
RETRY_S: Final = 1.0  # after a failure, unless a program is waiting
BUSY_PAUSE_S: Final = 0.1  # after the masters have put off a part of a batch
POLLS_PER_LEASE: Final = 5
_REASONS: Final = {  # of a rejection, by its error code
    "": "it may depend on an earlier change that was rejected",
    errors.Conflict.code: "another client has changed the same entry",
}

log = get_logger(__name__)


class Sender:
    """Thread-safe. `lock` guards the fields, and is never held during a request."""

    def __init__(
        self,
        core: Core,
        handover: HandoverState,
        rejections: Rejections,
        chunk_size: int,
        invalidate: Callable[[Sequence[tuple[int, str, int]]], None],
    ) -> None:
        """`invalidate` drops the cached entries whose changes may have had another result than was computed."""
        self._core, self._handover, self._invalidate = core, handover, invalidate
        self.batches = Batches(core, chunk_size)
        self.lock = threading.RLock()
        self.changed = Condition(self.lock)
        self.queue, self.rejections = Queue(handover), rejections
        self.delegate: Delegate | None = None
        self.failure: errors.DfsError | None = None  # of the last attempt
        self._attempts = self._failed_attempt = 0
        self._due_s = 0.0  # when the next request is sent
        self._is_stopped = False
        for record in handover.latest(DELEGATE):
            self.delegate = Delegate(msgspec.msgpack.decode(record.body, type=DelegateNote), record.slot)
            self.delegate.is_ending, self.delegate.pace.queue_size_max = True, QUEUE_SIZE_MIN  # the link may be slow

    def reject_queue_before(self, time_ns: int) -> None:
        """Have the masters reject the whole queue if it began before a time. Call this before `resume`.

        They move the data of a delegate that they have forgotten to the trash.
        """
        if self.delegate is not None and self.queue and self.queue.changes[0].change.time_us * 1000 < time_ns:
            self._return(self.delegate)

    def resume(self) -> None:
        """Finish the work of the previous daemon, if any."""
        if (delegate := self.delegate) is not None:
            _start(self._run, delegate)
            _start(self._follow_recalls, delegate)

    def close(self, deadline: Deadline) -> None:
        """Send all changes and return the delegations. Retry until the deadline, unless only the return fails."""
        with self.lock:
            self.end()
            self.changed.wait_for(lambda: not self.queue, deadline.remaining_s())
            with suppress(errors.DfsError):
                self.give_back(deadline)
            self.stop()

    def stop(self) -> None:
        """End the threads without sending anything more."""
        with self.lock:
            self._is_stopped = True
            self.end()

    # --- requests of other threads --------------------------------------------------------------------------

    def acquire(self, inode: int, deadline: Deadline) -> None:
        """Acquire the delegation of a directory. One thread at a time may call this, while the queue is empty."""
        with self.lock:
            if is_new := self.delegate is None:
                note = DelegateNote(bytes(new_session_id()), self.queue.end)
                self.delegate = Delegate(note, self._handover.replace(None, DELEGATE, 0, note))
            delegate, asked_s = self.delegate, boot_s()
        assert delegate is not None, "assigned above"
        request = m.AcquireDirectory(NO_CALL, paths.at_inode(inode), delegate.note.id, is_new, has_working_set=True)
        try:
            with self._handover.calls.unrecorded():
                grant = self._core.calls.call(lambda call: replace(request, call=call), m.DirectoryGrant, deadline)
            with self.lock:
                if self.delegate is delegate:
                    delegate.take_grant(inode, grant, asked_s)
                    delegate.slot = self._handover.replace(delegate.slot, DELEGATE, 0, delegate.note)
        except errors.DfsError as error:
            if error.may_have_happened or isinstance(error, errors.Fenced):
                self.end()
            elif is_new:
                self._forget(delegate)
            raise
        finally:
            if is_new and self.delegate is delegate:
                _start(self._run, delegate)
                _start(self._follow_recalls, delegate)

    def add(self, queued: Queued, message: m.Mutation, reply: m.Message) -> None:
        """Queue a change. The caller holds the lock."""
        self.queue.append(queued, message, reply)
        if len(self.queue) == 1:
            self._due_s = boot_s() + WRITE_BACK_AFTER_S
            self.changed.notify_all()
        elif len(self.queue) == m.WRITE_BACK_CHANGES_MAX:
            self._hurry()

    def flush(self, deadline: Deadline, end: int | None = None) -> None:
        """Wait until the changes before the index `end`, or all current ones, are applied or rejected."""
        with self.lock:
            end = self.queue.end if end is None else end
            self._await(lambda: self.queue.start >= end, deadline)

    def end(self) -> None:
        """Take no more changes, and start to return the delegations."""
        with self.lock:
            if self.delegate is not None:
                self.delegate.is_ending = True
                self._hurry()

    def give_back(self, deadline: Deadline) -> None:
        """Send all changes, and wait until the delegations are returned."""
        with self.lock:
            if (delegate := self.delegate) is not None:
                self.end()
                self._await(lambda: self.delegate is not delegate, deadline)

    def _await(self, is_done: Callable[[], bool], deadline: Deadline) -> None:
        attempts = self._attempts
        while not is_done():
            if self.failure is not None and self._failed_attempt > attempts:
                raise _for_waiter(self.failure)
            if self._due_s:
                self._hurry()
            self.changed.wait(deadline.check("writing back earlier changes"))

    def _hurry(self) -> None:
        self._due_s = 0.0
        self.changed.notify_all()

    # --- the threads ----------------------------------------------------------------------------------------

    def _run(self, delegate: Delegate) -> None:
        while (batch := self._next_batch(delegate)) is not None:
            try:
                if batch:
                    self._send(delegate, batch)
                else:
                    self._return(delegate)
                    self._forget(delegate)
            except errors.DfsError as error:
                self._fail(error)
            except Exception:  # without this thread, the changes would be lost
                log.exception("mount_write_back_crashed")
                self._fail(errors.InternalError("the changes could not be written back; see the log of the mount"))

    def _next_batch(self, delegate: Delegate) -> list[Queued] | None:
        """Wait for work. Return an empty batch if the delegations must be returned, and None after that."""
        with self.lock:
            while self.delegate is delegate and not self._is_stopped:
                due_s = self._due_s if self.queue or delegate.is_ending else delegate.used_s + RETURN_AFTER_S
                if (wait_s := due_s - boot_s()) <= 0:
                    delegate.is_ending |= not self.queue
                    self._attempts += 1
                    self._due_s = 0.0 if delegate.is_ending else boot_s() + WRITE_BACK_AFTER_S
                    return self.queue.batch(delegate.pace.batch_size_max)
                self.changed.wait(wait_s)
            return None

    def _send(self, delegate: Delegate, batch: list[Queued]) -> None:
        start, began_s = self.queue.start - delegate.note.start, boot_s()
        sent_count, reply = self.batches.send(delegate, start, batch)
        delegate.pace.record(sum(queued.size for queued in batch[:sent_count]), boot_s() - began_s)
        done, rejected = batch[: reply.count - start], list[Queued]()
        for position, queued in enumerate(done, start):
            if (code := _rejection_code(reply, position)) is not None:
                _log_rejection(queued.change, code)
                rejected.append(queued)
        if reply.must_return:
            self.end()
            self._invalidate([entry for queued in done for entry in queued.entries])
        with self.lock:
            if rejected:
                self.rejections.add(rejected)
            self.queue.remove(len(done))
            delegate.allow(reply.allowance, self.queue.changes)
            self.failure = None
            has_batch = len(self.queue) >= m.WRITE_BACK_CHANGES_MAX or self.queue.size >= delegate.pace.batch_size_max
            if has_batch or delegate.is_ending:
                self._due_s = 0.0
            self.changed.notify_all()
            if len(done) < sent_count:
                self.changed.wait_for(lambda: self._is_stopped, BUSY_PAUSE_S)

    def _return(self, delegate: Delegate) -> None:
        self._core.change(lambda call: m.ReturnDirectories(call, delegate.note.id), m.Done)

    def _fail(self, error: errors.DfsError) -> None:
        with self.lock:
            if self.queue and (self.failure is None or self.failure.code != error.code):
                path = self.queue.changes[0].change.paths[0]
                log.warning("mount_commit_failed", path=path, code=error.code, reason=error.message)
            self.failure, self._failed_attempt, self._due_s = error, self._attempts, boot_s() + RETRY_S
            self.changed.notify_all()

    def _forget(self, delegate: Delegate) -> None:
        with self.lock:
            self._handover.records.drop([delegate.slot])
            self.delegate, self.failure, delegate.is_ending = None, None, True
            self.changed.notify_all()

    def _follow_recalls(self, delegate: Delegate) -> None:
        """Poll until the delegations are returned. The leader narrows those of a mount that falls silent."""
        poll_s = lease_s() / POLLS_PER_LEASE
        request = m.FollowRecalls(delegate.note.id, math.ceil(poll_s * 1000))
        while self.delegate is delegate and not self._is_stopped:
            asked_s = boot_s()
            try:
                is_valid = not self._core.ask(request, m.FollowRecallsReply).are_directories_recalled
            except errors.DfsError:
                is_valid = False
            with self.lock:
                if is_valid and not delegate.is_ending:
                    delegate.valid_until_s = asked_s + lease_s()
                    continue
                if self.delegate is delegate:
                    self.end()
                self.changed.wait_for(lambda: self.delegate is not delegate, asked_s + poll_s - boot_s())


def _start(work: Callable[[Delegate], None], delegate: Delegate) -> None:
    threading.Thread(target=work, args=(delegate,), name="dfs-mount-write-back", daemon=True).start()


def _rejection_code(reply: m.WriteBackReply, position: int) -> str | None:
    """Return the error code of a change, "" if it was rejected because of an earlier one, or None if it was applied."""
    if reply.rejected_from is not None and position >= reply.rejected_from:
        return reply.reason if position == reply.rejected_from else ""
    return next((code for index, code in reply.rejected if index == position), None)


def _log_rejection(change: m.DeferredChange, code: str) -> None:
    names = dict(zip(("path", "target"), change.paths, strict=False))
    reason = _REASONS.get(code, "the masters could not apply it")
    action = change.action.name.lower()
    log.error("mount_change_rejected", action=action, **names, code=code or errors.Conflict.code, reason=reason)


def _for_waiter(failure: errors.DfsError) -> errors.DfsError:
    """Return the error for a call that was not sent because of a failed batch. It says nothing about its own file."""
    text = f"earlier changes could not be written back: {failure.message}"
    if isinstance(failure, GONE) or failure.retry is errors.Retry.UNKNOWN:
        return errors.DfsError(text)
    details = {name: value for name, value in failure.details.items() if name != errors.MAY_HAVE_HAPPENED}
    return m.ErrorReply(failure.code, text, details).error()
