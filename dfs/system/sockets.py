"""Connected sockets whose calls wait for a limited time, on every operating system.

On Linux, SO_RCVTIMEO and SO_SNDTIMEO do that without an additional system call. On Windows, their expiry leaves a
socket in an undefined state, and MSG_DONTWAIT and sendmsg are missing. Other systems therefore use `PolledSocket`.
"""

import contextlib
import errno
import math
import select
import socket
import struct
import sys
from collections.abc import Callable, Sequence
from typing import Any, Final

RECEIVE_TIMEOUT: Final = socket.SO_RCVTIMEO
SEND_TIMEOUT: Final = socket.SO_SNDTIMEO
# Plain integers, because each operation on an IntFlag costs three Python calls.
MSG_MORE: Final = (
    int(socket.MSG_MORE) if sys.platform == "linux" else 0
)  # more data follows, so do not send a small packet
MSG_WAITALL: Final = int(socket.MSG_WAITALL) if sys.platform == "linux" else 0
MSG_NOSIGNAL: Final = int(socket.MSG_NOSIGNAL) if sys.platform == "linux" else 0
MSG_DONTWAIT: Final = (
    1 << 30 if sys.platform == "win32" else int(socket.MSG_DONTWAIT)
)  # `PolledSocket` passes on no flag
SO_PASSRIGHTS: Final = 83
POLLED_SEND_SIZE_MAX: Final = 64 * 1024  # bytes; Windows buffers a send of any size, which would hide a stalled peer

_TIMEVAL: Final = struct.Struct("@ll")  # seconds, microseconds
_DESCRIPTOR: Final = struct.Struct("@i")


class PolledSocket(socket.socket):
    """A non-blocking socket that behaves like a blocking one with SO_RCVTIMEO and SO_SNDTIMEO on Linux.

    A call raises `BlockingIOError` if it has transferred nothing within its timeout. It may transfer only a part.
    """

    def __init__(self, family: int, kind: int, protocol: int, fileno: int) -> None:
        super().__init__(family, kind, protocol, fileno)
        self.settimeout(None)
        self._timeouts_s = {RECEIVE_TIMEOUT: 0.0, SEND_TIMEOUT: 0.0}

    def settimeout(self, _seconds: float | None, /) -> None:
        super().settimeout(0.0)

    def setsockopt(self, level: int, option: int, *value: Any) -> None:
        if level == socket.SOL_SOCKET and option in self._timeouts_s:
            seconds, microseconds = _TIMEVAL.unpack(*value)
            self._timeouts_s[option] = seconds + microseconds / 1_000_000
        else:
            super().setsockopt(level, option, *value)

    def send(self, data: Any, flags: int = 0, /) -> int:
        piece = memoryview(data)[:POLLED_SEND_SIZE_MAX]
        return self._when_ready(SEND_TIMEOUT, flags, lambda: socket.socket.send(self, piece))

    def sendmsg(self, pieces: Sequence[bytes | memoryview], _extras: object = (), /) -> int:  # type: ignore[override]
        return self.send(b"".join(piece[:POLLED_SEND_SIZE_MAX] for piece in pieces))

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        return self._when_ready(RECEIVE_TIMEOUT, flags, lambda: socket.socket.recv(self, size))

    def recv_into(self, buffer: memoryview, _size: int = 0, flags: int = 0) -> int:  # type: ignore[override]
        return self._when_ready(RECEIVE_TIMEOUT, flags, lambda: socket.socket.recv_into(self, buffer))

    def _when_ready[T](self, option: int, flags: int, call: Callable[[], T]) -> T:
        try:
            return call()
        except BlockingIOError:
            if flags & MSG_DONTWAIT:
                raise
        wait_ready([self.fileno()], self._timeouts_s[option], is_sending=option == SEND_TIMEOUT)
        return call()


if sys.platform == "linux":
    TimedSocket = socket.socket
else:
    TimedSocket = PolledSocket


def timed(sock: socket.socket) -> socket.socket:
    """Take over a connected socket, and return one whose waits `limit_waits` limits."""
    if TimedSocket is not socket.socket:
        sock = TimedSocket(sock.family, sock.type, sock.proto, sock.detach())
    sock.settimeout(None)
    return sock


def limit_waits(sock: socket.socket, option: int, wait_s: float) -> None:
    """Set the `RECEIVE_TIMEOUT` or `SEND_TIMEOUT` of a socket that `timed` has returned."""
    sock.setsockopt(socket.SOL_SOCKET, option, _TIMEVAL.pack(int(wait_s), int(wait_s % 1 * 1_000_000)))


def wait_ready(descriptors: Sequence[int], wait_s: float, *, is_sending: bool = False) -> bool:
    """Return whether a socket became ready in time. If one is closed, raise `ValueError` or `OSError`."""
    if sys.platform == "win32":
        reading, writing = ((), descriptors) if is_sending else (descriptors, ())
        return any(select.select(reading, writing, descriptors, wait_s))
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLOUT if is_sending else select.POLLIN)
    return bool(poller.poll(math.ceil(wait_s * 1000)))


def set_keepalive(sock: socket.socket, idle_s: int, interval_s: int, probes: int) -> None:
    """Enable TCP keepalive, with those of the parameters that the system supports."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "darwin":
        idle = socket.TCP_KEEPALIVE
    else:
        idle = socket.TCP_KEEPIDLE
    for option, value in ((idle, idle_s), (socket.TCP_KEEPINTVL, interval_s), (socket.TCP_KEEPCNT, probes)):
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def request_cubic(sock: socket.socket) -> None:
    """Select CUBIC congestion control, if the system lets a program choose."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")


def unix_socket(*, takes_descriptors: bool) -> socket.socket:
    """Return a Unix stream socket that supports abstract names; raise `OSError` on systems other than Linux.

    An unwanted descriptor is closed on receipt, which can block. From Linux 6.16 on, a peer cannot send it.
    """
    if sys.platform != "linux":
        raise OSError(errno.EAFNOSUPPORT, "abstract Unix sockets need Linux")
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, SO_PASSRIGHTS, takes_descriptors)
    return sock


def descriptor_extras(fd: int) -> list[tuple[int, int, bytes]]:
    """Return the ancillary data that passes a file descriptor over a Unix socket."""
    assert sys.platform == "linux"
    return [(socket.SOL_SOCKET, socket.SCM_RIGHTS, _DESCRIPTOR.pack(fd))]


def receive_with_descriptors(sock: socket.socket, buffer: memoryview, flags: int) -> tuple[int, list[int]]:
    """Receive from a Unix socket; return the byte count and the file descriptors that arrived."""
    assert sys.platform == "linux"
    room = socket.CMSG_LEN(_DESCRIPTOR.size)  # for one descriptor; the kernel closes any others
    count, extras, _, _ = sock.recvmsg_into([buffer], room, flags | socket.MSG_CMSG_CLOEXEC)
    fds: list[int] = []
    for level, kind, data in extras:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            fds += [fd for (fd,) in _DESCRIPTOR.iter_unpack(data[: len(data) - len(data) % _DESCRIPTOR.size])]
    return count, fds


def peer_process(sock: socket.socket) -> int | None:
    """Return the process ID of the peer of a Unix socket on Linux, and None for any other socket."""
    if sys.platform == "linux" and sock.family == socket.AF_UNIX:
        credentials = struct.Struct("@iII")  # struct ucred: PID, UID, GID
        return int(credentials.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size))[0])
    return None
