"""A bandwidth limit that several connections share, and the socket that obeys it.

A call transfers at most one slice, and then sleeps until the rate allows the next. Each thread has at most one slice
outstanding, so no transfer waits long for its next bytes, and peers see a slow link rather than a stall. Each direction
has the whole rate, so that requests do not queue behind a download, nor replies behind an upload.

A proxy such as `ssh -D` fills its own buffer at the link's speed, so a download through one begins with a burst.
"""

import contextlib
import math
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.system.sockets import MSG_MORE, TimedSocket

SLICE_S: Final = 0.05  # one call transfers the bytes of this time; it is also the burst after an idle period
SLICE_SIZE_MIN: Final = 256  # bytes; smaller packets would consist mostly of headers
WINDOW_S: Final = 0.2  # a receive buffer holds the bytes of this time, which should exceed a round trip
WINDOW_RATE_MAX: Final = 4 * 1024 * 1024  # bytes per second; more needs a buffer that Linux grants only by autotuning


class Pacer:
    """Spaces transfers in one direction to `rate` bytes per second. Thread-safe."""

    def __init__(self, rate: int, clock: Clock, sleep: Callable[[float], object]) -> None:
        self.slice_size = max(SLICE_SIZE_MIN, int(rate * SLICE_S))
        self.waits_until_s = -math.inf  # the end of the latest wait
        self._due_s = -math.inf  # when the rate allows all bytes so far
        self._rate, self._clock, self._sleep = rate, clock, sleep
        self._lock = threading.Lock()

    def consume(self, size: int) -> int:
        """Wait until the rate allows `size` bytes that have just been transferred, and return `size`."""
        with self._lock:
            now_s = self._clock.monotonic()
            due_s = self._due_s = max(self._due_s, now_s - SLICE_S) + size / self._rate
            if due_s <= now_s:
                return size
            self.waits_until_s = due_s
        self._sleep(due_s - now_s)
        return size


class Bandwidth:
    """A limit of `rate` bytes per second in each direction. Thread-safe."""

    def __init__(self, rate: int, clock: Clock = SYSTEM_CLOCK, sleep: Callable[[float], object] = time.sleep) -> None:
        self.up, self.down = Pacer(rate, clock, sleep), Pacer(rate, clock, sleep)
        self._rate = rate

    @property
    def waits_until_s(self) -> float:
        """The monotonic time until which the limit has last delayed a transfer."""
        return max(self.up.waits_until_s, self.down.waits_until_s)

    def limit_window(self, sock: socket.socket) -> None:
        """Shrink the receive buffer of a socket before it connects, because a peer fills that at the link's speed."""
        if self._rate <= WINDOW_RATE_MAX:
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, math.ceil(self._rate * WINDOW_S))


class PacedSocket(TimedSocket):
    """A connected socket that obeys a `Bandwidth`. Any call may transfer only a part."""

    def __init__(self, plain: socket.socket, bandwidth: Bandwidth) -> None:
        """Take over the file descriptor of `plain`."""
        super().__init__(plain.family, plain.type, plain.proto, plain.detach())
        self.settimeout(None)
        self._bandwidth = bandwidth

    def send(self, data: Any, flags: int = 0, /) -> int:
        up = self._bandwidth.up
        return up.consume(super().send(memoryview(data)[: up.slice_size], flags & ~MSG_MORE))

    def sendmsg(self, pieces: Sequence[bytes | memoryview], _extras: object = (), /) -> int:  # type: ignore[override]
        return self.send(b"".join(piece[: self._bandwidth.up.slice_size] for piece in pieces))

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        down = self._bandwidth.down
        data = super().recv(min(size, down.slice_size), flags)
        down.consume(len(data))
        return data

    def recv_into(self, buffer: memoryview, _size: int = 0, flags: int = 0) -> int:  # type: ignore[override]
        down = self._bandwidth.down
        return down.consume(super().recv_into(buffer[: down.slice_size], 0, flags))
