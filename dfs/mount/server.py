"""Reads FUSE requests, dispatches them to their handlers, and replies.

Every request gets a reply, even after a bug, because a process that waits for one cannot be killed. A process that is
killed while it waits gets its reply immediately, from the main thread (`dfs.mount.waiting_requests`).

One thread at a time reads from the kernel, and handles the request itself (`dfs.mount.fuse.threads`). After it calls
`pause_reading`, and until it calls `resume_reading`, another thread may become the reader. A slow request therefore
delays neither other requests nor INTERRUPT.

After a restart of the daemon, the kernel *resends* the requests that have no reply. The earlier daemon may have
executed them, so each request that changes something runs with a journal of its calls to the masters.

Commands control the daemon by reading two special extended attributes, `RESTART` and `ABORT`.
"""

import errno
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from dfs import __version__
from dfs.errors import DfsError, ProtocolError, is_out_of_space
from dfs.mount.device import ABORT, RESTART, is_connected
from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import may_control_mount
from dfs.mount.fuse.error_numbers import error_number
from dfs.mount.fuse.protocol import opcodes
from dfs.mount.fuse.threads import RequestThreads
from dfs.mount.interrupts import changes_nothing
from dfs.mount.waiting_requests import WaitingRequests
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

CRASHES_MAX: Final = 8  # a request fails with EIO after this many daemons have died while handling it
BULK_SIZE: Final = 128 * 1024  # bytes of a request or reply from which copying it in parallel is worth a thread switch
TICK_S: Final = 1.0  # between checks for old dirty data
WATCH_S: Final = 0.05  # between checks of the signals of an interrupted process
# A program that goes on after EDQUOT, as `cp -r` does, sends its next request at once. However cheap a refusal is, it
# would take half of the daemon's time from other users, so the reply is delayed.
REFUSAL_PAUSE_S: Final = 0.01
PAUSED_THREADS_MAX: Final = 16  # that delay such a reply at a time; further refusals have no pause
# No process waits for these requests. Even a sequential program sends its next request while they are handled, which is
# no reason to switch threads.
_ASYNCHRONOUS: Final = frozenset({opcodes.RELEASE, opcodes.RELEASEDIR})
_ENDED: Final = (errno.ENODEV, errno.ECONNABORTED, errno.EBADF)  # the file system is unmounted
_TRANSIENT: Final = (errno.EINTR, errno.EAGAIN, errno.ENOENT)
_UNJOURNALED: Final = frozenset(  # the fast path: frequent requests that need no call journal unless they are resent
    {k.Lookup, k.GetAttributes, k.Open, k.Read, k.Write, k.Flush, k.Release}
    | {k.OpenDirectory, k.ReadDirectory, k.ReleaseDirectory}
)

log = get_logger(__name__)


def begin(fd: int, optional_features: k.Feature = k.LOCKS) -> k.Feature:
    """Handle the INIT request, and return the negotiated features."""
    data = bytearray(k.REQUEST_SIZE_MAX)
    size = os.readv(fd, [data])
    header, body = k.parse(memoryview(data)[:size])
    if not isinstance(body, k.Init):
        raise ProtocolError("the kernel's first FUSE request is not INIT")
    try:
        features, answer = k.negotiate(body, optional_features)
    except DfsError:
        os.writev(fd, k.failure(header.unique, errno.EPROTO))
        raise
    os.writev(fd, k.reply(header.unique, answer))
    return features


def notify(fd: int, parts: list[bytes | bytearray | memoryview]) -> None:
    """Send a notification. A page invalidation blocks on running reads, so a request thread must not send one."""
    try:
        os.writev(fd, parts)
    except OSError as error:
        # ENOENT: the kernel has nothing cached. After the unmount, some kernels return EINVAL.
        if error.errno not in (errno.ENOENT, *_ENDED) and is_connected(fd):
            raise


