"""Reads FUSE requests, dispatches them to their handlers, and replies.

Every request gets a reply, even after a bug, because a process that waits for one cannot be killed. Another thread
reads from the kernel while a handler blocks, so slow requests delay neither other requests nor INTERRUPT. A process
that is killed while it waits gets its reply immediately; its operation may still complete. dfs.mount.interrupts has the
rules for other signals.
"""

import errno
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from dfs import __version__
from dfs.errors import DfsError, ProtocolError, is_out_of_space
from dfs.mount.device import ABORT, ASKING_THREAD, RESTART, UNMOUNTERS, is_connected
from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import may_control_mount
from dfs.mount.fuse.error_numbers import error_number
from dfs.mount.fuse.threads import RequestThreads
from dfs.mount.interrupts import changes_nothing, is_exiting, is_interactive_shell, is_stopping, name_of
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

CRASHES_MAX: Final = 8  # a request fails with EIO after this many daemons have died while handling it
BULK_SIZE: Final = 128 * 1024  # bytes of a request or reply from which copying it in parallel is worth a thread switch
TICK_S: Final = 1.0  # between checks for old dirty data
UNMOUNT_S: Final = 3.0  # how long a request of umount(8) may take
WATCH_S: Final = 0.05  # between checks of the signals of an interrupted process
STOP_AFTER_S: Final = 1.0  # a request that has no reply this long after Ctrl-C is taken to wait for an outage
SHELL_STOP_S: Final = 1.0  # for which the further reads of an interrupted shell fail; it acts on the signal after them
# A program that goes on after EDQUOT, as `cp -r` does, would take half of the daemon's time at any cost per refusal.
REFUSAL_PAUSE_S: Final = 0.01  # before such a reply
PAUSED_THREADS_MAX: Final = 16  # further refusals have no pause
FLUSH: Final = 25  # the opcode that releases a process's locks, so it is handled even for a killed one
# RELEASE and RELEASEDIR, for which no process waits. Even a sequential program sends its next request while they are
# handled, which is no reason to switch threads.
_ASYNCHRONOUS: Final = frozenset({18, 29})
_ENDED: Final = (errno.ENODEV, errno.ECONNABORTED, errno.EBADF)  # the file system is unmounted
_TRANSIENT: Final = (errno.EINTR, errno.EAGAIN, errno.ENOENT)
_PLAIN: Final = frozenset(  # the fast path: frequent requests that need no call journal unless they are resent
    {k.Lookup, k.GetAttributes, k.Open, k.Read, k.Write, k.Flush, k.Release}
    | {k.OpenDirectory, k.ReadDirectory, k.ReleaseDirectory}
)

log = get_logger(__name__)


