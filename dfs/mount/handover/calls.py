"""A journal of the mutations that a daemon sends, which makes them exactly-once across a daemon crash.

An *operation* is a FUSE request or the commit of a file, and makes any number of *calls* to the masters. Each call is
recorded before it is sent, and its reply before it is used. The records are dropped when the operation ends.

A successor runs an unfinished operation again from the start: a request that the kernel resends, or a commit that was
in flight. A call that repeats a recorded one gets the recorded reply. If there is none, the recorded call is resent
under its original call ID, for which the masters return the original reply. A daemon also replays its own calls in this
way, after a commit whose outcome is unknown.

For example, a daemon dies after it has sent the `Rename` of a RENAME request. The successor handles the request again,
and builds a `Rename` with a new call ID. The journal sends the recorded message in its place, so the program gets the
success of the first rename instead of ENOENT.

A *deferred* call is one that write-back has queued and answered locally (dfs.mount.write_back).

The recorded calls of an operation have one owner at a time: `_Operation` while an attempt runs, and `_Unfinished`
between attempts. `CallJournal` sends and records the calls of each thread's current operation.
"""

import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Final

import msgspec

from dfs.client.rpc.interceptors import Interceptor, Send
from dfs.errors import DfsError
from dfs.mount.handover.records import Record, Records
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

# Record kinds
CALL: Final = 1  # key: the operation; extra: the message's type code; body: the message, with its call ID
REPLY: Final = 2  # key: the slot of the call; extra: the type code, and RESENT; body: the reply
BEGUN: Final = 13  # key: the operation; extra: how many daemons had started it before the one that wrote this
DEFERRED: Final = 24  # a call and its local reply; key: the operation; extra: its index in the write-back queue

COMMIT: Final = 1 << 63  # in the key of an operation: it is a commit; other keys are the IDs of FUSE requests
RESENT: Final = 1 << 32  # in a REPLY: an error for a call that was sent before, and so may have been applied

_PATH_FIELDS: Final = ("path", "source", "target")
_MATCHED_FIELDS: Final = ("offset", "size", "name", "is_same_content")  # see `_signature`

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_deferred: Final = msgspec.msgpack.Decoder(list[tuple[int, msgspec.Raw]]).decode

log = get_logger(__name__)


@dataclass(slots=True, eq=False)
class _Call:
    """A recorded call, and its reply if one arrived."""

    message: m.Message
    reply: m.Message | None
    slots: list[int]  # of the call's record, and then of the reply's
    was_resent: bool = False  # see `RESENT`


class _Unfinished:
    """The records of the operations that wait for a replay. An operation takes its records out when it starts again."""

    def __init__(self, records: Records, found: list[Record], queue_end: int) -> None:
        self._records = records
        self._calls: defaultdict[int, list[_Call]] = defaultdict(list)  # by operation
        self._begun = {record.key: record for record in found if record.kind == BEGUN}
        replies = {record.key: record for record in found if record.kind == REPLY}
        for record in found:
            if record.kind == CALL:
                self._calls[record.key].append(_recovered_call(record, replies.get(record.slot)))
            elif record.kind == DEFERRED:
                if record.extra < queue_end:
                    self._calls[record.key].append(_recovered_deferred_call(record))
                else:
                    records.drop([record.slot])

    @property
    def keys(self) -> set[int]:
        return {*self._calls, *self._begun}

    def put_calls(self, key: int, calls: list[_Call]) -> None:
        self._calls[key] = calls

    def take_calls(self, key: int) -> list[_Call]:
        return self._calls.pop(key, [])

    def take_begun(self, key: int) -> Record | None:
        return self._begun.pop(key, None)

    def forget(self, key: int) -> None:
        for call in self.take_calls(key):
            self._records.drop(call.slots)
        if (begun := self.take_begun(key)) is not None:
            self._records.drop([begun.slot])


