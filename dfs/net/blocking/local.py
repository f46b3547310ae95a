"""A daemon's local socket: a Unix socket that passes file descriptors to clients on the same machine.

Connections use the ordinary handshake, because being on the same machine does not authenticate a process.

The socket name is in the abstract namespace and contains the server ID. A killed daemon therefore leaves no file
behind, and path length limits do not apply. A client in another network namespace or on another machine fails to
connect, and falls back to TCP.
"""

import contextlib
import os
import socket

from dfs.errors import ConfigError, ConnectionFailed, ProtocolError
from dfs.net.blocking.channel import Channel, dialled_stream
from dfs.net.blocking.listener import STOP_POLL_S, Listener
from dfs.net.blocking.pacing import Bandwidth
from dfs.net.blocking.stream import SocketStream
from dfs.net.security.auth import ClusterKey
from dfs.net.sockets import BACKLOG, connect_error
from dfs.rules.ids import ServerId, id_text
from dfs.runtime.clock import Deadline
from dfs.system.boot import boot_id
from dfs.system.sockets import receive_with_descriptors, unix_socket


def local_address(server_id: ServerId) -> str:
    """Return the name by which the handshake identifies a chunk server's Unix socket. It must never change."""
    return f"the local door of server {id_text(server_id)}"


def _shown(server_id: ServerId) -> str:
    return f"the local socket of server {id_text(server_id)}"


def _name(server_id: ServerId) -> str:
    return f"\0dfs/{id_text(server_id)}"


class LocalStream(SocketStream):
    """A stream that can receive file descriptors. It holds at most one, so a peer cannot exhaust them."""

    is_local = True

    def __init__(self, sock: socket.socket, address: str, proxy: str = "", bandwidth: Bandwidth | None = None) -> None:
        super().__init__(sock, address, proxy, bandwidth)
        self._descriptor: int | None = None

    def endpoint(self, *, is_ours: bool) -> str:
        """Return the socket's name with the kernel's boot ID, so that a proof for it is useless on other machines."""
        return f"{super().endpoint(is_ours=is_ours)} on boot {boot_id()}"

    def _receive_some(self, buffer: memoryview, flags: int = 0) -> int:
        count, fds = receive_with_descriptors(self._socket, buffer, flags)
        if fds:
            self._keep(fds)
        return count

    def _keep(self, came: list[int]) -> None:
        """Store a received descriptor. If more than one would be pending, close them all and raise `ProtocolError`."""
        waiting = [*came, *([] if self._descriptor is None else [self._descriptor])]
        self._descriptor = None
        if len(waiting) == 1:
            (self._descriptor,) = waiting
            return
        for fd in waiting:
            os.close(fd)
        self.is_broken = True
        raise ProtocolError(f"{self.address} sent a file descriptor while another was still pending")

    def take_descriptor(self) -> int | None:
        fd, self._descriptor = self._descriptor, None
        return fd

    def close(self) -> None:
        if (fd := self.take_descriptor()) is not None:
            with contextlib.suppress(OSError):
                os.close(fd)
        super().close()


class LocalListener(Listener):
    """A listening Unix socket whose connections can carry file descriptors."""

    stream_type = LocalStream

    def __init__(self, sock: socket.socket, server_id: ServerId) -> None:
        self._socket = sock
        self.address, self.configured = _shown(server_id), local_address(server_id)

    @classmethod
    def open(cls, server_id: ServerId) -> LocalListener:
        """Listen on a chunk server's Unix socket for local reads; raise `ConfigError` on failure."""
        sock = unix_socket()
        try:
            sock.bind(_name(server_id))
            sock.listen(BACKLOG)
        except OSError as error:
            sock.close()
            raise ConfigError(f"cannot open {_shown(server_id)}: {error.strerror}") from None
        sock.settimeout(STOP_POLL_S)
        return cls(sock, server_id)


class LocalChannel(Channel):
    """The client side of a connection to the Unix socket of a chunk server on the same machine."""

    @classmethod
    def enter(cls, server_id: ServerId, key: ClusterKey, deadline: Deadline) -> LocalChannel:
        """Connect to a chunk server's Unix socket; raise `ConnectionFailed` if it is not on this machine.

        Other errors are those of `Channel.connect`.
        """
        stream, _ = dialled_stream(lambda: cls._enter(server_id, deadline), local_address(server_id), key, deadline)
        return cls(stream)

    @staticmethod
    def _enter(server_id: ServerId, deadline: Deadline) -> LocalStream:
        address = _shown(server_id)
        sock = unix_socket()
        try:
            sock.settimeout(deadline.check(f"connecting to {address}"))
            sock.connect(_name(server_id))
        except TimeoutError, BlockingIOError:
            sock.close()
            raise ConnectionFailed(f"{address} has too many pending connections", address=address) from None
        except OSError as error:
            sock.close()
            raise connect_error(address, error) from None
        return LocalStream(sock, address)
