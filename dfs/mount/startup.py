"""Serves a mount that has not reached its cluster yet, so that no program writes into the bare mount point at boot.

With the option `wait`, the daemon mounts first and contacts the cluster afterwards. Meanwhile the requests of programs
are held, and dfs.mount.server handles them later. As during an outage, a waiting process can be killed, and the mount
can be unmounted.
"""

import errno
import math
import os
import select
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from dfs.errors import LocalFileError
from dfs.mount.device import ABANDONED, ABORT, STORED, UNMOUNTERS, UNSTORED
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import may_control_mount
from dfs.mount.interrupts import changes_nothing, is_exiting, is_stopping, name_of
from dfs.mount.options import MountOptions

POLL_S: Final = 0.1  # between checks of the connection attempt and of the waiting processes


@dataclass(slots=True)
class _Request:
    """A FUSE request that waits for the cluster."""

    data: bytes  # as read from the device
    header: k.Header
    body: k.Body
    deadline_s: float
    interrupt: bytes = b""  # the INTERRUPT request, once its process has received a signal

    def is_ended_by_signal(self) -> bool:
        """Return whether a fatal signal, Ctrl-C or a hangup ends the wait. dfs.mount.interrupts has the rules."""
        if not self.interrupt:
            return False
        thread = self.header.pid
        if thread == 0:  # the caller is outside the daemon's PID namespace, so its signals cannot be examined
            return True
        return is_exiting(thread) or (changes_nothing(self.body) and is_stopping(thread))


class HeldRequests:
    """The requests that arrive on the device `fd` after INIT. They time out only if `options` ask for a soft mount."""

    def __init__(self, fd: int, options: MountOptions) -> None:
        self._fd = fd
        is_soft = options.is_hard is False  # None leaves the choice to the cluster, which has not responded
        self._timeout_s = options.timeout_s if is_soft else math.inf
        self._requests: dict[int, _Request] = {}  # by ID, oldest first
        self._is_aborted = False  # by `dfs umount --force`

    def hold_during[T](self, connect: Callable[[], T]) -> T:
        """Return the result of `connect`, which runs in another thread. Raise `LocalFileError` after an unmount."""
        outcome: Future[T] = Future()

        def run() -> None:
            try:
                outcome.set_result(connect())
            except Exception as error:  # noqa: BLE001 - the caller raises it
                outcome.set_exception(error)

        threading.Thread(target=run, name="dfs-mount-connect", daemon=True).start()
        poll = select.poll()
        poll.register(self._fd, select.POLLIN)
        # A read could block even after `poll`, because the kernel withdraws the request of a killed process.
        os.set_blocking(self._fd, False)
        while not outcome.done():
            if poll.poll(POLL_S * 1000):
                self._receive()
            self._fail_due_requests()
        os.set_blocking(self._fd, True)
        return outcome.result()

    def unanswered(self) -> list[bytes]:
        """Return the held requests in the order in which to handle them."""
        messages = []
        for request in self._requests.values():
            messages.append(request.data)
            if request.interrupt:
                messages.append(request.interrupt)
        return messages

    def _receive(self) -> None:
        try:
            data = os.read(self._fd, k.REQUEST_SIZE_MAX)
        except BlockingIOError, FileNotFoundError:  # the request was withdrawn
            return
        except OSError as error:
            raise LocalFileError("the file system was unmounted before the cluster responded") from error
        header, body = k.parse(memoryview(data))
        if isinstance(body, k.Interrupt):
            if (interrupted := self._requests.get(body.unique)) is not None:
                interrupted.interrupt = data
        elif header.opcode not in k.NO_REPLY:
            if isinstance(body, k.GetXattr) and body.name == ABORT and may_control_mount(header):
                self._is_aborted = True
            is_from_unmounter = name_of(header.pid) in UNMOUNTERS  # umount(8) goes on if its request fails
            timeout_s = 0 if is_from_unmounter else self._timeout_s
            self._requests[header.unique] = _Request(data, header, body, deadline_s=time.monotonic() + timeout_s)

    def _fail_due_requests(self) -> None:
        for unique, request in tuple(self._requests.items()):
            if error_number := self._due_error(request):
                del self._requests[unique]
                with suppress(FileNotFoundError):  # the mount has ended
                    os.writev(self._fd, k.failure(unique, error_number))

    def _due_error(self, request: _Request) -> int:
        """Return the errno with which a request fails now, or 0 if it keeps waiting."""
        if self._is_aborted:
            return errno.ENOTCONN
        if isinstance(request.body, k.GetXattr) and request.body.name in (ABANDONED, ABORT, STORED, UNSTORED):
            return errno.ENODATA  # a query of `dfs umount`, which need not wait because nothing was written yet
        if request.is_ended_by_signal():
            return errno.EINTR
        if time.monotonic() >= request.deadline_s:
            return errno.ETIMEDOUT
        return 0


def notify_service_manager() -> None:
    """Tell systemd that the mount exists, if it waits for that (sd_notify(3))."""
    address = os.environ.pop("NOTIFY_SOCKET", "")
    if not address:
        return
    if address.startswith("@"):  # a name in the abstract namespace
        address = "\0" + address.removeprefix("@")
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.sendto(b"READY=1", address)
