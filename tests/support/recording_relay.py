"""A TCP relay that records the traffic between a test's own nodes."""

import contextlib
import socket
import threading
from collections.abc import Callable
from typing import Self

from dfs.net.security.tls import ServerIdentity, TlsSession
from dfs.rules.addresses import split_address

JOIN_S = 20.0


class RecordingRelay:
    """Listens at `address` and forwards each connection to `target`.

    With `terminates_tls` it presents its own certificate and records the plaintext, like an inspecting proxy.
    """

    def __init__(self, target: str, *, listen: str = "", terminates_tls: bool = False) -> None:
        self._target = split_address(target)
        self._identity = ServerIdentity() if terminates_tls else None
        self._listening = socket.create_server(split_address(listen) if listen else ("127.0.0.1", 0))
        self.address = "{}:{}".format(*self._listening.getsockname())
        self._recordings: list[tuple[bytearray, bytearray]] = []  # per connection: to the target, and from it
        self._sockets: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._acceptor = threading.Thread(target=self._accept)
        self._acceptor.start()

    def saw(self, data: bytes) -> bool:
        return any(data in direction for connection in self._recordings for direction in connection)

    def first_bytes(self) -> list[bytes]:
        """Return the first byte that each initiator sent."""
        return [bytes(sent[:1]) for sent, _ in self._recordings if sent]

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # closed
            while True:
                near = self._listening.accept()[0]
                try:
                    far = socket.create_connection(self._target)
                except OSError:
                    near.close()
                    continue
                self._sockets += near, far
                self._recordings.append((bytearray(), bytearray()))
                self._start(self._connect, near, far, *self._recordings[-1])

    def _start(self, work: Callable[..., None], *arguments: object) -> None:
        thread = threading.Thread(target=work, args=arguments)
        thread.start()
        self._threads.append(thread)

    def _connect(self, near: socket.socket, far: socket.socket, sent: bytearray, received: bytearray) -> None:
        for sock in (near, far):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sessions = (TlsSession(self._identity), TlsSession()) if self._identity else None
        with contextlib.suppress(OSError):
            for sock, session in zip((near, far), sessions or (), strict=False):
                sock.sendall(session.negotiate(b""))
                while not session.binding and (data := sock.recv(65536)):
                    sock.sendall(session.negotiate(data))
        lock = threading.Lock()
        self._start(self._forward, far, near, received, sessions and sessions[::-1], lock)
        self._forward(near, far, sent, sessions, lock)

    @staticmethod
    def _forward(
        source: socket.socket,
        sink: socket.socket,
        recording: bytearray,
        sessions: tuple[TlsSession, TlsSession] | None,
        lock: threading.Lock,
    ) -> None:
        with contextlib.suppress(OSError):
            data = b""  # the first pass forwards what arrived together with the TLS handshake
            while True:
                with lock:
                    data = sessions[0].decrypt(data) if sessions else data
                    recording += data
                    data = sessions[1].encrypt(data) if sessions and data else data
                sink.sendall(data)
                if not (data := source.recv(65536)):
                    break
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        with contextlib.suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)
        self._acceptor.join(JOIN_S)
        for sock in self._sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(JOIN_S)
        for sock in (self._listening, *self._sockets):
            sock.close()
