"""A journal of the mutations that a daemon sends, which makes them exactly-once across a daemon crash.

Each call is recorded before it is sent, and its reply before it is used. A successor runs the same operation from the
start: a request that the kernel resends, or a commit that was in flight. Calls that match recorded ones get the
recorded reply, or are resent under their original call ID, for which the masters return the original reply. The same
daemon does this after a commit whose outcome is unknown.
"""

import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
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
CALL: Final = 1  # key: the operation
REPLY: Final = 2  # key: the slot of the call; extra: the type code, and RESENT
BEGUN: Final = 13  # key: the operation; extra: how many daemons have started it
DEFERRED: Final = 24  # a call and its local reply; key: the operation; extra: its index in the write-back queue
COMMIT: Final = 1 << 63  # in the key of an operation: it is a commit, not a FUSE request
RESENT: Final = 1 << 32  # this error answered a resend, so an earlier attempt may have been applied
_PATH_FIELDS: Final = ("path", "source", "target")
_MATCHED_FIELDS: Final = ("offset", "size", "name", "is_same_content")

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_deferred: Final = msgspec.msgpack.Decoder(list[tuple[int, msgspec.Raw]]).decode

log = get_logger(__name__)


class _Call:
    """A recorded call, its reply if one arrived, and the slots of their records."""

    __slots__ = ("message", "reply", "slots", "was_resent")

    def __init__(self, message: m.Message, reply: m.Message | None, slots: list[int], was_resent: bool = False) -> None:
        self.message, self.reply, self.slots, self.was_resent = message, reply, slots, was_resent


class _Operation:
    """A context in which a thread's calls are recorded. `pending`: recorded calls that were not replayed yet."""

    __slots__ = ("_is_resent", "_journal", "_outer", "is_replayed", "key", "pending", "sent", "slots")

    def __init__(self, journal: CallJournal, key: int, *, is_resent: bool) -> None:
        self._journal, self.key, self._is_resent = journal, key, is_resent
        self._outer: _Operation | None = None
        self.is_replayed = False  # the last call got its reply in an earlier attempt
        self.pending: list[_Call] = []
        self.sent: list[_Call] = []
        self.slots: list[int] = []

    def __enter__(self) -> int:
        self._outer = self._journal.begin(self)
        return self._journal.count_attempt(self) if self._is_resent else 0

    def __exit__(self, kind: object, *_error: object) -> None:
        self._journal.end(self, self._outer, has_failed=kind is not None)

    def take(self, message: m.Message) -> _Call | None:
        """Return the first pending call that `message` repeats."""
        for index, call in enumerate(self.pending):
            if _signature(call.message) == _signature(message):
                self.sent.append(call)
                self.is_replayed = call.reply is not None
                return self.pending.pop(index)
        return None

    def add(self, message: m.Message, slot: int) -> _Call:
        """Add a new call whose record is in `slot`."""
        call, self.is_replayed = _Call(message, None, [slot]), False
        self.sent.append(call)
        self.slots.append(slot)
        return call

    def remove(self, call: _Call) -> list[int]:
        """Remove a call that had no effect; return its slots."""
        self.sent.remove(call)
        self.slots.remove(call.slots[0])
        return call.slots


class _PerThread(threading.local):
    operation: _Operation | None = None  # the innermost one


def _signature(message: m.Message) -> tuple[object, ...]:
    """Return what identifies a call within one operation.

    Paths do not: the same file may have been addressed by another path before a rename or an upgrade. An earlier
    release renames a file to itself to seal its tail. A merged write starts at the same offset as its first region.
    """
    length = _length(message) if isinstance(message, m.WriteRange) else 0
    is_seal = isinstance(message, m.Rename) and message.source == message.target
    return type(message), length, is_seal, *(getattr(message, name, None) for name in _MATCHED_FIELDS)