class Server:
    """Serves one mount until it is unmounted.

    `restart` asks the supervisor to replace this daemon; None if the kernel does not support a handover.
    `defer_abort` leaves the reply to `dfs umount --force` to the supervisor; None if the mount cannot be aborted.
    """

    def __init__(
        self,
        fd: int,
        filesystem: Filesystem,
        *,
        restart: Callable[[], None] | None = None,
        defer_abort: Callable[[int], None] | None = None,
    ) -> None:
        self._fd = fd
        self._filesystem = filesystem
        self._restart = restart
        self._defer_abort = defer_abort
        self._is_aborted = False
        self._threads = RequestThreads(fd, self._serve)
        self._waiting = WaitingRequests(filesystem.waits, self._send)
        self._current = filesystem.waits.current  # tells a wait for an outage which request its thread handles
        self._has_ended = Event()
        self._wakeup = Event()  # ends the wait in `run`
        self._early_requests: deque[bytes] = deque()  # read before the cluster responded (dfs.mount.startup)
        self._refusal_pauses = threading.Semaphore(PAUSED_THREADS_MAX)

    def start(self, *, is_successor: bool = False, early_requests: Iterable[bytes] = ()) -> None:
        """Start serving, first the `early_requests`. A successor has the kernel resend the unanswered requests."""
        self._early_requests.extend(early_requests)
        if is_successor:
            notify(self._fd, k.resend())  # before any thread reads a request, which would then arrive twice
        self._threads.start()

    def run(self, wait_s: float = math.inf) -> bool:
        """Do the periodic work until the unmount, or for at most `wait_s`. Return whether the mount has ended."""
        until_s = time.monotonic() + wait_s
        while not self._has_ended.is_set() and time.monotonic() < until_s:
            self._wakeup.wait(WATCH_S if self._waiting.interrupted else TICK_S)
            self._wakeup.clear()
            try:
                self._waiting.reply_to_interrupted()
                self._waiting.reply_to_unmounting()
                self._filesystem.commit_due()
            except Exception:  # background commits must continue after a bug
                log.exception("mount_tick_failed")
        return self._has_ended.is_set()

    # --- threads --------------------------------------------------------------------------------------------

    def _serve(self) -> None:
        """Read and handle requests until the unmount."""
        buffer = bytearray(k.REQUEST_SIZE_MAX)
        view = memoryview(buffer)
        words = view.cast("I")
        while self._threads.wait_for_turn():
            try:
                size = self._take_early_request(view) if self._early_requests else os.readv(self._fd, [buffer])
            except OSError as error:
                if error.errno in _TRANSIENT:
                    continue
                if error.errno not in _ENDED:
                    log.exception("mount_device_failed")
                self._threads.end()
                self._waiting.callers.clear()
                self._has_ended.set()
                self._wakeup.set()
                return
            opcode = words[k.OPCODE_WORD]
            uid = words[k.UID_WORD]
            if opcode in k.NO_REPLY:  # these never block
                self._handle(view[:size])
            elif self._threads.admit(uid):
                self._threads.pause_reading(is_delayed=opcode in _ASYNCHRONOUS)
                self._handle(view[:size])
                self._threads.finish(uid)
            else:
                self._enqueue(uid, view[:size])

    def _take_early_request(self, buffer: memoryview) -> int:
        """Copy the next early request into `buffer`, and return its size."""
        data = self._early_requests.popleft()
        buffer[: len(data)] = data
        return len(data)

    def _enqueue(self, uid: int, data: memoryview) -> None:
        """Queue a request until a thread is free."""
        unique = k.unique_of(data)
        copy = memoryview(bytes(data))  # the next request overwrites `data`
        with suppress(ProtocolError):  # `_handle` reports it
            _, body = k.parse(copy)
            if self._is_aborted or _is_abort(body):  # neither blocks
                self._handle(copy)
                return
            self._waiting.bodies[unique] = body
        self._waiting.callers[unique] = k.pid_of(copy)
        self._threads.submit(uid, partial(self._handle_queued, unique, copy))

    def _handle_queued(self, unique: int, data: memoryview) -> None:
        """Handle a queued request, unless its process was killed. FLUSH is always handled, to release its locks."""
        self._waiting.bodies.pop(unique, None)
        if unique in self._waiting.callers or k.opcode_of(data) == opcodes.FLUSH:
            self._handle(data)

    # --- one request ----------------------------------------------------------------------------------------

    def _handle(self, data: memoryview) -> None:
        """Handle one request. Never raises."""
        try:
            header, body = k.parse(data)
            is_resent = header.unique >= k.RESENT
            if type(body) in _UNJOURNALED and not is_resent:
                self._dispatch(header, body)
            elif isinstance(body, k.Forget):
                self._filesystem.forget(body)
            elif isinstance(body, k.Interrupt):
                self._filesystem.interrupt(body.unique)
                self._waiting.interrupted[body.unique] = time.monotonic()
                self._wakeup.set()
            elif _is_abort(body):
                self._handle_abort(header)
            elif is_resent:
                with self._filesystem.recording(header, body) as crash_count:
                    self._handle_resent(header, body, crash_count)
            elif isinstance(body, k.GetXattr) and body.name == RESTART:
                self._handle_restart(header)
            else:
                with self._filesystem.recording(header, body):
                    self._dispatch(header, body)
        except Exception as error:
            if isinstance(error, ProtocolError):
                log.error("mount_request_not_understood", reason=error.message)
            else:
                log.exception("mount_request_crashed")
            if len(data) >= k.HEADER_SIZE and k.opcode_of(data) not in k.NO_REPLY:
                self._send(k.failure(k.unique_of(data), errno.EIO))

    def _handle_resent(self, header: k.Header, body: k.Body, crash_count: int) -> None:
        """Handle a resent request, which an earlier daemon may have executed."""
        self._waiting.interrupted[header.unique] = time.monotonic()  # that daemon may have received its INTERRUPT
        if isinstance(body, k.GetXattr) and body.name == RESTART:  # it has caused the start of this daemon
            self._send(k.reply(header.unique, f"{__version__} {os.getpid()}".encode()))
        elif crash_count >= CRASHES_MAX:
            log.error("mount_request_refused", request=type(body).__name__, reason=f"{crash_count} daemons crashed")
            self._send(k.failure(header.unique, errno.EIO))
        else:
            self._filesystem.prepare_resent(header)
            self._dispatch(header, body)

    def _handle_restart(self, header: k.Header) -> None:
        """Trigger a restart, after which the next daemon replies; or reply with the reason why that is impossible."""
        if not may_control_mount(header):
            self._send(k.failure(header.unique, errno.EPERM))
        elif self._restart is None:
            self._send(k.failure(header.unique, errno.EOPNOTSUPP))
        else:
            try:
                self._restart()
            except OSError as error:
                self._send(k.failure(header.unique, error.errno or errno.EIO))

    def _handle_abort(self, header: k.Header) -> None:
        """Fail all requests, and end as after an unmount.

        If there are unsent changes, the supervisor replies after saving them. If this daemon stores them instead, the
        request fails with ECONNABORTED when both exit.
        """
        if not may_control_mount(header) or self._defer_abort is None:
            self._send(k.failure(header.unique, errno.EPERM))
            return
        log.warning("mount_aborted", uid=header.uid, failed_calls=len(self._waiting.callers))
        self._is_aborted = True
        self._waiting.fail_all(errno.ENOTCONN)
        if self._filesystem.unsent_paths():
            self._defer_abort(header.unique)
        else:
            self._send(k.reply(header.unique))
        self._has_ended.set()
        self._wakeup.set()

    def _dispatch(self, header: k.Header, body: k.Body) -> None:
        """Run the handler of a request, and reply with its result or its error."""
        handler = self._filesystem.handlers.get(type(body))
        if handler is None:
            number = 0 if isinstance(body, k.Destroy) else errno.ENOSYS  # DESTROY succeeds without any work
            self._send(k.failure(header.unique, number))
            return
        is_asynchronous = header.opcode in _ASYNCHRONOUS
        waiting = self._waiting
        waiting.callers[header.unique] = header.pid
        waiting.bodies[header.unique] = body
        self._current.request = 0 if is_asynchronous else header.unique
        try:
            if self._is_aborted:  # checked after the entry in `callers`, so that a concurrent abort cannot miss it
                raise OSError(errno.ENOTCONN, "the mount was aborted")
            # After Ctrl-C, a shell may make further calls before it acts on the signal. They must not wait either.
            fails_until_s = waiting.stopping_shells.get(header.pid)
            if fails_until_s and time.monotonic() < fails_until_s and changes_nothing(body):
                raise OSError(errno.EIO, "the shell was interrupted")  # not EINTR, after which it could repeat the call
            answer = handler(header, body)
        except (DfsError, OSError) as error:
            number = error_number(error)
            write_log = log.warning if is_out_of_space(error) else log.debug  # only the log says who can free space
            write_log("mount_request_failed", request=type(body).__name__, number=number, reason=str(error))
            if number == errno.EDQUOT and self._refusal_pauses.acquire(blocking=False):
                time.sleep(REFUSAL_PAUSE_S)
                self._refusal_pauses.release()
            self._threads.resume_reading()
            self._send(k.failure(header.unique, number))
            return
        except Exception:  # the process needs a reply even after a bug
            log.exception("mount_request_crashed", request=type(body).__name__)
            self._send(k.failure(header.unique, errno.EIO))
            return
        finally:
            is_unanswered = waiting.callers.pop(header.unique, None) is not None  # False after an early reply
            del waiting.bodies[header.unique]
        if answer is None:  # a blocked lock request; the lock thread replies
            return
        reply = k.reply(header.unique, *answer)
        read_size = body.size if type(body) is k.Read else 0
        if not is_asynchronous and header.size + read_size < BULK_SIZE:
            self._threads.resume_reading()  # before the reply, or the caller's next request would wake another thread
        is_delivered = is_unanswered and self._send(reply)
        if not is_delivered:
            self._threads.pause_reading()  # `undo` may block
            self._filesystem.undo(header, body, answer)

    def _send(self, parts: list[bytes | bytearray | memoryview]) -> bool:
        """Write a reply; return whether the kernel accepted it."""
        try:
            os.writev(self._fd, parts)
        except OSError as error:
            if error.errno in (errno.ENOENT, *_ENDED):
                return False
            log.exception("mount_answer_refused", size=sum(map(len, parts)))
            reply_header, *body_parts = parts
            if body_parts:  # otherwise the refused reply may be this error itself
                self._send(k.failure(k.unique_of(reply_header), errno.EIO))
            return False
        return True


def _is_abort(body: k.Body) -> bool:
    return isinstance(body, k.GetXattr) and body.name == ABORT