class _Operation:
    """One attempt at an operation. From `__enter__` to `__exit__`, it owns the recorded calls of the operation.

    A first attempt only adds calls to `sent`. A replay starts with the recorded calls in `pending`, and moves each to
    `sent` when it repeats it. Other classes only read these two lists.
    """

    __slots__ = (
        "_is_last_replayed",
        "_is_resent_by_kernel",
        "_local",
        "_outer",
        "_records",
        "_slots",
        "_unfinished",
        "key",
        "pending",
        "sent",
    )

    def __init__(
        self, key: int, records: Records, unfinished: _Unfinished, local: _PerThread, *, is_resent: bool
    ) -> None:
        self.key = key
        self.pending: list[_Call] = []  # the calls of earlier attempts that this one has not repeated yet
        self.sent: list[_Call] = []  # the calls of this attempt, whether new or repeated
        self._records = records
        self._unfinished = unfinished
        self._local = local
        self._is_resent_by_kernel = is_resent
        self._outer: _Operation | None = None  # the operation in which this one is nested
        self._is_last_replayed = False  # the last call got its reply in an earlier attempt
        self._slots: list[int] = []  # of all its records

    def __enter__(self) -> int:
        """Take over the calls of earlier attempts, and become this thread's current operation."""
        if calls := self._unfinished.take_calls(self.key):
            self.pending = calls
            self._slots = [slot for call in calls for slot in call.slots]
        self._outer = self._local.operation
        self._local.operation = self
        return self._count_attempt() if self._is_resent_by_kernel else 0

    def __exit__(self, error_type: object, *_error: object) -> None:
        """Drop the records, unless this is a failed commit with an unanswered call, which a retry must replay."""
        self._local.operation = self._outer
        if error_type is not None and self.key & COMMIT and self.is_unanswered:
            self._unfinished.put_calls(self.key, self.sent + self.pending)
        elif self._slots:
            self._records.drop(reversed(self._slots))  # replies first: if the daemon dies, the call is resent

    def _count_attempt(self) -> int:
        """Record that one more daemon has started the operation; return how many did before."""
        begun = self._unfinished.take_begun(self.key)
        count = 1 if begun is None else begun.extra + 1  # the first daemon does not record its attempt
        slot = self._records.put(BEGUN, self.key, count)
        self._slots = [slot, *self._slots]
        if begun is not None:
            self._records.drop([begun.slot])
        return count

    def take(self, message: m.Message) -> _Call | None:
        """Move the first pending call that `message` repeats to `sent`, and return it."""
        for index, call in enumerate(self.pending):
            if _signature(call.message) == _signature(message):
                self.sent.append(call)
                self._is_last_replayed = call.reply is not None
                return self.pending.pop(index)
        return None

    def add(self, message: m.Message, slot: int, reply: m.Message | None = None) -> _Call:
        """Add a new call whose record is in `slot`. Only a deferred call already has its reply."""
        call = _Call(message, reply, [slot])
        self._is_last_replayed = False
        self.sent.append(call)
        self._slots.append(slot)
        return call

    def add_reply(self, call: _Call, reply: m.Message, slot: int) -> None:
        """Add the reply to a call. Its record is in `slot`."""
        call.reply = reply
        call.slots = [*call.slots, slot]
        self._slots.append(slot)

    def discard(self, call: _Call) -> None:
        """Remove a call that had no effect, and drop its record."""
        self.sent.remove(call)
        self._slots.remove(call.slots[0])
        self._records.drop(call.slots)

    @property
    def is_unanswered(self) -> bool:
        """Whether this attempt, which has failed, does not know the outcome of one of the operation's calls.

        That is so if a call has no reply. It is also so if a replay has failed before it has repeated all recorded
        calls, unless it has failed because the masters refused a call.
        """
        if any(call.reply is None for call in self.sent):
            return True
        return bool(self.pending) and not self._is_refused

    @property
    def _is_refused(self) -> bool:
        """Whether the masters have refused the last call.

        A replayed error does not count, because the earlier attempt went on after it.
        """
        if not self.sent or self._is_last_replayed:
            return False
        return isinstance(self.sent[-1].reply, m.ErrorReply)


class _PerThread(threading.local):
    operation: _Operation | None = None  # the innermost one


