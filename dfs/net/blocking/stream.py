"""A connected socket as a byte stream with deadlines, used by the blocking transport.

Waiting happens inside the send and receive system calls. SO_RCVTIMEO and SO_SNDTIMEO are set to `KERNEL_WAIT_MAX_S`, or
to a fraction of the remaining time if that is shorter. A typical call therefore costs only one send and one receive.
Each incomplete transfer is reported to its deadline, so that a `StallTimeout` expires only if no byte moves.
"""

import contextlib
import errno
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, cast

from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError, DiskFailed
from dfs.net.blocking.pacing import Bandwidth, PacedSocket
from dfs.net.resolver import NAMES
from dfs.net.security.handshake import TLS_FIRST_BYTE
from dfs.net.sockets import (
    PartialRecord,
    connect_error,
    connect_timeout_s,
    endpoint_text,
    is_self_connected,
    lost_error,
    resolve_address,
    tls_handshake_error,
    tune,
)
from dfs.rules.addresses import split_address
from dfs.rules.checksum import Buffer
from dfs.runtime.clock import NOW, Deadline
from dfs.system.sockets import (
    MSG_DONTWAIT,
    MSG_MORE,
    MSG_WAITALL,
    RECEIVE_TIMEOUT,
    SEND_TIMEOUT,
    descriptor_extras,
    limit_waits,
    timed,
    wait_ready,
)
lazy from dfs.net.blocking.proxy import connect_through
lazy from dfs.net.blocking.tls_socket import TlsSocket, encrypted
lazy from dfs.net.security.tls import TlsFailed, TlsSession, server_identity

KERNEL_WAIT_MAX_S: Final = 1.0  # the longest single wait in the kernel before the deadline is checked again
KERNEL_WAIT_MIN_S: Final = 0.001  # a socket timeout of 0 would mean no timeout
KERNEL_WAIT_SHARE: Final = 8  # keep the current timeout while the wanted wait is at most this many times longer
READ_AHEAD_SIZE: Final = 16 * 1024  # bytes: a prefix and its header arrive in one receive
SEND_FILE_PIECE_MAX: Final = 1 << 30  # bytes in one sendfile, below the 2 GiB where systems disagree
SMALL_SIZE: Final = 64 * 1024  # up to this size, allocating a buffer is cheaper than using the pool
UNREACHABLE: Final = "unreachable"  # a key of `details`; "yes" if the network did not carry a connection attempt
_NO_WAITS: Final = (math.inf, 0.0)  # an empty range: no timeout has been set yet
_NETWORK_ERRORS = frozenset(
    {errno.ENETUNREACH, errno.ENETDOWN, errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.EADDRNOTAVAIL, errno.ETIMEDOUT}
)
_FILE_ERRORS = frozenset({errno.EIO, errno.EINVAL, errno.ESTALE, errno.EOVERFLOW})
_NO_SEND_FILE = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP})  # fall back to read and send
_READ_PIECE_SIZE: Final = 256 * 1024  # bytes read and sent at a time with TLS, or without sendfile
Poll = Callable[[Deadline, Deadline], object]  # takes note of the progress that the peer has reported


