"""The threads that take requests of the kernel and answer them. Every request is answered, whatever happens: a program
that waits for an answer can neither go on nor be killed.

One thread always waits for the next request, so that nothing that takes long holds others up, and so that the kernel
can tell of signals. Who is killed while it waits gets its answer at once; what it asked for may still happen.
"""

from __future__ import annotations

import errno
import math
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

from dfs import __version__
from dfs.errors import DfsError, ProtocolError
from dfs.log import get_logger
from dfs.mount import protocol as k
from dfs.mount.device import RESTART
from dfs.mount.error_numbers import error_number
from dfs.mount.filesystem import Filesystem

SERVERS_MAX: Final = 8  # that may die while they work for one request, before that is an error
THREADS_MAX: Final = 64  # requests under way; more wait
TICK_S: Final = 1.0  # between two looks at what has waited for long
WATCH_S: Final = 0.05  # between two looks at programs that got a signal while they waited
EXITING: Final = 0x4  # of the flags in /proc/PID/stat: the program ends
KILLED: Final = 1 << 8  # of the pending signals: SIGKILL, which the kernel sets for every deadly one
FLUSH: Final = 25  # the kind of a request that frees the locks of a program, also of one that was killed
_ENDED: Final = (errno.ENODEV, errno.ECONNABORTED, errno.EBADF)  # the folder is not mounted any more
_PASSING: Final = (errno.EINTR, errno.EAGAIN, errno.ENOENT)
_PLAIN: Final = frozenset(  # the most frequent requests: of which nothing is noted, unless an earlier server had them
    {k.Lookup, k.GetAttributes, k.Open, k.Read, k.Write, k.Flush, k.Release, k.OpenDirectory, k.ReadDirectory}
)

log = get_logger(__name__)


def begin(fd: int, more: k.Feature = k.LOCKS) -> k.Feature:
    """Agree with the kernel on how to speak, before anything else; return what was agreed on."""
    data = bytearray(k.REQUEST_SIZE_MAX)
    while True:
        size = os.readv(fd, [data])
        header, body = k.parse(memoryview(data)[:size])
        if not isinstance(body, k.Init):
            raise ProtocolError("the kernel began with another request than its first")
        try:
            features, answer = k.negotiate(body, more)
        except DfsError:
            os.writev(fd, k.failure(header.unique, errno.EPROTO))
            raise
        os.writev(fd, k.reply(header.unique, answer))
        return features


def notify(fd: int, parts: list[bytes | bytearray | memoryview]) -> None:
    """Send a notice. One about pages of a file that programs read would wait for threads that wait for it."""
    try:
        os.writev(fd, parts)
    except OSError as error:
        if error.errno not in (errno.ENOENT, *_ENDED):  # the kernel does not know the node: nothing to forget
            raise