def _resent(sent: m.Message, wanted: m.Message) -> m.Message:
    """Return an unanswered call of a commit with the attributes that its retry wants.

    A chmod that has returned an error must not take effect with the retry, which may follow other clients' changes.
    For the same reason, the call no longer accepts a later revision.
    """
    if isinstance(sent, m.CommitFile | m.Truncate | m.WriteRange):
        sent = msgspec.structs.replace(sent, accepts_later=False)
    if isinstance(wanted, m.CommitFile | m.SetAttributes):
        return msgspec.structs.replace(sent, attributes=wanted.attributes)
    return sent


def _paths(message: m.Message) -> list[str]:
    return [getattr(message, name, "") for name in _PATH_FIELDS]


def _length(message: m.WriteRange) -> int:
    return sum(extent.length for extent in message.extents)


class CallJournal(Interceptor):
    """Thread-safe."""

    def __init__(self, records: Records, found: list[Record], queue_end: int = 0) -> None:
        """`found`: the records of earlier daemons, oldest first. A call from `queue_end` on was never deferred."""
        self._records = records
        self._local = _PerThread()
        self._pending: defaultdict[int, list[_Call]] = defaultdict(list)
        self._begun = {record.key: record for record in found if record.kind == BEGUN}
        replies = {record.key: record for record in found if record.kind == REPLY}
        for record in found:
            if record.kind == DEFERRED and record.extra < queue_end:
                sent, answered = (m.decode(code, bytes(header)) for code, header in _decode_deferred(record.body))
                self._pending[record.key].append(_Call(sent, answered, [record.slot]))
            elif record.kind == DEFERRED:
                records.drop([record.slot])
            if record.kind != CALL:
                continue
            reply, slots = replies.pop(record.slot, None), [record.slot]
            if reply is not None and reply.number < record.number:  # of an earlier call in the same slot
                reply = None
            answer = None if reply is None else m.decode(reply.extra & ~RESENT, reply.body)
            slots += [] if reply is None else [reply.slot]
            was_resent = reply is not None and bool(reply.extra & RESENT)
            self._pending[record.key].append(_Call(m.decode(record.extra, record.body), answer, slots, was_resent))

    @property
    def keys(self) -> set[int]:
        """The operations that an earlier daemon left unfinished."""
        return {*self._pending, *self._begun}

    def recording(self, key: int, *, is_resent: bool = False) -> AbstractContextManager[int]:
        """Record this thread's calls for the operation `key` until the block ends.

        With `is_resent`, yield how many earlier daemons started the operation.
        """
        return _Operation(self, key, is_resent=is_resent)

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Do not record this thread's calls in the block. For idempotent calls that a successor derives from the state
        of a file: it might skip one, and then mistake its record for that of a later call."""
        operation, self._local.operation = self._local.operation, None
        try:
            yield
        finally:
            self._local.operation = operation

    def begin(self, operation: _Operation) -> _Operation | None:
        """Make an operation this thread's current one; return the outer one."""
        if self._pending and (pending := self._pending.pop(operation.key, None)):
            operation.pending = pending
            operation.slots = [slot for call in pending for slot in call.slots]
        outer, self._local.operation = self._local.operation, operation
        return outer

    def count_attempt(self, operation: _Operation) -> int:
        """Record that one more daemon has started an operation; return how many did before."""
        begun = self._begun.pop(operation.key, None)
        count = 1 if begun is None else begun.extra + 1
        operation.slots = [self._records.put(BEGUN, operation.key, count), *operation.slots]
        self._records.drop([] if begun is None else [begun.slot])
        return count

    def end(self, operation: _Operation, outer: _Operation | None, *, has_failed: bool) -> None:
        """Drop the records of a finished operation. Keep those of a commit with an unanswered call for a replay."""
        is_unanswered, self._local.operation = has_failed and self.is_unanswered, outer
        if operation.key & COMMIT and is_unanswered:
            self._pending[operation.key] = operation.sent + operation.pending
        elif operation.slots:
            self._records.drop(reversed(operation.slots))  # replies first: a call without one is merely resent

    @property
    def is_unanswered(self) -> bool:
        """Whether the current operation, which has failed, does not know the outcome of one of its calls.

        That includes a recorded call that its replay has not reached, unless the masters refused an earlier step.
        """
        if (operation := self._local.operation) is None:
            return False
        is_refused = bool(operation.sent) and isinstance(operation.sent[-1].reply, m.ErrorReply)
        is_refused &= not operation.is_replayed  # the earlier attempt went on after that error
        return any(call.reply is None for call in operation.sent) or (bool(operation.pending) and not is_refused)

    @property
    def last_status(self) -> FileStatus | None:
        """The status in the last reply of the current operation that has one."""
        return self._last_success()[1]

    @property
    def last_success(self) -> m.Message | None:
        """The call that has returned `last_status`."""
        return self._last_success()[0]

    def _last_success(self) -> tuple[m.Message | None, FileStatus | None]:
        for call in reversed([] if (operation := self._local.operation) is None else operation.sent):
            if isinstance(call.reply, m.StatReply):
                return call.message, call.reply.status
        return None, None

    @property
    def pending(self) -> list[m.Message]:
        """The recorded calls of the current operation that were not replayed yet."""
        operation = self._local.operation
        return [call.message for call in operation.pending] if operation is not None and operation.pending else []

    def has_recorded(self, message: m.Message) -> bool:
        """Return whether a call repeats a recorded one of the current operation."""
        return any(_signature(sent) == _signature(message) for sent in self.pending)

    def record_deferred(self, message: m.Message, reply: m.Message, index: int) -> None:
        """Record a call that was answered locally. It counts once the write-back queue has the change `index`."""
        if (operation := self._local.operation) is not None:
            body = _encode(((message.type_code, message), (reply.type_code, reply)))
            operation.add(message, self._records.put(DEFERRED, operation.key, index, body)).reply = reply

    def take_deferred(self, message: m.Message) -> m.Message | None:
        """Return the recorded reply if a call repeats one that was answered locally, and so has no call ID."""
        sent = next((sent for sent in self.pending if _signature(sent) == _signature(message)), None)
        if self._local.operation is None or not isinstance(sent, m.Mutation) or sent.call.sequence:
            return None
        return call.reply if (call := self._local.operation.take(message)) else None

    def forget(self, keys: Iterable[int]) -> None:
        """Drop the records of operations that will not be replayed."""
        for key in keys:
            for call in self._pending.pop(key, ()):
                self._records.drop(call.slots)
            if (begun := self._begun.pop(key, None)) is not None:
                self._records.drop([begun.slot])

    def wrap_send(self, send: Send) -> Send:
        """Return a version of `send` that records new calls and replays recorded ones."""

        def journaled(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            if (operation := self._local.operation) is None:
                return send(message, deadline)
            while operation.pending and (call := operation.take(message)) is not None:
                is_resent = call.reply is None
                if is_resent:
                    log.info("mount_call_again", call=type(message).__name__)
                    call.message = _resent(call.message, message) if operation.key & COMMIT else call.message
                reply = (
                    self._send(send, operation, call, deadline, is_resent=True)[0] if call.reply is None else call.reply
                )
                if not isinstance(reply, m.ErrorReply) or _paths(call.message) == _paths(message):
                    return reply, is_resent or call.was_resent  # a failure at another path says nothing about this one
            call = operation.add(message, self._records.put(CALL, operation.key, message.type_code, m.encode(message)))
            try:
                return self._send(send, operation, call, deadline)
            except DfsError as error:
                if not error.may_have_happened:
                    self._records.drop(operation.remove(call))
                raise

        return journaled

    def _send(
        self, send: Send, operation: _Operation, call: _Call, deadline: Deadline, *, is_resent: bool = False
    ) -> tuple[m.Message, bool]:
        reply, was_resent = send(call.message, deadline)
        call.was_resent = (is_resent or was_resent) and isinstance(reply, m.ErrorReply)
        code = reply.type_code | (RESENT if call.was_resent else 0)
        slot = self._records.put(REPLY, call.slots[0], code, m.encode(reply))
        call.reply, call.slots = reply, [*call.slots, slot]
        operation.slots.append(slot)
        return reply, was_resent