class SocketStream:
    """One connection. Use it from one thread at a time; any thread may call `interrupt` and `close`.

    Blocking methods raise `DeadlineExceeded` or `ConnectionFailed` (details: `address`). After either, the number of
    bytes transferred is unknown, `is_broken` is set, and the connection must be closed.
    """

    is_local = False  # whether this is a Unix socket, which has no TLS

    def __init__(self, sock: socket.socket, address: str, proxy: str = "", bandwidth: Bandwidth | None = None) -> None:
        self.address = address
        self.proxy = proxy
        self.is_broken = False
        self.is_closed = False
        self.is_encrypted = False
        self._has_ended = False  # a read-ahead reached EOF or an error; do not call the kernel again
        self._end_error: OSError | ValueError | None = None  # that error, if any
        self._bandwidth = bandwidth
        self._socket = timed(sock) if bandwidth is None else PacedSocket(sock, bandwidth)
        # For each socket option, the range of waits that its current timeout serves. The lower bound is the timeout.
        self._waits_s = {RECEIVE_TIMEOUT: _NO_WAITS, SEND_TIMEOUT: _NO_WAITS}
        self._buffer = memoryview(bytearray(READ_AHEAD_SIZE))
        self._start = 0  # unread bytes are _buffer[_start:_end]
        self._end = 0
        self._close_lock = threading.RLock()  # reentrant: a finalizer may end a transfer during `close`

    @classmethod
    def connect(
        cls, address: str, deadline: Deadline, *, is_bulk: bool, proxy: str = "", bandwidth: Bandwidth | None = None
    ) -> SocketStream:
        """Return a connected stream; raise `ConnectionFailed` or `DeadlineExceeded`.

        Each resolved address gets a share of the time, so that an unresponsive one does not block the others.
        """
        if proxy:
            return cls._connect_through(proxy, address, deadline, bandwidth)
        host, port = split_address(address)
        failure: DfsError | None = None
        candidates = resolve_address(address, deadline)
        for left, resolved in zip(range(len(candidates), 0, -1), candidates, strict=True):
            try:
                sock = socket.socket(resolved.family, resolved.kind, resolved.protocol)
            except OSError as error:  # out of file descriptors, or an unsupported address family
                failure = connect_error(address, error)
                continue
            try:
                tune(sock, is_bulk=is_bulk)
                if bandwidth is not None:
                    bandwidth.limit_window(sock)
                sock.settimeout(connect_timeout_s(deadline.check(f"connecting to {address}"), left))
                sock.connect(resolved.at(port))
                if is_self_connected(sock):
                    raise ConnectionRefusedError
            except OSError as error:
                sock.close()
                NAMES.failed(host, resolved)
                failure = connect_error(address, error)
                if error.errno in _NETWORK_ERRORS:
                    failure.details[UNREACHABLE] = "yes"
            except DfsError:
                sock.close()
                raise
            else:
                return cls(sock, address, bandwidth=bandwidth)
        raise failure or ConnectionFailed(f"cannot connect to {address}: it has no network address", address=address)

    @classmethod
    def _connect_through(
        cls, proxy: str, address: str, deadline: Deadline, bandwidth: Bandwidth | None
    ) -> SocketStream:
        sock = connect_through(proxy, address, deadline)
        with contextlib.suppress(OSError):  # the first transfer reports a lost connection
            tune(sock, is_bulk=False)
        deadline.restart()
        return cls(sock, address, proxy, bandwidth)

    def relayed_to(self, address: str) -> SocketStream:
        """Move the socket to a new stream, without TLS, on which the peer acts as a proxy for `address`."""
        with self._close_lock:
            old, self.is_closed = self._socket, True
            sock = socket.socket(old.family, old.type, old.proto, old.detach())
            return SocketStream(sock, address, self.address, self._bandwidth)

    def endpoint(self, *, is_ours: bool) -> str:
        """Return the name of the local or the remote end of the connection, in a form that both sides agree on.

        If the peer has already disconnected, close the stream and raise `ConnectionFailed`.
        """
        if self.proxy and not is_ours:
            return endpoint_text(split_address(self.address))
        try:
            return endpoint_text(self._socket.getsockname() if is_ours else self._socket.getpeername())
        except OSError as error:
            self.close()
            raise self._lost(error) from None

    def endpoints(self, configured: str, *, is_ours: bool) -> tuple[str, str]:
        """Return the names for the proofs of a handshake without TLS. `is_ours` means that this side has accepted."""
        endpoint = self.endpoint(is_ours=is_ours)
        return endpoint, configured or endpoint

    # --- TLS ------------------------------------------------------------------------------------------

    def starts_with_tls(self, deadline: Deadline) -> bool:
        """Wait for the first byte of an accepted connection, and return whether it begins a TLS handshake."""
        return not self.is_local and self.peek(deadline)[0] == TLS_FIRST_BYTE

    def start_tls(self, deadline: Deadline, *, is_server: bool) -> str:
        """Run the TLS handshake and encrypt all further data. Return the name of the server's certificate."""
        session = TlsSession(server_identity() if is_server else None)
        try:
            self.send(session.negotiate(b""), deadline)
            while not session.binding:
                data = self.peek(deadline)
                self.drop(len(data))
                deadline.restart()
                self.send(session.negotiate(data), deadline)
        except TlsFailed as error:
            raise tls_handshake_error(error) from None
        with self._close_lock:
            if self.is_closed:
                raise self._lost(None)
            self._socket, self.is_encrypted = encrypted(self._socket, session, self._bandwidth), True
            self._waits_s = dict.fromkeys(self._waits_s, _NO_WAITS)
        return session.binding

    @property
    def is_worn(self) -> bool:
        """Whether the TLS keys are nearly exhausted, so that the connection should not be reused."""
        return self.is_encrypted and cast("TlsSocket", self._socket).is_worn

    # --- sending --------------------------------------------------------------------------------------

    def send(self, data: Buffer, deadline: Deadline, flags: int = 0, poll: Poll | None = None) -> None:
        """Send all of `data`. If that takes several system calls, `poll(NOW, deadline)` is called between them."""
        view: Buffer = data
        left = len(data)
        while left:
            self._arm(SEND_TIMEOUT, deadline, "sending to")
            try:
                sent = self._socket.send(view, flags)
            except BlockingIOError as error:  # the socket timeout expired
                self._blocked(error, deadline, poll)
                continue
            except (OSError, ValueError) as error:
                raise self._lost(error) from None
            left -= sent
            if left:
                view = memoryview(view)[sent:]
                self._blocked(None, deadline, poll)

    def _blocked(self, error: BlockingIOError | None, deadline: Deadline, poll: Poll | None) -> None:
        """Note the progress of an incomplete send. None means that it has transferred a part."""
        if error is None or isinstance(error, PartialRecord):
            deadline.restart()
        if poll is not None:
            poll(NOW, deadline)

    def send_pair(self, head: bytes, body: memoryview, deadline: Deadline, poll: Poll | None = None) -> None:
        """Send `head` followed by `body`, in a single system call if the socket buffer has room."""
        sent = self._send_once((head, body), (), deadline, poll)
        if sent < len(head):
            self.send(head[sent:], deadline, MSG_MORE, poll)
            sent = len(head)
        if sent < len(head) + len(body):
            self._blocked(None, deadline, poll)
            self.send(body[sent - len(head) :], deadline, 0, poll)

    def send_descriptor(self, data: bytes, fd: int, deadline: Deadline) -> None:
        """Send `data` over a Unix socket, with the file descriptor `fd` attached to its first byte."""
        sent = self._send_once((data,), descriptor_extras(fd), deadline, None)
        self.send(data[sent:], deadline)

    def _send_once(
        self, pieces: Sequence[Buffer], extras: Sequence[tuple[int, int, bytes]], deadline: Deadline, poll: Poll | None
    ) -> int:
        """Send a prefix of `pieces` with the ancillary data `extras`, and return its length, which is at least 1."""
        while True:
            self._arm(SEND_TIMEOUT, deadline, "sending to")
            try:
                if sent := self._socket.sendmsg(pieces, extras):
                    return sent
            except BlockingIOError as error:  # the socket timeout expired
                self._blocked(error, deadline, poll)
            except (OSError, ValueError) as error:
                raise self._lost(error) from None

    def send_file(self, fd: int, offset: int, size: int, deadline: Deadline) -> None:
        """Send a range of a file; raise `DiskFailed` if the file is unreadable or too short."""
        end = offset + size
        if not self.is_encrypted:
            offset = self._sendfile(fd, offset, end, deadline)
        while offset < end:
            try:
                piece = os.pread(fd, min(end - offset, _READ_PIECE_SIZE), offset)
            except OSError as error:
                raise self._file_error(error) from None
            if not piece:
                raise self._ended_early(end - offset)
            self.send(piece, deadline)
            offset += len(piece)
            if offset < end:
                deadline.restart()

    def _sendfile(self, fd: int, offset: int, end: int, deadline: Deadline) -> int:
        """Send as much as sendfile supports, and return the offset reached."""
        # A blocking sendfile restarts the socket timeout for each internal wait, and could miss the deadline.
        self._set_blocking(False)
        try:
            while offset < end:
                try:
                    sent = os.sendfile(self._socket.fileno(), fd, offset, min(end - offset, SEND_FILE_PIECE_MAX))
                except BlockingIOError:
                    if not self._wait_writable(deadline):
                        self._check(deadline, "sending to")
                    continue
                except (OSError, ValueError) as error:
                    if isinstance(error, OSError) and error.errno in _NO_SEND_FILE:
                        break  # the file system or kernel does not support sendfile
                    raise self._file_error(error) from None
                if not sent:
                    raise self._ended_early(end - offset)
                offset += sent
                if offset < end:
                    deadline.restart()
        finally:
            if not self.is_closed:
                self._set_blocking(True)
        return offset

    def _ended_early(self, missing: int) -> DiskFailed:
        self.is_broken = True
        return DiskFailed(f"cannot send a local file: it is {missing} bytes shorter than expected")

    # --- receiving ------------------------------------------------------------------------------------

    def take(self, size: int, deadline: Deadline) -> memoryview:
        """Return the next `size` bytes, valid until the next receive. Further available bytes are read ahead."""
        unread = self._end - self._start
        if unread < size:
            if size > READ_AHEAD_SIZE:
                large = memoryview(bytearray(size))
                self.fill(large, deadline)
                return large
            if self._start:
                self._buffer[:unread] = bytes(self._buffer[self._start : self._end])
            self._start, self._end = 0, unread
            while self._end < size:
                self._end += self._receive(partial(self._receive_some, self._buffer[self._end :]), deadline)
                if self._end < size:
                    deadline.restart()
        start = self._start
        self._start += size
        return self._buffer[start : self._start]

    def peek(self, deadline: Deadline) -> memoryview:
        """Return the read-ahead bytes without consuming them, waiting for data if there are none."""
        if self._start == self._end:
            self._start = self._end = 0
            self._end = self._receive(partial(self._receive_some, self._buffer), deadline)
        return self._buffer[self._start : self._end]

    def exchange(self, request: bytes, deadline: Deadline, wait_s: float) -> memoryview:
        """Send a small request on an idle stream and return the result of one receive, without consuming it.

        This is the fast path for `send` followed by `wait_readable`. The result is empty at EOF, or if nothing arrives
        before the socket timeout, which is at most `wait_s`.
        """
        shortest_s, longest_s = self._waits_s[RECEIVE_TIMEOUT]
        if not shortest_s <= wait_s <= longest_s:
            self._limit_waits(RECEIVE_TIMEOUT, wait_s)
        self._start = self._end = 0
        try:
            sent = self._socket.send(request, MSG_DONTWAIT)
        except BlockingIOError:
            sent = 0
        except (OSError, ValueError) as error:
            raise self._lost(error) from None
        if sent < len(request):
            self.send(request[sent:], deadline)
        try:
            self._end = self._socket.recv_into(self._buffer)
            self._has_ended = not self._end
        except BlockingIOError:
            pass
        except (OSError, ValueError) as error:
            self._has_ended, self._end_error = True, error
        return self._buffer[: self._end]

    def drop(self, size: int) -> None:
        """Consume `size` bytes of the read-ahead buffer. A negative size gives back the result of `take`."""
        self._start += size

    def fill(self, buffer: memoryview, deadline: Deadline) -> None:
        """Fill `buffer` completely. Bytes that were not read ahead are received directly into it."""
        size = len(buffer)
        got = min(size, self._end - self._start)
        if got:
            buffer[:got] = self._buffer[self._start : self._start + got]
            self._start += got
        noted = 0
        while got < size:
            rest = buffer[got:] if got else buffer
            got += self._receive(partial(self._receive_some, rest, MSG_WAITALL), deadline, is_flowing=True)
            if got < size:
                deadline.received(got - noted)
                noted = got

    def receive(self, size: int, deadline: Deadline) -> bytes:
        """Return the next `size` bytes. A single receive usually suffices, and avoids zeroing a buffer first."""
        pieces = [bytes(self._buffer[self._start : min(self._end, self._start + size)])]
        left = size - len(pieces[0])
        self._start += len(pieces[0])
        while left:
            pieces.append(self._receive(partial(self._socket.recv, left, MSG_WAITALL), deadline, is_flowing=True))
            if left := left - len(pieces[-1]):
                deadline.received(len(pieces[-1]))
        return pieces[-1] if len(pieces[-1]) == size else b"".join(pieces)

    def _receive[Got: (int, bytes)](
        self, ask: Callable[[], Got], deadline: Deadline, *, is_flowing: bool = False
    ) -> Got:
        """Call `ask` until it returns data.

        `is_flowing` means that a payload is in transit, so a socket timeout that is shorter than necessary is left as
        it is, which saves a system call.
        """
        if self._has_ended:
            raise self._lost(self._end_error)
        while True:
            wait_s = deadline.at_s - time.monotonic()
            shortest_s, longest_s = self._waits_s[RECEIVE_TIMEOUT]
            if wait_s < shortest_s or (wait_s > longest_s and not is_flowing):
                self._arm(RECEIVE_TIMEOUT, deadline, "waiting for")
            try:
                got = ask()
            except PartialRecord:
                deadline.restart()
                continue
            except BlockingIOError:
                continue  # the socket timeout expired; check the deadline
            except (OSError, ValueError) as error:
                raise self._lost(error) from None
            if not got:
                raise self._lost(None)
            return got

    def _receive_some(self, buffer: memoryview, flags: int = 0) -> int:
        """Make one receive call. A subclass overrides this to receive ancillary data."""
        return self._socket.recv_into(buffer, 0, flags)

    def take_descriptor(self) -> int | None:
        """Return the received file descriptor, which the caller then owns, or None if there is none."""
        return None

    def fileno(self) -> int:
        """Return the socket's file descriptor for polling, or -1 if it is closed."""
        return self._socket.fileno()

    def wait_readable(self, deadline: Deadline, transfer: Deadline = NOW) -> bool:
        """Return whether data or EOF arrived before the deadline. The data is read ahead.

        Bytes that do not complete a TLS record restart `transfer`.
        """
        if self._start < self._end or self._has_ended or self.is_closed:
            return True
        self._start = self._end = 0
        while True:
            wait_s = deadline.at_s - time.monotonic()
            flags = 0 if wait_s > 0 else MSG_DONTWAIT
            try:
                if not flags:
                    shortest_s, longest_s = self._waits_s[RECEIVE_TIMEOUT]
                    if not shortest_s <= wait_s <= longest_s:
                        self._limit_waits(RECEIVE_TIMEOUT, wait_s)
                self._end = self._receive_some(self._buffer, flags)
            except BlockingIOError as error:
                if isinstance(error, PartialRecord):
                    transfer.restart()
                if flags:
                    return False
            except (OSError, ValueError) as error:
                self._has_ended, self._end_error = True, error
                return True
            else:
                self._has_ended = not self._end
                return True

    # --- closing --------------------------------------------------------------------------------------

    def interrupt(self, *, reads_only: bool = False) -> None:
        """Shut the socket down, so that another thread that is blocked on it sees EOF.

        A thread that already has its data does not notice, so the stream is also marked as broken to prevent reuse.
        """
        if not reads_only:
            self.is_broken = True
        with self._close_lock:  # after `close`, the file descriptor may belong to another socket
            if not self.is_closed:
                self._shut(socket.SHUT_RD if reads_only else socket.SHUT_RDWR)

    def _shut(self, how: int) -> None:
        with contextlib.suppress(OSError):  # already disconnected or closed
            self._socket.shutdown(how)

    def close(self) -> None:
        """Close the connection. This is idempotent."""
        with self._close_lock:
            if self.is_closed:
                return
            self.is_closed = self.is_broken = True
            self._shut(socket.SHUT_RDWR)  # close alone would not wake a thread that is blocked on the socket
        self._socket.close()  # without the lock, because discarding a descriptor that the peer has sent can block

    # --- the kernel's timeouts and errors ---------------------------------------------------------------

    def _arm(self, option: int, deadline: Deadline, doing: str) -> None:
        """Set the socket timeout for the next call; raise `DeadlineExceeded` if the deadline has passed."""
        wait_s = deadline.at_s - time.monotonic()
        if wait_s <= 0:
            wait_s = self._check(deadline, doing)
        shortest_s, longest_s = self._waits_s[option]
        if not shortest_s <= wait_s <= longest_s:
            self._limit_waits(option, wait_s)

    def _limit_waits(self, option: int, wait_s: float) -> None:
        """Set the send or receive timeout of the socket to at most `wait_s`, and cache it in `_waits_s`."""
        # Round down to a power of two, so that later calls with the same deadline rarely need another setsockopt.
        wait_s = min(max(math.ldexp(0.5, math.frexp(wait_s)[1]), KERNEL_WAIT_MIN_S), KERNEL_WAIT_MAX_S)
        try:
            limit_waits(self._socket, option, wait_s)
        except OSError as error:
            raise self._lost(error) from None
        longest_s = wait_s * KERNEL_WAIT_SHARE
        self._waits_s[option] = wait_s, math.inf if longest_s >= KERNEL_WAIT_MAX_S else longest_s

    def _wait_writable(self, deadline: Deadline) -> bool:
        try:
            return wait_ready([self._socket.fileno()], deadline.remaining_s(), is_sending=True)
        except (OSError, ValueError) as error:  # closed by another thread
            raise self._lost(error) from None

    def _set_blocking(self, is_blocking: bool) -> None:
        try:
            self._socket.setblocking(is_blocking)
        except OSError as error:
            raise self._lost(error) from None

    def _check(self, deadline: Deadline, doing: str) -> float:
        try:
            return deadline.check(f"{doing} {self.address}")
        except DeadlineExceeded as error:
            self.is_broken = True
            error.details["address"] = self.address
            raise

    def _file_error(self, error: OSError | ValueError) -> DfsError:
        if isinstance(error, OSError) and error.errno in _FILE_ERRORS:
            self.is_broken = True
            return DiskFailed(f"cannot read a local file while sending it: {error.strerror}")
        return self._lost(error)

    def _lost(self, error: OSError | ValueError | None) -> DfsError:
        """Mark the stream as broken and return the error. None means EOF; ValueError means a closed descriptor."""
        self.is_broken = True
        return lost_error(self.address, error if isinstance(error, OSError) else None)


