"""A socket that encrypts the calls of `SocketStream`, so that no path of the blocking transport can bypass TLS.

`ssl.SSLSocket` is unsuitable, because it retries when SO_RCVTIMEO or SO_SNDTIMEO expires.
"""

import socket
from collections.abc import Sequence
from typing import Any, Final

from dfs.net.blocking.pacing import Bandwidth
from dfs.net.security.tls import RECORD_SIZE, RETIRE_SIZE, TlsSession
from dfs.net.sockets import PartialRecord
from dfs.rules.checksum import Buffer
from dfs.system.sockets import MSG_DONTWAIT, MSG_MORE, TimedSocket

PIECE_SIZE: Final = 16 * RECORD_SIZE  # bytes encrypted or received at a time; bounds each connection's TLS buffers

_send = TimedSocket.send


class TlsSocket(TimedSocket):
    """A connected socket with an established TLS session. Only the methods defined here may transfer data.

    Each makes at most one system call, and raises `BlockingIOError` if that did not complete a record. After that error
    from a send, the caller must send the same data again.
    """

    _receive_records = TimedSocket.recv

    def __init__(self, plain: socket.socket, session: TlsSession) -> None:
        """Take over the file descriptor of `plain`."""
        super().__init__(plain.family, plain.type, plain.proto, plain.detach())
        self.settimeout(None)
        self._session = session
        self._unsent: Buffer = b""  # records of an interrupted send
        self._unsent_size = 0  # the size of their plaintext
        self._received_size = 0

    @property
    def is_worn(self) -> bool:
        return self._received_size > RETIRE_SIZE or self._session.sent_size > RETIRE_SIZE

    def send(self, data: Any, flags: int = 0, /) -> int:
        if self._unsent:
            records, size = self._unsent, self._unsent_size
        else:
            size = min(len(data), PIECE_SIZE)
            records = self._session.encrypt(data if size == len(data) else memoryview(data)[:size])
            self._unsent, self._unsent_size = records, size
        sent = _send(self, records, flags if size == len(data) else flags | MSG_MORE)
        if sent < len(records):
            self._unsent = memoryview(records)[sent:]
            raise PartialRecord
        self._unsent = b""
        return size

    def sendmsg(self, pieces: Sequence[Buffer], _extras: object = (), /) -> int:  # type: ignore[override]
        """Send a prefix of a frame's head and payload."""
        head, body = pieces
        first = body[: max(PIECE_SIZE - len(head), 0)]
        return self.send(b"".join((head, first)), MSG_MORE if len(first) < len(body) else 0)

    def recv_into(self, buffer: memoryview, _size: int = 0, flags: int = 0) -> int:  # type: ignore[override]
        session = self._session
        if got := session.read_into(buffer):
            return got
        records = self._receive_records(
            PIECE_SIZE if len(buffer) > RECORD_SIZE else 2 * RECORD_SIZE, flags & MSG_DONTWAIT
        )
        if not records:
            return 0
        self._received_size += session.feed(records)
        if got := session.read_into(buffer):
            return got
        raise PartialRecord

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        buffer = memoryview(bytearray(min(size, PIECE_SIZE)))
        return bytes(buffer[: self.recv_into(buffer, 0, flags)])


class PacedTlsSocket(TlsSocket):
    """A `TlsSocket` that obeys a `Bandwidth`, as `PacedSocket` does.

    Each slice is sent as a record, which the peer can use at once. The peer's records are received in slices.
    """

    def __init__(self, plain: socket.socket, session: TlsSession, bandwidth: Bandwidth) -> None:
        super().__init__(plain, session)
        self._bandwidth = bandwidth

    def send(self, data: Any, flags: int = 0, /) -> int:
        up = self._bandwidth.up
        return up.consume(super().send(memoryview(data)[: up.slice_size], flags & ~MSG_MORE))

    def _receive_records(self, size: int, flags: int = 0, /) -> bytes:
        down = self._bandwidth.down
        records = super()._receive_records(min(size, down.slice_size), flags)
        down.consume(len(records))
        return records


def encrypted(plain: socket.socket, session: TlsSession, bandwidth: Bandwidth | None) -> TlsSocket:
    """Take over a socket whose TLS handshake has ended."""
    return TlsSocket(plain, session) if bandwidth is None else PacedTlsSocket(plain, session, bandwidth)