def begin(fd: int, more: k.Feature = k.LOCKS) -> k.Feature:
    """Handle the INIT request, and return the negotiated features."""
    data = bytearray(k.REQUEST_SIZE_MAX)
    while True:
        size = os.readv(fd, [data])
        header, body = k.parse(memoryview(data)[:size])
        if not isinstance(body, k.Init):
            raise ProtocolError("the kernel's first FUSE request is not INIT")
        try:
            features, answer = k.negotiate(body, more)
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
        self._restart, self._defer_abort, self._is_aborted = restart, defer_abort, False
        self._threads = RequestThreads(fd, self._serve)
        self._waits = filesystem.waits
        self._waiting, self._current = self._waits.callers, self._waits.current
        self._interrupted: dict[int, float] = {}  # by request ID: when its process received a signal
        self._bodies: dict[int, k.Body] = {}  # of the requests in `_waiting`
        self._stopping_shells: dict[int, float] = {}  # by thread: until when its reads fail
        self._has_ended = Event()
        self._tick = Event()
        self._seen: dict[int, tuple[float, str]] = {}  # by request ID: its first tick, and its thread's name
        self._held: deque[bytes] = deque()
        self._pauses = threading.Semaphore(PAUSED_THREADS_MAX)

    def start(self, *, is_successor: bool = False, held: Iterable[bytes] = ()) -> None:
        """Start serving, first the `held` requests. A successor has the kernel resend the unanswered requests."""
        self._held.extend(held)
        if is_successor:
            notify(self._fd, k.resend())  # before any thread reads a request, which would then arrive twice
        self._threads.start()

    def run(self, wait_s: float = math.inf) -> bool:
        """Serve until the unmount, or for at most `wait_s`. Return whether the kernel has ended the connection."""
        until_s = time.monotonic() + wait_s
        while not self._has_ended.is_set() and time.monotonic() < until_s:
            self._tick.wait(WATCH_S if self._interrupted else TICK_S)
            self._tick.clear()
            try:
                self._reply_to_interrupted()
                self._reply_to_unmounting()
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
                size = self._take_held(view) if self._held else os.readv(self._fd, [buffer])
            except OSError as error:
                if error.errno in _TRANSIENT:
                    continue
                if error.errno not in _ENDED:
                    log.exception("mount_device_failed")
                self._threads.end()
                self._waiting.clear()
                self._has_ended.set()
                self._tick.set()
                return
            opcode, uid = words[1], words[6]
            if opcode in k.NO_REPLY:  # these never block
                self._handle(view[:size])
            elif self._threads.admit(uid):
                self._threads.pause_reading(is_delayed=opcode in _ASYNCHRONOUS)
                self._handle(view[:size])
                self._threads.finish(uid)
            else:
                self._enqueue(uid, view[:size])

    def _take_held(self, buffer: memoryview) -> int:
        """Copy the next held request into `buffer`, and return its size."""
        data = self._held.popleft()
        buffer[: len(data)] = data
        return len(data)

    def _enqueue(self, uid: int, data: memoryview) -> None:
        """Queue a request until a thread is free."""
        unique, thread = int.from_bytes(data[8:16], sys.byteorder), int.from_bytes(data[32:36], sys.byteorder)
        copy = memoryview(bytes(data))
        with suppress(ProtocolError):  # `_handle` reports it
            body = k.parse(copy)[1]
            if self._is_aborted or _is_abort(body):  # neither blocks
                self._handle(copy)
                return
            self._bodies[unique] = body
        self._waiting[unique] = thread
        self._threads.submit(uid, partial(self._handle_queued, unique, copy))

    def _handle_queued(self, unique: int, data: memoryview) -> None:
        self._bodies.pop(unique, None)
        is_wanted = unique in self._waiting  # else its process was killed
        if is_wanted or int.from_bytes(data[4:8], sys.byteorder) == FLUSH:
            self._handle(data)

    # --- one request ----------------------------------------------------------------------------------------

    def _handle(self, data: memoryview) -> None:
        """Handle one request. Never raises."""
        try:
            header, body = k.parse(data)
            if type(body) in _PLAIN and header.unique < k.RESENT:
                self._dispatch(header, body)
            elif isinstance(body, k.Forget):
                self._filesystem.forget(body)
            elif isinstance(body, k.Interrupt):
                self._filesystem.interrupt(body.unique)
                self._interrupted[body.unique] = time.monotonic()
                self._tick.set()
            elif _is_abort(body):
                self._abort_for(header)
            elif header.unique & k.RESENT:
                with self._filesystem.recording(header, body) as crash_count:
                    self._handle_resent(header, body, crash_count)
            elif isinstance(body, k.GetXattr) and body.name == RESTART:
                self._restart_for(header)
            else:
                with self._filesystem.recording(header, body):
                    self._dispatch(header, body)
        except Exception as error:
            if isinstance(error, ProtocolError):
                log.error("mount_request_not_understood", reason=error.message)
            else:
                log.exception("mount_request_crashed")
            if len(data) >= k.HEADER_SIZE and int.from_bytes(data[4:8], sys.byteorder) not in k.NO_REPLY:
                self._send(k.failure(int.from_bytes(data[8:16], sys.byteorder), errno.EIO))

    def _handle_resent(self, header: k.Header, body: k.Body, crash_count: int) -> None:
        """Handle a resent request, which an earlier daemon may have executed."""
        self._interrupted[header.unique] = time.monotonic()  # that daemon may have received its INTERRUPT
        if isinstance(body, k.GetXattr) and body.name == RESTART:
            self._send(k.reply(header.unique, f"{__version__} {os.getpid()}".encode()))
        elif crash_count >= CRASHES_MAX:
            log.error("mount_request_refused", request=type(body).__name__, reason=f"{crash_count} daemons crashed")
            self._send(k.failure(header.unique, errno.EIO))
        else:
            self._filesystem.prepare_resent(header)
            self._dispatch(header, body)

    def _restart_for(self, header: k.Header) -> None:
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

    def _abort_for(self, header: k.Header) -> None:
        """Fail all requests, and end as after an unmount.

        If there are unsent changes, the supervisor replies after saving them. If this daemon stores them instead, the
        request fails with ECONNABORTED when both exit.
        """
        if not may_control_mount(header) or self._defer_abort is None:
            self._send(k.failure(header.unique, errno.EPERM))
            return
        log.warning("mount_aborted", uid=header.uid, failed_calls=len(self._waiting))
        self._is_aborted = True
        for unique in tuple(self._waiting):
            self._fail(unique, errno.ENOTCONN)
        if self._filesystem.unsent_paths():
            self._defer_abort(header.unique)
        else:
            self._send(k.reply(header.unique))
        self._has_ended.set()
        self._tick.set()

    def _dispatch(self, header: k.Header, body: k.Body) -> None:
        handler = self._filesystem.handlers.get(type(body))
        if handler is None:
            self._send(k.failure(header.unique, 0 if isinstance(body, k.Destroy) else errno.ENOSYS))
            return
        self._waiting[header.unique], self._bodies[header.unique] = header.pid, body
        self._current.request = 0 if header.opcode in _ASYNCHRONOUS else header.unique
        try:
            if self._is_aborted:  # only now, so that either this or `_abort_for` fails the request
                raise OSError(errno.ENOTCONN, "the mount was aborted")
            if (
                (until_s := self._stopping_shells.get(header.pid))
                and time.monotonic() < until_s
                and changes_nothing(body)
            ):
                raise OSError(errno.EIO, "the shell was interrupted")  # it could repeat the call after EINTR
            answer = handler(header, body)
        except (DfsError, OSError) as error:
            number = error_number(error)
            record = log.warning if is_out_of_space(error) else log.debug  # ENOSPC cannot say who can free space
            record("mount_request_failed", request=type(body).__name__, number=number, reason=str(error))
            if number == errno.EDQUOT and self._pauses.acquire(blocking=False):
                time.sleep(REFUSAL_PAUSE_S)
                self._pauses.release()
            self._threads.resume_reading()
            self._send(k.failure(header.unique, number))
            return
        except Exception:  # the process needs a reply even after a bug
            log.exception("mount_request_crashed", request=type(body).__name__)
            self._send(k.failure(header.unique, errno.EIO))
            return
        finally:
            is_wanted = self._waiting.pop(header.unique, None) is not None
            del self._bodies[header.unique]
        if answer is None:  # a blocked lock request; the lock thread replies
            return
        reply = k.reply(header.unique, *answer)
        if header.opcode not in _ASYNCHRONOUS and header.size + (body.size if type(body) is k.Read else 0) < BULK_SIZE:
            self._threads.resume_reading()  # before the reply, or the caller's next request would wake another thread
        if not is_wanted or not self._send(reply):
            self._threads.pause_reading()
            self._filesystem.undo(header, body, answer)

    def _send(self, parts: list[bytes | bytearray | memoryview]) -> bool:
        """Write a reply; return whether the kernel accepted it."""
        try:
            os.writev(self._fd, parts)
        except OSError as error:
            if error.errno in (errno.ENOENT, *_ENDED):
                return False
            log.exception("mount_answer_refused", size=sum(map(len, parts)))
            unique = int.from_bytes(parts[0][8:16], sys.byteorder)
            if len(parts) > 1:
                self._send(k.failure(unique, errno.EIO))
            return False
        return True

    # --- requests that stop waiting --------------------------------------------------------------------------

    def _reply_to_interrupted(self) -> None:
        """Reply with EINTR to the requests that a signal ends.

        A process outside the daemon's PID namespace cannot be inspected, so any signal ends its wait for an outage.
        """
        self._stopping_shells = {one: end_s for one, end_s in self._stopping_shells.items() if end_s > time.monotonic()}
        for unique, since_s in tuple(self._interrupted.items()):
            thread = self._waiting.get(unique)
            if thread is None:  # already answered, or not registered yet
                if time.monotonic() - since_s > TICK_S:
                    self._interrupted.pop(unique, None)
            elif is_exiting(thread) or (not thread and unique < k.RESENT and self._waits.is_waiting):
                self._interrupted.pop(unique, None)
                self._fail(unique, errno.EINTR)
            elif time.monotonic() - since_s >= STOP_AFTER_S and self._is_reading(unique) and is_stopping(thread):
                self._interrupted.pop(unique, None)
                if is_interactive_shell(thread):
                    self._stopping_shells[thread] = time.monotonic() + SHELL_STOP_S
                self._fail(unique, errno.EINTR)

    def _is_reading(self, unique: int) -> bool:
        body = self._bodies.get(unique)
        return body is not None and changes_nothing(body)

    def _reply_to_unmounting(self) -> None:
        """Keep an outage from blocking a process that is about to unmount, whatever its request waits behind."""
        now_s, waiting = time.monotonic(), tuple(self._waiting.items())
        self._seen = {unique: self._seen.get(unique) or (now_s, name_of(thread)) for unique, thread in waiting}
        for unique, (seen_s, name) in self._seen.items():
            is_late = name in UNMOUNTERS and now_s - seen_s >= UNMOUNT_S
            if is_late or (name == ASKING_THREAD and self._waits.is_waiting):
                self._fail(unique, errno.ETIMEDOUT)

    def _fail(self, unique: int, number: int) -> None:
        """Reply before the handler has returned."""
        if self._waiting.pop(unique, None) is not None:
            self._send(k.failure(unique, number))


def _is_abort(body: k.Body) -> bool:
    return isinstance(body, k.GetXattr) and body.name == ABORT