class BufferPool:
    """A pool of at most `count_max` buffers of up to `size_max` bytes. Thread-safe.

    A buffer is reused once no memoryview refers to it. A new buffer costs more than filling it, because both the kernel
    and bytearray zero its pages.
    """

    def __init__(self, size_max: int, count_max: int) -> None:
        self._size_max = size_max
        self._count_max = count_max
        self._lock = threading.Lock()
        self._buffers: list[bytearray] = []

    def take(self, size: int) -> memoryview:
        """Return an unshared buffer of `size` bytes with arbitrary content. The caller must fill all of it.

        A new buffer is no larger than requested, so that a single small read does not pay for a large allocation.
        """
        if size > self._size_max or size <= SMALL_SIZE:
            return memoryview(bytearray(size))
        with self._lock:
            free = [buffer for buffer in self._buffers if _is_free(buffer)]
            for buffer in free:
                if len(buffer) >= size:
                    return memoryview(buffer)[:size]
            if free:  # all free buffers are too small; replace one
                self._buffers = [buffer for buffer in self._buffers if buffer is not free[0]]
            buffer = bytearray(size)
            if len(self._buffers) < self._count_max:
                self._buffers.append(buffer)
            return memoryview(buffer)


def _is_free(buffer: bytearray) -> bool:
    """Return whether no memoryview refers to `buffer`. Python refuses to resize a bytearray that has one."""
    try:
        buffer.append(0)
    except BufferError:
        return False
    buffer.pop()
    return True