class Server:
    """Serves one mounted folder until it is unmounted.

    `restart`: ends this server soon, for another one to take its place; None: there would be none.
    """

    def __init__(self, fd: int, folder: Filesystem, *, restart: Callable[[], None] | None = None) -> None:
        self._fd = fd
        self._folder = folder
        self._restart = restart
        self._lock = threading.Lock()
        self._thread_count = 0
        self._free_count = 0  # threads that wait for a request
        self._backlog: deque[bytes] = deque()  # requests that found no thread
        self._waiting: dict[int, int] = {}  # by request: the thread of a program that waits for its answer
        self._interrupted: dict[int, float] = {}  # requests whose program got a signal, and since when
        self._has_ended = threading.Event()
        self._tick = threading.Event()

    def start(self, *, is_successor: bool = False) -> None:
        """Begin to serve; first what an earlier server has not answered."""
        if is_successor:
            notify(self._fd, k.resend())  # before anybody reads a request, which would come twice
        with self._lock:
            self._start_thread()

    def run(self, wait_s: float = math.inf) -> None:
        """Serve until the folder is unmounted, for so long at most, then commit what waits."""
        until_s = time.monotonic() + wait_s
        while not self._has_ended.is_set() and time.monotonic() < until_s:
            self._tick.wait(WATCH_S if self._interrupted else TICK_S)
            self._tick.clear()
            try:
                self._answer_killed()
                self._folder.commit_due()
            except Exception:  # the thread that looks after all others goes on
                log.exception("mount_tick_failed")
        self._folder.close()

    # --- threads --------------------------------------------------------------------------------------------

    def _start_thread(self) -> None:
        """Start one more; the lock is held."""
        threading.Thread(target=self._serve, name="dfs-mount", daemon=True).start()
        self._thread_count += 1
        self._free_count += 1

    def _serve(self) -> None:
        """The root of each thread."""
        buffer = bytearray(k.REQUEST_SIZE_MAX)
        view = memoryview(buffer)
        while True:
            try:
                size = os.readv(self._fd, [buffer])
            except OSError as error:
                if error.errno in _PASSING:
                    continue
                if error.errno not in _ENDED:
                    log.exception("mount_device_failed")
                self._has_ended.set()
                self._tick.set()
                return
            if int.from_bytes(view[4:8], sys.byteorder) in k.NO_REPLY:  # it takes no time
                self._handle(view[:size])
                continue
            with self._lock:
                if self._free_count == 1 and self._thread_count >= THREADS_MAX:
                    self._put_off(view[:size])
                    continue
                self._free_count -= 1
                if not self._free_count and self._thread_count < THREADS_MAX:
                    try:
                        self._start_thread()
                    except RuntimeError as error:  # then nobody listens until a request is done
                        log.warning("mount_has_no_more_threads", count=self._thread_count, reason=str(error))
            self._handle(view[:size])
            while True:
                with self._lock:  # what is put off comes before this thread is free, or finds it so
                    if not self._backlog:
                        self._free_count += 1
                        break
                    data = self._backlog.popleft()
                is_wanted = int.from_bytes(data[8:16], sys.byteorder) in self._waiting  # else its program was killed
                if is_wanted or int.from_bytes(data[4:8], sys.byteorder) == FLUSH:
                    self._handle(memoryview(data))

    def _put_off(self, data: memoryview) -> None:
        """Let a request wait until a thread is free; the lock is held."""
        unique, thread = int.from_bytes(data[8:16], sys.byteorder), int.from_bytes(data[32:36], sys.byteorder)
        self._waiting[unique] = thread
        self._backlog.append(bytes(data))

    # --- one request ----------------------------------------------------------------------------------------

    def _handle(self, data: memoryview) -> None:
        """Answer a request. The thread must go on whatever happens: others wait for it."""
        try:
            header, body = k.parse(data)
            if type(body) in _PLAIN and header.unique < k.RESENT:
                self._answer_first(header, body)
            elif isinstance(body, k.Forget):
                self._folder.forget(body)
            elif isinstance(body, k.Interrupt):
                self._folder.interrupt(body.unique)
                self._interrupted[body.unique] = time.monotonic()
                self._tick.set()
            else:
                self._answer(header, body)
        except Exception as error:
            if isinstance(error, ProtocolError):
                log.error("mount_request_not_understood", reason=error.message)
            else:
                log.exception("mount_request_crashed")
            if len(data) >= k.HEADER_SIZE and int.from_bytes(data[4:8], sys.byteorder) not in k.NO_REPLY:
                self._send(k.failure(int.from_bytes(data[8:16], sys.byteorder), errno.EIO))

    def _answer(self, header: k.Header, body: k.Body) -> None:
        with self._folder.recording(header, body) as server_count:
            if header.unique & k.RESENT:
                self._answer_again(header, body, server_count)
            elif isinstance(body, k.GetXattr) and body.name == RESTART:
                self._restart_for(header)
            else:
                self._answer_first(header, body)

    def _answer_again(self, header: k.Header, body: k.Body, server_count: int) -> None:
        """Answer a request that an earlier server has not answered, though it may have done what was asked."""
        self._interrupted[header.unique] = time.monotonic()  # that server may have heard of a signal
        if isinstance(body, k.GetXattr) and body.name == RESTART:
            self._send(k.reply(header.unique, f"{__version__} {os.getpid()}".encode()))
        elif server_count >= SERVERS_MAX:
            log.error("mount_request_refused", request=type(body).__name__, reason=f"{server_count} servers died of it")
            self._send(k.failure(header.unique, errno.EIO))
        else:
            self._folder.prepare_resent(header)
            self._answer_first(header, body)

    def _restart_for(self, header: k.Header) -> None:
        """Let the next server answer, or say that there would be none."""
        if header.uid not in (0, os.getuid()):
            self._send(k.failure(header.unique, errno.EPERM))
        elif self._restart is None:
            self._send(k.failure(header.unique, errno.EOPNOTSUPP))
        else:
            try:
                self._restart()
            except OSError as error:
                self._send(k.failure(header.unique, error.errno or errno.EIO))

    def _answer_first(self, header: k.Header, body: k.Body) -> None:
        handler = self._folder.handlers.get(type(body))
        if handler is None:
            self._send(k.failure(header.unique, 0 if isinstance(body, k.Destroy) else errno.ENOSYS))
            return
        self._waiting[header.unique] = header.pid
        try:
            answer = handler(header, body)
        except (DfsError, OSError) as error:
            number = error_number(error)
            log.debug("mount_request_failed", request=type(body).__name__, number=number, reason=str(error))
            self._send(k.failure(header.unique, number))
            return
        except Exception:  # a bug: whoever waits must hear of it, too
            log.exception("mount_request_crashed", request=type(body).__name__)
            self._send(k.failure(header.unique, errno.EIO))
            return
        finally:
            is_wanted = self._waiting.pop(header.unique, None) is not None
        if answer is None:  # it waits for a lock, and is answered when it has that
            return
        if not is_wanted or not self._send(k.reply(header.unique, *answer)):
            self._folder.undo(header, body, answer)

    def _send(self, parts: list[bytes | bytearray | memoryview]) -> bool:
        """Write an answer; return whether somebody still waited for it."""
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

    # --- programs that were killed --------------------------------------------------------------------------

    def _answer_killed(self) -> None:
        """Answer the requests of programs that are to end; signals of other kinds change nothing."""
        for unique, since_s in tuple(self._interrupted.items()):
            thread = self._waiting.get(unique)
            if thread is None:  # answered, or not noted yet
                if time.monotonic() - since_s > TICK_S:
                    self._interrupted.pop(unique, None)
            elif is_ending(thread):
                self._interrupted.pop(unique, None)
                if self._waiting.pop(unique, None) is not None:
                    self._send(k.failure(unique, errno.EINTR))


def is_ending(thread: int) -> bool:
    """Return whether a thread of this machine was killed, or is gone."""
    folder = Path("/proc") / str(thread)
    try:
        flags = int((folder / "stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()[6])
        if flags & EXITING:
            return True
        for line in (folder / "status").read_text(encoding="utf-8", errors="replace").splitlines():
            if line.startswith(("SigPnd:", "ShdPnd:")) and int(line.split()[1], 16) & KILLED:
                return True
    except (OSError, ValueError, IndexError):
        return thread > 0
    return False