def _signature(message: m.Message) -> tuple[object, ...]:
    """Return what identifies a call within one operation. A call repeats a recorded one that has the same signature.

    Paths are left out, because the same file may have been addressed by another path before a rename or an upgrade.
    """
    # One write of several merged regions has the same offset as a write of the first alone, but another length.
    length = sum(extent.length for extent in message.extents) if isinstance(message, m.WriteRange) else 0
    fields = [getattr(message, name, None) for name in _MATCHED_FIELDS]
    return type(message), length, *fields


def _updated_for_retry(sent: m.Message, wanted: m.Message) -> m.Message:
    """Return an unanswered call of a commit with the attributes that its retry wants.

    `sent` is the recorded call, whose call ID is kept, and `wanted` is what the retry would send. For example, `sent`
    carried the mode of a chmod, which then returned an error. That mode must not take effect with the retry, which may
    follow other clients' changes. For the same reason, the call no longer applies to a later revision than it names.
    """
    if isinstance(sent, m.CommitFile | m.Truncate | m.WriteRange):
        sent = msgspec.structs.replace(sent, accepts_later=False)
    if isinstance(wanted, m.CommitFile | m.SetAttributes):
        return msgspec.structs.replace(sent, attributes=wanted.attributes)
    return sent


def _paths(message: m.Message) -> list[str]:
    return [getattr(message, name, "") for name in _PATH_FIELDS]


def _recovered_call(record: Record, reply: Record | None) -> _Call:
    """Decode a CALL record, and the REPLY record that names its slot."""
    message = m.decode(record.extra, record.body)
    if reply is None or reply.number < record.number:  # an older reply is that of an earlier call in the same slot
        return _Call(message, reply=None, slots=[record.slot])
    return _Call(
        message,
        reply=m.decode(reply.extra & ~RESENT, reply.body),
        slots=[record.slot, reply.slot],
        was_resent=bool(reply.extra & RESENT),
    )


def _recovered_deferred_call(record: Record) -> _Call:
    message, reply = (m.decode(type_code, bytes(body)) for type_code, body in _decode_deferred(record.body))
    return _Call(message, reply, slots=[record.slot])


