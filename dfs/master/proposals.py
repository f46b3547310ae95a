"""Reads and mutations that wait for the replicated log and are answered from its completion callback.

A read waits for a leadership confirmation (ReadIndex), and a mutation waits until it is applied. Neither needs an
asyncio task or a timer: the log enforces the deadlines, and one confirmation serves all reads that arrived before it
started.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from dfs.errors import DeadlineExceeded, DfsError, InternalError, InvalidArgument, Overloaded
from dfs.master.files.tails import TailCoordinator, is_tail_open
from dfs.master.leadership import BARRIER_TIMEOUT_S, PROPOSE_TIMEOUT_S, Leadership
from dfs.master.meter import MasterMeter
from dfs.master.raft_state import MasterState
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.clients.keys import is_crowded
from dfs.master.state.commands import AsKey, as_caller
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.operations.levels import require_level
from dfs.net.aio.server import DirectFuture, FastPath, internal_error
from dfs.net.messages import ErrorReply, Message, Mutation, Touch
from dfs.net.security.caller import NODE, Caller
from dfs.paths import INODE_MARK, split, split_inode
from dfs.raft.log import PENDING_SIZE_MAX
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

SEAL_GRACE_S = 1.0  # how long sealing for a mutation may continue past the mutation's deadline
FAULT_SHOWN_MAX = 900  # log only this many trailing characters of a traceback
KEY_PENDING_SIZE_MAX = 16 * 1024 * 1024  # bytes of one access key's commands that wait for the log

log = get_logger(__name__)


class Pending(DirectFuture):
    """A future for the reply to a request that waits for the Raft log.

    The log calls `on_complete`, which passes the result or error to the `on_end` callback.
    """

    __slots__ = ("_on_end", "begun_s", "caller", "deadline", "deadline_s", "entry", "message")

    def __init__(
        self,
        message: Any,
        deadline: Deadline,
        caller: Caller,
        begun_s: float,
        on_end: Callable[[Pending, Any, DfsError | None], None],
    ) -> None:
        super().__init__()
        self.message, self.deadline, self.begun_s, self._on_end = message, deadline, begun_s, on_end
        self.caller, self.deadline_s = caller, deadline.at_s
        self.entry: Message = message  # what the log gets for a mutation

    def on_complete(self, result: Any, error: DfsError | None) -> None:
        self._on_end(self, result, error)


class ProposalQueue:
    """Submits client mutations to the Raft log, first sealing record-append chunks that block them. Not thread-safe."""

    def __init__(self, leadership: Leadership, tails: TailCoordinator, state: MasterState, meter: MasterMeter) -> None:
        self._leadership, self._tails, self._state, self._meter = leadership, tails, state, meter
        self._sealing: set[asyncio.Task[None]] = set()
        self._pending_sizes: Counter[bytes] = Counter()  # by access key ID
        self._pending_size = 0  # their sum

    def wait(self, command: Mutation, deadline: Deadline, caller: Caller) -> DirectFuture:
        """Submit `command`, and return a future for the state machine's reply."""
        change = Pending(command, deadline, caller, self._meter.begin(type(command).__name__), self._ended)
        try:
            require_level(self._state.level, command)
            if command.call.sequence > 1:  # a session's first call creates it, so it must be logged even if invalid
                for field, lookup in COMMANDS[type(command)].paths.items():
                    if isinstance(path := getattr(command, field), str) and not lookup.is_optional:
                        self._check_path(path)
            now_s = time.monotonic()
            if deadline.at_s <= now_s:
                deadline.check("submitting the request to the masters")
            change.deadline_s = min(deadline.at_s, now_s + PROPOSE_TIMEOUT_S)
            if not caller.is_node:
                change.entry = as_caller(caller, command, needs_consent=self._leadership.config.compliance_consent)
                self._count_pending(change)
            if self._sets_mtime_of_open_tail(command, caller):
                self._seal_soon(change)
            else:
                self._leadership.submit(change.entry, change)
        except Exception as error:  # noqa: BLE001 - the RPC server distinguishes rejections from bugs
            self._fail(change, error)
        return change

    def _count_pending(self, change: Pending) -> None:
        """Charge a command to its access key until it is answered; raise `Overloaded` at the key's limit."""
        assert isinstance(change.entry, AsKey), "not the command of an access key"
        sizes, key_id, size = self._pending_sizes, change.entry.key_id, len(change.entry.entry)
        if sizes[key_id] >= KEY_PENDING_SIZE_MAX or is_crowded(sizes[key_id], self._pending_size, PENDING_SIZE_MAX):
            raise Overloaded(f"this access key has {sizes[key_id]} bytes of changes in progress; wait for replies")
        sizes[key_id] += size
        self._pending_size += size

        def release(_: DirectFuture) -> None:
            sizes[key_id] -= size
            self._pending_size -= size
            if not sizes[key_id]:
                del sizes[key_id]

        change.then(release)

    def _check_path(self, path: str) -> None:
        """Refuse an invalid path without spending a log entry on it."""
        if path.startswith(INODE_MARK):
            split_inode(path)
        else:
            split(path)

    def _ended(self, change: Pending, result: Any, error: DfsError | None) -> None:
        """Handle the log's result for a mutation."""
        if error is not None:
            self._fail(change, self._leadership.failure(error))
        elif is_tail_open(result):
            self._seal_soon(change)
        else:
            self._give(change, result)

    def _sets_mtime_of_open_tail(self, command: Mutation, caller: Caller) -> bool:
        """Return whether the command sets the mtime of a file that has an unsealed record-append chunk.

        Sealing the chunk later would overwrite that mtime. The state machine accepts such a command, because stored
        journals hold it, so the leader has to seal first.
        """
        if isinstance(command, Touch) and command.mtime_ms:
            with contextlib.suppress(DfsError):  # the state machine will return the same error
                return self._state.parts.tails.at(authorize_caller(self._state.parts, command, caller).path) is not None
        return False

    def _seal_soon(self, change: Pending) -> None:
        task = asyncio.get_running_loop().create_task(self._seal(change))
        self._sealing.add(task)
        task.add_done_callback(self._sealing.discard)

    async def _seal(self, change: Pending) -> None:
        """Seal the open record-append chunks that block a mutation, then propose the mutation."""
        try:
            async with asyncio.timeout(change.deadline.remaining_s() + SEAL_GRACE_S):
                reply = await self._tails.propose_sealed(change.message, change.deadline, change.caller, change.entry)
        except TimeoutError:
            self._fail(change, DeadlineExceeded("timed out while sealing open tails; try again"))
        except Exception as error:  # noqa: BLE001 - as above
            self._fail(change, error)
        else:
            self._give(change, reply)

    def _give(self, change: Pending, reply: Any) -> None:
        name, code = type(change.message).__name__, ""
        if isinstance(reply, ErrorReply):
            code = reply.code
            if code == InternalError.code:
                log.error("state_fault", command=name, trace=(self._state.fault or "")[-FAULT_SHOWN_MAX:])
        elif not isinstance(reply, Message):
            self._fail(change, self._leadership.no_reply(change.message, reply))
            return
        self._meter.end(name, change.begun_s, code)
        change.set_result(reply)

    def _fail(self, change: Pending, error: Exception) -> None:
        code = error.code if isinstance(error, DfsError) else ""
        self._meter.end(type(change.message).__name__, change.begun_s, code)
        change.fail(error)


Read = Callable[[Any], Message]  # computes a reply from the state without blocking; raises DfsError


class _FastPathRead:
    """A fast-path read, which waits for the leadership confirmation and replies without a future."""

    __slots__ = ("_answer", "_begun_s", "_message", "_queue", "_read", "deadline_s")
    is_done = False  # never cancelled

    def __init__(
        self, queue: ReadIndexQueue, message: Any, read: Read, answer: Callable[[Message], None], wait_s: float
    ) -> None:
        self._queue, self._message, self._read, self._answer = queue, message, read, answer
        self._begun_s = queue.meter.begin(type(message).__name__)
        self.deadline_s = time.monotonic() + min(wait_s, BARRIER_TIMEOUT_S)

    def on_complete(self, _result: Any, error: DfsError | None) -> None:
        queue, name = self._queue, type(self._message).__name__
        try:
            if error is not None:
                raise queue.leadership.failure(error)
            reply = self._read(queue.authorize(self._message, NODE))
        except DfsError as failure:
            reply = ErrorReply.of(failure)
        except Exception:  # a bug, but the client still needs a reply
            log.exception("request_failed", request=name)
            reply = internal_error(name)
        queue.meter.end(name, self._begun_s, reply.code if isinstance(reply, ErrorReply) else "")
        self._answer(reply)