class CallJournal(Interceptor):
    """Records and replays the calls that each thread makes within `recording`. Thread-safe."""

    def __init__(self, records: Records, found: list[Record], queue_end: int = 0) -> None:
        """`found` has the records of earlier daemons, oldest first.

        `queue_end` is the end of their write-back queue. A deferred call from that index on never entered the queue.
        """
        self._records = records
        self._local = _PerThread()
        self._unfinished = _Unfinished(records, found, queue_end)

    # --- operations -----------------------------------------------------------------------------------------

    @property
    def keys(self) -> set[int]:
        """The operations that an earlier daemon left unfinished."""
        return self._unfinished.keys

    def recording(self, key: int, *, is_resent: bool = False) -> AbstractContextManager[int]:
        """Record this thread's calls for the operation `key` until the block ends.

        `is_resent` is for a FUSE request that the kernel has resent. The block then gets the number of earlier daemons
        that started the request, and otherwise 0.
        """
        return _Operation(key, self._records, self._unfinished, self._local, is_resent=is_resent)

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Do not record this thread's calls in the block.

        This is for idempotent calls that a successor derives from the state of a file. It might skip one, and then
        mistake its record for that of a later call.
        """
        operation = self._local.operation
        self._local.operation = None
        try:
            yield
        finally:
            self._local.operation = operation

    def forget(self, keys: Iterable[int]) -> None:
        """Drop the records of operations that will not be replayed."""
        for key in keys:
            self._unfinished.forget(key)

    # --- the current operation of this thread ---------------------------------------------------------------

    @property
    def is_unanswered(self) -> bool:
        """Whether the current operation, which has failed, does not know the outcome of one of its calls."""
        operation = self._local.operation
        return operation is not None and operation.is_unanswered

    @property
    def last_status(self) -> FileStatus | None:
        """The status in the last reply of the current operation that has one."""
        _, status = self._last_call_with_status()
        return status

    @property
    def last_success(self) -> m.Message | None:
        """The call that has returned `last_status`."""
        message, _ = self._last_call_with_status()
        return message

    def _last_call_with_status(self) -> tuple[m.Message | None, FileStatus | None]:
        if (operation := self._local.operation) is not None:
            for call in reversed(operation.sent):
                if isinstance(call.reply, m.StatReply):
                    return call.message, call.reply.status
        return None, None

    @property
    def pending(self) -> list[m.Message]:
        """The recorded calls of the current operation that were not replayed yet."""
        operation = self._local.operation
        if operation is None or not operation.pending:
            return []
        return [call.message for call in operation.pending]

    def has_recorded(self, message: m.Message) -> bool:
        """Return whether a call repeats a recorded one of the current operation."""
        return any(_signature(recorded) == _signature(message) for recorded in self.pending)

    # --- calls that write-back answers locally --------------------------------------------------------------

    def record_deferred(self, message: m.Message, reply: m.Message, index: int) -> None:
        """Record a call that was answered locally. It counts once the write-back queue has the change `index`."""
        if (operation := self._local.operation) is not None:
            body = _encode(((message.type_code, message), (reply.type_code, reply)))
            slot = self._records.put(DEFERRED, operation.key, index, body)
            operation.add(message, slot, reply)

    def take_deferred(self, message: m.Message) -> m.Message | None:
        """Return the recorded reply if a call repeats one that was answered locally."""
        operation = self._local.operation
        if operation is None:
            return None
        matches = (recorded for recorded in self.pending if _signature(recorded) == _signature(message))
        repeated = next(matches, None)
        was_deferred = isinstance(repeated, m.Mutation) and not repeated.call.sequence  # it never got a call ID
        if not was_deferred:
            return None
        call = operation.take(message)
        return None if call is None else call.reply

    # --- calls to the masters -------------------------------------------------------------------------------

    def wrap_send(self, send: Send) -> Send:
        """Return a version of `send` that records new calls and replays recorded ones.

        `send` gets a message that has its call ID. It returns the reply, which may be an `ErrorReply`, and whether an
        earlier transmission may have been applied.
        """

        def journaled(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            operation = self._local.operation
            if operation is None:
                return send(message, deadline)
            if operation.pending:
                replayed = self._replay(send, operation, message, deadline)
                if replayed is not None:
                    return replayed
            slot = self._records.put(CALL, operation.key, message.type_code, m.encode(message))
            call = operation.add(message, slot)
            try:
                return self._send(send, operation, call, deadline)
            except DfsError as error:
                if not error.may_have_happened:  # no master has applied it, so there is nothing to replay
                    operation.discard(call)
                raise

        return journaled

    def _replay(
        self, send: Send, operation: _Operation, message: m.Message, deadline: Deadline
    ) -> tuple[m.Message, bool] | None:
        """Return the result of the recorded call that `message` repeats, as `send` would, or None for a new call."""
        while (call := operation.take(message)) is not None:
            if call.reply is None:
                log.info("mount_call_again", call=type(message).__name__)
                if operation.key & COMMIT:
                    call.message = _updated_for_retry(call.message, message)
                # This sends the recorded `call.message` with the original call ID. The new ID in `message` is unused.
                reply, _ = self._send(send, operation, call, deadline, was_sent_before=True)
                was_resent = True
            else:
                reply = call.reply
                was_resent = call.was_resent
            # An error for another path, such as the file's name before a rename, does not answer this call.
            is_error_for_other_path = isinstance(reply, m.ErrorReply) and _paths(call.message) != _paths(message)
            if not is_error_for_other_path:
                return reply, was_resent
        return None

    def _send(
        self, send: Send, operation: _Operation, call: _Call, deadline: Deadline, *, was_sent_before: bool = False
    ) -> tuple[m.Message, bool]:
        """Send a recorded call, and record its reply."""
        reply, was_resent = send(call.message, deadline)
        call.was_resent = (was_sent_before or was_resent) and isinstance(reply, m.ErrorReply)
        extra = reply.type_code | (RESENT if call.was_resent else 0)
        slot = self._records.put(REPLY, call.slots[0], extra, m.encode(reply))
        operation.add_reply(call, reply, slot)
        return reply, was_resent