class ReadIndexQueue:
    """Serves linearizable reads after a ReadIndex leadership confirmation. Not thread-safe."""

    def __init__(
        self, leadership: Leadership, meter: MasterMeter, authorize: Callable[[Message, Caller], Message]
    ) -> None:
        """`authorize` returns a caller's message with its paths resolved, or raises `DfsError`."""
        self.leadership, self.meter, self.authorize = leadership, meter, authorize

    def wait(self, message: Message, read: Read, deadline: Deadline, caller: Caller) -> DirectFuture:
        """Return a future for `read(message)`, evaluated once the state includes all writes acknowledged so far.

        A message with `stale_ms` is answered immediately if the local state is guaranteed to be that fresh.
        """

        def end(waiting: Pending, _result: Any, error: Exception | None) -> None:
            self._end(waiting, read, error)

        waiting = Pending(message, deadline, caller, self.meter.begin(type(message).__name__), end)
        age_ms = getattr(message, "stale_ms", 0)
        try:
            if age_ms < 0:
                raise InvalidArgument(f"stale_ms must not be negative, got {age_ms}")
            if age_ms and self.leadership.is_within(age_ms / 1000):
                self._end(waiting, read, None)
            else:
                now_s = time.monotonic()
                if deadline.at_s <= now_s:
                    deadline.check("waiting for the masters")
                waiting.deadline_s = min(deadline.at_s, now_s + BARRIER_TIMEOUT_S)
                self.leadership.read_index(waiting)
        except Exception as error:  # noqa: BLE001 - the RPC server distinguishes rejections from bugs
            self._end(waiting, read, error)
        return waiting

    def fast_path(self, kind: type[Message], read: Read, is_eligible: Callable[[Any], bool]) -> FastPath:
        """Return a fast-path handler (see dfs.net.aio.server) that is equivalent to `wait` for messages of `kind`.

        The handler declines messages for which `is_eligible` is false, such as those that allow stale reads. It also
        declines all messages of access keys, which must pass through dfs.master.access.control.
        """
        decode = msgspec.msgpack.Decoder(kind).decode

        def take(header: bytes, wait_s: float, answer: Callable[[Message], None], caller: Caller) -> bool:
            try:
                message: Any = decode(header)
            except msgspec.MsgspecError, RecursionError, UnicodeDecodeError:
                return False
            if not (caller.is_node and is_eligible(message)):
                return False
            waiting = _FastPathRead(self, message, read, answer, wait_s)
            try:
                self.leadership.read_index(waiting)
            except DfsError as error:
                waiting.on_complete(None, error)
            return True

        return take

    def _end(self, waiting: Pending, read: Read, error: Exception | None) -> None:
        """Complete a read after the leadership confirmation has succeeded or failed."""
        code, reply = "", None
        if error is None:
            try:
                reply = read(self.authorize(waiting.message, waiting.caller))
            except Exception as failure:  # noqa: BLE001 - as above
                error = failure
        elif isinstance(error, DfsError):
            error = self.leadership.failure(error)
        if isinstance(error, DfsError):
            code = error.code
        self.meter.end(type(waiting.message).__name__, waiting.begun_s, code)
        if reply is not None:
            waiting.set_result(reply)
        elif error is not None:
            waiting.fail(error)
